//! Tests that a user's simulation test finds serialization mistakes and panics without any fault.

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    process,
    time::Duration,
};

use sixbells_jepsen::{
    rand::RngExt,
    sim::{Op, Test},
};

use crate::{
    node::capture_log,
    registry::old::{Command, Registry, item},
    strong_case,
};

/// Simulates the commands followed by reads. Returns the failure message, or an empty string.
pub(crate) fn failure(commands: impl IntoIterator<Item = Command>) -> String {
    failure_of(test_of(Op::Read(())).setup(commands))
}

/// Mixes `op` with writes that succeed, which the liveness check needs.
fn test_of(op: Op<Registry>) -> Test<Registry> {
    Test::new(move |rng| if rng.random_bool(0.7) { op.clone() } else { Op::Write(Command::Ping) })
}

fn failure_of(test: Test<Registry>) -> String {
    capture_log();
    let test = test.nodes([1]).clients(1).nemesis([]).lasting(Duration::from_secs(1));
    match catch_unwind(AssertUnwindSafe(|| test.simulate(0..1))) {
        Ok(()) => String::new(),
        Err(panic) => *panic.downcast().unwrap(),
    }
}

#[test]
fn accepts_attributes_that_preserve_values() {
    assert_eq!(failure([Command::Store(strong_case("Flatten"))]), "");
}

#[test]
fn detects_a_state_that_is_unserializable_only_for_a_while() {
    let message = failure([Command::Store(strong_case("Collision")), Command::Clear]);
    assert!(message.contains("duplicate field `name`"), "{message}");
}

#[test]
fn detects_requests_and_responses_that_cannot_be_sent() {
    let case = strong_case("Collision");
    for command in [Command::Send(item(&case)), Command::Respond(case)] {
        let message = failure_of(test_of(Op::Write(command)));
        assert!(message.contains("cannot be sent"), "{message}");
    }
}

#[test]
fn report_of_a_panic_shows_the_last_commands() {
    let message = failure([Command::Ping, Command::Store(strong_case("Missing"))]);
    assert!(message.contains(r#"Store(Case { name: "Missing""#), "{message}");
    assert!(message.contains("Ping") && !message.contains("SIXBELLS_SKIP"), "{message}");
}

/// The summary goes straight to standard error, so this test runs itself in a second process.
#[test]
#[ignore = "slow: run by .ci/run"]
fn recommended_seeds_inject_the_faults_that_the_tutorial_names() {
    const IS_CHILD: &str = "SIXBELLS_TEST_CHILD";
    if env::var_os(IS_CHILD).is_some() {
        let test = Test::<Registry>::new(|_| Op::Write(Command::Ping));
        return test.lasting(Duration::from_secs(5)).simulate(0..4);
    }

    let mut child = process::Command::new(env::current_exe().unwrap());
    let output =
        child.args(["--ignored", "recommended_seeds"]).env(IS_CHILD, "1").output().unwrap();
    let summary = String::from_utf8_lossy(&output.stderr);
    for fault in [" blackout", " partition", " wrong-date"] {
        assert!(summary.contains(fault), "no{fault} in {summary}");
    }
}
