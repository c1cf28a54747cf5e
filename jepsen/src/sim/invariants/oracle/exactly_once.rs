//! Exactly-once execution: no command is applied twice, or despite a definite failure.
//!
//! Client retries reuse the operation number, which may appear at only one position in the applied
//! order. Reapplying it at the same position, as after a restart, is allowed. A command that
//! definitely failed must not be applied either before or after the client receives the error.
//!
//! [`Durability`](super::durability::Durability) checks that acknowledged commands are applied at
//! least once.

use std::collections::BTreeSet;

use super::{ClusterModel, Oracle};
use crate::sim::world::observation::{Host, Observation, OpOutcome};

/// Detects applied commands that are duplicates, definitely failed, or were never submitted.
#[derive(Debug, Default)]
pub(super) struct ExactlyOnce {
    sent: BTreeSet<u64>,
    failed: BTreeSet<u64>,
    checks: u64,
}

impl Oracle for ExactlyOnce {
    fn name(&self) -> &'static str {
        "exactly once"
    }

    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String> {
        match observation {
            Observation::Invoked { operation, write: true, .. } => {
                self.sent.insert(*operation);
                Ok(())
            }
            Observation::Completed { operation, end: OpOutcome::Fail, .. } => {
                self.checks += 1;
                self.failed.insert(*operation);
                model.order().position(*operation).map_or(Ok(()), |position| {
                    Err(format!(
                        "operation {operation} was reported as failed, but was applied at \
                         position {position}"
                    ))
                })
            }
            Observation::Applied { node, position, command, .. } => {
                self.checks += 1;
                self.check_applied(*node, *position, *command, model)
            }
            _ => Ok(()),
        }
    }

    fn check_counts(&self) -> u64 {
        self.checks
    }
}

impl ExactlyOnce {
    fn check_applied(
        &self,
        node: Host,
        position: u64,
        command: u64,
        model: &ClusterModel,
    ) -> Result<(), String> {
        if !self.sent.contains(&command) {
            return Err(format!(
                "node {node} applied operation {command} at position {position}, but no client sent it"
            ));
        }
        if self.failed.contains(&command) {
            return Err(format!(
                "node {node} applied operation {command} at position {position}, but its client was \
                 told that it had failed"
            ));
        }
        match model.order().position(command) {
            Some(known) if known != position => Err(format!(
                "node {node} applied operation {command} at position {position}, but it was already \
                     applied at position {known}"
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::invariants::oracle::fixture::*;

    /// Records operation 70 as submitted and applied at position 1.
    fn with_applied_command() -> OracleFixture {
        let mut fixture = OracleFixture::new(ExactlyOnce::default());
        fixture.assert_accepts(&invoked(70));
        fixture.assert_accepts(&applied(1, 1, 70));
        fixture
    }

    #[test]
    fn accepts_reapplying_at_same_position() {
        let mut fixture = with_applied_command();
        fixture.assert_accepts(&applied(2, 1, 70));
        fixture.assert_accepts(&ended(1));
        fixture.assert_accepts(&started(1, None, &[]));
        fixture.assert_accepts(&applied(1, 1, 70));
        fixture.assert_accepts(&completed(70, OpOutcome::Ok));
        assert_eq!(fixture.checks(), 3);
    }

    #[test]
    fn detects_duplicate_apply() {
        let mut fixture = with_applied_command();
        fixture.assert_rejects(
            &applied(1, 2, 70),
            "node 1 applied operation 70 at position 2, but it was already applied at position 1",
        );
    }

    #[test]
    fn detects_definite_failure_after_apply() {
        let mut fixture = with_applied_command();
        fixture.assert_rejects(
            &completed(70, OpOutcome::Fail),
            "operation 70 was reported as failed, but was",
        );
    }

    #[test]
    fn detects_apply_after_definite_failure() {
        let mut fixture = with_applied_command();
        fixture.assert_accepts(&invoked(71));
        fixture.assert_accepts(&completed(71, OpOutcome::Fail));
        fixture.assert_rejects(&applied(1, 2, 71), "its client was told that it had failed");
    }

    #[test]
    fn detects_command_never_submitted() {
        let mut fixture = with_applied_command();
        fixture.assert_rejects(
            &applied(1, 2, 99),
            "applied operation 99 at position 2, but no client sent it",
        );
    }
}
