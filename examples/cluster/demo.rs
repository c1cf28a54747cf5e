//! The failover demo: kills the leader under load, measures failover time and restarts the node.
//! Then it deletes another node's data, and waits for that node to heal.
//!
//! The demo passes if the recorded history is linearizable and all three nodes converge.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use sixbells::{Client, Error};
use sixbells_checker::{
    Verdict,
    budget::Budget,
    history::{Completion, Recorder, Value, Worker, pairing},
    linearizable,
    model::Keyed,
};
use tokio::time::{Instant, sleep};

use crate::{
    kv::{Answer, Command, Kv, Query},
    processes::Cluster,
    terminal::outln,
};

const KEYS: i64 = 20;
/// The leader is killed only after this many acknowledged writes, so that it has data to lose.
const WRITES_BEFORE_KILL: u64 = 40;
/// Delay between a client's requests, which keeps the history small enough to check quickly.
const REQUEST_INTERVAL: Duration = Duration::from_millis(2);

/// State shared by the client tasks.
#[derive(Default)]
struct Load {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    next_value: AtomicI64,
    /// Invocation and completion times of the acknowledged writes, oldest first.
    writes: Mutex<Vec<(Instant, Instant)>>,
}

pub(crate) async fn run(cluster: &mut Cluster, clients: u64) -> anyhow::Result<()> {
    let client = cluster.client().await?;
    let leader = cluster.wait_for_leader(&client).await?;
    let subject = if clients == 1 { "client is" } else { "clients are" };
    outln!("node {leader} is the leader; {clients} {subject} reading and writing {KEYS} keys");

    // The checker assumes that every key starts out absent.
    cluster.delete_keys((0..KEYS).map(|key| format!("key-{key}"))).await?;

    let recorder = Recorder::new(clients);
    let load = Arc::new(Load::default());
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..clients {
        let (client, worker) = (cluster.client().await?, recorder.worker(number));
        tasks.spawn(client_loop(client, worker, load.clone(), number));
    }
    let has_load =
        async |_: &mut Cluster| load.acknowledged.load(Ordering::Relaxed) >= WRITES_BEFORE_KILL;
    cluster.wait_until("the first writes are acknowledged", has_load).await?;

    // On a busy machine, the leader may have changed in the meantime.
    let leader = cluster.wait_for_leader(&client).await?;
    let before = load.acknowledged.load(Ordering::Relaxed);
    cluster.kill(leader).await?;
    let killed = Instant::now();
    outln!("killed node {leader} with SIGKILL after {before} acknowledged writes");

    let failover = first_write_after(&load, killed).await?;
    outln!("failover: first write acknowledged after {:.0} ms", failover.as_secs_f64() * 1e3);
    let successor = cluster.wait_for_leader(&client).await?;
    outln!("node {successor} is the new leader");

    cluster.restart(leader)?;
    // Wiping another node any earlier would leave the cluster without a majority.
    cluster.wait_for_catch_up(&client, leader).await?;
    outln!("restarted node {leader} from its data directory, and it has caught up");

    let third = cluster.ids().find(|id| ![leader, successor].contains(id));
    cluster.wipe(third.unwrap_or(leader)).await?;
    let has_healed = async |cluster: &mut Cluster| cluster.report_healing(&client).await;
    cluster.wait_until("the wiped node has healed", has_healed).await?;

    load.stop.store(true, Ordering::Relaxed);
    while tasks.join_next().await.transpose()?.is_some() {}

    let keys = wait_for_convergence(cluster).await?;
    outln!("all three nodes converged on the same state ({keys} keys)");
    check_history(&recorder)
}

