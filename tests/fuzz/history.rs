//! The checker's reader of histories against whatever the fuzzer makes up.

#![no_main]

use std::fs;

use libfuzzer_sys::fuzz_target;
use sixbells_checker::history::{Format, History, Operations, file};

fuzz_target!(init: begin(), |bytes: &[u8]| sixbells_fuzz::bounded(bytes, read));

/// The histories of the checker's own tests.
fn begin() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../jepsen/checker/tests/histories");
    let files = fs::read_dir(dir).expect("the checker has histories");
    let read =
        files.map(|file| fs::read(file.expect("it has a name").path()).expect("it is a file"));
    sixbells_fuzz::begin_with("history", &read.collect::<Vec<_>>());
}

/// The reader of operations and the reader of events must agree.
fn read(bytes: &[u8]) {
    let history = History::from_bytes("h", bytes, Format::Auto);
    let operations = Operations::from_bytes("h", bytes, Format::Auto);
    let Ok(history) = history else {
        assert!(operations.is_err());
        return;
    };
    let mut written = Vec::new();
    file::write(&mut written, &history.events, Format::Jsonl).expect("memory has room");
    let again =
        History::from_bytes("h", &written, Format::Jsonl).expect("what was written can be read");
    assert_eq!(again.events, history.events);
}
