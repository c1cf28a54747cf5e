//! Survives user code that panics or hangs.

use std::{
    cell::Cell,
    panic::{self, AssertUnwindSafe},
    sync::{
        Once,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use crate::sim::world::runtime::panic_message;

pub(super) const HANG_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout is counted in polls, so that a suspended process is not mistaken for a hang.
const POLLS: u32 = 50;

thread_local! {
    /// `Some` during [`catch`]. The panic hook then stores the location, and prints nothing.
    static LOCATION: Cell<Option<String>> = const { Cell::new(None) };
}

pub(super) struct Failure {
    /// Identifies the bug, so that shrinking does not drift to another one.
    pub(super) what: String,
    pub(super) detail: String,
}

impl Failure {
    /// Names the culprit, if that is not the last call of the reported sequence.
    pub(super) fn within(self, culprit: &str) -> Self {
        Self { what: format!("{}, in {culprit}", self.what), ..self }
    }
}

/// Catches a panic without printing it, because shrinking repeats it hundreds of times.
pub(super) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Failure> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            match (LOCATION.try_with(Cell::take), info.location()) {
                (Ok(Some(_)), Some(location)) => LOCATION.set(Some(format!(" at {location}"))),
                _ => previous(info),
            }
        }));
    });

    let outer = LOCATION.replace(Some(String::new()));
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    let location = LOCATION.replace(outer).unwrap_or_default();
    result.map_err(|panic| Failure {
        what: format!("a panic{location}"),
        detail: panic_message(&*panic),
    })
}

#[derive(Default)]
pub(super) struct Progress {
    pub(super) calls: AtomicU64,
    /// Set during file I/O, so that a stalled disk is not mistaken for a hang.
    pub(super) is_writing: AtomicBool,
}

/// Runs `work` on another thread. If `progress` stops changing, returns `None` and abandons that
/// thread, which cannot be stopped.
pub(super) fn unless_hung<T: Send + 'static>(
    progress: &Progress,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (running, ended) = mpsc::channel::<()>();
    let worker = thread::spawn(move || {
        let _running = running;
        work()
    });

    let mut seen = 0;
    let mut idle_polls = 0;
    while ended.recv_timeout(HANG_TIMEOUT / POLLS) == Err(RecvTimeoutError::Timeout) {
        let previous = std::mem::replace(&mut seen, progress.calls.load(Relaxed));
        let is_idle = seen == previous && !progress.is_writing.load(Relaxed);
        idle_polls = if is_idle { idle_polls + 1 } else { 0 };
        if idle_polls == POLLS {
            return None;
        }
    }
    Some(worker.join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
}
