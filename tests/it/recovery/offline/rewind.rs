//! Tests that a rewind yields a state that the cluster had, or fails.

use std::{env, fs, path::Path, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::{Deserialize, Serialize};
use sixbells::{
    Config, LogEngine, StartError, StateMachine, offline,
    runtime::{AsyncRuntime, TokioRuntime},
};
use tempfile::TempDir;

use super::{
    HOUR_MS, Leases, PANICS, Production, Seen, assert_fails, edit_log, index_of, logged_commands,
    purge_through,
};
use crate::support::{Cluster, Hosts, real_time, sleep_secs, with_retries};

fn rewind<const RELEASE: u32>(
    copy: &TempDir,
    position: u64,
    base: Option<&Path>,
) -> Result<String, StartError> {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("rewound");
    let result = offline::rewind::<Leases<RELEASE>>(copy, position, base, &file);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), usize::from(result.is_ok()));
    result.map(|_| offline::load::<Leases<RELEASE>>(file).unwrap().state.query(()))
}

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
        let seen = client.write_once(&key, command).await.unwrap();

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
        assert_eq!(client.write_once(&key, command).await.unwrap(), seen);
        history.push(seen);
    }
    history
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn random_histories_rewind_to_the_states_that_the_cluster_had() {
    let first = env::var("SIXBELLS_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let count = if env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { 30 } else { 2 };
    for seed in first..first + count {
        println!("SIXBELLS_FIRST_SEED={seed} cargo test --test it -- --ignored random_histories");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut production = Production::start("sixbells").await;
        let early = run_random_steps(&production.cluster, &mut rng).await;
        let base = production.backup(1, "base").await;
        let late = run_random_steps(&production.cluster, &mut rng).await;
        production.backup(2, "too new").await;
        assert!(production.cluster.node(1).read_with(|leases| leases.ticks).await.unwrap() > 0);
        production.stop().await;

        // Start from the initial state, from a checkpoint, and from a backup.
        let copies = [1, 2, 3].map(|id| production.copy(id));
        for seen in &early {
            assert_eq!(rewind::<1>(&copies[2], seen.position, None).unwrap(), seen.state);
        }
        let logged = logged_commands(copies[0].path()).unwrap();
        assert!(logged.len() > early.len() + late.len(), "the log has no retries");
        for (copy, base) in copies.iter().zip([None, Some(&*base)]) {
            purge_through(copy, index_of(early[rng.random_range(0..early.len())].position));
            for seen in &late {
                assert!(logged.iter().any(|command| command.position == seen.position));
                assert_eq!(rewind::<1>(copy, seen.position, base).unwrap(), seen.state);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rewind_cuts_inside_a_batch_and_fires_no_later_timer() {
    let mut production = Production::start("sixbells").await;
    let writes = production.cluster.node(1).handle().write_many([(1, 0), (2, 0), (3, 0)]);
    let mut history = Vec::from_iter(writes.await.into_iter().map(Result::unwrap));
    assert_eq!(index_of(history[1].position), index_of(history[2].position));
    history.push(production.write(4).await);
    production.stop().await;

    let copy = production.copy(2);
    for seen in history {
        assert_eq!(rewind::<1>(&copy, seen.position, None).unwrap(), seen.state);
    }
}

#[tokio::test(start_paused = true)]
async fn restored_rewind_remembers_only_the_earlier_keys() {
    let mut production = Production::start("sixbells").await;
    let client = production.cluster.client::<Leases>();
    let kept = client.write_once("kept", (1, HOUR_MS)).await.unwrap();
    let undone = client.write_once("undone", (2, HOUR_MS)).await.unwrap();
    production.stop().await;

    let file = production.dir.path().join("rewound");
    offline::rewind::<Leases>(production.copy(3), undone.position, None, &file).unwrap();
    let mut restored = Cluster::<Leases>::on(Hosts::new(3, Config::default()));
    for id in 1..=3 {
        restored.start_with(id, restored.builder(id).restore(&file)).await.unwrap();
    }

    let client = restored.client::<Leases>();
    assert_eq!(client.write_once("kept", (1, HOUR_MS)).await.unwrap(), kept);
    let again = client.write_once("undone", (2, HOUR_MS)).await.unwrap();
    assert!(again.position > undone.position);
    assert_eq!(again.state, undone.state);
}

#[tokio::test(start_paused = true)]
async fn base_must_connect_to_the_log() {
    let mut production = Production::start("sixbells").await;
    production.write(1).await;
    let too_old = production.backup(1, "too old").await;
    let last = production.write(2).await;
    let base = production.backup(1, "base").await;
    let Seen { position, state } = production.write(3).await;
    let too_new = production.backup(1, "too new").await;
    production.stop().await;

    let copy = production.copy(1);
    let [rewound, saved] = ["rewound", "saved"].map(|name| production.dir.path().join(name));
    offline::rewind::<Leases>(&copy, last.position, Some(&too_old), &rewound).unwrap();
    offline::save(offline::load::<Leases>(&base).unwrap(), &saved).unwrap();
    purge_through(&copy, index_of(last.position));

    assert_fails(rewind::<1>(&copy, position, None), "snapshot already includes the command");
    assert_fails(rewind::<1>(&copy, position, Some(&too_old)), "Use a later backup");
    assert_fails(rewind::<1>(&copy, position, Some(&too_new)), "Use an earlier backup");
    assert_fails(rewind::<1>(&copy, position, Some(&rewound)), "written offline");
    assert_fails(rewind::<1>(&copy, position, Some(&saved)), "written offline");
    assert_fails(offline::rewind::<Leases>(&copy, position, Some(&base), &base), "already exists");
    assert_eq!(rewind::<1>(&copy, position, Some(&base)).unwrap(), state);
}

#[tokio::test(start_paused = true)]
async fn base_of_another_cluster_is_refused() {
    let mut production = Production::start("sixbells").await;
    for key in 0..5 {
        production.write(key).await;
    }
    let position = production.write(5).await.position;
    production.stop().await;
    let copy = production.copy(1);

    for (name, cause) in [("staging", "\"staging\""), ("sixbells", "with the same name")] {
        let other = Production::start(name).await;
        sleep_secs(1).await;
        other.write(0).await;
        assert_fails(rewind::<1>(&copy, position, Some(&other.backup(1, "base").await)), cause);
    }
}

#[tokio::test(start_paused = true)]
async fn rewind_fails_unless_it_can_reproduce_the_state() {
    let mut production = Production::start("sixbells").await;
    let first = production.write(1).await.position;
    let position = production.write(2).await.position;
    production.stop().await;
    let copy = production.copy(1);

    let rounded_up = position | 0xfff;
    for wrong in [0, rounded_up, u64::MAX] {
        assert_fails(rewind::<1>(&copy, wrong, None), "no command at position");
    }
    assert_fails(rewind::<0>(&copy, position, None), "application version 1");
    assert_fails(rewind::<2>(&copy, position, None), "ran under application version 1");

    PANICS.set(true);
    assert_fails(rewind::<1>(&copy, position, None), "panicked: a bug");
    PANICS.set(false);

    edit_log(&copy, index_of(first), |log, id| log.save_committed(id));
    assert_fails(rewind::<1>(&copy, position, None), "not known to be committed");
}

/// A build that lacks the fields of [`Leases`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct Forgetful {
    ticks: u64,
}

impl StateMachine for Forgetful {
    const RELEASE: u32 = 1;

    type Command = (u64, u64);
    type Response = ();
    type Query = ();
    type Answer = ();

    fn data_name() -> &'static str {
        "Leases"
    }

    fn apply(&mut self, _: (u64, u64)) {}
    fn query(&self, (): ()) {}
}

#[tokio::test(start_paused = true)]
async fn another_build_may_neither_drop_fields_of_the_base_nor_fire_timers() {
    let mut production = Production::start("sixbells").await;
    production.cluster.node(1).handle().write((1, 5_000)).await.unwrap();
    let base = production.backup(1, "base").await;
    sleep_secs(6).await;
    let position = production.write(2).await.position;
    production.stop().await;
    let copy = production.copy(1);

    let file = production.dir.path().join("rewound");
    assert_fails(
        offline::rewind::<Forgetful>(&copy, position, Some(&base), file),
        "Forgetful.expiry",
    );
    assert_fails(rewind::<2>(&copy, position, Some(&base)), "ran under application version 1");
}

#[tokio::test]
async fn sled_directory_is_rewound_only_once_its_node_has_stopped() {
    let dir = TempDir::new().unwrap();
    let builder = real_time::single_node::<Leases>(&dir).log_engine(LogEngine::Sled);
    let node = builder.start().await.unwrap();
    node.handle().write((1, HOUR_MS)).await.unwrap();
    let Seen { position, state } = node.handle().write((2, HOUR_MS)).await.unwrap();

    assert!(matches!(rewind::<1>(&dir, position, None), Err(StartError::Locked(_))));
    node.shutdown().await;
    assert_eq!(rewind::<1>(&dir, position, None).unwrap(), state);
    assert_fails(logged_commands(dir.path()), "sled log engine");
}
