//! Tests authentication, authorization and TLS error messages with real transports over loopback.

use std::{
    collections::BTreeMap, fs, future::ready, ops::Range, os::unix::fs::PermissionsExt, path::Path,
};

use futures_util::FutureExt;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ED25519,
    date_time_ymd,
};
use tempfile::TempDir;

use super::*;
use crate::{
    encoding::codec,
    error::Error,
    storage::{MemoryDisk, MemoryLog},
    transport::{
        CallError, Kind, Lane, Message, Peer, RpcError, Service, Transport, audit,
        encryption::member_name,
        rpc::{self, AdminRequest},
        tcp::{NodeOptions, TcpTransport},
    },
};

const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// Responds to every request with success.
struct Echo;

impl Service for Echo {
    fn serve(&self, request: Message, _: Duration) -> BoxFuture<'static, Message> {
        Box::pin(ready(rpc::reply(request.request, &Ok::<_, Error>(()))))
    }
}

fn options(id: u64) -> NodeOptions {
    NodeOptions {
        cluster: "bells".into(),
        node: id,
        disk: id * 100,
        listen: "127.0.0.1:0".into(),
        connections_max: 100,
        client_frame_bytes_max: 1 << 20,
        routes: BTreeMap::new(),
    }
}

fn node(id: u64, tls: Option<Tls>) -> TcpTransport {
    TcpTransport::node(options(id)).with_encryption(open_tls(tls, Some(&member_name("bells", id))))
}

fn client(tls: Option<Tls>) -> TcpTransport {
    TcpTransport::client("bells".into()).with_encryption(open_tls(tls, None))
}

fn open_tls(tls: Option<Tls>, member: Option<&str>) -> Option<Arc<dyn Encryption>> {
    tls.map(|tls| {
        tls.load_credentials(member.map(str::to_owned)).unwrap();
        Arc::new(tls) as Arc<dyn Encryption>
    })
}

async fn start_server(tls: Option<Tls>) -> (TcpTransport, Arc<dyn Service>, Peer) {
    let (node, service) = (node(1, tls), Arc::new(Echo) as Arc<dyn Service>);
    node.listen(service.clone()).await.unwrap();
    let addr = node.local_addr().unwrap().to_string();
    (node, service, Peer { addr, node: None, disk: None })
}

async fn call(from: &TcpTransport, to: &Peer, lane: Lane, kind: Kind) -> Result<(), String> {
    let request = Message { kind, request: 7, body: "x".into() };
    match from.call(0, to, lane, request, LONG_TIMEOUT).await {
        Ok(reply) => rpc::read_reply::<()>(&reply).map_err(|error| error.to_string()),
        Err(RpcError { error: CallError::NotSent { reason, .. }, .. }) => Err(reason),
        Err(lost) => panic!("{lost}"),
    }
}

async fn write(from: &TcpTransport, to: &Peer) -> Result<(), String> {
    call(from, to, Lane::Client, Kind::Propose).await
}

/// Like [`write`], on a connection whose secret has been retired. Closing it loses the request in
/// flight, and the result is then that of the new connection.
async fn write_while_closing(from: &TcpTransport, to: &Peer) -> Result<(), String> {
    let request = Message { kind: Kind::Propose, request: 7, body: "x".into() };
    match from.call(0, to, Lane::Client, request, LONG_TIMEOUT).await {
        Ok(reply) => rpc::read_reply::<()>(&reply).map_err(|error| error.to_string()),
        Err(RpcError { error: CallError::NotSent { reason, .. }, .. }) => Err(reason),
        Err(_lost) => write(from, to).await,
    }
}

fn or_plaintext(tls: Tls) -> Tls {
    Tls { allow_plaintext: true, ..tls }
}

fn without_rules(tls: Tls) -> Tls {
    Tls { access: AccessList::default(), ..tls }
}

/// Derives a client's TLS settings from the cluster secret.
fn credential(secret: &Secret, rights: Rights) -> Option<Tls> {
    Some(secret.credential(rights).unwrap().parse::<Secret>().unwrap().into())
}

fn assert_rejected(result: Result<(), String>, expected: &str) {
    let reason = result.unwrap_err();
    assert!(reason.contains(expected), "{reason}");
}

