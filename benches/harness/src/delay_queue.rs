//! Delivers items in order, each a fixed time after it was pushed.
//!
//! Delays overlap, so a queue adds latency without limiting throughput. It sleeps on its own
//! thread, because tokio's timer rounds up to a whole millisecond. An item is never early, but a
//! busy machine can make it late, which [`take_mean_overshoot`] reports.

use std::{
    io,
    num::NonZeroU64,
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc::{SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::thread::set_current_timer_slack;

/// The number of waiting items at which `push` blocks.
const CAPACITY: usize = 16_384;

static DELIVERIES: AtomicU64 = AtomicU64::new(0);
static OVERSHOOT_US: AtomicU64 = AtomicU64::new(0);

/// The input of a queue. Items that are waiting when it is dropped are still delivered.
#[derive(Debug)]
pub struct DelayQueue<T> {
    delay: Duration,
    sender: SyncSender<(Instant, T)>,
}

impl<T: Send + 'static> DelayQueue<T> {
    /// Starts a thread that passes each item to `deliver` once it is due, until `deliver` fails.
    pub fn new(
        delay: Duration,
        mut deliver: impl FnMut(T) -> io::Result<()> + Send + 'static,
    ) -> Self {
        let (sender, receiver) = sync_channel::<(Instant, T)>(CAPACITY);
        thread::spawn(move || -> io::Result<()> {
            // By default, Linux extends a sleep by up to 50 µs.
            set_current_timer_slack(Some(NonZeroU64::MIN))?;

            for (due, item) in receiver {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let late_us = u64::try_from(due.elapsed().as_micros()).unwrap_or(u64::MAX);
                OVERSHOOT_US.fetch_add(late_us, Ordering::Relaxed);
                DELIVERIES.fetch_add(1, Ordering::Relaxed);
                deliver(item)?;
            }
            Ok(())
        });
        Self { delay, sender }
    }

    /// Schedules the delivery of `item`.
    ///
    /// # Errors
    /// Fails if an earlier delivery failed.
    pub fn push(&self, item: T) -> io::Result<()> {
        let due = Instant::now() + self.delay;
        self.sender.send((due, item)).map_err(|_closed| io::ErrorKind::BrokenPipe.into())
    }
}

/// Returns how late this process's queues delivered their items on average since the last call, or
/// `None` if they delivered nothing.
pub fn take_mean_overshoot() -> Option<Duration> {
    let total_us = OVERSHOOT_US.swap(0, Ordering::Relaxed);
    total_us.checked_div(DELIVERIES.swap(0, Ordering::Relaxed)).map(Duration::from_micros)
}
