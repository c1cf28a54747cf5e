//! An audit trail that misses nothing: `cargo run --example outbox`.
//!
//! The change feed has only commands, and drops them if its consumer falls behind. An *outbox* is
//! part of the state instead. Commands and timers append events to it, and a leader task copies them
//! to a file, and then removes them. Three things make that safe:
//!
//! - The outbox is a [`Table`], so a backlog takes disk space instead of memory.
//! - It has a limit. If the export stops for long, new work is refused, and no event is dropped.
//! - Events are numbered, and the file skips those that it has. A new leader may export them again.
//!
//! The file stands for storage that every node can reach. With a database, insert the events under
//! their numbers, and ignore conflicts.

#![expect(clippy::disallowed_methods, reason = "an application uses the real clock and runtime")]

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{Read, Seek, SeekFrom, Write},
    path::Path,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{At, Lead, Node, Table, Time};

/// The most events that may wait for their export.
const OUTBOX_MAX: usize = if cfg!(test) { 50 } else { 1_000_000 };

/// The most events in one export.
const BATCH_MAX: usize = 1_000;

const NAME_BYTES_MAX: usize = 256;

/// Enough of the file's end to hold a whole line and an incomplete one.
const TAIL_BYTES: u64 = 16 << 10;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Leases {
    ends: BTreeMap<String, Time>,
    outbox: Table<u64, Event>,
    last_number: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Event {
    /// Increases from one event to the next, with gaps.
    number: u64,
    time: Time,
    /// The name in the client's certificate. A timer has none.
    caller: Option<String>,
    lease: String,
    action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Action {
    Granted,
    Released,
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Denied {
    NameTooLong,
    Held,
    OutboxFull,
}

#[sixbells::state_machine]
impl Leases {
    pub fn grant(&mut self, lease: &str, seconds: u16, at: &At) -> Result<(), Denied> {
        if lease.len() > NAME_BYTES_MAX {
            return Err(Denied::NameTooLong);
        }
        if self.ends.contains_key(lease) {
            return Err(Denied::Held);
        }
        // A timer cannot be refused, so each lease reserves room for the event of its end.
        if self.outbox.len() + self.ends.len() + 2 > OUTBOX_MAX {
            return Err(Denied::OutboxFull);
        }

        self.ends.insert(lease.to_owned(), at.time() + Duration::from_secs(seconds.into()));
        self.record(lease.to_owned(), Action::Granted, at);
        Ok(())
    }

    pub fn release(&mut self, lease: &str, at: &At) {
        if self.ends.remove(lease).is_some() {
            self.record(lease.to_owned(), Action::Released, at);
        }
    }

    /// Whether every lease has ended, and every event has been exported.
    pub fn is_settled(&self) -> bool {
        self.ends.is_empty() && self.outbox.is_empty()
    }

    pub fn oldest_event(&self) -> Option<u64> {
        self.outbox.keys().next()
    }

    pub fn unexported(&self) -> Vec<Event> {
        self.outbox.values().take(BATCH_MAX).collect()
    }

    /// Removes the events up to the number `last`.
    pub fn mark_exported(&mut self, last: u64) {
        while self.oldest_event().is_some_and(|oldest| oldest <= last) {
            self.outbox.pop_first();
        }
    }

    fn due(&self) -> Option<Time> {
        self.ends.values().min().copied()
    }

    fn tick(&mut self, at: &At) {
        let expired = Vec::from_iter(self.ends.extract_if(.., |_, end| *end <= at.time()));
        for (lease, _) in expired {
            self.record(lease, Action::Expired, at);
        }
    }

    fn record(&mut self, lease: String, action: Action, at: &At) {
        // A plain counter would repeat numbers after a restore, and the file would skip those events.
        let number = at.order().max(self.last_number + 1);
        self.last_number = number;
        let caller = at.client().map(str::to_owned);
        self.outbox.insert(number, Event { number, time: at.time(), caller, lease, action });
    }
}

/// Exports the events whenever `node` is the leader. Returns when the node stops.
async fn export_loop(node: &Node<Leases>, path: &Path) {
    node.while_leading(|lead| async move {
        while let Err(error) = export(&lead, path).await {
            eprintln!("the export failed, and will be retried: {error:#}");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
    .await;
}

async fn export(lead: &Lead<Leases>, path: &Path) -> anyhow::Result<()> {
    let leases = LeasesHandle::from(lead.handle());
    let mut oldest = leases.oldest_event().watch();
    loop {
        oldest.next().await?;
        let events = leases.unexported().await?;
        let Some(last) = events.last().map(|event| event.number) else { continue };

        let path = path.to_owned();
        lead.run_blocking(move |_| append_new(&path, &events)).await?;
        leases.mark_exported(last).await?;
    }
}

/// Appends the events that the file lacks, as JSON Lines, and makes the file durable.
fn append_new(path: &Path, events: &[Event]) -> anyhow::Result<()> {
    let mut file = File::options().read(true).append(true).create(true).open(path)?;
    // The previous leader may still be writing.
    file.lock()?;

    let last = repair_and_read_last(&mut file)?;
    let mut lines = Vec::new();
    for event in events {
        match &last {
            Some(last) if event.number <= last.number => {
                anyhow::ensure!(event.time <= last.time, "the file is from another cluster");
            }
            _ => writeln!(lines, "{}", serde_json::to_string(event)?)?,
        }
    }

    let length = file.metadata()?.len();
    if let Err(error) = file.write_all(&lines).and_then(|()| file.sync_all()) {
        // A retry would take these lines for exported, although they may not be on disk.
        file.set_len(length)?;
        return Err(error.into());
    }
    // A new file is durable only once its directory is.
    #[cfg(unix)]
    File::open(path.parent().unwrap_or(path))?.sync_all()?;
    Ok(())
}

/// Removes the incomplete line that a crash may have left, and returns the file's last event.
fn repair_and_read_last(file: &mut File) -> anyhow::Result<Option<Event>> {
    let tail_start = file.metadata()?.len().saturating_sub(TAIL_BYTES);
    file.seek(SeekFrom::Start(tail_start))?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;

    let mut lines = tail.rsplit(|byte| *byte == b'\n');
    let incomplete = lines.next().unwrap_or_default();
    let last = lines.next().map(serde_json::from_slice).transpose()?;
    anyhow::ensure!(last.is_some() || tail_start == 0, "the file does not end with an event");
    file.set_len(tail_start + (tail.len() - incomplete.len()) as u64)?;
    Ok(last)
}

async fn until_settled(leases: &LeasesHandle) -> anyhow::Result<()> {
    let mut is_settled = leases.is_settled().watch();
    while !is_settled.next().await? {}
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("audit.jsonl");
    let node = Node::<Leases>::in_memory().await?;
    let leases = LeasesHandle::from(node.handle());

    let work = async {
        for lease in ["printer", "scanner"] {
            println!("grant {lease}: {:?}", leases.grant(lease, 1).await?);
        }
        leases.release("printer").await?;
        until_settled(&leases).await
    };
    tokio::select! {
        done = work => done?,
        () = export_loop(&node, &path) => anyhow::bail!("the node has stopped"),
    }
    node.shutdown().await;

    print!("{}", fs::read_to_string(path)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use sixbells::MemoryCluster;

    use super::*;

    fn exported(path: &Path) -> anyhow::Result<Vec<Event>> {
        let text = fs::read_to_string(path)?;
        Ok(text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
    }

    /// Runs `work` while every node exports. The exporters then stop wherever they are.
    async fn while_exporting(
        cluster: &MemoryCluster<Leases>,
        path: &Path,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        tokio::select! {
            done = work => done,
            _ = join_all((1..=3).map(|id| export_loop(cluster.node(id), path))) => unreachable!(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_event_is_exported_once_despite_faults() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("audit.jsonl");
        let mut cluster = MemoryCluster::<Leases>::start().await?;
        let leases = LeasesHandle::from(cluster.client());

        for round in 0..6 {
            let leader = cluster.leader().await?;
            let work = async {
                leases.grant(&format!("{round}a"), 1).await?.expect("the outbox has room");
                cluster.isolate(leader);
                cluster.leader().await?;
                leases.grant(&format!("{round}b"), 1).await?.expect("the outbox has room");
                Ok(())
            };
            while_exporting(&cluster, &path, work).await?;
            cluster.heal();

            // An exporter dies before it marks its events, and the next one in the middle of a line.
            append_new(&path, &leases.unexported().await?)?;
            let mut file = File::options().append(true).open(&path)?;
            file.lock()?;
            file.write_all(b"{\"number\":9")?;
            drop(file);
            cluster.restart(cluster.leader().await?).await?;
        }
        while_exporting(&cluster, &path, until_settled(&leases)).await?;

        let events = exported(&path)?;
        assert!(events.is_sorted_by(|one, next| one.number < next.number));
        let mut actions = BTreeMap::<_, Vec<_>>::new();
        events.iter().for_each(|it| actions.entry(&it.lease).or_default().push(it.action));
        assert_eq!(Vec::from_iter(actions.into_values()), [[Action::Granted, Action::Expired]; 12]);
        Ok(())
    }

    #[test]
    fn file_of_another_cluster_is_refused() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("audit.jsonl");
        let events_at = |millis| {
            let mut leases = Leases::default();
            leases.record("a".into(), Action::Granted, &At::with_time(Time::from_millis(millis)));
            leases.unexported()
        };
        append_new(&path, &events_at(1))?;
        assert!(append_new(&path, &events_at(2)).is_err());
        Ok(())
    }

    #[test]
    fn full_outbox_refuses_grants_but_records_every_expiry() {
        let start = At::default().and_client("ada");
        let mut leases = Leases::default();
        let denied = (0..).find_map(|n| leases.grant(&n.to_string(), 1, &start).err());
        assert_eq!(denied, Some(Denied::OutboxFull));

        leases.tick(&At::with_time(start.time() + Duration::from_secs(1)));
        let callers = Vec::from_iter(leases.outbox.values().map(|event| event.caller));
        assert_eq!(callers.len(), OUTBOX_MAX);
        assert_eq!(
            (callers[0].as_deref(), callers[OUTBOX_MAX - 1].as_deref()),
            (Some("ada"), None)
        );
    }
}
