//! The type-erased running node and its shutdown logic, shared by both modes.
//!
//! Shutdown releases the data directory and port, unless the disk stalls or 20 s pass. Only the
//! node's own threads wait for a stalled disk, so it blocks neither `shutdown` nor process exit.
//! The sibling modules `strong` and `eventual` implement [`NodeControl`].

use std::{
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, OnceLock, Weak},
    thread::park_timeout,
    time::Duration,
};

use futures_util::future::{Either, select};

use crate::{
    error::{CodedError, Error, StartError, stop_reason::StopReason},
    handle::backend::Backend,
    node::{
        admin::{self, AdminListener, AdminServer, AdminSource},
        executor::NodeRuntime,
    },
    runtime::{BoxFuture, Runtime, Stopwatch, TokioRuntime, spawner::NodeSpawner},
    status::health::DISK_STALL_TIMEOUT,
    storage::Backup,
    transport::{audit, rpc::AdminRequest, transfer::backup::Progress},
    why::Why,
};

/// How long a timed-out shutdown waits for the `tracing` subscriber to write its warning.
const WARNING_TIMEOUT: Duration = Duration::from_millis(250);

/// How often shutdown checks for a stalled disk.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// 850 polls take about 17 s, which keeps shutdown under 20 s. That is well within the 30 s after
/// which Kubernetes kills a process by default.
const SHUTDOWN_POLLS_MAX: u32 = 850;

/// 50 polls give the requests in flight about a second to finish before a shutdown.
const DRAIN_POLLS_MAX: u32 = 50;

/// Node operations common to both modes, with the runtime type erased.
pub(crate) trait NodeControl: Backend + AdminSource {
    fn spawner(&self) -> &NodeSpawner;
    fn execute_admin(&self, op: AdminRequest) -> BoxFuture<'_, Result<(), Error>>;
    fn backup<'a>(
        &'a self,
        path: PathBuf,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Backup, Error>>;

    /// Waits until the node has stopped, and returns the reason.
    fn stopped(&self) -> BoxFuture<'_, String>;
    /// Returns the fault that has stopped the node, if any. Call this only before a shutdown,
    /// because a node that was shut down reports a fault too.
    fn fault(&self) -> Option<CodedError>;

    /// Whether any write or read is in flight.
    fn is_busy(&self) -> bool;

    /// How long shutdown has been blocked on log I/O.
    fn shutdown_stall_time(&self) -> Duration;

    /// Stops serving immediately.
    fn close(&self);
}

/// A type-erased node. Dropping it stops it from serving requests. `C` is the mode's control trait,
/// and `H` holds its storage handles.
pub(crate) struct RunningNode<C: NodeControl + ?Sized, H> {
    pub(crate) control: Arc<C>,
    /// Resources to release at shutdown.
    pub(super) storage: H,
    /// The node's own threads, or `None` if it runs on the caller's runtime.
    threads: Option<NodeRuntime>,
    /// The admin HTTP server, until shutdown. The lock also makes a second call to `shutdown` wait
    /// for the first.
    admin_server: tokio::sync::Mutex<Option<AdminServer>>,
    /// Set when the first shutdown starts, to the fault that preceded it.
    fault_before_shutdown: OnceLock<Option<CodedError>>,
}

