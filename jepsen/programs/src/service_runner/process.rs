//! Starts, pauses and kills the nodes of a network service, and runs the service file's commands.

use std::env;
use std::fs::{self, OpenOptions};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use sixbells_checker::command::BadArguments;

use super::procfs::{owns_socket, process_tree, socket_inode};
use crate::node::has_exited;
use crate::reaper::ReapGuard;

/// The number of trailing log lines to include in an error.
const LOG_TAIL_LINES: usize = 8;

/// How long a failing command is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// One node of a service. Dropping it kills the node's process group and descendants.
#[derive(Debug)]
pub(super) struct ServiceProcess {
    command: Vec<String>,
    working_dir: PathBuf,
    log: PathBuf,
    running: Option<Child>,
    reap_guard: Option<ReapGuard>,
    is_paused: bool,
}

impl ServiceProcess {
    pub(super) fn new(command: Vec<String>, working_dir: &Path, log: PathBuf) -> Self {
        Self {
            command,
            working_dir: working_dir.to_owned(),
            log,
            running: None,
            reap_guard: None,
            is_paused: false,
        }
    }

    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let log = log.with_context(|| self.log.display().to_string())?;
        let mut command = build_command(&self.command, &self.working_dir);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        self.running = Some(command.spawn().map_err(|error| spawn_error(&self.command, &error))?);
        self.reap_guard = self.running.as_ref().map(ReapGuard::new);
        Ok(())
    }

    /// Returns the process ID, which is also the process group ID, or 0 if the node is not running.
    pub(super) fn pid(&self) -> u32 {
        self.running.as_ref().map_or(0, Child::id)
    }

    /// Whether a process other than this node and its descendants is known to listen on `port`.
    pub(super) fn has_foreign_listener(&self, port: u16) -> bool {
        socket_inode(port, 0).is_some_and(|inode| !owns_socket(self.pid(), inode))
    }

    /// Checks that the node has not exited on its own.
    ///
    /// # Errors
    /// Fails if it has, after killing its process group and reaping it.
    pub(super) fn check_alive(&mut self) -> anyhow::Result<()> {
        if !self.running.as_ref().map_or(Ok(false), has_exited)? {
            return Ok(());
        }
        // Signal before reaping, because the ID may be reused afterwards.
        self.signal(Signal::KILL);
        let Some(mut child) = self.running.take() else { return Ok(()) };
        self.reap_guard = None;
        let status = child.wait()?;
        bail!("{} exited unexpectedly with {status}{}", self.name(), self.log_tail())
    }

    /// Returns the node's name, such as `n1`, from the name of its log file.
    pub(super) fn name(&self) -> String {
        self.log.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Formats the tail of the node's log as a suffix for an error message.
    pub(super) fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("; ");
        if tail.is_empty() { tail } else { format!("; last log lines: {tail}") }
    }

    pub(super) fn pause(&mut self) {
        self.signal(Signal::STOP);
        self.is_paused = true;
    }

    pub(super) fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.reap_guard = None;
        if let Some(mut child) = self.running.take() {
            // This returns promptly after SIGKILL.
            let _status = child.wait();
        }
        self.is_paused = false;
    }

    /// Resumes the node if it is paused, or restarts it if it was killed.
    pub(super) fn heal(&mut self) -> anyhow::Result<()> {
        if self.is_paused {
            self.signal(Signal::CONT);
            self.is_paused = false;
        }
        if self.running.is_none() { self.start() } else { Ok(()) }
    }

    fn signal(&self, signal: Signal) {
        let Some(child) = &self.running else { return };
        let to_pid = |process: u32| i32::try_from(process).ok().and_then(Pid::from_raw);
        // Also signal each descendant, because some services leave their process group.
        let tree = process_tree(child.id());
        if let Some(group) = to_pid(child.id()) {
            // Ignore errors for processes that have already exited.
            let _ignored = kill_process_group(group, signal);
        }
        for process in tree.into_iter().filter_map(to_pid) {
            let _ignored = kill_process(process, signal);
        }
    }
}

impl Drop for ServiceProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs a command to completion, and retries it for up to [`RETRY_TIMEOUT`] if it fails.
pub(super) fn run_with_retries(command: &[String], working_dir: &Path) -> anyhow::Result<()> {
    let started = Instant::now();
    let output = loop {
        let output = build_command(command, working_dir)
            .output()
            .map_err(|error| spawn_error(command, &error))?;
        // The command may fail because a restarted node is not listening yet.
        if output.status.success() || started.elapsed() > RETRY_TIMEOUT {
            break output;
        }
        sleep(Duration::from_millis(100));
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(
        output.status.success(),
        "`{}` failed with {}: {stderr}",
        command.join(" "),
        output.status
    );
    Ok(())
}

/// Builds a command that runs in `working_dir`, and bypasses the environment's HTTP proxy for
/// loopback addresses. That proxy cannot reach the nodes, but a start script may need it.
pub(super) fn build_command(command: &[String], working_dir: &Path) -> Command {
    let (program, arguments) =
        command.split_first().map_or(("", [].as_slice()), |(first, rest)| (first, rest));
    let mut command = Command::new(program);
    command.args(arguments).current_dir(working_dir);

    // Programs disagree on which spelling takes precedence.
    for names in [["no_proxy", "NO_PROXY"], ["NO_PROXY", "no_proxy"]] {
        let inherited = names.iter().flat_map(env::var).find(|hosts| !hosts.is_empty());
        command.env(names[0], with_loopback(inherited.as_deref()));
    }
    command
}

/// Adds the loopback addresses to the value of `no_proxy`.
fn with_loopback(hosts: Option<&str>) -> String {
    const LOOPBACK: &str = "localhost,127.0.0.1";
    match hosts {
        None => LOOPBACK.to_owned(),
        // curl and Python recognize the wildcard only if it stands alone.
        Some("*") => "*".to_owned(),
        Some(hosts) => format!("{hosts},{LOOPBACK}"),
    }
}

fn spawn_error(command: &[String], error: &std::io::Error) -> anyhow::Error {
    let program = command.first().map_or("", String::as_str);
    match error.kind() {
        std::io::ErrorKind::NotFound => {
            BadArguments(format!("`{program}` is not installed")).into()
        }
        _ => BadArguments(format!("cannot start `{program}`: {error}")).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reaped node's ID must be cleared, or dropping it could signal an unrelated process.
    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn exited_node_leaves_no_pid_or_children() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        let command = ["/bin/sh", "-c", "sleep 90 & echo $!; exit 3"].map(str::to_owned);
        let mut node = ServiceProcess::new(command.to_vec(), folder.path(), log.clone());
        node.start().unwrap();
        let started = Instant::now();
        let pause = || {
            assert!(started.elapsed() < Duration::from_mins(1), "timed out");
            sleep(Duration::from_millis(1));
        };
        let error = loop {
            match node.check_alive() {
                Ok(()) => pause(),
                Err(error) => break error.to_string(),
            }
        };
        assert!(error.contains("exit status: 3"), "{error}");
        assert_eq!(node.pid(), 0);
        let stat = format!("/proc/{}/stat", fs::read_to_string(log).unwrap().trim());
        while fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z ")) {
            pause();
        }
    }
}
