//! Tests requests that share a trace, and therefore a request ID. The ID appears in errors, logs
//! and messages, but never decides an outcome.

use std::{assert_matches, cell::Cell, future::pending, pin::pin, time::Duration};

use futures_util::future::{Either, join, join_all, select};
use sixbells::{
    Client, ClientConfig, Config, Error, Handle, Mode, Refusal,
    plant::set_apply_cost_hook,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::Kind,
    within_trace,
};
use tokio::sync::mpsc;

use crate::support::{Account, Cluster, Command, EventualCluster, Ledger};

const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const TRACE_ID: u128 = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;

thread_local! {
    static APPLY_COST: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Blocks `apply` on every node, so that proposals stay in flight after their callers time out.
fn block_apply() {
    APPLY_COST.set(Duration::MAX);
    set_apply_cost_hook(Some(|_| APPLY_COST.get()));
}

/// Runs `request` in the shared trace, and unblocks `apply` once the leader has received it.
async fn traced_until_unblocked<T>(request: impl Future<Output = T>) -> T {
    let unblock = async {
        TokioRuntime::sleep(Duration::from_millis(100)).await;
        APPLY_COST.set(Duration::ZERO);
    };
    join(within_trace(TRACEPARENT, request), unblock).await.0
}

/// Runs `write` in the shared trace until it times out. Its proposal stays in flight.
async fn leave_in_flight(write: impl Future<Output = Result<i64, Error>>) {
    block_apply();
    let result = within_trace(TRACEPARENT, write).await;
    assert_matches!(result, Err(Error::Unknown(_)));
}

/// Starts three nodes whose requests time out after a second. Returns the cluster and its leader.
/// A trial would keep a blocked command out of the log.
async fn start() -> (Cluster, u64) {
    let config = Config { request_timeout: Duration::from_secs(1), ..Config::default() };
    let cluster = Cluster::start_without_trials(3, config).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 0, 1).await.unwrap();
    (cluster, leader)
}

fn connect(cluster: &Cluster, name: &str) -> Client<Ledger> {
    let config = ClientConfig { deadline: Duration::from_secs(1), ..ClientConfig::default() };
    cluster.connect(name, config, &[1, 2, 3])
}

#[tokio::test(start_paused = true)]
async fn write_after_a_timeout_in_the_same_trace_is_applied() {
    let (cluster, leader) = start().await;
    let callers: [(&str, Handle<Ledger>); 3] = [
        ("leader", cluster.node(leader).handle()),
        ("follower", cluster.node(cluster.others(leader)[0]).handle()),
        ("client", connect(&cluster, "client").into()),
    ];

    let mut counter = 0;
    for (caller, handle) in callers {
        handle.write(Command::Add(0, 1)).await.unwrap();
        for method in ["write", "write_once_checked"] {
            counter += 1;
            let write = async |amount| {
                let key = format!("{counter}/{amount}");
                let command = Command::Add(counter, amount);
                match method {
                    "write" => handle.write(command).await,
                    _ => handle.write_once_checked(key, command).await,
                }
            };

            leave_in_flight(write(1)).await;
            let response = traced_until_unblocked(write(20)).await;

            assert_eq!(response, Ok(21), "`{method}` on the {caller}");
            assert_eq!(cluster.converged_value(counter).await, 21);
        }
    }
}

/// Clients with the same session would number their commands alike, and the cluster would take one
/// client's commands for retries of the other's.
#[tokio::test(start_paused = true)]
async fn clients_that_connect_in_the_same_trace_get_their_own_sessions() {
    let (cluster, leader) = start().await;
    let clients = ["a", "b", "c"].map(|name| connect(&cluster, name));
    block_apply();
    cluster.increment(leader, 0, 1).await.unwrap_err();
    let unopened = within_trace(TRACEPARENT, clients[0].write(Command::Add(1, 100))).await;
    assert!(unopened.unwrap_err().is_definite(), "the session was not opened in time");

    let writes = join(clients[1].write(Command::Add(1, 1)), clients[2].write(Command::Add(1, 20)));
    let (first, second) = traced_until_unblocked(writes).await;

    assert!(first.is_ok() && second.is_ok(), "{first:?}, {second:?}");
    assert_eq!(cluster.converged_value(1).await, 21);
}

#[tokio::test(start_paused = true)]
async fn reused_key_is_rejected_while_its_first_command_is_in_flight() {
    let (cluster, leader) = start().await;
    let handle = cluster.node(leader).handle();
    leave_in_flight(handle.write_once_checked("key", Command::Add(1, 1))).await;

    let reused =
        traced_until_unblocked(handle.write_once_checked("key", Command::Add(1, 20))).await;

    assert_eq!(reused.map_err(|error| error.refusal()), Err(Some(Refusal::KeyReused)));
    assert_eq!(cluster.converged_value(1).await, 1);
}

#[tokio::test(start_paused = true)]
async fn retry_in_another_trace_joins_its_original() {
    let (cluster, leader) = start().await;
    let client = connect(&cluster, "client");
    block_apply();
    client.write_once_checked("key", Command::Add(1, 1)).await.unwrap_err();

    let retried =
        traced_until_unblocked(client.write_once_checked("key", Command::Add(1, 1))).await;

    assert_eq!(retried, Ok(1));
    assert_eq!(cluster.status(leader).duplicates, 0, "the retry was not appended to the log");
}

/// Eventual mode derives a session's ID from the request ID that opened it.
#[tokio::test(start_paused = true)]
async fn sessions_in_eventual_mode_differ_within_one_trace() {
    let cluster = EventualCluster::start_paused().await;
    let config = ClientConfig { mode: Mode::Eventual, ..ClientConfig::default() };
    let clients = ["a", "b"].map(|name| cluster.connect::<Account>(name, config.clone(), &[1]));
    let nodes = cluster.nodes.values().map(|node| node.handle());

    for handle in nodes.chain(clients.map(Handle::from)) {
        within_trace(TRACEPARENT, handle.write(1)).await.unwrap().unwrap();
    }

    cluster.assert_converges_to(95).await;
}

#[tokio::test(start_paused = true)]
async fn forwarded_write_many_carries_the_trace_id() {
    let mut cluster = Cluster::new(3, Config::default());
    let traffic = cluster.record_traffic();
    cluster.start_all().await;
    let follower = cluster.node(cluster.others(cluster.leader().await)[0]).handle();

    let commands = [Command::Add(1, 1), Command::Add(1, 1)];
    let responses = within_trace(TRACEPARENT, follower.write_many(commands)).await;

    assert_eq!(responses, [Ok(1), Ok(2)]);
    assert!(traffic.requests(Kind::Admin).iter().any(|message| message.request == TRACE_ID));
}

#[tokio::test(start_paused = true)]
async fn writes_of_a_leader_task_carry_the_trace_id() {
    let (cluster, leader) = start().await;
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let task = cluster.node(leader).while_leading(|lead| {
        sender.send(lead).unwrap();
        pending::<()>()
    });
    let task = pin!(task);
    let Either::Right((Some(lead), _)) = select(task, pin!(receiver.recv())).await else {
        panic!("the leader task did not start");
    };

    block_apply();
    let writes = [1, 20].map(|amount| lead.write(Command::Add(1, amount)));
    let results = within_trace(TRACEPARENT, join_all(writes)).await;

    for result in results {
        assert_eq!(result.unwrap_err().request_id(), Some(&*format!("{TRACE_ID:032x}")));
    }
}