#[tokio::test]
async fn credentials_grant_only_their_rights() {
    let secret = Secret::generate();
    let (_node, _service, to) = start_server(Some(secret.clone().into())).await;
    let cases = [
        (Kind::Read, Rights::Read),
        (Kind::Propose, Rights::Write),
        (Kind::Admin, Rights::Administer),
    ];
    for rights in [Rights::Read, Rights::Write, Rights::Administer] {
        let client = client(credential(&secret, rights));
        for (kind, needed) in cases {
            let result = call(&client, &to, Lane::Client, kind).await;
            assert_eq!(result.is_ok(), rights >= needed, "{rights:?} {kind:?}: {result:?}");
        }
        assert_rejected(call(&client, &to, Lane::Client, Kind::Append).await, "only members");
        assert_rejected(
            call(&client, &to, Lane::Log, Kind::Append).await,
            "only connect on the client lane",
        );
    }
    let member = node(2, Some(secret.clone().into()));
    call(&member, &to, Lane::Log, Kind::Append).await.unwrap();
    let impostor = TcpTransport::node(NodeOptions {
        cluster: "bells".into(),
        node: 2,
        disk: 200,
        listen: "127.0.0.1:0".into(),
        connections_max: 1,
        client_frame_bytes_max: 1,
        routes: BTreeMap::new(),
    })
    .with_encryption(open_tls(credential(&secret, Rights::Administer), None));
    assert_rejected(
        call(&impostor, &to, Lane::Log, Kind::Append).await,
        "node 2 failed to prove its identity",
    );
    assert_rejected(write(&impostor, &to).await, "node 2 failed to prove its identity");
}

#[tokio::test]
async fn secret_and_tls_mismatches_are_explained() {
    let (secret, other) = (Secret::generate(), Secret::generate());
    let (_node, _service, to) = start_server(Some(secret.clone().into())).await;
    assert_rejected(
        write(&client(Some(other.clone().into())), &to).await,
        "the peer has a different secret",
    );
    assert_rejected(
        write(&client(credential(&other, Rights::Write)), &to).await,
        "the peer has a different secret",
    );
    assert_rejected(
        write(&client(None), &to).await,
        "the other side uses TLS, and this one has no secret or certificates",
    );
    let (_plain, _its_service, plain) = start_server(None).await;
    assert_rejected(
        write(&client(Some(secret.into())), &plain).await,
        "the other side does not use TLS",
    );
}

/// A client holds the key of its own CA, but not that of the members' CA.
#[tokio::test]
async fn client_cannot_impersonate_node() {
    let secret = Secret::generate();
    let secret_bytes: Vec<u8> = (0..32)
        .map(|at| u8::from_str_radix(&secret.to_text()[2 * at..2 * at + 2], 16).unwrap())
        .collect();
    let role = configs::CaRole::Client(Rights::Administer);
    let seed = authority::derive_seed(&secret_bytes, role).unwrap();
    let own = authority::issue_certificate(role, &seed).unwrap();
    let roots = authority::trust_anchors(role, &[authority::public_key(&seed).unwrap()]);
    let impostor = Tls::from(secret.clone());
    let impostor_configs = TlsConfigs::new(own, roots.clone(), vec![(role, roots)], None).unwrap();
    let (node, service) = (node(1, Some(impostor.clone())), Arc::new(Echo) as Arc<dyn Service>);
    impostor.state().configs = Some(Arc::new(impostor_configs));
    node.listen(service.clone()).await.unwrap();
    let addr = node.local_addr().unwrap().to_string();
    let to = Peer { addr, node: None, disk: None };
    assert_rejected(
        write(&client(credential(&secret, Rights::Administer)), &to).await,
        "a different secret",
    );
}

/// Rotation takes three steps, each completed everywhere before the next. A peer that keeps the old
/// secret is disconnected, even from an established connection.
#[tokio::test]
async fn secret_rotates_without_downtime() {
    let dir = TempDir::new().unwrap();
    let (old, new) = (Secret::generate(), Secret::generate());
    let files = ["node", "client"].map(|name| dir.path().join(name));
    let put = |path: &Path, secrets: [&Secret; 2]| {
        let text = secrets.map(|secret| format!("{}\r\n", secret.to_text())).concat();
        fs::write(path, format!("\u{feff}# {}\r\n{text}", path.display())).unwrap();
    };
    let from_file = |path: &Path| Some(Secret::from_file(path).unwrap().into());
    files.iter().for_each(|file| put(file, [&old, &old]));
    let (_node, _service, to) = start_server(from_file(&files[0])).await;
    let (rotating, stale) = (client(from_file(&files[1])), client(Some(old.clone().into())));
    write(&stale, &to).await.unwrap();
    for (step, retires_old) in [([&old, &new], false), ([&new, &old], false), ([&new, &new], true)]
    {
        for file in &files {
            put(file, step);
            TokioRuntime::sleep(2 * RELOAD_INTERVAL).await;
            if retires_old {
                write_while_closing(&rotating, &to).await.unwrap();
            } else {
                write(&rotating, &to).await.unwrap();
            }
            write(&client(from_file(&files[1])), &to).await.unwrap();
        }
    }
    for _ in 0..600 {
        if write_while_closing(&stale, &to).await.is_err() {
            return assert_rejected(write(&stale, &to).await, "a different secret");
        }
        TokioRuntime::sleep(RELOAD_INTERVAL).await;
    }
    panic!("a peer with only the old secret was never disconnected");
}

