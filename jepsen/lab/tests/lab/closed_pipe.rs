//! A closed pipe, as in `cargo jepsen contrast | head`, does not change a command's result.

use std::{io, process::Command};

#[test]
fn closed_pipe_keeps_the_exit_code_and_the_files() {
    let dir = tempfile::tempdir().unwrap();
    let stale_read = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/images/stale-read.edn");
    let cases: [(&[&str], i32); 4] = [
        (&["contrast", "--workload", "counter", "--time-limit", "2"], 0),
        (&["sim", "--seed", "1", "--nodes", "1", "--time-limit", "2"], 0),
        (&["check", "--model", "register", stale_read], 1),
        (&["check", "--model", "register", "missing.edn"], 254),
    ];
    for (arguments, expected) in cases {
        let (_, closed) = io::pipe().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells-lab"));
        command.args(arguments).current_dir(dir.path());
        let status = command.stdout(closed.try_clone().unwrap()).stderr(closed).status().unwrap();
        assert_eq!(status.code(), Some(expected), "{arguments:?}");
    }
    assert!(dir.path().join("store/latest/contrast.html").is_file());
}
