//! A job queue: `cargo run --example queue`.
//!
//! Workers lease jobs. If a worker does not finish in time, its lease expires and another worker
//! can take the job. Idle workers wait in line and write nothing, so each job costs one `take`.
//!
//! The example runs one node, two workers and an HTTP API for external workers, until Ctrl-C. With
//! `SIXBELLS_DATA_DIR`, it instead runs one member of a cluster, configured by the environment, for
//! workers such as `queue_worker.py`.
//!
//! `cargo test --example queue -- --ignored` tests the queue in a deterministic simulation with fault injection.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::post,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sixbells::{At, Builder, Error, Node, Time, http::Api};
use tokio::net::TcpListener;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    added: u64,
    done: u64,
    waiting: BTreeMap<u64, Job>,
    /// Leased jobs and their expiry times.
    taken: BTreeMap<u64, (Time, Job)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Job {
    id: u64,
    /// Incremented with each lease, so that only the latest holder can finish the job. It is not a
    /// fencing token, because a restore rolls it back.
    attempt: u32,
    work: String,
}

#[sixbells::state_machine]
impl Queue {
    /// Adds a job, and returns its ID.
    pub fn put(&mut self, work: String, at: &At) -> u64 {
        // A counter would repeat IDs after a restore, so an old worker could finish a new job.
        let id = at.order();
        self.waiting.insert(id, Job { id, attempt: 0, work });
        self.added += 1;
        id
    }

    /// Leases the oldest waiting job.
    #[waits_for(waiting)]
    pub fn take(&mut self, lease: Duration, at: &At) -> Option<Job> {
        let (id, mut job) = self.waiting.pop_first()?;
        job.attempt += 1;
        self.taken.insert(id, (at.time() + lease, job.clone()));
        Some(job)
    }

    /// Completes a job. Returns `false` if this attempt's lease has expired.
    pub fn finish(&mut self, id: u64, attempt: u32) -> bool {
        let is_current = self.taken.get(&id).is_some_and(|(_, job)| job.attempt == attempt);
        if is_current {
            self.taken.remove(&id);
            self.done += 1;
        }
        is_current
    }

    /// Returns how many jobs can be taken.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the ID and attempt of the next job. The attempt lets a watcher distinguish a
    /// requeued job from one that it has already seen.
    pub fn peek(&self) -> Option<(u64, u32)> {
        self.waiting.values().next().map(|job| (job.id, job.attempt))
    }

    fn due(&self) -> Option<Time> {
        self.taken.values().map(|(end, _)| *end).min()
    }

    fn tick(&mut self, at: &At) {
        let expired = self.taken.extract_if(.., |_, (expiry, _)| *expiry <= at.time());
        self.waiting.extend(expired.map(|(id, (_, job))| (id, job)));
    }
}

/// Waits for a job and leases it.
async fn take(queue: &QueueHandle, lease: Duration) -> Result<Job, Error> {
    loop {
        let turn = queue.take(lease).turn().await?;
        if let Some(job) = turn.send().await? {
            return Ok(job);
        }
    }
}

async fn worker_loop(name: &str, queue: QueueHandle, abandons_jobs: bool) -> Result<(), Error> {
    loop {
        let Job { id, attempt, work } = take(&queue, Duration::from_secs(2)).await?;
        println!("{name} takes job {id} ({work}), attempt {attempt}");
        if abandons_jobs && attempt == 1 {
            println!("{name} abandons the job");
            continue;
        }
        let finished = queue.finish(id, attempt).await?;
        println!("{name} finishes job {id}: {finished}");
    }
}

type Reply<T> = Result<Json<T>, (StatusCode, String)>;

fn reply<T>(result: Result<T, Error>) -> Reply<T> {
    result.map(Json).map_err(|error| {
        let status = StatusCode::from_u16(error.http_status());
        (status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), error.to_string())
    })
}

async fn handle_put(State(queue): State<QueueHandle>, Path(work): Path<String>) -> Reply<String> {
    reply(queue.put(work).await.map(|id| id.to_string()))
}

