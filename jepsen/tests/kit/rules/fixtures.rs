//! Tests that the files of earlier builds still replay, because users keep them across upgrades.
//!
//! The state machine must never change. To record a new format, call `check_rules` on it once for
//! each of the folders `tests/compat/data/COMMIT/rules/{bincode,messagepack}`.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{At, Encoding, StateMachine, Table, Time};
use sixbells_jepsen::sim::Test;

use super::{Folder, assert_fails};

/// Depends on the time, the order and the release of both commands and ticks.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Cinema<const IS_BINCODE: bool, const FEE: u64> {
    holds: BTreeMap<(String, u8), Time>,
    ledger: Table<u64, u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Hold { row: String, seat: u8 },
    Pay(u32),
}

impl<const IS_BINCODE: bool, const FEE: u64> StateMachine for Cinema<IS_BINCODE, FEE> {
    const ENCODING: Encoding = if IS_BINCODE { Encoding::Bincode } else { Encoding::MessagePack };
    const RELEASE: u32 = 3;
    type Command = Command;
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, command: Command) {
        self.apply_at(command, &At::default());
    }

    fn apply_at(&mut self, command: Command, at: &At) {
        match command {
            Command::Hold { row, seat } => {
                self.holds.insert((row, seat), at.time() + Duration::from_mins(10));
            }
            Command::Pay(price) => {
                self.ledger.insert(at.order(), u64::from(price) + u64::from(at.release()) + FEE);
            }
        }
    }

    fn due(&self) -> Option<Time> {
        self.holds.values().min().copied()
    }

    fn tick(&mut self, at: &At) {
        self.holds.retain(|_, until| *until > at.time());
        self.ledger.insert(at.order(), at.time().as_millis() + u64::from(at.release()));
    }

    fn query(&self, (): ()) {}
}

fn check_fixture<const IS_BINCODE: bool>(folder: &Path) {
    let copy = Folder::empty();
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        copy.write(entry.file_name().to_str().unwrap(), &fs::read_to_string(entry.path()).unwrap());
    }

    // A file whose commands were all skipped would fail too, because its methods would be new.
    if copy.schemas().is_empty() {
        copy.accept_schema::<Cinema<IS_BINCODE, 0>>();
    }
    copy.run(Test::<Cinema<IS_BINCODE, 0>>::random()).unwrap();
    assert_fails(copy.run(Test::<Cinema<IS_BINCODE, 1>>::random()), &["probably in `Pay`"]);
}

#[test]
fn rules_of_every_release_replay() {
    let releases = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/compat/data"));
    let folders = releases.unwrap().map(|release| release.unwrap().path().join("rules"));
    let folders: Vec<_> = folders.filter(|folder| folder.is_dir()).collect();
    assert!(!folders.is_empty());

    for folder in folders {
        check_fixture::<false>(&folder.join("messagepack"));
        check_fixture::<true>(&folder.join("bincode"));
    }
}
