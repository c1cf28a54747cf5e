//! Gives a test its own `tracing` subscriber while other tests run in the same process.

use std::{sync::OnceLock, thread};

use tracing::{Dispatch, dispatcher, level_filters::LevelFilter};
use tracing_subscriber::layer::SubscriberExt;

/// Registers a subscriber whose events the threads of other tests cannot disable.
///
/// While only one subscriber exists, `tracing` disables a log statement for all threads if the first
/// thread to reach that statement has no subscriber. A second, silent subscriber prevents this.
pub(crate) fn isolated(subscriber: impl Into<Dispatch>) -> Dispatch {
    static SILENT: OnceLock<Dispatch> = OnceLock::new();
    SILENT.get_or_init(|| tracing_subscriber::registry().with(LevelFilter::OFF).into());
    subscriber.into()
}

#[test]
fn another_thread_cannot_disable_a_log_statement() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = isolated(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()));
    let statement = || tracing::info!("reached");

    thread::spawn(statement).join().unwrap();
    dispatcher::with_default(&log, statement);

    assert_eq!(std::fs::read_to_string(file.path()).unwrap().matches("reached").count(), 1);
}
