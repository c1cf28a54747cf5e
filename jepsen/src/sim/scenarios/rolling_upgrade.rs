//! A rolling upgrade test without faults.
//!
//! A regular run is checked by replaying its commands on the new application version, so its
//! clients cannot send commands that only the old version understands. This test does send them.
//!
//! ```text
//!   old version: write, snapshot, write -> upgrade node 1 -> roll it back -> upgrade all nodes
//! ```
//!
//! After each step, all members must be running and must return the same query results, whichever
//! version they run. The rollback is the exception: node 1 may reject it, and is then upgraded
//! again.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc, sync::Arc, time::Duration};

use rand::{SeedableRng, rngs::SmallRng};
use sixbells::{Client, StateMachine, runtime::AsyncRuntime};

use crate::{
    checker::replay::is_same_result,
    generator::{Op, Suite},
    machine::instrumented::{Numbered, Question},
    sim::{
        Host, Observation, SimRuntime,
        client::{Clients, history::Record},
        cluster::{
            BootstrapOptions, Cluster,
            observer::Subject,
            upgrade::{AppVersion, OldVersion},
        },
        invariants::liveness::{eventually, poll_until},
        plan::{Plan, PlanConstraints, RoutingPolicy},
        world::{self, Settings, World, runtime::reference_time},
    },
};

const NODES: [Host; 3] = [1, 2, 3];

/// The number of operations generated per step.
const OPERATIONS_PER_STEP: usize = 12;

/// How long to wait for a rolled-back member before assuming that it rejected the rollback.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the upgrade test in a simulation of its own. The `skipped` methods get no synthetic
/// commands.
///
/// # Errors
/// Describes the failure and the step in which it occurred.
pub(crate) fn check_upgrade<S: StateMachine>(
    old_version: OldVersion<S>,
    suite: &Suite<S>,
    skipped: &BTreeSet<String>,
    seed: u64,
) -> Result<(), String> {
    let mut plan = Plan::draw(
        seed,
        &PlanConstraints { nodes: vec![3], faults: Vec::new(), ..PlanConstraints::default() },
    );
    plan.links.loss = 0.0;
    plan.limits.snapshot_entries = 1_000;
    plan.limits.sessions_max = 1_000;

    let last_failure = Rc::new(RefCell::new(String::new()));
    let failure_slot = last_failure.clone();
    let observer = Box::new(move |_, event: &Observation| {
        if let Observation::Failed { node, reason, .. } = event {
            *failure_slot.borrow_mut() = format!(". Node {node} {reason}");
        }
        false
    });
    let settings = Settings {
        seed,
        compares_content: suite.is_user_machine,
        observer: Some(observer),
        ..Settings::default()
    };

    let (result, _) = World::run(settings, async {
        world::allow_mixed_versions();
        let cluster = Cluster::with_bootstrap(
            &plan,
            None,
            BootstrapOptions { old_version: Some(old_version), ..BootstrapOptions::strong() },
        );
        world::spawn_on(world::HARNESS, cluster.clone().supervise());

        let mut clients = Clients::new(cluster.clone(), Record::default(), plan.mode);
        let client = clients.new_client(&NODES, RoutingPolicy::Sticky).primary_client();
        let rng = SmallRng::seed_from_u64(seed);
        let queries = suite.final_reads.clone();
        UpgradeScenario { cluster, suite, skipped, old_version, client, rng, op_number: 0, queries }
            .run()
            .await
    });
    result.map_err(|stop| stop.to_string())?.map_err(|error| error + &last_failure.take())
}

struct UpgradeScenario<'a, S: StateMachine> {
    cluster: Arc<Cluster<S>>,
    suite: &'a Suite<S>,
    skipped: &'a BTreeSet<String>,
    old_version: OldVersion<S>,
    client: Client<Subject<S>>,
    rng: SmallRng,
    op_number: u64,
    /// All queries generated so far. Every step repeats them.
    queries: Vec<S::Query>,
}

