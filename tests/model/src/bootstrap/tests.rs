//! Checks the rules, and checks that the model fails without them.

use std::{collections::BTreeSet, thread::available_parallelism};

use stateright::{Checker, CheckerBuilder, HasDiscoveries, Model};

use super::{Bootstrap, FOUNDERS_STAY, Guard, ONE_CLUSTER_PER_DISK, ONE_HISTORY, RIGHT_BACKUP};
use crate::bound;

fn without(removed: &[Guard]) -> Bootstrap {
    Bootstrap {
        removed: removed.into(),
        has_release: true,
        attempts_max: bound("SIXBELLS_ATTEMPTS", 2).into(),
        restarts_max: bound("SIXBELLS_RESTARTS", 2),
    }
}

fn checker(model: Bootstrap) -> CheckerBuilder<Bootstrap> {
    model.checker().threads(available_parallelism().map_or(1, Into::into))
}

/// Searches for a counterexample to `property`, with as few restarts as possible.
fn assert_violates(model: &Bootstrap, property: &'static str) {
    let removed = &model.removed;
    for restarts_max in 0..=model.restarts_max {
        let checker = checker(Bootstrap { restarts_max, ..model.clone() });
        let wanted = HasDiscoveries::AllOf(BTreeSet::from([property]));
        if let Some(path) = checker.finish_when(wanted).spawn_dfs().join().discovery(property) {
            let steps = path.into_actions().len();
            println!(
                "without {removed:?}, {steps} steps and {restarts_max} restarts violate: {property}"
            );
            return;
        }
    }
    panic!("without {removed:?}, it still holds that {property}");
}

#[test]
fn rules_are_safe() {
    let checker = checker(without(&[])).spawn_dfs().join();
    checker.assert_properties();
    println!("{} distinct states", checker.unique_state_count());
}

#[test]
fn rules_without_the_safeguards_violate_every_property() {
    let removed = [
        Guard::NewIdPerAttempt,
        Guard::OneCommitment,
        Guard::JoinRespectsCommitment,
        Guard::PollAfterCommitments,
    ];
    let model = Bootstrap { has_release: false, ..without(&removed) };
    for property in [ONE_HISTORY, ONE_CLUSTER_PER_DISK, FOUNDERS_STAY, RIGHT_BACKUP] {
        assert_violates(&model, property);
    }
}

#[test]
fn every_guard_is_needed() {
    for (guard, property) in [
        (Guard::NewIdPerAttempt, ONE_HISTORY),
        (Guard::OneCommitment, FOUNDERS_STAY),
        (Guard::JoinRespectsCommitment, FOUNDERS_STAY),
        (Guard::RestorerCoordinates, RIGHT_BACKUP),
        (Guard::RestoringMarker, RIGHT_BACKUP),
        (Guard::PollAfterCommitments, RIGHT_BACKUP),
        (Guard::SameDisksInPoll, RIGHT_BACKUP),
        (Guard::SameDiskInCommitment, FOUNDERS_STAY),
        (Guard::ReleaseNeedsCoordinatorDisk, FOUNDERS_STAY),
        (Guard::ReleaseNeedsOtherId, FOUNDERS_STAY),
        (Guard::ReleaseIgnoresFork, FOUNDERS_STAY),
        (Guard::ReleaseNeedsFreshReport, FOUNDERS_STAY),
        (Guard::OwnReleaseNeedsNoLog, FOUNDERS_STAY),
        (Guard::OwnReleaseNeedsNoCoordination, FOUNDERS_STAY),
    ] {
        assert_violates(&without(&[guard]), property);
    }
}
