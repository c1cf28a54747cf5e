//! Sends each serde attribute through a command, a response, a snapshot, a table row and an
//! upgrade, in both modes. No value may change silently.
//!
//! These tests have their own binary, because they read the log of the whole process.

#![expect(clippy::unwrap_used, reason = "a test should panic on an unexpected result")]

mod cluster;
mod node;
mod registry;
mod simulation;

use std::path::Path;

use futures_util::future::join_all;

use self::{
    Outcome::{Preserved, Refused, Silent, Simulated, Warned},
    node::{AnyNode, builder, log_lines},
    registry::{
        Case, ROW_KEY, new,
        old::{self, Command},
    },
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Preserved,
    /// The request, the snapshot or the start failed, and nothing was lost.
    Refused,
    /// The value changed, and the log has exactly one warning with its path.
    Warned,
    /// The value changed where no node can see it, and a simulation test fails.
    Simulated,
    Silent,
}

/// The outcomes in a command, a response, a snapshot, a table row on disk, and an upgrade that
/// renames a field inside each opaque type.
#[rustfmt::skip]
const TABLE: [(&str, [Outcome; 5]); 15] = [
    ("Plain",             [Preserved, Preserved, Preserved, Preserved, Preserved]),
    ("Tag",               [Preserved, Preserved, Preserved, Preserved, Refused]),
    ("Content",           [Preserved, Preserved, Preserved, Preserved, Refused]),
    ("Untagged",          [Preserved, Preserved, Preserved, Preserved, Refused]),
    ("Flatten",           [Preserved, Preserved, Preserved, Preserved, Refused]),
    ("Alias",             [Preserved, Preserved, Preserved, Preserved, Preserved]),
    ("MayLose",           [Preserved, Preserved, Preserved, Preserved, Preserved]),
    ("Collision",         [Refused,   Refused,   Refused,   Refused,   Preserved]),
    ("TryFrom",           [Refused,   Refused,   Refused,   Refused,   Preserved]),
    ("Overlap",           [Refused,   Warned,    Refused,   Refused,   Preserved]),
    ("SkipDeserializing", [Warned,    Warned,    Refused,   Warned,    Preserved]),
    ("With",              [Warned,    Warned,    Refused,   Warned,    Preserved]),
    ("SameShape",         [Warned,    Warned,    Simulated, Simulated, Preserved]),
    ("Skip",              [Warned,    Warned,    Simulated, Simulated, Preserved]),
    ("SkipSerializing",   [Warned,    Warned,    Simulated, Simulated, Preserved]),
];

