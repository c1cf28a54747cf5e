//! A running node, without its user's types.
//!
//! Owns [`Running`], for a node in either mode, and [`Held`]: what must be gone before the data directory of a node in strong
//! mode is free again.
//!
//! Invariant: when `shutdown` returns, the data directory and the port are free.
//!
//! Does not: start anything (`setup`), or carry anything out itself (`strong`).

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    admin::{self, Bound, Shown},
    error::{Error, StartError},
    handle::Engine,
    health::Health,
    leadership::{Beginning, Leadership, Tenure},
    metric,
    payload::Payload,
    runtime::{Instant, Runtime, Threads},
    serve::rpc::Admin,
    status::Status,
    storage::{Backup, Disk, LogStore},
    strong::{Strong, backup::Progress, metrics},
    trace::Trace,
    transport::{BoxFuture, audit},
    why::Why,
};

/// The last handles of what must be gone before the data directory is free again. (Weak ones would
/// not do: their count reaches 0 before the log is closed.)
pub(crate) struct Held(Mutex<Option<Stored>>);

type Stored = (Arc<dyn LogStore>, Arc<dyn Disk>);

impl Held {
    pub(crate) fn new(log: Arc<dyn LogStore>, disk: Arc<dyn Disk>) -> Self {
        Self(Mutex::new(Some((log, disk))))
    }

    /// Waits until no other task holds the log and the disk, and closes them.
    pub(crate) async fn release<R: Runtime>(&self) {
        let Some((log, disk)) = self.0.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return;
        };
        // openraft's tasks let go of the log and the disk a moment after it has stopped.
        let deadline = R::Instant::now() + Duration::from_secs(5);
        while Arc::strong_count(&log) + Arc::strong_count(&disk) > 2 && R::Instant::now() < deadline
        {
            R::sleep(Duration::from_millis(1)).await;
        }
        if Arc::strong_count(&log) + Arc::strong_count(&disk) > 2 {
            tracing::warn!(
                "something still uses the data directory, which stays locked until it ends"
            );
        }
        if R::blocking(move || drop((log, disk))).await.is_err() {
            tracing::warn!("the log did not end well");
        }
    }
}

/// What ends when its node is dropped.
pub(crate) trait Close: Send + Sync + 'static {
    fn close(&self);
}

/// What a [`Node`] does with its engine beside reading and writing, without the runtime's type.
pub(crate) trait Control: Engine + Close {
    fn order(&self, order: Admin) -> BoxFuture<'_, Result<(), Error>>;
    fn snapshot(&self) -> BoxFuture<'_, Result<(), Error>>;
    fn backup<'a>(
        &'a self,
        path: PathBuf,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Backup, Error>>;
    fn status(&self) -> Status;
    fn alive(&self) -> Health;
    fn ready(&self) -> Health;
    fn metrics(&self) -> String;
    fn why(&self) -> BoxFuture<'_, Why>;
    fn trace(&self, request: u128) -> BoxFuture<'_, Trace>;
    fn stopped(&self) -> BoxFuture<'_, String>;
    fn until_leading(&self) -> BoxFuture<'_, Option<Beginning>>;
    fn until_deposed(&self, term: u64) -> BoxFuture<'_, ()>;
    fn leadership_after(&self, last: Option<Leadership>) -> BoxFuture<'_, Option<Leadership>>;
    fn write_as_leader<'a>(
        &'a self,
        tenure: &'a Tenure,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>>;
    fn shutdown<'a>(&'a self, held: &'a Held) -> BoxFuture<'a, ()>;
}

impl<R: Runtime> Close for Strong<R> {
    fn close(&self) {
        self.close();
    }
}

