//! Rewinds random histories with the right and the wrong builds, bases and copies.
//!
//! The right ones must give the true state, verified. The others may also fail or be unverified, but
//! must never pass off another state.

use std::{env, path::Path, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use sixbells::{
    StateMachine, offline,
    runtime::{AsyncRuntime, TokioRuntime},
};
use tempfile::TempDir;

use super::{
    Forgetful, HAS_EDITED_RULE, HOUR_MS, Leases, Production, Seen, assert_fails, index_of,
    logged_commands, purge_through, rewind, torn_copies::Timeline, try_rewind,
};
use crate::support::{Cluster, with_retries};

const TORN_COPIES_PER_SEED: usize = 20;

/// Runs batches, retries, pauses and leader changes, and returns what each command saw.
async fn run_random_steps(cluster: &Cluster<Leases>, rng: &mut StdRng) -> Vec<Seen> {
    let client = cluster.client::<Leases>();
    let mut history = Vec::new();
    for _ in 0..4 {
        let count = rng.random_range(2..4);
        let batch = (0..count).map(|_| (rng.random_range(0..6), rng.random_range(0..4) * 300));
        history.extend(client.write_many(batch).await.into_iter().map(Result::unwrap));

        let key = rng.random::<u64>().to_string();
        let command = (rng.random_range(0..9), HOUR_MS);
        let seen = client.write_once_checked(&key, command).await.unwrap();

        let leader = cluster.leader().await;
        let successor = cluster.others(leader)[rng.random_range(0..2)];
        match rng.random_range(0..3) {
            0 => TokioRuntime::sleep(Duration::from_millis(rng.random_range(0..900))).await,
            1 => cluster.node(leader).transfer_leadership(successor).await.unwrap(),
            _ => {
                // The old leader logs a command, which its successor truncates.
                cluster.isolate(leader);
                cluster.node(leader).handle().write((99, HOUR_MS)).await.unwrap_err();
                cluster.network.heal();
                with_retries(async || cluster.node(leader).handle().read(()).await).await;
            }
        }
        assert_eq!(client.write_once_checked(&key, command).await.unwrap(), seen);
        history.push(seen);
    }
    history
}

fn assert_wrong_builds_are_noticed(copy: &TempDir, seen: &Seen, base: Option<&Path>) {
    assert!(try_rewind::<Forgetful>(copy, seen.position, base).is_err());

    HAS_EDITED_RULE.set(true);
    let edited = try_rewind::<Leases>(copy, seen.position, base);
    HAS_EDITED_RULE.set(false);
    match edited {
        Ok(rewound) => assert_eq!(rewound.state.query(()), seen.state),
        failed => assert_fails(failed, "in the field `ticks`"),
    }

    if let Ok(upgraded) = try_rewind::<Leases<2>>(copy, seen.position, base) {
        assert_eq!(upgraded.state.query(()), seen.state);
    }
}

/// A torn copy must be right even if it is unverified. Returns whether it was accepted.
fn check_torn_copy(copy: &TempDir, seen: &Seen, base: Option<&Path>) -> bool {
    match try_rewind::<Leases>(copy, seen.position, base) {
        Ok(rewound) => {
            assert_eq!(rewound.state.query(()), seen.state);
            true
        }
        Err(error) => {
            let remedies = ["copy the directory again", "Pass an earlier backup"];
            assert!(remedies.iter().any(|remedy| error.to_string().contains(remedy)), "{error}");
            false
        }
    }
}

async fn check_history(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut production = Production::start("sixbells").await;
    let mut timeline = Timeline::new(2);

    let early = run_random_steps(&production.cluster, &mut rng).await;
    production.backup(2, "first").await;
    timeline.record(&production, early[0].position).await;

    let last_in_base = production.cluster.client::<Leases>().write((9, HOUR_MS)).await.unwrap();
    let base = production.backup(1, "base").await;
    production.backup(2, "second").await;
    timeline.record(&production, early[0].position).await;

    let late = run_random_steps(&production.cluster, &mut rng).await;
    timeline.record(&production, last_in_base.position).await;
    let too_new = production.backup(2, "too new").await;
    timeline.record(&production, last_in_base.position).await;
    assert!(production.cluster.node(1).read_with(|leases| leases.ticks).await.unwrap() > 0);
    production.stop().await;

    // Start from the initial state.
    let copies = [1, 2, 3].map(|id| production.copy(id));
    for seen in &early {
        assert_eq!(rewind::<1>(&copies[2], seen.position, None).unwrap(), seen.state);
    }

    let mut retries = logged_commands(copies[2].path()).unwrap();
    for seen in early.iter().chain([&last_in_base]).chain(&late) {
        let listed = retries.iter().position(|command| command.position == seen.position);
        retries.remove(listed.unwrap());
    }
    assert!(!retries.is_empty(), "the log has no retries");
    for retry in retries {
        assert_fails(rewind::<1>(&copies[2], retry.position, None), "it is a retry");
    }

    // Start from a checkpoint, and from a backup.
    for (copy, base) in copies.iter().zip([None, Some(&*base)]) {
        purge_through(copy, index_of(early[rng.random_range(0..early.len())].position));
        for seen in &late {
            assert_eq!(rewind::<1>(copy, seen.position, base).unwrap(), seen.state);
        }
        assert_wrong_builds_are_noticed(copy, &late[rng.random_range(0..late.len())], base);
    }

    // Another cluster's backup must not pass, even if the log retains nothing to compare it with.
    let other = Production::start("sixbells").await;
    other.write(0).await;
    let foreign = other.backup(1, "base").await;
    let position = late[rng.random_range(0..late.len())].position;
    assert_fails(rewind::<1>(&copies[2], position, Some(&too_new)), "Use an earlier backup");
    assert_fails(rewind::<1>(&copies[2], position, Some(&foreign)), "with the same name");
    purge_through(&copies[2], offline::summarize(&foreign, &|_, _| {}).unwrap().backup.last.index);
    assert_fails(rewind::<1>(&copies[2], position, Some(&foreign)), "with the same name");

    // The copy of one moment is never refused.
    assert!(check_torn_copy(&timeline.whole_copy(2), &late[0], None));
    let mut accepted = 0;
    for _ in 0..TORN_COPIES_PER_SEED {
        let seen = &late[rng.random_range(0..late.len())];
        let base = rng.random_bool(0.3).then_some(&*base);
        accepted += usize::from(check_torn_copy(&timeline.torn_copy(&mut rng), seen, base));
    }
    println!("{accepted} of {TORN_COPIES_PER_SEED} torn copies were accepted");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn random_histories_rewind_to_the_states_that_the_cluster_had() {
    let first = env::var("SIXBELLS_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let count = if env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { 30 } else { 2 };
    for seed in first..first + count {
        println!("SIXBELLS_FIRST_SEED={seed} cargo test --test it -- --ignored random_histories");
        check_history(seed).await;
    }
}
