//! Tests the nemesis against a fake cluster, without processes or sockets.
//!
//! The nemesis must inject the requested faults, record each one in the history, heal all of them,
//! and repeat its choices when a seed is replayed.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use sixbells_checker::history::{Event, Recorder, Value};
use sixbells_lab::processes::nemesis::{Coverage, Fault, Link, Schedule, Target};

const INTERVAL: Duration = Duration::from_millis(1);

/// A three-node cluster that records each call and tracks which faults are active.
#[derive(Default)]
struct FakeCluster {
    calls: Mutex<Vec<String>>,
    active_faults: Mutex<BTreeSet<String>>,
    leader: Option<u64>,
    /// The amount of blocked or delayed traffic that `heal` reports.
    held_back: u64,
    /// The action that returns an error, if any.
    failing_action: Option<&'static str>,
}

impl FakeCluster {
    fn record_call(&self, action: &'static str, target: &str) -> anyhow::Result<()> {
        self.calls.lock().unwrap().push(format!("{action} {target}"));
        anyhow::ensure!(self.failing_action != Some(action), "injected {action} failure");
        let mut active_faults = self.active_faults.lock().unwrap();
        let healed = match action {
            "start" => Some(format!("kill {target}")),
            "resume" => Some(format!("pause {target}")),
            "heal" => Some("block".to_owned()),
            _ => None,
        };
        match healed {
            Some(healed) => active_faults.remove(&healed),
            None => active_faults.insert(format!("{action} {target}").trim().to_owned()),
        };
        Ok(())
    }
}

impl Target for FakeCluster {
    fn nodes(&self) -> Vec<u64> {
        vec![1, 2, 3]
    }

    async fn leader(&self) -> Option<u64> {
        self.leader
    }

    async fn kill(&self, node: u64) -> anyhow::Result<()> {
        self.record_call("kill", &node.to_string())
    }

    async fn start(&self, node: u64) -> anyhow::Result<()> {
        self.record_call("start", &node.to_string())
    }

    async fn pause(&self, node: u64) -> anyhow::Result<()> {
        self.record_call("pause", &node.to_string())
    }

    async fn resume(&self, node: u64) -> anyhow::Result<()> {
        self.record_call("resume", &node.to_string())
    }

    async fn block(&self, links: &BTreeSet<Link>) -> anyhow::Result<()> {
        assert!(!links.is_empty());
        self.record_call("block", "")
    }

    async fn delay(&self, links: &BTreeSet<Link>, by: Duration) -> anyhow::Result<()> {
        assert!(!links.is_empty() && !by.is_zero());
        self.record_call("block", "")
    }

    async fn heal(&self) -> anyhow::Result<u64> {
        self.record_call("heal", "").map(|()| self.held_back)
    }
}

struct Run {
    coverage: Coverage,
    result: anyhow::Result<()>,
    events: Vec<Event>,
    calls: Vec<String>,
}

/// Runs a schedule until the nemesis has recorded `steps` events.
async fn run(fake: &FakeCluster, seed: u64, faults: &[Fault], steps: usize) -> Run {
    let recorder = Recorder::new(1);
    let stop = async {
        while recorder.events().len() < steps {
            tokio::task::yield_now().await;
        }
    };
    let schedule = Schedule::new(seed, faults, INTERVAL);
    let (coverage, result) = schedule.run(fake, &recorder, stop).await;
    let calls = fake.calls.lock().unwrap().clone();
    Run { coverage, result, events: recorder.events(), calls }
}

fn field<'a>(event: &'a Event, name: &str) -> &'a Value {
    let Value::Map(fields) = &event.value else { panic!("{event:?}") };
    &fields[&Value::from(name)]
}

/// Every applicable fault variant is injected and healed, and each step is recorded in the history.
#[tokio::test]
async fn long_schedule_injects_and_heals_every_fault() {
    let fake = FakeCluster { leader: Some(2), held_back: 7, ..FakeCluster::default() };
    let Run { coverage, result, events, .. } = run(&fake, 1, &Fault::ALL, 80).await;
    result.unwrap();
    assert!(fake.active_faults.lock().unwrap().is_empty(), "a fault was not healed");
    assert_eq!(coverage.gaps(), Vec::<String>::new());
    // Every variant except `minority-third` applies to three nodes: 5 + 5 + 7 + 5.
    let fired = coverage.rows.iter().filter(|row| row.installed > 0 && row.installed == row.healed);
    assert_eq!(fired.count(), 22);
    let skipped: Vec<_> = coverage.rows.iter().filter(|row| row.skipped > 0).collect();
    assert!(skipped.iter().all(|row| row.variant == "minority-third"));
    let results = |word: &str| {
        events.iter().filter(|event| *field(event, "result") == Value::from(word)).count()
    };
    assert_eq!(results("installed"), results("healed"));
    assert_eq!(results("installed") + results("healed") + results("skipped"), events.len());
    assert!(coverage.table().iter().any(|line| line.contains("held back")));
}

#[tokio::test]
async fn same_seed_injects_same_faults() {
    let calls = async |seed| {
        let fake = FakeCluster { leader: Some(2), held_back: 1, ..FakeCluster::default() };
        run(&fake, seed, &Fault::ALL, 40).await.calls
    };
    let (one, same, other) = (calls(7).await, calls(7).await, calls(8).await);
    let common = one.len().min(same.len());
    assert_eq!(one[..common], same[..common]);
    assert_ne!(one[..common.min(other.len())], other[..common.min(other.len())]);
}

/// A partition only counts as fired if it blocked traffic. These links carry none.
#[tokio::test]
async fn ineffective_fault_is_a_coverage_gap() {
    let fake = FakeCluster { leader: Some(1), ..FakeCluster::default() };
    let coverage = run(&fake, 1, &[Fault::Partition, Fault::Kill], 20).await.coverage;
    let gaps = coverage.gaps();
    assert_eq!(gaps.len(), 1);
    assert!(
        gaps[0].contains("partition") && gaps[0].contains("did not block or delay"),
        "{gaps:?}"
    );

    let short = run(&fake, 1, &[Fault::Pause], 0).await.coverage;
    assert!(short.gaps()[0].contains("too short"), "{:?}", short.gaps());
}

/// A variant that needs a leader must not use up its fault's turn while there is none. Otherwise
/// the fault might never fire in a short run.
#[tokio::test]
async fn leaderless_cluster_falls_back_to_other_variants() {
    let fake = FakeCluster { held_back: 1, ..FakeCluster::default() };
    let Run { events, coverage, .. } = run(&fake, 3, &Fault::ALL, 60).await;
    let results = || events.iter().map(|event| field(event, "result"));
    assert!(results().all(|result| *result != Value::from("skipped")));
    assert!(results().filter(|result| **result == Value::from("installed")).count() > 20);
    assert!(coverage.gaps().is_empty(), "{:?}", coverage.gaps());
}

/// The first error is recorded and ends the schedule, and the partly injected fault is healed.
#[tokio::test]
async fn injection_error_heals_and_ends_the_run() {
    let fake =
        FakeCluster { leader: Some(1), failing_action: Some("pause"), ..FakeCluster::default() };
    let Run { result, events, calls, .. } = run(&fake, 1, &[Fault::Pause], usize::MAX).await;
    assert!(result.unwrap_err().to_string().contains("injected pause failure"));
    assert_eq!(*field(&events[0], "result"), Value::from("failed"));
    assert!(calls.last().unwrap().starts_with("resume"), "{calls:?}");
    assert!(fake.active_faults.lock().unwrap().is_empty());
}
