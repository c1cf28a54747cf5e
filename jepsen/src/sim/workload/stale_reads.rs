//! A workload of bounded-staleness reads.
//!
//! Each read's invocation is backdated in the history by the staleness bound, so the ordinary
//! linearizability check also verifies the bound.
//!
//! A node measures staleness with its own clock, so this workload must not run if clocks drift or
//! jump.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{StateMachine, runtime::AsyncRuntime};

use crate::{
    generator::{MakeGenerator, Op, OpResult},
    machine::instrumented::Question,
    sim::{
        SimRuntime,
        client::history::Record,
        cluster::Cluster,
        plan::RoutingPolicy,
        world::{self, Stream, runtime::reference_time},
    },
};

/// The staleness bound.
const STALENESS_MAX: Duration = Duration::from_secs(1);

/// The interval between reads on each node.
const READ_INTERVAL: Duration = Duration::from_millis(300);

/// The first process ID that these reads use in the history.
const PROCESS_ID_BASE: u64 = 1 << 41;

/// Spawns one task per initial node, which reads from it until the deadline.
pub fn spawn<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    record: &Record<S>,
    generator: &MakeGenerator<S>,
    nodes: u64,
    deadline: Duration,
) {
    for node in 1..=nodes {
        let cluster = cluster.clone();
        let record = record.clone();
        let mut generator = generator();
        world::spawn_on(world::HARNESS, async move {
            let mut rng = world::draw(Stream::Load, |rng| SmallRng::seed_from_u64(rng.random()));
            while world::now() < deadline {
                SimRuntime::sleep(READ_INTERVAL).await;
                let Op::Read(query) = generator.next_at(&mut rng, reference_time()) else {
                    continue;
                };

                let process = PROCESS_ID_BASE + record.entries().len() as u64;
                let op = Op::Read(query.clone());
                let number = record.invoke(node, process, op, (node, RoutingPolicy::Sticky));
                record.backdate_invocation(number, STALENESS_MAX);

                let read = cluster.ask(node, |strong| async move {
                    strong.handle().read_within(STALENESS_MAX, Question::Machine(query)).await
                });
                if let Some(result) = read.await {
                    let result = result.and_then(crate::machine::instrumented::Answer::of_machine);
                    record.complete(node, number, result.map(OpResult::Answer));
                }
            }
        });
    }
}
