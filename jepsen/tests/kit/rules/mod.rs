//! Tests `Test::check_rules`: what it catches, what it lets pass, and the life of its files.

mod builds;
mod coverage;
mod fixtures;
mod options;
mod types;

use std::{
    env, fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    process::{Command, Output},
    sync::LazyLock,
};

use sixbells::StateMachine;
use sixbells_jepsen::sim::Test;

use self::builds::{
    Edit::{self, *},
    extended, gated, original, raised, reduced, renamed, tabled, widened, with_edits,
};
use crate::simulation::panic_message;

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

    /// Creates a folder with the rules of the original shop, but without its schema.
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

    fn schemas(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".json")).collect()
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

    /// Asserts that the check records the schema of `S` and nothing else, and then passes.
    #[track_caller]
    fn accept_schema<S: StateMachine>(&self) {
        assert_fails(self.check::<S>(&[]), &["recorded the schema in", ".json. Commit the file,"]);
        self.check::<S>(&[]).unwrap();
    }
}

/// Runs the calling test in a child process with `CI` set. Returns `None` in the child.
fn rerun_on_ci(test: &str) -> Option<Output> {
    if env::var_os("SIXBELLS_TEST_CHILD").is_some() {
        return None;
    }
    let mut child = Command::new(env::current_exe().unwrap());
    let output =
        child.arg(test).env("SIXBELLS_TEST_CHILD", "1").env("CI", "true").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    Some(output)
}

#[track_caller]
fn assert_fails(result: Result<(), String>, phrases: &[&str]) {
    let message = result.expect_err("the check passed");
    assert!(phrases.iter().all(|phrase| message.contains(phrase)), "{phrases:?} in: {message}");
}

#[test]
fn compatible_changes_pass() {
    let folder = Folder::released();
    folder.accept_schema::<original::Shop>();
    folder.check::<original::Shop>(&[RewordError]).unwrap();
    Folder::released().accept_schema::<renamed::Shop>();
    Folder::released().accept_schema::<reduced::Shop>();
    Folder::released().accept_schema::<tabled::Shop>();
    // A method may change until the release that it waits for.
    folder.accept_schema::<gated::Shop>();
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

    folder.write("1-Gift.txt", &RECORDED);
    let message = check(&[Fee(0), LongerHold(2)]).unwrap_err();
    let advice = "If you deleted a guard because `sixbells status` allowed it, delete 1.txt and \
                  1-Gift.txt.\nOtherwise";
    assert!(message.find(advice).unwrap() < message.find("`RELEASE`").unwrap(), "{message}");
    folder.delete("1.txt");
    folder.delete("1-Gift.txt");
    check(&[Fee(0), LongerHold(2)]).unwrap();
}

#[test]
fn file_works_however_it_was_saved() {
    let folder = Folder::empty();
    folder.write("1.txt", &format!("\u{feff}{}\r\n", RECORDED.replace('\n', "\r\n")));
    folder.write("README.txt", "These files are recorded.");
    folder.write("1.txt.orig", "Left by a merge.");

    folder.accept_schema::<original::Shop>();
    assert_fails(folder.check::<original::Shop>(&[Fee(0)]), &["probably in `Pay`"]);
}

#[test]
fn merge_conflict_is_resolved_by_keeping_the_file_of_the_main_branch() {
    let folder = Folder::empty();
    folder.write("1.txt", &format!("<<<<<<< HEAD\n{}=======\n>>>>>>> b\n", *RECORDED));

    let message = folder.check::<original::Shop>(&[]).unwrap_err();
    assert!(message.contains("keep the main branch's") && !message.contains("delete"), "{message}");
}

#[test]
fn retry_on_ci_fails_unless_the_folder_is_temporary() {
    if rerun_on_ci("retry_on_ci_fails_unless_the_folder_is_temporary").is_some() {
        return;
    }

    let checkout = Folder(tempfile::Builder::new().prefix("checkout").tempdir().unwrap());
    checkout.write("1.txt", &RECORDED);
    let file = checkout.path("1.json");
    for _ in 0..2 {
        assert_fails(checkout.check::<original::Shop>(&[]), &["while `CI` is set"]);
        let message = panic_message(|| sixbells_jepsen::types::check::<original::Shop>(&file));
        assert!(message.contains("while `CI` is set"), "{message}");
    }

    // With only the schema committed, the rules are not recorded either.
    let temporary = Folder::released();
    temporary.accept_schema::<original::Shop>();
    checkout.write("1.json", &temporary.read(&temporary.schemas()[0]));
    checkout.check::<original::Shop>(&[]).unwrap();
    checkout.delete("1.txt");
    assert_fails(checkout.check::<original::Shop>(&[]), &["1.txt is missing"]);
    assert!(!checkout.path("1.txt").exists());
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
