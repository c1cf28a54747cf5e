//! Tests clusters and clients whose names vanish, move, or have several addresses.

use super::{hosts::*, *};
use crate::{AdminClient, Client, ClientConfig, command::test_machine::Sum, status::cause::Cause};

/// Waits until `pod` reports that its calls to node 1 fail with one of `codes`.
async fn wait_for_failure(pod: &Pod, codes: &[ErrorCode]) -> crate::Why {
    for _ in 0..300 {
        let why = pod.node().why().await;
        let mut failures = why.reports.iter().filter_map(|report| report.way_facts.get(&1));
        if failures.any(|code| codes.contains(code)) {
            return why;
        }
        TokioRuntime::sleep(SECOND / 10).await;
    }
    panic!("no call failed with {codes:?}: {}", pod.node().why().await);
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn neighbour_at_a_pending_members_ip_disturbs_neither_cluster() {
    let mut production = start_cluster("pending", 3, 1).await;
    let mut staging = start_cluster("pending-staging", 1, 100).await;

    production[0].delete().await;
    staging[0].stop().await;
    staging[0].start_at(production[0].ip).await;

    let codes = [ErrorCode::NameNotFound, ErrorCode::OtherDisk];
    let why = wait_for_failure(&production[1], &codes).await;
    assert!(why.to_string().contains("cannot find n1.pending.test:1"), "{why}");
    let false_alarms = [Cause::TwoClusters, Cause::LostDisk];
    assert!(!why.findings.iter().any(|finding| false_alarms.contains(&finding.cause)), "{why}");
    assert_eq!(staging[0].add(100).await, 200);
    assert_eq!(production[1].add(1).await, 2);
}

/// Scales `production` to zero, and gives one of its IP addresses to a cluster in `namespace`.
async fn assert_client_waits_for(mut production: Vec<Pod>, namespace: &str) {
    let mut staging = start_cluster(namespace, 1, 100).await;
    let client = client_of(&production).await;
    wait_for_sum(&client, 1).await;

    for pod in &mut production {
        pod.delete().await;
    }
    staging[0].stop().await;
    staging[0].start_at(production[0].ip).await;

    // A client waits 10 s for an election before it considers another cluster.
    let writes = async {
        while client.write(1).await.is_err() {
            TokioRuntime::sleep(SECOND / 2).await;
        }
    };
    assert!(TokioRuntime::timeout(14 * SECOND, writes).await.is_err(), "a write was acknowledged");
    assert_eq!(staging[0].add(0).await, 100);

    for pod in &mut production[1..] {
        pod.start_at(pod.ip).await;
    }
    wait_for_sum(&client, 1).await;
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn client_ignores_a_neighbour_at_the_last_ip_of_a_name() {
    assert_client_waits_for(start_cluster("last", 3, 1).await, "last-staging").await;
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn client_ignores_a_neighbour_at_an_advertised_ip() {
    let production = start_cluster_with("advertised", 3, 1, |pod| pod.ip.to_string()).await;
    assert_client_waits_for(production, "advertised-staging").await;
}

#[tokio::test]
async fn client_follows_a_restore_under_the_same_name() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let mut original = start_cluster("restore", 1, 1).await;
    let client = client_of(&original).await;
    client.backup(&backup, |_, _| ()).await.unwrap();
    wait_for_sum(&client, original[0].add(1).await).await;

    original[0].delete().await;
    let mut restored = Pod::new("restore", 1);
    restored.builder = original[0].builder.clone().restore(&backup);
    restored.start_at(original[0].ip).await;

    wait_for_sum(&client, 1).await;
}

#[tokio::test]
async fn client_returns_once_a_stale_dns_record_is_corrected() {
    let mut production = start_cluster("stale", 1, 1).await;
    let staging = start_cluster("stale-staging", 1, 100).await;
    let client = client_of(&production).await;
    wait_for_sum(&client, 1).await;

    production[0].stop().await;
    publish(&production[0].name, &[staging[0].ip]);
    wait_for_sum(&client, 100).await;

    production[0].start_at(new_ip()).await;
    wait_for_sum(&client, 1).await;
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn cluster_survives_dead_name_servers_and_then_new_ips() {
    let mut pods = start_cluster("outage", 3, 1).await;
    let client = client_of(&pods[..1]).await;
    wait_for_sum(&client, 1).await;

    // The restarted node can resolve no name, so the leader has to reconnect to it.
    pods[1].node().transfer_leadership(2).await.unwrap();
    pods.iter().for_each(|pod| unpublish(&pod.name));
    pods[0].stop().await;
    pods[0].start().await.unwrap();
    assert_eq!(pods[1].add(1).await, 2);
    let applied = pods[1].node().status().applied;
    eventually("node 1 catches up", || pods[0].node().status().applied >= applied).await;
    assert_eq!(client.read_local(()).await, Ok(2));

    for pod in &mut pods {
        pod.stop().await;
    }
    for pod in &mut pods {
        pod.start_at(new_ip()).await;
    }
    wait_for_sum(&client, 2).await;
}

#[tokio::test]
async fn surviving_member_fences_an_empty_cluster_under_its_peers_name() {
    let mut pods = start_cluster("fence", 3, 1).await;

    pods[0].delete().await;
    let mut empty = Pod::new("fence", 1);
    empty.builder = empty.builder.clone().peers([(1, &empty.name)]);
    empty.start_at(pods[0].ip).await;

    let is_fenced = || empty.node().status().to_string().contains("formed a cluster of its own");
    eventually("the empty cluster is fenced", is_fenced).await;
    wait_for_failure(&pods[1], &[ErrorCode::OtherDisk]).await;
}

/// A node rejects clones and removed members only if they present its disk ID.
#[tokio::test]
async fn member_at_a_remembered_ip_still_checks_its_caller() {
    struct RejectsMembers;

    impl Service for RejectsMembers {
        fn serve(&self, request: Message, remaining: Duration) -> BoxFuture<'static, Message> {
            echo().serve(request, remaining)
        }

        fn admit(
            &self,
            caller: crate::transport::Caller,
        ) -> BoxFuture<'static, Result<(), CodedError>> {
            Box::pin(ready(if caller.knows_disk { Err("rejects a clone".into()) } else { Ok(()) }))
        }
    }

    let server = start_server(options(1), Arc::new(RejectsMembers)).await;
    let caller = TcpTransport::node(options(2));
    let to = Peer { addr: "clone.test:1".into(), ..peer(&server) };
    publish(&to.addr, &[server.local_addr().unwrap()]);
    caller.warm_up_dns(&to.addr).await;
    unpublish(&to.addr);

    let reason = expect_not_sent(caller.call(0, &to, Lane::Log, request("x"), LONG_TIMEOUT).await);
    assert!(reason.contains("rejects a clone"), "{reason}");
}

#[tokio::test]
async fn clients_skip_the_frozen_and_empty_nodes_of_a_name() {
    const SERVICE: &str = "skip.test:1";
    let pods = start_cluster("skip", 3, 1).await;
    let (_frozen, frozen_ip) = listener().await;
    let mut empty = Pod::new("skip", 4);
    empty.start_at(empty.ip).await;

    for useless in [empty.ip, frozen_ip] {
        publish(SERVICE, &[useless, pods[1].ip]);

        let config = ClientConfig { deadline: LONG_TIMEOUT, ..ClientConfig::default() };
        let client = Client::<Sum>::connect([SERVICE], config).await.unwrap();
        assert_eq!(client.read_local(()).await, Ok(1));
        assert_eq!(client.write(0).await, Ok(1));

        let admin = || AdminClient::connect([SERVICE], "").unwrap();
        assert_eq!(admin().why().await.unwrap().from, 2);
        admin().transfer_leadership(1).await.unwrap();
    }
}

#[tokio::test]
async fn backup_skips_the_empty_node_of_a_name() {
    let pods = start_cluster("backup", 1, 1).await;
    let mut empty = Pod::new("backup", 2);
    empty.start_at(empty.ip).await;
    publish("backup.test:1", &[empty.ip, pods[0].ip]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");

    AdminClient::connect(["backup.test:1"], "").unwrap().backup(&file, |_, _| ()).await.unwrap();

    assert!(file.is_file());
}

#[tokio::test]
async fn node_joins_through_a_name_that_lists_it_first() {
    let pods = start_cluster("join", 2, 1).await;
    let mut new = Pod::new("join", 3);
    publish("join.test:1", &[new.ip, pods[0].ip, pods[1].ip]);

    new.builder = new.builder.clone().listen(&new.name).join(["join.test:1"]);
    new.start_at(new.ip).await;

    assert_eq!(new.add(1).await, 2);
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn moved_members_find_each_other_through_one_name() {
    let mut pods = start_cluster_with("moved", 3, 1, |pod| pod.ip.to_string()).await;
    for pod in &mut pods {
        pod.stop().await;
    }

    // The first address is of no use to any member.
    let mut empty = Pod::new("moved", 4);
    empty.start_at(empty.ip).await;
    let ips = [new_ip(), new_ip(), new_ip()];
    publish("moved.test:1", &[empty.ip, ips[0], ips[1], ips[2]]);
    for ((id, pod), ip) in (1..).zip(&mut pods).zip(ips) {
        pod.builder = Pod::new("moved", id).builder.listen(ip.to_string()).join(["moved.test:1"]);
        pod.start_at(ip).await;
    }

    let recorded = || pods[0].node().status().voters.into_values().map(|voter| voter.addr);
    eventually("the new IPs are recorded", || recorded().eq(ips.map(|ip| ip.to_string()))).await;
}

#[tokio::test]
async fn custom_environment_rejects_seeds_of_two_clusters() {
    let one = start_cluster("seeds-one", 1, 1).await;
    let other = start_cluster("seeds-other", 1, 1).await;
    let mut new = Pod::new("seeds", 2);

    let seeds = [&one[0].name, &other[0].name];
    new.builder = new.builder.clone().listen(new.ip.to_string()).join(seeds);

    let error = new.start().await.unwrap_err();
    assert!(format!("{error:?}").contains("different clusters"), "{error:?}");
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn peers_change_from_ips_to_names_while_the_ips_work() {
    let mut pods = start_cluster_with("rename", 3, 1, |pod| pod.ip.to_string()).await;
    let names: Vec<String> = pods.iter().map(|pod| pod.name.clone()).collect();

    for (id, pod) in (1..).zip(&mut pods) {
        pod.stop().await;
        pod.builder = Pod::new("rename", id).builder.peers((1..).zip(&names));
        pod.start().await.unwrap();
        pod.add(1).await;
    }

    let recorded = || pods[0].node().status().voters.into_values().map(|voter| voter.addr);
    eventually("the names are recorded", || recorded().eq(names.clone())).await;
}

#[tokio::test]
async fn ipv4_listener_with_an_ipv6_only_name_is_diagnosed() {
    let mut pod = Pod::new("ipv6", 1);
    publish(&pod.name, &[(std::net::Ipv6Addr::LOCALHOST, pod.ip.port()).into()]);

    pod.builder = pod.builder.clone().peers([(1, &*pod.name), (2, "n2.ipv6.test:1")]);
    pod.start().await.unwrap();

    let advice = format!("`listen` set to [::]:{}", pod.ip.port());
    eventually("the node warns", || pod.node().status().to_string().contains(&advice)).await;
    let why = pod.node().why().await;
    assert!(why.to_string().contains(&advice), "{why}");
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn recovery_is_offered_behind_sidecars_that_accept_for_dead_peers() {
    let mut pods = start_cluster("mesh", 3, 1).await;
    let (sidecar, sidecar_ip) = listener().await;
    crate::runtime::spawn::<TokioRuntime>(async move { while sidecar.accept().await.is_ok() {} });

    for pod in &mut pods[1..] {
        publish(&pod.name, &[sidecar_ip]);
        pod.stop().await;
    }

    let survivor = pods[0].node();
    let has_setting = || survivor.status().to_string().contains("SIXBELLS_RECOVER=2,3@");
    eventually("the survivor shows the setting", has_setting).await;
    let why = survivor.why().await.to_string();
    assert!(why.contains("SIXBELLS_RECOVER=2,3@") && why.contains("append `!`"), "{why}");
}
