//! Tests that large commands wait for a slow `apply` in the log, and not in memory.

use std::{
    io,
    ops::Range,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::Bytes;
use sixbells::{
    Config, Environment,
    plant::set_apply_cost_hook,
    storage::{FlushCallback, LogId, LogState, LogStore, MemoryLog, Record, Vote},
};

use crate::support::{Cluster, Command, Ledger, eventually};

/// The limit depends on which method of the log openraft calls, so only a whole node can show it.
#[tokio::test(start_paused = true)]
async fn large_commands_behind_a_slow_apply_are_not_all_in_memory() {
    const COMMANDS: usize = 64;
    let mut cluster = Cluster::start(3, Config::default()).await;
    cluster.node(cluster.leader().await).transfer_leadership(1).await.unwrap();
    cluster.crash(3).await;
    for _ in 0..COMMANDS {
        cluster.node(1).handle().write(Command::Padding("x".repeat(64 << 10))).await.unwrap();
    }
    let last = cluster.status(1).applied;

    set_apply_cost_hook(Some(|node| Duration::from_millis(if node == 3 { 50 } else { 0 })));
    let log =
        Arc::new(CountingLog { log: cluster.storage[&3].log.clone(), payloads: Mutex::default() });
    let environment = Environment { log: log.clone(), ..cluster.environment(3) };
    let follower = cluster.builder::<Ledger>(3).start_on(environment).await.unwrap();
    let mut peak = 0;
    eventually("node 3 has applied the commands", || {
        // The change feed holds on to the commands that have been applied.
        let applied = follower.status().applied;
        peak = peak.max(log.records_in_memory_after(applied));
        applied >= last
    })
    .await;

    assert!((1..COMMANDS / 8).contains(&peak), "{peak} entries were in memory at once");
}

/// A log that counts the records that its readers still hold.
#[derive(Debug)]
struct CountingLog {
    log: MemoryLog,
    /// For each record that was read, a token that lives as long as its payload.
    payloads: Mutex<Vec<(LogId, Weak<()>)>>,
}

struct CountedPayload {
    bytes: Bytes,
    _token: Arc<()>,
}

impl AsRef<[u8]> for CountedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl CountingLog {
    fn records_in_memory_after(&self, applied: Option<LogId>) -> usize {
        let payloads = self.payloads.lock().unwrap();
        payloads
            .iter()
            .filter(|(id, token)| Some(*id) > applied && token.strong_count() > 0)
            .count()
    }

    fn track(&self, mut records: Vec<Record>) -> Vec<Record> {
        for Record { id, payload, .. } in &mut records {
            let token = Arc::new(());
            self.payloads.lock().unwrap().push((*id, Arc::downgrade(&token)));
            let counted = CountedPayload { bytes: payload.clone(), _token: token };
            *payload = Bytes::from_owner(counted);
        }
        records
    }
}

impl LogStore for CountingLog {
    fn state(&self) -> LogState {
        self.log.state()
    }

    fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Record>> {
        Ok(self.track(self.log.read(range, bytes_max)?))
    }

    fn read_recent(&self, range: Range<u64>, bytes_max: u64) -> Option<Vec<Record>> {
        Some(self.track(self.log.read_recent(range, bytes_max)?))
    }

    fn append(&self, records: Vec<Record>, done: FlushCallback) {
        self.log.append(records, done);
    }

    fn save_vote(&self, vote: Vote, done: FlushCallback) {
        self.log.save_vote(vote, done);
    }

    fn save_committed(&self, committed: LogId) {
        self.log.save_committed(committed);
    }

    fn truncate_after(&self, last: Option<LogId>, done: FlushCallback) {
        self.log.truncate_after(last, done);
    }

    fn purge(&self, upto: LogId, done: FlushCallback) {
        self.log.purge(upto, done);
    }
}
