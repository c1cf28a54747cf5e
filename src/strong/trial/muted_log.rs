//! Keeps the application's log lines in a trial from appearing a second time on the leader.
//!
//! Two kinds of events still reach the subscriber, because the real `apply` would not repeat them:
//! those of a panic hook, and the library's own warnings, most of which are logged only once.

use std::{cell::RefCell, mem::DropGuard, sync::LazyLock, thread};

use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber, dispatcher,
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::{Interest, NoSubscriber},
};

/// `Dispatch::none` would not do. It is not registered, so `tracing` would ask it alone about a log
/// statement that first runs in a trial, and then disable that statement on every thread.
static MUTED: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Muted));

thread_local! {
    /// The subscriber that [`Muted`] has replaced on this thread.
    static REPLACED: RefCell<Option<Dispatch>> = const { RefCell::new(None) };
}

/// Runs `trial` without its spans and events.
pub(super) fn muted<T>(trial: impl FnOnce() -> T) -> T {
    let current = dispatcher::get_default(Dispatch::clone);
    // Setting any subscriber would stop `tracing` from falling back to the `log` crate.
    if current.is::<NoSubscriber>() {
        return trial();
    }

    REPLACED.set(Some(current));
    let _restore = DropGuard::new((), |()| REPLACED.set(None));
    dispatcher::with_default(&MUTED, trial)
}

fn is_logged(metadata: &Metadata<'_>) -> bool {
    let is_own_warning =
        *metadata.level() <= Level::WARN && crate_of(metadata.target()) == crate_of(module_path!());
    metadata.is_event() && (is_own_warning || thread::panicking())
}

fn crate_of(module_path: &str) -> Option<&str> {
    module_path.split(':').next()
}

struct Muted;

impl Subscriber for Muted {
    // These two leave it to the application's subscriber which log statements run at all.
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::never()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_logged(metadata)
            && REPLACED.with_borrow(|log| log.as_ref().is_some_and(|log| log.enabled(metadata)))
    }

    fn event(&self, event: &Event<'_>) {
        REPLACED.with_borrow(|log| {
            if let Some(log) = log
                && is_logged(event.metadata())
            {
                log.event(event);
            }
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[cfg(test)]
mod tests {
    use std::{fs, panic};

    use super::*;

    #[test]
    fn a_trial_logs_only_what_the_real_apply_would_not_repeat() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log =
            Dispatch::new(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish());
        let apply = || tracing::error!(target: "shop", "sold");

        dispatcher::with_default(&log, || {
            muted(|| {
                apply();
                tracing::warn!("a value changes");
                let unwind = || {
                    let _hook =
                        DropGuard::new((), |()| tracing::error!(target: "shop", "panicked"));
                    panic::resume_unwind(Box::new(()));
                };
                panic::catch_unwind(unwind).unwrap_err();
            });
            apply();
        });

        let lines = fs::read_to_string(file.path()).unwrap();
        for message in ["sold", "a value changes", "panicked"] {
            assert_eq!(lines.matches(message).count(), 1, "{message} in {lines}");
        }
    }
}
