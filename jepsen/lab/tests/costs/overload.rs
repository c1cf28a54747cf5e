//! A cluster that is offered more than it can take keeps its goodput, rejects the excess with
//! definite errors, and recovers as soon as the load drops.
//!
//! Most of the load is open-loop: writes start on schedule, however slowly the cluster responds. Every
//! test runs without `catch_panics`, and with it.

use std::{
    assert_matches, cell::Cell, collections::BTreeMap, ops::Range, pin::pin, time::Duration,
};

use bytes::Bytes;
use futures_util::future::{join, join_all, select};
use sixbells::{Config, Error, plant::set_apply_cost_hook, runtime::AsyncRuntime, why::Cause};
use sixbells_jepsen::internal::{Link, SimRuntime, world};

use crate::{
    LAN, WRITE, ms,
    testbed::{Caller, Request, Testbed, run_on, simulate_off_and_on},
};

/// How long the cluster has to adapt to an overload, and to its end.
const SETTLE: Duration = ms(10_000);
const RECOVERY: Duration = ms(5_000);

thread_local! {
    /// The duration of one `apply` call, on nodes 1 to 3.
    static COSTS: Cell<[Duration; 3]> = Cell::default();
}

pub(crate) fn set_costs(costs: [Duration; 3]) {
    COSTS.set(costs);
    set_apply_cost_hook(Some(|node| COSTS.get()[usize::try_from(node).unwrap() - 1]));
}

/// Makes every node apply `capacity` commands per second.
pub(crate) fn set_capacity(capacity: u32) {
    set_costs([ms(1_000) / capacity; 3]);
}

/// What each call writes.
#[derive(Clone, Copy)]
pub(crate) struct Writes {
    /// More than one command makes it a `write_many`.
    pub(crate) commands: u32,
    pub(crate) bytes: usize,
    /// When the caller cancels the call.
    pub(crate) patience: Option<Duration>,
}

pub(crate) const SINGLE: Writes = Writes { commands: 1, bytes: 16, patience: None };
pub(crate) const IMPATIENT: Writes = Writes { patience: Some(ms(500)), ..SINGLE };

/// One command's time span and result, which is `None` if it was cancelled.
#[derive(Debug)]
pub(crate) struct Sample {
    span: Range<Duration>,
    result: Option<Result<u64, Error>>,
}

impl Sample {
    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.result, Some(Err(_)))
    }
}

impl Writes {
    pub(crate) fn send(self, caller: &Caller) -> impl Future<Output = Vec<Sample>> + use<> {
        let handle = caller.handle.clone();
        run_on(caller.host, async move {
            let started = world::now();
            let commands = vec![Bytes::from(vec![0; self.bytes]); self.commands as usize];
            let patience = self.patience.unwrap_or(ms(60_000));
            let results = SimRuntime::timeout(patience, handle.write_many(commands)).await;
            let mut results = results.unwrap_or_default().into_iter();
            let sample = |_| Sample { span: started..world::now(), result: results.next() };
            (0..self.commands).map(sample).collect()
        })
    }

    /// Starts `rate` commands per second, on each caller in turn. The inner future is their results.
    pub(crate) async fn offer(
        self,
        callers: &[Caller],
        rate: u32,
        duration: Duration,
    ) -> impl Future<Output = Vec<Sample>> + use<> {
        let started = world::now();
        let mut next = started;
        let mut pending = Vec::new();
        while next < started + duration {
            pending.push(self.send(&callers[pending.len() % callers.len()]));
            next += ms(1_000) * self.commands / rate;
            SimRuntime::sleep(next.saturating_sub(world::now())).await;
        }
        async { join_all(pending).await.into_iter().flatten().collect() }
    }
}

/// Runs `writers` callers that each wait for one write before they start the next.
pub(crate) async fn closed_loop(
    writes: Writes,
    caller: &Caller,
    writers: u32,
    duration: Duration,
) -> Vec<Sample> {
    let end = world::now() + duration;
    let writer = async |number| {
        SimRuntime::sleep(ms(2_000) * number / writers).await;
        let mut samples = Vec::new();
        while world::now() < end {
            samples.extend(writes.send(caller).await);
            if samples.last().is_some_and(Sample::has_failed) {
                SimRuntime::sleep(ms(500)).await;
            }
        }
        samples
    };
    join_all((0..writers).map(writer)).await.into_iter().flatten().collect()
}

