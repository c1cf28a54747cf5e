//! Checks a history against an external model, whose states may depend on the order of their keys.
//!
//! The first search [merges](super::merging) states. If it never had to, or if its linearization
//! also replays without merging, its verdict stands. Otherwise, a search without merging decides.

use super::ExternalModel;
use super::merging::StateMerger;
use crate::OpError;
use crate::command::offline::{CheckResults, OfflineCheck, replays};
use crate::history::Operation;
use crate::linearizable::Verdict;

const ASSUMPTION: &str = " (assuming that the model does not depend on the order of the keys in its \
    state; a search without that assumption reached its limit, so print states with sorted keys if \
    their order does not matter)";

impl ExternalModel {
    pub(in crate::command) fn check(
        &self,
        mut check: OfflineCheck<'_>,
        operations: &[Operation],
    ) -> Result<CheckResults, OpError> {
        let bytes_max = self.session.borrow().transition_bytes_max;
        self.session.borrow_mut().merger = StateMerger::new(bytes_max);
        let model = &mut check.model.with_keys(self.clone());
        let mut located = check.search(model, operations)?;

        self.session.borrow_mut().merger.is_enabled = false;
        let has_merged = self.session.borrow().merger.has_merged;
        let is_in_doubt = has_merged
            && match &located.verdict {
                Verdict::Linearizable { witness } => !replays(model, witness, operations)?,
                Verdict::Violation { .. } => true,
                Verdict::Unknown { .. } => false,
            };
        if is_in_doubt {
            let exact = check.search(model, operations)?;
            match (&mut located.verdict, &exact.verdict) {
                (Verdict::Violation { explanation, .. }, Verdict::Unknown { .. }) => {
                    explanation.sentence += ASSUMPTION;
                }
                _ => located = exact,
            }
        }
        check.describe(model, located, operations)
    }
}
