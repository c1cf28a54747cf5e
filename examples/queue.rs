//! A job queue: `cargo run --example queue`.
//!
//! Workers lease jobs. If a worker does not finish in time, its lease expires
//! ([`StateMachine::due`]) and another worker can take the job. Idle workers watch the queue
//! ([`Handle::watch`]) instead of polling it.
//!
//! The example runs one node, two workers and an HTTP API for external workers, until Ctrl-C.
//! `cargo test --example queue` tests the queue in a deterministic simulation with fault injection.

use std::{collections::BTreeMap, time::Duration};

use axum::{Json, Router, extract::Path, http::StatusCode, routing::post};
use serde::{Deserialize, Serialize};
use sixbells::{At, Error, Handle, Node, StateMachine, Time};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    last: u64,
    done: u64,
    waiting: BTreeMap<u64, Job>,
    /// Leased jobs and their expiry times.
    taken: BTreeMap<u64, (Time, Job)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Job {
    id: u64,
    /// Incremented with each lease, so that only the latest holder can finish the job.
    attempt: u32,
    work: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Put(String),
    Take { lease: Duration },
    Finish { id: u64, attempt: u32 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Response {
    Put(u64),
    Taken(Option<Job>),
    Finished(bool),
}

impl StateMachine for Queue {
    type Command = Command;
    type Response = Response;
    type Query = ();
    /// The ID and attempt of the next job. The attempt lets a watcher distinguish a requeued job
    /// from one that it has already seen.
    type Answer = Option<(u64, u32)>;

    fn apply(&mut self, command: Command) -> Response {
        self.apply_at(command, &At::default())
    }

    fn apply_at(&mut self, command: Command, at: &At) -> Response {
        match command {
            Command::Put(work) => {
                self.last += 1;
                self.waiting.insert(self.last, Job { id: self.last, attempt: 0, work });
                Response::Put(self.last)
            }
            Command::Take { lease } => {
                let next = self.waiting.pop_first().map(|(id, job)| {
                    let job = Job { attempt: job.attempt + 1, ..job };
                    self.taken.insert(id, (at.time() + lease, job.clone()));
                    job
                });
                Response::Taken(next)
            }
            Command::Finish { id, attempt } => {
                let current = self.taken.get(&id).is_some_and(|(_, job)| job.attempt == attempt);
                if current {
                    self.taken.remove(&id);
                    self.done += 1;
                }
                Response::Finished(current)
            }
        }
    }

    fn due(&self) -> Option<Time> {
        self.taken.values().map(|(end, _)| *end).min()
    }

    fn tick(&mut self, at: &At) {
        let expired = self.taken.extract_if(.., |_, (expiry, _)| *expiry <= at.time());
        self.waiting.extend(expired.map(|(id, (_, job))| (id, job)));
    }

    fn query(&self, (): ()) -> Option<(u64, u32)> {
        self.waiting.values().next().map(|job| (job.id, job.attempt))
    }
}

/// Waits for a job and leases it.
async fn take(queue: &Handle<Queue>, lease: Duration) -> Result<Job, Error> {
    let mut watch = queue.watch(());
    loop {
        if watch.next().await?.is_some()
            && let Response::Taken(Some(job)) = queue.write(Command::Take { lease }).await?
        {
            return Ok(job);
        }
    }
}

async fn worker_loop(name: &str, queue: Handle<Queue>, abandons_jobs: bool) -> Result<(), Error> {
    loop {
        let Job { id, attempt, work } = take(&queue, Duration::from_secs(2)).await?;
        println!("{name} takes job {id} ({work}), attempt {attempt}");
        if abandons_jobs && attempt == 1 {
            println!("{name} abandons the job");
            continue;
        }
        let finished = queue.write(Command::Finish { id, attempt }).await?;
        println!("{name} finishes job {id}: {finished:?}");
    }
}

fn json_response<T>(result: Result<T, Error>) -> Result<Json<T>, (StatusCode, String)> {
    result.map(Json).map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let node = Node::<Queue>::in_memory().await?;
    let queue = node.handle();
    queue.write(Command::Put("paint the fence".into())).await?;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:8031").await?;
    println!("Take a job:   curl -X POST 127.0.0.1:8031/take/60    # blocks until there is one");
    println!("Add a job:    curl -X POST 127.0.0.1:8031/put/mow-the-lawn");
    println!("Finish a job: curl -X POST 127.0.0.1:8031/finish/ID/ATTEMPT");

    let [put, taker, finish] = [(); 3].map(|()| queue.clone());
    let routes = Router::new()
        .route(
            "/put/{work}",
            post(async move |Path(work)| json_response(put.write(Command::Put(work)).await)),
        )
        .route(
            "/take/{seconds}",
            // If the caller disconnects, its lease expires and the job is requeued.
            post(async move |Path(s)| json_response(take(&taker, Duration::from_secs(s)).await)),
        )
        .route(
            "/finish/{id}/{attempt}",
            post(async move |Path((id, attempt))| {
                json_response(finish.write(Command::Finish { id, attempt }).await)
            }),
        );

    tokio::select! {
        served = axum::serve(listener, routes).into_future() => served?,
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

    use super::*;

    /// Adds, takes and finishes jobs at random, sometimes after the lease has expired.
    #[derive(Default)]
    struct Worker(Vec<Job>);

    impl Generator<Queue> for Worker {
        fn next(&mut self, rng: &mut SmallRng) -> Op<Queue> {
            let lease = Duration::from_millis(rng.random_range(100..3_000));
            match (rng.random_range(0..6), self.0.pop()) {
                (0..3, Some(Job { id, attempt, .. })) => Op::Write(Command::Finish { id, attempt }),
                (0..4, _) => Op::Write(Command::Take { lease }),
                (4, _) => Op::Read(()),
                _ => Op::Write(Command::Put("work".into())),
            }
        }

        fn observe(&mut self, _op: &Op<Queue>, result: &OpResult<Queue>) {
            if let OpResult::Response(Response::Taken(Some(job))) = result {
                self.0.push(job.clone());
            }
        }
    }

    #[test]
    fn no_job_is_lost_or_done_twice() {
        Test::<Queue>::of(Worker::default)
            .invariant("every job is waiting, leased or done", |queue| {
                queue.last == queue.done + (queue.waiting.len() + queue.taken.len()) as u64
            })
            .lasting(Duration::from_secs(5))
            .simulate(0..3);
    }
}