/// Returns a caller on each node, and a client.
pub(crate) async fn all_callers(testbed: &Testbed) -> Vec<Caller> {
    let mut callers = Vec::from(testbed.roles().map(|node| testbed.at(node)));
    callers.push(testbed.client().await);
    callers
}

/// Reads on every node and checks its readiness, twice per second.
async fn assert_nodes_serve(testbed: &Testbed, duration: Duration) {
    let end = world::now() + duration;
    while world::now() < end {
        for node in testbed.roles() {
            testbed.at(node).send(Request::Read).await.unwrap();
            let ready = world::on(node, || testbed.node(node).ready());
            assert!(ready.is_ok(), "node {node}: {ready}");
        }
        SimRuntime::sleep(ms(500)).await;
    }
}

/// Offers `factor` times the `capacity`, and then half of it.
async fn assert_survives(
    testbed: &Testbed,
    callers: &[Caller],
    writes: Writes,
    capacity: u32,
    factor: u32,
) {
    // Where that is cheap, include a trial in which the leader stops shedding.
    let duration = SETTLE + if factor * capacity < 100 { ms(8_000) } else { ms(1_000) };
    let term = testbed.term();
    let applied_before = testbed.at(1).handle.read(());
    let applied_before = run_on(1, applied_before).await.unwrap();
    let started = world::now();

    let load = async {
        let overload = writes.offer(callers, factor * capacity, duration).await;
        let settling = writes.offer(callers, capacity / 2, RECOVERY).await;
        let recovered = Writes { commands: 1, ..writes }.offer(callers, capacity / 2, ms(500));
        let recovered = recovered.await.await;
        ([overload.await, settling.await], recovered)
    };
    let ((samples, recovered), ()) = join(load, assert_nodes_serve(testbed, duration)).await;

    let mut counts = BTreeMap::<&str, u32>::new();
    for Sample { span, result } in samples.iter().flatten().chain(&recovered) {
        let outcome = match result {
            Some(Ok(_)) if (SETTLE..duration).contains(&(span.end - started)) => "goodput",
            Some(Ok(_)) => "other successes",
            Some(Err(Error::Overloaded(_))) => "rejected",
            Some(Err(error)) => {
                assert!(!error.is_definite(), "{error}");
                "unknown"
            }
            None => "cancelled",
        };
        *counts.entry(outcome).or_default() += 1;
    }
    println!("{factor} times {capacity} writes/s: {counts:?}");
    let count = |outcome| counts.get(outcome).copied().unwrap_or(0);
    let goodput = f64::from(count("goodput")) / (duration - SETTLE).as_secs_f64();
    assert!(goodput >= 0.8 * f64::from(capacity), "goodput: {goodput:.0} writes/s");
    assert!(99 * count("unknown") <= count("rejected"), "{counts:?}");

    for Sample { span, result } in recovered {
        assert_matches!(result, Some(Ok(_)), "no recovery: {result:?}");
        assert!(span.end - span.start <= ms(250), "no recovery: {span:?}");
    }
    assert_eq!(testbed.term(), term);

    let applied = run_on(1, testbed.at(1).handle.read(())).await.unwrap() - applied_before;
    let succeeded = u64::from(count("goodput") + count("other successes"));
    let in_doubt = u64::from(count("unknown") + count("cancelled"));
    assert!((succeeded..=succeeded + in_doubt).contains(&applied), "{applied} were applied");
}

fn assert_survives_slow_apply(writes: Writes, capacity: u32, factor: u32) {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let callers = all_callers(testbed).await;
        set_capacity(capacity);
        assert_survives(testbed, &callers, writes, capacity, factor).await;
    });
}

#[test]
fn twice_a_capacity_of_40() {
    assert_survives_slow_apply(SINGLE, 40, 2);
}

#[test]
fn ten_times_a_capacity_of_40() {
    assert_survives_slow_apply(SINGLE, 40, 10);
}

#[test]
fn twice_a_capacity_of_400() {
    assert_survives_slow_apply(SINGLE, 400, 2);
}

#[test]
fn ten_times_a_capacity_of_400() {
    assert_survives_slow_apply(SINGLE, 400, 10);
}

#[test]
fn overload_by_write_many() {
    assert_survives_slow_apply(Writes { commands: 16, ..SINGLE }, 40, 10);
}

#[test]
fn overload_by_callers_that_cancel() {
    assert_survives_slow_apply(IMPATIENT, 40, 10);
}

/// The leader learns only of the cancellations in its own process.
#[test]
fn overload_by_only_local_or_only_remote_callers_that_cancel() {
    for role in [0, 1] {
        simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
            set_capacity(40);
            assert_survives(testbed, &[testbed.at(testbed.roles()[role])], IMPATIENT, 40, 2).await;
        });
    }
}