#[tokio::test]
async fn tls_migration_needs_no_downtime() {
    let secret = Secret::generate();
    let plain = || None;
    let both = || Some(or_plaintext(secret.clone().into()));
    let only = || Some(Tls::from(secret.clone()));
    let steps: [&dyn Fn() -> Option<Tls>; 3] = [&plain, &both, &only];
    for (server, tls) in steps.iter().enumerate() {
        let (_node, _service, to) = start_server(tls()).await;
        for (caller, tls) in steps.iter().enumerate() {
            let result = write(&client(tls()), &to).await;
            assert_eq!(
                result.is_ok(),
                server.abs_diff(caller) < 2,
                "{server} {caller}: {result:?}"
            );
        }
    }
}

/// A leader must stop replicating to a node whose secret has been retired.
#[tokio::test]
async fn rotation_closes_outbound_connections() {
    let dir = TempDir::new().unwrap();
    let (old, new, file) = (Secret::generate(), Secret::generate(), dir.path().join("secret"));
    fs::write(&file, format!("{}\n{}", old.to_text(), new.to_text())).unwrap();
    let (_node, _service, to) = start_server(Some(old.into())).await;
    let leader = node(2, Some(Secret::from_file(&file).unwrap().into()));
    call(&leader, &to, Lane::Log, Kind::Append).await.unwrap();
    fs::write(&file, new.to_text()).unwrap();
    for _ in 0..600 {
        let request = Message { kind: Kind::Append, request: 7, body: "x".into() };
        // A request in flight when the connection closes is lost.
        if leader.call(0, &to, Lane::Log, request, LONG_TIMEOUT).await.is_err() {
            return assert_rejected(
                call(&leader, &to, Lane::Log, Kind::Append).await,
                "a different secret",
            );
        }
        TokioRuntime::sleep(RELOAD_INTERVAL).await;
    }
    panic!("a node without the new secret is still called");
}

/// A test CA that writes the certificates it issues to a temporary directory.
struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl TestCa {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let issuer =
            CertifiedIssuer::self_signed(params, KeyPair::generate_for(&PKCS_ED25519).unwrap());
        let authority = Self { issuer: issuer.unwrap(), dir: TempDir::new().unwrap() };
        authority.write_pem("ca", "CERTIFICATE", authority.issuer.der());
        authority
    }

    fn write_pem(&self, name: &str, what: &str, der: &[u8]) {
        fs::write(self.dir.path().join(name), fuzz::to_pem(what, der)).unwrap();
    }

    /// Issues a certificate for `names` that expires in the year `until`.
    fn sign(&self, file: &str, names: &[&str], until: i32) -> Tls {
        self.sign_between(file, names, 1975..until)
    }

    fn sign_between(&self, file: &str, names: &[&str], years: Range<i32>) -> Tls {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.not_before = date_time_ymd(years.start, 1, 1);
        params.not_after = date_time_ymd(years.end, 1, 1);
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let signed = params.signed_by(&key, &self.issuer).unwrap();
        self.write_pem(&format!("{file}.crt"), "CERTIFICATE", signed.der());
        self.write_pem(&format!("{file}.key"), "PRIVATE KEY", &key.serialize_der());
        self.files(file)
    }

    /// Returns settings with which a node lets every client of this CA write.
    fn files(&self, file: &str) -> Tls {
        let path = |name: String| self.dir.path().join(name);
        Tls::files(path(format!("{file}.crt")), path(format!("{file}.key")), path("ca".into()))
            .grant_others(Rights::Write)
    }
}

#[tokio::test]
async fn certificate_names_determine_identity() {
    let ours = TestCa::new("ours");
    let server = ours.sign("one", &["127.0.0.1", "node-1.bells"], 2999);
    let (_node, _service, to) =
        start_server(Some(server.grant("Ops.Example", Rights::Administer))).await;
    let append = async |from: TcpTransport| call(&from, &to, Lane::Log, Kind::Append).await;
    append(node(2, Some(ours.sign("two", &["two.example", "node-2.bells"], 2999)))).await.unwrap();
    let posing = |tls: Tls| {
        tls.load_credentials(None).unwrap();
        let node = node(2, None);
        node.with_encryption(Some(Arc::new(tls)))
    };
    // A member of another cluster with the same CA, a different member, and a client.
    for name in ["node-2.whistles", "node-22.bells", "two.example"] {
        let other = posing(ours.sign("other", &[name], 2999));
        assert_rejected(append(other).await, "node 2 failed to prove its identity");
    }
    let app = client(Some(ours.sign("app", &["app.example", "ops.example"], 2999)));
    write(&app, &to).await.unwrap();
    assert_rejected(call(&app, &to, Lane::Client, Kind::Admin).await, "may not administer");
    let ops = client(Some(ours.sign("ops", &["ops.example"], 2999)));
    call(&ops, &to, Lane::Client, Kind::Admin).await.unwrap();
    let nameless = client(Some(ours.sign("nameless", &["10.0.0.1"], 2999)));
    assert_rejected(write(&nameless, &to).await, "has no DNS name");
}

