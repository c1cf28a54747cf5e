//! Access control over TLS: who is admitted, and what each right allows.

use std::{fs, path::Path, time::Duration};

use futures_util::future::try_join_all;
use sixbells::{
    Client, ClientConfig, Config, Error, EventualNode, Mode, Node, Refusal, Rights, Secret,
    StartError, Tls, Token,
    runtime::{AsyncRuntime, TokioRuntime},
};
use tempfile::TempDir;

use crate::support::{
    Command, Ledger, TcpCluster, eventually, free_ports, real_time, with_retries,
};

pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut base64 = String::new();
    for chunk in der.chunks(3) {
        let bits = (0..3).fold(0, |bits, i| bits << 8 | usize::from(*chunk.get(i).unwrap_or(&0)));
        base64.extend((0..=chunk.len()).map(|i| char::from(DIGITS[bits >> (18 - 6 * i) & 63])));
        base64.push_str(&"=".repeat(3 - chunk.len()));
    }
    format!("-----BEGIN {label}-----\n{base64}\n-----END {label}-----\n")
}

/// Creates a self-signed certificate, and adds it to the CA file in `dir`.
pub(crate) fn certificate(dir: &Path, name: &str) -> Tls {
    let signed = rcgen::generate_simple_self_signed([name.into(), "127.0.0.1".into()]).unwrap();
    let certificate = pem("CERTIFICATE", signed.cert.der());
    let ca = dir.join("ca");
    fs::write(&ca, fs::read_to_string(&ca).unwrap_or_default() + &certificate).unwrap();
    let file = dir.join(name);
    fs::write(&file, certificate + &pem("PRIVATE KEY", &signed.signing_key.serialize_der()))
        .unwrap();
    Tls::files(&file, &file, ca)
}

#[tokio::test]
async fn refuse_overrides_grant_and_both_match_any_spelling() {
    let dir = TempDir::new().unwrap();
    let addrs = free_ports(1);
    let clients = [
        ("a.shop.example", true), // A wildcard is not a pattern.
        ("*.shop.example", false),
        ("refused-first.example", false),
        ("refused-last.example", false),
        ("dot-in-rule.example", false),
        ("dot-in-certificate.example.", false),
        ("*.report.example", false),
        ("report.example", false),
    ]
    .map(|(name, may_write)| (name, certificate(dir.path(), name), may_write));
    let tls = certificate(dir.path(), "node-1.sixbells")
        .refuse("*.shop.example")
        .refuse("refused-first.example")
        .grant("refused-first.example", Rights::Administer)
        .grant("refused-last.example", Rights::Administer)
        .refuse("refused-last.example")
        .refuse("Dot-In-Rule.example.")
        .refuse("dot-in-certificate.example")
        .grant("*.report.example", Rights::Read)
        .grant("Report.example.", Rights::Read)
        .grant_others(Rights::Write);
    let builder = Node::<Ledger>::builder(1).cluster("sixbells").peers([(1, &addrs[0])]).tls(tls);
    let node = builder.data_dir(dir.path().join("data")).start().await.unwrap();
    with_retries(async || node.handle().read(1).await).await;

    for (name, tls, may_write) in clients {
        let client = Client::<Ledger>::connect_tls(&addrs, ClientConfig::default(), tls);
        let written = client.await.unwrap().write(Command::Add(1, 1)).await;
        let expected = if may_write { Ok(1) } else { Err(Some(Refusal::Forbidden)) };
        assert_eq!(written.map_err(|error| error.refusal()), expected, "{name}");
    }
    node.shutdown().await;
}