async fn client_loop(client: Client<Kv>, mut worker: Worker, load: Arc<Load>, number: u64) {
    let mut sequence = i64::try_from(number).unwrap_or_default();
    while !load.stop.load(Ordering::Relaxed) {
        sequence += 1;
        let key = sequence / 2 * 7 % KEYS;
        let name = format!("key-{key}");
        let invoked = Instant::now();

        if sequence % 2 == 0 {
            worker.invoke("read", pair(key, Value::Nil));
            let answer = client.read(Query::Get(name)).await;
            worker.complete(read_completion(key, answer), None, None);
        } else {
            let value = load.next_value.fetch_add(1, Ordering::Relaxed) + 1;
            worker.invoke("write", pair(key, value));
            let written = client.write(Command::Put(name, value.to_string())).await;
            if written.is_ok() {
                load.acknowledged.fetch_add(1, Ordering::Relaxed);
                load.writes().push((invoked, Instant::now()));
            }
            let completion = match written {
                Ok(_) => Completion::Ok(pair(key, value)),
                Err(error) => error_completion(&error),
            };
            worker.complete(completion, None, None);
        }

        sleep(REQUEST_INTERVAL).await;
    }
}

impl Load {
    fn writes(&self) -> std::sync::MutexGuard<'_, Vec<(Instant, Instant)>> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn pair(key: i64, value: impl Into<Value>) -> Value {
    Value::pair(key, value)
}

fn read_completion(key: i64, answer: Result<Answer, Error>) -> Completion {
    match answer {
        Ok(Answer::Value(Some(text))) => match text.parse::<i64>() {
            Ok(value) => Completion::Ok(pair(key, value)),
            Err(_) => Completion::Ok(pair(key, text.as_str())),
        },
        Ok(_) => Completion::Ok(pair(key, Value::Nil)),
        Err(error) => error_completion(&error),
    }
}

/// Maps an error to Jepsen's `fail` or `info`.
fn error_completion(error: &Error) -> Completion {
    match error.is_definite() {
        true => Completion::Fail(error.to_string()),
        false => Completion::Info(error.to_string()),
    }
}

/// Measures the time from the kill to the first acknowledgement of a write invoked after the kill.
async fn first_write_after(load: &Load, killed: Instant) -> anyhow::Result<Duration> {
    while killed.elapsed() < Duration::from_secs(30) {
        let first = load.writes().iter().find(|(invoked, _)| *invoked > killed).copied();
        if let Some((_, completed)) = first {
            return Ok(completed - killed);
        }
        sleep(Duration::from_millis(2)).await;
    }
    anyhow::bail!("no write was acknowledged within 30 s after the kill")
}

/// Waits until all nodes have the same state, and returns the number of keys.
async fn wait_for_convergence(cluster: &Cluster) -> anyhow::Result<usize> {
    let mut digests = Vec::new();
    for _ in 0..300 {
        digests.clear();
        for id in cluster.ids() {
            let client = cluster.client_for(id).await?;
            digests.push(client.read_local(Query::Digest).await.ok());
        }
        if let Some(Answer::Digest { keys, .. }) = digests[0]
            && digests.iter().all(|digest| *digest == digests[0])
        {
            return Ok(keys);
        }
        sleep(Duration::from_millis(100)).await;
    }
    anyhow::bail!("the nodes did not reach the same state within 30 s: {digests:?}")
}

fn check_history(recorder: &Recorder) -> anyhow::Result<()> {
    let (clock, operations) = pairing::pair(&recorder.events())
        .map_err(|e| anyhow::anyhow!("the history cannot be read: {e:?}"))?;

    let mut budget = Budget::new(Duration::from_mins(1), 1 << 30);
    let mut model = Keyed::kv();
    let verdict = linearizable::check_operations(&mut model, &operations, clock, &[], &mut budget)?;
    let verdict = Verdict::from(verdict);

    ensure!(
        matches!(verdict, Verdict::Valid { .. }),
        "the history is {}: {verdict:?}",
        verdict.word()
    );
    outln!(
        "verdict: all {} operations are linearizable; no acknowledged write was lost",
        operations.len()
    );
    Ok(())
}
