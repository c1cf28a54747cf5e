//! Tests the output when an admin operation is interrupted.

use std::{
    io::{BufRead, BufReader, Read},
    net::TcpListener,
    process::{Command, Stdio},
};

/// The operator must learn that an interrupted membership change may still take effect.
#[test]
fn ctrl_c_warns_that_change_may_complete() {
    // It accepts connections, and never answers.
    let busy = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = busy.local_addr().unwrap().to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
    command.args(["members", "add", "4", "127.0.0.1:7004", "--at", &at]);
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap());
    let mut text = String::new();
    stderr.read_line(&mut text).unwrap();
    assert!(text.contains("receives the whole state"), "{text}");
    let signalled = Command::new("kill").args(["-INT", &child.id().to_string()]).status().unwrap();
    assert!(signalled.success());
    stderr.read_to_string(&mut text).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130), "{text}");
    assert!(text.contains("the membership change may still complete"), "{text}");
}

#[test]
fn interrupted_backup_leaves_no_file() {
    for signal in ["-INT", "-TERM"] {
        let dir = tempfile::tempdir().unwrap();
        let busy = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = busy.local_addr().unwrap().to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
        command.arg("backup").arg(dir.path().join("bank.backup")).args(["--at", &at]);
        let mut child = command.stderr(Stdio::null()).spawn().unwrap();

        let file_count = || dir.path().read_dir().unwrap().count();
        while file_count() == 0 {
            assert!(child.try_wait().unwrap().is_none(), "the backup ended by itself");
            std::thread::yield_now();
        }
        let signalled = Command::new("kill").args([signal, &child.id().to_string()]).status();
        assert!(signalled.unwrap().success());

        let code = child.wait().unwrap().code();
        assert_eq!((code, file_count()), (Some(130), 0), "{signal}");
    }
}
