//! Runs one test against a cluster of real processes, from start-up to the report.
//!
//! ```text
//!   start -> set up -> load and faults -> heal -> recover -> compare replicas
//!         -> final reads -> check
//! ```
//!
//! A [`Trial`] names the [`Script`], the faults and the timing. Its [`TrialResult`] holds the
//! [`Report`] and the history.
//!
//! Invariants:
//! - The history is always written, even if the trial is interrupted.
//! - The trial is invalid if a node exits unexpectedly or panics, or if the cluster does not
//!   recover after the faults are healed.
//! - A harness error ends the trial early, and the first such error is reported.
//! - No node process outlives the trial.

mod request_traces;

use std::{collections::BTreeMap, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context;
use sixbells::{Client, Mode, runtime::TokioRuntime, trace::Trace};
use sixbells_checker::{
    Explanation, Verdict,
    budget::Budget,
    errln, faults,
    faults::FaultInterval,
    history::{Clock, Event, EventType, Process, Recorder, Value, Worker, pairing},
    nodes,
    report::{Check, Report},
    stats::Stats,
};
use sixbells_jepsen::internal::{client::watcher::Mirror, replay::Typed};
use sixbells_test::store::RunFolder;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    eventual::{CONVERGENCE, analysis},
    machine::Workbench,
    processes::{
        client::{
            journal::Journal,
            load,
            load::{Load, Pace, Reads},
        },
        cluster::{Cluster, Death, Plan, Tested, Timeouts, status_poller},
        convergence,
        nemesis::{Fault, Schedule},
    },
    workload::{Action, Evidence, Script},
};

/// How long a new cluster may take to start serving. This allows for a heavily loaded machine.
const STARTUP_TIMEOUT: Duration = Duration::from_mins(1);
/// The pause before the load starts, which keeps start-up elections out of the history.
const WARMUP_MAX: Duration = Duration::from_secs(2);
/// How long a cluster may take to serve again once all faults are healed. A failover takes about a
/// second; a follower may have to fetch a snapshot.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time and memory limits of the checkers.
const CHECK_TIMEOUT: Duration = Duration::from_mins(2);
const CHECK_BYTES_MAX: usize = 1 << 30;
/// How much of a dead node's log a report shows.
const TAIL_LINES: usize = 12;
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The parameters of a test on real processes.
#[derive(Debug)]
pub(crate) struct Trial {
    /// The workload and its checks.
    pub script: Arc<dyn Script>,
    /// The cluster's size, consistency mode and log engine.
    pub plan: Plan,
    /// The request rate, the number of clients and the seed.
    pub pace: Pace,
    /// The read method that clients use.
    pub reads: Reads,
    /// How long the load and the nemesis run.
    pub time_limit: Duration,
    /// The faults to inject.
    pub faults: Vec<Fault>,
    /// The time between two steps of the nemesis.
    pub interval: Duration,
}

/// The result of a trial.
#[derive(Debug, Default)]
pub struct TrialResult {
    /// The verdicts and statistics.
    pub report: Report,
    /// The history.
    pub events: Vec<Event>,
    /// The operations that may have taken effect, in the state machine's own types and on the
    /// history's clock.
    pub operations: Vec<Typed<Workbench>>,
    /// The command numbers in the order in which all nodes applied them. Empty if the nodes did not
    /// converge.
    pub order: Vec<u64>,
    /// When the load ended and all faults were healed, on the history's clock. `None` if the trial
    /// ended earlier.
    pub healed: Option<u64>,
    /// How long the nodes then took to converge, if they did.
    pub rested: Option<Duration>,
    /// When clients were starting operations, on the history's clock. The end is `u64::MAX` if the
    /// load was interrupted.
    pub(crate) load_phase: Option<Range<u64>>,
    /// Traces of the slowest writes, by request ID.
    pub(crate) slow_write_traces: BTreeMap<String, Trace>,
}

impl TrialResult {
    /// The injected faults and their periods.
    pub fn bands(&self) -> Vec<FaultInterval> {
        faults::intervals(&self.events, Clock::Nanoseconds)
    }
}