/// Audit lines must be searchable by client name.
#[tokio::test]
async fn audit_log_attributes_admin_operations() {
    let (log, _guard) = audit::log::capture();
    let ours = TestCa::new("ours");
    let server = ours.sign("one", &["127.0.0.1", "node-1.bells"], 2999);
    let server = server.grant("ops.example", Rights::Administer);
    let server = server.grant("report.example", Rights::Read);
    let (_node, _service, to) = start_server(Some(server)).await;
    for name in ["ops.example", "report.example"] {
        let client = client(Some(ours.sign(name, &[name], 2999)));
        for _ in 0..if name == "ops.example" { 1 } else { 100 } {
            let body = codec::encode(&AdminRequest::Remove { node: 3 }).into();
            let request = Message { kind: Kind::Admin, request: 7, body };
            client.call(0, &to, Lane::Client, request, LONG_TIMEOUT).await.unwrap();
            assert_eq!(write(&client, &to).await.is_ok(), name == "ops.example");
        }
    }
    let log = log.text();
    let entries_for = |name: &str| -> Vec<&str> {
        let who = format!("client=\"{name}\" address=127.0.0.1:");
        log.lines().filter_map(|line| Some(line.split_once(&who)?.1.split_once(' ')?.1)).collect()
    };
    let outcomes = ["asked", "done"].map(|it| format!("order=\"remove node 3\" outcome=\"{it}\""));
    assert_eq!(entries_for("ops.example"), outcomes);
    let [admin_op, write] = entries_for("report.example")[..] else { panic!("{log}") };
    assert!(
        admin_op.starts_with("order=\"remove node 3\" outcome=\"refused: this client lacks"),
        "{log}"
    );
    assert!(write.starts_with("order=\"write\" outcome=\"refused: this client lacks"), "{log}");
}

/// The deny list must apply to members too, so that a stolen node key can be blocked.
#[tokio::test]
async fn refused_member_is_blocked_in_both_directions() {
    let ours = TestCa::new("ours");
    let files = |id| {
        ours.sign(&format!("{id}"), &["localhost", "127.0.0.1", &member_name("bells", id)], 2999)
    };
    let (_node, _service, to) = start_server(Some(files(1).refuse("Node-3.bells"))).await;
    call(&node(2, Some(files(2))), &to, Lane::Log, Kind::Append).await.unwrap();
    assert_rejected(
        call(&node(3, Some(files(3))), &to, Lane::Log, Kind::Append).await,
        "the member node-3.bells is denied access",
    );
    assert_rejected(
        write(&client(Some(files(3))), &to).await,
        "the client node-3.bells is denied access",
    );
    let leader = node(2, Some(files(2).refuse("node-1.bells")));
    assert_rejected(call(&leader, &to, Lane::Log, Kind::Append).await, "`Tls::refuse` blocks here");
}

/// Chain errors must name their actual cause, rather than a secret mismatch or the wrong file.
#[tokio::test]
async fn chain_order_is_ignored_and_errors_are_explained() {
    let (log, _guard) = audit::log::capture();
    let ours = TestCa::new("ours");
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let issuer = CertifiedIssuer::signed_by(params, key, &ours.issuer).unwrap();
    let intermediate = TestCa { issuer, dir: TempDir::new().unwrap() };
    intermediate.write_pem("ca", "CERTIFICATE", ours.issuer.der());
    let tls = intermediate.sign("one", &["node-1.bells"], 2999);
    let error = tls.load_credentials(Some(member_name("bells", 1))).unwrap_err().to_string();
    assert!(error.contains("lacks the intermediate certificate"), "{error}");
    let file = intermediate.dir.path().join("one.crt");
    let first = fuzz::to_pem("CERTIFICATE", intermediate.issuer.der());
    fs::write(&file, first + &fs::read_to_string(&file).unwrap()).unwrap();
    let (_node, _service, to) = start_server(Some(tls.clone())).await;
    let end = tls.state().validity[0].end.as_secs();
    assert!(end.abs_diff(date_time_ymd(2999, 1, 1).unix_timestamp().unsigned_abs()) <= 1, "{end}");
    tls.set_advertised_addr(&to.addr);
    assert!(log.text().contains("does not cover this node's host 127.0.0.1"), "{}", log.text());
    assert!(tls.warnings().is_empty(), "others may call it by another name");
    let app = client(Some(ours.sign("app", &["app.example"], 2999)));
    assert_rejected(write(&app, &to).await, "does not match the host name");
    while !log.text().contains("does not cover the host that the peer connected to") {
        TokioRuntime::sleep(RELOAD_INTERVAL).await;
    }
}

