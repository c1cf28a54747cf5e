//! Uses the `cluster` example as a person would: from a shell, and with curl.
//!
//! `cargo test` builds the example first. To run only these tests:
//!
//! ```sh
//! cargo build --example cluster && cargo test --test cluster_example
//! ```

#![expect(clippy::unwrap_used, reason = "a test should panic on an unexpected result")]
#![expect(clippy::disallowed_methods, reason = "these tests run real processes")]

mod support;

use serde_json::{Value, json};
use support::{Sandbox, listen};

const MODES: [&str; 2] = ["strong", "eventual"];

#[test]
fn retry_with_an_idempotency_key_leaves_a_newer_value_alone() {
    for mode in MODES {
        let sandbox = Sandbox::new();
        let _node = sandbox.single_node(mode);

        for request in ["PUT /kv/a?claim&once=1", "PUT /kv/a?once=2", "DELETE /kv/a?once=3"] {
            let original = sandbox.http(request, "old");
            sandbox.http("PUT /kv/a", "new");

            assert_eq!(sandbox.http(request, "old"), original, "{mode}: {request}");
            assert_eq!(sandbox.http("GET /kv/a", ""), (200, "new".into()), "{mode}: {request}");
        }
    }
}

#[test]
fn mistaken_parameters_never_look_like_success() {
    for mode in MODES {
        let sandbox = Sandbox::new();
        let _node = sandbox.single_node(mode);
        assert_eq!(sandbox.http("PUT /kv/a?once=1", "first").0, 200);

        for (request, expected) in [
            ("PUT /kv/b?once=1", 422),
            ("DELETE /kv/a?once=1", 422),
            ("PUT /kv/a?once=", 400),
            ("PUT /kv/a?clam", 400),
        ] {
            assert_eq!(sandbox.http(request, "second").0, expected, "{mode}: {request}");
            assert_eq!(sandbox.http("GET /kv/a", ""), (200, "first".into()), "{mode}: {request}");
        }

        assert_eq!(sandbox.http("PUT /kv/a?claim=false", "second").0, 200, "{mode}");
    }
}

#[test]
fn keys_may_contain_slashes() {
    let sandbox = Sandbox::new();
    let _node = sandbox.single_node("strong");

    assert_eq!(sandbox.http("PUT /kv/app/db/host", "db1"), (200, "ok\n".into()));
    assert_eq!(sandbox.http("GET /kv/app/db/host", ""), (200, "db1".into()));
    assert_eq!(sandbox.http("GET /kv/app%2Fdb%2Fhost", ""), (200, "db1".into()));
    assert_eq!(sandbox.http("GET /kv/app/db", ""), (404, "no such key\n".into()));
    assert_eq!(
        sandbox.http("DELETE /kv/app/db/host", ""),
        (200, "ok, previous value: db1\n".into())
    );
}

#[test]
fn root_and_unknown_requests_show_the_usage() {
    let sandbox = Sandbox::new();
    let _node = sandbox.single_node("strong");

    for (request, expected) in [
        ("GET /", 200),
        ("GET /greeting", 404),
        ("PUT /kv", 404),
        ("PUT /kv/", 404),
        ("POST /kv/greeting", 405),
        ("PUT /status", 405),
        ("PUT /", 405),
    ] {
        let (status, body) = sandbox.http(request, "");
        assert_eq!(status, expected, "{request}");
        assert!(body.contains("PUT /kv/KEY"), "{request}: {body:?}");
    }
}

#[test]
fn responses_are_json_if_the_request_accepts_it() {
    let sandbox = Sandbox::new();
    let _node = sandbox.single_node("strong");
    let send = |request: &str, body: &str| {
        let (status, head, body) = sandbox.http_accepting("application/json", request, body);
        assert!(head.contains("content-type: application/json"), "{request}: {head}");
        (status, serde_json::from_str::<Value>(&body).unwrap())
    };

    assert_eq!(send("PUT /kv/a", "ann"), (200, json!({ "previous": null })));
    assert_eq!(send("GET /kv/a", ""), (200, json!({ "value": "ann" })));
    assert_eq!(send("GET /kv/a?local", ""), (200, json!({ "value": "ann" })));
    assert_eq!(send("PUT /kv/a?claim", "bob"), (409, json!({ "error": "taken", "value": "ann" })));
    assert_eq!(send("DELETE /kv/a", ""), (200, json!({ "previous": "ann" })));
    assert_eq!(send("GET /kv/a", ""), (404, json!({ "error": "no such key" })));
    assert_eq!(send("GET /status", "").1["id"], 1);

    // Errors of the library, of the router and of an extractor.
    let long_key = format!("PUT /kv/a?once={}", "x".repeat(300));
    for (request, expected) in [(long_key.as_str(), 413), ("GET /a", 404), ("GET /kv/%FF", 400)] {
        let (status, body) = send(request, "");
        assert_eq!(status, expected, "{request}");
        assert!(body["error"].is_string(), "{request}: {body}");
    }
}

