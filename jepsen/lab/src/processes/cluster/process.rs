//! Spawns, signals and supervises one node process.
//!
//! An exit that the harness did not request is recorded in [`Deaths`], which fails the run.
//!
//! # Invariants
//!
//! - One supervisor task owns the child. Dropping the task kills the process.
//! - The child has its own process group. Otherwise, Ctrl-C on the harness would look like a node
//!   crash.
//! - The child's standard input is a pipe, and the node shuts down when the pipe closes, so no node
//!   outlives the harness.
//! - [`NodeProcess::kill`] and [`NodeProcess::shutdown`] return only after the process has been
//!   reaped.
//! - If a process exits just before a stop request arrives, the exit still counts as unexpected.

use std::{
    process::{ExitStatus, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use tokio::{
    process::{Child, Command},
    sync::{oneshot, watch},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::platform;

/// How long a node may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long SIGSTOP may take to stop a process.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(2);

/// An unexpected exit of a node, or a failure to shut down cleanly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Death {
    /// The node.
    pub node: u64,
    /// What happened, phrased to follow "node N".
    pub how: String,
}

/// The unexpected exits of a run, in order.
#[derive(Debug, Default)]
pub(crate) struct Deaths(watch::Sender<Vec<Death>>);

impl Deaths {
    fn record(&self, node: u64, how: String) {
        tracing::error!("node {node} {how}");
        self.0.send_modify(|deaths| deaths.push(Death { node, how }));
    }

    /// Returns the unexpected exits recorded so far.
    pub(crate) fn so_far(&self) -> Vec<Death> {
        self.0.borrow().clone()
    }

    /// Waits for the first unexpected exit.
    pub(crate) async fn first(&self) {
        let mut deaths = self.0.subscribe();
        if deaths.wait_for(|deaths| !deaths.is_empty()).await.is_err() {
            // Unreachable while `self` holds the sender. Returning would falsely report an exit.
            std::future::pending::<()>().await;
        }
    }
}

/// A running node process.
#[derive(Debug)]
pub(super) struct NodeProcess {
    pid: i32,
    stop_tx: Option<oneshot::Sender<StopRequest>>,
    supervisor: JoinHandle<()>,
    exit_allowed: Arc<AtomicBool>,
}

#[derive(Clone, Copy, Debug)]
enum StopRequest {
    Kill,
    Shutdown,
}

impl NodeProcess {
    /// Spawns `command` as the process of `node`.
    pub(super) fn spawn(
        node: u64,
        command: &mut Command,
        deaths: &Arc<Deaths>,
    ) -> anyhow::Result<Self> {
        platform::use_own_process_group(command.as_std_mut());
        let child = command.stdin(Stdio::piped()).kill_on_drop(true).spawn();
        let child = child.with_context(|| format!("cannot start node {node}"))?;
        let raw = child.id().and_then(|id| i32::try_from(id).ok());
        let pid = raw.with_context(|| format!("node {node} has no process ID"))?;
        tracing::info!(node, pid, "started");
        let (stop_tx, stop_rx) = oneshot::channel();
        let exit_allowed = Arc::new(AtomicBool::new(false));
        let supervisor =
            tokio::spawn(supervise(node, child, stop_rx, Arc::clone(deaths), exit_allowed.clone()));
        Ok(Self { pid, stop_tx: Some(stop_tx), supervisor, exit_allowed })
    }

    /// Allows the process to exit with any exit code, because its node is being removed from the
    /// cluster.
    pub(super) fn allow_exit(&self) {
        self.exit_allowed.store(true, Ordering::Relaxed);
    }

    /// Returns the process ID.
    pub(super) fn id(&self) -> i32 {
        self.pid
    }

    /// Whether the process has not been reaped yet.
    pub(super) fn is_running(&self) -> bool {
        !self.supervisor.is_finished()
    }

    /// Kills the process with SIGKILL.
    pub(super) async fn kill(mut self) {
        self.stop(StopRequest::Kill).await;
    }

    /// Requests a graceful shutdown, and kills the process if that times out.
    pub(super) async fn shutdown(mut self) {
        self.stop(StopRequest::Shutdown).await;
    }

    async fn stop(&mut self, request: StopRequest) {
        if let Some(stop_tx) = self.stop_tx.take() {
            // Sending fails if the process has already exited, which the supervisor has recorded.
            let _dead = stop_tx.send(request);
        }
        let _ended = (&mut self.supervisor).await;
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub(super) async fn pause(&self) -> anyhow::Result<()> {
        self.set_paused(true)?;
        let deadline = Instant::now() + PAUSE_TIMEOUT;
        while self.is_running() && !self.is_paused() {
            anyhow::ensure!(
                Instant::now() < deadline,
                "process {} did not stop after SIGSTOP",
                self.id()
            );
            sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }

    /// Sends SIGCONT.
    pub(super) fn resume(&self) -> anyhow::Result<()> {
        self.set_paused(false)
    }

    fn set_paused(&self, is_paused: bool) -> anyhow::Result<()> {
        // The PID cannot be reused until the supervisor reaps the process.
        platform::set_paused(self.pid, is_paused)
            .with_context(|| format!("cannot signal process {}", self.pid))
    }

    /// Whether `/proc` shows the process as stopped. Returns true if `/proc` is unavailable.
    fn is_paused(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.id()));
        // The state follows the command name, which is in parentheses and may contain any
        // character.
        stat.map_or(true, |stat| {
            stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['T', 't']))
        })
    }
}

