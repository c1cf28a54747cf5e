//! Tests that the client neither loses its cluster nor writes to the wrong one when members are
//! replaced, a second cluster appears, or the cluster is restored from a backup.

use std::assert_matches;

use futures_util::future::join_all;

use super::*;
use crate::status::strong::Member;

impl MockNetwork {
    /// Returns a client for `a`, `b` and `c` that has not run discovery yet.
    fn fresh_client(self: &Arc<Self>) -> Client<Sum> {
        let config = ClientConfig::default();
        Client::with_transport::<TokioRuntime>(self.clone(), ["a", "b", "c"], config).unwrap()
    }

    /// Makes `members` report that they form `cluster`, with the first one as the leader.
    fn form_cluster(&self, cluster: u64, members: &[&str]) {
        let member = |addr: &&str| (status(addr).id, Member { addr: (*addr).into(), disk: 0 });
        let voters: BTreeMap<_, _> = members.iter().map(member).collect();
        let leader = Some(status(members[0]).id);
        let mut inner = self.inner.lock();
        for addr in members {
            let status = Status { voters: voters.clone(), leader, ..status(addr) };
            inner.nodes.insert((*addr).to_owned(), (cluster, status));
        }
    }

    fn status_requests(&self) -> usize {
        self.sent().iter().filter(|sent| sent.kind == Kind::Status).count()
    }

    fn proposals(&self) -> Vec<SentRequest> {
        self.sent().into_iter().filter(|sent| sent.kind == Kind::Propose).collect()
    }
}

/// An active client discovers new members in the background, so it keeps working after all its
/// configured addresses are decommissioned.
#[tokio::test(start_paused = true)]
async fn client_survives_replacement_of_all_members() {
    let gone = |sent: &SentRequest| sent.at > ms(20_000) && "abc".contains(&sent.to);
    let net = MockNetwork::new(
        move |sent| if gone(sent) { MockAction::NotSent } else { MockAction::Serve },
    );
    net.form_cluster(7, &["a", "b", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));
    assert_eq!(net.destinations_since(0), ["a", "a", "a"], "the status, a session and the command");
    net.form_cluster(7, &["a", "d", "e", "f"]);
    TokioRuntime::sleep(ms(15_000)).await;
    assert_eq!(client.write(1).await, Ok(2));
    TokioRuntime::sleep(ms(15_000)).await;
    let before = net.sent().len();
    assert_eq!(client.write(1).await, Ok(3));
    assert_eq!(net.destinations_since(before)[..4], ["a", "b", "c", "d"]);
}

/// Two members were replaced since the last refresh, and the third is cut off from the new ones.
#[tokio::test(start_paused = true)]
async fn client_learns_of_new_members_from_a_node_without_a_quorum() {
    let net = MockNetwork::new(|sent| match (sent.to.as_str(), sent.kind) {
        _ if sent.at < ms(100) => MockAction::Serve,
        ("a", Kind::Status) | ("d", _) => MockAction::Serve,
        ("a", _) => MockAction::Hang,
        _ => MockAction::NotSent,
    });
    net.form_cluster(7, &["a", "b", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));

    TokioRuntime::sleep(ms(200)).await;
    net.form_cluster(7, &["d", "e", "a"]);
    net.inner.lock().nodes.get_mut("a").unwrap().1.leader = None;

    assert_eq!(client.read(()).await, Ok(1));
}

/// A redirect to an unknown node shows that the membership has changed.
#[tokio::test(start_paused = true)]
async fn unknown_leader_triggers_membership_refresh() {
    let net = MockNetwork::new(|sent| match sent.to.as_str() {
        "a" if sent.at < ms(100) => MockAction::Serve,
        "a" if sent.at < ms(1_000) => redirect_to(4, "d"),
        "d" if sent.at < ms(1_000) => MockAction::Serve,
        "e" => MockAction::Serve,
        _ => MockAction::NotSent,
    });
    net.form_cluster(7, &["a", "b", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));
    net.form_cluster(7, &["d", "e", "f"]);
    TokioRuntime::sleep(ms(200)).await;
    assert_eq!(client.write(1).await, Ok(2));
    TokioRuntime::sleep(ms(1_000)).await;
    assert_eq!(client.write(1).await, Ok(3), "all previously used nodes are gone");
}

/// If the address list mixes two clusters, writes must fail instead of being split between them.
#[tokio::test(start_paused = true)]
async fn addresses_of_two_clusters_are_rejected() {
    let net = MockNetwork::new(|_| MockAction::Serve);
    net.form_cluster(7, &["a", "c"]);
    net.form_cluster(8, &["b"]);
    let client = net.fresh_client();
    for result in
        [client.write(1).await, client.write_once_checked("k", 1).await, client.read(()).await]
    {
        let result = result.unwrap_err();
        assert_matches!(result, Error::Refused(_));
        assert!(
            result.to_string().contains("a is in cluster 0000000000000007, b is in"),
            "{result}"
        );
    }
    assert_eq!(net.proposals(), []);
    net.form_cluster(7, &["a", "b", "c"]);
    assert_eq!(client.write(1).await, Ok(1), "the mistake was corrected");
}

