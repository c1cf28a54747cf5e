//! State machine safety: all nodes apply the same command at each position, with the same result.
//!
//! Each applied or restored position is compared by its history hash (`chain`), which covers all
//! commands and responses so far. A match at one position thus implies a match at all earlier ones.
//!
//! A snapshot depends only on the state, so snapshots at the same log ID must be byte-identical. At
//! the end of the run, all members must have the same state. Snapshots of a user's state machine
//! are exempt, because it may contain hash maps; their hash is reported as 0.

use std::collections::BTreeMap;

use sixbells::storage::LogId;

use super::{ClusterModel, Oracle};
use crate::sim::world::observation::{Host, Observation, Replica};

/// The likely cause of divergence, assuming that the library is correct.
pub(crate) const NOT_DETERMINISTIC: &str = "`apply` is not deterministic, or equal states are serialized differently. Check for use of \
     the system clock, random numbers, I/O, static variables or iteration over a HashMap or \
     HashSet. Also check for results that depend on a `#[serde(skip)]` field or on the keys of a \
     `Slab` or `SlotMap`, and for a `query` \
     that modifies the state. After an upgrade, check for a behaviour change that is not gated on `At::release`, \
     or a `RELEASE` that was not incremented";

/// Detects members that diverge.
#[derive(Debug, Default)]
pub(super) struct StateMachineSafety {
    snapshots: BTreeMap<LogId, (Host, u64)>,
    checks: u64,
}

impl Oracle for StateMachineSafety {
    fn name(&self) -> &'static str {
        "state machine safety"
    }

    fn observe(&mut self, observation: &Observation, model: &ClusterModel) -> Result<(), String> {
        match observation {
            Observation::Applied { node, position, command, chain } => {
                self.checks += 1;
                let known = model.order().step(*position).and_then(|step| step.command);
                if let Some(known) = known.filter(|known| known != command) {
                    return Err(format!(
                        "node {node} applied operation {command} at position {position}, where \
                         operation {known} was applied before"
                    ));
                }
                check_history_hash(*node, *position, *chain, model)
            }
            Observation::Restored { node, position, chain } => {
                self.checks += 1;
                check_history_hash(*node, *position, *chain, model)
            }
            Observation::Snapshot { node, name, last, hash } => {
                self.checks += 1;
                let (first, known) = *self.snapshots.entry(*last).or_insert((*node, *hash));
                if known == *hash {
                    return Ok(());
                }
                Err(format!(
                    "the snapshots at entry {last} differ: hash {known:x} on node {first}, hash \
                     {hash:x} on node {node} ({name}); {NOT_DETERMINISTIC}"
                ))
            }
            _ => Ok(()),
        }
    }

    fn finish(&mut self, members: &[Replica], model: &ClusterModel) -> Result<(), String> {
        let Some(first) = members.first() else { return Ok(()) };
        for member in members {
            self.checks += 1;
            check_history_hash(member.node, member.position, member.chain, model)?;
            let final_state = |r: &Replica| (r.position, r.chain, r.state);
            if final_state(member) != final_state(first) {
                return Err(format!(
                    "{} and {}; {NOT_DETERMINISTIC}",
                    describe_member(first),
                    describe_member(member)
                ));
            }
        }
        Ok(())
    }

    fn check_counts(&self) -> u64 {
        self.checks
    }
}

fn check_history_hash(
    node: Host,
    position: u64,
    chain: u64,
    model: &ClusterModel,
) -> Result<(), String> {
    match model.order().step(position) {
        Some(step) if step.chain != chain => Err(format!(
            "node {node} has history hash {chain:x} after {position} commands, but another \
             replica had {:x}; {NOT_DETERMINISTIC}",
            step.chain
        )),
        _ => Ok(()),
    }
}

fn describe_member(member: &Replica) -> String {
    let Replica { node, position, chain, state, .. } = member;
    format!(
        "node {node} ends with {position} commands (history hash {chain:x}, state hash {state:x})"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::invariants::oracle::fixture::*;

    /// Node 1 has applied 70 and 71.
    fn with_two_commands() -> OracleFixture {
        let mut fixture = OracleFixture::new(StateMachineSafety::default());
        fixture.assert_accepts(&applied(1, 1, 70));
        fixture.assert_accepts(&applied(1, 2, 71));
        fixture
    }

    #[test]
    fn accepts_identical_members() {
        let mut fixture = with_two_commands();
        fixture.assert_accepts(&applied(2, 1, 70));
        fixture.assert_accepts(&restored(3, 2, 2_071));
        fixture.assert_accepts(&snapshot(1, id(1, 4), 5));
        fixture.assert_accepts(&snapshot(2, id(1, 4), 5));
        assert_eq!(fixture.finish(&[member(1, 2, 2_071, 9), member(3, 2, 2_071, 9)]), Ok(()));
        assert_eq!(fixture.checks(), 8);
    }

    #[test]
    fn detects_different_command_at_same_position() {
        let mut fixture = with_two_commands();
        fixture.assert_rejects(
            &applied(2, 1, 71),
            "node 2 applied operation 71 at position 1, where operation 70",
        );
    }

    #[test]
    fn detects_different_response() {
        let mut fixture = with_two_commands();
        let observation = Observation::Applied { node: 2, position: 1, command: 70, chain: 0xbad };
        fixture.assert_rejects(&observation, "node 2 has history hash bad after 1 commands");
    }

    #[test]
    fn checks_restored_state_against_earlier_and_later_applies() {
        let mut fixture = with_two_commands();
        fixture
            .assert_rejects(&restored(2, 2, 0xbad), "node 2 has history hash bad after 2 commands");
        fixture.assert_accepts(&restored(2, 3, 0xbad));
        fixture.assert_rejects(&applied(1, 3, 72), "node 1 has history hash c00 after 3 commands");
    }

    #[test]
    fn detects_different_snapshots() {
        let mut fixture = with_two_commands();
        fixture.assert_accepts(&snapshot(1, id(1, 4), 5));
        fixture.assert_rejects(
            &snapshot(2, id(1, 4), 6),
            "the snapshots at entry 1.4 differ: hash 5 on node 1, hash 6 on",
        );
    }

    #[test]
    fn detects_different_final_states() {
        for (position, chain, state) in [(1, 1_070, 9), (2, 2_071, 8)] {
            let mut fixture = with_two_commands();
            let members = [member(1, 2, 2_071, 9), member(2, position, chain, state)];
            let message = fixture.finish(&members).unwrap_err();
            assert!(message.contains("and node 2 ends with"), "{message}");
        }
    }

    #[test]
    fn detects_final_states_that_contradict_applied_order() {
        let mut fixture = with_two_commands();
        let message =
            fixture.finish(&[member(1, 2, 0xbad, 9), member(2, 2, 0xbad, 9)]).unwrap_err();
        assert!(message.contains("node 1 has history hash bad after 2 commands"), "{message}");
    }
}