impl<C: NodeControl + ?Sized + 'static, H> RunningNode<C, H> {
    pub(crate) fn new(control: Arc<C>, storage: H) -> Self {
        Self {
            control,
            storage,
            threads: None,
            admin_server: tokio::sync::Mutex::default(),
            fault_before_shutdown: OnceLock::new(),
        }
    }

    /// Takes ownership of the node's threads, and starts the admin server if one is configured. The
    /// threads exit when the node is dropped.
    pub(crate) async fn with_threads_and_admin_server(
        mut self,
        threads: NodeRuntime,
        admin_server: Option<(AdminListener, Weak<dyn AdminSource>)>,
    ) -> Result<Self, StartError> {
        self.threads = Some(threads);
        if let Some((listener, node)) = admin_server {
            *self.admin_server.get_mut() = Some(admin::serve(listener, node).await?);
        }
        Ok(self)
    }

    /// Waits for `signal` or for the node to stop, briefly lets requests in flight finish, and then
    /// runs `shutdown`. Returns the fault that preceded the shutdown, if any.
    pub(super) async fn run_until(
        &self,
        signal: impl Future,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), StopReason> {
        // Drop `signal` before draining, because it may own requests that would never finish.
        select(self.control.stopped(), pin!(signal)).await;
        for _ in 0..DRAIN_POLLS_MAX {
            if !self.control.is_busy() {
                break;
            }
            self.control.sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
        shutdown.await;
        match self.fault_before_shutdown.get() {
            Some(Some(fault)) => Err(StopReason(fault.clone())),
            _ => Ok(()),
        }
    }

    /// Stops the node by running `work`, and then stops the admin server.
    pub(super) async fn shut_down(&self, work: BoxFuture<'static, ()>) {
        self.fault_before_shutdown.get_or_init(|| self.control.fault());

        // The future of an earlier call may hold the lock although nobody polls it.
        let mut lock = pin!(self.admin_server.lock());
        let mut polls = 0;
        let mut admin_server = loop {
            match select(&mut lock, self.shutdown_tick()).await {
                Either::Left((admin_server, _)) => break admin_server,
                Either::Right(_) if polls == SHUTDOWN_POLLS_MAX => return self.control.close(),
                Either::Right(_) => polls += 1,
            }
        };

        self.stop_node(work).await;
        if let Some(server) = admin_server.take() {
            server.close().await;
        }
    }

    fn shutdown_tick(&self) -> BoxFuture<'_, ()> {
        match &self.threads {
            Some(_) => real_sleep(SHUTDOWN_POLL_INTERVAL),
            None => self.control.sleep(SHUTDOWN_POLL_INTERVAL),
        }
    }

    /// Runs the shutdown future `work` until it completes, times out or stalls on the disk.
    async fn stop_node(&self, work: BoxFuture<'static, ()>) {
        // Avoid the caller's runtime, which would wait for blocked threads at process exit.
        let mut work = match &self.threads {
            Some(threads) => threads.spawn(work),
            None => work,
        };

        let started = Stopwatch::start();
        let timeout = SHUTDOWN_POLL_INTERVAL * SHUTDOWN_POLLS_MAX;
        for _ in 0..SHUTDOWN_POLLS_MAX {
            // On a busy machine, each poll takes longer than its interval, so counting polls is not
            // enough to bound the time.
            if self.threads.is_some() && started.elapsed_secs() >= timeout.as_secs_f64() {
                break;
            }
            if let Either::Left(_) = select(&mut work, self.shutdown_tick()).await {
                return;
            }
            if self.control.shutdown_stall_time() >= DISK_STALL_TIMEOUT {
                break;
            }
        }

        self.control.close();
        match &self.threads {
            // Warn from another thread, because the `tracing` subscriber may be what is blocked.
            Some(threads) => drop(
                select(threads.spawn_log(warn_shutdown_timed_out), real_sleep(WARNING_TIMEOUT))
                    .await,
            ),
            None => warn_shutdown_timed_out(),
        }
    }

    /// Executes an admin operation for the local application, and records it in the audit log.
    pub(super) async fn execute_admin(&self, op: AdminRequest) -> Result<(), Error> {
        let description = op.audit_description();
        // The operation takes node-wide locks, and may spawn tasks that must outlive the caller.
        let control = self.control.clone();
        let result = self.control.spawner().run(async move { control.execute_admin(op).await });
        let result = result.await.unwrap_or_else(|_closed| Err(Error::shut_down()));
        description.inspect(|description| self.audit(description, &result));
        result.map_err(|error| self.control.annotate_if_stopped(error))
    }

    /// Diagnoses the cluster on the node's runtime, because concurrent callers share the result.
    pub(super) async fn diagnose(&self) -> Why {
        let control = self.control.clone();
        match self.control.spawner().run(async move { control.diagnose().await }).await {
            Ok(why) => why,
            Err(_closed) => self.control.diagnose().await,
        }
    }

    /// Writes a backup, and records it in the audit log.
    pub(super) async fn backup(
        &self,
        path: &Path,
        progress: Progress<'_>,
    ) -> Result<Backup, Error> {
        let result = self.control.backup(path.to_owned(), progress).await;
        self.audit(&format!("write a backup to {path:?}"), &result);
        result.map_err(|error| self.control.annotate_if_stopped(error))
    }

    fn audit<T>(&self, description: &str, result: &Result<T, Error>) {
        let span = self.control.spawner().shard.within_current();
        span.in_scope(|| audit::log_local_op(description, result));
    }
}

impl<C: NodeControl + ?Sized, H> Drop for RunningNode<C, H> {
    fn drop(&mut self) {
        self.control.close();
    }
}

/// Sleeps in real time, because a test may have paused the caller's clock.
fn real_sleep(time: Duration) -> BoxFuture<'static, ()> {
    Box::pin(async move { drop(TokioRuntime::blocking(move || park_timeout(time)).await) })
}

fn warn_shutdown_timed_out() {
    tracing::warn!(
        "shutdown timed out waiting for a stalled disk or slow application code. No \
         acknowledged write is lost. The data directory stays locked until the pending work \
         finishes or the process exits"
    );
}
