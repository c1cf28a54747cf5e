//! Tests TLS and authentication with a cluster secret, over TCP.

use std::{assert_matches, io::Write, net::TcpStream, time::Duration};

use sixbells::{
    AdminClient, Builder, Client, ClientConfig, Config, Error, Mode, Refusal, Rights, Secret, Tls,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    why::Cause,
};
use tempfile::TempDir;

use crate::{
    startup::on_all_interfaces,
    support::{Command, Ledger, TcpCluster, eventually, real_time, wait_for_finding, with_retries},
};

type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;

/// The minimum election timeout, which is long because the test machine may be slow.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(800);

/// Starts three nodes, with the settings that `configure` adds.
async fn start_cluster(
    configure: &dyn Fn(Builder<Ledger>) -> Builder<Ledger>,
) -> TcpCluster<Ledger> {
    let election_timeout = ELECTION_TIMEOUT..2 * ELECTION_TIMEOUT;
    let mut cluster = TcpCluster::with_config(3, Config { election_timeout, ..Config::default() });
    cluster.start_all(configure).await;
    cluster
}

async fn connect(cluster: &TcpCluster<Ledger>, tls: Tls) -> Client<Ledger> {
    Client::connect_tls(&cluster.addrs, ClientConfig::default(), tls).await.unwrap()
}

fn credential(secret: &Secret, rights: Rights) -> Tls {
    secret.credential(rights).unwrap().parse::<Secret>().unwrap().into()
}

#[tokio::test]
async fn access_requires_secret_and_matching_rights() {
    let secret = Secret::generate();
    let mut cluster = start_cluster(&|builder| builder.secret(secret.clone())).await;
    let writer = connect(&cluster, credential(&secret, Rights::Write)).await;
    with_retries(async || writer.write_once_checked("first", Command::Add(1, 5)).await).await;

    let reader = connect(&cluster, credential(&secret, Rights::Read)).await;
    assert_eq!(with_retries(async || reader.read(1).await).await, 5);
    let error = reader.write(Command::Add(1, 1)).await.unwrap_err();
    assert_matches!(&error, Error::Refused(reason) if reason.text.contains("may only read"));
    assert_eq!(error.refusal(), Some(Refusal::Forbidden));

    let copy = cluster.path("copy");
    let error = writer.backup(&copy, |_, _| {}).await.unwrap_err();
    assert!(error.to_string().contains("may not administer"), "{error}");
    let operator = connect(&cluster, credential(&secret, Rights::Administer)).await;
    with_retries(async || operator.backup(&copy, |_, _| {}).await).await;

    let plain = Client::<Ledger>::connect(cluster.addrs.clone(), ClientConfig::default());
    let error = plain.await.unwrap().read_local(1).await.unwrap_err();
    let has_reason = error.to_string().contains("the other side uses TLS");
    assert!(error.is_definite() && has_reason, "{error}");

    // Retrying cannot fix a wrong secret, so the client fails without waiting for its deadline.
    let long_deadline =
        ClientConfig { deadline: Duration::from_hours(1), ..ClientConfig::default() };
    let unauthenticated =
        Client::<Ledger>::connect_tls(cluster.addrs.clone(), long_deadline, Secret::generate());
    let error = unauthenticated.await.unwrap().write(Command::Add(1, 1)).await.unwrap_err();
    let has_reason = error.to_string().contains("a different secret");
    assert!(error.is_definite() && has_reason, "{error}");

    // Admin operations are not retried either.
    let unauthenticated =
        AdminClient::connect_tls(cluster.addrs.clone(), "", Secret::generate()).unwrap();
    let result =
        TokioRuntime::timeout(Duration::from_secs(5), unauthenticated.remove(3)).await.unwrap();
    assert_eq!(result.unwrap_err().refusal(), Some(Refusal::Misconfigured));

    // A restarted member reconnects to its peers.
    cluster.start_with(1, cluster.builder(1).secret(secret.clone())).await;
    let sum =
        with_retries(async || writer.write_once_checked("second", Command::Add(1, 1)).await).await;
    assert_eq!(sum, 6);
}

