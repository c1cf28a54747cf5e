//! Tests leader tasks (`Node::while_leading`): mutual exclusion, fencing tokens and cancellation.

use std::{
    assert_matches,
    cell::{Cell, RefCell},
    future::pending,
    pin::pin,
    time::Duration,
};

use futures_util::future::{Either, join_all, select};
use sixbells::{
    Config, Error, Lead, Node, Role,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
};

use crate::support::{Cluster, Command, Ledger, addr, eventually, sleep_secs};

/// Tracks how many leader tasks are running, and the node and guard of each task started so far.
#[derive(Default)]
struct TaskTracker {
    running: Cell<usize>,
    started: RefCell<Vec<(u64, Lead<Ledger>)>>,
}

/// Counts a leader task as running until it is dropped.
struct RunningTask<'a>(&'a TaskTracker);

impl Drop for RunningTask<'_> {
    fn drop(&mut self) {
        self.0.running.set(self.0.running.get() - 1);
    }
}

impl TaskTracker {
    async fn run_task(&self, node: u64, guard: Lead<Ledger>) {
        self.running.set(self.running.get() + 1);
        let _running = RunningTask(self);
        assert_eq!(self.running.get(), 1, "the leader task of node {node} overlaps another");
        self.started.borrow_mut().push((node, guard));
        pending::<()>().await;
    }

    /// Waits until `node` runs the leader task, and returns the task's guard.
    async fn wait_for_task(&self, node: u64) -> Lead<Ledger> {
        let is_running = || self.started.borrow().last().is_some_and(|(last, _)| *last == node);
        eventually("the leader task is running", || is_running() && self.running.get() == 1).await;
        self.started.borrow().last().unwrap().1.clone()
    }
}

/// Leader tasks must never overlap, or their side effects would be duplicated.
#[tokio::test(start_paused = true)]
async fn transfer_ends_the_old_task_first_and_fences_its_writes() {
    let cluster = Cluster::start(3, Config::default()).await;
    let tracker = &TaskTracker::default();
    let tasks =
        (1..=3).map(|id| cluster.node(id).while_leading(move |guard| tracker.run_task(id, guard)));

    let scenario = async {
        cluster.leader().await;
        let mut tokens = Vec::new();
        let mut old: Option<Lead<Ledger>> = None;

        for (n, to) in [2, 3, 2].into_iter().enumerate() {
            cluster.node(1).transfer_leadership(to).await.unwrap();
            eventually("the node is the leader", || cluster.status(to).role == Role::Leader).await;
            let guard = tracker.wait_for_task(to).await;
            let sum = i64::try_from(n).unwrap() + 1;
            assert_eq!(guard.write(Command::Add(7, 1)).await, Ok(sum));
            if let Some(old) = old.replace(guard.clone()) {
                let rejected = old.write(Command::Add(7, 100)).await;
                assert_matches!(rejected, Err(Error::NotLeader { .. }));
            }
            tokens.push(guard.token());
        }

        assert!(tokens.is_sorted() && tokens[0] < tokens[2], "{tokens:?}");
        assert_eq!(cluster.node(1).handle().read(7).await, Ok(3));
    };
    select(pin!(join_all(tasks)), pin!(scenario)).await;
    assert_eq!(tracker.running.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn leadership_stream_reports_each_leader_change() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let mut changes = cluster.node(1).leadership();
    let first = changes.next().await.unwrap();
    assert_eq!(first.leader, Some(leader));
    let next = cluster.others(leader)[0];
    cluster.node(leader).transfer_leadership(next).await.unwrap();
    let mut last = changes.next().await.unwrap();
    while last.leader != Some(next) {
        last = changes.next().await.unwrap();
    }
    assert!(last.term > first.term);
    cluster.node(1).shutdown().await;
    while changes.next().await.is_some() {}
}

/// Waits until at least `times` leader tasks have started and one is running. Returns the node and
/// guard of the latest.
async fn wait_for_task_starts(tracker: &TaskTracker, times: usize) -> (u64, Lead<Ledger>) {
    let is_running = || tracker.started.borrow().len() >= times && tracker.running.get() == 1;
    eventually("the leader task starts", is_running).await;
    tracker.started.borrow().last().unwrap().clone()
}

/// A leader that briefly loses its quorum restarts its task in the same term. The new run needs a
/// higher fencing token, so that external services can tell the two runs apart.
#[tokio::test(start_paused = true)]
async fn task_restarted_in_same_term_gets_higher_fencing_token() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let [other, dead] = cluster.others(leader)[..] else { panic!("expected two followers") };
    cluster.crash(dead).await;

    let tracker = &TaskTracker::default();
    let tasks = [leader, other]
        .map(|id| cluster.node(id).while_leading(move |guard| tracker.run_task(id, guard)));

    let scenario = async {
        let mut same_term_restarts = 0;
        let (mut current, mut old) = wait_for_task_starts(tracker, 1).await;
        while same_term_restarts < 3 {
            let (term, times) = (cluster.status(current).term, tracker.started.borrow().len());
            cluster.isolate(other);
            eventually("the leader task stops", || tracker.running.get() == 0).await;
            cluster.network.heal();
            let (next, guard) = wait_for_task_starts(tracker, times + 1).await;
            assert!(guard.token() > old.token(), "{} after {}", guard.token(), old.token());
            let rejected = old.write(Command::Add(7, 100)).await;
            assert_matches!(rejected, Err(Error::NotLeader { .. }));
            guard.write(Command::Add(7, 1)).await.unwrap();
            same_term_restarts += u64::from((next, cluster.status(next).term) == (current, term));
            (current, old) = (next, guard);
        }
    };
    select(pin!(join_all(tasks)), pin!(scenario)).await;
}