#[test]
fn json_must_be_named_in_the_accept_header() {
    let sandbox = Sandbox::new();
    let _node = sandbox.single_node("strong");
    let delete = |accept| sandbox.http_accepting(accept, "DELETE /kv/a", "").2;

    for accept in ["*/*", "text/html,*/*;q=0.8", "application/json;q=0", "application/json-seq"] {
        assert_eq!(delete(accept), "ok\n", "{accept}");
    }
    for accept in ["text/html, application/json;q=0.9", "Application/JSON; charset=utf-8"] {
        assert_eq!(delete(accept), r#"{"previous":null}"#, "{accept}");
    }
}

#[test]
fn startup_failure_names_the_port_that_is_in_use() {
    // The RPC port of node 1, the HTTP port of node 2 and the admin port of node 3.
    for (mode, offset) in [("strong", 0), ("strong", 4), ("strong", 8), ("eventual", 4)] {
        let sandbox = Sandbox::new();
        let _taken = listen(sandbox.port + offset).unwrap();

        let (success, output) = sandbox.cluster(&format!("--mode {mode}")).finish();

        assert!(!success, "{output}");
        let named: Vec<u16> =
            (0..9).filter(|offset| output.contains(&(sandbox.port + offset).to_string())).collect();
        assert_eq!(named, [offset], "{output}");
        assert!(output.contains("--port"), "{output}");
    }
}

#[test]
fn startup_failure_in_the_wrong_mode_does_not_blame_a_port() {
    for (created_in, started_in) in [("strong", "eventual"), ("eventual", "strong")] {
        let sandbox = Sandbox::new();
        let mut node = sandbox.single_node(created_in);
        assert_eq!(sandbox.http("PUT /kv/a", "b").0, 200);
        node.kill();

        let (success, output) =
            sandbox.cluster(&format!("--dir data --mode {started_in}")).finish();

        assert!(!success && output.contains(created_in), "{output}");
        assert!(!output.contains(" port"), "{output}");
    }
}

#[test]
fn banner_links_to_a_page_that_survives_the_leader() {
    let sandbox = Sandbox::new();
    let banner = sandbox.cluster("").wait_for("Ctrl-C");

    let leader = (1..=3).find(|id| banner.contains(&format!("Node {id} is the leader"))).unwrap();
    assert!(banner.contains("http://127.0.0.1:"), "{banner}");
    for offset in [leader - 1, leader + 5] {
        assert!(!banner.contains(&sandbox.addr(offset)), "{banner}");
    }
}

#[test]
fn banner_says_whether_ctrl_c_deletes_the_data() {
    for mode in MODES {
        let sandbox = Sandbox::new();

        let banner = sandbox.cluster(&format!("--mode {mode}")).wait_for("Ctrl-C");
        assert!(banner.contains("deletes their data"), "{banner}");

        let banner = sandbox.cluster(&format!("--mode {mode} --dir data")).wait_for("Ctrl-C");
        assert!(banner.contains("keeps their data"), "{banner}");
    }
}

#[test]
fn demo_passes_twice_in_one_directory_and_logs_no_error() {
    for mode in MODES {
        let sandbox = Sandbox::new();
        for run in ["first", "second"] {
            let (success, output) = sandbox.demo(mode);
            assert!(success && output.contains("verdict: "), "{run} run:\n{output}");
            assert!(!output.contains("ERROR"), "{run} run:\n{output}");
            assert!(!output.contains("after 0 acknowledged writes"), "{run} run:\n{output}");
        }
    }
}

#[test]
fn wiped_node_heals() {
    let sandbox = Sandbox::new();
    let mut cluster = sandbox.cluster("");
    cluster.wait_for("Ctrl-C");
    assert_eq!(sandbox.http("PUT /kv/a", "b").0, 200);

    cluster.type_in("wipe 1\n");

    cluster.wait_for("node 1 has healed itself, and votes with the new ID 101");
    assert_eq!(sandbox.http("GET /kv/a?local", ""), (200, "b".into()));
}

/// `script`, from util-linux, provides the terminal.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs a terminal: run by .ci/run"]
fn cluster_serves_as_a_background_job_and_prompts_in_the_foreground() {
    use std::process::Command;

    // With `tostop`, the terminal also stops a background job that writes to it.
    for setting in ["-tostop", "tostop"] {
        let sandbox = Sandbox::new();
        let job = format!("\"$CLUSTER\" --port {} --mode eventual", sandbox.port);
        let session = format!("set -m; stty {setting}; {job} & trap 'kill $!' HUP; read line; fg");
        let mut command = Command::new("script");
        command.args(["--quiet", "--return", "--command", &session, "/dev/null"]);
        command
            .env("SHELL", "/bin/sh")
            .env("CLUSTER", support::example())
            .env("SIXBELLS_LOG", "off");
        let mut terminal = sandbox.spawn(command);

        terminal.wait_for("Ctrl-C");
        assert_eq!(sandbox.http("PUT /kv/a", "b").0, 200);

        // The first line goes to the shell, which then runs `fg`.
        terminal.type_in("\nhello\n");
        terminal.wait_for("unknown command");

        terminal.type_in("\x03");
        let (success, output) = terminal.finish();
        assert!(success, "{output}");
        assert_eq!(sandbox.dir().read_dir().unwrap().count(), 0, "Ctrl-C deletes the data");
    }
}

#[test]
fn nodes_exit_when_the_parent_is_killed() {
    let sandbox = Sandbox::new();
    let mut cluster = sandbox.cluster("");
    cluster.wait_for("Ctrl-C");

    cluster.kill();

    for port in sandbox.port..sandbox.port + 9 {
        assert!(listen(port).is_ok(), "port {port} is still in use");
    }
}

#[test]
fn closed_pipe_stops_the_cluster_quietly() {
    let sandbox = Sandbox::new();

    assert_eq!(sandbox.cluster_with_closed_stdout(), (true, String::new()));
    assert_eq!(sandbox.dir().read_dir().unwrap().count(), 0, "the data is deleted");
}
