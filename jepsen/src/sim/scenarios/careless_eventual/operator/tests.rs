//! Scripts for the situations that the operator reaches in only a few of many thousand seeds.

use sixbells::Mode;

use super::{super::repair, *};
use crate::sim::{
    Links,
    world::{Settings, World},
};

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

/// Its next step could start a lost member, and so split the cluster without the checks' knowledge.
#[test]
fn operator_starts_no_lost_member_while_its_recovery_is_pending() {
    let script = async |operator: &mut Operator<'_>| {
        operator.hosts.stop(1).await?;
        operator.hosts.stop(2).await?;
        SimRuntime::sleep(Duration::from_secs(2)).await;

        operator.interrupts_requests = true;
        operator.request(3, Request::Recover([1, 2].into())).await?;

        let is_running = operator.hosts.running().contains(&3);
        assert!(!is_running || operator.hosts.members_of(3) == [3].into());
        Ok(())
    };
    assert!((0..50).any(|seed| reaches(
        "the operator waited for a pending recovery",
        seed,
        script
    )));
}

#[test]
fn operator_ends_a_split_in_which_both_sides_have_added_one_id() {
    let script = async |operator: &mut Operator<'_>| {
        operator.hosts.is_split = true;
        operator.hosts.stop(1).await?;
        SimRuntime::sleep(Duration::from_secs(2)).await;
        assert_eq!(operator.request_removal(2, &Request::Remove(1)).await?, Removal::Done);
        SimRuntime::sleep(Duration::from_secs(1)).await;

        operator.hosts.network.cut_both(2, 1);
        operator.hosts.network.cut_both(2, 3);
        assert_eq!(operator.request_removal(2, &Request::Remove(3)).await?, Removal::Done);
        assert_eq!(
            operator.request_removal(3, &Request::Recover([2].into())).await?,
            Removal::Done
        );
        for via in [2, 3] {
            assert_eq!(operator.request(via, Request::Add(1)).await?, Some(Ok(())));
        }
        operator.hosts.addition_counts.insert(1, 2);
        operator.hosts.mount_empty_volume(1);
        operator.hosts.start(1, [1, 3].into()).await?;
        SimRuntime::sleep(Duration::from_secs(2)).await;

        repair::run(operator.hosts).await
    };
    assert!(reaches("exempt: the operator had to choose a side", 0, script));
}
