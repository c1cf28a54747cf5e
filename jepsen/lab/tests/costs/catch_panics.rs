//! `catch_panics` does little harm to a service that never panics, with a map or with a `Table`.

use std::time::Duration;

use sixbells::{Config, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{SimRuntime, world};

use crate::{
    LAN, ms,
    overload::{SINGLE, Sample, Writes, all_callers, set_capacity, set_costs},
    testbed::{Rows, Setup, Testbed, run_on, time_until},
};

/// Snapshots are frequent, because each table checkpoint costs the leader a copy of the state.
fn setup(rows: Rows, catches_panics: bool) -> Setup {
    let config = Config { snapshot_entries: 50, ..Config::default() };
    Setup { rows, catches_panics, ..Setup::new(LAN, config) }
}

fn set_role_costs(testbed: &Testbed, leader_cost: Duration, follower_cost: Duration) {
    let [leader, ..] = testbed.roles();
    set_costs([1, 2, 3].map(|node| if node == leader { leader_cost } else { follower_cost }));
}

/// Asserts that at least 0.8 times as many writes of `load` succeed with the setting as without it.
fn assert_similar_goodput(load: impl AsyncFn(&Testbed) -> Vec<Sample> + Copy) {
    for rows in [Rows::Map, Rows::Table] {
        let [off, on] = [false, true].map(|catches_panics| {
            let samples = setup(rows, catches_panics).run(1, load);
            samples.iter().filter(|sample| !sample.has_failed()).count()
        });
        println!("{rows:?}: {on} writes succeeded with the setting, and {off} without it");
        assert!(off > 0 && 10 * on >= 8 * off);
    }
}

#[test]
fn overload_keeps_its_goodput() {
    for commands in [1, 16] {
        assert_similar_goodput(async |testbed| {
            let callers = all_callers(testbed).await;
            set_capacity(40);
            Writes { commands, ..SINGLE }.offer(&callers, 80, ms(15_000)).await.await
        });
    }
}

#[test]
fn slow_leader_hands_over_to_a_follower_that_has_work_too() {
    assert_similar_goodput(async |testbed| {
        let [leader, ..] = testbed.roles();
        let callers = all_callers(testbed).await;
        set_role_costs(testbed, ms(250), ms(25));

        let samples = SINGLE.offer(&callers, 30, ms(15_000)).await.await;

        assert_ne!(testbed.roles()[0], leader);
        samples
    });
}

/// The leader's trial and its `apply` share the core, so each takes twice as long.
#[test]
fn equal_nodes_on_one_core_each_keep_their_leader() {
    for (cost, rate) in [(ms(40), 25), (ms(125), 10), (ms(1_000), 2)] {
        setup(Rows::Map, true).run(1, async |testbed| {
            let term = testbed.term();
            set_role_costs(testbed, 2 * cost, cost);

            let samples = SINGLE.offer(&[testbed.at(1)], rate, ms(30_000)).await.await;

            assert!(samples.iter().any(Sample::has_failed), "there was no overload");
            assert_eq!(testbed.term(), term, "{cost:?} per command");
        });
    }
}

/// The window is still wide, so the writes share an entry whose whole trial would take a minute.
#[test]
fn suddenly_slow_or_blocked_leader_is_reported_and_hands_over() {
    for cost in [ms(300), Duration::MAX] {
        setup(Rows::Table, true).run(1, async |testbed| {
            let [leader, ..] = testbed.roles();
            Writes { commands: 1_000, ..SINGLE }.send(&testbed.at(leader)).await;
            set_role_costs(testbed, cost, Duration::ZERO);
            let started = world::now();
            (0..200).for_each(|_| drop(SINGLE.send(&testbed.at(leader))));

            SimRuntime::sleep(ms(3_000)).await;
            let node = testbed.node(leader);
            let why = run_on(leader, async move { node.why().await }).await;
            assert!(!why.findings.is_empty(), "{why}");

            time_until(|| testbed.roles()[0] != leader).await;
            assert!(world::now() - started < ms(10_000), "{:?}", world::now() - started);
        });
    }
}
