//! Tests that a call which blocks one of several workers delays only requests that need the state.
//!
//! This depends on how tokio schedules tasks, so `.ci/long serde` also runs it against the newest.

use std::{
    sync::{
        RwLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::future::{join, join_all};
use serde::{Deserialize, Serialize};
use sixbells::{
    Client, Config, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{TcpCluster, real_time};

/// Only a node's first slow call runs on a worker, and which tasks it finds there is up to chance.
const TRIALS: usize = 8;

static GATE: RwLock<()> = RwLock::new(());
static IS_BLOCKED: AtomicBool = AtomicBool::new(false);

/// The command or query `true` waits for [`GATE`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct Gated;

impl StateMachine for Gated {
    type Command = bool;
    type Response = ();
    type Query = bool;
    type Answer = ();

    fn apply(&mut self, blocks: bool) {
        self.query(blocks);
    }

    fn query(&self, blocks: bool) {
        if blocks {
            IS_BLOCKED.store(true, SeqCst);
            drop(GATE.read());
        }
    }
}

/// Keeps four connections to the leader busy with `request`, which must go on during `slow_call`.
async fn assert_served_during(
    slow_call: impl AsyncFn(&Client<Gated>),
    request: impl AsyncFn(&Client<Gated>),
) {
    let config = Config { threads: 4, ..real_time::stable_leader_config() };
    let mut cluster = TcpCluster::<Gated>::with_config(3, config);
    // A trial would reach the gate first, and on a thread that is no worker.
    cluster.start_all(&|builder| builder.catch_panics(false)).await;
    let clients = join_all([(); 5].map(|()| cluster.client())).await;
    for client in &clients {
        client.write(false).await.unwrap();
    }

    let gate = GATE.write().unwrap();
    IS_BLOCKED.store(false, SeqCst);
    let callers = clients[1..].iter().cycle().take(12).map(async |client| {
        while !IS_BLOCKED.load(SeqCst) {
            request(client).await;
        }
        request(client).await;
    });
    let served = async {
        let served = tokio::select! {
            _ = join_all(callers) => true,
            () = TokioRuntime::sleep(Duration::from_secs(20)) => false,
        };
        drop(gate);
        served
    };
    let blocker = async {
        request(&clients[0]).await;
        slow_call(&clients[0]).await;
    };

    assert!(join(served, blocker).await.0, "requests waited for the blocked worker");
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn reads_go_on_during_a_slow_query_and_status_during_a_slow_apply() {
    for _ in 0..TRIALS {
        assert_served_during(
            async |client| client.read(true).await.unwrap(),
            async |client| client.read(false).await.unwrap(),
        )
        .await;
        assert_served_during(
            async |client| client.write(true).await.unwrap(),
            async |client| drop(client.status().await.unwrap()),
        )
        .await;
    }
}
