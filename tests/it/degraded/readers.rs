//! Tests clients that request large results, and then stop reading.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    thread,
};

use bytes::Bytes;
use futures_util::future::{join, join_all};
use serde::{Deserialize, Serialize};
use sixbells::{Client, ClientConfig, Mode, StateMachine};

use crate::support::{TcpCluster, eventually, real_time};

const READS: usize = 100;
const RESULT_BYTES: usize = 1 << 20;

/// For each test, the number of large queries that have run.
static QUERIES: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];

/// A query with the index of a counter has a large result.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Large;

impl StateMachine for Large {
    type Command = ();
    type Response = ();
    type Query = Option<usize>;
    type Answer = Bytes;

    fn apply(&mut self, (): ()) {}

    fn query(&self, counter: Option<usize>) -> Bytes {
        let Some(counter) = counter else { return Bytes::new() };
        QUERIES[counter].fetch_add(1, SeqCst);
        vec![0; RESULT_BYTES].into()
    }
}

async fn assert_frozen_client_is_limited(addr: &str, mode: Mode, counter: usize) {
    let config = ClientConfig { mode, ..real_time::client_config() };
    let client = Client::<Large>::connect([addr], config.clone()).await.unwrap();
    client.write(()).await.unwrap();
    client.read(None).await.unwrap();

    let read_with_another_client = async || {
        let other = Client::<Large>::connect([addr], config.clone()).await.unwrap();
        // Each round trip gives the node a turn at the frozen client's queries.
        for _ in 0..READS {
            other.read(None).await.unwrap();
        }
    };
    let freeze = async {
        eventually("the queries have arrived", || QUERIES[counter].load(SeqCst) > 0).await;
        let before = QUERIES[counter].load(SeqCst);
        // The first client runs on this thread, so it reads nothing until the scope ends.
        thread::scope(|scope| {
            scope.spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(read_with_another_client());
            });
        });
        QUERIES[counter].load(SeqCst) - before
    };
    let reads =
        (0..READS).map(async |_| client.read(Some(counter)).await.map(|result| result.len()));

    let (lengths, queries_while_frozen) = join(join_all(reads), freeze).await;

    // The connection's share is 16 results, and the sockets buffer some more.
    assert!(queries_while_frozen < 60, "{queries_while_frozen} queries ran");
    assert_eq!(lengths, vec![Ok(RESULT_BYTES); READS]);
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn frozen_client_holds_few_results_and_delays_no_other() {
    let cluster = TcpCluster::<Large>::start(1, real_time::config()).await;
    assert_frozen_client_is_limited(&cluster.addrs[0], Mode::Strong, 0).await;
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn frozen_client_holds_few_results_in_eventual_mode() {
    let cluster = TcpCluster::<Large>::new(1);
    let _node = cluster.builder(1).start_eventual().await.unwrap();
    assert_frozen_client_is_limited(&cluster.addrs[0], Mode::Eventual, 1).await;
}