/// `why` must report a renewal that prevents new clients from connecting.
#[tokio::test]
async fn renewal_without_host_warns_until_fixed() {
    let ours = TestCa::new("ours");
    let tls = ours.sign("one", &["127.0.0.1", "node-1.bells"], 2999);
    tls.load_credentials(Some(member_name("bells", 1))).unwrap();
    tls.set_advertised_addr("127.0.0.1:7001");
    for (host, warnings) in [("else.example", 1), ("other.example", 1), ("127.0.0.1", 0)] {
        ours.sign("one", &[host, "node-1.bells"], 2999);
        tls.state().last_reload = None;
        tls.reload_if_due().await.unwrap();
        assert_eq!(tls.warnings().len(), warnings, "{host}");
    }
}

#[test]
fn expiry_alert_is_reported_as_expiry() {
    use tokio_rustls::rustls::{AlertDescription::CertificateExpired, Error::AlertReceived};
    let alert = io::Error::other(AlertReceived(CertificateExpired));
    let message = errors::explain_inbound(&alert, TrustModel::Authority, Some("has expired"));
    assert_eq!(message, "the peer rejected this node's certificate, which has expired");
}

/// Access can be restricted even if the CA also issues certificates for other services.
#[tokio::test]
async fn deny_list_and_allow_list_reject_clients() {
    let ours = TestCa::new("ours");
    let server = || ours.sign("one", &["127.0.0.1", "node-1.bells"], 2999);
    let client = |name: &str| client(Some(ours.sign(name, &[name], 2999)));
    let (_open, _service, to) = start_server(Some(server().refuse("Left.Example"))).await;
    write(&client("app.example"), &to).await.unwrap();
    assert_rejected(
        write(&client("left.example"), &to).await,
        "the client left.example is denied access",
    );
    let strict = without_rules(server()).grant("app.example", Rights::Write).only_granted();
    let (_strict, _its_service, to) = start_server(Some(strict)).await;
    write(&client("app.example"), &to).await.unwrap();
    assert_rejected(write(&client("other.example"), &to).await, "other.example is denied access");
    let member = node(2, Some(ours.sign("two", &["node-2.bells"], 2999)));
    call(&member, &to, Lane::Log, Kind::Append).await.unwrap();
    for nameless in [Tls::from(Secret::generate()), or_plaintext(without_rules(server()))] {
        let error = nameless.only_granted().load_credentials(None).unwrap_err().to_string();
        assert!(error.contains("has no name"), "{error}");
    }
}

/// A node left with `allow_plaintext` after a migration must keep warning that it is unprotected.
#[tokio::test]
async fn node_warns_while_plaintext_is_allowed() {
    let (dir, secret) = (TempDir::new().unwrap(), Secret::generate());
    let addr = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for (is_allowed, expected) in [(true, 1), (false, 0)] {
        let builder = crate::Node::<Lockers>::builder(1).peers([(1, addr.to_string())]);
        let builder = builder.secret(secret.clone()).allow_plaintext(is_allowed);
        let node = builder.data_dir(dir.path()).start().await.unwrap();
        while !node.ready().is_ok() {
            TokioRuntime::sleep(RELOAD_INTERVAL).await;
        }
        let (warnings, why) = (node.status().warnings, node.why().await.findings);
        assert_eq!((warnings.len(), why.len()), (expected, expected), "{warnings:?} {why:?}");
        assert!(
            warnings.iter().all(|warning| warning.contains("`allow_plaintext`")),
            "{warnings:?}"
        );
        node.shutdown().await;
    }
}

/// Eventual mode also warns about plaintext, and audits the local application's operations.
#[tokio::test]
async fn eventual_mode_warns_and_audits() {
    let (log, _guard) = audit::log::capture();
    let dir = TempDir::new().unwrap();
    let builder = crate::Node::<Lockers>::builder(1).peers([(1, "127.0.0.1:0")]);
    let builder = builder.secret(Secret::generate()).allow_plaintext(true);
    let node = builder.data_dir(dir.path()).start_eventual().await.unwrap();
    let (warnings, why) = (node.status().warnings, node.why().await.findings);
    assert_eq!((warnings.len(), why.len()), (1, 1), "{warnings:?} {why:?}");
    assert!(warnings[0].contains("`allow_plaintext`"), "{warnings:?}");
    node.add(2, "shop-2.example:7000").await.unwrap();
    let log = log.text();
    assert!(log.contains("client=\"this program\" order=\"add node 2 at"), "{log}");
    node.shutdown().await;
}

