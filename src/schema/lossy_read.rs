//! Finds a value of a command that a peer keeps, and that this node's types change.
//!
//! A node cannot notice that by decoding the peer's re-encoding, because it changes that too.

use std::collections::BTreeMap;

use super::{Incompatibility, Schema, value::is_zero};
use crate::encoding::payload::{Token, next_token, strip_msgpack_prefix};

impl Schema {
    /// Whether `local`, this schema's re-encoding of `command`, lacks a value that `remote` has
    /// kept, which is the re-encoding by the schema `peer`.
    pub(crate) fn reads_lossily(
        &self,
        peer: &Schema,
        [command, local, remote]: [&[u8]; 3],
    ) -> bool {
        if local == command || local == remote {
            return false;
        }
        let [sent, local, remote] = [command, local, remote].map(count_scalars);
        let is_lost = sent
            .iter()
            .any(|(scalar, count)| remote.get(scalar).min(Some(count)) > local.get(scalar));
        // An alias also replaces a value, but keeps its meaning.
        is_lost
            && self
                .differences(peer)
                .iter()
                .any(|it| matches!(it.harm, Incompatibility::Changed(_)))
    }
}

/// A value without parts. A whole number is the same as an integer and as a float.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scalar<'a> {
    Int(i128),
    Float(u64),
    Text(&'a [u8]),
}

impl<'a> Scalar<'a> {
    #[expect(clippy::cast_possible_truncation, reason = "the float is a whole number in range")]
    pub(super) fn of(token: Token<'a>) -> Option<Self> {
        match token {
            Token::Bool(flag) => Some(Self::Int(flag.into())),
            Token::Int(int) => Some(Self::Int(int)),
            Token::Float(float) if float.fract() == 0.0 && float.abs() < 1e30 => {
                Some(Self::Int(float as i128))
            }
            Token::Float(float) => Some(Self::Float(float.to_bits())),
            Token::Text(text) | Token::Bytes(text) => Some(Self::Text(text)),
            Token::Nil | Token::List(_) | Token::Map(_) => None,
        }
    }
}

/// Counts the scalars of a payload, regardless of their order, which varies for hash maps. Zeros
/// count only in a list, and names not at all, because a struct may omit a default.
fn count_scalars(payload: &[u8]) -> BTreeMap<Scalar<'_>, usize> {
    let mut counts = BTreeMap::new();
    let mut bytes = strip_msgpack_prefix(payload).unwrap_or_default();
    // For each open container, whether it is a map, and how many items it has left.
    let mut open: Vec<(bool, usize)> = Vec::new();
    while let Some((token, rest)) = next_token(bytes) {
        bytes = rest;
        while open.pop_if(|(_, left)| *left == 0).is_some() {}
        let mut is_counted = true;
        if let Some((is_map, left)) = open.last_mut() {
            is_counted = !*is_map || (*left % 2 == 1 && !is_zero(token));
            *left -= 1;
        }
        match Scalar::of(token) {
            Some(scalar) if is_counted => *counts.entry(scalar).or_default() += 1,
            Some(_) => {}
            None => open.push((matches!(token, Token::Map(_)), token.item_count())),
        }
    }
    counts
}
