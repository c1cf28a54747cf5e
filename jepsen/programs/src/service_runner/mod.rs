//! Runs a test against a network service that a TOML file describes.
//!
//! The runner starts the nodes, injects faults while client threads run the workload, and checks
//! the history for linearizability. It saves the report and other artifacts in a run directory.
//!
//! - [`ServiceFile`] is the parsed and validated service file.
//! - [`model`] defines the operations and checks for registers, sets, queues and counters.
//! - [`request`] maps HTTP responses to operation outcomes.
//! - [`Placeholders`] expands placeholders such as `{key}`.
//! - [`ServiceProcess`] manages one node.
//! - [`Proxies`] proxies the traffic between nodes, to partition or delay it.
//! - [`ServiceClient`] executes operations over HTTP or through the user's client program.
//! - [`Outages`] notices a kill or pause that has no effect.
//! - [`final_requests`] checks that the service has recovered.
//!
//! # Invariants
//!
//! - Clients bypass the proxies, so they can still reach a partitioned node.
//! - An update is recorded as `fail` only if the service file or client program classifies its
//!   error as definite, or if the connection was refused.
//! - No process outlives the test.

mod client;
mod final_requests;
mod model;
mod outage;
mod placeholders;
mod process;
mod procfs;
mod proxy;
mod request;
mod service_file;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::RngExt;
use serde_json::json;
use sixbells_checker::Verdict;
use sixbells_checker::command::BadArguments;
use sixbells_checker::history::{Clock, Completion, Operation, Outcome, Recorder, Value, pairing};
use sixbells_checker::report::{Check, Exit, Report};
use sixbells_checker::stats::Stats;
use sixbells_checker::terminal::ColorChoice;
use sixbells_checker::{errln, outln};

use self::client::ServiceClient;
use self::outage::Outages;
use self::placeholders::Placeholders;
use self::process::ServiceProcess;
use self::proxy::Proxies;
use self::service_file::ServiceFile;
use crate::generator::{RegisterWorkload, rng};
use crate::nemesis::{DELAY_MS, Fault, Nemesis, NemesisStep};
use crate::options::Options;
use crate::partition::links_of;
use crate::store::RunFolder;
use crate::time::{nanoseconds, secs_to_nanos};

/// How long the service may take to become ready, at startup and after the last fault.
const READY_TIMEOUT: Duration = Duration::from_mins(1);

/// A few connections lose their owner by chance, for example when a node cancels a request.
const OWNERLESS_CONNECTIONS_MAX: u64 = 10;

/// The running cluster under test.
struct ServiceTest<'a> {
    file: &'a ServiceFile,
    faults: &'a [Fault],
    nodes: Vec<ServiceProcess>,
    outages: Arc<[Outages]>,
    proxies: Proxies,
    /// Each node's placeholder values, such as its ports and data directory.
    placeholders: Vec<Placeholders>,
    /// The index of the current leader. Only tracked if the service file has a `cut_off` command.
    leader: usize,
}

