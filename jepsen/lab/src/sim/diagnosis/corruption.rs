//! Diagnosis cases in which a running member discovers a corrupt snapshot or table.
//!
//! Corruption that is detected at startup prevents the node from starting. The regular simulation
//! covers that.

use sixbells_jepsen::internal::{
    Host, invariants::liveness::eventually, machine::instrumented::Question, world,
};

use super::{DiagnosisCase, DiagnosisRun};
use crate::machine::{Command, Query};

/// The page size of the tables file.
const PAGE_BYTES: usize = 4_096;

/// The row value, which is also the length of the row's padding. No other data in the file contains
/// such a run of dashes, so it locates the rows.
const PADDING_BYTES: u8 = 200;

impl DiagnosisRun {
    /// Flips a bit in the leader's snapshot, after making `follower` lag so far that it needs it.
    pub(super) async fn corrupt_snapshot(
        &self,
        leader: Host,
        follower: Host,
    ) -> Result<(), String> {
        self.make_leader(leader).await?;
        self.cluster.kill(follower, world::now());
        for _ in 0..20 {
            eventually("no write succeeds", async || self.write_noop(leader).await).await?;
        }
        self.take_snapshot(leader).await?;
        let has_purged = async || self.cluster.status(leader)?.purged.map(drop);
        eventually("the leader has not purged its log", has_purged).await?;
        let disk = self.cluster.disk(leader).ok_or("the node has no disk")?;
        disk.corrupt_snapshot().ok_or("the leader has no snapshot")?;
        self.cluster.start(follower).await;
        Ok(())
    }

    /// Corrupts the table rows on the disk of `node`, then queries them.
    pub(super) async fn corrupt_table(&self, node: Host) -> Result<(), String> {
        let cluster = &self.cluster;
        let put = Command::Put { key: 0, count: 100, value: PADDING_BYTES.into() };
        eventually("the rows have not been written", async || {
            self.write_command(node, put.clone()).await
        })
        .await?;

        // A linearizable read ensures that this member has applied the rows.
        let read = async || {
            let all = Question::Machine(Query::Rows(0));
            cluster.ask(node, |node| async move { node.handle().read(all).await }).await?.ok()
        };
        eventually("the rows cannot be read", read).await?;
        self.take_snapshot(node).await?;

        // Restart the node, because it would otherwise read the pages from its cache.
        cluster.shut_down(node, world::now()).await;
        let corrupt =
            if self.case == DiagnosisCase::DamagedPage { corrupt_page } else { corrupt_row };
        let disk = cluster.disk(node).ok_or("the node has no disk")?;
        let corrupted =
            disk.corrupt_tables(|file| file.chunks_mut(PAGE_BYTES).filter_map(corrupt).count());
        corrupted.filter(|pages| *pages > 0).ok_or("there are no rows on disk to corrupt")?;

        cluster.start(node).await;
        if !cluster.is_up(node) {
            return Err("the corruption prevented the node from starting".into());
        }

        let all = Question::Machine(Query::Rows(0));
        match cluster.ask(node, |node| async move { node.handle().read_local(all).await }).await {
            Some(Ok(_)) => Err("a query read the corrupt rows without an error".into()),
            _ => Ok(()),
        }
    }

    async fn take_snapshot(&self, node: Host) -> Result<(), String> {
        eventually("no snapshot has been written", async || {
            self.cluster.ask(node, |node| async move { node.snapshot().await }).await?.ok()
        })
        .await
    }
}

/// Returns the offset of the first row's padding in `page`.
fn find_row(page: &[u8]) -> Option<usize> {
    let dashes = [b'-'; PADDING_BYTES as usize];
    page.windows(dashes.len()).position(|bytes| bytes == dashes)
}

/// Changes a byte of a row, if this page has one.
fn corrupt_row(page: &mut [u8]) -> Option<()> {
    *page.get_mut(find_row(page)?)? = b'+';
    Some(())
}

/// Overwrites the entry offsets that follow the page header, if the page contains rows.
fn corrupt_page(page: &mut [u8]) -> Option<()> {
    find_row(page)?;
    page.get_mut(4..64)?.fill(0xff);
    Some(())
}