/// Another application with a certificate for the same host must not be able to impersonate a node
/// by taking its port.
#[tokio::test]
async fn server_certificate_must_name_the_node() {
    let ours = TestCa::new("ours");
    let app = client(Some(ours.sign("app", &["app.example"], 2999)));
    for names in [["127.0.0.1", "other.example"], ["127.0.0.1", "node-2.bells"]] {
        let tls = ours.sign("posing", &names, 2999);
        tls.load_credentials(None).unwrap();
        let (impostor, service) = (
            node(1, None).with_encryption(Some(Arc::new(tls))),
            Arc::new(Echo) as Arc<dyn Service>,
        );
        impostor.listen(service.clone()).await.unwrap();
        let addr = impostor.local_addr().unwrap().to_string();
        let to = Peer { addr, node: None, disk: None };
        assert_rejected(write(&app, &to).await, "its certificate lacks the name node-1.bells");
    }
}

#[tokio::test]
async fn invalid_certificates_are_rejected_with_reason() {
    let (ours, theirs) = (TestCa::new("ours"), TestCa::new("theirs"));
    let (_node, _service, to) =
        start_server(Some(ours.sign("one", &["127.0.0.1", "node-1.bells"], 2999))).await;
    let expired = client(Some(ours.sign("old", &["app.example"], 2001)));
    assert_rejected(write(&expired, &to).await, "which has expired");
    let early = client(Some(ours.sign_between("new", &["app.example"], 2900..2999)));
    assert_rejected(write(&early, &to).await, "which is not valid yet");
    let other = client(Some(theirs.sign("app", &["app.example"], 2999)));
    assert_rejected(write(&other, &to).await, "an untrusted CA");
    let (_elsewhere, _its_service, elsewhere) =
        start_server(Some(ours.sign("else", &["else.example", "node-1.bells"], 2999))).await;
    let app = client(Some(ours.sign("app", &["app.example"], 2999)));
    assert_rejected(write(&app, &elsewhere).await, "does not match the host name");
}

/// Returns a node's settings, whose files have changed since it loaded the returned configuration.
fn with_changed_files(ca: &TestCa) -> (Tls, Arc<TlsConfigs>) {
    let tls = ca.sign("one", &["node-1.bells"], 2999);
    tls.load_credentials(Some(member_name("bells", 1))).unwrap();
    ca.sign("one", &["node-1.bells"], 2998);
    let configs = tls.state().configs.clone().unwrap();
    (tls, configs)
}

