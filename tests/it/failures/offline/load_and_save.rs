//! Tests exporting a state from a backup, and importing one.

#![expect(clippy::disallowed_types, reason = "an application may use unordered collections")]

use std::{
    collections::{HashMap, HashSet},
    fs,
};

use serde::{Deserialize, Serialize};
use sixbells::{
    Config, StateMachine, Table,
    offline::{self, BackupState},
};
use tempfile::TempDir;

use super::{HOUR_MS, Leases, Production, assert_fails};
use crate::{
    failures::older_build::{backup_of_newer_build, new, old},
    support::{Cluster, Hosts, fixture_machine::Shop, with_retries},
};

#[tokio::test(start_paused = true)]
async fn imported_state_is_restored_with_its_table_rows() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup");
    let leases = Leases::<1> { counts: (0..100).zip(5..).collect(), ..Leases::default() };
    let expected = leases.query(());
    offline::save(BackupState::new(leases), &file).unwrap();

    let mut cluster = Cluster::<Leases>::on(Hosts::new(3, Config::default()));
    cluster.use_real_disks(dir.path());
    for id in 1..=3 {
        cluster.start_with(id, cluster.builder(id).restore(&file)).await.unwrap();
    }

    assert_eq!(with_retries(async || cluster.node(3).handle().read(()).await).await, expected);
    assert_fails(offline::load::<Leases<0>>(&file), "application version 1");
    assert_fails(offline::load::<old::Mailbox>(&file), "load the backup");
}

#[tokio::test(start_paused = true)]
async fn converted_state_keeps_its_origin_but_no_keys() {
    let production = Production::start("leases-1-of-2").await;
    production.cluster.node(1).handle().write_once_checked("key", (7, HOUR_MS)).await.unwrap();
    let original = production.backup(1, "original").await;

    let converted = production.dir.path().join("converted");
    let loaded = offline::load::<Leases>(&original).unwrap();
    let upgraded = loaded.map(|old| Leases::<2> { counts: old.counts, ..Leases::default() });
    offline::save(upgraded, &converted).unwrap();

    assert_eq!(offline::load::<Leases<2>>(&converted).unwrap().state.counts.get(&7), Some(1));
    let [old, new] = [original, converted].map(|it| offline::summarize(&it, &|_, _| {}).unwrap());
    assert_eq!(new.backup.cluster, "leases-1-of-2");
    assert_eq!(new.backup.last.index, old.backup.last.index);
    assert_eq!(new.time.unwrap(), old.time.unwrap());
    assert_eq!([old.version, new.version], [1, 2]);
    assert_eq!([old.idempotency_keys.items, new.idempotency_keys.items], [Some(1), Some(0)]);
}

/// A restore also raises the token, so only the stored value shows that it was kept.
#[test]
fn saved_state_keeps_its_fencing_token() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup");
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data/6b5308b/shop.backup");
    let loaded = offline::load::<Shop>(fixture).unwrap();
    let expected = format!("{loaded:?}");
    assert!(expected.contains("fencing_token: 1"), "{expected}");

    offline::save(loaded, &file).unwrap();
    assert_eq!(format!("{:?}", offline::load::<Shop>(&file).unwrap()), expected);
}

#[tokio::test(start_paused = true)]
async fn load_returns_the_dropped_fields() {
    let dir = TempDir::new().unwrap();
    let file = backup_of_newer_build(&dir).await;

    let loaded = offline::load::<old::Mailbox>(&file).unwrap();
    assert_eq!(loaded.state.deleted, [7]);
    assert_eq!(Vec::from_iter(loaded.dropped_fields), ["Mailbox.requests"]);
    assert!(offline::load::<new::Mailbox>(&file).unwrap().dropped_fields.is_empty());
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Ambiguous {
    note: Option<Option<u8>>,
}

#[sixbells::state_machine]
impl Ambiguous {
    pub(crate) fn clear(&mut self) {
        self.note = None;
    }
}

#[test]
fn failed_save_changes_no_file() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup");

    assert_fails(offline::save(BackupState::new(Ambiguous { note: Some(None) }), &file), "`note`");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);

    fs::write(&file, "precious").unwrap();
    assert_fails(offline::save(BackupState::new(Ambiguous::default()), &file), "already exists");
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");
}

/// An address that is rejected without an `@`, and is changed to lower case, when it is read.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String")]
struct Email(String);

impl TryFrom<String> for Email {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.contains('@') { Ok(Self(text.to_lowercase())) } else { Err("not an address") }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct User {
    /// Has another order in each copy, which is no change.
    roles: HashSet<u8>,
    email: Email,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Directory {
    guests: HashMap<(u64, String), User>,
    users: Table<u64, User>,
}

#[sixbells::state_machine]
impl Directory {
    pub(crate) fn clear(&mut self) {
        self.users.clear();
    }
}

#[test]
fn failed_save_names_the_field_and_the_key() {
    let dir = TempDir::new().unwrap();
    let save = |state| offline::save(BackupState::new(state), dir.path().join("backup"));
    let user = |email: &str| User { roles: (0..9).collect(), email: Email(email.into()) };
    let valid = Directory {
        guests: (0..50).map(|id| ((id, "eu".into()), user("a@b"))).collect(),
        users: (0..50).map(|id| (id, user("a@b"))).collect(),
    };

    for (email, cause) in [("nobody", "not an address"), ("A@b", "Normalize the value before")] {
        let mut state = valid.clone();
        state.users.insert(37, user(email));
        assert_fails(save(state.clone()), "`users.37.email`");
        assert_fails(save(state), cause);

        let mut state = valid.clone();
        state.guests.insert((37, "eu".into()), user(email));
        assert_fails(save(state), "`guests.37,eu.email`");
    }
    save(valid).unwrap();
}
