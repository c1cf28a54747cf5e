//! A workload of leader tasks that checks their fencing tokens.
//!
//! During the safety phase, each node runs a task under `while_leading` that writes periodically.
//! `LeaderTaskWorkload` records the fencing token of every task and write, and checks three
//! properties:
//!
//! - `Lead::check` never succeeds on two nodes at once, unless a clock drifts or jumps. This holds
//!   even for a paused process, whose next call fails.
//! - Every task has a unique token, which is higher than those of earlier tasks on the same node.
//! - Tokens never decrease in apply order, so a deposed leader cannot write after the next leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{Lead, StateMachine, runtime::AsyncRuntime, within_trace};
use tokio::sync::oneshot;

use crate::{
    generator::{MakeGenerator, Op, OpResult},
    machine::instrumented::Numbered,
    sim::{
        Host, SimRuntime,
        client::history::Record,
        cluster::{Cluster, observer::Subject, process::RunningNode},
        plan::RoutingPolicy,
        world::{self, Stream, runtime::reference_time},
    },
};

/// The interval between a task's writes, and between checks for a restarted node.
const INTERVAL: Duration = Duration::from_millis(200);

/// The first process ID that leader tasks use in the history.
const PROCESS_ID_BASE: u64 = 1 << 40;

/// Runs leader tasks and records their fencing tokens. Clones share the records.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderTaskWorkload(Arc<Mutex<FencingTokenLog>>);

#[derive(Debug, Default)]
struct FencingTokenLog {
    /// The node and token of each task, in start order.
    task_tokens: Vec<(Host, u64)>,
    /// The token of each write, by operation number.
    write_tokens: BTreeMap<u64, u64>,
    /// The running tasks by node. Each function calls `Lead::check`.
    running: BTreeMap<Host, LeadCheck>,
    /// The first two nodes whose tasks were valid at once, with the earlier task's first.
    overlap: Option<(Host, Host)>,
}

#[derive(Clone)]
struct LeadCheck(Arc<dyn Fn() -> bool + Send + Sync>);

impl fmt::Debug for LeadCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeadCheck")
    }
}

/// Unregisters a node's task when the task ends, or its process dies.
struct RunningTask<'a>(&'a LeaderTaskWorkload, Host);

impl Drop for RunningTask<'_> {
    fn drop(&mut self) {
        // Drop the `Lead` after the lock is released.
        let _check = self.0.lock().running.remove(&self.1);
    }
}

impl LeaderTaskWorkload {
    /// Registers a leader task on each initial node, and again after each restart, until the
    /// deadline.
    pub(crate) fn spawn<S: StateMachine>(
        &self,
        cluster: &Arc<Cluster<S>>,
        record: &Record<S>,
        generator: &MakeGenerator<S>,
        nodes: u64,
        deadline: Duration,
    ) {
        for node in 1..=nodes {
            let workload = self.clone();
            let cluster = cluster.clone();
            let record = record.clone();
            let generator = generator.clone();
            world::spawn_on(world::HARNESS, async move {
                while world::now() < deadline {
                    if let Some(strong) = cluster.running(node).and_then(RunningNode::strong) {
                        let (done_tx, done_rx) = oneshot::channel::<()>();
                        let workload = workload.clone();
                        let record = record.clone();
                        let generator = generator.clone();
                        let has_steady_clocks = cluster.has_steady_clocks();
                        world::spawn_on(node, async move {
                            let (workload, record, generator) = (&workload, &record, &generator);
                            let work = move |lead: Lead<Subject<S>>| async move {
                                let _running =
                                    has_steady_clocks.then(|| workload.register(node, &lead));
                                workload.write_loop(node, lead, record, generator, deadline).await;
                            };
                            strong.while_leading(work).await;
                            drop(done_tx);
                        });
                        drop(done_rx.await);
                    }

                    SimRuntime::sleep(INTERVAL).await;
                }
            });
        }
    }

    /// Registers a task that has just started, and looks for another that is still valid. A deposed
    /// leader's `Lead` never becomes valid again, so an overlap can only begin here.
    fn register<S: StateMachine>(&self, node: Host, lead: &Lead<Subject<S>>) -> RunningTask<'_> {
        let others = self.lock().running.clone();
        for (other, LeadCheck(is_valid)) in others {
            if world::is_alive(other) && world::on(other, &*is_valid) && lead.check().is_ok() {
                self.lock().overlap.get_or_insert((other, node));
            }
        }