/// Tests the service described at `path`, and prints the report.
pub(crate) fn run(options: &Options, path: &Path) -> anyhow::Result<Exit> {
    let file = ServiceFile::read(path)?;
    if options.simulated_time {
        let reason = "--simulated-time works only with Maelstrom nodes, not with a service file";
        return Err(BadArguments(reason.to_owned()).into());
    }
    let faults = options.faults_or(file.supported_faults())?;
    if faults.contains(&Fault::Partition) && !cfg!(target_os = "linux") {
        let reason = "partitioning a service requires Linux, because it uses /proc to find the \
                      node that opened a connection; remove `partition` from --nemesis";
        return Err(BadArguments(reason.to_owned()).into());
    }
    if faults.contains(&Fault::Delay) && !file.has_links() {
        let reason = "a delay only affects the traffic that passes through the test's proxies: set \
                      `links` in the service file, or remove `delay` from --nemesis";
        return Err(BadArguments(reason.to_owned()).into());
    }

    let seed = options.seed.unwrap_or_else(crate::maelstrom::seed_from_clock);
    let replay = crate::maelstrom::replay_command(options, seed);
    let name = path
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let folder = RunFolder::create(&options.store, &name, seed, &replay)
        .with_context(|| format!("cannot create a directory in {}", options.store.display()))?;

    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        signal_hook::flag::register(signal, interrupted.clone())?;
    }

    let clients = options.client_count_for(file.nodes)?;
    // Reserve one extra worker per node for the final reads, and one for the final update.
    let recorder = Recorder::new((clients + file.nodes + 1) as u64);
    let started = Instant::now();
    let mut report = Report {
        subject: folder.path().display().to_string(),
        seed: Some(seed),
        replay: Some(replay),
        ..Report::default()
    };
    if let Some(warning) = file.warning() {
        errln!("warning: {warning}");
        report.notes.push(warning);
    }
    report.notes.extend(file.default_status_note());
    if !faults.is_empty() {
        let names: Vec<_> = faults.iter().map(|fault| fault.name()).collect();
        report.notes.push(format!("faults: {}", names.join(", ")));
    }

    let mut system = ServiceTest::new(&file, &faults, folder.path())?;
    let result = system.run_phases(options, seed, clients, &recorder, &interrupted);
    let events = recorder.events();
    match crate::maelstrom::missing_fault(&events, &faults) {
        Some(gap) => report.gaps.push(gap),
        None => system.report_fault_effects(&mut report),
    }
    drop(system);
    let final_checks = result.unwrap_or_else(|error| {
        report.failures.push(format!("{error:#}"));
        Vec::new()
    });

    let (clock, operations) = pairing::pair(&events).unwrap_or((Clock::Nanoseconds, Vec::new()));
    report.stats = Stats::from_operations(&operations, clock);
    let capabilities = file.capabilities();
    if capabilities.reads_are_always_empty(&operations) {
        let reason = "writes succeeded, but no read returned a value: check `path` and `value` \
                      in the service file";
        report.failures.push(reason.to_owned());
    }
    let outcomes = || operations.iter().filter(|cas| cas.f == "cas").map(|cas| cas.outcome);
    if outcomes().count() > 10 && outcomes().all(|outcome| outcome == Outcome::Ok) {
        report.notes.push(
            "no cas was rejected, so failures might be counted as successes: check that `has` or \
             `status` in the service file identifies a failed cas"
                .to_owned(),
        );
    }
    report.notes.extend(nodes_without_success(&operations));

    let check = |name: &str, verdict| Check { name: name.to_owned(), verdict, details: json!({}) };
    let name = format!("linearizable ({})", capabilities.model.name());
    report.checks.push(check(&name, capabilities.check_history(operations, clock)));
    if let verdict @ Verdict::Unknown { .. } = report.stats.verdict() {
        report.checks.push(check("stats", verdict));
    }
    report.checks.extend(crate::maelstrom::check_availability(options, &report.stats));
    crate::maelstrom::explain_unknown(&mut report, &events);
    report.checks.extend(final_checks);

    report.took = Some(started.elapsed());
    crate::maelstrom::save_artifacts(&folder, &report, &events, &[])?;
    if report.exit() == Exit::Valid {
        folder.remove_data().context("cannot remove the nodes' data")?;
    }
    outln!("{}", report.words_in(ColorChoice::detect()));
    Ok(report.exit())
}

/// Describes each node at which no request succeeded. Such a node does not fail the test, because
/// some services accept requests only at their leader.
fn nodes_without_success(operations: &[Operation]) -> impl Iterator<Item = String> {
    let succeeded = operations.iter().filter(|operation| operation.outcome == Outcome::Ok);
    let serving: BTreeSet<&str> = succeeded.filter_map(Operation::node).collect();
    let last_errors: BTreeMap<&str, &str> = operations
        .iter()
        .filter_map(|operation| operation.node().zip(operation.error()))
        .filter(|(node, _)| !serving.contains(node))
        .collect();

    last_errors.into_iter().map(|(node, error)| {
        format!("no request to {node} succeeded, so its reads were not tested; last error: {error}")
    })
}

