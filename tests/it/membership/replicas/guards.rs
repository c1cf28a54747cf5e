//! Tests the cases in which replicas must not act by themselves.

use sixbells::{Config, Node, inspect, runtime::TokioRuntime, why::Cause};

use super::fleet::{Fleet, with_empty_fleet, with_fleet};
use crate::support::{
    Command, Ledger, NodeStorage, PEERS, addr, eventually, fixture_machine::Shop, intercept,
    sleep_secs,
};

async fn detach_all(fleet: &mut Fleet) {
    for position in 1..=fleet.size {
        fleet.detach(position).await;
    }
}

#[test]
fn two_empty_replicas_wait_until_a_volume_returns() {
    with_fleet(3, async |fleet| {
        fleet.wipe(1).await;
        fleet.assert_serves(&[101, 2, 3]).await;
        fleet.crash(3).await;
        fleet.wipe(1).await;
        let volume = fleet.wipe(2).await;

        sleep_secs(5).await;
        fleet.start(3);
        let why = fleet.wait_for_diagnosis(3, "SIXBELLS_RECOVER=2,101@").await.to_string();
        assert!(why.contains("Node 101 restarted without its data"), "{why}");
        assert!(why.contains("cannot heal without a majority") && !why.contains("aside"), "{why}");
        assert!(!why.contains("members replace"), "{why}");
        assert!(!fleet.has_started(1) && !fleet.has_started(2));

        fleet.mount(2, volume).await;
        fleet.assert_serves(&[201, 2, 3]).await;
    });
}

#[test]
fn loss_of_all_disks_looks_like_a_first_start() {
    with_fleet(3, async |fleet| {
        detach_all(fleet).await;
        fleet.writes = 0;

        fleet.start_all();

        fleet.assert_serves(&[1, 2, 3]).await;
    });
}

#[test]
fn forbidden_bootstrap_waits_for_a_backup() {
    with_fleet(3, async |fleet| {
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().join("backup");
        fleet.node(1).backup(&backup).await.unwrap();
        detach_all(fleet).await;

        for position in 1..=3 {
            fleet.start_with(position, fleet.builder(position).bootstrap(false));
        }
        sleep_secs(5).await;
        fleet.wait_for_warning(2, "sixbells init").await;

        fleet.detach(2).await;
        fleet.start_with(2, fleet.builder(2).bootstrap(false).restore(&backup));
        fleet.assert_serves(&[1, 2, 3]).await;
    });
}

#[test]
fn replicas_need_init_to_form_but_not_to_heal() {
    with_empty_fleet(3, async |fleet| {
        let operator = fleet.network.client::<TokioRuntime>("operator", "sixbells");
        for position in 1..=3 {
            fleet.start_with(position, fleet.builder(position).bootstrap(false));
        }
        fleet.wait_for_warning(2, "sixbells init").await;

        inspect::init(&*operator, addr(2)).await.unwrap();
        fleet.assert_serves(&[1, 2, 3]).await;

        fleet.detach(3).await;
        fleet.start_with(3, fleet.builder(3).bootstrap(false));
        fleet.assert_serves(&[1, 2, 103]).await;

        // Only the healed replica, which is no longer node 3, still has the data.
        fleet.detach(1).await;
        fleet.detach(2).await;
        fleet.start_with(1, fleet.builder(1).bootstrap(false));
        sleep_secs(1).await;
        let error = inspect::init(&*operator, addr(1)).await.unwrap_err();
        assert!(error.to_string().contains("already exists"), "{error}");
    });
}

#[test]
fn any_node_with_peers_can_forbid_the_bootstrap() {
    for objector in [1, 3] {
        with_empty_fleet(3, async |fleet| {
            for id in 1..=3 {
                fleet.start_with(id, Node::builder(id).peers(PEERS).bootstrap(id != objector));
            }

            sleep_secs(3).await;

            let why = fleet.wait_for_diagnosis(2, "sixbells init").await;
            assert_eq!(why.findings[0].cause, Cause::BootstrapForbidden, "{why}");
            assert!(fleet.status(1).voters.is_empty());
        });
    }
}