#[tokio::test]
async fn client_whose_grant_has_a_typo_gets_only_the_rights_of_others() {
    let dir = TempDir::new().unwrap();
    let dashboard = certificate(dir.path(), "dashboard.example");
    let tls = certificate(dir.path(), "node-1.sixbells")
        .grant("dashbaord.example", Rights::Write)
        .grant_others(Rights::Read);
    let mut cluster = TcpCluster::<Ledger>::new(1);
    cluster.start_all(&|builder| builder.cluster("sixbells").tls(tls.clone())).await;

    let client =
        Client::<Ledger>::connect_tls(&cluster.addrs, real_time::client_config(), dashboard);
    let client = client.await.unwrap();
    assert_eq!(with_retries(async || client.read(1).await).await, 0);
    let error = client.write(Command::Add(1, 1)).await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::Forbidden), "{error}");
}

#[tokio::test]
async fn joining_requires_admin_rights() {
    let dir = TempDir::new().unwrap();
    let addrs = free_ports(2);
    let [founder, denied, granted] =
        [1, 2, 3].map(|id| certificate(dir.path(), &format!("node-{id}.sixbells")));
    let builder = |id: u64, tls: Tls| {
        let builder = Node::<Ledger>::builder(id).data_dir(dir.path().join(id.to_string()));
        builder.cluster("sixbells").tls(tls.grant_others(Rights::Write))
    };
    let founder = builder(1, founder.grant("node-3.sixbells", Rights::Administer));
    let founder = founder.peers([(1, &addrs[0])]).start().await.unwrap();

    let error = builder(2, denied).listen(&addrs[1]).join(&addrs).start().await.unwrap_err();
    let StartError::Join(error) = error else { panic!("{error}") };
    assert_eq!(error.refusal(), Some(Refusal::Forbidden), "{error}");

    let joined = builder(3, granted).listen(&addrs[1]).join(&addrs).start().await.unwrap();
    joined.shutdown().await;
    founder.shutdown().await;
}

/// Forms a cluster of replicas, wipes the third, and returns the result of its next start. The
/// last of `credentials` is a client's.
async fn heal_third_replica(credentials: [Tls; 4]) -> Result<(), StartError> {
    let dir = TempDir::new().unwrap();
    let addrs = free_ports(3);
    let start = |index: usize, volume: &str| {
        let builder = Node::<Ledger>::replica(&addrs).advertise(&addrs[index]);
        let builder = builder.cluster("sixbells").config(real_time::stable_leader_config());
        builder.data_dir(dir.path().join(volume)).tls(credentials[index].clone()).start()
    };
    let nodes = try_join_all([start(0, "a"), start(1, "b"), start(2, "c")]).await.unwrap();
    nodes[0].handle().write(Command::Add(1, 7)).await.unwrap();

    nodes[2].shutdown().await;
    let healed = start(2, "empty").await?;
    let unmet = healed.why().await.with_production_checks().findings;
    let may_bootstrap = unmet.iter().find(|it| it.summary.contains("bootstrap is allowed"));
    assert!(may_bootstrap.unwrap().summary.contains("103"), "{unmet:?}");

    let client =
        Client::<Ledger>::connect_tls(&addrs, real_time::client_config(), credentials[3].clone());
    let client = client.await.unwrap();
    assert_eq!(client.status_of(&addrs[2]).await.unwrap().id, 103);
    assert_eq!(client.read(1).await, Ok(7));
    Ok(())
}

