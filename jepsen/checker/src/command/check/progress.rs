//! Reports the progress of a long check on standard error.
//!
//! Each report is a plain line, so it reads the same in a terminal and in a CI log. The reports
//! come from their own thread, so the search never has to wait for them.

use std::io::{self, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use crate::linearizable::Progress;
use crate::terminal::escape_line;

/// The time between two reports, and before the first.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);

/// Runs `check`. Until it returns, calls `report` with the elapsed time after every `interval`.
pub(super) fn report_while<T>(
    interval: Duration,
    report: impl Fn(Duration) + Send,
    check: impl FnOnce() -> T,
) -> T {
    let started = Instant::now();
    thread::scope(|scope| {
        // Dropping the sender stops the thread, even if `check` panics.
        let (_running, finished) = mpsc::channel::<()>();
        // The verdict does not depend on the reports, so a failure to spawn is ignored.
        let _ = thread::Builder::new().spawn_scoped(scope, move || {
            while finished.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                report(started.elapsed());
            }
        });
        check()
    })
}

/// Prints one report about the history `name`, whose time limit is `timeout` seconds.
pub(super) fn print(name: &str, progress: &Progress, elapsed: Duration, timeout: u64) {
    // A closed standard error must not stop the check.
    let _ = writeln!(io::stderr(), "{}: {}", escape_line(name), line(progress, elapsed, timeout));
}

fn line(progress: &Progress, elapsed: Duration, timeout: u64) -> String {
    let time = format!("still checking after {} s of at most {timeout} s", elapsed.as_secs());
    if progress.has_violation.load(Relaxed) {
        return format!("{time}; found a violation, and is minimizing it");
    }
    match progress.objects.load(Relaxed) {
        0 | 1 => time,
        keys => format!("{time}; {} of {keys} keys are valid so far", progress.valid.load(Relaxed)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::Budget;
    use crate::generate::Shape;
    use crate::history::pairing::pair_owned;
    use crate::linearizable::check_operations_and_locate;
    use crate::model::Keyed;

    #[test]
    fn reports_repeat_until_the_check_returns() {
        let (sender, reports) = mpsc::channel();
        let report = move |elapsed| sender.send(elapsed).unwrap();
        let received = report_while(Duration::from_millis(1), report, || reports.iter().nth(2));
        assert!(received.is_some());

        let report = |_| panic!("a short check was reported");
        assert_eq!(report_while(Duration::from_hours(1), report, || 7), 7);
    }

    #[test]
    fn report_shows_how_far_the_check_has_got() {
        for (values, stale, expected) in [
            (None, false, "3 of 3 keys are valid so far"),
            (Some(2), false, "3 of 3 keys are valid so far"),
            (None, true, "found a violation, and is minimizing it"),
        ] {
            let shape = Shape { operations: 300, keys: 3, values, stale, ..Shape::default() };
            let (clock, operations) = pair_owned(shape.events().unwrap()).unwrap();
            let budget = &mut Budget::new(Duration::MAX, 1 << 28);
            let progress = &Progress::default();
            check_operations_and_locate(
                &mut Keyed::kv(),
                &operations,
                clock,
                &[],
                budget,
                progress,
            )
            .unwrap();

            assert_eq!(
                line(progress, Duration::from_secs(10), 60),
                format!("still checking after 10 s of at most 60 s; {expected}")
            );
        }
    }
}
