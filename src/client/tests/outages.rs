//! Tests failover, backoff and timeouts: the client must find a healthy node quickly, without
//! overloading an unhealthy one.

use std::assert_matches;

use futures_util::future::join_all;

use super::*;

/// The first nodes are down. A request fails over without backoff, and later requests skip them.
#[tokio::test(start_paused = true)]
async fn first_round_skips_dead_nodes_without_backoff() {
    let net =
        MockNetwork::new(
            |sent| if sent.to == "c" { MockAction::Serve } else { MockAction::NotSent },
        );
    let client = net.client();
    assert_eq!(client.read(()).await, Ok(0));
    assert_eq!(
        (net.destinations_since(0), net.elapsed()),
        (["a", "b", "c"].map(str::to_owned).to_vec(), ms(1))
    );
    for _ in 0..2 {
        client.read(()).await.unwrap();
    }
    let before = net.sent().len();
    client.read(()).await.unwrap();
    assert_eq!(net.destinations_since(before), ["c"]);
}

/// The first node accepts connections but never responds, and 1,000 requests start at once. All
/// must fail over without exhausting the retry budget, and later requests use the healthy node.
#[tokio::test(start_paused = true)]
async fn unresponsive_first_node_fails_no_requests() {
    let net =
        MockNetwork::new(|sent| if sent.to == "a" { MockAction::Hang } else { MockAction::Serve });
    let client = net.client();
    let result = join_all((0..1_000).map(|_| client.read(()))).await;
    assert_eq!(result.iter().filter(|result| result.is_ok()).count(), 1_000);
    assert!(net.elapsed() < ms(1_100), "one attempt each: {:?}", net.elapsed());
    let before = net.sent().len();
    for _ in 0..100 {
        client.read(()).await.unwrap();
        TokioRuntime::sleep(ms(100)).await;
    }
    assert!(net.destinations_since(before).iter().all(|to| to == "b"));
}

/// Every node serves only some requests in time. Free failover would triple the load.
#[tokio::test(start_paused = true)]
async fn failover_from_slow_nodes_uses_budget() {
    let net =
        MockNetwork::new(
            |sent| if sent.index % 2 == 0 { MockAction::Hang } else { MockAction::Serve },
        );
    // Without backoff, the load is highest and the test is deterministic.
    let no_delay = Duration::from_nanos(1);
    let config =
        ClientConfig { backoff_base: no_delay, backoff_cap: no_delay, ..ClientConfig::default() };
    let client = net.client_with(config);
    let callers = join_all((0..50).map(async |n| {
        let mut attempts = 0;
        for _ in 0..20 {
            TokioRuntime::sleep(ms(n)).await;
            drop(client.read(()).await);
            attempts += 1;
        }
        attempts
    }));
    let requests: f64 = callers.await.into_iter().map(f64::from).sum();
    let (reads, probes): (Vec<_>, Vec<_>) =
        net.sent().into_iter().partition(|sent| sent.kind == Kind::Read);
    let (attempts, seconds) = (reads.len() as f64, net.elapsed().as_secs_f64());
    let bound = requests * 1.2 + seconds * 10.0 + 100.0;
    assert!(attempts <= bound, "{attempts} attempts of {requests} requests, bound {bound}");
    // Waiting requests share probes, so each of the three nodes gets at most two per second.
    assert!(probes.len() as f64 <= seconds * 6.0, "{} in {seconds} s", probes.len());
}

/// After a total outage every breaker is open, but the client must still reconnect.
#[tokio::test(start_paused = true)]
async fn reconnects_after_total_outage() {
    let net = MockNetwork::new(|sent| {
        if sent.at < ms(60_000) { MockAction::NotSent } else { MockAction::Serve }
    });
    let client = net.client();
    while net.elapsed() < ms(50_000) {
        assert!(client.read(()).await.unwrap_err().is_definite());
        TokioRuntime::sleep(ms(500)).await;
    }
    TokioRuntime::sleep(ms(10_000)).await;
    assert_eq!(client.read(()).await, Ok(0));
}

/// An election that finishes within the deadline only adds latency.
#[tokio::test(start_paused = true)]
async fn waits_for_a_leader_within_the_deadline() {
    let net = MockNetwork::new(|sent| match (sent.at < ms(2_000), sent.to.as_str()) {
        (true, _) => no_leader(),
        (false, "c") => MockAction::Serve,
        (false, _) => redirect_to(3, "c"),
    });
    assert_eq!(net.client().write(5).await, Ok(5));
    assert!(net.elapsed() < ms(2_000 + 1_100), "{:?}", net.elapsed());
}

