//! Injects slow or hung fsyncs into a node process.
//!
//! The harness controls the fault through a file. While the file exists, [`SlowLog`] delays each
//! write's completion by [`FSYNC_DELAY`]. While it contains [`HANG_MARKER`], no write completes.
//!
//! Writes still complete exactly once, in order, and only after they are durable. The wrapper thus
//! keeps the [`LogStore`] contract, and any violation that a test finds is a bug in the node.

use std::{
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use sixbells::{
    Environment, LogEngine,
    storage::{FlushCallback, Identity, LogId, LogState, LogStore, OsDisk, Record, Vote, open_log},
    transport::{
        Transport,
        tcp::{NodeOptions, TcpTransport},
    },
};

use super::tls;

/// The added fsync latency. It is long enough for a client to treat the node as slow.
const FSYNC_DELAY: Duration = Duration::from_millis(1_200);

/// The contents of the control file that make the disk hang.
pub(super) const HANG_MARKER: &str = "hangs";
/// How often the control file is polled while the disk hangs.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// When to run a completion callback, and the callback.
type DelayedCompletion = (Instant, Box<dyn FnOnce() + Send>);

/// A log store that delays the completion callbacks of another.
#[derive(Debug)]
struct SlowLog {
    log: Arc<dyn LogStore>,
    control_file: PathBuf,
    completions: mpsc::Sender<DelayedCompletion>,
}

impl SlowLog {
    fn new(log: Arc<dyn LogStore>, control_file: PathBuf) -> Arc<Self> {
        let (completions, queue) = mpsc::channel::<DelayedCompletion>();
        let file = control_file.clone();
        thread::spawn(move || {
            for (due, complete) in queue {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                while fs::read_to_string(&file).is_ok_and(|contents| contents == HANG_MARKER) {
                    thread::sleep(POLL_INTERVAL);
                }
                complete();
            }
        });
        Arc::new(Self { log, control_file, completions })
    }

    fn delay_completion(&self, done: FlushCallback) -> FlushCallback {
        let completions = self.completions.clone();
        let slow = self.control_file.exists();
        Box::new(move |result| {
            let due = Instant::now() + if slow { FSYNC_DELAY } else { Duration::ZERO };
            // Sending fails only if the thread has exited, in which case the node is exiting too.
            drop(completions.send((due, Box::new(move || done(result)))));
        })
    }
}

impl LogStore for SlowLog {
    fn state(&self) -> LogState {
        self.log.state()
    }

    fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Record>> {
        self.log.read(range, bytes_max)
    }

    fn read_recent(&self, range: Range<u64>, bytes_max: u64) -> Option<Vec<Record>> {
        self.log.read_recent(range, bytes_max)
    }

    fn append(&self, records: Vec<Record>, done: FlushCallback) {
        self.log.append(records, self.delay_completion(done));
    }

    fn save_vote(&self, vote: Vote, done: FlushCallback) {
        self.log.save_vote(vote, self.delay_completion(done));
    }

    fn save_committed(&self, committed: LogId) {
        self.log.save_committed(committed);
    }

    fn truncate_after(&self, last: Option<LogId>, done: FlushCallback) {
        self.log.truncate_after(last, self.delay_completion(done));
    }

    fn purge(&self, upto: LogId, done: FlushCallback) {
        self.log.purge(upto, self.delay_completion(done));
    }
}

/// Builds a node's normal environment, with the log wrapped in a [`SlowLog`].
pub(crate) fn environment(
    dir: &Path,
    engine: LogEngine,
    control_file: PathBuf,
    options: NodeOptions,
    secret: Option<&Path>,
) -> anyhow::Result<Environment> {
    fs::create_dir_all(dir)?;
    let disk = Arc::new(OsDisk::open(dir)?);
    let log = open_log(engine, dir)?;
    let encrypt = tls::transport_wrapper(secret)?;
    let transport = move |identity: &Identity| {
        let options = NodeOptions { disk: identity.disk, ..options };
        let transport: Arc<dyn Transport> = Arc::new(encrypt(TcpTransport::node(options)));
        transport
    };
    Ok(Environment { disk, log: SlowLog::new(log, control_file), transport: Box::new(transport) })
}
