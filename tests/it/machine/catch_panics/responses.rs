//! Tests that the leader reports a response that differs from its trial's, and only a wrong one.

#![expect(clippy::disallowed_types, reason = "applications use hash sets")]

use std::collections::HashSet;

use super::*;

/// How often each [`Job::Draw`] has run, on any node or copy.
static DRAWS: AtomicU32 = AtomicU32::new(0);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs {
    ids: HashSet<u32>,
    draws: u32,
    alarm: Option<Time>,
    #[serde(deserialize_with = "decode_with_quirk")]
    quirk: Option<Quirk>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Job {
    /// Adds an ID, and sets a timer that removes the lowest one.
    Put(u32),
    List,
    /// Responds differently on each run.
    Draw,
    /// Takes whichever ID the set yields first.
    TakeAny,
    /// Makes copies of the state inexact.
    SetQuirk,
    Panic,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Reply {
    ids: HashSet<u32>,
    /// The same IDs, as text.
    joined: String,
    ratio: f64,
    has_quirk: bool,
}

impl StateMachine for Jobs {
    type Command = Job;
    type Response = Reply;
    type Query = ();
    type Answer = u32;

    fn apply(&mut self, job: Job) -> Reply {
        self.apply_at(job, &At::default())
    }

    fn apply_at(&mut self, job: Job, at: &At) -> Reply {
        match job {
            Job::Put(id) => {
                self.ids.insert(id);
                self.alarm.get_or_insert(at.time() + Duration::from_millis(300));
            }
            Job::List => {}
            Job::Draw => {
                self.draws += 1;
                // Runs differ in length, whichever bytes their counters have.
                let run = DRAWS.fetch_add(1, Ordering::Relaxed);
                return Reply { joined: "x".repeat(run as usize), ..Reply::default() };
            }
            Job::TakeAny => {
                let id = *self.ids.iter().next().unwrap();
                self.ids.remove(&id);
                return Reply { ids: [id].into(), ..Reply::default() };
            }
            Job::SetQuirk => self.quirk = Some(Quirk::Lossy),
            Job::Panic => panic!("makes the leader copy the state"),
        }

        let ids: HashSet<u32> = self.ids.iter().copied().collect();
        let joined = Vec::from_iter(ids.iter().map(u32::to_string)).join(",");
        let draws = f64::from(self.draws);
        Reply { ids, joined, ratio: draws / f64::from(self.draws), has_quirk: self.quirk.is_some() }
    }

    fn due(&self) -> Option<Time> {
        self.alarm
    }

    fn tick(&mut self, _: &At) {
        let lowest = self.ids.iter().min().copied();
        self.ids.retain(|id| Some(*id) != lowest);
        self.alarm = None;
    }

    fn query(&self, (): ()) -> u32 {
        self.draws
    }
}

async fn start() -> Cluster<Jobs> {
    let mut cluster = Cluster::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    for id in 1..=3 {
        with_retries(async || cluster.node(id).handle().write(Job::List).await).await;
    }
    cluster
}

#[track_caller]
fn assert_withheld(result: Result<Reply, Error>, method: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.code(), ErrorCode::CarriedOut, "{error}");
    assert_eq!((error.was_applied(), error.is_retryable()), (Some(true), false));
    assert!(error.to_string().contains(method) && error.to_string().contains("HashMap"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_differing_response_fails_only_its_call_which_is_applied_once() {
    let cluster = start().await;
    let mut handles = Vec::from_iter((1..=3).map(|id| cluster.node(id).handle()));
    handles.push(cluster.client().into());

    for handle in &handles {
        assert_withheld(handle.write(Job::Draw).await, "`Draw`");

        let mut results = handle.write_many([Job::List, Job::Draw, Job::List]).await;
        assert_withheld(results.remove(1), "`Draw`");
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }

    assert_eq!(handles[0].read(()).await.unwrap(), 8);
    let why = cluster.node(2).why().await.to_string();
    assert!(why.contains("`Draw` gave different responses") && !why.contains("`List`"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn iterating_a_hash_set_is_reported_and_the_copy_is_replaced() {
    let cluster = start().await;
    let handle = cluster.node(cluster.leader().await).handle();
    handle.write_many((0..100).map(Job::Put)).await;

    // Two sets agree on all ten with negligible probability.
    let results = handle.write_many(vec![Job::TakeAny; 10]).await;
    assert_withheld(results.into_iter().find(Result::is_err).unwrap(), "`TakeAny`");

    // The old copy has lost other IDs.
    handle.write(Job::List).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn hash_sets_nans_timers_duplicates_and_failovers_are_no_difference() {
    let cluster = start().await;
    let handle = cluster.node(1).handle();

    for id in 0..30 {
        for _ in 0..2 {
            assert!(
                handle
                    .write_once_checked(id.to_string(), Job::Put(id))
                    .await
                    .unwrap()
                    .ratio
                    .is_nan()
            );
        }
        TokioRuntime::sleep(Duration::from_millis(100)).await;
        if id % 10 == 5 {
            let leader = cluster.leader().await;
            cluster.node(leader).transfer_leadership(leader % 3 + 1).await.unwrap();
        }
    }

    let why = cluster.node(1).why().await.to_string();
    assert!(!why.contains("different responses"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn an_inexact_copy_is_not_compared() {
    let cluster = start().await;
    let handle = cluster.node(1).handle();
    handle.write(Job::SetQuirk).await.unwrap();
    assert_panicked(handle.write(Job::Panic).await.map(drop));

    assert!(handle.write(Job::List).await.unwrap().has_quirk);
}
