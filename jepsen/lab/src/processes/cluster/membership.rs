//! Membership changes on a cluster of real processes.
//!
//! A "machine" is a slot with a fixed address, proxies and log file. Each new member on a machine
//! starts with an empty data directory and an ID that is 10 higher, so machine 2 runs node 2, then
//! node 12, then node 22.
//!
//! Admin operations are idempotent, so they are retried until they succeed or time out.

use std::{fs, sync::atomic::Ordering, time::Duration};

use anyhow::Context;
use sixbells::{AdminClient, Error};
use tokio::time::{Instant, sleep};

use super::Cluster;
use crate::processes::nemesis::{Change, Target};

/// The difference between successive node IDs on one machine. There are at most 9 machines.
const ID_STRIDE: u64 = 10;

/// The number of node IDs per machine. Every node starts with a route to each of them.
const IDS_MAX: u64 = 1_000;

/// The timeout for an admin operation, including retries. No other fault is active meanwhile.
const ADMIN_OP_TIMEOUT: Duration = Duration::from_mins(1);

/// Returns the machine that runs node `id`.
pub(crate) fn machine_of(id: u64) -> u64 {
    id % ID_STRIDE
}

/// Returns all node IDs that `machine` may use.
pub(crate) fn ids_on(machine: u64) -> impl Iterator<Item = u64> {
    (0..IDS_MAX).map(move |nth| machine + nth * ID_STRIDE)
}

impl Cluster {
    /// Transfers leadership to the node on `machine`, or takes that node down and deletes its data.
    pub(super) async fn start_membership_change(
        &self,
        machine: u64,
        change: Change,
    ) -> anyhow::Result<()> {
        let member = self.member(machine)?;
        let id = member.id.load(Ordering::Relaxed);
        match change {
            Change::Transfer => {
                let what = format!("transfer leadership to node {id}");
                return self
                    .retry_admin_op(
                        &what,
                        |admin| async move { admin.transfer_leadership(id).await },
                    )
                    .await;
            }
            Change::Remove => {
                if let Some(process) = &*member.process.lock().await {
                    process.allow_exit();
                }
                self.retry_admin_op(&format!("remove node {id}"), |admin| async move {
                    admin.remove(id).await
                })
                .await?;
            }
            Change::Replace => {}
        }

        if !self.deaths.so_far().is_empty() {
            // The run has already failed. Keep the data for debugging.
            return Ok(());
        }
        self.kill(machine).await?;
        fs::remove_dir_all(&member.dir)
            .with_context(|| format!("cannot remove {}", member.dir.display()))
    }

    /// Starts a new node on `machine`, if it has none, and makes that node a member.
    pub(super) async fn finish_membership_change(
        &self,
        machine: u64,
        change: Change,
    ) -> anyhow::Result<()> {
        let member = self.member(machine)?;
        if member.process.lock().await.is_some() {
            return Ok(());
        }
        let old = member.id.fetch_add(ID_STRIDE, Ordering::Relaxed);
        let new = old + ID_STRIDE;
        let address = member.address;
        anyhow::ensure!(
            new < IDS_MAX * ID_STRIDE,
            "a machine was replaced so often that it has used all {IDS_MAX} of its node IDs; \
             increase --nemesis-interval"
        );
        Target::start(self, machine).await?;
        let op = |admin: AdminClient| async move {
            match change {
                Change::Replace => admin.replace(old, new, address.to_string()).await,
                Change::Remove | Change::Transfer => admin.add(new, address.to_string()).await,
            }
        };
        self.retry_admin_op(&format!("add node {new}"), op).await
    }

    async fn retry_admin_op<F: Future<Output = Result<(), Error>>>(
        &self,
        what: &str,
        op: impl Fn(AdminClient) -> F,
    ) -> anyhow::Result<()> {
        let admin = self.admin_client()?;
        let started = Instant::now();
        while let Err(error) = op(admin.clone()).await {
            tracing::info!(%error, "failed to {what}; retrying");
            let limit = ADMIN_OP_TIMEOUT.as_secs();
            anyhow::ensure!(
                started.elapsed() < ADMIN_OP_TIMEOUT,
                "failed to {what} within {limit} s: {error}"
            );
            if !self.deaths.so_far().is_empty() {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }
}
