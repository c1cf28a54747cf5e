//! Tests that every command is logged at the position, and on the state, at which it was tried.
//!
//! The state is a hash chain. Each trial notes its call, and each real `apply` looks that up, so a
//! misplaced entry shows even if it does not panic.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::*;

/// What the trials and the nodes have run.
struct Calls {
    /// The ID, the position and the previous chain of each call in a trial.
    tried: BTreeSet<(u64, u64, u64)>,
    applied: BTreeSet<(u64, u64, u64)>,
    /// The chain on which each command last panicked.
    panicked_on: BTreeMap<u64, u64>,
    /// Every chain that a node has had.
    chains: BTreeSet<u64>,
}

impl Calls {
    const fn new() -> Self {
        Self {
            tried: BTreeSet::new(),
            applied: BTreeSet::new(),
            panicked_on: BTreeMap::new(),
            chains: BTreeSet::new(),
        }
    }

    fn assert_consistent_with(&self, results: &[(u64, Result<u64, Error>)]) {
        let misplaced = Vec::from_iter(self.applied.difference(&self.tried));
        assert!(misplaced.is_empty(), "applied where they were not tried: {misplaced:?}");

        for (id, result) in results {
            let times = self.applied.range((*id, 0, 0)..(id + 1, 0, 0)).count();
            let Err(error) = result else {
                assert_eq!(times, 1, "call {id}");
                continue;
            };
            assert!(times <= usize::from(!error.is_definite()), "call {id}: {error}");
            assert_ne!(error.code(), ErrorCode::CarriedOut, "call {id}: {error}");
            if error.code() == ErrorCode::Panicked {
                assert!(self.chains.contains(&self.panicked_on[id]), "call {id} had a wrong state");
            }
        }
    }
}

static CALLS: Mutex<Calls> = Mutex::new(Calls::new());

thread_local! {
    static APPLY_COST: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Holds at most one item.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Stock {
    has_item: bool,
    /// A hash of the IDs of all commands so far.
    chain: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Move {
    id: u64,
    /// Taking from an empty stock panics.
    takes: bool,
}

impl StateMachine for Stock {
    type Command = Move;
    type Response = u64;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, command: Move) -> u64 {
        self.apply_at(command, &At::default())
    }

    fn apply_at(&mut self, Move { id, takes }: Move, at: &At) -> u64 {
        if takes && !self.has_item {
            CALLS.lock().unwrap().panicked_on.insert(id, self.chain);
            // Unlike `panic!`, this prints nothing.
            panic::resume_unwind(Box::new("out of stock"));
        }

        let call = (id, at.order(), self.chain);
        self.has_item = !takes;
        self.chain = (self.chain ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);

        let mut calls = CALLS.lock().unwrap();
        if is_dry_run() {
            calls.tried.insert(call);
        } else {
            calls.applied.insert(call);
            calls.chains.insert(self.chain);
        }
        self.chain ^ at.order()
    }

    fn query(&self, (): ()) {}
}

async fn sleep_ms(ms: u64) {
    TokioRuntime::sleep(Duration::from_millis(ms)).await;
}

/// Takes the leader's quorum for about one lease, slows down `apply`, moves the leadership, and adds
/// and removes readers.
async fn disturb(cluster: &mut Cluster<Stock>, rng: &mut SmallRng) {
    let mut readers = Vec::new();
    for round in 0..20 {
        sleep_ms(rng.random_range(100..600)).await;
        let is_leader = |id: &u64| cluster.status(*id).role == Role::Leader;
        let Some(leader) = (1..=3).find(is_leader) else { continue };
        // A caller that gives up leaves its change running beside the next disturbance.
        let patience = Duration::from_millis([1, 20, 200, 3_000][rng.random_range(0..4)]);

        match rng.random_range(0..9) {
            0..4 => {
                (1..=3).for_each(|id| cluster.isolate(id));
                sleep_ms(rng.random_range(150..700)).await;
                cluster.network.heal();
            }
            4 => APPLY_COST.set(Duration::from_millis([0, 3, 30, 100][rng.random_range(0..4)])),
            5 => drop(cluster.node(leader).transfer_leadership(leader % 3 + 1).await),
            _ => {
                if let Some(reader) = readers.pop() {
                    drop(
                        TokioRuntime::timeout(patience, cluster.node(leader).remove(reader)).await,
                    );
                } else {
                    let reader = 4 + round;
                    readers.push(reader);
                    cluster.start_empty_node(reader).await;
                    let add = cluster.node(leader).add_reader(reader, addr(reader));
                    drop(TokioRuntime::timeout(patience, add).await);
                }
            }
        }
    }
    APPLY_COST.set(Duration::ZERO);
}

/// Returns the result of each call by its ID.
async fn run(seed: u64) -> Vec<(u64, Result<u64, Error>)> {
    let mut cluster = Cluster::<Stock>::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    cluster.leader().await;
    let handles = Vec::from_iter((1..=3).map(|id| cluster.node(id).handle()));

    let is_done = Cell::new(false);
    let next_id = Cell::new(1);
    let callers = handles.iter().cycle().zip(0..9).map(async |(handle, nth)| {
        let mut rng = SmallRng::seed_from_u64(seed * 100 + nth);
        let mut results = Vec::new();
        while !is_done.get() {
            let id = next_id.replace(next_id.get() + 1);
            results.push((id, handle.write(Move { id, takes: rng.random_ratio(1, 4) }).await));
            sleep_ms(rng.random_range(0..150)).await;
        }
        results
    });
    let disturbances = async {
        disturb(&mut cluster, &mut SmallRng::seed_from_u64(seed)).await;
        is_done.set(true);
    };
    let (results, ()) = join(join_all(callers), disturbances).await;

    for id in Vec::from_iter(cluster.nodes.keys().copied()) {
        assert!(id > 3 || cluster.status(id).fault.is_none(), "{:?}", cluster.status(id).fault);
        cluster.shut_down(id).await;
    }
    results.concat()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn commands_are_applied_where_they_were_tried_whatever_disturbs_the_leader() {
    set_apply_cost_hook(Some(|_| APPLY_COST.get()));
    for seed in 0..6 {
        *CALLS.lock().unwrap() = Calls { chains: [0].into(), ..Calls::new() };

        let results = run(seed).await;

        let calls = CALLS.lock().unwrap();
        calls.assert_consistent_with(&results);
        assert!(calls.applied.len() > 50 && !calls.panicked_on.is_empty(), "seed {seed} was idle");
    }
}
