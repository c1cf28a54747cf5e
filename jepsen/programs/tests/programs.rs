//! End-to-end tests of the `sixbells-test` binary against correct and buggy nodes.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// Returns the path of the `node` example, which Cargo builds along with the tests.
fn node() -> PathBuf {
    example("node")
}

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_sixbells-test")).with_file_name("examples").join(name)
}

fn run_maelstrom(folder: &Path, node: &Path, arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells-test"));
    command.arg("--bin").arg(node).arg("--store").arg(folder);
    command
        .args(["--seed", "7"])
        .args(arguments.split_whitespace())
        .output()
        .expect("the program starts")
}

/// Returns the exit code and the last line of stdout.
fn code_and_last_line(output: &Output) -> (Option<i32>, String) {
    let stdout = String::from_utf8_lossy(&output.stdout);
    (output.status.code(), stdout.lines().last().unwrap_or_default().to_owned())
}

/// Returns the flag for simulated time on Linux. Other platforms run the tests in real time.
fn simulated_time_flag() -> &'static str {
    if cfg!(target_os = "linux") { "--simulated-time" } else { "" }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn each_workload_passes_correct_node_and_detects_bug() {
    let folder = tempfile::tempdir().unwrap();
    let workloads = [
        ("echo", 3, "got \"hello\""),
        ("unique-ids", 3, "both got the ID"),
        // The example node uses the `broadcast` reply format if the node count is even.
        ("broadcast", 4, "did not see"),
        ("g-set", 3, "did not see"),
        ("g-counter", 3, "read a final value of"),
        ("pn-counter", 3, "read a final value of"),
        ("lin-kv", 3, "read"),
        ("txn-list-append", 3, "not read"),
        ("txn-rw-register", 3, "not "),
        ("kafka", 3, "skipped"),
    ];
    for (workload, nodes, expected) in workloads {
        let arguments = format!(
            "-w {workload} --node-count {nodes} --rate 50 --time-limit 5 --latency 5 {}",
            simulated_time_flag()
        );
        let output = run_maelstrom(folder.path(), &node(), &arguments);
        let (code, verdict) = code_and_last_line(&output);
        assert_eq!(code, Some(0), "{workload}: {verdict}\n{output:?}");
        let output = run_maelstrom(folder.path(), &node(), &format!("{arguments} -- --bug"));
        let (code, verdict) = code_and_last_line(&output);
        assert_eq!(code, Some(1), "{workload} with a bug: {verdict}\n{output:?}");
        assert!(verdict.contains(expected), "{workload}: {verdict}");
    }
    let latest = folder.path().join("latest");
    for file in ["results.edn", "results.json", "history.edn", "timeline.html", "n0.log"] {
        assert!(latest.join(file).is_file(), "{file}");
    }
    assert!(fs::read_to_string(latest.join("timeline.html")).unwrap().contains("class=\"arrow\""));
}

/// The example node broadcasts its whole set on every add, so partitions only delay elements. The
/// last fault heals one second before the workload ends.
#[test]
#[ignore = "slow: run by .ci/run"]
fn set_survives_partitions_and_pauses_but_not_kills() {
    let folder = tempfile::tempdir().unwrap();
    let faults = "--nemesis partition,pause --nemesis-interval 2";
    let arguments = format!(
        "-w g-set --node-count 5 --rate 50 --time-limit 19 --latency 5 {faults} {}",
        simulated_time_flag()
    );
    let output = run_maelstrom(folder.path(), &node(), &arguments);
    assert_eq!(code_and_last_line(&output).0, Some(0), "{output:?}");
    let history = fs::read_to_string(folder.path().join("latest/history.edn")).unwrap();
    assert!(history.contains(":f :partition") && history.contains(":f :pause"));
    // A kill loses the set, because the node only keeps it in memory.
    let killed =
        arguments.replace("partition,pause", "kill").replace("node-count 5", "node-count 1");
    let (code, verdict) = code_and_last_line(&run_maelstrom(folder.path(), &node(), &killed));
    assert!(code == Some(1) && verdict.contains("did not see"), "{verdict}");
}