#[test]
fn learner_fences_an_empty_cluster_although_all_ids_have_changed() {
    with_fleet(3, async |fleet| {
        for (position, voters) in [(2, [1, 102, 3]), (3, [1, 102, 103]), (1, [101, 102, 103])] {
            fleet.wipe(position).await;
            fleet.assert_serves(&voters).await;
        }
        fleet.start_with(9, Node::builder(9));
        fleet.started(9).await.unwrap();
        fleet.node(2).add_reader(9, addr(9)).await.unwrap();
        detach_all(fleet).await;

        fleet.start_all();
        sleep_secs(6).await;

        let error = fleet.node(1).handle().write(Command::Add(0, 1)).await.unwrap_err();
        assert!(error.to_string().contains("node 9 has the data"), "{error}");
    });
}

#[test]
fn replica_refuses_a_copy_of_another_volume() {
    with_fleet(3, async |fleet| {
        fleet.crash(3).await;

        fleet.mount(2, fleet.volumes[&3].copy()).await;

        let error = fleet.started(2).await.unwrap_err();
        assert!(error.contains("node 3, which is replica 3 of the list"), "{error}");
    });
}

/// The name "n2" leads to a new process, but the connections to its predecessor are still open.
#[test]
fn claim_waits_while_the_predecessor_responds() {
    with_fleet(3, async |fleet| {
        let mut environment = fleet.detach(1).await.environment(&fleet.network, "n1");
        environment.transport = Box::new(|identity| {
            intercept((environment.transport)(identity), async |mut call| {
                if call.to.addr == "n2" && call.to.disk.is_none() {
                    call.to.addr = addr(9);
                }
                call.send().await
            })
        });
        let leader = fleet.builder(1).start_on(environment).await.unwrap();
        fleet.client().write(Command::Add(0, 1)).await.unwrap();
        eventually("node 1 is ready", || leader.ready().is_ok()).await;
        leader.transfer_leadership(1).await.unwrap();

        fleet.start_with(9, fleet.builder(2));

        fleet.wait_for_warning(9, "node 2 has the same address, and still responds").await;
        assert!(
            leader.status().voters.keys().eq(&[1, 2, 3]) && leader.status().learners.is_empty()
        );
    });
}

#[test]
fn cluster_with_another_list_refuses_the_claim() {
    with_fleet(3, async |fleet| {
        let builder = Node::<Ledger>::replica(["n7", "n8", "n1", "n9"]).advertise("n9");

        let environment = NodeStorage::default().environment(&fleet.network, "n9");
        let error = builder.start_on(environment).await.unwrap_err().to_string();

        assert!(error.contains("the leader's replicas are n1,n2,n3"), "{error}");
        fleet.assert_serves(&[1, 2, 3]).await;
    });
}

/// Two namespaces have the same list, and this replica reaches the wrong one.
#[test]
fn cluster_in_which_the_name_leads_elsewhere_refuses_the_claim() {
    with_fleet(3, async |fleet| {
        fleet.start_with(9, fleet.builder(2));

        fleet.wait_for_warning(9, "the leader reaches another data directory at n2").await;
        fleet.assert_serves(&[1, 2, 3]).await;
    });
}

#[test]
fn replica_with_a_backup_does_not_join() {
    with_fleet(3, async |fleet| {
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().join("backup");
        fleet.node(1).backup(&backup).await.unwrap();

        fleet.detach(2).await;
        fleet.start_with(2, fleet.builder(2).restore(&backup));

        fleet.wait_for_warning(2, "has a backup to restore, but a cluster is running").await;
        assert!(
            fleet.status(1).voters.keys().eq(&[1, 2, 3]) && fleet.status(1).learners.is_empty()
        );
    });
}

#[test]
fn advice_to_discard_a_rolled_back_volume_ends_when_the_right_one_returns() {
    with_fleet(3, async |fleet| {
        let snapshot = fleet.volumes[&2].copy();
        fleet.assert_serves(&[1, 2, 3]).await;
        let current = fleet.mount(2, snapshot).await;
        fleet.wait_for_warning(1, "lost entries").await;

        fleet.mount(2, current).await;
        fleet.started(2).await.unwrap();
        // Both volumes have counted the same number of starts, so either may look like the older.
        fleet.restart(2).await;

        fleet.wait_for_diagnosis(1, "No problems found").await;
    });
}

