//! What the read-only subcommands print when no member responds.

use std::{net::TcpListener, process::Command, thread};

#[test]
fn read_only_subcommands_do_not_report_not_executed() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap().to_string();
    // Close every connection immediately.
    thread::spawn(move || listener.incoming().for_each(drop));
    for subcommand in ["status", "why", "members"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
        let output = command.args([subcommand, "--at", &at]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(3), "{text}");
        assert!(text.contains(&format!("cannot query any member: {at}")), "{text}");
        assert!(!text.contains("not executed"), "{text}");
    }
}