#[tokio::test(start_paused = true)]
async fn reload_outlives_the_connection_that_started_it() {
    let ours = TestCa::new("ours");
    let (tls, stale) = with_changed_files(&ours);

    TokioRuntime::sleep(RELOAD_INTERVAL).await;
    drop(tls.reload_if_due().now_or_never());

    // The paused clock advances only once all blocking work has finished.
    TokioRuntime::sleep(RELOAD_INTERVAL / 10).await;
    assert!(!Arc::ptr_eq(&stale, &tls.reload_if_due().await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn reload_is_on_time_whenever_the_connection_was_opened() {
    let ours = TestCa::new("ours");
    let (tls, stale) = with_changed_files(&ours);

    TokioRuntime::sleep(RELOAD_INTERVAL * 3 / 4).await;
    let connection = tls.clone().wait_until_untrusted(|_| true);
    TokioRuntime::timeout(RELOAD_INTERVAL / 2, connection).await.unwrap_err();

    assert!(!Arc::ptr_eq(&stale, tls.state().configs.as_ref().unwrap()));
}

#[test]
fn each_certificate_of_a_chain_is_judged_by_its_own_lifetime() {
    let now = date_time_ymd(1970, 1, 1) + TokioRuntime::wall();
    let with_lifetime = |(hours_past, hours_left)| {
        let mut params = CertificateParams::new(["node-1.bells".to_owned()]).unwrap();
        params.not_before = now - Duration::from_hours(hours_past);
        params.not_after = now + Duration::from_hours(hours_left);
        params
    };
    let ours = TestCa::new("ours");
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let issuer_key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    ours.write_pem("one.key", "PRIVATE KEY", &key.serialize_der());

    let fresh = (1, 9_000);
    let expiring = (9_000, 2);
    for (leaf, intermediates, expected) in [
        (fresh, vec![expiring], Some("the intermediate \"middle\" of")),
        ((1, 1), vec![expiring], Some("the intermediate \"middle\" of")),
        (expiring, vec![fresh], Some("the certificate")),
        (fresh, vec![expiring, fresh], None),
    ] {
        let mut chain = String::new();
        for lifetime in intermediates {
            let mut params = with_lifetime(lifetime);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, "middle");
            let issuer = CertifiedIssuer::signed_by(params, &issuer_key, &ours.issuer).unwrap();
            if chain.is_empty() {
                let leaf = with_lifetime(leaf).signed_by(&key, &issuer).unwrap();
                chain += &fuzz::to_pem("CERTIFICATE", leaf.der());
            }
            chain += &fuzz::to_pem("CERTIFICATE", issuer.der());
        }
        fs::write(ours.dir.path().join("one.crt"), chain).unwrap();
        let tls = ours.files("one");
        tls.load_credentials(Some(member_name("bells", 1))).unwrap();

        let warnings = tls.warnings();
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{leaf:?}: {warnings:?}");
        assert!(expected.is_none_or(|name| warnings[0].starts_with(name)), "{warnings:?}");
    }
}

/// A renewal replaces one file at a time, so the certificate and key briefly do not match.
#[tokio::test]
async fn certificates_reload_without_restart() {
    let (ours, theirs) = (TestCa::new("ours"), TestCa::new("theirs"));
    let tls = ours.sign("one", &["127.0.0.1", "node-1.bells"], 2999);
    let (_node, _service, to) = start_server(Some(tls)).await;
    let app = || client(Some(ours.files("app")));
    ours.sign("app", &["app.example"], 2999);
    write(&app(), &to).await.unwrap();
    let before = fs::read(ours.dir.path().join("one.key")).unwrap();
    ours.sign("one", &["127.0.0.1", "node-1.bells"], 2998);
    let after = fs::read(ours.dir.path().join("one.key")).unwrap();
    fs::write(ours.dir.path().join("one.key"), before).unwrap();
    TokioRuntime::sleep(2 * RELOAD_INTERVAL).await;
    write(&app(), &to).await.unwrap();
    let swapped = ours.files("one").load_credentials(None).unwrap_err().to_string();
    assert!(swapped.contains("TLS: "), "{swapped}");
    fs::write(ours.dir.path().join("one.key"), after).unwrap();
    theirs.write_pem("ca", "CERTIFICATE", ours.issuer.der());
    fs::copy(theirs.dir.path().join("ca"), ours.dir.path().join("ca")).unwrap();
    TokioRuntime::sleep(2 * RELOAD_INTERVAL).await;
    write(&app(), &to).await.unwrap();
}

/// Maps each item to the client that stored it. Only that client can remove it.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Lockers(BTreeMap<String, String>);

impl crate::StateMachine for Lockers {
    type Command = String;
    type Response = bool;
    type Query = String;
    type Answer = Option<String>;

    fn apply(&mut self, thing: String) -> bool {
        self.apply_at(thing, &crate::At::default())
    }

    fn apply_at(&mut self, thing: String, at: &crate::At) -> bool {
        let client = at.client().unwrap_or("nobody");
        match self.0.get(&thing) {
            Some(owner) if owner != client => false,
            Some(_) => self.0.remove(&thing).is_some(),
            None => self.0.insert(thing, client.to_owned()).is_none(),
        }
    }

    fn query(&self, thing: String) -> Option<String> {
        self.0.get(&thing).cloned()
    }
}

#[tokio::test]
async fn client_name_reaches_state_machine_and_audit_log() {
    let (log, _guard) = audit::log::capture();
    let ours = TestCa::new("ours");
    let addr = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let tls = ours.sign("one", &["127.0.0.1", "node-1.sixbells"], 2999);
    let builder = crate::Node::<Lockers>::builder(1).peers([(1, addr.to_string())]);
    // With a custom environment, the node runs on this thread, where its logs are captured.
    let transport = move |who: &crate::storage::Identity| -> Arc<dyn Transport> {
        let options = NodeOptions {
            cluster: who.cluster.clone(),
            disk: who.disk,
            listen: addr.to_string(),
            ..options(1)
        };
        Arc::new(TcpTransport::node(options).tls(tls).unwrap())
    };
    let (disk, log_store) = (Arc::new(MemoryDisk::default()), Arc::new(MemoryLog::default()));
    let environment = crate::Environment { disk, log: log_store, transport: Box::new(transport) };
    let node = builder.start_with::<TokioRuntime>(environment).await.unwrap();
    let client = async |name: &str| {
        let (tls, config) = (ours.sign(name, &[name], 2999), crate::ClientConfig::default());
        crate::Client::<Lockers>::connect_tls([addr.to_string()], config, tls).await.unwrap()
    };
    let (anna, ben) = (client("anna.example").await, client("ben.example").await);
    assert!(anna.write("hat".into()).await.unwrap());
    assert_eq!(ben.read("hat".into()).await.unwrap().as_deref(), Some("anna.example"));
    assert!(!ben.write("hat".into()).await.unwrap());
    assert!(!node.handle().write("hat".into()).await.unwrap(), "the service itself has no name");
    assert!(anna.write_once_checked("take", "hat".into()).await.unwrap());
    let reused = ben.write_once_checked("take", "coat".into()).await.unwrap_err();
    assert_eq!(reused.refusal(), Some(crate::Refusal::KeyReused));
    let log = log.text();
    let writes = |name: &str, outcome: &str| {
        let parts = [
            "sixbells::audit::writes",
            &format!("client=\"{name}"),
            &format!("outcome=\"{outcome}"),
        ];
        log.lines().filter(|line| parts.iter().all(|part| line.contains(part))).count()
    };
    let counts = [("anna", "done"), ("ben", "done"), ("ben", "refused"), ("this program", "done")];
    assert_eq!(counts.map(|(name, outcome)| writes(name, outcome)), [2, 1, 1, 1], "{log}");
    node.shutdown().await;
}

/// An unusable certificate must fail at startup, rather than leave the node unreachable.
#[test]
fn invalid_local_certificate_fails_at_startup() {
    let ours = TestCa::new("ours");
    let refusal =
        |tls: Tls| tls.load_credentials(Some(member_name("bells", 1))).unwrap_err().to_string();
    let expired = refusal(ours.sign("old", &["node-1.bells"], 2001));
    assert!(
        expired.contains(
            "own certificate cannot be used: its certificate or an intermediate has expired"
        ),
        "{expired}"
    );
    let nameless = refusal(ours.sign("two", &["two.example"], 2999));
    assert!(
        nameless.contains("needs the DNS name node-1.bells, but its names are: two.example"),
        "{nameless}"
    );
    ours.sign("one", &["node-1.bells"], 2999);
    ours.sign("other", &["node-1.bells"], 2999);
    let path = |name: &str| ours.dir.path().join(name);
    fs::copy(path("other.key"), path("one.key")).unwrap();
    // Each error begins with the file that is wrong.
    for (file, text, why) in [
        ("one.key", None, "does not match the certificate"),
        ("one.key", Some("-----BEGIN ENCRYPTED PRIVATE KEY-----"), "passphrase"),
        ("one.key", Some(""), "no PEM private key"),
        (
            "one.key",
            Some("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----"),
            "RSA with 2048",
        ),
        ("ca", Some(""), "no PEM certificate"),
    ] {
        let before = fs::read(path(file)).unwrap();
        text.inspect(|text| fs::write(path(file), text).unwrap());
        let error = refusal(ours.files("one"));
        let named = format!("TLS: {}: ", path(file).display());
        assert!(error.contains(&named) && error.contains(why), "{error}");
        fs::write(path(file), before).unwrap();
    }
    let (log, _guard) = audit::log::capture();
    for (mode, lines) in [(0o600, 0), (0o644, 1)] {
        fs::set_permissions(path("other.key"), fs::Permissions::from_mode(mode)).unwrap();
        ours.files("other").load_credentials(None).unwrap();
        assert_eq!(log.text().lines().count(), lines, "{}", log.text());
    }
    assert!(log.text().contains("is accessible to all users"));
}

#[test]
fn invalid_secret_is_rejected_with_remedy() {
    let good = Secret::generate();
    let credential = good.credential(Rights::Read).unwrap();
    for (text, why) in [
        (String::new(), "the secret is empty"),
        ("correct horse battery staple".into(), "openssl rand -hex 32"),
        ("0123456789abcdef".repeat(4), "openssl rand -hex 32"),
        (good.to_text()[2..].to_owned(), "openssl rand -hex 32"),
        (format!("{}\n{credential}", good.to_text()), "keep only one of the two"),
        (credential[..100].to_owned(), "128 hexadecimal digits"),
        (credential.replace("read", "own"), "read:, write: or administer:"),
    ] {
        let error = text.parse::<Secret>().unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    assert!(!format!("{good:?}").contains(&good.to_text()[..8]));
    let client: Secret = credential.parse().unwrap();
    assert!(client.credential(Rights::Read).is_err());
    let node = Tls::from(client).load_credentials(Some(member_name("bells", 1)));
    assert!(node.unwrap_err().to_string().contains("a node needs the cluster's secret"));
}

/// Different builds must derive the same keys.
#[test]
fn golden_credential() {
    let secret: Secret =
        (0..32).map(|byte| format!("{byte:02x}")).collect::<String>().parse().unwrap();
    let credential = secret.credential(Rights::Write).unwrap();
    let expected = "write:ff5a72de420cf7dd439d86462be86a25a6547b7d87c7948d11e8bda2d4bb9be3\
        448dadf371ef82332e6179755ef82b3e94afa2a4b227d325bd0e8b90afab18c1";
    assert_eq!(credential, expected);
}