/// The leader dies with a request in flight. The followers keep redirecting to it until one of them
/// is elected.
#[tokio::test(start_paused = true)]
async fn write_survives_failover() {
    let net = MockNetwork::new(|sent| match (sent.at, sent.to.as_str()) {
        (at, "a") if at < ms(10) => MockAction::Serve,
        (at, "a") if at < ms(20) => MockAction::LoseReply,
        (_, "a") => MockAction::NotSent,
        (at, _) if at < ms(900) => redirect_to(1, "a"),
        (_, "b") => MockAction::Serve,
        (_, _) => redirect_to(2, "b"),
    });
    let client = net.client();
    client.write(1).await.unwrap();
    TokioRuntime::sleep(ms(10)).await;
    assert_eq!(client.write(10).await, Ok(11), "the new leader returns the recorded response");
    // The current backoff, plus at most three more to reach the new leader, at 250 ms each.
    assert!(net.elapsed() < ms(900 + 4 * 250 + 50), "{:?}", net.elapsed());
}

/// Each attempt carries its timeout, so that the node can drop work that the caller has abandoned.
#[tokio::test(start_paused = true)]
async fn attempts_carry_remaining_deadline() {
    let net =
        MockNetwork::new(|sent| if sent.index % 2 == 0 { MockAction::Hang } else { no_leader() });
    let (deadline, backoff) = (ms(3_500), ms(1));
    let client = net.client_with(ClientConfig {
        deadline,
        backoff_base: backoff,
        backoff_cap: backoff,
        ..ClientConfig::default()
    });
    assert_matches!(client.read(()).await, Err(Error::Unknown(_)));
    assert!(net.elapsed() <= deadline, "{:?}", net.elapsed());
    let sent = net.sent();
    for sent in &sent {
        // Liveness probes use half the attempt timeout instead.
        let remaining = if sent.kind == Kind::Read { deadline - sent.at } else { ms(500) };
        assert_eq!(sent.timeout, remaining, "{sent:?}");
    }
    assert!(sent.iter().filter(|sent| sent.kind == Kind::Read).count() > 2, "{sent:?}");
}

/// Failing over from a busy leader would only add load to the followers.
#[tokio::test(start_paused = true)]
async fn busy_leader_is_retried_after_backoff() {
    let busy = || MockAction::Fail(Error::Overloaded("busy".into()));
    let net = MockNetwork::new(move |sent| match sent.to.as_str() {
        "b" if (3..6).contains(&sent.index) => busy(),
        "b" => MockAction::Serve,
        _ => redirect_to(2, "b"),
    });
    let client = net.client();
    client.write(1).await.unwrap();
    assert_eq!(client.write(1).await, Ok(2));
    assert_eq!(net.destinations_since(3), ["b", "b", "b", "b"]);
    let sequences: Vec<_> = net.sent()[3..].iter().map(|sent| sent.sequence).collect();
    assert!(sequences.iter().all(|sequence| *sequence == sequences[0]));
}

/// Requests keep arriving during a one-minute outage. If each were retried until its deadline, the
/// recovering cluster would face a multiple of its normal load and fail again.
#[tokio::test(start_paused = true)]
async fn budget_bounds_retry_storm() {
    for action in
        [MockAction::NotSent, MockAction::Fail(Error::Overloaded("busy".into())), no_leader()]
    {
        let net = MockNetwork::new(move |_| action.clone());
        let client = net.client();
        let requests = (0..60_u64).flat_map(|second| (0..50).map(move |n| second * 1_000 + n * 20));
        let all = join_all(requests.map(|at| {
            let client = &client;
            async move {
                TokioRuntime::sleep(ms(at)).await;
                assert!(client.read(()).await.unwrap_err().is_definite());
            }
        }));
        let requests = all.await.len() as f64;
        let (attempts, seconds) = (net.sent().len() as f64, net.elapsed().as_secs_f64());
        assert!(attempts >= requests);
        let free_failovers = 2.0; // The first failover to each of the other two nodes is free.
        let bound = requests * 1.2 + seconds * 10.0 + 100.0 + free_failovers;
        assert!(attempts <= bound, "{attempts} attempts of {requests} requests, bound {bound}");
    }
}

/// Local reads use the nearest node regardless of the leader. They fail over if it does not
/// respond, but not if it returns an error.
#[tokio::test(start_paused = true)]
async fn local_reads_stay_with_the_first_node() {
    let net = MockNetwork::new(|sent| match (sent.kind, sent.to.as_str()) {
        (Kind::ReadLocal, "a") if sent.at > ms(100) => MockAction::NotSent,
        (Kind::ReadLocal, "b") => MockAction::Fail(Error::Stopped("bad disk".into())),
        (Kind::ReadLocal, _) | (_, "b") => MockAction::Serve,
        (_, _) => redirect_to(2, "b"),
    });
    let client = net.client();
    client.write(5).await.unwrap();
    assert_eq!(client.read_local(()).await, Ok(5));
    assert_eq!(net.destinations_since(3), ["a"]);
    TokioRuntime::sleep(ms(200)).await;
    let result = client.read_local(()).await;
    assert_matches!(result, Err(Error::Unknown(_)));
    assert_eq!(net.destinations_since(4), ["a", "b"]);
}

