//! Tests `sixbells inspect` and `sixbells log`.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sixbells::{
    At, Builder, Node, Table,
    offline::{self, BackupState},
};
use tempfile::TempDir;

use crate::cluster::{Cluster, assert_exit, eventually, sixbells};

/// Text that would clear a terminal and forge a line.
const HOSTILE: &str = "\x1b[2J\u{9b}2J\x7f\n§";

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes {
    texts: BTreeMap<(u8, u8), String>,
    totals: Table<u128, u128>,
}

#[sixbells::state_machine]
impl Notes {
    pub(crate) fn add_note(&mut self, text: String, total: u128, at: &At) -> u64 {
        self.texts.insert((1, 2), text);
        self.totals.insert(total, total);
        at.order()
    }

    pub(crate) fn clear(&mut self) {
        self.texts.clear();
    }
}

fn builder(dir: &TempDir) -> Builder<Notes> {
    Cluster::new(1).builder_of(1).data_dir(dir.path().join("data"))
}

fn path(dir: &TempDir, name: &str) -> String {
    dir.path().join(name).display().to_string()
}

/// Starts a node in `data`, adds a note, and writes `backup`. Also returns the note's position.
async fn start_with_note(dir: &TempDir) -> (Node<Notes>, u64) {
    let node = builder(dir).start().await.unwrap();
    eventually(async || node.ready().is_ok()).await;
    let write = NotesHandle::from(node.handle()).add_note(HOSTILE.into(), 7).once("k".repeat(200));
    let position = write.await.unwrap();
    node.backup(path(dir, "backup")).await.unwrap();
    (node, position)
}

#[track_caller]
fn run(args: &[&str]) -> String {
    let text = assert_exit(sixbells(args), 0);
    assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
    text
}

