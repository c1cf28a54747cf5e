//! Wire compatibility with older sixbells builds, which may share a cluster with this one.
//!
//! A *build* is a version of sixbells itself, as opposed to the application version.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`protocol_version`] | Negotiates the version of a reply |
//! | [`peer_versions`] | Tracks whether every peer supports a feature |
//! | [`legacy_messages`] | Infers error codes from messages that have none |
//! | [`legacy_display`] | Rewords legacy phrases for local output |
//!
//! The fields that each version added are listed in `transport::versioned`, because the reply types
//! belong to higher layers.

pub(crate) mod legacy_display;
pub(crate) mod legacy_messages;
pub(crate) mod peer_versions;
pub(crate) mod protocol_version;
