//! Signals and process groups, which differ between Unix and Windows.

pub(crate) use self::os::*;

#[cfg(unix)]
mod os {
    use std::{
        io,
        os::unix::process::{CommandExt, ExitStatusExt},
        process::{Command, ExitStatus},
    };

    use rustix::{
        io::Errno,
        process::{Pid, Signal, kill_process},
    };
    pub(crate) use sixbells_test::command::{Options as TestArgs, test as test_program};
    use tokio::signal::unix::{SignalKind, signal};

    /// Keeps the terminal's Ctrl-C from the process.
    pub(crate) fn use_own_process_group(command: &mut Command) {
        command.process_group(0);
    }

    pub(crate) fn set_paused(pid: i32, is_paused: bool) -> io::Result<()> {
        let pid = Pid::from_raw(pid).ok_or(Errno::INVAL)?;
        match kill_process(pid, if is_paused { Signal::STOP } else { Signal::CONT }) {
            // ESRCH only means that the process has just exited.
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn exit_signal(status: ExitStatus) -> Option<i32> {
        status.signal()
    }

    pub(crate) fn was_killed(status: ExitStatus) -> bool {
        status.signal() == Some(Signal::KILL.as_raw())
    }

    /// Returns a future that resolves on SIGINT, SIGTERM or SIGHUP.
    pub(crate) fn shutdown_signal() -> anyhow::Result<impl Future<Output = ()>> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        Ok(async move {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv() => {}
            }
        })
    }
}

#[cfg(windows)]
mod os {
    use std::{
        io,
        os::windows::process::CommandExt,
        process::{Command, ExitStatus},
    };

    /// Test another program. Requires Linux or macOS.
    #[derive(Debug, clap::Args)]
    pub(crate) struct TestArgs {
        #[arg(allow_hyphen_values = true)]
        arguments: Vec<String>,
    }

    pub(crate) fn test_program<T>(_: &TestArgs) -> anyhow::Result<T> {
        anyhow::bail!("testing another program requires Linux or macOS; try WSL 2")
    }

    pub(crate) fn use_own_process_group(command: &mut Command) {
        const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
        command.creation_flags(CREATE_NEW_PROCESS_GROUP);
    }

    pub(crate) fn set_paused(_: i32, is_paused: bool) -> io::Result<()> {
        if is_paused {
            return Err(io::Error::other("the pause fault requires Linux or macOS; try WSL 2"));
        }
        Ok(())
    }

    pub(crate) fn exit_signal(_: ExitStatus) -> Option<i32> {
        None
    }

    pub(crate) fn was_killed(status: ExitStatus) -> bool {
        status.code() == Some(1)
    }

    /// Catches Ctrl-C from now on, and completes at the first one.
    pub(crate) fn shutdown_signal() -> anyhow::Result<impl Future<Output = ()>> {
        let mut interrupt = tokio::signal::windows::ctrl_c()?;
        Ok(async move { interrupt.recv().await.unwrap_or_default() })
    }
}
