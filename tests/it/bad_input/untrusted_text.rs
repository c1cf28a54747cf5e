//! Text from users and peers is validated on input, and escaped or withheld on output.

use sixbells::{
    Error, Refusal,
    runtime::{Runtime, TokioRuntime},
    transport::Peer,
};
use tempfile::TempDir;

use crate::{
    operations::admin,
    support::{Command, EventualCluster, Ledger, free_ports, real_time, with_retries},
};

/// An address that forges a log line. Its port is invalid, so it is never resolved.
const FORGED: &str = "127.0.0.1:1\nINFO forged \x1b[1m";

#[tokio::test]
async fn membership_changes_reject_invalid_addresses() {
    let dir = TempDir::new().unwrap();
    let strong = admin::start(&dir, 1).await.remove(0).node;
    let addrs = free_ports(2);
    let builder = real_time::builder::<Ledger>(1).peers([(1, &addrs[0])]);
    let eventual = builder.data_dir(dir.path().join("eventual")).start_eventual().await.unwrap();

    for addr in [FORGED, "", "127.0.0.1", "127.0.0.1:0"] {
        let assert_rejected = |result: Result<(), Error>| {
            let error = result.unwrap_err();
            assert_eq!(error.refusal(), Some(Refusal::Invalid), "{error}");
            assert!(error.to_string().contains(&format!("the address {addr:?}")), "{error}");
        };
        assert_rejected(eventual.add(2, addr).await);
        assert_rejected(strong.add(2, addr).await);
        assert_rejected(strong.add_reader(2, addr).await);
        assert_rejected(strong.replace(1, 2, addr).await);
        assert_rejected(strong.if_members([1]).add(2, addr).await);
    }

    eventual.add(2, format!(" {}\n", addrs[1])).await.unwrap();
    assert_eq!(eventual.status().members[&2], addrs[1]);
}

#[tokio::test(start_paused = true)]
async fn a_stored_invalid_address_loads_is_escaped_and_can_be_removed() {
    // The in-memory network accepts any address.
    let mut trio = EventualCluster::start_paused().await;
    trio.nodes[&1].add(7, FORGED).await.unwrap();

    trio.restart(1).await;
    let node = &trio.nodes[&1];
    let mut status = node.status();
    status.warnings.push(FORGED.into());

    for text in [
        node.why().await.to_string(),
        status.to_string(),
        Peer { addr: FORGED.into(), node: Some(7), disk: None }.to_string(),
        Error::Unavailable(FORGED.into()).to_string(),
        Error::NotLeader { leader: Some((7, FORGED.into())) }.to_string(),
    ] {
        assert!(text.contains(r"\nINFO forged \u{1b}") && !text.contains('\x1b'), "{text:?}");
    }

    node.remove(7).await.unwrap();
    assert!(!node.status().members.contains_key(&7));
}

/// Part of the message of [`Command::Panic`].
const PANIC_MESSAGE: &str = "as the test requested";

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn a_panic_message_reaches_the_program_but_not_the_admin_port() {
    let dir = TempDir::new().unwrap();
    let http = free_ports(1).remove(0);
    let builder = real_time::single_node::<Ledger>(&dir).admin(&http).catch_panics(false);
    let node = builder.start().await.unwrap();
    with_retries(async || node.handle().write(Command::Add(1, 1)).await).await;
    node.handle().write(Command::Panic).await.unwrap_err();
    let reason = node.stopped().await;
    assert!(reason.contains(PANIC_MESSAGE), "{reason}");
    let error = node.handle().write(Command::Add(1, 1)).await.unwrap_err();
    assert!(error.to_string().contains(PANIC_MESSAGE), "{error}");
    for path in ["/livez", "/readyz", "/status", "/why", "/why?json"] {
        let (_, _, body) = admin::get(&http, path);
        assert!(body.contains("panicked") && !body.contains(PANIC_MESSAGE), "{path}: {body}");
    }
}

#[tokio::test]
async fn a_panic_message_reaches_the_program_in_eventual_mode() {
    let dir = TempDir::new().unwrap();
    let node = real_time::single_node::<Ledger>(dir.path()).start_eventual().await.unwrap();
    with_retries(async || node.handle().write(Command::Add(1, 1)).await).await;
    node.handle().write(Command::Panic).await.unwrap_err();
    assert!(node.stopped().await.contains(PANIC_MESSAGE));
    assert!(!node.status().fault.unwrap().contains(PANIC_MESSAGE));
}

/// Snapshots run the application's `Serialize` in such a task, and its error becomes a warning.
#[tokio::test]
async fn the_error_of_a_background_task_omits_the_panic_message() {
    let error = TokioRuntime::aside::<()>(|| panic!("{PANIC_MESSAGE}")).await.unwrap_err();
    assert!(!error.to_string().contains(PANIC_MESSAGE), "{error}");
}
