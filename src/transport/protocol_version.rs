//! The protocol version, and its negotiation in message headers. A *build* is a version of sixbells
//! itself, as opposed to the application version.
//!
//! Older builds reject replies with unknown fields, so a requester announces its highest protocol
//! version. The message header has no field for that, so the version reuses the request ID field
//! (`request`), in which the oldest builds send 0. The server omits any newer fields from its
//! reply, and reports the version that it chose in the same header field. The oldest servers just
//! echo the header, which reads as reply version 0.
//!
//! The layout of the 128-bit field, from the most significant bit:
//!
//! ```text
//! magic u64 | cluster tag u32 | reply version u16 | requester's version u16
//! ```

/// The highest protocol version that this build understands. Nodes and clients announce it in the
/// handshake. It gates both versioned responses and new kinds of log entries.
pub(crate) const PROTOCOL_VERSION: u16 = 19;

/// The first protocol version that supports eventual mode's version operations.
pub(crate) const CLUSTER_VERSION_PROTOCOL: u16 = 3;

/// The first protocol version that supports the entry that starts a leader task.
pub(crate) const FENCING_TOKEN_PROTOCOL: u16 = 5;

/// The first protocol version that supports time-based key retention.
pub(crate) const KEY_RETENTION_PROTOCOL: u16 = 5;

/// The first protocol version that supports readers.
pub(crate) const READER_PROTOCOL: u16 = 11;

/// The first protocol version that supports HLC offsets.
pub(crate) const HLC_OFFSET_PROTOCOL: u16 = 11;

/// The first protocol version that supports `SyncRequestExt`.
pub(crate) const SYNC_EXT_PROTOCOL: u16 = 11;

/// The first protocol version in which a state with tables may be nested more deeply than a
/// command.
pub(crate) const DEEP_STATE_PROTOCOL: u16 = 12;

/// The first protocol version that relays requests, and that accepts batches with omissions.
pub(crate) const RELAY_PROTOCOL: u16 = 13;

/// The first protocol version that stages batches, and that sends version vectors as differences.
pub(crate) const STAGING_PROTOCOL: u16 = 14;

/// The first protocol version in which the members record a new disk before it joins.
pub(crate) const RECORD_DISK_PROTOCOL: u16 = 19;

/// Marks a `request` field that carries versions: "formats!" in ASCII.
const MAGIC: u64 = 0x666f_726d_6174_7321;

/// The header field of a request for a versioned reply. The reply version is not set yet (0).
pub(crate) const REQUEST_HEADER: u128 = pack_versions(PROTOCOL_VERSION, 0);

/// Like [`REQUEST_HEADER`], but includes the upper half of the sender's cluster ID.
pub(crate) const fn request_header_with_cluster(cluster_id: u64) -> u128 {
    REQUEST_HEADER | (cluster_tag(cluster_id) as u128) << 32
}

/// Whether a request may come from `cluster_id`. Older builds send no cluster ID, and always match.
/// So does an unset ID (0) on either side.
pub(crate) fn may_be_from_cluster(header: u128, cluster_id: u64) -> bool {
    let sender_tag = header >> 32 & u128::from(u32::MAX);
    let has_magic = header >> 64 == u128::from(MAGIC);
    !has_magic
        || sender_tag == 0
        || cluster_id == 0
        || sender_tag == u128::from(cluster_tag(cluster_id))
}

/// Returns the *cluster tag*: the upper half of a cluster ID. 0 is reserved for an unset ID.
const fn cluster_tag(cluster_id: u64) -> u32 {
    let upper_half = (cluster_id >> 32) as u32;
    if upper_half == 0 && cluster_id != 0 { 1 } else { upper_half }
}

/// Builds the header field from the requester's highest version and the reply's version.
pub(crate) const fn pack_versions(max_version: u16, reply_version: u16) -> u128 {
    (MAGIC as u128) << 64 | (reply_version as u128) << 16 | max_version as u128
}

/// The protocol versions in a message header. Both are 0 if the sender predates versioning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Versions {
    /// The highest version that the requester can decode.
    pub(crate) requester: u16,
    /// The version that the reply is encoded in.
    pub(crate) reply: u16,
}

impl Versions {
    pub(crate) fn from_header(header: u128) -> Self {
        if header >> 64 != u128::from(MAGIC) {
            return Self::default();
        }
        let version_at = |shift: u32| u16::try_from(header >> shift & 0xffff).unwrap_or(0);
        Self { requester: version_at(0), reply: version_at(16) }
    }
}
