//! Tests application versions whose schemas differ even though `RELEASE` was not incremented. No
//! member may stop, and no value may be lost.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sixbells::{ErrorCode, StateMachine};

use crate::support::{
    addr, assert_refused_with, eventually,
    till::{
        More, Old, PAY, Renamed, Till, VersionedCommand, assert_not_upgraded, hosts, make_leader,
        pay, programs, start_three_old_nodes, with_one_payment,
    },
    with_retries,
};

programs! {
    Raised 1 { Pay { amount: u64, #[serde(default)] fee: u64 }, Tip } { Self::Pay { amount, fee } => amount - fee, Self::Tip => 1 }
    Signed 0 { Pay { amount: u64, #[serde(skip_deserializing)] by: u64 }, Tip } { Self::Pay { amount, by } => amount + by, Self::Tip => 1 }
    Noted 0 { Pay { amount: u64, note: Option<String> } } { Self::Pay { amount, .. } => amount }
    Fewer 0 { Pay { amount: u64 } } { Self::Pay { amount } => amount }
    Bare 0 - "Command::Pay.amount" { Pay {}, Tip } { Self::Pay {} => 100, Self::Tip => 1 }
}

/// Once such a command is in the log, it would stop every node after the upgrade.
#[tokio::test(start_paused = true)]
async fn old_leader_rejects_variant_removed_by_upgraded_member() {
    let mut cluster = hosts(3);
    let [node1, _node2, node3] = start_three_old_nodes(&mut cluster).await;
    make_leader(&node3).await;
    node1.shutdown().await;
    let node1 = cluster.start::<Till<Fewer>>(1).await;
    // This no-op membership change makes the leader probe all members and learn the new schema.
    with_retries(async || node3.add(1, addr(1)).await).await;
    assert_not_upgraded(
        cluster.client::<Till<Old>>().write(Old::Tip).await,
        "unknown variant `Tip`",
    );
    assert_eq!(pay(&node1, "second", Fewer::Pay { amount: 1 }).await, 101);
}

/// A mistyped replacement must not shrink the cluster to two voters. A removed node must report its
/// removal, not a loss of quorum.
#[tokio::test(start_paused = true)]
async fn replace_rejects_existing_voter_and_removed_node_reports_removal() {
    let mut cluster = hosts(3);
    let [node1, _node2, node3] = start_three_old_nodes(&mut cluster).await;
    let error = node1.replace(3, 2, addr(2)).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::Invalid, "node 2 is already a voter");

    with_retries(async || node1.remove(3).await).await;
    node3.stopped().await;
    let why = node3.why().await;
    assert_eq!(
        why.findings.iter().map(|finding| finding.cause).collect::<Vec<_>>(),
        [sixbells::why::Cause::NotAMember],
        "{why}"
    );
}

#[tokio::test(start_paused = true)]
async fn renamed_field_prevents_startup_in_eventual_mode() {
    let mut cluster = hosts(1);
    let old = cluster.start_eventual::<Till<Old>>(1).await;
    with_retries(async || old.handle().write_once_checked("first", PAY).await).await;
    old.shutdown().await;

    let error = cluster.try_start_eventual::<Till<Renamed>>(1).await.unwrap_err().to_string();
    assert!(error.contains("`Command::Pay.amount`"), "{error}");
}

/// Ignoring an unknown field, such as a query's filter, would produce a wrong result.
#[tokio::test(start_paused = true)]
async fn unknown_field_is_rejected_unless_it_was_removed() {
    let mut cluster = with_one_payment().await;
    let old = cluster.start::<Till<Old>>(1).await;
    let client = cluster.client::<Till<More>>();
    assert_eq!(with_retries(async || client.read(More::Tip).await).await, 101);
    assert_not_upgraded(
        client.read(More::Pay { amount: 5, fee: 1 }).await,
        "`Command::Pay.fee` in this query",
    );
    assert_not_upgraded(
        client.write(More::Pay { amount: 5, fee: 1 }).await,
        "`Command::Pay.fee` in this command",
    );
    old.shutdown().await;

    let _bare = cluster.start::<Till<Bare>>(1).await;
    let client = cluster.client::<Till<Old>>();
    assert_eq!(with_retries(async || client.write_once_checked("second", PAY).await).await, 200);
    assert_eq!(client.read(PAY).await.unwrap(), 300);
}

#[tokio::test(start_paused = true)]
async fn unknown_field_is_accepted_only_if_it_is_none() {
    let mut cluster = hosts(3);
    let _nodes = start_three_old_nodes(&mut cluster).await;
    let client = cluster.client::<Till<Noted>>();

    let empty = Noted::Pay { amount: 5, note: Some(String::new()) };
    assert_not_upgraded(client.write(empty).await, "`Command::Pay.note`");
    assert_eq!(client.write(Noted::Pay { amount: 5, note: None }).await, Ok(105));
}

#[tokio::test(start_paused = true)]
async fn field_skipped_on_deserialization_is_accepted() {
    let mut cluster = hosts(1);
    let node = cluster.start::<Till<Signed>>(1).await;
    assert_eq!(pay(&node, "first", Signed::Pay { amount: 100, by: 7 }).await, 100);
    assert_eq!(
        cluster.client::<Till<Signed>>().read(Signed::Pay { amount: 1, by: 7 }).await.unwrap(),
        101
    );
}

/// The old version would ignore the fee when replaying the log, and compute 200 instead of 170.
#[tokio::test(start_paused = true)]
async fn rollback_is_rejected_if_log_would_be_misread() {
    async fn rollback_error<P: VersionedCommand>(with_fee: P) -> String {
        let mut cluster = with_one_payment().await;
        let new = cluster.start::<Till<P>>(1).await;
        assert_eq!(pay(&new, "second", with_fee).await, 170);
        new.shutdown().await;
        match cluster.try_start::<Till<Old>>(1).await {
            Ok(old) => old.stopped().await,
            Err(rejected) => rejected.to_string(),
        }
    }

    let rejected = rollback_error(Raised::Pay { amount: 100, fee: 30 }).await;
    assert!(
        rejected.contains("`Command::Pay.fee`")
            || rejected.contains("upgraded to application version 1"),
        "{rejected}"
    );

    let rejected = rollback_error(More::Pay { amount: 100, fee: 30 }).await;
    assert!(
        rejected.contains("a command in the log has the field `Command::Pay.fee`"),
        "{rejected}"
    );
}

/// Flattening the state changes its hash, which must not be blamed on a nondeterministic `apply`.
#[tokio::test(start_paused = true)]
async fn flattened_state_is_not_reported_as_divergence() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Flat {
        #[serde(flatten)]
        all: BTreeMap<String, u64>,
    }
    impl StateMachine for Flat {
        type Command = Old;
        type Response = u64;
        type Query = Old;
        type Answer = u64;

        fn data_name() -> &'static str {
            "Till"
        }

        fn apply(&mut self, command: Old) -> u64 {
            let sum = self.all.entry("sum".into()).or_default();
            *sum += command.adds();
            *sum
        }

        fn query(&self, _: Old) -> u64 {
            self.all["sum"]
        }
    }

    let mut cluster = hosts(3);
    let [node1, node2, _node3] = start_three_old_nodes(&mut cluster).await;

    node1.shutdown().await;
    let node1 = cluster.try_start::<Flat>(1).await.unwrap();
    for index in 0..20 {
        pay(&node2, &index.to_string(), PAY).await;
    }
    eventually("the old members agree", || node2.status().agreed.is_some()).await;
    assert_eq!(with_retries(async || node1.handle().read(PAY).await).await, 2_100);
    assert_eq!(node1.status().fault, None);
}
