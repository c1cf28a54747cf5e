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

use support::Sandbox;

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
fn keys_may_contain_slashes() {
    let sandbox = Sandbox::new();
    let _node = sandbox.single_node("strong");

    assert_eq!(sandbox.http("PUT /kv/app/db/host", "db1"), (200, "ok, was None\n".into()));
    assert_eq!(sandbox.http("GET /kv/app/db/host", ""), (200, "db1".into()));
    assert_eq!(sandbox.http("GET /kv/app%2Fdb%2Fhost", ""), (200, "db1".into()));
    assert_eq!(sandbox.http("GET /kv/app/db", ""), (404, "no such key\n".into()));
    assert_eq!(sandbox.http("DELETE /kv/app/db/host", ""), (200, "ok, was Some(\"db1\")\n".into()));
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
