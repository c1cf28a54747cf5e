//! Encodes and decodes replies in the [negotiated protocol
//! version](crate::transport::protocol_version).
//!
//! Replies are encoded by position, and new fields must come last, so each older encoding is a
//! prefix of the newer ones. The server truncates its reply for an older requester, and a requester
//! appends defaults to the reply of an older server. Log entries are versioned separately.

use serde::{Serialize, de::DeserializeOwned};

use super::{
    Kind, Message,
    rpc::{self, NodeInfo},
};
use crate::{
    encoding::{codec, payload::Encoding},
    error::Error,
    status::{eventual::EventualStatus, strong::Status},
    storage::Peers,
    transport::protocol_version::{PROTOCOL_VERSION, Versions, pack_versions},
};

/// A reply that has gained fields since version 0, the format of builds that predate protocol
/// versions.
pub(crate) trait Versioned: Serialize + DeserializeOwned {
    /// Encodes the fields added after version `version`, taken from `value` or else their defaults.
    fn encode_fields_after(version: u16, value: Option<&Self>) -> Vec<u8>;
}

/// Implements [`Versioned`]. List the added fields in declaration order as
/// `version field = default;`.
macro_rules! added_fields {
    ($($type:ty { $($since:literal $field:ident = $default:expr;)* })*) => {$(
        impl $crate::transport::versioned::Versioned for $type {
            fn encode_fields_after(version: u16, value: Option<&Self>) -> Vec<u8> {
                let mut bytes = Vec::new();
                $(if version < $since {
                    $crate::encoding::codec::encode_into(value.map_or(&$default, |value| &value.$field), &mut bytes);
                })*
                bytes
            }
        }
    )*};
}

pub(crate) use added_fields;

added_fields! {
    Status {
        1 warnings = Vec::new();
        3 encoding = Some(Encoding::Bincode);
        3 release = 0;
        5 restoring = None;
        8 time = None;
        11 readers = std::collections::BTreeSet::new();
        13 apply_lag = std::collections::BTreeMap::new();
        15 running_release = None;
        16 snapshot_release = None;
    }
    NodeInfo {
        2 cluster_id = 0;
        2 peers = Peers::new();
        2 incarnation = 0;
        2 removed = false;
        3 app_version = None;
        3 has_backup = false;
        4 wall_time_ms = None;
        5 recovered_from = None;
        5 moved_peers = None;
        9 disk_mismatch_from = None;
        9 split_brain = false;
        10 schemas = None;
        11 protocol_version = 0;
        11 preferred_leader = None;
        11 is_ready = false;
        17 disk_room = None;
    }
    EventualStatus {
        3 encoding = Some(Encoding::Bincode);
        6 release = 0;
        6 members = Peers::new();
        6 revoked = 0;
        6 tentative_max = 0;
        6 waits = None;
        6 number = 0;
        6 outdated = None;
        7 warnings = Vec::new();
        8 warning_facts = Vec::new();
        8 fault_fact = None;
        11 left = Vec::new();
        13 relayed = std::collections::BTreeMap::new();
        15 running_release = None;
        15 up_ms = 0;
        16 snapshot_release = None;
        18 tls = None;
    }
}

/// Encodes a reply, omitting the fields that the requester does not know.
pub(crate) fn reply<T: Versioned>(header: u128, result: &Result<T, Error>) -> Message {
    let mut body = codec::encode(result);
    let peer_version = Versions::from_header(header).requester;
    if let Ok(value) = result {
        body.truncate(body.len() - T::encode_fields_after(peer_version, Some(value)).len());
    }
    // A requester that predates versioning expects its header field to be echoed.
    let header = if peer_version == 0 {
        header
    } else {
        pack_versions(peer_version, peer_version.min(PROTOCOL_VERSION))
    };
    Message { kind: Kind::Reply, request: header, body: body.into() }
}

/// Decodes a reply, filling in defaults for the fields that the server does not know.
pub(crate) fn read_reply<T: Versioned>(reply: &Message) -> Result<T, Error> {
    let reply_version = reply.versions().reply;
    // An error has the same encoding in every version, so it needs no defaults.
    if reply_version >= PROTOCOL_VERSION
        || codec::decode::<Result<(), Error>>(&reply.body).is_ok_and(|r| r.is_err())
    {
        return rpc::read_reply(reply);
    }
    let body = [&reply.body[..], &T::encode_fields_after(reply_version, None)].concat().into();
    rpc::read_reply(&Message { body, ..reply.clone() })
}

#[cfg(test)]
mod tests;
