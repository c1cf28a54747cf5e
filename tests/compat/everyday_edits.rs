//! Tests whether a node starts after a common edit of its types, and what it advises if not.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};
use sixbells::{Config, Node, StateMachine, schema::Schema};

use crate::support::{Hosts, with_retries};

type Orders = BTreeMap<u8, u8>;

/// Defines each version from the fields of `Shop`, the fields of its `Archive`, and further items.
macro_rules! versions {
    ($($name:ident { $($shop:tt)* } { $($archive:tt)* } { $($items:tt)* })*) => {$(
        mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Shop { $($shop)* archive: Archive }

            #[derive(Clone, Default, Serialize, Deserialize)]
            struct Archive { due: Option<SystemTime>, $($archive)* }

            #[sixbells::state_machine]
            impl Shop {
                $($items)*

                pub fn schedule(&mut self, time: SystemTime, delay: Duration) -> Option<SystemTime> {
                    self.archive.due.replace(time + delay)
                }
            }
        }
    )*};
}

versions! {
    first { orders: Orders, } {} {
        pub fn order(&mut self, id: u8) { self.orders.insert(id, 1); }
    }
    timed { #[serde(default)] backoff: Duration, orders: Orders, } {} {
        pub fn wait(&mut self, backoff: Duration) { self.backoff = backoff; }
        pub fn order(&mut self, id: u8) { self.orders.insert(id, 1); }
    }
    moved {} { #[serde(default)] orders: Orders } {}
    both { orders: Orders, } { #[serde(default)] orders: Orders } {}
    dropped {} { #[serde(default)] orders: Orders } { const MAY_LOSE: &[&str] = &["Shop.orders"]; }
    required { orders: Orders, total: u64, } {} { pub fn order(&mut self, _id: u8, _count: u8) {} }
}

/// Returns a stopped node whose log has two orders.
async fn with_log() -> Hosts {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start(1).await;
    for id in [1, 2] {
        first::ShopHandle::from(node.handle()).order(id).await.unwrap();
    }
    node.shutdown().await;
    hosts
}

async fn snapshot_and_stop<S: StateMachine>(node: Node<S>) {
    with_retries(async || node.read_with(|_| ()).await).await;
    node.snapshot().await.unwrap();
    node.shutdown().await;
}

async fn with_snapshot() -> Hosts {
    let mut hosts = with_log().await;
    snapshot_and_stop(hosts.start::<first::Shop>(1).await).await;
    hosts
}

async fn assert_refused<S: StateMachine>(hosts: &mut Hosts, advice: &str) {
    // The node may learn that the entries are committed only after it has started.
    let error = match hosts.try_start::<S>(1).await {
        Ok(node) => {
            assert!(node.read_with(|_| ()).await.is_err(), "the node serves");
            node.stopped().await
        }
        Err(error) => error.to_string(),
    };
    assert!(error.contains(advice), "{error}");
}

#[tokio::test(start_paused = true)]
async fn duration_before_a_system_time_can_be_added_and_rolled_back() {
    let mut hosts = Hosts::new(3, Config::default());
    let node1 = hosts.start::<first::Shop>(1).await;
    let _others = [hosts.start::<first::Shop>(2).await, hosts.start(3).await];
    let shop = first::ShopHandle::from(hosts.client());
    let schedule = async || shop.schedule(SystemTime::UNIX_EPOCH, Duration::ZERO).await;
    with_retries(schedule).await;
    snapshot_and_stop(node1).await;

    let node1 = hosts.start::<timed::Shop>(1).await;
    with_retries(async || node1.read_with(|_| ()).await).await;
    assert_eq!(with_retries(schedule).await, Some(SystemTime::UNIX_EPOCH));
    snapshot_and_stop(node1).await;

    snapshot_and_stop(hosts.start::<first::Shop>(1).await).await;
}

/// Otherwise, an unchanged program would disagree with its data and its peers from older builds.
#[test]
fn stored_schema_keeps_one_shape_for_both_time_types() {
    assert_eq!(Schema::of::<(Duration, SystemTime)>(), Schema::of::<(Duration, Duration)>());
    assert_eq!(Schema::of::<(SystemTime, Duration)>(), Schema::of::<(SystemTime, SystemTime)>());
}

#[tokio::test(start_paused = true)]
async fn moved_collection_needs_may_lose() {
    let advice = "list \"Shop.orders\"";
    assert_refused::<moved::Shop>(&mut with_log().await, advice).await;
    let mut hosts = with_snapshot().await;
    assert_refused::<moved::Shop>(&mut hosts, advice).await;

    // The entry is needed for as long as the snapshot has the old field.
    hosts.start::<dropped::Shop>(1).await.shutdown().await;
    assert_refused::<moved::Shop>(&mut hosts, advice).await;
    let node = hosts.start::<dropped::Shop>(1).await;
    let shop = dropped::ShopHandle::from(node.handle());
    with_retries(async || shop.schedule(SystemTime::UNIX_EPOCH, Duration::ZERO).await).await;
    snapshot_and_stop(node).await;
    hosts.start::<moved::Shop>(1).await.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn refusal_explains_a_missing_field_parameter_or_method() {
    let advice = "If it moved, put it back";
    assert_refused::<required::Shop>(&mut with_snapshot().await, advice).await;
    assert_refused::<required::Shop>(&mut with_log().await, advice).await;

    assert_refused::<both::Shop>(&mut with_log().await, "stop its callers").await;
}

#[tokio::test(start_paused = true)]
async fn refusals_also_apply_in_eventual_mode() {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start_eventual(1).await;
    with_retries(async || first::ShopHandle::from(node.handle()).order(1).await).await;
    node.shutdown().await;

    let error = hosts.try_start_eventual::<moved::Shop>(1).await.unwrap_err().to_string();
    assert!(error.contains("list \"Shop.orders\""), "{error}");

    let error = match hosts.try_start_eventual::<both::Shop>(1).await {
        Ok(node) => format!("{:?}", node.ready()),
        Err(error) => error.to_string(),
    };
    assert!(error.contains("stop its callers"), "{error}");
}
