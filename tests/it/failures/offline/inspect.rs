//! Tests the reader behind `sixbells inspect`.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use serde::{Deserialize, Serialize};
use sixbells::{
    Encoding, StateMachine,
    offline::{self, BackupState},
};
use tempfile::TempDir;

use super::{assert_fails, fixtures};
use crate::support::fixture_machine::{EXPECTED, Shop};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Texts<const IS_BINCODE: bool>(BTreeMap<String, String>);

impl<const IS_BINCODE: bool> StateMachine for Texts<IS_BINCODE> {
    const ENCODING: Encoding = if IS_BINCODE { Encoding::Bincode } else { Encoding::MessagePack };

    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): ()) {}
    fn query(&self, (): ()) {}
}

#[test]
fn backups_of_every_release_are_inspected_and_loaded() {
    for file in fixtures("shop.backup") {
        println!("{}", file.display());
        let shop = offline::load::<Shop>(&file).unwrap().state;
        assert_eq!(shop.query(()), EXPECTED);

        let summary = offline::summarize(&file, &|_, _| {}).unwrap();
        let fields = summary.fields.iter().map(|(name, size)| (name.as_str(), size.items));
        assert_eq!(Vec::from_iter(fields), [("stock", Some(7)), ("orders", Some(360))]);
        assert_eq!(summary.idempotency_keys.items, Some(300));

        let mut json = Vec::new();
        offline::write_json(&file, &mut json, &|_, _| {}).unwrap();
        assert_eq!(serde_json::from_slice::<Shop>(&json).unwrap(), shop);
    }
}

#[test]
fn bincode_backup_has_only_totals() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup");
    let texts = Texts::<true>([("key".into(), "x".repeat(9_000))].into());
    offline::save(BackupState::new(texts.clone()), &file).unwrap();

    let summary = offline::summarize(&file, &|_, _| {}).unwrap();
    assert_eq!(summary.backup.encoding, Encoding::Bincode);
    assert!(summary.state.is_none() && summary.total_bytes > 9_000, "{summary:?}");
    assert_fails(offline::write_json(&file, &mut io::sink(), &|_, _| {}), "bincode");
    assert_eq!(offline::load::<Texts<true>>(&file).unwrap().state, texts);
}

#[test]
fn state_is_streamed_and_its_keys_are_not_fields() {
    /// Records how much of the file was unread at each write.
    struct Output<'a> {
        json: Vec<u8>,
        unread: &'a AtomicU64,
        samples: Vec<u64>,
    }

    impl Write for Output<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.samples.push(self.unread.load(Relaxed));
            self.json.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    // The strings are longer than the read buffer, and hardly compress.
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup");
    let text: String = (0..9_000_u32).map(|n| n.wrapping_mul(0x9e37_79b9).to_string()).collect();
    let texts = Texts::<false>((0..8).map(|key| (key.to_string(), text.clone())).collect());
    offline::save(BackupState::new(texts.clone()), &file).unwrap();

    let unread = AtomicU64::new(0);
    let mut out = Output { json: Vec::new(), unread: &unread, samples: Vec::new() };
    offline::write_json(&file, &mut out, &|done, total| unread.store(total - done, Relaxed))
        .unwrap();
    assert!(serde_json::from_slice::<Texts<false>>(&out.json).unwrap() == texts);
    out.samples.dedup();
    assert!(out.samples.len() > 4, "{:?}", out.samples);
    assert_eq!(unread.load(Relaxed), 0);

    let summary = offline::summarize(&file, &|_, _| {}).unwrap();
    assert_eq!((summary.state.unwrap().items, summary.fields.len()), (Some(8), 0));
}