#[tokio::test]
async fn init_requires_admin_rights() {
    let secret = Secret::generate();
    let cluster = start_cluster(&|builder| builder.secret(secret.clone()).bootstrap(false)).await;
    let admin = |rights| AdminClient::connect_tls(&cluster.addrs, "", credential(&secret, rights));

    let error = admin(Rights::Write).unwrap().init().await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::Forbidden), "{error}");
    assert!(cluster.node(1).status().voters.is_empty());

    admin(Rights::Administer).unwrap().init().await.unwrap();
    assert_eq!(cluster.node(1).status().voters.len(), 3);
}

#[tokio::test]
async fn why_does_not_blame_the_network_for_a_rejected_secret() {
    let (secret, other) = (Secret::generate(), Secret::generate());
    let cluster = start_cluster(&|builder| builder.secret(secret.clone())).await;
    let stranger = start_cluster(&|builder| builder.secret(other.clone())).await;
    let client = connect(&cluster, secret.clone().into()).await;
    with_retries(async || client.read(1).await).await;

    let addrs = vec![cluster.addrs[0].clone(), stranger.addrs[0].clone()];
    let why = AdminClient::connect_tls(addrs, "sixbells", secret).unwrap().why().await.unwrap();

    assert!(why.findings.iter().any(|it| it.next.contains("Compare the secret")), "{why}");
}

#[tokio::test]
async fn running_cluster_migrates_to_tls() {
    let secret = Secret::generate();
    let mut cluster = start_cluster(&|builder| builder).await;
    let plain = cluster.client().await;
    let writer = credential(&secret, Rights::Write);
    let writer = Client::connect_tls(&cluster.addrs, real_time::client_config(), writer);
    let writer = writer.await.unwrap();
    let mut sum = with_retries(async || plain.read(1).await).await;

    for (allows_plaintext, client) in [(true, &plain), (false, &writer)] {
        for id in 1..=3 {
            let builder = on_all_interfaces(&cluster, id).secret(secret.clone());
            cluster.start_with(id, builder.allow_plaintext(allows_plaintext)).await;
            eventually("the node is ready", || cluster.node(id).ready().is_ok()).await;
            sum += 1;
            assert_eq!(client.write(Command::Add(1, 1)).await, Ok(sum));
        }
    }

    let late = Client::<Ledger>::connect(&cluster.addrs, ClientConfig::default()).await.unwrap();
    let error = late.read_local(1).await.unwrap_err();
    assert!(error.to_string().contains("the other side uses TLS"), "{error}");
}

#[tokio::test]
async fn eventual_replicas_require_secret() {
    let (secret, other) = (Secret::generate(), Secret::generate());
    let cluster = TcpCluster::<Ledger>::with_config(2, Config::default());
    let start = async |id, secret: &Secret| {
        cluster.builder(id).secret(secret.clone()).start_eventual().await.unwrap()
    };

    let (node1, unauthenticated) = (start(1, &secret).await, start(2, &other).await);
    let error = node1.handle().write(Command::Add(1, 1)).await.unwrap_err();
    assert!(error.is_definite(), "{error}");

    unauthenticated.shutdown().await;
    let node2 = start(2, &secret).await;
    with_retries(async || node1.handle().write_once_checked("once", Command::Add(1, 1)).await)
        .await;
    eventually("both nodes have the write", || node2.status().have == node1.status().have).await;

    let config = ClientConfig { mode: Mode::Eventual, ..ClientConfig::default() };
    let tls = credential(&secret, Rights::Read);
    let reader = Client::<Ledger>::connect_tls(&cluster.addrs[..1], config, tls).await.unwrap();
    assert_eq!(with_retries(async || reader.read_local(1).await).await, 1);
}

