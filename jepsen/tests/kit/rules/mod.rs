//! Tests `Test::check_rules`: what it catches, what it lets pass, and the life of its files.

mod builds;
mod fixtures;
mod options;

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::LazyLock,
};

use sixbells::StateMachine;
use sixbells_jepsen::sim::Test;

use self::builds::{
    Edit::{self, *},
    extended, gated, original, raised, reduced, renamed, tabled, widened, with_edits,
};

/// The file `1.txt` of the original shop.
static RECORDED: LazyLock<String> = LazyLock::new(|| {
    let folder = Folder::empty();
    assert_fails(folder.check::<original::Shop>(&[]), &["in 1.txt. Commit the file"]);
    folder.read("1.txt")
});

struct Folder(tempfile::TempDir);

impl Folder {
    fn empty() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Creates a folder with the record of the original shop.
    fn released() -> Self {
        let folder = Self::empty();
        folder.write("1.txt", &RECORDED);
        folder
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join("rules").join(file)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap()
    }

    fn write(&self, file: &str, text: &str) {
        fs::create_dir_all(self.path("")).unwrap();
        fs::write(self.path(file), text).unwrap();
    }

    fn delete(&self, file: &str) {
        fs::remove_file(self.path(file)).unwrap();
    }

    /// Returns the test's failure, with paths relative to the folder.
    fn run<S: StateMachine>(&self, test: Test<S>) -> Result<(), String> {
        catch_unwind(AssertUnwindSafe(|| test.check_rules(self.path("")))).map_err(|panic| {
            panic.downcast::<String>().unwrap().replace(self.path("").to_str().unwrap(), "")
        })
    }

    fn check<S: StateMachine>(&self, edits: &[Edit]) -> Result<(), String> {
        with_edits(edits, || self.run(Test::<S>::random()))
    }
}

#[track_caller]
fn assert_fails(result: Result<(), String>, phrases: &[&str]) {
    let message = result.expect_err("the check passed");
    assert!(phrases.iter().all(|phrase| message.contains(phrase)), "{phrases:?} in: {message}");
}

#[test]
fn compatible_changes_pass() {
    let folder = Folder::released();
    folder.check::<original::Shop>(&[]).unwrap();
    folder.check::<original::Shop>(&[RewordError]).unwrap();
    folder.check::<renamed::Shop>(&[]).unwrap();
    folder.check::<reduced::Shop>(&[]).unwrap();
    folder.check::<tabled::Shop>(&[]).unwrap();
    // A method may change until the release that it waits for.
    folder.check::<gated::Shop>(&[]).unwrap();
    folder.check::<gated::Shop>(&[LargerGift]).unwrap();

    assert_eq!(folder.read("1.txt"), *RECORDED);
    assert!((190_000..220_000).contains(&RECORDED.len()), "{} bytes", RECORDED.len());
}

#[test]
fn failure_names_the_method_the_calls_the_field_and_the_remedy() {
    let message = Folder::released().check::<original::Shop>(&[Fee(0)]).unwrap_err();

    let [first, _opens_account, pay, field, guard, exception] =
        message.lines().collect::<Vec<_>>()[..]
    else {
        panic!("{message}")
    };
    assert_eq!(first, "a rule has changed since release 1, probably in `Pay`. After");
    assert!(pay.starts_with("    Pay { name: "), "{message}");
    assert!(field.starts_with("`orders.") && field.contains(", and is now "), "{message}");
    assert_eq!(guard, "Set `RELEASE` to 2, and guard the change with `at.release() >= 2`.");
    assert_eq!(exception, "Only if no cluster has run the recorded rule, delete 1.txt.");
}

