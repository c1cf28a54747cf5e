//! Generates client load against a cluster of real processes.
//!
//! [`Load::run`] sends the operations of a [`Script`] to a [`Cluster`] at a given [`Pace`] until it
//! is stopped, and [`last_reads`] performs the final reads. Each worker task has its own client,
//! and workers are assigned their initial node round-robin.
//!
//! # Invariants
//!
//! - An invocation is recorded before the request is sent, and its completion after the response
//!   arrives.
//! - Pauses between operations are drawn from the seed, and average out to the target rate. Workers
//!   do not catch up after slow operations, because that would add a burst after every fault.
//! - An operation that overruns the client's deadline is abandoned and recorded as unknown.
//! - Setup operations are retried until they succeed, before the load starts.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{Client, Error, within_trace};
use sixbells_checker::history::{Completion, Worker};
use sixbells_jepsen::internal::machine::instrumented::{Numbered, Question};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::journal::Journal;
use crate::{
    processes::{
        cluster::{Cluster, DEADLINE, Tested},
        nemesis::Target,
    },
    workload::{Action, Generator, Reply, Request, Script, failed},
};

/// The delay between retries of a setup operation or a final read.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The rate and concurrency of the load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// The total operations per second across all workers.
    pub rate: f64,
    /// The number of workers.
    pub concurrency: u64,
    /// The seed for the pauses between operations.
    pub seed: u64,
}

/// The consistency level of reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reads {
    /// Linearizable reads.
    Linearizable,
    /// Possibly stale reads from the worker's node. This is an injected bug that a checker must
    /// catch.
    Local,
}

/// A set of connected workers that are ready to run.
#[derive(Debug)]
pub(crate) struct Load {
    workers: Vec<LoadWorker>,
}

/// One worker with its client.
#[derive(Debug)]
struct LoadWorker {
    script: Arc<dyn Script>,
    worker: Worker,
    generator: Box<dyn Generator>,
    caller: WorkerClient,
    rng: SmallRng,
    /// The mean interval between operations.
    mean_interval: Duration,
}

/// A worker's client, and the journal that records its requests.
#[derive(Debug)]
struct WorkerClient {
    journal: Arc<Journal>,
    client: Client<Tested>,
    reads: Reads,
    /// The node that the client tries first.
    node: u64,
}

impl Load {
    /// Connects a client for each worker.
    ///
    /// # Errors
    /// Fails if the cluster has no nodes.
    pub(crate) async fn new(
        script: &Arc<dyn Script>,
        cluster: &Cluster,
        journal: &Arc<Journal>,
        pace: Pace,
        reads: Reads,
    ) -> anyhow::Result<Self> {
        let nodes = cluster.nodes();
        let mut load_workers = Vec::new();
        for (number, node) in (0..pace.concurrency).zip(nodes.into_iter().cycle()) {
            let client = match reads {
                Reads::Linearizable => cluster.client(node).await?,
                // A local read must not fail over when its node is slow. Writes still follow that
                // node's redirect to the leader.
                Reads::Local => cluster.client_of(node).await?,
            };
            let caller = WorkerClient { journal: Arc::clone(journal), client, reads, node };

            // Use a separate RNG from the generator's, so that pacing does not affect the
            // operations.
            let pacing_seed = pace.seed.wrapping_mul(31).wrapping_add(number);
            load_workers.push(LoadWorker {
                script: Arc::clone(script),
                worker: journal.recorder().worker(number),
                generator: script.generator(number),
                caller,
                rng: SmallRng::seed_from_u64(pacing_seed),
                mean_interval: Duration::from_secs_f64(
                    concurrency_as_f64(pace.concurrency) / pace.rate,
                ),
            });
        }
        Ok(Self { workers: load_workers })
    }