#[track_caller]
fn run_json(args: &[&str]) -> Vec<Value> {
    run(args).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn inspect_shows_the_sizes_and_the_state() {
    let dir = TempDir::new().unwrap();
    start_with_note(&dir).await;
    let file = path(&dir, "backup");

    let summary = &run_json(&["inspect", &file, "--json"])[0];
    assert_eq!([&summary["cluster"], &summary["name"]], ["sixbells", "Notes"]);
    assert!(summary["time"].as_str().unwrap().ends_with('Z'));
    assert_eq!(summary["fields"]["totals"], json!({"bytes": 1 + 18 + 18, "items": 1}));
    assert_eq!(summary["idempotency_keys"]["items"], 1);
    assert!(summary["idempotency_keys"]["bytes"].as_u64().unwrap() > 400, "{summary}");

    let text = run(&["inspect", &file]);
    assert!(text.lines().any(|line| line.split_whitespace().eq(["totals", "37", "1"])), "{text}");

    let state = json!({"texts": {"[1,2]": HOSTILE}, "totals": {"7": 7}});
    assert_eq!(run_json(&["inspect", &file, "--state"]), [state]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Numbers {
    ids: BTreeMap<u64, u64>,
    balances: Vec<i64>,
    wide: (u128, i128, u128),
}

#[sixbells::state_machine]
impl Numbers {
    pub(crate) fn clear(&mut self) {
        self.ids.clear();
    }
}

#[test]
fn inspect_can_quote_the_integers_that_jq_would_round() {
    const SAFE: i64 = (1 << 53) - 1;
    let dir = TempDir::new().unwrap();
    let file = path(&dir, "backup");
    let numbers = Numbers {
        ids: [(1 << 53, 1 << 53)].into(),
        balances: vec![SAFE, -SAFE, -SAFE - 1],
        wide: (1 << 53, -1 << 53, 7),
    };
    offline::save(BackupState::new(numbers), &file).unwrap();

    let expected = json!({
        "ids": {"9007199254740992": "9007199254740992"},
        "balances": [SAFE, -SAFE, "-9007199254740992"],
        "wide": ["9007199254740992", "-9007199254740992", 7],
    });
    assert_eq!(run_json(&["inspect", &file, "--state", "--quote-unsafe-integers"]), [expected]);
    assert_eq!(run_json(&["inspect", &file, "--state"])[0]["balances"][2], -SAFE - 1);
    assert_exit(sixbells(&["inspect", &file, "--quote-unsafe-integers"]), 2);
}

#[tokio::test]
async fn eventual_mode_has_a_backup_without_a_time_and_no_log() {
    let dir = TempDir::new().unwrap();
    let file = path(&dir, "backup");
    let node = builder(&dir).start_eventual().await.unwrap();
    NotesHandle::from(node.handle()).add_note("a".into(), 7).await.unwrap();

    eventually(async || {
        node.backup(&file).await.is_ok()
            && run_json(&["inspect", &file, "--json"])[0]["fields"]["texts"]["items"] == 1
    })
    .await;
    let summary = &run_json(&["inspect", &file, "--json"])[0];
    assert_eq!((summary.get("time"), &summary["version"]), (None, &json!(0)));

    let error = assert_exit(sixbells(&["log", "--data-dir", &path(&dir, "data")]), 3);
    assert!(error.contains("eventual mode"), "{error}");
}

fn contents(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| contents(&entry.unwrap().path())).collect(),
        Err(_) => [(path.to_owned(), fs::read(path).unwrap())].into(),
    }
}

#[tokio::test]
async fn log_lists_the_commands_of_a_running_or_stopped_node() {
    let dir = TempDir::new().unwrap();
    let data = path(&dir, "data");
    let (node, position) = start_with_note(&dir).await;
    NotesHandle::from(node.handle()).clear().await.unwrap();

    let [note, clear] = &run_json(&["log", "--data-dir", &data, "--json"])[..] else { panic!() };
    assert_eq!(note["position"], position.to_string());
    assert_eq!([&note["method"], &clear["method"]], ["add_note", "clear"]);
    assert_eq!(note["arguments"], json!({"text": HOSTILE, "total": 7}));
    assert_eq!(note["request"].as_str().unwrap().len(), 32);
    assert_eq!((&note["key"], clear.get("key")), (&json!("k".repeat(200)), None));
    assert_eq!([&note["known_committed"], &clear["known_committed"]], [true, false]);
    assert!(run(&["log", "--data-dir", &data]).ends_with("(not known to be committed)\n"));

    node.shutdown().await;
    let before = contents(dir.path());
    let text = run(&["log", "--data-dir", &data]);
    assert!(text.starts_with(&format!("{position}  {}  add_note", note["time"].as_str().unwrap())));
    assert!(text.contains(&format!("  key=\"{}\"\n", "k".repeat(200))), "{text}");
    assert!(text.lines().count() == 2 && !text.contains("committed"), "{text}");
    assert!(contents(dir.path()) == before, "the directory has changed");
}

#[tokio::test]
async fn log_escapes_hostile_and_binary_keys() {
    let dir = TempDir::new().unwrap();
    let (node, _) = start_with_note(&dir).await;
    let notes = NotesHandle::from(node.handle());
    notes.clear().once(HOSTILE).await.unwrap();
    notes.clear().once(b"a\xff").await.unwrap();

    let data = path(&dir, "data");
    let lines = run_json(&["log", "--data-dir", &data, "--json"]);
    assert_eq!([&lines[1]["key"], &lines[2]["key"]], [HOSTILE, "a\\xff"]);
    assert_eq!(run(&["log", "--data-dir", &data]).lines().count(), 3);
}

#[tokio::test]
async fn closed_pipe_ends_the_output_quietly() {
    let dir = TempDir::new().unwrap();
    let (node, _) = start_with_note(&dir).await;
    NotesHandle::from(node.handle()).add_note("x".repeat(100_000), 1).await.unwrap();
    node.backup(path(&dir, "backup")).await.unwrap();

    for args in ["inspect backup", "inspect backup --state", "log --data-dir data"] {
        let (_, closed) = io::pipe().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
        command.current_dir(dir.path()).args(args.split(' '));
        let output = command.stdout(closed).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{args}: {output:?}");
    }
}

#[tokio::test]
async fn bad_input_gets_an_error_that_names_the_cause() {
    let dir = TempDir::new().unwrap();
    start_with_note(&dir).await;
    let mut bytes = fs::read(path(&dir, "backup")).unwrap();
    fs::write(path(&dir, "short"), &bytes[..100]).unwrap();
    bytes[100] ^= 1;
    fs::write(path(&dir, "flipped"), bytes).unwrap();

    for ([command, flag, name], cause) in [
        (["inspect", "--json", "short"], "truncated"),
        (["inspect", "--state", "flipped"], "checksum does not match"),
        (["inspect", "--state", "data"], "not a regular file"),
        (["log", "--data-dir", ""], "in one shard"),
        (["log", "--data-dir", "missing"], "not a sixbells data directory"),
    ] {
        let error = assert_exit(sixbells(&[command, flag, &path(&dir, name)]), 3);
        assert!(error.contains(cause) && error.lines().count() == 1, "{error}");
    }
    assert!(!dir.path().join("missing").exists());
}