        let lead = lead.clone();
        self.lock().running.insert(node, LeadCheck(Arc::new(move || lead.check().is_ok())));
        RunningTask(self, node)
    }

    async fn write_loop<S: StateMachine>(
        &self,
        node: Host,
        lead: Lead<Subject<S>>,
        record: &Record<S>,
        generator: &MakeGenerator<S>,
        deadline: Duration,
    ) {
        let mut rng = world::draw(Stream::Load, |rng| SmallRng::seed_from_u64(rng.random()));
        let mut generator = generator();
        self.lock().task_tokens.push((node, lead.token()));
        while world::now() < deadline {
            if let Op::Write(command) = generator.next_at(&mut rng, reference_time()) {
                let process = PROCESS_ID_BASE + self.lock().write_tokens.len() as u64;
                let op = Op::Write(command.clone());
                let number = record.invoke(node, process, op, (node, RoutingPolicy::Sticky));
                self.lock().write_tokens.insert(number, lead.token());
                world::reach("Lead::write");
                let write = lead.write(Numbered { number, command });
                let result = within_trace(&shared_trace(), write).await;
                record.complete(node, number, result.map(OpResult::Response));
            }
            SimRuntime::sleep(INTERVAL).await;
        }
    }

    /// Checks the fencing tokens against the apply order. Returns the number of writes checked.
    ///
    /// # Errors
    /// Fails if two tasks overlapped, if a task got a reused or stale token, or if a write was
    /// applied after one with a higher token.
    pub(crate) fn check(&self, order: &[u64]) -> Result<u64, String> {
        let FencingTokenLog { task_tokens, write_tokens, overlap, .. } = &*self.lock();
        if let Some((earlier, later)) = overlap {
            return Err(format!(
                "a leader task started on node {later} while `Lead::check` still succeeded on node \
                 {earlier}"
            ));
        }

        let mut tokens = BTreeSet::new();
        let mut last_by_node = BTreeMap::new();
        for (node, token) in task_tokens {
            let last = last_by_node.insert(node, token);
            if !tokens.insert(token) || last > Some(token) {
                return Err(format!(
                    "a leader task started on node {node} with reused or stale fencing token \
                     {token} (the node's previous token was {last:?})"
                ));
            }
        }

        let mut last = 0;
        let mut count = 0;
        for (number, token) in
            order.iter().filter_map(|number| Some((number, *write_tokens.get(number)?)))
        {
            if token < last {
                return Err(format!(
                    "command {number} from the leader task with fencing token {token} was applied \
                     after a command with token {last}"
                ));
            }
            last = token;
            count += 1;
        }
        Ok(count)
    }

    fn lock(&self) -> MutexGuard<'_, FencingTokenLog> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How long all callers use the same trace.
const TRACE_PERIOD: Duration = Duration::from_secs(2);

/// Returns the trace that calls share at the current time.
pub fn shared_trace() -> String {
    format!("{:032x}", 1 + world::now().as_millis() / TRACE_PERIOD.as_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_write_from_deposed_leader() {
        let workload = LeaderTaskWorkload::default();
        workload.lock().write_tokens.extend([(1, 2), (2, 2), (3, 5)]);
        assert_eq!(workload.check(&[1, 9, 2, 3]), Ok(3));
        assert!(workload.check(&[1, 3, 2]).is_err());
    }

    #[test]
    fn detects_reused_or_stale_token() {
        let check = |task_tokens: &[(Host, u64)]| {
            let workload = LeaderTaskWorkload::default();
            workload.lock().task_tokens.extend(task_tokens);
            workload.check(&[])
        };
        assert_eq!(check(&[(1, 5), (2, 9), (1, 7), (2, 10)]), Ok(0), "node 1 was paused");
        assert!(check(&[(1, 5), (1, 5)]).is_err());
        assert!(check(&[(1, 5), (2, 5)]).is_err());
        assert!(check(&[(1, 5), (1, 4)]).is_err());
    }
}