impl<R: Runtime> Control for Strong<R> {
    fn order(&self, order: Admin) -> BoxFuture<'_, Result<(), Error>> {
        let deadline = R::Instant::now() + self.config.snapshot_timeout;
        Box::pin(async move {
            let what = order.in_words();
            let done = self.order(order, deadline).await;
            what.inspect(|what| audit::own(what, &done));
            done
        })
    }

    fn snapshot(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.snapshot())
    }

    fn backup<'a>(
        &'a self,
        path: PathBuf,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Backup, Error>> {
        Box::pin(async move {
            let what = format!("write a backup to {path:?}");
            let done = self.backup(path, progress).await;
            audit::own(&what, &done);
            done
        })
    }

    fn status(&self) -> Status {
        self.status()
    }

    fn alive(&self) -> Health {
        self.alive()
    }

    fn ready(&self) -> Health {
        self.ready()
    }

    fn metrics(&self) -> String {
        self.metrics()
    }

    fn why(&self) -> BoxFuture<'_, Why> {
        Box::pin(self.why())
    }

    fn trace(&self, request: u128) -> BoxFuture<'_, Trace> {
        Box::pin(self.trace(request))
    }

    fn stopped(&self) -> BoxFuture<'_, String> {
        Box::pin(async move {
            let stopped = metrics::stopped::<R>(self.raft.metrics()).await;
            if !self.is_closed() {
                // The process may end when this returns.
                self.say_last_words().await;
            }
            self.state.fault().unwrap_or(stopped)
        })
    }

    fn until_leading(&self) -> BoxFuture<'_, Option<Beginning>> {
        Box::pin(self.until_leading())
    }

    fn until_deposed(&self, term: u64) -> BoxFuture<'_, ()> {
        Box::pin(self.until_deposed(term))
    }

    fn leadership_after(&self, last: Option<Leadership>) -> BoxFuture<'_, Option<Leadership>> {
        Box::pin(self.leadership_after(last))
    }

    fn write_as_leader<'a>(
        &'a self,
        tenure: &'a Tenure,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(self.write_as_leader(tenure, command))
    }

    fn shutdown<'a>(&'a self, held: &'a Held) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.leave().await;
            self.save_tables().await;
            self.stop().await;
            held.release::<R>().await;
        })
    }
}

/// A node as HTTP shows it. It may have ended.
pub(crate) struct Seen<C: ?Sized>(pub(crate) Weak<C>);

impl Shown for Seen<dyn Control> {
    fn alive(&self) -> Health {
        self.0.upgrade().map_or_else(ended, |node| node.alive())
    }

    fn ready(&self) -> Health {
        self.0.upgrade().map_or_else(ended, |node| node.ready())
    }

    fn metrics(&self) -> String {
        self.0.upgrade().map_or_else(metric::render, |node| node.metrics())
    }

    fn status(&self) -> String {
        self.0.upgrade().map_or_else(|| "null".into(), |node| admin::json(&node.status()))
    }

    fn members(&self) -> Vec<String> {
        let Some(node) = self.0.upgrade() else { return Vec::new() };
        let status = node.status();
        status.voters.into_values().chain(status.learners.into_values()).map(|m| m.addr).collect()
    }

    fn why(&self) -> BoxFuture<'_, Option<Why>> {
        Box::pin(async move { Some(self.0.upgrade()?.why().await) })
    }

    fn trace(&self, request: u128) -> BoxFuture<'_, Option<Trace>> {
        Box::pin(async move { Some(self.0.upgrade()?.trace(request).await) })
    }
}

fn ended() -> Health {
    Health::default().check("node", Some("it was shut down".into()))
}

/// A node without its types. Dropped, it serves nothing any more.
pub(crate) struct Running<C: Close + ?Sized = dyn Control, H = Held> {
    pub(crate) control: Arc<C>,
    /// What is let go when it is shut down.
    pub(super) held: H,
    /// The node's own threads. `None` if it was started in the caller's environment, and on the caller's runtime.
    threads: Option<Threads>,
    /// What serves HTTP.
    admin: Option<Threads>,
}

impl<C: Close + ?Sized, H> Running<C, H> {
    pub(crate) fn new(control: Arc<C>, held: H) -> Self {
        Self { control, held, threads: None, admin: None }
    }

    /// Serves the node's admin page at `bound`, if there is such an address.
    pub(crate) async fn shown(mut self, bound: Option<Bound>) -> Result<Self, StartError>
    where
        Seen<C>: Shown,
    {
        if let Some(bound) = bound {
            let node = Arc::new(Seen(Arc::downgrade(&self.control)));
            self.admin = Some(admin::serve(bound, node).await?);
        }
        Ok(self)
    }

    /// Hands the node the threads that it runs on. They end when it is dropped.
    pub(crate) fn on(mut self, threads: Threads) -> Self {
        self.threads = Some(threads);
        self
    }
}

impl<C: Close + ?Sized, H> Drop for Running<C, H> {
    fn drop(&mut self) {
        self.control.close();
    }
}
