//! Tests `check_rules` with the options of a random test, and with unusual state machines.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
};

use serde::{Deserialize, Serialize};
use sixbells::{Encoding, StateMachine};
use sixbells_jepsen::sim::{Op, Test};

use super::{Folder, assert_fails};

const RECORDED: &str = "in 0.txt. Commit the file";

#[test]
fn setup_and_arguments_reach_rules_that_invented_calls_do_not() {
    static BONUS: AtomicU64 = AtomicU64::new(5);
    static HAS_SEEN_OTHER_ARGUMENTS: AtomicBool = AtomicBool::new(false);

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Club {
        is_open: bool,
        points: u64,
    }

    #[sixbells::state_machine]
    impl Club {
        pub(crate) fn open(&mut self, password: &str) {
            HAS_SEEN_OTHER_ARGUMENTS.fetch_or(password != "sesame", Relaxed);
            self.is_open = true;
        }

        pub(crate) fn redeem(&mut self, code: u64) {
            HAS_SEEN_OTHER_ARGUMENTS.fetch_or(code != 271_828, Relaxed);
            if self.is_open {
                self.points += BONUS.load(Relaxed);
            }
        }

        pub(crate) fn reset(&mut self, password: &str) {
            if password == "never invented" {
                self.points = 0;
            }
        }
    }

    let test = || {
        Test::<Club>::random()
            .setup([ClubCommand::Open { password: "sesame".into() }])
            .exclude("open")
            .arguments("redeem", |_| Op::Write(ClubCommand::Redeem { code: 271_828 }))
    };
    let folder = Folder::empty();
    let gap = "never changed the state (use `Test::setup` or `arguments`): reset";
    assert_fails(folder.run(test()), &[RECORDED, gap]);
    folder.run(test()).unwrap();
    assert!(!HAS_SEEN_OTHER_ARGUMENTS.load(Relaxed));

    // The file holds the commands, so the replay needs none of the options.
    BONUS.store(6, Relaxed);
    let calls = "    Open { password: \"sesame\" }\n    Redeem { code: 271828 }\n`points` was 5";
    assert_fails(folder.run(Test::<Club>::random()), &[calls]);
}

/// Defines a state machine whose command is one number, with `$apply` as its rule.
macro_rules! total {
    (|$total:ident, $number:ident| $apply:expr) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Total(u8);

        impl StateMachine for Total {
            type Command = u8;
            type Response = ();
            type Query = ();
            type Answer = ();

            fn apply(&mut self, $number: u8) {
                let $total = self.0;
                self.0 = $apply;
            }

            fn query(&self, (): ()) {}
        }
    };
}

#[test]
fn fixing_a_panic_passes() {
    static IS_FIXED: AtomicBool = AtomicBool::new(false);
    total!(|total, n| match total.checked_add(n) {
        None if IS_FIXED.load(Relaxed) => u8::MAX,
        sum => sum.expect("an overflow"),
    });

    let folder = Folder::empty();
    assert_fails(folder.run(Test::<Total>::random()), &[RECORDED]);
    folder.run(Test::<Total>::random()).unwrap();
    IS_FIXED.store(true, Relaxed);
    folder.run(Test::<Total>::random()).unwrap();
}

#[test]
fn overflow_that_a_release_build_recorded_is_skipped_only_by_a_debug_build() {
    static CHECKS_OVERFLOW: AtomicBool = AtomicBool::new(false);
    total!(|total, n| match total.checked_add(n) {
        None if !CHECKS_OVERFLOW.load(Relaxed) => total.wrapping_add(n),
        sum => sum.expect("an overflow"),
    });

    let folder = Folder::empty();
    assert_fails(folder.run(Test::<Total>::random()), &[RECORDED]);
    // The kit may be built with other settings than this test.
    let recorded = folder.read("0.txt");
    let is_debug_kit = recorded.contains(r#""debug":true"#);
    folder.write("0.txt", &recorded.replace(r#""debug":true"#, r#""debug":false"#));

    CHECKS_OVERFLOW.store(true, Relaxed);
    // Most of the sequences overflow, so a debug build first records a file of its own.
    let failure = if is_debug_kit { "in 0-all.txt. Commit" } else { "an overflow" };
    assert_fails(folder.run(Test::<Total>::random()), &[failure]);
    assert_eq!(folder.run(Test::<Total>::random()).is_ok(), is_debug_kit);
}

#[test]
fn nondeterminism_is_not_blamed_on_a_missing_guard() {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    static IS_BROKEN: AtomicBool = AtomicBool::new(false);
    total!(|total, n| if IS_BROKEN.load(Relaxed) {
        CALLS.fetch_add(1, Relaxed).to_le_bytes()[0].wrapping_add(77)
    } else {
        total.max(n)
    });

    let folder = Folder::empty();
    assert_fails(folder.run(Test::<Total>::random()), &[RECORDED]);
    IS_BROKEN.store(true, Relaxed);
    assert_fails(folder.run(Test::<Total>::random()), &["not deterministic", "the state was "]);
}

#[test]
fn hang_names_its_call() {
    total!(|total, n| {
        if n == u8::MAX {
            loop {
                thread::park();
            }
        }
        total
    });
    assert_fails(Folder::empty().run(Test::<Total>::random()), &["`255` did not return"]);
}

#[test]
fn check_that_would_test_nothing_fails() {
    total!(|total, n| total.checked_div(n / u8::MAX / 2).expect("every call panics"));

    let folder = Folder::empty();
    assert_fails(folder.run(Test::<Total>::random()), &["nothing could be recorded"]);
    assert_fails(
        folder.run(Test::<Total>::random().exclude("apply")),
        &["no command can be called"],
    );
    assert_fails(folder.run(Test::<Total>::random().setup([1])), &["the setup has a panic"]);
    assert_fails(folder.run(Test::<Total>::new(|_| Op::Write(1))), &["`Test::random()`"]);
    assert!(!folder.path("0.txt").exists());
}

#[test]
fn bincode_records_values_that_messagepack_rejects() {
    static IS_EDITED: AtomicBool = AtomicBool::new(false);

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Settings(BTreeMap<u8, Option<Option<u8>>>);

    impl StateMachine for Settings {
        const ENCODING: Encoding = Encoding::Bincode;
        type Command = (u8, Option<Option<u8>>);
        type Response = ();
        type Query = ();
        type Answer = ();

        fn apply(&mut self, (key, value): Self::Command) {
            if !(IS_EDITED.load(Relaxed) && value == Some(None)) {
                self.0.insert(key, value);
            }
        }

        fn query(&self, (): ()) {}
    }

    let folder = Folder::empty();
    assert_fails(folder.run(Test::<Settings>::random()), &[RECORDED]);
    folder.run(Test::<Settings>::random()).unwrap();
    IS_EDITED.store(true, Relaxed);
    assert_fails(folder.run(Test::<Settings>::random()), &["probably in `apply`", "Some(None)"]);
}