/// Common mistakes in a first node implementation produce specific error messages.
#[test]
fn protocol_violations_are_explained() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("node.sh");
    let verdict = |text: &str| {
        fs::write(&script, format!("#!/bin/sh\n{text}\n")).unwrap();
        let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&script, executable).unwrap();
        let output = run_maelstrom(
            folder.path(),
            &script,
            &format!("-w echo --node-count 1 --time-limit 1 {}", simulated_time_flag()),
        );
        let (code, verdict) = code_and_last_line(&output);
        assert_eq!(code, Some(1), "{text}: {output:?}");
        verdict
    };
    assert!(verdict("read line; echo got it; read line").contains("not JSON"));
    assert!(verdict("echo no config >&2; exit 3").contains("exited with code 3"));
    let unterminated = verdict("read line; printf '{\"src\":\"n0\"'; read line; read line");
    assert!(unterminated.contains("without a trailing newline"), "{unterminated}");
    let init_ok = r#"{"src":"n0","dest":"c0","body":{"type":"init_ok","in_reply_to":1}}"#;
    let echo_ok = r#"{"src":"n0","dest":"c1","body":{"type":"echo_ok","in_reply_to":2,"text":1}}"#;
    let extra_field =
        verdict(&format!("read line; echo '{init_ok}'; read line; echo '{echo_ok}'; read line"));
    assert!(extra_field.contains("unexpected field `text`"), "{extra_field}");
    let missing = run_maelstrom(folder.path(), Path::new("no-such-node"), "-w echo");
    assert_eq!(missing.status.code(), Some(254), "{missing:?}");
}

/// A correct node that starts slowly on a busy host must not be reported as invalid.
#[test]
fn silent_node_times_out_without_a_verdict() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("node.sh");
    fs::write(&script, "read line; read line").unwrap();
    let arguments =
        format!("-w echo --node-count 1 {} -- {}", simulated_time_flag(), script.display());
    let (code, message) =
        code_and_last_line(&run_maelstrom(folder.path(), Path::new("/bin/sh"), &arguments));
    assert!(code == Some(255) && message.contains("within 60 s"), "{message}");
}

#[test]
fn short_partition_test_is_valid_and_reproducible() {
    let folder = tempfile::tempdir().unwrap();
    let requests = || {
        let arguments =
            "-w g-set --node-count 5 --rate 20 --time-limit 4 --latency 100 --nemesis partition";
        let output = run_maelstrom(
            folder.path(),
            &node(),
            &format!("{arguments} {}", simulated_time_flag()),
        );
        assert_eq!(code_and_last_line(&output).0, Some(0), "{output:?}");
        let history = fs::read_to_string(folder.path().join("latest/history.jsonl")).unwrap();
        let events =
            history.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        let calls = events.filter(|event| event["type"] == "invoke").take(50);
        calls.map(|call| format!("{} {}", call["f"], call["value"])).collect::<Vec<_>>()
    };
    assert_eq!(requests(), requests());
}

fn run_service(folder: &Path, file: &Path, arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells-test"));
    command.arg(file).arg("--store").arg(folder);
    if !arguments.contains("--seed") {
        command.args(["--seed", "7"]);
    }
    command.args(arguments.split_whitespace()).output().expect("the program starts")
}

/// One node is linearizable. Three nodes that do not replicate are not.
#[test]
fn unreplicated_service_is_only_valid_with_one_node() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("register.toml");
    let text = format!(
        r#"
timeout_ms = 60000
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
    // Five clients share a key, so all their `cas` operations may fail. The sixth has its own key.
    // With this seed, it starts with a write and a `cas`, which succeed even in a very short run.
    let output = run_service(
        folder.path(),
        &file,
        "--seed 15 --time-limit 6 --concurrency 6 --nemesis pause --nemesis-interval 1",
    );
    assert_eq!(code_and_last_line(&output).0, Some(0), "{output:?}");
    // Without `cas`, every anomaly involves a read, whatever the timing.
    let (without_cas, _) = text.split_once("[cas]").unwrap();
    fs::write(&file, without_cas.replace("nodes = 1", "nodes = 3")).unwrap();
    let output = run_service(folder.path(), &file, "--nemesis none --time-limit 6");
    let (code, message) = code_and_last_line(&output);
    assert!(code == Some(1) && message.contains("read"), "{output:?}");
    fs::write(&file, text.replace("[ready]", "[raedy]")).unwrap();
    let output = run_service(folder.path(), &file, "");
    let message = String::from_utf8_lossy_owned(output.stderr);
    assert!(output.status.code() == Some(254) && message.contains("line 6"), "{message}");
}