impl<'a> ServiceTest<'a> {
    fn new(file: &'a ServiceFile, faults: &'a [Fault], folder: &Path) -> anyhow::Result<Self> {
        let (proxies, placeholders) = file.provision(folder)?;
        let nodes = placeholders
            .iter()
            .enumerate()
            .map(|(index, placeholders)| {
                ServiceProcess::new(
                    file.start_command(index, placeholders),
                    &file.dir,
                    folder.join(format!("n{}.log", index + 1)),
                )
            })
            .collect();
        let outages = (0..file.nodes).map(|_| Outages::default()).collect();
        Ok(Self { file, faults, nodes, outages, proxies, placeholders, leader: 0 })
    }

    /// Reports what the partitions have blocked, and any fault that had no effect.
    fn report_fault_effects(&self, report: &mut Report) {
        if self.faults.contains(&Fault::Partition) {
            let bytes = self.proxies.blocked_bytes();
            let connections = self.proxies.blocked_connections();
            let note =
                format!("partitions blocked {bytes} bytes and {connections} new connections");
            report.notes.push(note);
            // A service that opens a connection per message may have no blocked bytes at all.
            if bytes == 0 && connections == 0 {
                let gap = "no partition blocked any traffic: check `links` in the service file, or \
                           increase --time-limit";
                report.gaps.push(gap.to_owned());
            }
        }

        let ownerless = self.proxies.ownerless_connections();
        // On a busy machine, any service cancels many requests, but also keeps connections open.
        if ownerless > OWNERLESS_CONNECTIONS_MAX && self.proxies.blocked_bytes() == 0 {
            report.gaps.push(format!(
                "{ownerless} connections between nodes were closed before their sender could be \
                 identified, so the partitions cut more links than intended: keep a connection \
                 open until the receiver has responded or closed it"
            ));
        }
        if self.faults.contains(&Fault::Delay) && self.proxies.delayed_bytes() == 0 {
            let gap = "no delay affected any traffic: the nodes must connect to each other on the \
                       ports {to_1}, {to_2} and so on";
            report.gaps.push(gap.to_owned());
        }

        for (index, node) in self.nodes.iter().enumerate() {
            let Some(fault) = self.outages[index].ineffective_fault() else { continue };
            // A client program may have failed over to another node.
            let port = self.placeholders[index].get(&self.file.ports[0]).parse().unwrap_or(0);
            if self.file.client.is_none() || node.has_foreign_listener(port) {
                report.gaps.push(format!(
                    "{} answered requests during a {}: the server must be the `start` command or \
                     its descendant, which rules out `docker run` and daemons",
                    node.name(),
                    fault.name()
                ));
            }
        }
    }

