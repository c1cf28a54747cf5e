//! Runs a Maelstrom test.
//!
//! ```text
//!   spawn -> init -> (topology) -> workload and faults -> heal -> final requests and update -> check
//! ```
//!
//! [`MaelstromTest`] drives the nodes, clients, network and clock from a single-threaded event
//! loop. The [`workload`](crate::workload) checks the resulting history, which is saved in the run
//! directory with a timeline and the nodes' logs.
//!
//! # Invariants
//!
//! - Each client has at most one request in flight. After a timeout the outcome is unknown, so the
//!   client continues under a new process ID, as in Jepsen.
//! - A node that writes a malformed message or exits makes the test invalid, and the report
//!   explains why. A node that writes nothing at all gets no verdict, because the host may be slow.
//! - Simulated time only advances when every node has consumed its input and is idle.

mod clients;
mod phases;
mod results;
mod setup;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sixbells_checker::command::BadArguments;
use sixbells_checker::history::{Event, EventType, Process, Value};
use sixbells_checker::outln;
use sixbells_checker::report::{Check, Exit};

use self::clients::MaelstromClient;
use self::results::TracedMessage;
pub(crate) use self::results::{
    check_availability, explain_unknown, missing_fault, replay_command, save_artifacts,
    unknown_check,
};
use self::setup::SetupRequest;
use crate::builtin_services::Services;
use crate::generator::rng;
use crate::message::Message;
use crate::nemesis::{Fault, Nemesis};
use crate::network::Network;
use crate::node::Node;
use crate::options::Options;
use crate::partition::Link;
use crate::store::RunFolder;
use crate::time::{TestClock, secs_to_nanos};
use crate::workload::{Workload, WorkloadConfig};

/// The client that sends `init` and `topology`. Workload clients are numbered from `c1`.
const SETUP_CLIENT: &str = "c0";

/// Seconds that nodes get to reply to `init` or `topology`, and to converge before the final reads.
const REPLY_TIMEOUT_SECS: f64 = 10.0;

/// The longest single wait for output, so that an interrupt is noticed promptly.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long, in real time, a busy node may keep simulated time from advancing.
const BUSY_TIMEOUT: Duration = Duration::from_mins(1);

/// The reason why a test stopped early.
#[derive(Debug)]
enum Abort {
    /// A node failed to start, exited or violated the protocol. The verdict is invalid.
    NodeFailed(NodeFailure),
    /// A node is incompatible with simulated time. The verdict is unknown.
    SimulatedTimeViolated(String),
    /// A node never wrote any output. There is no verdict, because the host may be overloaded.
    NoOutput(NodeFailure),
    Interrupted,
}

impl Abort {
    /// A failure that needs no log to be understood.
    fn node_failed(reason: String) -> Self {
        Self::NodeFailed(NodeFailure { reason, log_tail: Vec::new() })
    }
}

/// What a node did wrong, with the last lines that it wrote to stderr.
#[derive(Debug)]
struct NodeFailure {
    reason: String,
    log_tail: Vec<String>,
}

/// The state of a running Maelstrom test. Times are nanoseconds since it started.
struct MaelstromTest<'a> {
    options: &'a Options,
    faults: Vec<Fault>,
    clock: TestClock,
    interrupted: Arc<AtomicBool>,
    nodes: Vec<Node>,
    /// Maps a node's name to its index in `nodes`.
    node_indexes: BTreeMap<String, usize>,
    network: Network,
    services: Services,
    nemesis: Nemesis,
    workload: Box<dyn Workload>,
    rng: SmallRng,
    clients: Vec<MaelstromClient>,
    /// Outstanding `init` and `topology` requests, by `msg_id`.
    pending_setup: BTreeMap<i64, SetupRequest>,
    last_msg_id: i64,
    events: Vec<Event>,
    /// See [`History::interrupted`](crate::workload::History::interrupted).
    interrupted_processes: BTreeSet<u64>,
    has_sent_update: bool,
    /// The number of updates that have succeeded.
    update_count: u64,
    /// The signs that the nodes have not recovered from the faults.
    liveness_failures: Vec<Check>,
    trace: Vec<TracedMessage>,
    /// The number of messages routed to nodes, which supplies each envelope's `id`.
    last_envelope_id: u64,
}