impl<S: StateMachine> UpgradeScenario<'_, S> {
    async fn run(mut self) -> Result<(), String> {
        eventually("the cluster has not elected a leader on the old version", async || {
            self.cluster.leader()
        })
        .await?;
        for command in &self.suite.setup {
            self.send(command.clone()).await;
        }
        self.write_and_compare("before the upgrade").await?;

        for node in NODES {
            self.cluster.ask(node, |node| async move { node.snapshot().await }).await;
        }
        self.write_and_compare("before the upgrade").await?;

        self.restart(1, AppVersion::New).await;
        self.write_and_compare("after the upgrade of node 1").await?;

        self.restart(1, AppVersion::Old).await;
        if poll_until(ROLLBACK_TIMEOUT, "", async || self.all_caught_up().then_some(()))
            .await
            .is_ok()
        {
            self.write_and_compare("after the rollback of node 1").await?;
        }

        for node in NODES {
            self.restart(node, AppVersion::New).await;
            self.write_and_compare(&format!("after the upgrade of node {node}")).await?;
        }
        Ok(())
    }

    async fn restart(&self, node: Host, version: AppVersion) {
        self.cluster.set_version(node, version);
        self.cluster.shut_down(node, world::now()).await;
        self.cluster.start(node).await;
        // Give the peers time to learn the node's application version.
        SimRuntime::sleep(Duration::from_secs(2)).await;
    }

    /// Sends a command as an old client, if the old version can express it. Errors are ignored,
    /// because the cluster may reject the command.
    async fn send(&mut self, command: S::Command) {
        self.op_number += 1;
        let command = Numbered { number: self.op_number, command };
        if let Some(written) = self.old_version.write_lossy(self.client.clone(), &command) {
            drop(written.await);
        }
    }

    /// Returns whether all members are healthy and have applied the same entry.
    fn all_caught_up(&self) -> bool {
        let applied = NODES.map(|node| {
            self.cluster
                .status(node)
                .filter(|status| status.fault.is_none())
                .and_then(|status| status.applied)
        });
        applied.iter().all(|log_id| log_id.is_some() && *log_id == applied[0])
    }

    /// Writes as an old client, and then checks that all members return the same query results.
    async fn write_and_compare(&mut self, stage: &str) -> Result<(), String> {
        let mut generator = (self.suite.generator)();
        for _ in 0..OPERATIONS_PER_STEP {
            match generator.next_at(&mut self.rng, reference_time()) {
                Op::Write(command) => self.send(command).await,
                Op::Read(query) => self.queries.push(query),
            }
        }
        self.op_number = self
            .old_version
            .write_samples(self.client.clone(), self.op_number + 1, self.skipped)
            .await;

        let caught_up =
            eventually("a member has not caught up", async || self.all_caught_up().then_some(()));
        caught_up.await.map_err(|error| format!("{stage}: {error}"))?;

        for query in &self.queries {
            let mut mismatch = String::new();
            // Retry, because a timer may change the state between the reads on two members.
            let agreement = poll_until(Duration::from_secs(2), "", async || {
                let results = self.query_all(query).await;
                mismatch = format!(
                    "{stage}, the members return different results for {query:?}: {results:?}"
                );
                results
                    .iter()
                    .all(|(_, result)| is_same_result(result, &results[0].1))
                    .then_some(())
            });
            agreement.await.map_err(|_timeout| mismatch)?;
        }
        Ok(())
    }

    /// Returns the local result of `query` on each member whose version supports it.
    async fn query_all(&self, query: &S::Query) -> Vec<(Host, S::Answer)> {
        let mut results = Vec::new();
        for node in NODES {
            let question = Question::Machine(query.clone());
            let result = self.cluster.ask(node, |node| async move {
                node.handle().read_local(question).await?.of_machine()
            });
            results.extend(result.await.and_then(Result::ok).map(|result| (node, result)));
        }
        results
    }
}
