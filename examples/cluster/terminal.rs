//! The terminal's input, output and signals, which also work in a background job (`cluster &`).

use std::{
    env, fmt,
    io::{IsTerminal, Write, stderr, stdin, stdout},
    os::unix::process::CommandExt,
    process::Command,
    thread,
    time::Duration,
};

use anyhow::Context;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{Notify, mpsc},
};

/// Notified when a line cannot be printed, usually because a reader such as `head` has exited.
pub(crate) static STDOUT_CLOSED: Notify = Notify::const_new();

/// Like `println!`, but notifies [`STDOUT_CLOSED`] instead of panicking.
macro_rules! outln {
    ($($text:tt)+) => {
        $crate::terminal::print_line(format_args!($($text)+))
    };
}
pub(crate) use outln;

pub(crate) fn print_line(line: fmt::Arguments<'_>) {
    if writeln!(stdout(), "{line}").is_err() {
        STDOUT_CLOSED.notify_one();
    }
}

/// Prints a line with a single write, because the other processes may be failing too.
pub(crate) fn print_error(line: &str) {
    let _ = stderr().write_all(format!("{line}\n").as_bytes());
}

/// Ignores SIGTTIN and SIGTTOU. When a background job uses the terminal, they stop all of its
/// processes, which would freeze the nodes.
///
/// The standard library has no safe way to ignore a signal, but an ignored signal stays ignored
/// across `exec`. The process therefore executes itself once more, through `sh`.
pub(crate) fn allow_running_in_background() -> anyhow::Result<()> {
    const DONE: &str = "SIXBELLS_EXAMPLE_IGNORES_TTY_SIGNALS";
    let has_terminal = stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal();
    if !has_terminal || env::var_os(DONE).is_some() {
        return Ok(());
    }

    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"trap '' TTIN TTOU; exec "$0" "$@""#]).env(DONE, "1");
    shell.arg(env::current_exe()?).args(env::args_os().skip(1));
    Err(shell.exec()).context("run /bin/sh")
}

/// Streams lines from stdin. Uses a thread, because a task blocked on stdin would prevent the
/// runtime from shutting down.
pub(crate) fn stdin_lines() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || {
        for line in stdin().lines() {
            match line {
                Ok(line) => {
                    if sender.blocking_send(line).is_err() {
                        return;
                    }
                }
                // Reads fail while the job is in the background, and work again after `fg`.
                Err(_) if stdin().is_terminal() => thread::sleep(Duration::from_millis(200)),
                Err(_) => return,
            }
        }
    });
    lines
}

/// Waits for SIGINT, SIGTERM or SIGHUP.
pub(crate) async fn shutdown_signal() -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    tokio::select! {
        biased;
        result = tokio::signal::ctrl_c() => result?,
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
    }
    Ok(())
}
