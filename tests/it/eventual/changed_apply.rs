//! Tests the warning about a version whose `apply` changes responses that are already final.

#![expect(clippy::disallowed_types, reason = "the test needs a random iteration order")]

use std::{assert_matches, collections::HashMap};

use serde::{Deserialize, Serialize};
use sixbells::{Config, EventualNode, Settled, StateMachine};

use crate::support::{Hosts, IDS, wait_for_why, with_retries};

/// Charges `FEE` for each command, and responds with the total.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Fees<const FEE: u64>(u64);

impl<const FEE: u64> StateMachine for Fees<FEE> {
    type Command = ();
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, (): ()) -> u64 {
        self.0 += FEE;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// Responds with a map whose encoding differs every time.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Squares;

impl StateMachine for Squares {
    type Command = ();
    type Response = HashMap<u64, u64>;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): ()) -> HashMap<u64, u64> {
        (0..200).map(|n| (n, n * n)).collect()
    }

    fn query(&self, (): ()) {}
}

/// Makes one write final, and stops node 1 without a shutdown. Returns the other two nodes.
async fn write_and_kill<S: StateMachine<Command = ()>>(hosts: &mut Hosts) -> Vec<EventualNode<S>> {
    let mut nodes = Vec::new();
    for id in IDS {
        nodes.push(hosts.start_eventual::<S>(id).await);
    }
    let receipt = with_retries(async || nodes[0].write_with_receipt(()).await).await;
    assert_matches!(receipt.settled().await, Ok(Settled::Final));

    nodes.split_off(1)
}

#[tokio::test(start_paused = true)]
async fn why_reports_a_changed_apply_until_the_change_is_reverted() {
    let mut hosts = Hosts::at_start_of_minute(3, Config::default()).await;
    let others = write_and_kill::<Fees<1>>(&mut hosts).await;

    let changed = hosts.start_eventual::<Fees<5>>(1).await;
    let warnings = changed.status().warnings.concat();
    assert!(warnings.contains("`at.release()`"), "{warnings:?}");
    let why = wait_for_why(async || others[0].why().await, |why| why.findings.len() == 1).await;
    assert!(why.to_string().contains("changed a response that is already final"), "{why}");

    drop(changed);
    let reverted = hosts.start_eventual::<Fees<1>>(1).await;
    assert_eq!(reverted.status().warnings, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn response_with_a_hash_map_raises_no_warning() {
    let mut hosts = Hosts::new(3, Config::default());
    let _others = write_and_kill::<Squares>(&mut hosts).await;

    let restarted = hosts.start_eventual::<Squares>(1).await;
    assert_eq!(restarted.status().warnings, [""; 0]);
}