/// Writes a service file for the `register` example. Each request is an operation name, a path, and
/// whether the response carries a value.
fn write_service_file(folder: &Path, model: &str, requests: &[(&str, &str, bool)]) -> PathBuf {
    let start = example("register");
    let mut text = format!(
        "timeout_ms = 60000\nmodel = '{model}'\nnodes = 1\nports = ['p']\nstart = ['{}', '{{p}}']\nready.path = '/health'\n",
        start.display()
    );
    for (f, path, has_value) in requests {
        let to = if matches!(*f, "read" | "dequeue") { "0" } else { "{value}" };
        let value = if *has_value { "value = '/value'" } else { "" };
        text +=
            &format!("[{f}]\npath = '{path}'\nbody = '{{\"key\":{{key}},\"to\":{to}}}'\n{value}\n");
    }
    let file = folder.join(format!("{model}.toml"));
    fs::write(&file, text).expect("the directory is writable");
    file
}

const REGISTER: [(&str, &str, bool); 2] = [("read", "/read", true), ("write", "/write", false)];

#[test]
fn requests_bypass_the_proxy_in_the_environment() {
    let folder = tempfile::tempdir().unwrap();
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.set_nonblocking(true).unwrap();

    let output = Command::new(env!("CARGO_BIN_EXE_sixbells-test"))
        .arg(write_service_file(folder.path(), "register", &REGISTER))
        .args(["--nemesis", "none", "--seed", "7", "--time-limit", "5", "--rate", "20", "--store"])
        .arg(folder.path())
        .env("ALL_PROXY", format!("http://{}", proxy.local_addr().unwrap()))
        .env_remove("NO_PROXY")
        .env_remove("no_proxy")
        .output()
        .unwrap();

    assert!(proxy.accept().is_err(), "the proxy was contacted");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}

#[test]
fn nodes_bypass_the_proxy_and_keep_its_other_exceptions() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_service_file(folder.path(), "register", &REGISTER);
    let print_variables = r#"start_first = ['sh', '-c', 'echo "$no_proxy $NO_PROXY"']"#;
    fs::write(&file, format!("{print_variables}\n{}", fs::read_to_string(&file).unwrap())).unwrap();

    let cases: [(&[_], _); 4] = [
        (&[], "localhost,127.0.0.1 localhost,127.0.0.1"),
        (&[("NO_PROXY", "a")], "a,localhost,127.0.0.1 a,localhost,127.0.0.1"),
        (&[("no_proxy", "a"), ("NO_PROXY", "b")], "a,localhost,127.0.0.1 b,localhost,127.0.0.1"),
        (&[("no_proxy", "*")], "* *"),
    ];
    for (inherited, expected) in cases {
        let output = Command::new(env!("CARGO_BIN_EXE_sixbells-test"))
            .arg(&file)
            .arg("--store")
            .arg(folder.path())
            .env_remove("NO_PROXY")
            .env_remove("no_proxy")
            .envs(inherited.iter().copied())
            .output()
            .unwrap();
        let log = fs::read_to_string(folder.path().join("latest/n1.log")).unwrap();
        assert_eq!(log.trim(), expected, "{output:?}");
    }
}

/// Writes the file of a two-node service, in which only the first node serves requests.
fn write_half_working_service(folder: &Path) -> PathBuf {
    let client = r#"
while read -r request; do
  case "$1 $request" in
    *ready* | 1*) echo '{"type":"ok"}' ;;
    *) echo '{"type":"fail","error":"bad gateway"}' ;;
  esac
done"#;
    fs::write(folder.join("client.sh"), client).expect("the directory is writable");

    let file = folder.join("service.toml");
    let text = "timeout_ms = 60000\nnodes = 2\nports = ['p']\nstart = ['sleep', '900']\n\
                client = ['sh', 'client.sh', '{id}']";
    fs::write(&file, text).expect("the directory is writable");
    file
}