/// Runs a Maelstrom test and prints its report.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let program = resolve_program(options)?;
    let clients = options.client_count()?;
    if options.simulated_time && !cfg!(target_os = "linux") {
        let reason = "--simulated-time requires Linux, because it uses /proc to detect idle nodes";
        return Err(BadArguments(reason.to_owned()).into());
    }
    let faults = options.faults_or(Vec::new())?;
    if options.node_count == 1 && faults.contains(&Fault::Partition) {
        return Err(BadArguments("a partition requires at least two nodes".to_owned()).into());
    }

    let seed = options.seed.unwrap_or_else(seed_from_clock);
    let replay = replay_command(options, seed);
    let name = options.workload().name();
    let folder = RunFolder::create(&options.store, &name, seed, &replay)
        .with_context(|| format!("cannot create a directory in {}", options.store.display()))?;

    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        signal_hook::flag::register(signal, interrupted.clone())?;
    }

    let mut nodes = Vec::new();
    for number in 0..options.node_count {
        let name = format!("n{number}");
        let log = (!options.log_stderr).then(|| folder.path().join(format!("{name}.log")));
        nodes.push(Node::new(name, program.clone(), options.arguments.clone(), log));
    }

    let config = WorkloadConfig { seed, clients, level: options.consistency_models };
    let mut test = MaelstromTest {
        options,
        faults,
        clock: if options.simulated_time {
            TestClock::Simulated(0)
        } else {
            TestClock::Real(Instant::now())
        },
        interrupted,
        node_indexes: (0..).zip(&nodes).map(|(index, node)| (node.name.clone(), index)).collect(),
        network: Network::new(
            rng(seed, 1),
            secs_to_nanos(options.latency / 1e3),
            options.latency_dist,
        ),
        services: Services::new(rng(seed, 2)),
        nemesis: Nemesis::new(rng(seed, 3), Vec::new(), 0),
        workload: options.workload().build(&config),
        rng: SmallRng::seed_from_u64(seed),
        clients: (0..clients)
            .map(|number| MaelstromClient::new(number, number % nodes.len()))
            .collect(),
        nodes,
        pending_setup: BTreeMap::new(),
        last_msg_id: 0,
        events: Vec::new(),
        interrupted_processes: BTreeSet::new(),
        has_sent_update: false,
        update_count: 0,
        liveness_failures: Vec::new(),
        trace: Vec::new(),
        last_envelope_id: 0,
    };

    raise_open_file_limit();
    let started = Instant::now();
    let mut quiesced_at = u64::MAX;
    let result = test.run_phases(&mut quiesced_at);
    // Kill the nodes first, so that their logs do not grow while the report is built.
    test.nodes.iter_mut().for_each(Node::kill);

    let report =
        test.write_report(&folder, result.err(), quiesced_at, seed, replay, started.elapsed())?;
    outln!("{}", report.words_in(sixbells_checker::terminal::ColorChoice::detect()));
    Ok(report.exit())
}

/// Raises the soft limit on open files, because each node needs two pipes. A failure is ignored
/// here, and surfaces when a node cannot be spawned.
fn raise_open_file_limit() {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let raised = rustix::process::Rlimit { current: limit.maximum, ..limit };
    let _ignored = rustix::process::setrlimit(rustix::process::Resource::Nofile, raised);
}

/// Resolves `--bin` as a file path or, for a bare name, by searching `PATH`.
fn resolve_program(options: &Options) -> Result<PathBuf, BadArguments> {
    let bin = options.bin.as_deref().unwrap_or(Path::new(""));
    if let Ok(file) = bin.canonicalize() {
        return if file.is_file() {
            Ok(file)
        } else {
            Err(BadArguments(format!("--bin {} is not a file", bin.display())))
        };
    }
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let is_bare = bin.components().count() == 1;
    let found =
        std::env::split_paths(&paths).map(|path| path.join(bin)).find(|file| file.is_file());
    found
        .filter(|_| is_bare)
        .ok_or_else(|| BadArguments(format!("--bin {}: no such file", bin.display())))
}