#[tokio::test]
async fn replica_heals_with_the_secret() {
    let secret = Secret::generate();
    heal_third_replica([(); 4].map(|()| secret.clone().into())).await.unwrap();
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn replica_heals_with_the_certificate_of_its_position() {
    let dir = TempDir::new().unwrap();
    let credentials = ["node-1.sixbells", "node-2.sixbells", "node-3.sixbells", "shop.example"]
        .map(|name| certificate(dir.path(), name));
    let open = credentials.clone().map(|tls| tls.grant_others(Rights::Write));
    heal_third_replica(open).await.unwrap();

    let strict = credentials.map(|tls| tls.grant("shop.example", Rights::Write).only_granted());
    heal_third_replica(strict).await.unwrap();
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn new_position_needs_a_grant_or_an_operator() {
    for restrict in [|tls: Tls| tls.grant_others(Rights::Write), Tls::only_granted] {
        let dir = TempDir::new().unwrap();
        let addrs = free_ports(3);
        let operator = certificate(dir.path(), "ops.example");
        let credentials = [1, 2, 3].map(|id| {
            restrict(certificate(dir.path(), &format!("node-{id}.sixbells")))
                .grant("ops.example", Rights::Read)
                .grant("node-2.sixbells", Rights::Administer)
        });
        let start = async |index: usize| {
            let builder = Node::<Ledger>::replica(&addrs[..=index]).advertise(&addrs[index]);
            let builder = builder.cluster("sixbells").config(real_time::stable_leader_config());
            let builder = builder.data_dir(dir.path().join(index.to_string()));
            builder.tls(credentials[index].clone()).start().await.unwrap()
        };
        let founder = start(0).await;
        let _granted = start(1).await;

        let client = Client::<Ledger>::connect_tls(&addrs, real_time::client_config(), operator);
        let client = client.await.unwrap();
        let advice = format!("`sixbells members add 3 {}`", addrs[2]);
        tokio::join!(start(2), async {
            with_retries(async || match client.status_of(&addrs[2]).await? {
                status if status.warnings.iter().any(|text| text.contains(&advice)) => Ok(()),
                status => Err(Error::Unavailable(status.to_string().into())),
            })
            .await;
            assert_eq!(founder.status().voters.len(), 2);
            with_retries(async || founder.add(3, &addrs[2]).await).await;
        });
    }
}

/// Connects a client with read rights to a cluster in eventual mode.
async fn read_only_client(cluster: &TcpCluster<Ledger>, secret: &Secret) -> Client<Ledger> {
    let credential: Secret = secret.credential(Rights::Read).unwrap().parse().unwrap();
    let config = ClientConfig { mode: Mode::Eventual, ..ClientConfig::default() };
    Client::connect_tls(&cluster.addrs, config, credential).await.unwrap()
}

#[tokio::test]
async fn a_read_only_client_does_not_acknowledge_revocations() {
    let secret = Secret::generate();
    let cluster = TcpCluster::with_config(2, Config::default());
    let start =
        async |id| cluster.builder(id).secret(secret.clone()).start_eventual().await.unwrap();
    let add = async |node: &EventualNode<Ledger>, key: &str| {
        with_retries(async || node.handle().write_once_checked(key, Command::Add(1, 1)).await).await
    };
    let one = start(1).await;
    let two = start(2).await;
    // A node may receive writes before it has joined, but it accepts one only afterwards. Until
    // then, it could not serve alone after a restart.
    for (node, key) in [(&one, "one has joined"), (&two, "two has joined")] {
        add(node, key).await;
        eventually("the write is final, so the next one cannot be revoked", || {
            let (one, two) = (one.status(), two.status());
            one.have == two.have && one.tentative + two.tentative == 0
        })
        .await;
    }

    // Each node accepts a write that the other does not see, so one response is revoked.
    two.shutdown().await;
    add(&one, "at one").await;
    one.shutdown().await;
    let two = start(2).await;
    add(&two, "at two").await;
    let nodes = [start(1).await, two];
    let revoked = |node: &EventualNode<Ledger>| node.status().revoked > 0;
    eventually("a revocation", || nodes.iter().any(revoked)).await;
    let index = nodes.iter().position(revoked).unwrap();
    let owner = &nodes[index];
    let successor = &nodes[1 - index];

    let monitor = read_only_client(&cluster, &secret).await;
    let mut listing = monitor.revoked_answers_of(&cluster.addrs[index], 0);
    let notice = listing.next().await.unwrap();
    // Requesting the next revocation is what acknowledges. There is none, so the request waits.
    TokioRuntime::timeout(Duration::from_millis(300), listing.next()).await.unwrap_err();

    owner.shutdown().await;
    successor.recover([notice.receipt.node()]).await.unwrap();
    eventually("the successor takes over the revocation", || revoked(successor)).await;
    assert_eq!(successor.revoked_answers(0).next().await.unwrap().receipt, notice.receipt);
}

#[tokio::test]
async fn a_read_only_client_does_not_advance_the_clock() {
    let secret = Secret::generate();
    let config = Config { clock_ahead_max: Duration::from_hours(1), ..Config::default() };
    let cluster = TcpCluster::<Ledger>::with_config(1, config);
    let node = cluster.builder(1).secret(secret.clone()).start_eventual().await.unwrap();
    with_retries(async || node.handle().write_once_checked("first", Command::Add(1, 1)).await)
        .await;
    let client = read_only_client(&cluster, &secret).await;

    let timestamp_after_read = async |stamp: u64| {
        let token = serde_json::json!({"seen": [], "stamp": stamp});
        let mut session = client.session(serde_json::from_value::<Token>(token).unwrap());
        assert_eq!(session.read(1).await, Ok(1));
        serde_json::to_value(session.token()).unwrap()["stamp"].as_u64().unwrap()
    };

    let now = timestamp_after_read(0).await;
    let future = now + now / 2_000_000; // About 15 minutes ahead.
    assert_eq!(timestamp_after_read(future).await, future, "a token never moves backwards");
    assert!(timestamp_after_read(0).await < future);
}

#[tokio::test]
async fn each_node_reports_the_expiry_of_its_own_certificate() {
    let dir = TempDir::new().unwrap();
    let mut nodes = Vec::new();
    for year in [2100, 2200] {
        let names = ["node-1.sixbells".into(), "127.0.0.1".into()];
        let mut params = rcgen::CertificateParams::new(names).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
        let file = dir.path().join(format!("{year}.pem"));
        fs::write(&file, certificate + &pem("PRIVATE KEY", &key.serialize_der())).unwrap();

        let builder = real_time::single_node::<Ledger>(dir.path().join(year.to_string()));
        let tls = Tls::files(&file, &file, &file).only_granted();
        nodes.push(builder.cluster("sixbells").tls(tls).start().await.unwrap());
    }

    for (node, expiry) in nodes.iter().zip([4_102_444_800_u64, 7_258_118_400]) {
        let line = format!("\nsixbells_certificate_expiry_time_seconds {expiry}\n");
        assert!(node.metrics().contains(&line), "{}", node.metrics());
        node.shutdown().await;
    }
}

/// The application may change its working directory before the files are reloaded.
#[tokio::test]
async fn relative_certificate_path_is_resolved() {
    let tls = Tls::files("missing.crt", "missing.key", "missing.ca");
    let client = Client::<Ledger>::connect_tls(free_ports(1), ClientConfig::default(), tls).await;
    let error = client.unwrap_err().to_string();
    let path = std::env::current_dir().unwrap().join("missing.crt");
    assert!(error.contains(path.to_str().unwrap()), "{error}");
}

#[tokio::test]
async fn a_secret_given_as_a_file_name_is_not_repeated() {
    let secret = Secret::generate();
    let credential = secret.credential(Rights::Write).unwrap();
    let key = pem("PRIVATE KEY", secret.to_text().as_bytes());
    let key_in_base64 = pem("", key.as_bytes()).lines().nth(1).unwrap().to_owned();
    let addrs = free_ports(1);

    for value in [secret.to_text(), &secret.to_text()[1..], &credential, &key, &key_in_base64] {
        let tls = Tls::files(value, value, value);
        let client = Client::<Ledger>::connect_tls(&addrs, ClientConfig::default(), tls).await;
        for error in [Secret::from_file(value).unwrap_err(), client.unwrap_err()] {
            let text = error.to_string();
            assert!(
                text.contains("expected a file name") && !text.contains(&value[30..50]),
                "{text}"
            );
        }
    }

    let missing = Secret::from_file("missing.secret").unwrap_err();
    assert!(missing.to_string().contains("missing.secret"), "{missing}");
}
