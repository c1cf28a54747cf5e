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
