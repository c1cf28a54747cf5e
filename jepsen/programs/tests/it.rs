//! The program tested from outside, against nodes that work and nodes with bugs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// The example `node`, which cargo builds for the tests.
fn node() -> PathBuf {
    example("node")
}

fn example(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("a test has a file");
    test.ancestors().nth(2).expect("it is in a folder").join("examples").join(name)
}

fn test(folder: &Path, node: &Path, arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells-test"));
    command.arg("--bin").arg(node).arg("--store").arg(folder);
    command
        .args(["--seed", "7"])
        .args(arguments.split_whitespace())
        .output()
        .expect("the program starts")
}

/// The exit code, and the last line.
fn ended(output: &Output) -> (Option<i32>, String) {
    let said = String::from_utf8_lossy(&output.stdout);
    (output.status.code(), said.lines().last().unwrap_or_default().to_owned())
}

/// Time that is simulated needs Linux. Elsewhere, the same takes as long as it says.
fn quick() -> &'static str {
    if cfg!(target_os = "linux") { "--simulated-time" } else { "" }
}

#[test]
fn each_workload_is_valid_and_finds_its_bug() {
    let folder = tempfile::tempdir().unwrap();
    let workloads = [
        ("echo", 3, "got \"hello\""),
        ("unique-ids", 3, "both got the id"),
        // The node tells both kinds of sets apart by how many nodes there are.
        ("broadcast", 4, "did not see"),
        ("g-set", 3, "did not see"),
        ("g-counter", 3, "is right"),
        ("pn-counter", 3, "is right"),
        ("lin-kv", 3, "read"),
        ("txn-list-append", 3, "not read"),
        ("txn-rw-register", 3, "not "),
        ("kafka", 3, "skipped"),
    ];
    for (workload, nodes, wrong) in workloads {
        let arguments = format!(
            "-w {workload} --node-count {nodes} --rate 50 --time-limit 5 --latency 5 {}",
            quick()
        );
        let output = test(folder.path(), &node(), &arguments);
        let (code, said) = ended(&output);
        assert_eq!(code, Some(0), "{workload}: {said}\n{output:?}");
        let output = test(folder.path(), &node(), &format!("{arguments} -- --bug"));
        let (code, said) = ended(&output);
        assert_eq!(code, Some(1), "{workload} with a bug: {said}\n{output:?}");
        assert!(said.contains(wrong), "{workload}: {said}");
    }
    let latest = folder.path().join("latest");
    for file in ["results.edn", "results.json", "history.edn", "timeline.html", "n0.log"] {
        assert!(latest.join(file).is_file(), "{file}");
    }
    assert!(fs::read_to_string(latest.join("timeline.html")).unwrap().contains("class=\"arrow\""));
}

/// Sets are told again with each new element, so that a partition only delays them. The last one heals a second before the end.
#[test]
fn faults_come_and_go() {
    let folder = tempfile::tempdir().unwrap();
    let faults = "--nemesis partition,pause --nemesis-interval 2";
    let arguments = format!(
        "-w g-set --node-count 5 --rate 50 --time-limit 21 --latency 5 {faults} {}",
        quick()
    );
    let output = test(folder.path(), &node(), &arguments);
    assert_eq!(ended(&output).0, Some(0), "{output:?}");
    let history = fs::read_to_string(folder.path().join("latest/history.edn")).unwrap();
    assert!(history.contains(":f :partition") && history.contains(":f :pause"));
    // What only was in memory is gone.
    let killed =
        arguments.replace("partition,pause", "kill").replace("node-count 5", "node-count 1");
    let (code, said) = ended(&test(folder.path(), &node(), &killed));
    assert!(code == Some(1) && said.contains("did not see"), "{said}");
}