#[test]
fn removal_by_an_earlier_id_names_the_current_one() {
    with_fleet(3, async |fleet| {
        fleet.wipe(3).await;
        fleet.assert_serves(&[1, 2, 103]).await;

        let error = fleet.node(1).remove(3).await.unwrap_err();

        assert!(error.to_string().contains("now held by node 103"), "{error}");
    });
}

#[test]
fn diagnosis_names_a_list_that_would_prevent_a_healing() {
    with_fleet(3, async |fleet| {
        let volume = fleet.detach(3).await;
        fleet.volumes.insert(9, volume);

        fleet.start_with(9, Node::replica(["n1", "n2", "n9"]).advertise("n9"));

        let why = fleet.wait_for_diagnosis(1, "node 3 lists n1,n2,n9").await;
        assert_eq!(why.findings[0].cause, Cause::PeersDiffer, "{why}");
    });
}

/// All replicas once started on a wrong path, and the first returns to its real volume.
#[test]
#[ignore = "slow: run by .ci/run"]
fn state_hashes_of_another_cluster_do_not_stop_a_member() {
    with_empty_fleet(3, async |fleet| {
        let config = Config { state_hash_entries: 4, ..Config::default() };
        let mut run_cluster = async |amount| {
            let mut volumes = Vec::new();
            for position in 1..=3 {
                volumes.push(fleet.detach(position).await);
            }
            for position in 1..=3 {
                fleet.start_with(position, fleet.builder(position).config(config.clone()));
            }
            let node = fleet.started(3).await.unwrap();
            while node.status().applied.unwrap().index < 10 {
                node.handle().write(Command::Add(0, amount)).await.unwrap();
            }
            sleep_secs(2).await;
            volumes
        };
        run_cluster(1).await;
        let real_volume = run_cluster(7).await.pop().unwrap();

        fleet.detach(3).await;
        fleet.volumes.insert(3, real_volume);
        fleet.start_with(3, fleet.builder(3).config(config));
        sleep_secs(12).await;

        assert_eq!(fleet.status(3).fault, None);
    });
}

#[test]
fn diagnosis_names_the_cause_of_a_healing_that_keeps_failing() {
    with_fleet(3, async |fleet| {
        fleet.detach(3).await;
        let volume = NodeStorage::default();
        let builder = Node::<Shop>::replica((1..=3).map(addr)).advertise("n3");

        // The first start only obtains the new ID.
        for _ in 0..2 {
            builder.clone().start_on(volume.environment(&fleet.network, "n3")).await.unwrap_err();
        }

        let why = fleet.node(1).why().await.to_string();
        assert!(why.contains("incompatible application") && !why.contains("catch up"), "{why}");
    });
}

#[test]
fn empty_nodes_do_not_count_as_responding_members() {
    with_fleet(3, async |fleet| {
        for id in [2, 3] {
            fleet.detach(id).await;
            // Unlike a replica, such a node returns from `start`, and so can be asked.
            fleet.start_with(id, Node::builder(id).peers(PEERS));
        }

        let why = fleet.wait_for_diagnosis(2, "without its data").await;

        assert!(why.to_string().contains("Members responding: 1 of 3"), "{why}");
    });
}

#[test]
fn empty_replica_that_lists_only_itself_is_fenced() {
    with_fleet(3, async |fleet| {
        fleet.detach(3).await;

        fleet.start_with(3, Node::replica(["n3"]).advertise("n3"));
        fleet.wait_for_warning(3, "formed a cluster of its own").await;
        fleet.restart(3).await;

        let lone = fleet.started(3).await.unwrap();
        let error = lone.handle().write(Command::Add(0, 1)).await.unwrap_err();
        assert!(error.to_string().contains("formed a cluster of its own"), "{error}");
    });
}

#[test]
fn reused_address_does_not_fence_a_first_start_of_several_replicas() {
    with_fleet(3, async |fleet| {
        fleet.detach(3).await;

        for host in [3, 8] {
            fleet.start_with(host, Node::replica(["n3", "n8"]).advertise(addr(host)));
        }
        let founder = fleet.started(3).await.unwrap();
        sleep_secs(3).await;

        assert_eq!(founder.handle().write(Command::Add(0, 1)).await, Ok(1));
    });
}