#[test]
fn report_names_a_node_that_served_no_request() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_half_working_service(folder.path());
    let output = run_service(folder.path(), &file, "--nemesis none --time-limit 5 --rate 20");

    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("no request to n2 succeeded"), "{output:?}");
    assert!(report.contains("last error: bad gateway"), "{report}");
    assert!(!report.contains("no request to n1"), "{report}");
}

#[test]
fn availability_is_checked_for_a_service() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_half_working_service(folder.path());
    for (required, verdict) in [("total", "invalid"), ("0", "valid")] {
        let arguments =
            format!("--nemesis none --time-limit 5 --rate 20 --availability {required}");
        let output = run_service(folder.path(), &file, &arguments);
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains(&format!("availability: {verdict}")), "{report}");
    }
}

/// A service that loses its data when killed, and then returns 404, must be reported as invalid.
#[test]
#[ignore = "slow: run by .ci/run"]
fn each_model_detects_data_lost_by_a_kill() {
    let folder = tempfile::tempdir().unwrap();
    let models: [(&str, &[_]); 5] = [
        ("register", &REGISTER),
        ("set", &[("read", "/read", true), ("add", "/push", false)]),
        ("queue", &[("dequeue", "/pop", true), ("enqueue", "/push", false)]),
        ("counter", &[("add", "/add", true)]),
        ("counter", &[("read", "/read", true), ("add", "/add", false)]),
    ];
    for (model, requests) in models {
        let file = write_service_file(folder.path(), model, requests);
        let output =
            run_service(folder.path(), &file, "--nemesis none --time-limit 0.5 --rate 300");
        assert_eq!(code_and_last_line(&output).0, Some(0), "{model}: {output:?}");
        assert!(!folder.path().join("latest/data").exists(), "a valid run must remove its data");

        // The workload keeps a queue short, so a kill might find it empty and lose nothing. Keep more
        // items than the dequeues in flight could account for.
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.replace("'/pop'", "'/pop-surplus'\nstatus.409 = 'not-done'"))
            .unwrap();
        let kills =
            "--time-limit 2 --rate 2000 --concurrency 5 --nemesis kill --nemesis-interval 0.4";
        let output = run_service(folder.path(), &file, kills);
        assert_eq!(code_and_last_line(&output).0, Some(1), "{model}: {output:?}");
        assert!(folder.path().join("latest/data").exists());
    }
}

#[test]
fn service_without_storage_fails_by_default() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_service_file(folder.path(), "counter", &[("add", "/add", true)]);
    let output = run_service(folder.path(), &file, "--time-limit 8");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("faults: kill, pause\n"),
        "{output:?}"
    );
}

/// If the service file classifies a missing key as an error, data loss must not pass as valid.
#[test]
fn failed_final_read_makes_verdict_unknown() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_service_file(folder.path(), "register", &REGISTER);
    fs::write(&file, format!("status.404 = 'not-done'\n{}", fs::read_to_string(&file).unwrap()))
        .unwrap();
    // The node is killed after five seconds, and restarts when the workload ends.
    let (code, verdict) = code_and_last_line(&run_service(
        folder.path(),
        &file,
        "--time-limit 10 --rate 20 --nemesis kill --nemesis-interval 10",
    ));
    assert!(code == Some(2) && verdict.contains("may be lost: status 404"), "{verdict}");
}

#[test]
fn service_file_mistakes_are_explained() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_service_file(folder.path(), "register", &REGISTER);
    let good = fs::read_to_string(&file).unwrap();
    let verdict = |text: String, code| {
        fs::write(&file, text).unwrap();
        let (actual, verdict) = code_and_last_line(&run_service(
            folder.path(),
            &file,
            "--nemesis none --time-limit 5 --rate 20",
        ));
        assert_eq!(actual, Some(code), "{verdict}");
        verdict
    };
    let missing_content = verdict(format!("{good}has = 'stored'"), 2);
    assert!(
        missing_content.contains("first write error: the response does not contain `stored`"),
        "{missing_content}"
    );
    // The first node never becomes ready, and only the second node's log has the cause.
    let starts = "nodes = 2\nstart_first = ['sleep', '90']\nstart = ['sh', '-c', 'echo port in use; exit 1']\n#";
    let crashed = verdict(good.replace("nodes = 1\n", "").replacen("start = ", starts, 1), 255);
    assert!(crashed.contains("n2 exited") && crashed.contains("port in use"), "{crashed}");
}