/// Follows the `certificates` section of the runbook: `why` reports the file until it is fixed, and
/// the cluster keeps serving in the meantime.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn truncated_secret_file_is_reported_until_fixed() {
    let (dir, secret) = (TempDir::new().unwrap(), Secret::generate());
    let (file, secret) = (dir.path().join("secret"), secret.to_text());
    std::fs::write(&file, secret).unwrap();
    let cluster = start_cluster(&|builder| builder.secret(Secret::from_file(&file).unwrap())).await;
    let node = cluster.node(1);

    let check_cause = async |expected: Option<Cause>| {
        let why = node.why().await;
        match why.findings.first().map(|finding| finding.cause) {
            cause if cause == expected => Ok(()),
            _ => Err(Error::Unavailable(why.to_string().into())),
        }
    };
    with_retries(async || check_cause(None).await).await;

    std::fs::write(&file, &secret[..secret.len() / 2]).unwrap();
    with_retries(async || check_cause(Some(Cause::Certificates)).await).await;
    with_retries(async || node.handle().write_once_checked("torn", Command::Add(1, 1)).await).await;
    std::fs::write(&file, secret).unwrap();
    with_retries(async || check_cause(None).await).await;
    with_retries(async || node.handle().write_once_checked("mended", Command::Add(1, 1)).await)
        .await;
}

/// Thousands of connections stay idle or stall partway through the TLS handshake.
#[tokio::test]
async fn unauthenticated_connections_do_not_block_clients() {
    let secret = Secret::generate();
    let cluster = TcpCluster::with_config(1, Config::default());
    let node = cluster.builder(1).secret(secret.clone()).start().await.unwrap();
    let client = connect(&cluster, credential(&secret, Rights::Write)).await;
    with_retries(async || client.write_once_checked("first", Command::Add(1, 1)).await).await;

    let addr = cluster.addrs[0].clone();
    let flood = std::thread::spawn(move || {
        let mut idle = Vec::new();
        for number in 0..2_000 {
            let mut stream = TcpStream::connect(&addr).unwrap();
            if number % 2 == 0 {
                // The node may already have closed the connection, which is expected.
                let _closed = stream.write_all(&[0x16, 3, 1, 2, 0, 1, 0]);
            }
            idle.push(stream);
        }
        idle
    });

    let (mut served, mut longest) = (0, Duration::ZERO);
    while !flood.is_finished() || served < 100 {
        let started = TokioInstant::now();
        client.write(Command::Add(1, 1)).await.unwrap();
        longest = longest.max(started.elapsed());
        served += 1;
    }
    println!("{served} writes during 2,000 idle connections, the longest took {longest:?}");

    let new_client = connect(&cluster, credential(&secret, Rights::Read)).await;
    assert_eq!(with_retries(async || new_client.read(1).await).await, 1 + served);
    drop(flood.join().unwrap());
    node.shutdown().await;
}

/// A TLS mismatch must not be diagnosed as a hung node, because a restart would not fix it.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn tls_mismatch_is_reported_on_both_sides() {
    let secret = Secret::generate();
    let mut cluster = start_cluster(&|builder| builder.secret(secret.clone())).await;
    for node in cluster.nodes.values() {
        eventually("the node is ready", || node.ready().is_ok()).await;
    }

    // The plaintext fallback must not make a wrong secret look like missing TLS.
    let lenient = cluster.builder(3).secret(Secret::generate()).allow_plaintext(true);
    cluster.start_with(3, lenient).await;
    let why = cluster.node(3).why().await.to_string();
    assert!(!why.contains("only one side uses TLS"), "{why}");

    let other_secret = cluster.builder(3).secret(Secret::generate());
    let no_tls = cluster.builder(3);
    for (builder, advice) in [(other_secret, "same secret"), (no_tls, "same TLS settings")] {
        cluster.start_with(3, builder).await;
        for node in cluster.nodes.values() {
            let why = wait_for_finding(async || node.why().await, advice).await;
            assert_eq!(why.findings[0].cause, Cause::Certificates, "{why}");
            assert!(why.findings[0].summary.starts_with("Node 3 on one side"), "{why}");
        }
        let misconfigured = cluster.node(3);
        eventually("node 3 warns about its peers", || !misconfigured.status().warnings.is_empty())
            .await;
        assert!(
            !misconfigured.status().to_string().contains("SIXBELLS_RECOVER"),
            "{}",
            misconfigured.status()
        );
    }
}
