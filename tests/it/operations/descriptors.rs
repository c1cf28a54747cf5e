//! Tests a node whose process has run out of file descriptors.

use std::{env, net::SocketAddr, process::Command};

use rustix::process::{Resource, Rlimit, setrlimit};

use crate::support::{Ledger, real_time, sleep_secs};

#[tokio::test]
async fn a_failing_accept_is_logged_once() {
    // The limit affects every thread, so the node runs in a child process.
    if env::var_os("SIXBELLS_TEST_CHILD").is_none() {
        let mut child = Command::new(env::current_exe().unwrap());
        child.arg("a_failing_accept_is_logged_once").env("SIXBELLS_TEST_CHILD", "1");
        let log = String::from_utf8(child.output().unwrap().stdout).unwrap();
        return assert_eq!(log.matches("cannot accept a connection").count(), 1, "{log}");
    }

    tracing_subscriber::fmt().init();
    let dir = tempfile::tempdir().unwrap();
    let addr = real_time::free_ports(1).remove(0);
    let builder = real_time::builder::<Ledger>(1).peers([(1, &addr)]).data_dir(dir.path());
    let node = builder.start().await.unwrap();
    node.handle().read(1).await.unwrap();

    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    setrlimit(Resource::Nofile, Rlimit { current: Some(1), maximum: Some(1_024) }).unwrap();
    socket.connect(&addr.parse::<SocketAddr>().unwrap().into()).unwrap();

    // The node tries again many times meanwhile.
    sleep_secs(3).await;
    setrlimit(Resource::Nofile, Rlimit { current: Some(1_024), maximum: Some(1_024) }).unwrap();
}