#[test]
fn overload_by_a_sudden_slowdown() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let callers = all_callers(testbed).await;
        SINGLE.offer(&callers, 400, ms(1_000)).await.await;

        set_capacity(40);
        assert_survives(testbed, &callers, SINGLE, 40, 10).await;
    });
}

#[test]
fn overload_of_a_thin_link() {
    const BYTES: u32 = 20_000;
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let [leader, followers @ ..] = testbed.roles();
        let callers = [testbed.at(leader), testbed.client().await];
        let links = followers.map(|to| Link { from: leader, to });
        testbed.network.limit_bandwidth(&links, (40 * BYTES).try_into().unwrap(), ms(3_600_000));

        let writes = Writes { bytes: BYTES as usize, ..SINGLE };
        assert_survives(testbed, &callers, writes, 40, 4).await;
    });
}

/// Runs writers that queue up for 1.5 s at a capacity of 40 writes/s, which is within their
/// deadline. They run for `duration`, and may fail only for a few seconds after `stall`.
async fn assert_shedding_ends(
    testbed: &Testbed,
    writes: Writes,
    duration: Duration,
    stall: impl Future<Output = ()>,
) {
    let caller = testbed.at(testbed.roles()[0]);
    let stall = async {
        SimRuntime::sleep(ms(4_000)).await;
        let started = world::now();
        stall.await;
        started..world::now() + ms(8_000)
    };
    let (samples, disturbed) = join(closed_loop(writes, &caller, 60, duration), stall).await;

    let failures = Vec::from_iter(samples.iter().filter(|sample| sample.has_failed()));
    assert!(failures.len() > 60, "the stall caused no shedding");
    for Sample { span, result } in failures {
        assert!(disturbed.contains(&span.end), "{span:?} is outside {disturbed:?}: {result:?}");
    }
}

#[test]
fn shedding_ends_after_a_stall_of_apply() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        set_capacity(40);
        let stall = async {
            set_capacity(5);
            SimRuntime::sleep(ms(4_000)).await;
            set_capacity(40);
        };
        assert_shedding_ends(testbed, SINGLE, ms(20_000), stall).await;
    });
}

#[test]
fn shedding_ends_after_a_stall_of_a_thin_link() {
    const BYTES: u32 = 50_000;
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let [leader, followers @ ..] = testbed.roles();
        let links = followers.map(|to| Link { from: leader, to });
        let set_capacity = |writes: u32| {
            let rate = (writes * BYTES).try_into().unwrap();
            testbed.network.limit_bandwidth(&links, rate, ms(3_600_000));
        };

        set_capacity(40);
        let stall = async {
            // One wave of expiries does not always prove an overload, so the stall outlasts two.
            set_capacity(8);
            SimRuntime::sleep(ms(9_000)).await;
            set_capacity(40);
        };
        let writes = Writes { bytes: BYTES as usize, ..SINGLE };
        assert_shedding_ends(testbed, writes, ms(24_000), stall).await;
    });
}

/// The leader now and then checks whether it can stop shedding. That must not take so long that it
/// works for callers who have left.
#[test]
fn lasting_overload_accepts_and_rejects_writes_fast() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let caller = testbed.at(testbed.roles()[0]);
        set_capacity(40);
        let settled = world::now() + ms(5_000);

        let samples = SINGLE.offer(&[caller], 400, ms(12_000)).await.await;

        for Sample { span, .. } in samples {
            assert!(span.start < settled || span.end - span.start < ms(1_500), "{span:?}");
        }
    });
}

/// The transport delivers the writes of a burst together, but they must not enter the log together.
#[test]
fn burst_on_one_connection_leaves_no_outcome_unknown() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let client = testbed.client().await;
        set_capacity(20);
        client.send(WRITE).await.unwrap();

        let results = join_all((0..400).map(|_| client.send(WRITE))).await;

        assert!(results.iter().flatten().count() >= 50);
        for error in results.iter().filter_map(|result| result.as_ref().err()) {
            assert_matches!(error, Error::Overloaded(_));
        }
    });
}

