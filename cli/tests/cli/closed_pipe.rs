//! A closed pipe, as in `sixbells why | head`, does not change the exit code.

use std::{io, net::TcpListener, process::Command, thread};

use serde::{Deserialize, Serialize};
use sixbells::{Node, StateMachine};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Empty;

impl StateMachine for Empty {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): ()) {}
}

/// Returns the address of a listener that closes every connection immediately.
fn dead_peer() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || listener.incoming().for_each(drop));
    address
}

#[test]
fn closed_pipe_keeps_the_exit_code() {
    // Only node 1 of three is running, which is a problem that the commands must report.
    let at = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let [second, third] = [(); 2].map(|()| dead_peer());
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let builder = Node::<Empty>::builder(1).data_dir(dir.path());
    let peers = [(1, at.clone()), (2, second), (3, third)];
    let _node = runtime.block_on(builder.peers(peers).start()).unwrap();

    for (arguments, expected) in
        [("why", 1), ("status", 1), ("status --watch", 0), ("members --if-members 1", 2)]
    {
        let (_, closed) = io::pipe().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
        command.args(arguments.split(' ')).args(["--at", &at]);
        let status = command.stdout(closed.try_clone().unwrap()).stderr(closed).status().unwrap();
        assert_eq!(status.code(), Some(expected), "{arguments}");
    }
}