/// A caller that disconnects leaves the line. One that is frozen still takes a job, which is
/// requeued when its lease expires.
async fn handle_take(State(queue): State<QueueHandle>, Path(seconds): Path<u64>) -> Reply<Value> {
    let Json(job) = reply(take(&queue, Duration::from_secs(seconds)).await)?;
    Ok(Json(json!({ "id": job.id.to_string(), "attempt": job.attempt, "work": job.work })))
}

async fn handle_finish(
    State(queue): State<QueueHandle>,
    Path((id, attempt)): Path<(u64, u32)>,
) -> Reply<bool> {
    reply(queue.finish(id, attempt).await)
}

/// Routes to the methods under `/api`, and to the handlers above. Before you serve them to other
/// hosts, add an authentication layer that names a `Caller`.
///
/// After a restore, IDs exceed 2^53. Both send those as strings, because JavaScript would round them.
fn routes(node: &Node<Queue>) -> anyhow::Result<Router> {
    let api = Api::new(node.handle(), ["put", "take", "finish", "peek"])?;
    Ok(Router::new()
        .nest_service("/api", api)
        .route("/put/{work}", post(handle_put))
        .route("/take/{seconds}", post(handle_take))
        .route("/finish/{id}/{attempt}", post(handle_finish))
        .with_state(QueueHandle::from(node.handle())))
}