/// Owns the child until it exits, executes a stop request, and records an unexpected exit.
async fn supervise(
    node: u64,
    mut child: Child,
    mut stop_rx: oneshot::Receiver<StopRequest>,
    deaths: Arc<Deaths>,
    exit_allowed: Arc<AtomicBool>,
) {
    let on_exit = |status: std::io::Result<ExitStatus>| {
        let exited = status.as_ref().is_ok_and(|status| status.code().is_some());
        if !(exited && exit_allowed.load(Ordering::Relaxed)) {
            deaths.record(node, describe_exit("unexpectedly", status));
        }
    };

    // Take the pipe out of `child`, because `wait` would close it and shut the node down.
    let stdin = child.stdin.take();
    let request = tokio::select! {
        biased;
        status = child.wait() => return on_exit(status),
        request = &mut stop_rx => request,
    };

    if let Ok(StopRequest::Shutdown) = request {
        drop(stdin);
        match timeout(SHUTDOWN_TIMEOUT, child.wait()).await {
            Ok(Ok(status)) if status.success() => return,
            Ok(status) => {
                return deaths.record(node, describe_exit("abnormally during shutdown", status));
            }
            Err(_elapsed) => {
                let message = format!("did not shut down within {} s", SHUTDOWN_TIMEOUT.as_secs());
                deaths.record(node, message);
            }
        }
    }

    // This fails if the process has already exited, which the status below reveals.
    let _ended = child.start_kill();
    let status = child.wait().await;
    let was_killed = status.as_ref().is_ok_and(|status| platform::was_killed(*status));
    if !was_killed {
        on_exit(status);
    }
}

fn describe_exit(when: &str, status: std::io::Result<ExitStatus>) -> String {
    match status {
        Ok(status) => match (status.code(), platform::exit_signal(status)) {
            (Some(code), _) => format!("terminated {when} with exit status {code}"),
            (None, Some(signal)) => format!("terminated {when} with signal {signal}"),
            (None, None) => format!("terminated {when}: {status}"),
        },
        Err(error) => format!("could not be monitored: {error}"),
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, deaths: &Arc<Deaths>) -> NodeProcess {
        NodeProcess::spawn(7, Command::new("sh").args(["-c", script]), deaths).unwrap()
    }

    fn exists(pid: i32) -> bool {
        std::path::Path::new(&format!("/proc/{pid}")).exists()
    }

    /// A test of real processes must notice every crash.
    #[tokio::test]
    async fn unexpected_exit_is_recorded() {
        let deaths = Arc::new(Deaths::default());
        let process = shell("exit 3", &deaths);
        timeout(Duration::from_mins(1), deaths.first()).await.unwrap();
        let how = "terminated unexpectedly with exit status 3".to_owned();
        assert_eq!(deaths.so_far(), [Death { node: 7, how }]);
        process.kill().await;
        assert_eq!(deaths.so_far().len(), 1);
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    async fn requested_exits_are_reaped_and_not_recorded() {
        let deaths = Arc::new(Deaths::default());
        let process = shell("sleep 60 & wait", &deaths);
        let pid = process.id();
        process.pause().await.unwrap();
        assert!(process.is_paused());
        process.kill().await;
        assert!(!exists(pid));
        // `cat` reads until its standard input closes.
        shell("cat > /dev/null", &deaths).shutdown().await;
        assert_eq!(deaths.so_far(), []);
        shell("cat > /dev/null; exit 4", &deaths).shutdown().await;
        let how = "terminated abnormally during shutdown with exit status 4".to_owned();
        assert_eq!(deaths.so_far(), [Death { node: 7, how }]);
    }
}
