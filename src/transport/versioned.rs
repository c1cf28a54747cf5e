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
    encoding::codec,
    error::Error,
    status::{eventual::EventualStatus, strong::Status},
    transport::protocol_version::{
        PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, Versions, pack_versions,
    },
};

/// A reply that can gain fields.
pub(crate) trait Versioned: Serialize + DeserializeOwned {
    /// Encodes each field added after [`PROTOCOL_VERSION_MIN`], taken from `value` or else its
    /// default, and pairs it with the version that added it.
    fn added_fields(value: Option<&Self>) -> Vec<(u16, Vec<u8>)>;

    fn encode_fields_after(version: u16, value: Option<&Self>) -> Vec<u8> {
        let newer = Self::added_fields(value).into_iter().filter(|(since, _)| *since > version);
        newer.flat_map(|(_, bytes)| bytes).collect()
    }
}

/// Implements [`Versioned`]. List the added fields in declaration order as
/// `version field = default;`.
macro_rules! added_fields {
    ($($type:ty { $($since:literal $field:ident = $default:expr;)* })*) => {$(
        impl $crate::transport::versioned::Versioned for $type {
            fn added_fields(_value: Option<&Self>) -> Vec<(u16, Vec<u8>)> {
                vec![$((
                    $since,
                    $crate::encoding::codec::encode(_value.map_or(&$default, |value| &value.$field)),
                )),*]
            }
        }
    )*};
}

pub(crate) use added_fields;

added_fields! {
    Status {}
    NodeInfo {}
    EventualStatus {}
}

/// Encodes a reply, omitting the fields that the requester does not know.
pub(crate) fn reply<T: Versioned>(header: u128, result: &Result<T, Error>) -> Message {
    let mut body = codec::encode(result);
    // A probe's header carries no version.
    let peer_version = Versions::from_header(header).requester.max(PROTOCOL_VERSION_MIN);
    if let Ok(value) = result {
        body.truncate(body.len() - T::encode_fields_after(peer_version, Some(value)).len());
    }
    let header = pack_versions(peer_version, peer_version.min(PROTOCOL_VERSION));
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
