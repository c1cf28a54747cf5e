//! Rotations and revocations: what each member reports, and the mistakes that a node catches.

use std::{fs, path::Path};

use sixbells::{
    Client, ClientConfig, Node, Rights, Secret, Tls, Why,
    why::{Cause, TlsStatus},
};
use tempfile::TempDir;

use crate::{
    access::{certificate, pem},
    support::{Command, Ledger, TcpCluster, free_ports, wait_for_why, with_retries},
};

/// Returns the settings of the members that have responded, in either mode.
fn settings(why: &Why) -> Vec<&TlsStatus> {
    let strong = why.reports.iter().map(|report| &report.tls);
    strong.chain(why.replicas.iter().map(|replica| &replica.tls)).flatten().collect()
}

fn trusted_counts(why: &Why) -> Vec<usize> {
    settings(why).iter().map(|tls| tls.trusts.len()).collect()
}

fn write_secrets(file: &Path, secrets: &[&Secret]) {
    let lines: Vec<_> = secrets.iter().map(|secret| secret.to_text().trim()).collect();
    let temporary = file.with_extension("new");
    fs::write(&temporary, lines.join("\n")).unwrap();
    fs::rename(temporary, file).unwrap();
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn members_report_a_missed_step_until_it_is_repeated() {
    let (old, new) = (Secret::generate(), Secret::generate());
    let mut cluster = TcpCluster::<Ledger>::new(3);
    let files = ["a", "b", "c"].map(|name| cluster.path(name));
    let builders = (1..).zip(&files).map(|(id, file)| {
        write_secrets(file, &[&new, &old]);
        cluster.builder(id).secret(Secret::from_file(file).unwrap()).start()
    });
    let nodes = futures_util::future::try_join_all(builders).await.unwrap();
    cluster.nodes.extend((1..).zip(nodes));
    let diagnose = async || cluster.node(1).why().await;
    wait_for_why(diagnose, |why| trusted_counts(why) == [2, 2, 2]).await;

    files[..2].iter().for_each(|file| write_secrets(file, &[&new]));
    let why = wait_for_why(diagnose, |why| trusted_counts(why) == [1, 1, 2]).await;
    let presented = settings(&why)[2].presents.clone().unwrap();
    assert_eq!(settings(&why)[0].trusts, [presented.clone()].into());
    assert!(!new.to_text().contains(&presented), "a fingerprint is no part of its secret");

    write_secrets(&files[2], &[&new]);
    wait_for_why(diagnose, |why| trusted_counts(why) == [1, 1, 1] && why.findings.is_empty()).await;
}

#[tokio::test]
async fn eventual_members_report_their_cas_and_deny_lists() {
    let cluster = TcpCluster::<Ledger>::new(2);
    let dir = TempDir::new().unwrap();
    let [one, two] =
        ["node-1.sixbells", "node-2.sixbells"].map(|name| certificate(dir.path(), name));
    let start = |id, tls: Tls| cluster.builder(id).cluster("sixbells").tls(tls).start_eventual();
    let one = start(1, one.refuse("Shop.example").grant_others(Rights::Write)).await.unwrap();
    let _two = start(2, two.only_granted()).await.unwrap();

    let why = wait_for_why(async || one.why().await, |why| trusted_counts(why) == [2, 2]).await;
    let [one, two] = settings(&why)[..] else { unreachable!() };
    assert_eq!(one.trusts, two.trusts);
    assert_eq!(one.trusts, [one, two].map(|tls| tls.presents.clone().unwrap()).into());
    assert_eq!((one.refuses.clone(), two.refuses.len()), (["shop.example".into()].into(), 0));
    let unmet = why.with_production_checks().to_string();
    assert!(unmet.contains("`only_granted` is off on node 1."), "{unmet}");
}

/// Such a CA still accepts every certificate that it has signed before.
#[tokio::test]
async fn ca_that_is_renewed_with_its_key_keeps_its_fingerprint() {
    let dir = TempDir::new().unwrap();
    let tls = certificate(dir.path(), "node-1.sixbells").only_granted();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut authorities = fs::read_to_string(dir.path().join("ca")).unwrap();
    for year in [2100, 2200] {
        let mut params = rcgen::CertificateParams::new(["ca.example".into()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        authorities += &pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
    }
    fs::write(dir.path().join("ca"), authorities).unwrap();

    let mut cluster = TcpCluster::<Ledger>::new(1);
    cluster.start_all(&|builder| builder.cluster("sixbells").tls(tls.clone())).await;
    assert_eq!(trusted_counts(&cluster.node(1).why().await), [2]);
}

#[tokio::test]
async fn refusing_the_id_of_a_healed_replica_names_its_certificate() {
    let warnings = async |refused: &[&str]| {
        let dir = TempDir::new().unwrap();
        let tls = certificate(dir.path(), "node-1.sixbells").only_granted();
        let tls = refused.iter().fold(tls, |tls, name| tls.refuse(*name));
        let addrs = free_ports(1);
        let builder =
            Node::<Ledger>::replica(&addrs).cluster("sixbells").advertise(&addrs[0]).tls(tls);
        let node = builder.data_dir(dir.path().join("data")).start().await.unwrap();
        let warnings = node.status().warnings.join("\n");
        node.shutdown().await;
        warnings
    };

    let advice = "certificate for node-3.sixbells, which is still accepted";
    assert!(warnings(&["node-103.sixbells"]).await.contains(advice));
    assert!(!warnings(&["node-103.sixbells", "node-3.sixbells"]).await.contains(advice));
}

/// A client needs no node name, so it accepts a renewal that the node must reject.
#[tokio::test]
async fn node_rejects_a_bad_renewal_although_a_client_has_a_clone_of_its_settings() {
    let dir = TempDir::new().unwrap();
    let tls = certificate(dir.path(), "node-1.sixbells").grant_others(Rights::Write);
    let outsider = certificate(dir.path(), "shop.example");
    let mut cluster = TcpCluster::<Ledger>::new(1);
    cluster.start_all(&|builder| builder.cluster("sixbells").tls(tls.clone())).await;
    let connect = async |tls: Tls| {
        Client::<Ledger>::connect_tls(&cluster.addrs, ClientConfig::default(), tls).await.unwrap()
    };
    let insider = connect(tls).await;
    with_retries(async || insider.read(1).await).await;

    fs::copy(dir.path().join("shop.example"), dir.path().join("node-1.sixbells")).unwrap();
    let is_rejected = |why: &Why| why.findings.iter().any(|it| it.cause == Cause::Certificates);
    let why = wait_for_why(async || cluster.node(1).why().await, is_rejected).await;
    assert!(why.to_string().contains("previous TLS configuration"), "{why}");
    let outsider = connect(outsider).await;
    with_retries(async || outsider.write_once_checked("renewed", Command::Add(1, 1)).await).await;
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn secret_appended_to_an_unterminated_line_is_rejected() {
    let (old, new) = (Secret::generate(), Secret::generate());
    let mut cluster = TcpCluster::<Ledger>::new(1);
    let file = cluster.path("secret");
    write_secrets(&file, &[&old]);
    cluster.start_all(&|builder| builder.secret(Secret::from_file(&file).unwrap())).await;
    let connect = async |secret: Secret| {
        let client = Client::<Ledger>::connect_tls(&cluster.addrs, ClientConfig::default(), secret);
        let client = client.await.unwrap();
        with_retries(async || client.read(1).await).await;
        client
    };
    let diagnose = async || cluster.node(1).why().await;
    let _connected = connect(old.clone()).await;

    for (first, second) in [(&old, &new), (&new, &old)] {
        fs::write(&file, format!("{}{}", first.to_text().trim(), second.to_text())).unwrap();
        wait_for_why(diagnose, |why| why.to_string().contains("without a final newline")).await;
        connect(old.clone()).await;
        write_secrets(&file, &[&old]);
        wait_for_why(diagnose, |why| why.findings.is_empty()).await;
    }

    // A long secret that replaces the old one outright is no mistake.
    let long = format!("{}{}", new.to_text().trim(), Secret::generate().to_text());
    let before = diagnose().await.reports[0].tls.clone().unwrap().trusts;
    fs::write(&file, &long).unwrap();
    wait_for_why(diagnose, |why| settings(why).iter().any(|tls| tls.trusts != before)).await;
    connect(long.parse().unwrap()).await;
}
