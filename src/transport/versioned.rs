//! Replies that have gained fields, and members and clients of an older release that would refuse them.
//!
//! Owns the list of these fields, each with the format since which there is it. A request for such a reply names the newest
//! format that its sender reads, in the header's `request`, where these requests had 0 before. An older node returns that
//! number as it came, and answers in format 0; a newer one says in the same place which format it chose.
//!
//! Invariants
//! - A reply has no field that its reader does not know.
//! - New fields come last, so an older format is the same bytes without them.
//!
//! Does not: serve what travels in both directions of a log. That has formats of its own.

use serde::{Serialize, de::DeserializeOwned};

use super::{
    Kind, Message,
    rpc::{self, Probe},
};
use crate::{
    base::{
        codec::{self, NEWEST},
        error::Error,
        payload::Encoding,
    },
    facts::{eventual::EventualStatus, status::Status},
    storage::Peers,
};

/// Marks a `request` that names a format: "formats!" in ASCII.
const MARK: u64 = 0x666f_726d_6174_7321;

/// The `request` of a message that asks for a versioned reply.
pub(crate) const ASK: u128 = request(NEWEST, 0);

/// As [`ASK`], but from a node that names its cluster, by half of the cluster's number.
pub(crate) const fn ask_from(cluster: u64) -> u128 {
    ASK | (half(cluster) as u128) << 32
}

/// Whether a request may come from the cluster with this number. Older builds name none.
pub(crate) fn may_be_from(request: u128, cluster: u64) -> bool {
    let named = request >> 32 & u128::from(u32::MAX);
    let is_marked = request >> 64 == u128::from(MARK);
    !is_marked || named == 0 || cluster == 0 || named == u128::from(half(cluster))
}

/// 0 for no number alone.
const fn half(cluster: u64) -> u32 {
    let half = (cluster >> 32) as u32;
    if half == 0 && cluster != 0 { 1 } else { half }
}

/// A reply that has gained fields since format 0, which is that of `bff0375`.
pub(crate) trait Versioned: Serialize + DeserializeOwned {
    /// The bytes of the fields that are newer than `format`: those of `said`, or else the defaults for a reply that lacks them.
    fn newer_than(format: u16, said: Option<&Self>) -> Vec<u8>;
}

/// For each type the fields that it has gained, in its order: since which format, and the default for a reply that lacks them.
macro_rules! gained {
    ($($type:ty { $($since:literal $field:ident = $unsaid:expr;)* })*) => {$(
        impl $crate::transport::versioned::Versioned for $type {
            fn newer_than(format: u16, said: Option<&Self>) -> Vec<u8> {
                let mut bytes = Vec::new();
                $(if format < $since {
                    $crate::base::codec::encode_into(said.map_or(&$unsaid, |said| &said.$field), &mut bytes);
                })*
                bytes
            }
        }
    )*};
}

pub(crate) use gained;

gained! {
    Status {
        1 warnings = Vec::new();
        3 encoding = Some(Encoding::Bincode);
        3 release = 0;
        5 restoring = None;
        8 time = None;
        11 readers = std::collections::BTreeSet::new();
    }
    Probe {
        2 cluster = 0;
        2 peers = Peers::new();
        2 start = 0;
        2 removed = false;
        3 release = None;
        3 restores = false;
        4 date_ms = None;
        5 former = None;
        5 moved = None;
        9 called_by = None;
        9 has_rival = false;
        10 types = None;
        11 reads = 0;
        11 prefers = None;
        11 is_ready = false;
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
    }
}

/// The reply to `request`, as its sender can read it.
pub(crate) fn reply<T: Versioned>(request: u128, result: &Result<T, Error>) -> Message {
    let mut body = codec::encode(result);
    let (reads, _) = formats(request);
    if let Ok(value) = result {
        body.truncate(body.len() - T::newer_than(reads, Some(value)).len());
    }
    let request = if reads == 0 { request } else { self::request(reads, reads.min(NEWEST)) };
    Message { kind: Kind::Reply, request, body: body.into() }
}

/// What a versioned reply says.
pub(crate) fn read_reply<T: Versioned>(reply: &Message) -> Result<T, Error> {
    let (_, written) = formats(reply.request);
    if written >= NEWEST
        || codec::decode::<Result<(), Error>>(&reply.body).is_ok_and(|r| r.is_err())
    {
        return rpc::read_reply(reply);
    }
    let body = [&reply.body[..], &T::newer_than(written, None)].concat().into();
    rpc::read_reply(&Message { body, ..reply.clone() })
}

pub(crate) const fn request(reads: u16, written: u16) -> u128 {
    (MARK as u128) << 64 | (written as u128) << 16 | reads as u128
}

/// The newest format that the sender of a request reads, and the one in which a reply is written.
fn formats(request: u128) -> (u16, u16) {
    let part = |shift: u32| u16::try_from(request >> shift & 0xffff).unwrap_or(0);
    if request >> 64 == u128::from(MARK) { (part(0), part(16)) } else { (0, 0) }
}

#[cfg(test)]
#[path = "versioned_test.rs"]
mod tests;
