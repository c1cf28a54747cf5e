//! Tests that `check_rules` reaches the rules of large services, and reports what it does not reach.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use serde::{Deserialize, Serialize};
use sixbells::At;
use sixbells_jepsen::sim::Test;

use super::{Folder, assert_fails, rerun_on_ci};

#[test]
fn command_that_adds_a_lot_of_state_is_recorded() {
    static FEE: AtomicU64 = AtomicU64::new(0);

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Shows {
        seats: BTreeMap<String, Vec<String>>,
        revenue: u64,
    }

    #[sixbells::state_machine]
    impl Shows {
        pub(crate) fn create(&mut self, show: String) {
            self.seats.insert(show, vec!["free".repeat(50); 25]);
        }

        pub(crate) fn buy(&mut self, show: &str, seat: usize) {
            if let Some(seat) = self.seats.get_mut(show).and_then(|seats| seats.get_mut(seat)) {
                seat.make_ascii_uppercase();
                self.revenue += 40 + FEE.load(Relaxed);
            }
        }
    }

    let folder = Folder::empty();
    assert_fails(folder.run(Test::<Shows>::random()), &["in 0.txt. Commit"]);
    FEE.store(1, Relaxed);
    assert_fails(folder.run(Test::<Shows>::random()), &["probably in `Buy`"]);
}

#[test]
fn edit_of_a_retention_limit_is_caught() {
    static KEPT: AtomicUsize = AtomicUsize::new(0);

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Documents {
        versions: BTreeMap<String, Vec<(u64, String)>>,
    }

    #[sixbells::state_machine]
    impl Documents {
        pub(crate) fn save(&mut self, name: String, text: String) {
            let versions = self.versions.entry(name).or_default();
            versions.push((versions.last().map_or(0, |(number, _)| number + 1), text));
            versions.drain(..versions.len().saturating_sub(KEPT.load(Relaxed)));
        }

        pub(crate) fn delete(&mut self, name: &str) {
            self.versions.remove(name);
        }
    }

    for limit in [20, 120] {
        let folder = Folder::empty();
        KEPT.store(limit, Relaxed);
        assert_fails(folder.run(Test::<Documents>::random()), &["in 0.txt. Commit"]);
        for edited in [limit - 1, limit + 1] {
            KEPT.store(edited, Relaxed);
            assert_fails(folder.run(Test::<Documents>::random()), &["probably in `Save`"]);
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Vault {
    is_open: bool,
    is_lit: bool,
}

#[sixbells::state_machine]
impl Vault {
    pub(crate) fn open(&mut self, password: &str) {
        self.is_open |= password == "sesame";
    }

    pub(crate) fn light(&mut self) {
        self.is_lit = true;
    }
}

#[test]
fn recording_fails_if_no_command_changes_the_state() {
    let folder = Folder::empty();
    for _ in 0..2 {
        let result = folder.run(Test::<Vault>::random().exclude("light"));
        assert_fails(result, &["no command changed the state", "`arguments`): open"]);
    }
    assert!(!folder.path("0.txt").exists());
}

#[test]
fn passing_run_names_the_unreached_methods() {
    if let Some(output) = rerun_on_ci("passing_run_names_the_unreached_methods") {
        let summary = String::from_utf8(output.stderr).unwrap();
        let (_, gaps) = summary.split_once("sequences passed\n").unwrap();
        let gap = "  never changed the state (use `Test::setup` or `arguments`): open\n  to record";
        assert!(gaps.starts_with(gap), "{summary}");
        return;
    }

    let folder = Folder::empty();
    assert_fails(folder.run(Test::<Vault>::random()), &["in 0.txt. Commit"]);
    folder.run(Test::<Vault>::random()).unwrap();
}

/// The number of the department whose rule is edited, or 0.
static EDITED: AtomicUsize = AtomicUsize::new(0);

/// For each ticket, whether it has been paid, and whether it has been used.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Department(BTreeMap<u64, (bool, bool)>);

/// Defines a service with four methods per department. Only a chain of all four reaches the edit.
macro_rules! departments {
    ($($number:literal $field:ident $issue:ident $pay:ident $enter:ident $refund:ident,)*) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Park { $($field: Department),* }

        #[sixbells::state_machine]
        impl Park {$(
            pub(crate) fn $issue(&mut self, at: &At) -> u64 {
                self.$field.0.insert(at.order(), (false, false));
                at.order()
            }

            pub(crate) fn $pay(&mut self, id: u64) {
                self.$field.0.entry(id).and_modify(|(is_paid, _)| *is_paid = true);
            }

            pub(crate) fn $enter(&mut self, id: u64) {
                self.$field.0.entry(id).and_modify(|(is_paid, is_used)| *is_used = *is_paid);
            }

            pub(crate) fn $refund(&mut self, id: u64) -> Option<bool> {
                let (_, is_used) = *self.$field.0.get(&id)?;
                if !is_used || EDITED.load(Relaxed) == $number {
                    self.$field.0.remove(&id);
                }
                Some(!is_used)
            }
        )*}
    };
}

departments! {
    1 zoo issue_zoo pay_zoo enter_zoo refund_zoo,
    2 pool issue_pool pay_pool enter_pool refund_pool,
    3 maze issue_maze pay_maze enter_maze refund_maze,
    4 rink issue_rink pay_rink enter_rink refund_rink,
    5 boat issue_boat pay_boat enter_boat refund_boat,
    6 cave issue_cave pay_cave enter_cave refund_cave,
    7 show issue_show pay_show enter_show refund_show,
    8 ride issue_ride pay_ride enter_ride refund_ride,
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn every_part_of_a_large_service_is_covered() {
    let folder = Folder::empty();
    assert_fails(folder.run(Test::<Park>::random()), &["in 0.txt. Commit"]);
    for department in 1..=8 {
        EDITED.store(department, Relaxed);
        assert_fails(folder.run(Test::<Park>::random()), &["a rule has changed"]);
    }
}