/// Behind a proxy or in containers, advertised addresses are not routable from the client. It must
/// find the leader among its configured addresses.
#[tokio::test(start_paused = true)]
async fn unreachable_advertised_address_is_resolved() {
    let net = MockNetwork::new(|sent| match (sent.kind, sent.to.as_str()) {
        (Kind::Status, _) | (_, "c") => MockAction::Serve,
        (_, "a" | "b") => redirect_to(3, "inner-3"),
        (_, _) => MockAction::NotSent,
    });
    let client = net.client();
    client.write_once_checked("k", 5).await.unwrap();
    assert_eq!(net.destinations_since(0), ["a", "inner-3", "a", "b", "c", "c"]);
    assert_eq!(client.write_once_checked("l", 1).await, Ok(6));
    assert_eq!(net.destinations_since(6), ["c"]);
    assert!(net.elapsed() < ms(10), "no backoff");
}

#[tokio::test(start_paused = true)]
async fn status_reports_current_or_given_node() {
    let net = MockNetwork::new(|sent| match (sent.kind, sent.to.as_str()) {
        (Kind::Status, "a") => MockAction::NotSent,
        (Kind::Status, _) | (_, "c") => MockAction::Serve,
        (_, _) => redirect_to(3, "c"),
    });
    let client = net.client();
    assert_eq!(client.status().await.unwrap().id, 2, "the first that can be reached");
    client.write(1).await.unwrap();
    assert_eq!(client.status().await.unwrap().id, 3, "the leader");
    assert_eq!(client.status_of("b").await.unwrap().id, 2);
    assert!(client.status_of("a").await.unwrap_err().is_definite());
}

/// With no node listening, `connect` succeeds because it sends nothing. The first request fails
/// with a definite error that names the address.
#[tokio::test(start_paused = true)]
async fn tcp_connection_failure_is_definite() {
    let addr =
        std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let (deadline, attempt_timeout) = (ms(300), ms(100));
    let config = ClientConfig { deadline, attempt_timeout, ..ClientConfig::default() };
    let client = Client::<Sum>::connect([addr.as_str()], config.clone()).await.unwrap();
    let error = client.write(1).await.unwrap_err();
    assert!(error.is_definite() && error.to_string().contains(&addr), "{error}");
    let config_error = Client::<Sum>::connect(Vec::<String>::new(), config).await.unwrap_err();
    assert!(config_error.to_string().contains("no address"), "{config_error}");
}

/// When fsync takes longer than the attempt timeout, the client must keep waiting. If it resent the
/// command, no attempt would finish in time and the log would fill with duplicates.
#[tokio::test(start_paused = true)]
async fn command_is_not_resent_to_slow_leader() {
    let net = MockNetwork::new(|sent| match sent.kind {
        Kind::Propose => MockAction::Delay(ms(2_500)),
        _ => MockAction::Serve,
    });
    let leader = Status { role: Role::Leader, quorum_ack_age_ms: Some(40), ..status("a") };
    net.inner.lock().nodes.insert("a".into(), (0, leader));
    let client = net.client_with(ClientConfig { deadline: ms(20_000), ..ClientConfig::default() });
    assert_eq!(client.write(5).await, Ok(5));
    let is_proposal = |sent: &SentRequest| sent.kind == Kind::Propose;
    assert_eq!(
        net.sent().iter().filter(|sent| is_proposal(sent)).count(),
        2,
        "session and command"
    );
    let writes = join_all((0..100).map(|_| client.write(1))).await;
    assert!(writes.iter().all(Result::is_ok));
    let probes = net.sent().iter().filter(|sent| sent.kind == Kind::Status).count();
    assert!(probes < 20, "waiting requests should share probes: {probes}");
}

/// A leader that has lost contact with the majority accepts commands but cannot commit them.
#[tokio::test(start_paused = true)]
async fn partitioned_leader_is_abandoned() {
    let net = MockNetwork::new(|sent| match (sent.kind, sent.to.as_str()) {
        (Kind::Propose, "a") => MockAction::Hang,
        _ => MockAction::Serve,
    });
    let partitioned = Status { role: Role::Leader, quorum_ack_age_ms: Some(9_000), ..status("a") };
    net.inner.lock().nodes.insert("a".into(), (0, partitioned));
    let client = net.client();
    assert_eq!(client.write(5).await, Ok(5));
    assert!(net.elapsed() < ms(1_500), "{:?}", net.elapsed());
}