/// A configured address now belongs to another cluster, which would execute the command.
#[tokio::test(start_paused = true)]
async fn client_keeps_cluster_that_has_leader() {
    let net = MockNetwork::new(|_| MockAction::Serve);
    net.form_cluster(7, &["a", "b", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));
    net.form_cluster(8, &["a"]);
    net.form_cluster(7, &["b", "c"]);
    let before = net.proposals().len();
    assert_eq!(client.write(1).await, Ok(2));
    assert_eq!(net.proposals()[before].to, "b");
}

/// A cluster restored from a backup replaces the original at the same addresses. The client must
/// open a new session, because its old session ID may now belong to another client.
#[tokio::test(start_paused = true)]
async fn restored_cluster_gets_new_session() {
    let net = MockNetwork::new(|_| MockAction::Serve);
    net.form_cluster(7, &["a", "b", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));
    net.form_cluster(8, &["a", "b", "c"]);
    assert_eq!(client.write(1).await, Ok(2));
    let sessions = net.proposals();
    let sessions: Vec<_> = sessions.iter().filter_map(|sent| Some(sent.sequence?.0)).collect();
    assert!(sessions.len() == 2 && sessions[0] != sessions[1], "{sessions:?}");
}

/// Restores the cluster of `a`, `b` and `c` on `a`, `d` and `e`. Then `b` and `c` come back, and
/// the `restarted` nodes are down for half a minute.
async fn assert_client_stays_with_restored_cluster(restarted: &'static str) {
    let net = MockNetwork::new(move |sent| match sent.at.as_secs() {
        1..30 if "bc".contains(&sent.to) => MockAction::NotSent,
        45..75 if restarted.contains(&sent.to) => MockAction::NotSent,
        _ => MockAction::Serve,
    });
    net.form_cluster(7, &["b", "a", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));

    net.form_cluster(8, &["d", "a", "e"]);
    while net.elapsed() < ms(100_000) {
        TokioRuntime::sleep(ms(1_000)).await;
        drop(client.write(1).await);
    }

    client.write(1).await.unwrap();
    let mut proposals = net.proposals().into_iter();
    assert_eq!(proposals.find(|sent| sent.at > ms(30_000) && "bc".contains(&sent.to)), None);
}

#[tokio::test(start_paused = true)]
async fn restart_of_a_restored_node_does_not_lead_back_to_the_abandoned_cluster() {
    assert_client_stays_with_restored_cluster("a").await;
}

#[tokio::test(start_paused = true)]
async fn outage_of_the_restored_cluster_does_not_lead_back_to_the_abandoned_one() {
    assert_client_stays_with_restored_cluster("ade").await;
}

#[tokio::test(start_paused = true)]
async fn client_that_stays_away_from_a_former_cluster_advises_a_restart() {
    let net = MockNetwork::new(|sent| match (sent.to.as_str(), sent.at.as_secs()) {
        ("b" | "c", 1..30) | ("a" | "d" | "e", 45..) => MockAction::NotSent,
        _ => MockAction::Serve,
    });
    net.form_cluster(7, &["b", "a", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));

    net.form_cluster(8, &["d", "a", "e"]);
    while net.elapsed() < ms(60_000) {
        TokioRuntime::sleep(ms(1_000)).await;
        drop(client.write(1).await);
    }

    let error = client.write(1).await.unwrap_err();
    assert!(error.is_definite() && error.to_string().contains("restart the client"), "{error}");
    net.fresh_client().write(1).await.unwrap();
}

/// The abandoned nodes `b` and `c` have the same IDs as the restored nodes `d` and `e`.
#[tokio::test(start_paused = true)]
async fn abandoned_nodes_do_not_hide_the_members_with_their_ids() {
    let net = MockNetwork::new(|sent| match (sent.to.as_str(), sent.at.as_secs()) {
        ("b" | "c", 1..30) | ("a", 45..) => MockAction::NotSent,
        ("d", _) if sent.kind == Kind::Propose => redirect_to(3, "e"),
        _ => MockAction::Serve,
    });
    net.form_cluster(7, &["b", "a", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));

    let restored = [(1, "a"), (2, "d"), (3, "e")];
    let voters = restored.map(|(id, addr)| (id, Member { addr: addr.into(), disk: 0 }));
    for (id, addr) in restored {
        let status = Status { id, voters: voters.clone().into(), leader: Some(3), ..status(addr) };
        net.inner.lock().nodes.insert(addr.into(), (8, status));
    }

    TokioRuntime::sleep(ms(15_000)).await;
    while net.elapsed() < ms(60_000) {
        client.write(1).await.unwrap();
        TokioRuntime::sleep(ms(1_000)).await;
    }
    assert_eq!(net.proposals().last().unwrap().to, "e");
}