/// After the restart, the leader has never heard from node 3, which must neither delay the
/// cluster's first task nor let a second task in the same term reuse its token.
#[tokio::test(start_paused = true)]
async fn first_tasks_start_at_once_with_new_tokens_while_a_member_is_down() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    cluster.node(cluster.leader().await).handle().write(Command::Add(1, 1)).await.unwrap();
    cluster.converged_value(1).await;
    cluster.power_cut();
    cluster.start_node(1).await;
    cluster.start_node(2).await;
    let leader = cluster.leader().await;
    let started = <TokioRuntime as AsyncRuntime>::Instant::now();
    let term = cluster.status(leader).term;

    let mut last = term;
    for _ in 0..2 {
        let tracker = &TaskTracker::default();
        let task = cluster.node(leader).while_leading(|guard| tracker.run_task(leader, guard));
        let token = match select(pin!(task), pin!(tracker.wait_for_task(leader))).await {
            Either::Left(_) => panic!("the node has stopped"),
            Either::Right((guard, _)) => guard.token(),
        };
        assert!(token > last, "{token} after {last}");
        last = token;
    }
    assert_eq!(cluster.status(leader).term, term);
    assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
}

/// Runs `scenario` while the leader runs a leader task. The leader is moved out of `cluster.nodes`
/// so that the cluster can be borrowed mutably.
async fn with_leader_task(
    config: Config,
    scenario: impl AsyncFnOnce(&mut Cluster, &Node<Ledger>, Lead<Ledger>),
) {
    let mut cluster = Cluster::start(3, config).await;
    let id = cluster.leader().await;
    let (leader, tracker) = (cluster.nodes.remove(&id).unwrap(), TaskTracker::default());
    let task = leader.while_leading(|guard| tracker.run_task(id, guard));
    let scenario = async {
        let guard = tracker.wait_for_task(id).await;
        sleep_secs(1).await;
        scenario(&mut cluster, &leader, guard).await;
    };
    assert!(matches!(select(pin!(task), pin!(scenario)).await, Either::Right(_)));
}

/// Once its removal is committed, the leader hands over without waiting for its lease to expire.
#[tokio::test(start_paused = true)]
async fn leader_task_ends_before_removal_of_its_node_is_committed() {
    with_leader_task(Config::default(), async |_, leader, guard| {
        leader.remove(leader.status().id).await.unwrap();
        assert!(guard.check().is_err());
    })
    .await;
}

