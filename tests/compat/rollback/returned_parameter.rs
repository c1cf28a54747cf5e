//! Tests a parameter that one deployment removes, and a later one brings back.

use sixbells::{ErrorCode, Mode};

use super::{
    changes::{pay, pay_extra},
    members::{Build, Members, build},
};
use crate::support::{AnyNode, IDS, MODES, sleep_secs};

/// Returns three members that have removed the parameter, with node 1 as their leader.
async fn without_parameter(mode: Mode) -> Members {
    let mut members = Members::new(mode);
    assert!(members.deploy(&IDS, build!(with_parameter)).await);
    members.send(1, pay).await.unwrap();
    assert!(members.roll_out(&IDS, build!(parameter_reverted)).await);
    members.make_leader(1).await;
    exchange_schemas().await;
    members
}

async fn exchange_schemas() {
    sleep_secs(10).await;
}

async fn assert_parameter_is_refused(members: &mut Members, via: u64) {
    let error = members.send(via, pay_extra).await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::OlderRelease, "{error}");
    assert!(error.to_string().contains("`Command::Pay.extra`"), "{error}");
    members.send(via, pay).await.unwrap();
}

async fn assert_waits_for_every_member(mode: Mode, with_parameter: Build) {
    let mut members = without_parameter(mode).await;

    assert!(members.deploy(&[3], with_parameter).await);
    exchange_schemas().await;
    assert_parameter_is_refused(&mut members, 3).await;

    assert!(members.deploy(&[2], with_parameter).await);
    members.make_leader(2).await;
    assert_parameter_is_refused(&mut members, 2).await;

    assert!(members.deploy(&[1], with_parameter).await);
    exchange_schemas().await;
    members.send(3, pay_extra).await.unwrap();
    exchange_schemas().await;
    for id in IDS {
        assert_eq!(members.facts(id).await.unwrap(), members.facts(3).await.unwrap());
        assert!(members.facts(id).await.unwrap().is_superset(&members.acknowledged));
    }
}

#[tokio::test(start_paused = true)]
async fn relanded_parameter_is_refused_until_every_member_knows_it() {
    for mode in MODES {
        assert_waits_for_every_member(mode, build!(parameter_relanded)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn parameter_of_a_rollback_is_refused_until_every_member_knows_it() {
    assert_waits_for_every_member(Mode::Strong, build!(with_parameter)).await;
}

#[tokio::test(start_paused = true)]
async fn old_leader_refuses_the_parameter_of_a_client_only_while_a_member_knows_it() {
    use super::builds::with_parameter::{Shop, ShopHandle};

    let mut members = without_parameter(Mode::Strong).await;
    let client = ShopHandle::from(members.hosts.client::<Shop>());
    client.pay(100, Some(100)).await.unwrap();

    // The parameter was masked, so a build that reads it again does not find it in the log.
    assert!(members.deploy(&[3], build!(parameter_relanded)).await);
    assert!(!members.facts(3).await.unwrap().contains("extra 100"));
    exchange_schemas().await;
    let AnyNode::Strong(leader) = &members.running[&1].node else { unreachable!() };
    assert_eq!(leader.status().leader, Some(1));
    assert_eq!(client.pay(101, Some(101)).await.unwrap_err().code(), ErrorCode::OlderRelease);

    members.wipe(3).await;
    assert!(members.deploy(&[3], build!(parameter_reverted)).await);
    exchange_schemas().await;
    client.pay(102, Some(102)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn parameter_is_refused_while_its_removal_is_rolled_out() {
    for mode in MODES {
        let mut members = Members::new(mode);
        assert!(members.deploy(&IDS, build!(with_parameter)).await);
        assert!(members.deploy(&[3], build!(parameter_reverted)).await);
        exchange_schemas().await;

        for leader in [1, 3] {
            members.make_leader(leader).await;
            assert_parameter_is_refused(&mut members, 2).await;
        }
    }
}