    /// Starts the nodes, runs the workload under faults, and sends the final requests. Returns a
    /// check for each kind of final request that did not succeed.
    fn run_phases(
        &mut self,
        options: &Options,
        seed: u64,
        clients: usize,
        recorder: &Arc<Recorder>,
        interrupted: &AtomicBool,
    ) -> anyhow::Result<Vec<Check>> {
        for index in 0..self.nodes.len() {
            self.nodes[index].start()?;
            self.proxies.set_node_pids(self.nodes.iter().map(ServiceProcess::pid).collect());
        }
        self.wait_until_ready(interrupted)?;

        let workload = RegisterWorkload::new(seed, clients as u64);
        let rate = options.rate_or(100.0) / f64::from(u32::try_from(clients).unwrap_or(u32::MAX));
        let stop = AtomicBool::new(false);
        let file = self.file;
        let capabilities = self.file.capabilities();
        let placeholders = self.placeholders.clone();
        let outages = self.outages.clone();
        let fastest_round = AtomicU64::new(0);
        scope(|threads| {
            for number in 0..clients {
                let stop = &stop;
                let fastest_round = &fastest_round;
                let outages = &outages[file.node_for_client(number)];
                let placeholders = &placeholders[file.node_for_client(number)];
                let recorder = recorder.clone();
                threads.spawn(move || {
                    let mut generator = workload.worker(number as u64);
                    let mut client = ServiceClient::new(file, placeholders.clone());
                    let mut worker = recorder.worker(number as u64);
                    let mut pacing_rng = rng(seed, 1_000 + number as u64);
                    let node = format!("n{}", file.node_for_client(number) + 1);

                    let started = Instant::now();
                    let limit = secs_to_nanos(options.time_limit);
                    while !stop.load(Ordering::Relaxed) && nanoseconds(started.elapsed()) < limit {
                        sleep(Duration::from_nanos(secs_to_nanos(
                            pacing_rng.random_range(0.0..2.0) / rate,
                        )));
                        generator.catch_up(fastest_round.load(Ordering::Relaxed));
                        let invocation = capabilities.translate(generator.next_operation());
                        fastest_round.fetch_max(generator.round(), Ordering::Relaxed);

                        worker.invoke(invocation.f, invocation.value());
                        let sent_at = Instant::now();
                        let outcome = client.invoke(&invocation);
                        if let Completion::Ok(value) = &outcome {
                            outages.on_answer(sent_at);
                            generator.observe(register_value(invocation.f, value));
                        }
                        worker.complete(outcome, Some(node.clone()), None);
                    }
                });
            }

            let outcome = self.run_nemesis(options, seed, recorder, interrupted);
            stop.store(true, Ordering::Relaxed);
            outcome
        })?;

        self.wait_until_ready(interrupted)?;
        let unused_key = (fastest_round.into_inner() + 1) * workload.concurrency;
        Ok(self.run_final_requests(clients, unused_key.try_into()?, recorder, interrupted))
    }

    /// Injects and heals faults until the time limit, then heals the last one.
    fn run_nemesis(
        &mut self,
        options: &Options,
        seed: u64,
        recorder: &Recorder,
        interrupted: &AtomicBool,
    ) -> anyhow::Result<()> {
        let interval = secs_to_nanos(options.nemesis_interval(self.faults, self.nodes.len()));
        let mut nemesis = Nemesis::new(rng(seed, 3), self.faults.to_vec(), interval);
        let started = Instant::now();
        let end = secs_to_nanos(options.time_limit);
        // By how much slow restarts have delayed the schedule.
        let mut delay = 0;

        loop {
            let now = nanoseconds(started.elapsed());
            let step = if now < end {
                nemesis.poll(now - delay, self.nodes.len())
            } else {
                nemesis.stop().map(NemesisStep::Heal)
            };
            if let Some(step) = step {
                let is_restart = matches!(step, NemesisStep::Heal(Fault::Kill));
                self.apply_nemesis_step(step, recorder)?;

                // A fault tests nothing while the nodes are still starting.
                if is_restart {
                    let remaining = Duration::from_nanos(end).saturating_sub(started.elapsed());
                    self.find_unready_node(remaining, interrupted)?;
                    delay += (nanoseconds(started.elapsed()) - now).saturating_sub(interval);
                }
            } else if now >= end {
                return Ok(());
            }

            anyhow::ensure!(!interrupted.load(Ordering::Relaxed), "the test was interrupted");
            for node in &mut self.nodes {
                node.check_alive()?;
            }
            sleep(Duration::from_millis(20));
        }
    }

