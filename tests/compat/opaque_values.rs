//! Tests that no build drops or changes a value where the schemas cannot show it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sixbells::{Config, Node, Refusal, StateMachine};

use crate::support::{Hosts, eventually, sleep_secs, with_retries};

macro_rules! builds {
    ($($name:ident: $item:ty, release $release:literal, may_lose $may_lose:expr;)*) => {$(
        #[derive(Clone, Default, Serialize, Deserialize)]
        #[serde(rename = "Shop")]
        struct $name {
            items: Vec<$item>,
        }

        impl StateMachine for $name {
            const RELEASE: u32 = $release;
            const MAY_LOSE: &[&str] = &$may_lose;
            type Command = $item;
            type Response = ();
            type Query = ();
            type Answer = usize;

            fn data_name() -> &'static str {
                "Shop"
            }

            fn apply(&mut self, item: $item) {
                self.items.push(item);
            }

            fn query(&self, (): ()) -> usize {
                self.items.len()
            }
        }
    )*};
}

builds! {
    Plain: Payment, release 0, may_lose [];
    LosingTips: Payment, release 0, may_lose ["tip"];
    Tipped: TippedPayment, release 0, may_lose [];
    NextRelease: TippedPayment, release 1, may_lose [];
    Narrow: (f32, BTreeSet<u8>, Tier), release 0, may_lose [];
    Wide: (f64, Vec<u8>, WideTier), release 0, may_lose [];
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Payment {
    Card { cents: u64 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename = "Payment")]
enum TippedPayment {
    Card {
        cents: u64,
        #[serde(default)]
        tip: u64,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Tier {
    Free,
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename = "Tier")]
enum WideTier {
    Free,
    Gold,
    #[serde(other)]
    Unknown,
}

fn card(tip: u64) -> TippedPayment {
    TippedPayment::Card { cents: 900, tip }
}

async fn with_tips(tips: &[u64], has_snapshot: bool) -> Hosts {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start::<Tipped>(1).await;
    for tip in tips {
        with_retries(async || node.handle().write(card(*tip)).await).await;
    }
    if has_snapshot {
        node.snapshot().await.unwrap();
    }
    node.shutdown().await;
    hosts
}

/// Returns nodes 1 and 2, of which node 1 leads, and node 3 after its upgrade.
async fn with_canary<Old: StateMachine, New: StateMachine>(
    hosts: &mut Hosts,
) -> ([Node<Old>; 2], Node<New>) {
    let old = [hosts.start::<Old>(1).await, hosts.start::<Old>(2).await];
    let third = hosts.start::<Old>(3).await;
    eventually("the node is ready", || third.ready().is_ok()).await;
    with_retries(async || third.read_with(|_| ()).await).await;
    third.shutdown().await;

    let canary = hosts.start::<New>(3).await;
    with_retries(async || canary.read_with(|_| ()).await).await;
    if old[0].status().leader != Some(1) {
        with_retries(async || old[0].transfer_leadership(1).await).await;
    }
    // The members fetch each other's schemas with their next probes.
    sleep_secs(5).await;
    (old, canary)
}

#[tokio::test(start_paused = true)]
async fn value_in_an_opaque_type_is_dropped_only_if_it_may_be_lost() {
    for has_snapshot in [false, true] {
        let mut hosts = with_tips(&[0, 100], has_snapshot).await;
        for _ in 0..2 {
            let error = hosts.try_start::<Plain>(1).await.unwrap_err().to_string();
            assert!(error.contains("list \"tip\" in `StateMachine::MAY_LOSE`"), "{error}");
        }
        hosts.start::<Tipped>(1).await.shutdown().await;
    }
    with_tips(&[100], true).await.start::<LosingTips>(1).await.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn unused_field_of_an_opaque_type_can_be_rolled_back() {
    let mut hosts = with_tips(&[0], true).await;
    let node = hosts.start::<Plain>(1).await;
    assert_eq!(with_retries(async || node.handle().read(()).await).await, 1);
}

#[tokio::test(start_paused = true)]
async fn old_leader_refuses_a_new_field_of_an_opaque_type() {
    let mut hosts = Hosts::new(3, Config::default());
    let (_old, canary) = with_canary::<Plain, Tipped>(&mut hosts).await;

    let error = canary.handle().write(card(100)).await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::NotUpgraded), "{error}");
    canary.handle().write(card(0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn old_leader_refuses_a_value_that_it_would_change() {
    let mut hosts = Hosts::new(3, Config::default());
    let (_old, canary) = with_canary::<Narrow, Wide>(&mut hosts).await;
    canary.handle().write((0.5, vec![1, 3], WideTier::Free)).await.unwrap();

    for item in [
        (1_234_567.89, vec![], WideTier::Free),
        (0.5, vec![3, 1, 3], WideTier::Free),
        (0.5, vec![], WideTier::Gold),
    ] {
        let error = canary.handle().write(item).await.unwrap_err();
        assert_eq!(error.refusal(), Some(Refusal::NotUpgraded), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn opaque_command_waits_while_the_last_old_member_is_down() {
    let mut hosts = Hosts::new(3, Config::default());
    let ([first, second], canary) = with_canary::<Plain, NextRelease>(&mut hosts).await;
    with_retries(async || first.handle().write(Payment::Card { cents: 1 }).await).await;
    second.shutdown().await;
    let _second = hosts.start::<NextRelease>(2).await;
    first.shutdown().await;
    with_retries(async || canary.handle().read(()).await).await;

    canary.handle().write(card(100)).await.unwrap_err();
    assert_eq!(with_retries(async || canary.handle().read(()).await).await, 1);

    let _first = hosts.start::<NextRelease>(1).await;
    sleep_secs(30).await;
    canary.handle().write(card(100)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn opaque_command_is_refused_in_eventual_mode_while_a_member_is_older() {
    let mut hosts = Hosts::new(2, Config::default());
    let old = hosts.start_eventual::<Plain>(1).await;
    let second = hosts.start_eventual::<Plain>(2).await;
    with_retries(async || second.handle().write(Payment::Card { cents: 1 }).await).await;
    second.shutdown().await;

    let canary = hosts.start_eventual::<NextRelease>(2).await;
    sleep_secs(5).await;
    let error = canary.handle().write(card(100)).await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::NotUpgraded), "{error}");

    old.shutdown().await;
    let _upgraded = hosts.start_eventual::<NextRelease>(1).await;
    sleep_secs(30).await;
    canary.handle().write(card(100)).await.unwrap();
}