impl Trial {
    /// Runs the trial, stopping early if `interrupted` completes.
    ///
    /// # Errors
    /// If the folder cannot be written.
    pub(crate) async fn run(
        &self,
        folder: &RunFolder,
        interrupted: impl Future<Output = ()>,
    ) -> anyhow::Result<TrialResult> {
        self.run_with(Timeouts::default(), folder, interrupted).await
    }

    /// Like [`run`](Self::run), with custom node timeouts.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub(crate) async fn run_with(
        &self,
        timeouts: Timeouts,
        folder: &RunFolder,
        interrupted: impl Future<Output = ()>,
    ) -> anyhow::Result<TrialResult> {
        self.run_upgrading(None, timeouts, folder, interrupted).await
    }

    /// Like [`run_with`](Self::run_with), with a rolling upgrade under load. If `old_binary` is
    /// given, the nodes start with that build of this program and are restarted with the current
    /// build one at a time.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub(crate) async fn run_upgrading(
        &self,
        old_binary: Option<PathBuf>,
        timeouts: Timeouts,
        folder: &RunFolder,
        interrupted: impl Future<Output = ()>,
    ) -> anyhow::Result<TrialResult> {
        let upgrades = old_binary.is_some();
        let started = Instant::now();
        let recorder = Recorder::new(self.pace.concurrency);
        let journal = Journal::new(&recorder);
        let mut outcome = TrialResult::default();
        // A rolling upgrade kills every node once, so it is not a fault-free run.
        if self.faults.is_empty() && !upgrades {
            outcome.report.notes.push(Report::NO_FAULTS.to_owned());
        }

        let launched = match old_binary {
            Some(old_binary) => Cluster::start_from(old_binary, self.plan, timeouts, folder).await,
            None => Cluster::start_with(self.plan, timeouts, folder).await,
        };
        match launched {
            Ok(cluster) => {
                let phases = self.run_phases(&cluster, &journal, &mut outcome, upgrades);
                let ended = tokio::select! {
                    ended = phases => Some(ended),
                    () = interrupted => None,
                    never = status_poller::observe(&cluster, &recorder) => never,
                };
                let failures = &mut outcome.report.failures;
                match ended {
                    Some(Ok(())) => cluster.close().await,
                    Some(Err(error)) => failures.push(format!("{error:#}")),
                    None => failures.push("the run was interrupted".to_owned()),
                }
                cluster.kill_all().await;
                outcome.report.checks.extend(check_unexpected_exits(&cluster, folder));
            }
            Err(error) => outcome.report.failures.push(format!("{error:#}")),
        }

        outcome.report.checks.extend(check_logs_for_panics(self.plan.nodes, folder));
        if self.plan.mode == Mode::Strong {
            outcome.report.notes.push(snapshot_summary(self.plan.nodes, folder));
        }
        outcome.events = recorder.events();
        outcome.operations = journal.operations();
        folder.write_history(&outcome.events).context("cannot write the history")?;
        request_traces::attach_traces(&mut outcome.events, &outcome.slow_write_traces);

        announce("checking the history");
        self.check_history(&mut outcome);
        outcome.report.took = Some(started.elapsed());
        Ok(outcome)
    }

    /// Runs everything from start-up to the final reads. If a node exits before the load has ended,
    /// this returns `Ok` early and leaves it to the caller to report the exit.
    async fn run_phases(
        &self,
        cluster: &Cluster,
        journal: &Arc<Journal>,
        outcome: &mut TrialResult,
        upgrades: bool,
    ) -> anyhow::Result<()> {
        announce(&format!("starting {} nodes", self.plan.nodes));
        let ready = async {
            tokio::select! {
                ready = cluster.serves(STARTUP_TIMEOUT) => ready.map(Some),
                () = cluster.deaths().first() => Ok(None),
            }
        };
        let Some(elapsed) = ready.await? else { return Ok(()) };
        announce(&format!("ready after {:.1} s", elapsed.as_secs_f64()));
        sleep(WARMUP_MAX.min(self.time_limit / 10)).await;

        let mirror = if self.script.is_watched() {
            Some(spawn_watcher(cluster.client(1).await?))
        } else {
            None
        };
        let workers = self.run_load(cluster, journal, outcome, upgrades).await?;
        let report = &mut outcome.report;
        if !cluster.deaths().so_far().is_empty() {
            return Ok(());
        }

        let healed = Instant::now();
        outcome.healed = Some(journal.recorder().elapsed());
        announce(&format!("waiting for every node to serve after {}", self.last_step()));
        match cluster.serves(RECOVERY_TIMEOUT).await {
            Ok(elapsed) => {
                let ms = elapsed.as_millis();
                let step = self.last_step();
                report.notes.push(format!("every node served a write {ms} ms after {step}"));
            }
            Err(error) => {
                report.checks.push(failed_check("recovery", error.to_string(), Vec::new()));
            }
        }

        let convergence = convergence::compare(cluster, RECOVERY_TIMEOUT).await?;
        outcome.order = convergence.order();
        outcome.rested = convergence.reached().then(|| healed.elapsed());
        if let Some((mirror, _watch_task)) = &mirror {
            outcome.report.checks.push(check_watcher(mirror, convergence.all()).await);
        }
        self.report_convergence(convergence.replayed(&journal.operations()), outcome);

        if self.plan.mode == Mode::Strong {
            outcome.slow_write_traces =
                request_traces::fetch_traces(cluster, &journal.recorder().events()).await;
        }
        self.run_final_reads(cluster, journal, workers, &mut outcome.report).await
    }

    /// The step from which recovery and convergence are timed.
    fn last_step(&self) -> &'static str {
        if self.faults.is_empty() { "the load ended" } else { "healing" }
    }

    /// Reports the comparison of the replicas. Convergence is eventual mode's main guarantee, so it
    /// is always listed. Strong mode lists the check only if it fails.
    fn report_convergence(&self, verdict: Verdict, outcome: &mut TrialResult) {
        let TrialResult { report, rested: convergence_time, .. } = outcome;
        let ms = convergence_time
            .map(|convergence_time| convergence_time.as_millis())
            .unwrap_or_default();
        if let Verdict::Valid { operations, .. } = verdict {
            report.notes.push(format!(
                "all nodes had the same state ({operations} commands) {ms} ms after {}",
                self.last_step()
            ));
        }
        let name = match self.plan.mode {
            Mode::Strong if matches!(verdict, Verdict::Valid { .. }) => return,
            Mode::Strong => "replicas".to_owned(),
            Mode::Eventual => CONVERGENCE.to_owned(),
        };
        report.checks.push(Check { name, verdict, details: serde_json::Value::Null });
    }

    /// Runs the load and the nemesis until the time limit, or until a node exits unexpectedly.
    async fn run_load(
        &self,
        cluster: &Cluster,
        journal: &Arc<Journal>,
        outcome: &mut TrialResult,
        upgrades: bool,
    ) -> anyhow::Result<Vec<Worker>> {
        let TrialResult { report, load_phase, .. } = outcome;
        let recorder = journal.recorder();
        let mut load = Load::new(&self.script, cluster, journal, self.pace, self.reads).await?;
        load.set_up(STARTUP_TIMEOUT).await.context("cannot set up the workload")?;
        if self.plan.mode == Mode::Eventual {
            // Wait for the set-up to replicate. Otherwise responses would be revoked even without a
            // fault.
            convergence::at_rest(cluster, STARTUP_TIMEOUT).await?;
        }

        let activity = match (self.faults.is_empty(), upgrades) {
            (false, _) => "load and faults",
            (true, true) => "load and a rolling upgrade",
            (true, false) => "load without faults",
        };
        announce(&format!("running {activity} for {} s", self.time_limit.as_secs()));
        let load_phase = load_phase.insert(recorder.elapsed()..u64::MAX);

        let (stop_sender, stop) = watch::channel(false);
        let schedule = Schedule::new(self.pace.seed, &self.faults, self.interval)
            .with_minority_skew_only(self.script.goes_by_time());
        let nemesis = async {
            let mut stop = stop.clone();
            let stopped = async move {
                // A dropped sender also means stop.
                let _gone = stop.wait_for(|stop| *stop).await.map(drop);
            };
            let (coverage, result) = schedule.run(cluster, recorder, stopped).await;
            // If the nemesis failed, stop the load too.
            stop_sender.send_replace(true);
            (coverage, result)
        };

        let supervise = async {
            let mut stopped = stop.clone();
            tokio::select! {
                () = sleep(self.time_limit) => {}
                never = self.rolling_upgrade(cluster, recorder), if upgrades => never,
                () = cluster.deaths().first() => {}
                _early = stopped.wait_for(|stop| *stop) => {}
                () = progress_loop(recorder) => {}
            }
            load_phase.end = recorder.elapsed();
            stop_sender.send_replace(true);
        };

        let (workers, (coverage, result), ()) = tokio::join!(load.run(&stop), nemesis, supervise);
        report.gaps.extend(coverage.gaps());
        report.notes.extend(coverage.table());
        result.context("the nemesis failed")?;
        Ok(workers)
    }

    /// Restarts each node with the current build, at even intervals.
    async fn rolling_upgrade(&self, cluster: &Cluster, recorder: &Recorder) -> ! {
        let pause = self.time_limit / u32::try_from(self.plan.nodes + 1).unwrap_or(u32::MAX);
        for node in 1..=self.plan.nodes {
            sleep(pause).await;
            let upgraded = cluster.upgrade(node).await;
            announce(&match upgraded {
                Ok(()) => format!("node {node} was upgraded"),
                Err(error) => format!("node {node} was not upgraded: {error:#}"),
            });
            let id = i64::try_from(node).unwrap_or(i64::MAX);
            recorder.nemesis("upgrade", Value::Map([("node".into(), id.into())].into()));
        }
        std::future::pending().await
    }

    async fn run_final_reads(
        &self,
        cluster: &Cluster,
        journal: &Arc<Journal>,
        workers: Vec<Worker>,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let nodes: Vec<u64> = (1..=self.plan.nodes).collect();
        let reads = self.script.final_reads(&nodes, &journal.recorder().events());
        let missing =
            load::last_reads(&self.script, cluster, journal, workers, &reads, RECOVERY_TIMEOUT)
                .await?;
        report.notes.push(format!("{} final reads", reads.len()));
        if let Some((node, Action { invocation, .. })) = missing.first() {
            let count = missing.len();
            let read = format!("{} of {}", invocation.f, invocation.value());
            let gap = format!("{count} final reads never succeeded, such as {read} at node {node}");
            report.gaps.push(gap);
        }
        Ok(())
    }

    /// Runs the checkers on the recorded history.
    fn check_history(&self, outcome: &mut TrialResult) {
        let TrialResult {
            report, events, operations: typed, order, rested: convergence_time, ..
        } = outcome;
        let (clock, operations) = match pairing::pair(events) {
            Ok(paired) => paired,
            Err(error) => {
                let pairing::PairingError { position, reason } = error;
                report.failures.push(format!("event {position} of the history: {reason}"));
                return;
            }
        };

        report.stats = Stats::from_operations(&operations, clock);
        if report.stats.totals().0 == 0 {
            report.gaps.push("no operation succeeded".to_owned());
        } else if let verdict @ Verdict::Unknown { .. } = report.stats.verdict() {
            let name = "stats".to_owned();
            report.checks.push(Check { name, verdict, details: serde_json::Value::Null });
        }

        let mut checks = Vec::new();
        if self.plan.mode == Mode::Eventual && convergence_time.is_some() {
            checks.extend(analysis::checks(typed, order, Clock::Nanoseconds));
            report.notes.extend(analysis::notes(typed, order, Clock::Nanoseconds));
        }
        let mut budget = Budget::new(CHECK_TIMEOUT, CHECK_BYTES_MAX);
        let evidence = Evidence { clock, operations: &operations, typed, order };
        match self.script.check(&evidence, &mut budget) {
            Ok(workload_checks) => checks.extend(workload_checks),
            Err(error) => report.failures.push(error.to_string()),
        }

        // The verdict quotes the first failed check. Put the workload's checks first, except that a
        // failure to converge is more serious than any anomaly that clients saw.
        let index = report.checks.iter().take_while(|check| check.name == CONVERGENCE).count();
        report.checks.splice(index..index, checks);
    }
}