/// Nodes must not keep running, and holding their ports, after the tester receives SIGKILL.
#[cfg(target_os = "linux")]
#[test]
fn nodes_exit_when_tester_is_killed() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("service.toml");
    let pids = folder.path().join("ids");
    let start = "start = ['sh', '-c', 'sleep 90 & echo $$ $! >> ids; wait']";
    // The client starts after the nodes, so its marker file shows that all have been spawned.
    fs::write(
        &file,
        format!("nodes = 2\nports = ['p']\n{start}\nclient = ['sh', '-c', 'touch asked; cat']"),
    )
    .unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells-test"));
    let mut tester =
        command.arg(&file).arg("--store").arg(folder.path()).stdout(Stdio::null()).spawn().unwrap();
    let wait_until = |condition: &dyn Fn() -> bool| {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < Duration::from_mins(1), "timed out");
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    let pids = || fs::read_to_string(&pids).unwrap_or_default();
    wait_until(&|| pids().split_whitespace().count() == 4 && folder.path().join("asked").exists());
    tester.kill().unwrap();
    tester.wait().unwrap();
    let is_running = |pid| {
        fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
    };
    for pid in pids().split_whitespace().map(str::to_owned) {
        wait_until(&|| !is_running(pid.clone()));
    }
}

/// Writes the file of a one-node service whose client is a shell script with these `cases`.
fn write_scripted_service(folder: &Path, cases: &str) -> PathBuf {
    let client = format!("while read -r request; do case $request in\n{cases}\nesac; done");
    fs::write(folder.join("client.sh"), client).expect("the directory is writable");

    let file = folder.join("service.toml");
    let text = "timeout_ms = 60000\nmodel = 'set'\nnodes = 1\nports = ['p']\n\
                start = ['sleep', '900']\nclient = ['sh', 'client.sh']";
    fs::write(&file, text).expect("the directory is writable");
    file
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn service_that_stops_accepting_updates_has_no_verdict() {
    let folder = tempfile::tempdir().unwrap();
    let cases = r#"
*ready*) echo '{"type":"ok"}' ;;
*'"read"'*'"key":0'*) echo "{\"type\":\"ok\",\"value\":[$(cat element)]}" ;;
*'"read"'*) echo '{"type":"ok","value":[]}' ;;
*) if [ -e element ]; then echo '{"type":"fail","error":"read only"}'; else
     echo "$request" | sed 's/.*"value":\([0-9]*\).*/\1/' > element; echo '{"type":"ok"}'; fi ;;"#;
    let file = write_scripted_service(folder.path(), cases);

    let output = run_service(folder.path(), &file, "--nemesis none --time-limit 3 --concurrency 1");
    let (code, verdict) = code_and_last_line(&output);
    assert!(code == Some(2) && verdict.contains("without faults: read only"), "{output:?}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn no_fault_begins_while_a_node_is_starting() {
    let folder = tempfile::tempdir().unwrap();
    let cases = r#"
*ready*) if [ "$(tail -n 1 starts)" = "up $(cat pid)" ] && kill -0 "$(cat pid)"; then
     echo '{"type":"ok"}'; else echo '{"type":"fail","error":"starting"}'; fi ;;
*'"read"'*) echo '{"type":"ok","value":[]}' ;;
*) echo '{"type":"ok"}' ;;"#;
    let file = write_scripted_service(folder.path(), cases);
    let start = "['sh', '-c', 'echo $$ > pid; echo start >> starts; sleep 1; echo up $$ >> starts; \
                 exec sleep 900']";
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("['sleep', '900']", start))
        .unwrap();

    run_service(folder.path(), &file, "--nemesis kill --nemesis-interval 0.2 --time-limit 4");
    let starts = fs::read_to_string(folder.path().join("starts")).unwrap();
    assert!(starts.matches("start").count() > 1 && !starts.contains("start\nstart"), "{starts}");
}