/// A restored cluster takes over while a command is in flight. It cannot tell whether the old
/// cluster executed that command.
#[tokio::test(start_paused = true)]
async fn indefinite_write_is_not_resent_to_another_cluster() {
    let net = MockNetwork::new(|sent| match (sent.sequence, sent.at < ms(2_000)) {
        (Some((_, 1, _)), true) => MockAction::Hang,
        _ => MockAction::Serve,
    });
    net.form_cluster(7, &["a", "b", "c"]);
    let client = net.fresh_client();
    assert_eq!(client.write(1).await, Ok(1));
    let (result, ()) = tokio::join!(client.write(1), async {
        TokioRuntime::sleep(ms(500)).await;
        net.form_cluster(8, &["a", "b", "c"]);
    });
    assert_matches!(result, Err(Error::Unknown(_)));
    assert_eq!(net.proposals().len(), 3, "it was sent once");
    assert_eq!(client.write(1).await, Ok(2));
}

/// A connection failure, such as a wrong secret, must not be reported as `NotLeader`.
#[tokio::test(start_paused = true)]
async fn failed_backup_reports_cause() {
    let dir = tempfile::TempDir::new().unwrap();
    let result = MockNetwork::new(|_| MockAction::NotSent)
        .client()
        .backup(dir.path().join("b"), |_, _| ())
        .await;
    let result = result.unwrap_err();
    assert_matches!(&result, Error::Unavailable(reason) if reason.text.contains("scripted"));
}

#[tokio::test(start_paused = true)]
async fn backup_without_a_quorum_reports_the_answer_of_the_survivor() {
    let dir = tempfile::TempDir::new().unwrap();
    for survivor in ["a", "b", "c"] {
        let net = MockNetwork::new(move |sent| {
            let no_quorum = MockAction::Fail(Error::Unavailable("no quorum".into()));
            if sent.to == survivor { no_quorum } else { MockAction::NotSent }
        });
        let error = net.client().backup(dir.path().join("b"), |_, _| ()).await.unwrap_err();
        assert!(error.to_string().contains("no quorum"), "{survivor}: {error}");
    }
}

/// A service that restarts under traffic must not multiply that traffic.
#[tokio::test(start_paused = true)]
async fn concurrent_first_requests_share_one_discovery() {
    let net =
        MockNetwork::new(|sent| if sent.to == "a" { MockAction::Hang } else { MockAction::Serve });
    net.form_cluster(7, &["b", "a", "c"]);
    let client = net.fresh_client();

    let reads = join_all((0..1_000).map(|_| client.read(()))).await;
    assert!(reads.iter().all(Result::is_ok));
    assert_eq!(net.status_requests(), 2);

    let before = net.sent().len();
    client.read(()).await.unwrap();
    assert_eq!(net.destinations_since(before), ["b"], "`a` is no longer tried first");
}

#[tokio::test(start_paused = true)]
async fn failed_discovery_reports_its_cause_to_every_request() {
    let net = MockNetwork::new(|_| MockAction::NotSent);
    let client = net.fresh_client();

    for result in join_all((0..1_000).map(|_| client.write(1))).await {
        let error = result.unwrap_err();
        assert!(error.is_definite() && error.to_string().contains("scripted"), "{error}");
    }
    assert!(net.status_requests() < 200, "{} requests", net.status_requests());
}

#[tokio::test(start_paused = true)]
async fn discovery_outlives_the_request_that_started_it() {
    let net = MockNetwork::new(|_| MockAction::Delay(ms(100)));
    net.form_cluster(7, &["a", "b", "c"]);
    let client = net.fresh_client();

    let (cancelled, read) =
        tokio::join!(TokioRuntime::timeout(ms(50), client.read(())), client.read(()));
    assert!(cancelled.is_err());
    assert_eq!(read, Ok(0));
    assert_eq!(net.status_requests(), 1);
}

/// Requests arrive more often than a discovery completes. If each discovery had only the time left
/// to the oldest request, none would succeed after the outage.
#[tokio::test(start_paused = true)]
async fn requests_keep_their_own_deadlines_during_discovery() {
    let net = MockNetwork::new(|sent| {
        if sent.at < ms(7_000) { MockAction::Hang } else { MockAction::Delay(ms(100)) }
    });
    net.form_cluster(7, &["a", "b", "c"]);
    let client = net.fresh_client();

    join_all((0..10_000).step_by(50).map(async |start| {
        TokioRuntime::sleep(ms(start)).await;
        let result = client.read(()).await;
        assert!(net.elapsed() <= ms(start) + ClientConfig::default().deadline);
        assert!(result.is_ok() || start < 4_000, "at {start} ms: {result:?}");
    }))
    .await;
    assert!(net.status_requests() < 20, "{} requests", net.status_requests());
}