    /// Runs the workload's setup operations. Call this before injecting faults.
    ///
    /// # Errors
    /// Fails if the setup has not succeeded after `within`.
    pub(crate) async fn set_up(&mut self, within: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + within;
        let Some(LoadWorker { script, worker, caller, .. }) = self.workers.first_mut() else {
            return Ok(());
        };
        for action in script.setup() {
            while execute(&**script, worker, caller, &action).await.is_none() {
                let timed_out = Instant::now() >= deadline;
                anyhow::ensure!(!timed_out, "setup request {:?} timed out", action.request);
                sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    /// Sends operations until `stop` becomes true. Returns the workers once their in-flight
    /// operations have completed.
    pub(crate) async fn run(self, stop: &watch::Receiver<bool>) -> Vec<Worker> {
        let mut tasks = JoinSet::new();
        for worker in self.workers {
            tasks.spawn(worker.run(stop.clone()));
        }
        tasks.join_all().await
    }
}

/// Converts the concurrency to a float. The argument parser keeps it small enough to be exact.
fn concurrency_as_f64(concurrency: u64) -> f64 {
    f64::from(u32::try_from(concurrency).unwrap_or(u32::MAX))
}

impl LoadWorker {
    async fn run(mut self, mut stop: watch::Receiver<bool>) -> Worker {
        let mut due = Instant::now();
        loop {
            due = (due + self.mean_interval.mul_f64(self.rng.random_range(0.0..2.0)))
                .max(Instant::now());
            tokio::select! {
                biased;
                // A dropped sender also stops the worker.
                _stopped = stop.wait_for(|stop| *stop) => return self.worker,
                () = sleep_until(due) => {}
            }
            let action = self.generator.next_operation();
            let reply = execute(&*self.script, &mut self.worker, &self.caller, &action).await;
            if let Some(reply) = reply {
                self.generator.observe(&action, &reply);
            }
        }
    }
}

/// Executes and records one operation. Returns the reply, unless the request failed or the reply
/// has an unexpected type.
async fn execute(
    script: &dyn Script,
    worker: &mut Worker,
    caller: &WorkerClient,
    action: &Action,
) -> Option<Reply> {
    let Action { invocation, request } = action;
    worker.invoke(invocation.f, invocation.value());
    let number = caller.journal.invoke(worker.process(), caller.node, request);

    let trace = trace_id(number);
    let call = within_trace(&trace, caller.send(number, request.clone()));
    let timed_call = timeout(DEADLINE * 2, call);
    let (completion, reply) = match timed_call.await {
        Ok(Ok(reply)) => {
            caller.journal.answered(number, &reply);
            let completion = script.completion(action, &reply);
            let is_expected = !matches!(completion, Completion::Info(_));
            (completion, is_expected.then_some(reply))
        }
        Ok(Err(error)) => (failed(&error), None),
        Err(_elapsed) => {
            tracing::error!(?action, "the client overran its deadline");
            (Completion::Info("the client overran its deadline".to_owned()), None)
        }
    };

    if reply.is_none() && matches!(completion, Completion::Fail(_)) {
        caller.journal.failed(number);
    }
    // The serving node is known only for local reads, so record it only for those.
    let local = caller.reads == Reads::Local && matches!(request, Request::Read(_));
    worker.complete(completion, local.then(|| caller.node.to_string()), Some(trace));
    reply
}

/// Returns the trace ID of an operation, as accepted by `sixbells trace`.
fn trace_id(number: u64) -> String {
    format!("{:032x}", u128::from(number) | 1 << 100)
}

impl WorkerClient {
    async fn send(&self, number: u64, request: Request) -> Result<Reply, Error> {
        let answer = match (request, self.reads) {
            (Request::Write(command), _) => {
                let written = self.client.write(Numbered { number, command }).await;
                return written.map(Reply::Response);
            }
            (Request::Read(query), Reads::Linearizable) => {
                self.client.read(Question::Machine(query)).await?
            }
            (Request::Read(query), Reads::Local) => {
                self.client.read_local(Question::Machine(query)).await?
            }
        };
        answer.of_machine().map(Reply::Answer)
    }
}

/// Performs the final reads, and returns those that never succeeded.
///
/// The reads are divided among the workers. Each goes to its given node, and is retried until it
/// succeeds or `within` has elapsed.
///
/// # Errors
/// Fails if a read names a node that does not exist.
pub(crate) async fn last_reads(
    script: &Arc<dyn Script>,
    cluster: &Cluster,
    journal: &Arc<Journal>,
    workers: Vec<Worker>,
    reads: &[(u64, Action)],
    within: Duration,
) -> anyhow::Result<Vec<(u64, Action)>> {
    let deadline = Instant::now() + within;
    let count = workers.len();
    let mut tasks = JoinSet::new();
    for (number, mut worker) in workers.into_iter().enumerate() {
        let mut assigned = Vec::new();
        for (node, action) in reads.iter().skip(number).step_by(count) {
            let journal = Arc::clone(journal);
            let client = cluster.client_of(*node).await?;
            let caller = WorkerClient { journal, client, reads: Reads::Linearizable, node: *node };
            assigned.push((action.clone(), caller));
        }

        let script = Arc::clone(script);
        tasks.spawn(async move {
            let mut missing = Vec::new();
            for (action, caller) in assigned {
                while execute(&*script, &mut worker, &caller, &action).await.is_none() {
                    if Instant::now() >= deadline {
                        missing.push((caller.node, action));
                        break;
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
            missing
        });
    }
    Ok(tasks.join_all().await.into_iter().flatten().collect())
}