#[test]
fn delay_without_traffic_between_nodes_does_not_pass() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_service_file(folder.path(), "register", &REGISTER);
    let output = run_service(folder.path(), &file, "--nemesis delay");
    assert_eq!(output.status.code(), Some(254), "{output:?}");

    fs::write(&file, format!("links = 'p'\n{}", fs::read_to_string(&file).unwrap())).unwrap();
    let output = run_service(folder.path(), &file, "--nemesis delay --time-limit 1");
    let (code, verdict) = code_and_last_line(&output);
    assert!(code == Some(255) && verdict.contains("no delay affected"), "{output:?}");
}

/// The test itself is the server, so no signal reaches it, as with `docker run`.
#[test]
fn pause_that_misses_the_server_does_not_pass() {
    let folder = tempfile::tempdir().unwrap();
    let output = serve_beside(folder.path(), "--nemesis pause --nemesis-interval 9", |_| "200 OK");
    let (code, verdict) = code_and_last_line(&output);
    assert!(
        code == Some(255) && verdict.contains("n1 answered requests during a pause"),
        "{verdict}"
    );
}

#[test]
fn redirected_update_is_not_recorded_as_done() {
    let folder = tempfile::tempdir().unwrap();
    let redirect_odd =
        |value| if value % 2 == 1 { "302 Found\r\nlocation: /read" } else { "200 OK" };
    let output = serve_beside(folder.path(), "--nemesis none", redirect_odd);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}

/// Tests a single register that this process serves. `status_of` decides whether to write a value.
fn serve_beside(folder: &Path, arguments: &str, status_of: fn(u64) -> &'static str) -> Output {
    let file = folder.join("service.toml");
    let text = "timeout_ms = 60000\nnodes = 1\nports = ['p']\nready.path = '/read'\n\
                start = ['sh', '-c', 'echo {p} > port; sleep 900']\nstatus.302 = 'not-done'\n\
                read = { path = '/read', value = '' }\nwrite = { method = 'POST', path = '/{value}' }";
    fs::write(&file, text).expect("the directory is writable");

    let port_file = folder.join("port");
    std::thread::spawn(move || -> std::io::Result<()> {
        let port: u16 = loop {
            match fs::read_to_string(&port_file).unwrap_or_default().trim().parse() {
                Ok(port) => break port,
                Err(_not_yet) => std::thread::sleep(Duration::from_millis(5)),
            }
        };
        let mut register = "null".to_owned();
        for stream in TcpListener::bind(("127.0.0.1", port))?.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let value = head.concat().split([' ', '/']).nth(2).and_then(|it| it.parse().ok());
            let status = value.map_or("200 OK", status_of);
            if let (Some(value), "200 OK") = (value, status) {
                register = value.to_string();
            }
            write!(
                &stream,
                "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{register}",
                register.len()
            )?;
            // Wait for the client to close, because closing with unread input resets the connection.
            std::io::copy(&mut &stream, &mut std::io::sink())?;
        }
        Ok(())
    });
    run_service(folder, &file, &format!("--time-limit 3 {arguments}"))
}

/// Runs a Maelstrom node that is a shell script. `reply FIELDS` responds to the current `$line`.
fn run_scripted_node(arguments: &str, cases: &str) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let script = folder.path().join("node.sh");
    let prelude = r#"