/// A node never completes a command, while its large responses saturate the link. The client still
/// fails over, either when the delayed probe shows a lost quorum or when the bytes stop.
#[tokio::test(start_paused = true)]
async fn busy_link_delays_but_does_not_prevent_failover() {
    for (probe_action, receiving_until, failover_at) in [
        (MockAction::Delay(ms(800)), ms(9_000), ms(1_800)),
        (MockAction::Hang, ms(2_200), ms(3_000)),
    ] {
        let net = MockNetwork::new(move |sent| match (sent.kind, sent.to.as_str()) {
            (Kind::Propose, "a") => MockAction::Hang,
            (Kind::Status, "a") => probe_action.clone(),
            _ => MockAction::Serve,
        });
        let partitioned =
            Status { role: Role::Leader, quorum_ack_age_ms: Some(9_000), ..status("a") };
        net.inner.lock().nodes.insert("a".into(), (0, partitioned));
        net.inner.lock().receiving_until = receiving_until;
        assert_eq!(net.client().write(5).await, Ok(5));
        assert!(
            (failover_at..failover_at + ms(100)).contains(&net.elapsed()),
            "{:?}",
            net.elapsed()
        );
    }
}

/// The client must report the connection limit, not retry until its deadline and return
/// `NotLeader`.
#[tokio::test(start_paused = true)]
async fn leader_at_connection_limit_fails_fast() {
    let net = MockNetwork::new(
        |sent| if sent.to == "b" { MockAction::Full } else { redirect_to(2, "b") },
    );
    let error = net.client().write(5).await.unwrap_err();
    assert_matches!(&error, Error::Overloaded(reason) if reason.text.contains("too many connections"));
    assert!(net.elapsed() < ms(100), "{:?}", net.elapsed());
}

/// Waiting for each unresponsive node in turn would use up most of the first write's deadline.
#[tokio::test(start_paused = true)]
async fn initial_discovery_is_hedged() {
    let net =
        MockNetwork::new(|sent| if sent.to == "c" { MockAction::Serve } else { MockAction::Hang });
    let client = Client::<Sum>::with_transport::<TokioRuntime>(
        net.clone(),
        ["a", "b", "c"],
        ClientConfig::default(),
    );
    assert_eq!(client.unwrap().write(5).await, Ok(5));
    assert!(net.elapsed() < ms(1_000), "{:?}", net.elapsed());
}

/// While the nearest node is paused, only the first local read may stall on it.
#[tokio::test(start_paused = true)]
async fn local_reads_skip_paused_node_until_it_resumes() {
    let is_paused = |sent: &SentRequest| sent.to == "a" && sent.at < ms(30_000);
    let net = MockNetwork::new(
        move |sent| if is_paused(sent) { MockAction::Hang } else { MockAction::Serve },
    );
    let (client, mut slow) = (net.client(), 0);
    while net.elapsed() < ms(50_000) {
        let started = net.elapsed();
        client.read_local(()).await.unwrap();
        slow += u32::from(net.elapsed() > started + ms(100));
        TokioRuntime::sleep(ms(100)).await;
    }
    assert_eq!((slow, net.sent().pop().unwrap().to.as_str()), (1, "a"));
}

/// Every probe is queued behind the response, which arrives slowly.
#[tokio::test(start_paused = true)]
async fn arriving_bytes_outlast_any_probe() {
    let net = MockNetwork::new(|sent| match sent.kind {
        Kind::Read => MockAction::Delay(ms(30_000)),
        _ => MockAction::Hang,
    });
    net.inner.lock().receiving_until = ms(30_000);
    let client = net.client_with(ClientConfig { deadline: ms(40_000), ..ClientConfig::default() });
    assert_eq!(client.read(()).await, Ok(0));
    assert_eq!(net.elapsed(), ms(30_000));
}

#[tokio::test(start_paused = true)]
async fn probe_outlives_a_cancelled_write_but_does_not_resend_it() {
    let net =
        MockNetwork::new(|sent| if sent.to == "a" { MockAction::Hang } else { MockAction::Serve });
    let client = net.client();
    TokioRuntime::timeout(ms(600), client.write_once_checked("k", 5)).await.unwrap_err();
    TokioRuntime::sleep(ms(1_000)).await;
    assert_eq!(client.read(()).await, Ok(0));
    assert_eq!(net.destinations_since(0), ["a", "a", "b"], "the write, the probe and the read");
}
