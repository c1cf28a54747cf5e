//! A cluster rejects no write that a first-come queue would finish well before its deadline.

use std::{ops::Range, time::Duration};

use futures_util::future::{join, join_all};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{ClientConfig, Config, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{SimRuntime, world};

use crate::{
    LAN, ms,
    overload::{
        IMPATIENT, SINGLE, Sample, Writes, all_callers, closed_loop, set_capacity, set_costs,
    },
    testbed::{Testbed, simulate},
};

/// A random load, with a stall that changes the cost of `apply`.
struct Mix {
    /// Each call's start, caller and content, in order of time.
    calls: Vec<(Duration, usize, Writes)>,
    stall: Range<Duration>,
    stalls_disks: bool,
    cost_before: Duration,
    cost_after: Duration,
}

impl Mix {
    fn random(rng: &mut SmallRng) -> Self {
        let mut calls = Vec::new();
        // Only callers on the leader, which is number 0, can withdraw a write.
        for caller in [0, 0, 1, 3] {
            let (commands, bytes, calls_max) =
                [(1, 16, 150), (1, 20_000, 60), (1, 1_000_000, 3), (16, 16, 8)]
                    [rng.random_range(0..4)];
            let patience = rng.random_bool(0.5).then_some(ms(rng.random_range(100..1_500)));
            let start = rng.random_range(0..3_000);
            let end = rng.random_range(start..8_000);
            for _ in 0..rng.random_range(1..=calls_max) {
                let at = ms(rng.random_range(start..=end));
                calls.push((at, caller, Writes { commands, bytes, patience }));
            }
        }
        calls.sort_by_key(|(at, ..)| *at);

        let stall_start = ms(rng.random_range(0..3_000));
        Self {
            calls,
            stall: stall_start..stall_start + ms(rng.random_range(0..3_300)),
            stalls_disks: rng.random(),
            cost_before: ms(rng.random_range(0..50)),
            cost_after: ms(rng.random_range(0..50)),
        }
    }

    /// The longest latency in a first-come queue that also serves the cancelled writes.
    fn ideal_latency(&self) -> Duration {
        let mut now = Duration::ZERO;
        let mut longest = Duration::ZERO;
        for (at, _, writes) in &self.calls {
            now = now.max(*at);
            for _ in 0..writes.commands {
                now += if now < self.stall.start { self.cost_before } else { self.cost_after };
                if self.stall.contains(&now) {
                    now = self.stall.end + self.cost_after;
                }
            }
            longest = longest.max(now - *at);
        }
        longest
    }

    async fn assert_no_write_fails(&self, testbed: &Testbed) {
        let callers = all_callers(testbed).await;
        set_costs([self.cost_before; 3]);
        let calls = self.calls.iter().map(async |(at, caller, writes)| {
            SimRuntime::sleep(*at).await;
            writes.send(&callers[*caller]).await
        });
        let stall = async {
            let length = self.stall.end - self.stall.start;
            SimRuntime::sleep(self.stall.start).await;
            if self.stalls_disks {
                (1..=3).for_each(|node| world::stall_disk(node, length));
            } else {
                set_costs([Duration::MAX; 3]);
            }
            SimRuntime::sleep(length).await;
            set_costs([self.cost_after; 3]);
        };

        let (samples, ()) = join(join_all(calls), stall).await;
        assert_no_failure(samples);
    }
}

fn assert_no_failure(samples: impl IntoIterator<Item = Vec<Sample>>) {
    let failures = Vec::from_iter(samples.into_iter().flatten().filter(Sample::has_failed));
    assert!(failures.is_empty(), "{} writes failed, such as {:?}", failures.len(), failures[0]);
}

#[test]
fn random_costs_sizes_stalls_and_cancellations_fail_no_write() {
    let is_long = std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1");
    for seed in 1..=if is_long { 28 } else { 6 } {
        let mut rng = SmallRng::seed_from_u64(seed);
        // The deadline is 5 s. Shorter queues than these would prove little.
        let mix = std::iter::repeat_with(|| Mix::random(&mut rng))
            .find(|mix| (ms(2_500)..=ms(3_500)).contains(&mix.ideal_latency()))
            .unwrap();
        simulate(seed, LAN, Config::default(), async |testbed| {
            mix.assert_no_write_fails(testbed).await;
        });
    }
}

#[test]
fn cancellations_behind_a_burst_fail_no_write() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let leader = [testbed.at(testbed.roles()[0])];
        set_capacity(40);

        let burst = SINGLE.offer(&leader, 1_000, ms(120)).await;
        let (patient, impatient) =
            join(SINGLE.offer(&leader, 15, ms(5_000)), IMPATIENT.offer(&leader, 20, ms(5_000)))
                .await;

        assert_no_failure([burst.await, patient.await, impatient.await]);
    });
}

#[test]
fn parallel_imports_all_finish() {
    simulate(1, LAN, Config::default(), async |testbed| {
        set_capacity(40);
        let import = Writes { commands: 48, ..SINGLE };
        assert_no_failure(join_all((0..8).map(|_| import.send(&testbed.at(1)))).await);
    });
}

#[test]
fn client_with_a_short_deadline_fails_no_other_write() {
    simulate(1, LAN, Config::default(), async |testbed| {
        let config = ClientConfig { deadline: ms(1_000), ..ClientConfig::default() };
        let hasty = [testbed.client_with(config).await];
        let leader = testbed.at(testbed.roles()[0]);
        set_capacity(5);

        let (patient, hasty) =
            join(closed_loop(SINGLE, &leader, 10, ms(6_000)), SINGLE.offer(&hasty, 1, ms(6_000)))
                .await;

        assert!(hasty.await.iter().any(Sample::has_failed));
        assert_no_failure([patient]);
    });
}
