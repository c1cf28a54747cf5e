//! Takes the types through a cluster of three nodes.

use rust_decimal::Decimal;
use serde_json::{Value, json};
use sixbells::{Config, ErrorCode, MemoryCluster, Node, StateMachine, http::Api};
use uuid::Uuid;

use crate::{
    billing::{
        Account, account_json, new,
        old::{Billing, BillingHandle},
    },
    http::send,
    support::{Hosts, Wait, with_retries},
};

const ID: Uuid = Uuid::from_u128(7);

fn account() -> Account {
    let mut account: Account = serde_json::from_value(account_json()).unwrap();
    account.prices.reverse();
    account
}

async fn assert_has_account(node: &Node<Billing>) {
    let billing = BillingHandle::from(node.handle());
    let found = with_retries(async || billing.account(ID).await).await.unwrap();
    // `==` would ignore the scale of a `Decimal` and the order of an `IndexMap`.
    assert_eq!(format!("{found:?}"), format!("{:?}", account()));
}

/// Restarts each node from a snapshot as version `S`, and writes until their state hashes agree.
async fn roll_out<S: StateMachine>(hosts: &mut Hosts, nodes: &mut Vec<Node<Billing>>) {
    let billing = BillingHandle::from(hosts.client());
    for id in 1..=3 {
        with_retries(async || billing.open(Uuid::nil(), account()).await).await;
        let node = nodes.remove(0);
        assert_has_account(&node).await;
        node.snapshot().await.unwrap();
        node.shutdown().await;

        nodes.push(hosts.start::<S>(id).await.spoken_to_as());
        assert_has_account(&nodes[2]).await;
    }

    let restarted_at = nodes[2].status().applied.unwrap().index;
    let mut wait = Wait::new("the members compare their hashes");
    while nodes.iter().any(|node| node.status().agreed <= Some(restarted_at)) {
        billing.open(Uuid::nil(), account()).await.unwrap();
        wait.tick().await;
    }
}

#[tokio::test(start_paused = true)]
async fn values_survive_restarts_and_an_upgrade() {
    let mut hosts = Hosts::new(3, Config { state_hash_entries: 3, ..Config::default() });
    let mut nodes = vec![hosts.start(1).await, hosts.start(2).await, hosts.start(3).await];
    let billing = BillingHandle::from(hosts.client());
    with_retries(async || billing.open(ID, account()).await).await;

    roll_out::<Billing>(&mut hosts, &mut nodes).await;
    roll_out::<new::Billing>(&mut hosts, &mut nodes).await;
}

#[tokio::test(start_paused = true)]
async fn caught_overflow_changes_nothing() {
    let cluster = MemoryCluster::start().await.unwrap();
    let billing = BillingHandle::from(cluster.client());
    billing.open(ID, account()).await.unwrap();

    for id in 1..=3 {
        let error = billing.charge(ID, Decimal::MAX).await.unwrap_err();
        assert_eq!(error.code(), ErrorCode::Panicked, "{error}");
        assert_has_account(cluster.node(id)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn http_api_uses_the_json_of_serde() {
    let cluster = MemoryCluster::<Billing>::start().await.unwrap();
    let api = Api::new(cluster.client(), ["open", "account"]).unwrap();
    let open = json!({"id": ID, "account": account_json()}).to_string();

    for (head, body, expected) in [
        ("POST /open".to_owned(), open, Value::Null),
        (format!("GET /account?id={ID}"), String::new(), account_json()),
    ] {
        let (_, result) = send(&api, &head, &body).await;
        assert_eq!(serde_json::from_str::<Value>(&result).unwrap(), expected);
    }
}