/// Spawns a watcher that mirrors the cluster's state until the returned `JoinSet` is dropped.
fn spawn_watcher(client: Client<Tested>) -> (Mirror, JoinSet<()>) {
    let mirror = Mirror::default();
    let mut tasks = JoinSet::new();
    tasks.spawn(mirror.clone().follow::<TokioRuntime, _, _>(client));
    (mirror, tasks)
}

/// Checks that the watcher received exactly the commands in `order`.
async fn check_watcher(mirror: &Mirror, order: &[u64]) -> Check {
    let name = "watch".to_owned();
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while !mirror.knows(order.len() as u64) && Instant::now() < deadline {
        sleep(Duration::from_millis(20)).await;
    }
    let count = order.len();
    let verdict = match mirror.check(order) {
        _ if order.is_empty() => {
            Verdict::Unknown { why: "the order of the commands is not known".to_owned() }
        }
        Err(message) => return failed_check(&name, message, Vec::new()),
        Ok(_) if !mirror.knows(count as u64) => {
            let message = format!("the watcher never received the final state ({count} commands)");
            return failed_check(&name, message, Vec::new());
        }
        Ok((states, changes)) => Verdict::Valid {
            operations: changes + usize::try_from(states).unwrap_or(0),
            partitions: 1,
        },
    };
    Check { name, verdict, details: serde_json::Value::Null }
}

