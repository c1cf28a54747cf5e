//! A workload of linearizable reads from the nodes' own processes.
//!
//! The clients soon send everything to the leader, so they rarely make a follower share a read
//! barrier. Here every node runs bursts of overlapping reads of the number of applied commands. A
//! read is stale if it returns less than one that finished before it started, on any node.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use rand::RngExt;
use sixbells::{StateMachine, runtime::AsyncRuntime};

use crate::{
    machine::instrumented::Subject,
    sim::{
        Host, SimRuntime,
        cluster::Cluster,
        plan::Plan,
        world::{self, Stream},
    },
};

const BURST_INTERVAL: Duration = Duration::from_millis(300);
const READS_PER_BURST: u64 = 8;

/// How long a burst lasts, in one-way network delays. A follower's read takes up to four.
const DELAYS_PER_BURST: u32 = 4;

/// Performs the reads and checks them. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct EmbeddedReads(Arc<Mutex<Observed>>);

#[derive(Default)]
struct Observed {
    /// The finished read that has seen the most commands.
    freshest: Read,
    first_violation: Option<String>,
}

#[derive(Clone, Copy, Default)]
struct Read {
    node: Host,
    commands: u64,
}

impl EmbeddedReads {
    /// Spawns a task that starts bursts on the initial nodes until the deadline.
    pub(crate) fn spawn<S: StateMachine>(
        &self,
        cluster: &Arc<Cluster<S>>,
        plan: &Plan,
        deadline: Duration,
    ) {
        let reads = self.clone();
        let cluster = cluster.clone();
        let nodes = plan.nodes;
        let burst_time = plan.links.delay.end * DELAYS_PER_BURST;
        let gap_max = burst_time.div_f64((nodes * READS_PER_BURST) as f64 / 2.0);

        world::spawn_on(world::HARNESS, async move {
            loop {
                SimRuntime::sleep(BURST_INTERVAL).await;
                for node in (0..READS_PER_BURST).flat_map(|_| 1..=nodes) {
                    if world::now() >= deadline {
                        return;
                    }
                    world::spawn_on(world::HARNESS, reads.clone().read(cluster.clone(), node));
                    let gap =
                        world::draw(Stream::Load, |rng| rng.random_range(Duration::ZERO..=gap_max));
                    SimRuntime::sleep(gap).await;
                }
            }
        });
    }

    async fn read<S: StateMachine>(self, cluster: Arc<Cluster<S>>, node: Host) {
        let earlier = self.lock().freshest;
        let read = cluster.ask(node, |node| async move { node.read_with(Subject::position).await });
        let Some(Ok(commands)) = read.await else { return };

        let mut observed = self.lock();
        if commands > observed.freshest.commands {
            observed.freshest = Read { node, commands };
        }
        if commands < earlier.commands && observed.first_violation.is_none() {
            observed.first_violation = Some(format!(
                "stale read: at {:?}, a read on node {node} saw {commands} commands, but a read on \
                 node {} had seen {} before it began",
                world::now(),
                earlier.node,
                earlier.commands
            ));
        }
    }

    /// Fails if a read was stale.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.lock().first_violation.clone().map_or(Ok(()), Err)
    }

    fn lock(&self) -> MutexGuard<'_, Observed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