/// A restarted follower has forgotten the lease that it granted. If it voted at once, the new
/// leader's task could overlap the old leader's.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn restarted_follower_honors_leader_lease() {
    let election_timeout = Duration::from_millis(600)..Duration::from_millis(1_500);
    for seconds in 4..10 {
        let config = Config { election_timeout: election_timeout.clone(), ..Config::default() };
        with_leader_task(config, async |cluster, leader, guard| {
            let id = leader.status().id;
            let [candidate, restarted] = cluster.others(id)[..] else { panic!() };
            cluster.network.isolate(&addr(id), &[&addr(candidate)]);
            sleep_secs(seconds).await;
            cluster.isolate(id);
            cluster.crash(restarted).await;
            cluster.start_node(restarted).await;
            assert_eq!(guard.check(), Ok(()));
            cluster.leader().await;
            assert!(guard.check().is_err(), "two leaders hold a valid guard");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_transfers_to_just_restarted_follower() {
    let election_timeout = Duration::from_secs(2)..Duration::from_secs(4);
    with_leader_task(
        Config { election_timeout, ..Config::default() },
        async |cluster, leader, _| {
            let followers = cluster.others(leader.status().id);
            for id in &followers {
                cluster.crash(*id).await;
                cluster.start_node(*id).await;
            }
            let transfer = TokioRuntime::timeout(
                Duration::from_secs(1),
                leader.transfer_leadership(followers[0]),
            );
            assert_eq!(transfer.await.ok(), Some(Ok(())));
        },
    )
    .await;
}

/// The old leader might not learn of the election, and would then run until its lease expires.
#[tokio::test(start_paused = true)]
async fn leader_task_ends_before_leadership_transfer() {
    with_leader_task(Config::default(), async |cluster, leader, guard| {
        let id = leader.status().id;
        let transfer = leader.transfer_leadership(cluster.others(id)[0]);
        let ended = async {
            guard.ended().await;
            assert_eq!(leader.status().role, Role::Leader, "the task ends before the election");
        };
        assert_eq!(tokio::join!(transfer, ended).0, Ok(()));
    })
    .await;
}

/// Blocking work cannot be cancelled, so its guard must report the loss of leadership. Runs on the
/// real clock because the work occupies a thread.
#[tokio::test]
async fn blocking_task_observes_loss_of_leadership() {
    with_leader_task(Config::default(), async |cluster, leader, guard| {
        let (started_tx, started_rx) = tokio::sync::oneshot::channel();
        let work = guard.run_blocking(move |guard| -> Result<(), Error> {
            started_tx.send(()).unwrap();
            loop {
                guard.check()?;
                std::thread::park_timeout(Duration::from_millis(1));
            }
        });

        let partition = async {
            // On a busy machine, leadership may be lost before the work even starts.
            let _ = started_rx.await;
            cluster.isolate(leader.status().id);
        };

        let result = tokio::join!(work, partition).0;
        assert_matches!(result, Err(Error::NotLeader { .. }));

        let late = guard
            .run_blocking(|_| -> Result<(), Error> { panic!("the work must not start") })
            .await;
        assert_matches!(late, Err(Error::NotLeader { .. }));
    })
    .await;
}

/// A transfer is cancelled after the task has ended but before the target is contacted. Unless the
/// task restarts, no member would run it until the next election.
#[tokio::test(start_paused = true)]
async fn leader_task_restarts_after_cancelled_transfer() {
    let cluster = Cluster::start(3, Config::default()).await;
    let id = cluster.leader().await;
    let (leader, tracker) = (cluster.node(id), TaskTracker::default());
    let scenario = async {
        let first = tracker.wait_for_task(id).await;
        let transfer = leader.transfer_leadership(cluster.others(id)[0]);
        let guard_revoked = eventually("the guard is revoked", || first.check().is_err());
        drop(select(Box::pin(transfer), Box::pin(guard_revoked)).await);
        eventually("the leader task restarts", || tracker.started.borrow().len() == 2).await;
        assert!(first.check().is_err() && tracker.wait_for_task(id).await.token() > first.token());
    };
    let task = leader.while_leading(|guard| tracker.run_task(id, guard));
    assert!(matches!(select(pin!(task), pin!(scenario)).await, Either::Right(_)));
}

#[tokio::test(start_paused = true)]
async fn handle_of_a_leader_task_is_fenced() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let tracker = &TaskTracker::default();
    let task = cluster.node(leader).while_leading(|lead| tracker.run_task(leader, lead));

    let scenario = async {
        let lead = tracker.wait_for_task(leader).await;
        let handle = lead.handle();
        let add = || Command::Add(7, 1);
        assert_eq!(handle.write(add()).await, Ok(1));
        for _ in 0..2 {
            assert_eq!(handle.write_once_checked("first", add()).await, Ok(2));
        }
        assert_eq!(handle.write_many([add(), add()]).await, [Ok(3), Ok(4)]);

        cluster.node(leader).transfer_leadership(cluster.others(leader)[0]).await.unwrap();

        let batch = handle.write_many([add(), add()]).await;
        assert_matches!(batch[..], [Err(Error::NotLeader { .. }), Err(Error::Unavailable(_))]);
        for fenced in [
            lead.write(add()).await,
            handle.write(add()).await,
            handle.write_once_checked("second", add()).await,
            handle.prepare(add()).await,
        ] {
            assert_matches!(fenced, Err(Error::NotLeader { .. }));
        }
        assert_eq!(handle.read(7).await, Ok(4));
        assert_eq!(handle.watch(7).next().await, Ok(4));
        assert_eq!(cluster.node(leader).handle().write(add()).await, Ok(5));
    };
    assert!(matches!(select(pin!(task), pin!(scenario)).await, Either::Right(_)));
}