/// Reports each node that exited unexpectedly, with the end of its log.
fn check_unexpected_exits(cluster: &Cluster, folder: &RunFolder) -> Vec<Check> {
    let deaths = cluster.deaths().so_far();
    deaths
        .iter()
        .map(|death| {
            let log = folder.node_log(death.node);
            let Death { node, how } = death;
            let message = format!("node {node} {how}; its log is {}", log.display());
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let tail = lines.iter().skip(lines.len().saturating_sub(TAIL_LINES));
            failed_check("processes", message, tail.map(|line| (*line).to_owned()).collect())
        })
        .collect()
}

/// Finds panics that a node survived. They end a single task, so only the log shows them.
fn check_logs_for_panics(nodes: u64, folder: &RunFolder) -> Vec<Check> {
    (1..=nodes)
        .filter_map(|node| {
            let text = std::fs::read_to_string(folder.node_log(node)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let index = lines.iter().position(|line| line.contains("panicked at"))?;
            let tail = lines[index..].iter().take(TAIL_LINES).map(|line| (*line).to_owned());
            Some(failed_check("logs", format!("node {node} panicked"), tail.collect()))
        })
        .collect()
}

/// Counts snapshots, so that the report shows whether the run exercised them.
fn snapshot_summary(nodes: u64, folder: &RunFolder) -> String {
    let logs: Vec<String> = (1..=nodes)
        .map(|node| std::fs::read_to_string(folder.node_log(node)).unwrap_or_default())
        .collect();
    let count = |pattern: &str| logs.iter().map(|log| log.matches(pattern).count()).sum::<usize>();
    let taken = count("snapshot taken");
    let installed = count("snapshot installed");
    format!("{taken} snapshots taken, {installed} installed from another node")
}

fn failed_check(name: &str, sentence: String, operations: Vec<String>) -> Check {
    let explanation = Explanation { sentence, operations, ..Explanation::default() };
    let verdict = Verdict::Invalid { explanation };
    Check { name: name.to_owned(), verdict, details: serde_json::Value::Null }
}

/// Prints progress periodically. Never returns.
async fn progress_loop(recorder: &Recorder) {
    let started = Instant::now();
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let events = recorder.events();
        let count = |event_type| {
            let client_events = events.iter().filter(|event| event.process != Process::Nemesis);
            client_events.filter(|event| event.event_type == event_type).count()
        };
        let ok = count(EventType::Ok);
        let fail = count(EventType::Fail);
        let info = count(EventType::Info);
        let nemesis = events
            .iter()
            .rev()
            .find(|event| event.process == Process::Nemesis && event.f != nodes::STATUS);
        let nemesis = nemesis.map(|event| format!("; {} {}", event.f, event.value));
        let seconds = started.elapsed().as_secs();
        let nemesis = nemesis.unwrap_or_default();
        announce(&format!("{seconds} s: {ok} ok, {fail} fail, {info} info{nemesis}"));
    }
}

/// Writes a line to standard error for the user, and to the log.
fn announce(line: &str) {
    errln!("{line}");
    tracing::info!("{line}");
}
