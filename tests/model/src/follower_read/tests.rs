//! Checks the rules, and checks that the model fails without each guard.

use std::collections::BTreeSet;

use stateright::{Checker, HasDiscoveries, Model};

use super::{FRESH_READ, FollowerRead, Guard, LEADER_COMMITS_FIRST};
use crate::{bound, types::ids::NodeId};

/// The voters before and after a membership change.
type Change = [&'static [NodeId]; 2];

const REPLACE_FOLLOWER: Change = [&[0, 1, 2], &[0, 1, 3]];
const REPLACE_LEADER: Change = [&[0, 1, 2], &[1, 2, 3]];
const ADD: Change = [&[0, 1, 2], &[0, 1, 2, 3]];
const REMOVE: Change = [&[0, 1, 2, 3], &[0, 1, 2]];

fn model(change: Change, removed: Option<Guard>) -> FollowerRead {
    let voters = change.map(|voters| voters.iter().copied().collect());
    FollowerRead { voters, removed, term_max: bound("SIXBELLS_TERMS", 2) }
}

#[test]
fn follower_reads_are_safe_during_a_membership_change() {
    for change in [REPLACE_FOLLOWER, REPLACE_LEADER, ADD, REMOVE] {
        let checker = model(change, None).checker().spawn_dfs().join();
        checker.assert_properties();
        println!("{change:?}: {} distinct states", checker.unique_state_count());
    }
}

#[test]
fn every_guard_of_a_follower_read_is_needed() {
    for (guard, property) in [
        (Guard::SameTerm, FRESH_READ),
        (Guard::CommitInOwnTerm, FRESH_READ),
        (Guard::Quorum, FRESH_READ),
        (Guard::OldVoters, FRESH_READ),
        (Guard::FreshTerm, FRESH_READ),
        (Guard::FirstEntryOfTerm, LEADER_COMMITS_FIRST),
    ] {
        let wanted = HasDiscoveries::AllOf(BTreeSet::from([property]));
        let checker = model(REPLACE_FOLLOWER, Some(guard)).checker().finish_when(wanted);
        let Some(path) = checker.spawn_bfs().join().discovery(property) else {
            panic!("without {guard:?}, it still holds that {property}");
        };
        println!("without {guard:?}: {:?}", path.into_actions());
    }
}