#[test]
fn unguarded_edits_fail() {
    let folder = Folder::released();
    for (edit, evidence) in [
        // Release 1 is already active, so this guard protects nothing.
        (Fee(1), "in `Pay`"),
        (LongerHold(0), "in `Hold`"),
        (CountTicks(0), "in `tick`"),
        (HigherLimit, "seat: 174"),
        (RewordStoredError, r#"`last_error` was "none", and is now "unknown""#),
        (RegroupFloats, ".score` was"),
        (RefuseLongNames, "in `Deposit`"),
        (Panic, "the till is closed"),
    ] {
        assert_fails(folder.check::<original::Shop>(&[edit]), &["a rule has changed", evidence]);
    }
}

#[test]
fn changed_types_hide_no_edit() {
    let folder = Folder::released();
    assert_fails(folder.check::<renamed::Shop>(&[Fee(0)]), &["probably in `Charge`"]);
    assert_fails(folder.check::<reduced::Shop>(&[Fee(0)]), &["probably in `Pay`"]);
    assert_fails(folder.check::<tabled::Shop>(&[Fee(0)]), &["probably in `Pay`", "`orders."]);
    assert_fails(folder.check::<extended::Shop>(&[FillNewField(0)]), &["`paid` was 0"]);
    assert_fails(folder.check::<widened::Shop>(&[]), &[".balance` was 4294967295"]);
}

#[test]
fn new_method_gets_a_file_of_its_own() {
    let folder = Folder::released();
    let check = |edits| folder.check::<extended::Shop>(edits);
    assert_fails(check(&[FillNewField(2)]), &["in 1-Gift.txt. Commit the file"]);
    check(&[FillNewField(2)]).unwrap();
    assert_fails(check(&[LargerGift]), &["in `Gift`", "delete 1-Gift.txt"]);
    assert_fails(check(&[LargerGift, Fee(0)]), &["in `Pay`", "delete 1.txt"]);

    folder.delete("1-Gift.txt");
    assert_fails(check(&[LargerGift, Fee(0)]), &["in `Pay`"]);
    assert!(!folder.path("1-Gift.txt").exists());

    assert_fails(check(&[LargerGift]), &["in 1-Gift.txt. Commit the file"]);
    check(&[LargerGift]).unwrap();
    assert_eq!(folder.read("1.txt"), *RECORDED);
}

#[test]
fn new_release_is_recorded_only_if_its_changes_are_guarded() {
    let folder = Folder::released();
    let check = |edits| folder.check::<raised::Shop>(edits);
    assert_fails(
        check(&[Fee(0)]),
        &["since release 1", "\nGuard the change with `at.release() >= 2`"],
    );
    assert!(!folder.path("2.txt").exists());

    assert_fails(check(&[Fee(2), LongerHold(2), CountTicks(2)]), &["in 2.txt. Commit the file"]);
    check(&[Fee(2), LongerHold(2), CountTicks(2)]).unwrap();

    // Both files catch this edit, but deleting the older one would be the wrong advice.
    let edited = check(&[Fee(2), LongerHold(2), CountTicks(2), HigherLimit]);
    assert_fails(edited, &["since release 2", "Set `RELEASE` to 3"]);
    assert_fails(folder.check::<original::Shop>(&[]), &["`RELEASE` has decreased from 2 to 1"]);
}

#[test]
fn two_branches_merge_and_later_delete_a_guard() {
    let folder = Folder::released();
    let check = |edits| folder.check::<raised::Shop>(edits);
    assert_fails(check(&[Fee(2)]), &["in 2.txt. Commit the file"]);

    // The other branch has guarded a longer hold with the same release.
    assert_fails(check(&[Fee(2), LongerHold(2)]), &["in `Hold`", "delete 2.txt"]);
    folder.delete("2.txt");
    assert_fails(check(&[Fee(2), LongerHold(2), CountTicks(0)]), &["since release 1", "in `tick`"]);
    assert_fails(check(&[Fee(2), LongerHold(2)]), &["in 2.txt. Commit the file"]);
    check(&[Fee(2), LongerHold(2)]).unwrap();

    let advice = "If you deleted a guard because `sixbells status` allowed it, delete 1.txt.";
    assert_fails(check(&[Fee(0), LongerHold(2)]), &[advice]);
    folder.delete("1.txt");
    check(&[Fee(0), LongerHold(2)]).unwrap();
}

#[test]
fn file_works_however_it_was_saved() {
    let folder = Folder::empty();
    folder.write("1.txt", &format!("\u{feff}{}\r\n", RECORDED.replace('\n', "\r\n")));
    folder.write("README.txt", "These files are recorded.");
    folder.write("1.txt.orig", "Left by a merge.");

    folder.check::<original::Shop>(&[]).unwrap();
    assert_fails(folder.check::<original::Shop>(&[Fee(0)]), &["probably in `Pay`"]);
}

#[test]
fn unusable_file_is_named_and_kept() {
    let (without_last_line, _) = RECORDED.trim_end().rsplit_once('\n').unwrap();
    for (text, cause) in [
        (String::new(), "1.txt has no valid header"),
        (without_last_line.to_owned(), "sequences instead of"),
        (RECORDED.replacen("}\n", "}\n<<<<<<< HEAD\n", 1), "1.txt is damaged in line 3"),
        (RECORDED.replace(r#""format":1"#, r#""format":2"#), "Upgrade sixbells-jepsen"),
        (RECORDED.replace(r#""Shop""#, r#""Bank""#), "recorded for `Bank`, not for `Shop`"),
        (RECORDED.replace(r#""release":1"#, r#""release":0"#), "recorded under release 0"),
    ] {
        let folder = Folder::empty();
        folder.write("1.txt", &text);
        assert_fails(folder.check::<original::Shop>(&[]), &[cause]);
        assert_eq!(folder.read("1.txt"), text);
    }
}