pub(crate) fn seed_from_clock() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since_epoch.as_secs() << 20 | u64::from(since_epoch.subsec_micros())
}

impl MaelstromTest<'_> {
    /// Runs every phase of the test, and sets `quiesced_at` to the time when the final requests
    /// start.
    fn run_phases(&mut self, quiesced_at: &mut u64) -> Result<(), Abort> {
        self.start_all()?;
        self.run_workload()?;
        self.stop_nemesis()?;
        if self.workload.has_final_requests() {
            self.run_until(self.clock.now() + secs_to_nanos(REPLY_TIMEOUT_SECS))?;
        }
        *quiesced_at = self.clock.now();
        self.run_final_requests()?;
        self.run_final_update()
    }

    /// Runs the event loop until the clock reaches `deadline`.
    fn run_until(&mut self, deadline: u64) -> Result<(), Abort> {
        while self.clock.now() < deadline {
            self.step(deadline)?;
        }
        Ok(())
    }

    /// Runs one iteration of the event loop: delivers due messages, waits for the next event or
    /// `deadline`, and handles timeouts.
    fn step(&mut self, deadline: u64) -> Result<(), Abort> {
        if self.interrupted.load(Ordering::Relaxed) {
            return Err(Abort::Interrupted);
        }
        if self.clock.is_simulated() {
            // Let the caller react to any activity before time advances.
            if self.run_until_idle()? {
                return Ok(());
            }
        } else {
            self.deliver_due()?;
        }
        let next =
            self.network.next_arrival().unwrap_or(u64::MAX).min(self.next_deadline()).min(deadline);
        match &mut self.clock {
            TestClock::Simulated(now) => *now = next.max(*now),
            TestClock::Real(_) => {
                let wait = Duration::from_nanos(next.saturating_sub(self.clock.now()));
                self.poll_nodes(wait.min(POLL_INTERVAL))?;
            }
        }
        self.deliver_due()?;
        self.expire_requests()
    }

    /// Exchanges messages until every node is idle. Returns whether there was any activity.
    fn run_until_idle(&mut self) -> Result<bool, Abort> {
        let started = Instant::now();
        let mut progressed = false;
        loop {
            let delivered = self.deliver_due()?;
            let received = self.poll_nodes(Duration::ZERO)?;
            if delivered || received {
                progressed = true;
                continue;
            }

            let Some(busy) = self.nodes.iter().position(|node| node.is_busy && !node.is_idle())
            else {
                // Poll once more, for output that a node wrote just before it became idle.
                if self.poll_nodes(Duration::ZERO)? {
                    progressed = true;
                    continue;
                }
                self.nodes.iter_mut().for_each(|node| node.is_busy = false);
                return Ok(progressed);
            };

            if started.elapsed() > BUSY_TIMEOUT {
                let name = &self.nodes[busy].name;
                return Err(Abort::SimulatedTimeViolated(format!(
                    "simulated time cannot advance: {name} has been busy for {} s",
                    BUSY_TIMEOUT.as_secs()
                )));
            }
            self.poll_nodes(Duration::from_micros(50))?;
        }
    }

    /// Waits up to `timeout` for node output and handles it. Returns whether any line was read.
    fn poll_nodes(&mut self, timeout: Duration) -> Result<bool, Abort> {
        self.nodes.iter_mut().for_each(Node::flush);
        let outputs = self.nodes.iter().filter_map(Node::stdout);
        let mut outputs: Vec<PollFd<'_>> =
            outputs.map(|output| PollFd::new(output, PollFlags::IN)).collect();
        // stdin is not polled, so wake up soon to retry buffered input.
        let timeout = if self.nodes.iter().any(Node::has_pending_input) {
            timeout.min(Duration::from_millis(1))
        } else {
            timeout
        };
        let timeout = Timespec {
            tv_sec: i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: i64::from(timeout.subsec_nanos()),
        };
        // Treat an interrupted poll as a timeout.
        let ready = poll(&mut outputs, Some(&timeout)).unwrap_or(0);
        drop(outputs);
        if ready == 0 {
            return Ok(false);
        }

        let mut received = false;
        for index in 0..self.nodes.len() {
            let mut lines = Vec::new();
            let is_open = self.nodes[index].read_lines(&mut lines);
            for line in lines {
                received = true;
                self.handle_line(index, &line)?;
            }
            if !is_open && self.nodes[index].is_running() {
                return Err(Abort::NodeFailed(self.await_exit(index)));
            }
        }
        Ok(received)
    }

    /// Validates a line from a node's stdout, and sends it through the network.
    fn handle_line(&mut self, index: usize, line: &str) -> Result<(), Abort> {
        let node = &self.nodes[index];
        let name = &node.name;
        let excerpt: String = line.chars().take(300).collect();
        if self.clock.is_simulated() && !node.is_busy {
            return Err(Abort::SimulatedTimeViolated(format!(
                "{name} wrote a line without receiving a message: `{excerpt}`. With \
                 --simulated-time, nodes may only react to messages"
            )));
        }
        if line.trim().is_empty() {
            return Ok(());
        }

        let message = Message::parse(line).map_err(|reason| {
            Abort::node_failed(format!(
                "{name} wrote an invalid message to stdout ({reason}): `{excerpt}`. Write logs to \
                 stderr instead"
            ))
        })?;

        let dest = message.dest.as_str();
        if message.kind().is_empty() && !self.node_indexes.contains_key(dest) {
            return Err(Abort::node_failed(format!(
                "{name} sent a message whose `body` has no `type` string: `{excerpt}`"
            )));
        }
        if !self.node_indexes.contains_key(dest)
            && !Services::is_service(dest)
            && !dest.starts_with('c')
        {
            return Err(Abort::node_failed(format!(
                "{name} sent a message to unknown node {dest}: `{excerpt}`"
            )));
        }

        self.send(message);
        Ok(())
    }

    fn send(&mut self, message: Message) {
        let now = self.clock.now();
        self.trace_send(now, &message);
        self.network.send(now, message);
    }

    /// Delivers all due messages. Returns whether there were any.
    fn deliver_due(&mut self) -> Result<bool, Abort> {
        let mut delivered = false;
        loop {
            let now = self.clock.now();
            let node_indexes = &self.node_indexes;
            let index = |name: &str| node_indexes.get(name).map(|index| *index as u64);
            let link_of = |message: &Message| {
                Some(Link { from: index(&message.src)?, to: index(&message.dest)? })
            };
            let Some(message) = self.network.pop_due(now, link_of) else { return Ok(delivered) };
            delivered = true;
            self.trace_delivery(now, &message);
            if Services::is_service(&message.dest) {
                let reply = self.services.handle_request(&message);
                self.send(reply);
            } else if let Some(index) = self.node_indexes.get(&message.dest) {
                self.last_envelope_id += 1;
                let node = &mut self.nodes[*index];
                // A node that is not ready yet gets only `init` and replies.
                if node.is_ready || message.kind() == "init" || message.in_reply_to().is_some() {
                    node.write(&message.to_line(self.last_envelope_id));
                }
            } else {
                self.handle_reply(&message)?;
            }
        }
    }

    /// Appends an event to the history.
    fn record(
        &mut self,
        process: Process,
        event_type: EventType,
        f: &str,
        value: Value,
    ) -> &mut Event {
        let event = Event {
            index: self.events.len() as u64,
            time: Some(self.clock.now()),
            ..Event::new(process, event_type, f, value)
        };
        self.events.push(event);
        let last = self.events.len() - 1;
        &mut self.events[last]
    }

    /// Waits up to a second for a node whose stdout has closed to exit, and describes the failure.
    fn await_exit(&mut self, index: usize) -> NodeFailure {
        let node = &mut self.nodes[index];
        let started = Instant::now();
        let name = node.name.clone();
        let status = loop {
            match node.try_reap() {
                Some(status) => break status,
                None if started.elapsed() > Duration::from_secs(1) => {
                    break "closed its stdout but is still running".to_owned();
                }
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        };
        self.with_log_tail(index, format!("{name} {status}"))
    }
}

impl TestClock {
    fn is_simulated(&self) -> bool {
        matches!(self, TestClock::Simulated(_))
    }
}