#[test]
fn slow_command_and_election_below_capacity_fail_no_write() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let [leader, follower, _] = testbed.roles();
        let callers = [testbed.at(follower), testbed.client().await];
        set_capacity(40);

        let faults = async {
            SimRuntime::sleep(ms(500)).await;
            set_capacity(1);
            // One caller that gives up is no reason to reject the others.
            SimRuntime::sleep(ms(500)).await;
            Writes { patience: Some(ms(450)), ..SINGLE }.send(&testbed.at(leader)).await;
            set_capacity(40);

            SimRuntime::sleep(ms(4_000)).await;
            testbed.kill(leader);
        };
        let (samples, ()) = join(SINGLE.offer(&callers, 32, ms(9_000)), faults).await;

        for Sample { span, result } in samples.await {
            assert_matches!(result, Some(Ok(_)), "{span:?}: {result:?}");
        }
    });
}

#[test]
fn leader_that_alone_is_slow_hands_over_before_writes_fail() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let [leader, ..] = testbed.roles();
        let callers = all_callers(testbed).await;
        set_costs([1, 2, 3].map(|node| if node == leader { ms(25) } else { Duration::ZERO }));

        for Sample { span, result } in SINGLE.offer(&callers, 80, ms(6_000)).await.await {
            assert_matches!(result, Some(Ok(_)), "{span:?}: {result:?}");
        }
        assert_ne!(testbed.roles()[0], leader);
    });
}

#[test]
fn waiting_writes_leave_room_for_reads() {
    simulate_off_and_on(
        1,
        LAN,
        Config { in_flight_max: 8, ..Config::default() },
        async |testbed| {
            let leader = testbed.at(testbed.roles()[0]);
            set_capacity(40);

            let writes = join_all((0..8).map(|_| leader.send(WRITE)));
            SimRuntime::sleep(ms(10)).await;

            leader.send(Request::Read).await.unwrap();
            assert!(writes.await.iter().all(Result::is_ok));
        },
    );
}

#[test]
fn leader_task_starts_and_writes_promptly_during_an_overload() {
    // The flood fills either the queue or the permits.
    for in_flight_max in [4_096, 20] {
        simulate_off_and_on(
            1,
            LAN,
            Config { in_flight_max, ..Config::default() },
            async |testbed| {
                let [leader, follower, _] = testbed.roles();
                set_capacity(10);
                let node = testbed.node(leader);
                let task = run_on(leader, async move {
                    SimRuntime::sleep(ms(1_000)).await;
                    let renewals = &Cell::new(0);
                    let task = node.while_leading(|lead| async move {
                        loop {
                            lead.write(Bytes::new()).await.unwrap();
                            renewals.set(renewals.get() + 1);
                            SimRuntime::sleep(ms(570)).await;
                        }
                    });
                    select(pin!(task), pin!(SimRuntime::sleep(ms(7_000)))).await;
                    renewals.get()
                });

                let flood = SINGLE.offer(&[testbed.at(follower)], 50, ms(8_000)).await.await;

                assert!(task.await >= 7);
                assert!(flood.iter().any(Sample::has_failed));
            },
        );
    }
}

/// Returns the evidence of `why`, which may find nothing but an overload.
async fn overload_evidence(testbed: &Testbed) -> String {
    let node = testbed.node(1);
    let why = run_on(1, async move { node.why().await }).await;
    assert!(why.findings.iter().all(|finding| finding.cause == Cause::Overload), "{why}");
    Vec::from_iter(why.findings.into_iter().flat_map(|finding| finding.evidence)).join("\n")
}

#[test]
fn why_reports_rejections_beside_their_cause_until_they_end() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let [_, follower, _] = testbed.roles();
        set_capacity(40);
        drop(SINGLE.offer(&[testbed.at(follower)], 200, ms(7_000)).await);

        let evidence = overload_evidence(testbed).await;
        assert!(evidence.contains("rejected") && !evidence.contains("rejected 0"), "{evidence}");
        assert!(evidence.contains("`apply` takes about 25ms per command"), "{evidence}");

        SimRuntime::sleep(RECOVERY).await;
        assert_eq!(overload_evidence(testbed).await, "");
    });
}

#[test]
fn why_explains_a_queue_that_rejects_nothing() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        set_capacity(40);
        drop(SINGLE.offer(&[testbed.at(1)], 80, ms(3_000)).await);
        SimRuntime::sleep(ms(2_500)).await;

        let evidence = overload_evidence(testbed).await;
        assert!(evidence.contains("`apply` takes about 25ms per command"), "{evidence}");
        assert!(!evidence.contains("reject"), "{evidence}");
    });
}

