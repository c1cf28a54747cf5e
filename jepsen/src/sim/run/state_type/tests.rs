//! Tests the replays on steps that are given directly.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use sixbells::At;

use super::*;
use crate::generator::Op;

/// With `UNIQUE`, every initial state has a different ID.
#[derive(Clone, Serialize, Deserialize)]
struct Note<const UNIQUE: bool> {
    id: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<u8>,
    /// A harmless cache of the last command.
    #[serde(skip)]
    last: Option<Vec<u8>>,
}

impl<const UNIQUE: bool> Default for Note<UNIQUE> {
    fn default() -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = if UNIQUE { NEXT_ID.fetch_add(1, Ordering::Relaxed) } else { 0 };
        Self { id, tags: vec![0], last: None }
    }
}

impl<const UNIQUE: bool> StateMachine for Note<UNIQUE> {
    type Command = Vec<u8>;
    type Response = ();
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, tags: Vec<u8>) {
        self.last = Some(tags.clone());
        self.tags = tags;
    }

    fn query(&self, (): ()) -> usize {
        self.last.as_ref().unwrap_or(&self.tags).len()
    }
}

fn violation_after<const UNIQUE: bool>(tags: &[u8]) -> Option<String> {
    let ops = [Op::<Note<UNIQUE>>::Write(tags.to_vec()), Op::Read(())];
    let steps = ops.each_ref().map(|op| Step::Operation { number: 1, op, at: At::default() });

    let violation = check_clones_and_determinism(&steps).map(|(_, message)| message);
    violation.or_else(|| serialization::check_restarts(&steps, &[]).err())
}

#[test]
fn accepts_a_skipped_cache() {
    assert_eq!(violation_after::<false>(&[1]), None);
}

#[test]
fn detects_nondeterministic_default() {
    let message = violation_after::<true>(&[1]).unwrap();
    assert!(message.contains("in the field `id`. `Default` must"), "{message}");
}

#[test]
fn detects_state_that_cannot_be_deserialized() {
    let message = violation_after::<false>(&[]).unwrap();
    assert!(message.contains("missing field `tags`"), "{message}");
}
