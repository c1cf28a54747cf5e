//! Signals, which differ between Unix and Windows.

pub(crate) use self::os::*;

#[cfg(unix)]
mod os {
    use std::{
        env,
        io::{IsTerminal, stderr, stdin, stdout},
        os::unix::process::CommandExt,
        process::Command,
    };

    use anyhow::Context;
    use tokio::signal::unix::{SignalKind, signal};

    pub(crate) const KILL_COMMAND: &str = "kill -9";

    /// Ignores SIGTTIN and SIGTTOU. When a background job uses the terminal, they stop all of its
    /// processes, which would freeze the nodes.
    ///
    /// The standard library has no safe way to ignore a signal, but an ignored signal stays ignored
    /// across `exec`. The process therefore executes itself once more, through `sh`.
    pub(crate) fn allow_running_in_background() -> anyhow::Result<()> {
        const DONE: &str = "SIXBELLS_EXAMPLE_IGNORES_TTY_SIGNALS";
        let has_terminal =
            stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal();
        if !has_terminal || env::var_os(DONE).is_some() {
            return Ok(());
        }

        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", r#"trap '' TTIN TTOU; exec "$0" "$@""#]).env(DONE, "1");
        shell.arg(env::current_exe()?).args(env::args_os().skip(1));
        Err(shell.exec()).context("run /bin/sh")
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
}

#[cfg(windows)]
mod os {
    pub(crate) const KILL_COMMAND: &str = "taskkill /F /PID";

    /// Windows does not stop a background job that uses the terminal.
    pub(crate) fn allow_running_in_background() -> anyhow::Result<()> {
        Ok(())
    }

    pub(crate) async fn shutdown_signal() -> anyhow::Result<()> {
        Ok(tokio::signal::ctrl_c().await?)
    }
}