#[test]
fn why_names_the_limit_that_was_reached() {
    let config =
        Config { command_bytes_max: 8_192, in_flight_bytes_max: 8_192, ..Config::default() };
    simulate_off_and_on(1, LAN, config, async |testbed| {
        set_capacity(40);
        for caller in [testbed.at(1), testbed.client().await] {
            drop(SINGLE.offer(&[caller], 100, ms(2_000)).await);

            let evidence = overload_evidence(testbed).await;
            assert!(evidence.contains("in_flight_bytes_max"), "{evidence}");
            assert!(!evidence.contains("4096"), "{evidence}");
            SimRuntime::sleep(RECOVERY).await;
        }
    });
}

#[test]
fn retry_of_a_large_write_joins_the_original_unless_that_is_cancelled() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let [leader, follower, _] = testbed.roles();
        set_capacity(2);
        let write = |node, key: &'static str, patience| {
            let handle = testbed.at(node).handle;
            run_on(node, async move {
                SimRuntime::timeout(
                    patience,
                    handle.write_once_checked(key, vec![0; 100_000].into()),
                )
                .await
                .ok()
            })
        };

        for (key, patience, duplicates) in [("joined", SETTLE, 0), ("cancelled", ms(200), 1)] {
            let original = write(leader, key, patience);
            SimRuntime::sleep(ms(100)).await;
            let retry = write(follower, key, SETTLE).await.unwrap();

            assert!(retry.is_ok() && original.await.is_none_or(|original| original == retry));
            assert_eq!(testbed.status(leader).duplicates, duplicates, "{key}");
        }
    });
}

#[test]
fn leader_task_keeps_up_between_large_batches() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let [leader, ..] = testbed.roles();
        set_capacity(10);
        let node = testbed.node(leader);
        let task = run_on(leader, async move {
            let written = &Cell::new(0);
            let task = node.while_leading(|lead| async move {
                SimRuntime::sleep(ms(1_000)).await;
                let results = join_all((0..5).map(|_| lead.write(Bytes::new()))).await;
                written.set(results.iter().flatten().count());
                std::future::pending::<()>().await;
            });
            select(pin!(task), pin!(SimRuntime::sleep(ms(7_000)))).await;
            written.get()
        });

        // Let the window adapt, so that each batch goes alone.
        testbed.at(leader).send(WRITE).await.unwrap();
        SimRuntime::sleep(ms(500)).await;
        join_all((0..4).map(|_| Writes { commands: 16, ..SINGLE }.send(&testbed.at(leader)))).await;

        assert_eq!(task.await, 5);
    });
}

fn assert_failures_are_definite(samples: &[Sample]) {
    assert!(samples.iter().any(Sample::has_failed));
    for Sample { span, result } in samples {
        if let Some(Err(error)) = result {
            assert!(error.is_definite(), "{span:?}: {error}");
        }
    }
}

#[test]
fn batch_that_cannot_finish_in_time_fails_definitely() {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let leader = testbed.at(testbed.roles()[0]);
        set_costs([ms(115); 3]);

        // The third batch would start after 3.7 s, and take 1.8 s.
        leader.send(WRITE).await.unwrap();
        let batches = join_all((0..3).map(|_| Writes { commands: 16, ..SINGLE }.send(&leader)));

        assert_failures_are_definite(&Vec::from_iter(batches.await.into_iter().flatten()));
    });
}

/// Offers `rate` writes per second for 12 s. `apply` allows 10, and the disks sync once a second.
fn offer_to_slow_disks(rate: u32) -> [Vec<Sample>; 2] {
    simulate_off_and_on(1, LAN, Config::default(), async |testbed| {
        let leader = [testbed.at(testbed.roles()[0])];
        set_capacity(10);
        leader[0].send(WRITE).await.unwrap();

        let disks = async {
            for _ in 0..15 {
                (1..=3).for_each(|node| world::stall_disk(node, ms(1_000)));
                SimRuntime::sleep(ms(1_010)).await;
            }
        };
        let (samples, ()) = join(SINGLE.offer(&leader, rate, ms(12_000)), disks).await;
        samples.await
    })
}

#[test]
fn slow_disks_below_capacity_fail_no_write() {
    for sample in offer_to_slow_disks(4).into_iter().flatten() {
        assert!(!sample.has_failed(), "{sample:?}");
    }
}

#[test]
fn overload_of_slow_disks_keeps_its_goodput() {
    for samples in offer_to_slow_disks(30) {
        assert_failures_are_definite(&samples);
        let successes = samples.iter().filter(|sample| !sample.has_failed()).count();
        assert!(successes >= 72, "{successes} writes succeeded");
    }
}
