//! Replays an episode on a second state, as another node would, and compares the two.
//!
//! The second state is reloaded from its serialized form on the way, as after a restart.

use std::sync::atomic::Ordering::Relaxed;

use serde::Serialize;
use sixbells::{ContentHash, StateMachine};

use super::{Call, QuickRun, execute};
use crate::{
    checker::replay::debug_truncated,
    generator::OpResult,
    machine::encodable::reload,
    sim::random::guard::{Failure, catch},
};

pub(super) const DIFFERENCE: &str = "a difference between two nodes";

const CAUSES: &str = "The second node ran the same calls later, and loaded a snapshot on the way. Look for \
    the order of a `HashMap` or `HashSet`, the keys of a `Slab` or `SlotMap`, the system clock, \
    randomness, a static, or a `#[serde(skip)]` field. See docs/service.md#keep-it-deterministic";

/// The calls of an episode, and the state that they led to.
pub(super) struct Recording<S: StateMachine> {
    pub(super) calls: Vec<Call<S>>,
    pub(super) state: S,
}

impl<S: StateMachine> QuickRun<S> {
    /// Takes the calls out of the trace.
    pub(super) fn record(&self, state: S) -> Recording<S> {
        Recording { calls: std::mem::take(&mut *self.trace()), state }
    }

    /// Replays `recording`, with a reload after every `interval` calls. After a failure, the trace
    /// holds the calls that lead to it.
    pub(super) fn compare(&self, recording: &Recording<S>, interval: usize) -> Result<(), Failure> {
        let mut replayed = 0;
        let compared = catch(|| {
            let mut state = S::default();
            for Call { at, op, result } in &recording.calls {
                self.progress.calls.fetch_add(1, Relaxed);
                replayed += 1;
                if let (Some(found), Some(expected)) = (execute(&mut state, at, op.clone()), result)
                    && !is_same_result(&found, expected)
                {
                    let found = debug_truncated(&found);
                    return Err(format!("on the second, the last call returns {found}. {CAUSES}"));
                }
                if replayed % interval == 0 {
                    state = reload(&state).map_err(|error| {
                        format!("the state does not survive a snapshot: {error}")
                    })?;
                }
            }

            if let Some(field) =
                ContentHash::of(&state).difference(&ContentHash::of(&recording.state))
            {
                return Err(format!("the states differ{field}. {CAUSES}"));
            }
            if state.due() != recording.state.due() {
                return Err(format!("the results of `due` differ. {CAUSES}"));
            }
            Ok(())
        });

        let detail = match compared {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(detail)) => detail,
            Err(Failure { what, detail }) => {
                format!("only the second has {what}: {detail}. {CAUSES}")
            }
        };
        *self.trace() = recording.calls[..replayed].to_vec();
        Err(Failure { what: DIFFERENCE.into(), detail })
    }
}

fn is_same_result<S: StateMachine>(one: &OpResult<S>, other: &OpResult<S>) -> bool {
    match (one, other) {
        (OpResult::Response(one), OpResult::Response(other)) => is_same(one, other),
        (OpResult::Answer(one), OpResult::Answer(other)) => is_same(one, other),
        _ => false,
    }
}

/// Like `==`, except that NaN is the same as NaN.
pub(super) fn is_same<T: PartialEq + Serialize>(one: &T, other: &T) -> bool {
    one == other || ContentHash::of(one).value() == ContentHash::of(other).value()
}