#[tokio::test]
async fn every_attribute_is_preserved_refused_or_reported() {
    let mut wrong = Vec::new();
    for (name, [command, response, snapshot, row, upgrade]) in TABLE {
        let cases = [false, true].map(|is_eventual| Case { name: name.into(), is_eventual });
        for (case, found) in cases.iter().zip(join_all(cases.iter().map(outcomes)).await) {
            // Eventual mode keeps tables in memory, and saves them in its snapshots.
            let row = if case.is_eventual { snapshot } else { row };
            if found != ([command, response, snapshot, row], [upgrade; 3]) {
                wrong.push(format!("{case:?}: {found:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns the first four outcomes of [`TABLE`], and those of upgrading a log, a snapshot and a
/// table.
async fn outcomes(case: &Case) -> ([Outcome; 4], [Outcome; 3]) {
    let [command, log_upgrade] = send(case).await;
    let response = respond(case).await;
    let [snapshot, snapshot_upgrade] = save(case, "state", Command::Store).await;
    let [row, row_upgrade] = save(case, "table row", Command::Insert).await;
    ([command, response, snapshot, row], [log_upgrade, snapshot_upgrade, row_upgrade])
}

async fn respond(case: &Case) -> Outcome {
    let dir = tempfile::tempdir().unwrap();
    let node = AnyNode::<old::Registry>::start(case, dir.path()).await.unwrap();
    let response = node.handle().write(Command::Respond(case.clone())).await;
    node.into_item().await;

    response.map_or(Refused, |item| judge(case, "response", &format!("{:?}", item.unwrap())))
}

/// Returns the outcomes in a command, and in an upgrade that replays the log.
async fn send(case: &Case) -> [Outcome; 2] {
    let dir = tempfile::tempdir().unwrap();
    let node = AnyNode::<old::Registry>::start(case, dir.path()).await.unwrap();

    // Send it twice, to show that a warning is not repeated.
    let sent = node.handle().write_many(vec![Command::Send(old::item(case)); 2]).await;
    let received = node.into_item().await;
    let command = match &sent[0] {
        Err(error) if error.http_status() == 400 && received.is_empty() => Refused,
        _ => judge(case, "command", &received),
    };

    [command, upgrade(case, dir.path(), &received).await]
}

/// Stores the value and saves the state. Returns the outcomes of a restart and of an upgrade.
async fn save(case: &Case, role: &str, store: fn(Case) -> Command) -> [Outcome; 2] {
    let dir = tempfile::tempdir().unwrap();
    let node = AnyNode::<old::Registry>::start(case, dir.path()).await.unwrap();
    node.handle().write(store(case.clone())).await.unwrap();
    let is_saved = node.snapshot(dir.path()).await;
    node.into_item().await;

    let node = AnyNode::<old::Registry>::start(case, dir.path()).await.unwrap();
    let loaded = node.into_item().await;
    let outcome = match judge(case, role, &loaded) {
        Preserved if !is_saved => Refused,
        Silent if fails_in_simulation(store(case.clone())) => Simulated,
        outcome => outcome,
    };

    [outcome, upgrade(case, dir.path(), &loaded).await]
}

/// Runs the simulator on its own thread, outside the test's runtime.
fn fails_in_simulation(command: Command) -> bool {
    let message = std::thread::spawn(|| simulation::failure([command])).join().unwrap();
    message.contains("on a node that has loaded a snapshot")
}

/// Starts the new version on a directory in which the old version has read `before`.
async fn upgrade(case: &Case, dir: &Path, before: &str) -> Outcome {
    let error = match AnyNode::<new::Registry>::start(case, dir).await {
        Ok(node) => return if node.into_item().await == before { Preserved } else { Silent },
        Err(error) => error.to_string(),
    };
    assert!(error.contains(r#"`priority`, add `#[serde(alias = "weight")]`"#), "{case:?}: {error}");

    let node = AnyNode::<old::Registry>::start(case, dir).await.unwrap();
    assert_eq!(node.into_item().await, before, "{case:?}");
    Refused
}

/// Compares `found` with the `Debug` output of the original value.
fn judge(case: &Case, role: &str, found: &str) -> Outcome {
    if found == format!("{:?}", old::item(case)) {
        return Preserved;
    }

    let mode = if case.is_eventual { "Eventual" } else { "Strong" };
    let subject = format!("a {role} of type");
    let paths = ['.', '`'].map(|end| format!("{mode}.{}{end}", case.name));
    let warnings: usize = paths.iter().map(|path| log_lines(&["WARN", &subject, path])).sum();
    if warnings == 1 { Warned } else { Silent }
}

fn strong_case(name: &str) -> Case {
    Case { name: name.into(), is_eventual: false }
}

#[tokio::test]
async fn unreadable_row_can_be_found_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let node = builder::<old::Registry>(&dir.path().join("data")).start().await.unwrap();
    node.handle().write(Command::Insert(strong_case("Collision"))).await.unwrap();
    node.snapshot().await.unwrap_err();
    node.backup(dir.path().join("backup")).await.unwrap_err();

    let why = format!("{:?}", node.why().await.findings);
    assert!(why.contains("log for `cannot save the table row`"), "{why}");
    assert_ne!(log_lines(&[&format!("cannot save the table row with the key {ROW_KEY}")]), 0);

    node.handle().write(Command::Clear).await.unwrap();
    node.snapshot().await.unwrap();
    node.backup(dir.path().join("backup")).await.unwrap();
    node.shutdown().await;
}

#[tokio::test]
async fn restore_rejects_a_field_that_was_renamed_in_an_opaque_type() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let node = builder::<old::Registry>(&dir.path().join("old")).start().await.unwrap();
    assert_ne!(log_lines(&["`Value::Flatten`", "Increase `StateMachine::RELEASE`"]), 0);
    node.handle().write(Command::Insert(strong_case("Flatten"))).await.unwrap();
    node.backup(&backup).await.unwrap();
    node.shutdown().await;

    let restored = builder::<new::Registry>(&dir.path().join("new")).restore(&backup).start().await;
    let error = restored.unwrap_err().to_string();
    assert!(error.contains("the field `weight`"), "{error}");
}
