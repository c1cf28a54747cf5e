//! Scripts for the situations that the operator reaches in only a few of many thousand seeds.

use sixbells::Mode;
use sixbells_jepsen::internal::{
    Links,
    world::{Settings, World},
};

use super::{super::repair, *};

/// Runs `script` on three founders that have formed a cluster, with an operator who interrupts no
/// request. Returns whether the run has reached the coverage point `point`.
fn reaches(
    point: &str,
    seed: u64,
    script: impl AsyncFnOnce(&mut Operator<'_>) -> Result<(), String>,
) -> bool {
    println!("seed {seed}");
    let settings = Settings { seed, mode: Mode::Eventual, ..Settings::default() };
    let (result, stats) = World::run(settings, async {
        // An fsync takes longer than an operator waits before it interrupts a request.
        let delay = Duration::from_millis(1)..Duration::from_millis(2);
        let links = Links { delay, loss: 0.0, duplicate: 0.0, late: false };
        let mut hosts = Hosts::new(3, links, Duration::from_millis(30), 3);
        for node in 1..=3 {
            hosts.start(node, hosts.founders.clone()).await.unwrap();
        }
        while hosts.status(3).unwrap().number == 0 {
            SimRuntime::sleep(Duration::from_millis(100)).await;
        }

        let mut operator = Operator { interrupts_requests: false, ..Operator::draw(&mut hosts) };
        let result = script(&mut operator).await;
        hosts.tear_down();
        result
    });

    assert_eq!(result.map_err(|stop| stop.to_string()), Ok(Ok(())));
    assert!(stats.panics.is_empty(), "{:?}", stats.panics);
    stats.reached.keys().any(|reached| *reached == point)
}

#[test]
fn rare_seeds_pass() {
    for (seed, situation) in [
        (182_633, "the finalizer runs during the fsync of a removal"),
        (183_121, "each side of a split brain knows a node ID by another volume"),
        (255_421, "the successor is new"),
    ] {
        assert_eq!(super::super::run(seed, None).violation, None, "seed {seed}: {situation}");
    }
}

#[test]
fn operator_ends_a_split_in_which_both_sides_have_final_writes() {
    let script = async |operator: &mut Operator<'_>| {
        operator.hosts.network.cut_both(3, 1);
        operator.hosts.network.cut_both(3, 2);
        SimRuntime::sleep(Duration::from_secs(2)).await;

        operator.hosts.has_recovered = true;
        operator.hosts.removed.insert(3);
        for (via, request) in [(1, Request::Remove(3)), (3, Request::Recover([1, 2].into()))] {
            assert_eq!(operator.request_removal(via, &request).await?, Removal::Done);
            operator.hosts.write(via, Duration::ZERO);
        }
        SimRuntime::sleep(Duration::from_secs(2)).await;

        repair::run(operator.hosts).await
    };
    for seed in 0..4 {
        assert!(reaches("exempt: the stopped side had final writes", seed, script));
    }
}