async fn serve_http(node: &Node<Queue>, addr: &str) -> anyhow::Result<()> {
    Ok(axum::serve(TcpListener::bind(addr).await?, routes(node)?).await?)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let addr = std::env::var("HTTP").unwrap_or_else(|_| "127.0.0.1:8031".into());
    if std::env::var_os("SIXBELLS_DATA_DIR").is_some() {
        let node = Builder::from_env()?;
        return node.serve(async |node| serve_http(&node, &addr).await).await;
    }

    let node = Node::<Queue>::in_memory().await?;
    let queue = QueueHandle::from(node.handle());
    queue.put("paint the fence".into()).await?;

    println!(r#"Add a job:    curl {addr}/api/put -d '{{"work":"mow the lawn"}}'"#);
    println!("Watch:        curl -N {addr}/api/peek/watch");
    println!("Run a worker: python3 examples/queue_worker.py {addr}");

    tokio::select! {
        served = serve_http(&node, &addr) => served?,
        result = worker_loop("ada", queue.clone(), true) => result?,
        result = worker_loop("bob", queue, false) => result?,
        stop = tokio::signal::ctrl_c() => stop?,
    }

    node.shutdown().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use sixbells_jepsen::{
        rand::{RngExt, rngs::SmallRng},
        sim::{Generator, Op, OpResult, Test},
    };
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    use super::*;

    /// Adds, takes and finishes jobs at random, sometimes after the lease has expired.
    #[derive(Default)]
    struct Worker(Vec<Job>);

    impl Generator<Queue> for Worker {
        fn next(&mut self, rng: &mut SmallRng) -> Op<Queue> {
            let lease = Duration::from_millis(rng.random_range(100..3_000));
            match (rng.random_range(0..6), self.0.pop()) {
                (0..3, Some(Job { id, attempt, .. })) => {
                    Op::Write(QueueCommand::Finish { id, attempt })
                }
                (0..4, _) => Op::Write(QueueCommand::Take { lease }),
                (4, _) => Op::Read(QueueQuery::Peek {}),
                _ => Op::Write(QueueCommand::Put { work: "work".into() }),
            }
        }

        fn observe(&mut self, _op: &Op<Queue>, result: &OpResult<Queue>) {
            if let OpResult::Response(QueueResponse::Take(Some(job))) = result {
                self.0.push(job.clone());
            }
        }
    }

    #[test]
    fn an_unknown_outcome_is_not_reported_as_not_executed() {
        let (status, _) = reply::<()>(Err(Error::Unknown("timed out".into()))).unwrap_err();
        assert_eq!(status, StatusCode::GATEWAY_TIMEOUT);
    }

    #[tokio::test]
    async fn a_job_is_leased_once() -> anyhow::Result<()> {
        let node = Node::<Queue>::in_memory().await?;
        let queue = QueueHandle::from(node.handle());
        queue.put("work".into()).await?;
        assert!(queue.take(Duration::MAX).await?.is_some());
        assert!(queue.take(Duration::MAX).await?.is_none());
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_survives_the_leader() -> anyhow::Result<()> {
        let mut cluster = sixbells::MemoryCluster::<Queue>::start().await?;
        let queue = QueueHandle::from(cluster.client());
        let id = queue.put("work".into()).await?;
        cluster.stop(cluster.leader().await?);
        assert_eq!(queue.peek().await?, Some((id, 0)));
        Ok(())
    }

    /// Sends a request to the node's HTTP routes, and returns the body of the response.
    async fn post_to(node: &Node<Queue>, path: &str, body: &Value) -> anyhow::Result<Value> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut stream = TcpStream::connect(listener.local_addr()?).await?;
        let server = tokio::spawn(axum::serve(listener, routes(node)?).into_future());

        let body = body.to_string();
        let headers =
            format!("Host: localhost\r\nConnection: close\r\nContent-Length: {}", body.len());
        stream
            .write_all(format!("POST {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes())
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        server.abort();
        Ok(serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1)?)
    }

    /// Backs up an empty queue, leases a job, and restores the backup. Returns that lost job too.
    async fn restore_in(dir: &tempfile::TempDir) -> anyhow::Result<(Node<Queue>, Job)> {
        let builder = Node::<Queue>::builder(1).peers([(1, "127.0.0.1:0")]);
        let backup = dir.path().join("backup");
        let node = builder.clone().data_dir(dir.path().join("old")).start().await?;
        let queue = QueueHandle::from(node.handle());
        assert_eq!(queue.peek().await?, None);
        node.backup(&backup).await?;

        queue.put("old work".into()).await?;
        let job = take(&queue, Duration::MAX).await?;
        node.shutdown().await;
        Ok((builder.data_dir(dir.path().join("new")).restore(backup).start().await?, job))
    }

    #[tokio::test]
    async fn a_worker_from_before_a_restore_cannot_finish_a_new_job() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let (node, old) = restore_in(&dir).await?;
        let queue = QueueHandle::from(node.handle());
        queue.put("new work".into()).await?;
        let new = take(&queue, Duration::MAX).await?;

        assert!(!queue.finish(old.id, old.attempt).await?);
        assert!(queue.finish(new.id, new.attempt).await?);
        node.shutdown().await;
        Ok(())
    }

    #[tokio::test]
    async fn http_callers_get_exact_ids_after_a_restore() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let (node, _) = restore_in(&dir).await?;
        let work = json!({ "work": "work" });
        let lease = json!({ "lease": Duration::from_mins(5) });

        for (put, take) in [("/api/put", "/api/take?turn=30s"), ("/put/work", "/take/300")] {
            let id = post_to(&node, put, &work).await?;
            assert!(id.is_string(), "JavaScript would round {id}");
            assert_eq!(post_to(&node, take, &lease).await?["id"], id);
            let job = json!({ "id": id, "attempt": 1 });
            assert_eq!(post_to(&node, "/api/finish", &job).await?, true);
        }
        node.shutdown().await;
        Ok(())
    }

    #[test]
    fn no_call_panics() {
        Test::<Queue>::random().quick_calls(10_000).quick_run(0);
    }

    #[test]
    #[ignore = "slow: run by .ci/run"]
    fn no_job_is_lost_or_done_twice() {
        Test::<Queue>::of(Worker::default)
            .invariant("every job is waiting, leased or done", |queue| {
                queue.added == queue.done + (queue.waiting.len() + queue.taken.len()) as u64
            })
            .lasting(Duration::from_secs(5))
            .simulate(0..3);
    }
}