/// Those who write their first node see what is wrong with it.
#[test]
fn a_program_that_does_not_fit_is_told_why() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("node.sh");
    let said = |text: &str| {
        fs::write(&script, format!("#!/bin/sh\n{text}\n")).unwrap();
        let allowed = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&script, allowed).unwrap();
        let output = test(
            folder.path(),
            &script,
            &format!("-w echo --node-count 1 --time-limit 1 {}", quick()),
        );
        let (code, said) = ended(&output);
        assert_eq!(code, Some(1), "{text}: {output:?}");
        said
    };
    assert!(said("read line; echo got it; read line").contains("no JSON"));
    assert!(said("echo no config >&2; exit 3").contains("ended with exit code 3"));
    let never = said("read line; printf '{\"src\":\"n0\"'; read line; read line");
    assert!(never.contains("never ended the line"), "{never}");
    let strange = r#"{"src":"n0","dest":"c0","body":{"type":"init_ok","in_reply_to":1}}"#;
    let answer = r#"{"src":"n0","dest":"c1","body":{"type":"echo_ok","in_reply_to":2,"text":1}}"#;
    let wrong =
        said(&format!("read line; echo '{strange}'; read line; echo '{answer}'; read line"));
    assert!(wrong.contains("a field `text`"), "{wrong}");
    let missing = test(folder.path(), Path::new("no-such-node"), "-w echo");
    assert_eq!(missing.status.code(), Some(254), "{missing:?}");
}

fn service(folder: &Path, file: &Path, arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells-test"));
    command.arg(file).arg("--store").arg(folder).args(["--seed", "7"]);
    command.args(arguments.split_whitespace()).output().expect("the program starts")
}

/// One node keeps its registers. Three that do not know each other contradict each other.
#[test]
fn a_service_is_judged_by_what_its_clients_saw() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("register.toml");
    let text = format!(
        r#"
nodes = 1
ports = ["client"]
start = ["{}", "{{client}}"]
[ready]
path = "/health"
has = "good"
[read]
path = "/read"
body = '{{"key":{{key}}}}'
value = "/value"
[write]
path = "/write"
body = '{{"key":{{key}},"to":{{value}}}}'
[cas]
path = "/cas"
body = '{{"key":{{key}},"from":{{from}},"to":{{to}}}}'
has = "true"
"#,
        example("register").display()
    );
    fs::write(&file, &text).unwrap();
    let output = service(
        folder.path(),
        &file,
        "--time-limit 3 --concurrency 5 --nemesis pause --nemesis-interval 1",
    );
    assert_eq!(ended(&output).0, Some(0), "{output:?}");
    fs::write(&file, text.replace("nodes = 1", "nodes = 3")).unwrap();
    let output = service(folder.path(), &file, "--time-limit 3");
    let (code, said) = ended(&output);
    assert!(code == Some(1) && said.contains("read"), "{output:?}");
    fs::write(&file, text.replace("[ready]", "[raedy]")).unwrap();
    let output = service(folder.path(), &file, "");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(254) && said.contains("line 5"), "{said}");
}

/// Both answers are known. If the service is not installed, the test says that nothing was tested.
#[test]
fn known_services_get_their_known_verdicts() {
    let services = Path::new(env!("CARGO_MANIFEST_DIR")).join("../services");
    let folder = tempfile::tempdir().unwrap();
    let faults = "--nemesis partition --nemesis-interval 4 --time-limit 18";
    for (program, expected) in [("etcd", 0), ("redis-server", 1)] {
        let is_there = |path: PathBuf| path.join(program).is_file();
        if !std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(is_there) {
            let skipped = format!("skipped: {program} is not installed\n");
            // Past the test runner, which would keep it to itself.
            let _unheard = std::io::Write::write_all(&mut std::io::stderr(), skipped.as_bytes());
            continue;
        }
        let file = services.join(format!("{}.toml", program.trim_end_matches("-server")));
        let output = service(folder.path(), &file, faults);
        assert_eq!(ended(&output).0, Some(expected), "{program}: {output:?}");
    }
}