field() { rest=${line#*\"$1\":}; echo "${rest%%[,\}]*}"; }
reply() {
  type=$(field type)
  echo "{\"src\":$(field dest),\"dest\":$(field src),\"body\":{\"type\":${type%?}_ok\",\"in_reply_to\":$(field msg_id)$1}}"
}"#;
    let text = format!(
        "{prelude}\nwhile read -r line; do case $line in\n{cases}\n*) reply ;;\nesac; done"
    );
    fs::write(&script, text).expect("the directory is writable");

    let arguments = format!("{arguments} -- {}", script.display());
    code_and_last_line(&run_maelstrom(folder.path(), Path::new("/bin/sh"), &arguments))
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn node_that_answers_no_final_read_has_no_verdict() {
    let cases = r#"
*'"init"'*) reply ;;
*'"dest":"n1"'*) ;;
*'"add"'*) sum=$((sum + $(field delta))); reply ;;
*'"read"'*) reply ",\"value\":$((sum))" ;;"#;
    let (code, verdict) = run_scripted_node("-w g-counter --node-count 2 --time-limit 4", cases);
    assert!(code == Some(2) && verdict.contains("no final read succeeded on n1"), "{verdict}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn node_that_stops_accepting_updates_has_no_verdict() {
    let cases = r#"
*'"add"'*) if [ -z "$sum" ]; then sum=$(field delta); reply; fi ;;
*'"read"'*) reply ",\"value\":$((sum))" ;;"#;
    let (code, verdict) = run_scripted_node("-w g-counter --node-count 1 --time-limit 4", cases);
    assert!(code == Some(2) && verdict.contains("no update succeeded in the last"), "{verdict}");
}

#[test]
fn echo_may_be_missing_only_from_a_paused_or_killed_node() {
    let folder = tempfile::tempdir().unwrap();
    let faults = "--nemesis pause,kill --nemesis-interval 8 --time-limit 32";
    let arguments = format!("-w echo --node-count 2 {faults} {}", simulated_time_flag());
    let output = run_maelstrom(folder.path(), &node(), &arguments);
    assert_eq!(output.status.code(), Some(0), "{output:?}");

    let (code, verdict) =
        run_scripted_node("-w echo --node-count 1 --time-limit 1", r#"*'"echo"'*) ;;"#);
    assert!(code == Some(1) && verdict.contains("no response"), "{verdict}");
}

/// Runs the manual's command on `quorum_register.py`, and returns the exit code and the verdict.
fn run_quorum_register(bug: &str) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/quorum_register.py");
    let text = format!(
        "ports = ['client', 'peer']\nlinks = 'peer'\nready.path = '/ready'\n\
         start = ['python3', '{}', '{bug}', '{{id}}', '{{data}}', '{{client}}', '{{peer}}', \
         '{{to_1}}', '{{to_2}}', '{{to_3}}']\n\
         read = {{ path = '/{{key}}', value = '' }}\nwrite.path = '/{{key}}/{{value}}'",
        script.display()
    );
    let file = folder.path().join("service.toml");
    fs::write(&file, text).expect("the directory is writable");

    let seed = RandomState::new().hash_one(());
    println!("seed {seed}");
    let arguments = format!("--seed {seed}");
    code_and_last_line(&run_service(folder.path(), &file, &arguments))
}

#[test]
#[ignore = "exhaustive: run by .ci/long"]
fn documented_command_passes_a_correct_replicated_service() {
    let (code, verdict) = run_quorum_register("none");
    assert_eq!(code, Some(0), "{verdict}");
}

#[test]
#[ignore = "exhaustive: run by .ci/long"]
fn documented_command_catches_stale_reads_of_a_deposed_leader() {
    let (code, verdict) = run_quorum_register("stale-leader");
    assert_eq!(code, Some(1), "{verdict}");
}

#[test]
#[ignore = "exhaustive: run by .ci/long"]
fn documented_command_catches_a_service_that_stores_nothing_on_disk() {
    let (code, verdict) = run_quorum_register("memory");
    assert_eq!(code, Some(1), "{verdict}");
}

/// Tests a service from `jepsen/services` under partitions, and checks the exit code.
fn assert_service_verdict(name: &str, expected: i32) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../services/{name}.toml"));
    let folder = tempfile::tempdir().expect("a temporary directory");
    let faults = "--nemesis partition --nemesis-interval 4 --time-limit 18";
    let output = run_service(folder.path(), &file, faults);
    assert_eq!(code_and_last_line(&output).0, Some(expected), "{output:?}");
}

#[test]
#[ignore = "needs etcd: run by .ci/long"]
fn installed_etcd_is_linearizable() {
    assert_service_verdict("etcd", 0);
}

#[test]
#[ignore = "needs redis-server: run by .ci/long"]
fn installed_redis_loses_writes_in_a_failover() {
    assert_service_verdict("redis", 1);
}