    /// Executes a nemesis step and records it in the history.
    fn apply_nemesis_step(&mut self, step: NemesisStep, recorder: &Recorder) -> anyhow::Result<()> {
        let text = |text: &str| Value::Text(text.to_owned());
        let mut fields = vec![(
            "result",
            text(if matches!(step, NemesisStep::Heal(_)) { "healed" } else { "installed" }),
        )];

        let fault = match step {
            NemesisStep::Partition(shape, links) => {
                let node_ids: Vec<u64> = (0..self.nodes.len() as u64).collect();
                let (shape, links) = match &self.file.cut_off {
                    // The `cut_off` command performs a failover, so always isolate the leader.
                    Some(_) => ("the leader", links_of(&[self.leader as u64], &node_ids)),
                    None => (shape, links),
                };
                fields.push(("variant", text(shape)));
                self.proxies.set_cut_links(links);
                if let Some(command) = &self.file.cut_off {
                    self.leader = (self.leader + 1) % self.nodes.len();
                    process::run_with_retries(
                        &self.placeholders[self.leader].expand_all(command),
                        &self.file.dir,
                    )?;
                }
                Fault::Partition
            }
            NemesisStep::Kill(nodes) => {
                let names = nodes.iter().map(|node| text(&self.nodes[*node].name()));
                fields.push(("nodes", Value::Vector(names.collect())));
                for node in nodes {
                    self.nodes[node].kill();
                    self.outages[node].begin(Fault::Kill, Instant::now());
                }
                Fault::Kill
            }
            NemesisStep::Pause(node) => {
                fields.push(("nodes", Value::Vector(vec![text(&format!("n{}", node + 1))])));
                self.nodes[node].pause();
                self.outages[node].begin(Fault::Pause, Instant::now());
                Fault::Pause
            }
            NemesisStep::Delay => {
                self.proxies.set_delay(Duration::from_millis(DELAY_MS));
                Fault::Delay
            }
            NemesisStep::Heal(fault) => {
                self.proxies.set_cut_links(BTreeSet::new());
                self.proxies.set_delay(Duration::ZERO);
                for index in 0..self.nodes.len() {
                    self.outages[index].end();
                    self.nodes[index].heal()?;
                    self.proxies
                        .set_node_pids(self.nodes.iter().map(ServiceProcess::pid).collect());
                }

                if let Some(command) = &self.file.healed {
                    let leader = self.placeholders[self.leader].get("to_me").to_owned();
                    for node in (0..self.nodes.len()).filter(|node| *node != self.leader) {
                        let placeholders =
                            self.placeholders[node].clone().with("to_leader", &leader);
                        process::run_with_retries(
                            &placeholders.expand_all(command),
                            &self.file.dir,
                        )?;
                    }
                }
                fault
            }
        };

        let fields = fields.into_iter().map(|(name, value)| (text(name), value)).collect();
        recorder.nemesis(fault.name(), Value::Map(fields));
        Ok(())
    }

    fn wait_until_ready(&mut self, interrupted: &AtomicBool) -> anyhow::Result<()> {
        let Some((index, reason)) = self.find_unready_node(READY_TIMEOUT, interrupted)? else {
            return Ok(());
        };
        anyhow::bail!(
            "n{} is not ready after {} s: {reason}{}",
            index + 1,
            READY_TIMEOUT.as_secs(),
            self.nodes[index].log_tail()
        )
    }

    /// Waits until every node is ready, or returns a node that is not after `timeout`, and why.
    fn find_unready_node(
        &mut self,
        timeout: Duration,
        interrupted: &AtomicBool,
    ) -> anyhow::Result<Option<(usize, String)>> {
        let started = Instant::now();
        for index in 0..self.nodes.len() {
            let mut client = ServiceClient::new(self.file, self.placeholders[index].clone());
            while let Err(reason) = client.probe_readiness() {
                // Check every node, because this one may be waiting for a peer that has crashed.
                self.nodes.iter_mut().try_for_each(ServiceProcess::check_alive)?;
                anyhow::ensure!(!interrupted.load(Ordering::Relaxed), "the test was interrupted");
                if started.elapsed() >= timeout {
                    return Ok(Some((index, reason)));
                }
                sleep(Duration::from_millis(50));
            }
        }
        Ok(None)
    }
}

fn as_int(value: &Value) -> Option<i64> {
    if let Value::Int(number) = value { Some(*number) } else { None }
}

/// Returns the register's value after a successful operation.
fn register_value(f: &str, result: &Value) -> Option<i64> {
    let (_, value) = result.as_pair()?;
    match f {
        "cas" => as_int(value.as_pair()?.1),
        _ => as_int(value),
    }
}
