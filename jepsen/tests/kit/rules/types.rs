//! Tests what `check_rules` does about changed types: schemas, and calls that no longer decode.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use serde::{Deserialize, Serialize};
use sixbells::{Encoding, StateMachine};

use super::{Folder, assert_fails};

/// Defines a build whose state is a total. Each command adds the value after its arrow.
macro_rules! till {
    (
        $name:ident, $encoding:ident $(+ $may_lose:literal)?, { $($field:tt)* },
        $($variant:ident { $($parameter:ident: $type:ty),* } => $sum:expr),*
    ) => {
        mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Till { total: u8, $($field)* }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub(super) enum Command { $($variant { $($parameter: $type),* }),* }

            impl StateMachine for Till {
                const ENCODING: Encoding = Encoding::$encoding;
                const MAY_LOSE: &[&str] = &[$($may_lose)?];
                type Command = Command;
                type Response = ();
                type Query = ();
                type Answer = ();

                fn apply(&mut self, command: Command) {
                    let sum = match command { $(Command::$variant { $($parameter),* } => $sum),* };
                    self.total = self.total.wrapping_add(sum);
                }

                fn query(&self, (): ()) {}
            }
        }
    };
}

till!(original, MessagePack, {}, Pay { price: u8 } => price);
till!(noted, MessagePack, { #[serde(default)] note: String }, Pay { price: u8 } => price);
till!(retyped, MessagePack, { #[serde(default)] note: u8 }, Pay { price: u8 } => price);
till!(tipped, MessagePack, {}, Pay { price: u8 } => price, Tip { sum: u8 } => sum);
till!(split, MessagePack, {}, Pay { price: u8 } => price, Tip { sum: u8, ways: u8 } => sum | ways);
till!(untipped, MessagePack + "Command::Tip", {}, Pay { price: u8 } => price);
till!(required, MessagePack + "Command::Tip", { note: String }, Pay { price: u8 } => price);

#[test]
fn removed_method_leaves_its_schema_in_force() {
    let folder = Folder::empty();
    assert_fails(folder.check::<tipped::Till>(&[]), &["in 0.txt. Commit"]);
    let first = folder.schemas().remove(0);

    assert_fails(folder.check::<original::Till>(&[]), &[r#"list "Command::Tip" in"#]);
    assert_fails(folder.check::<untipped::Till>(&[]), &["recorded the schema"]);
    folder.check::<untipped::Till>(&[]).unwrap();
    assert_fails(folder.check::<required::Till>(&[]), &["`Till.note`", &first]);
}

till!(unnoted, MessagePack + "Till.note", {}, Pay { price: u8 } => price);

#[test]
fn removed_field_fails_until_it_is_declared() {
    let folder = Folder::empty();
    assert_fails(folder.check::<noted::Till>(&[]), &["in 0.txt. Commit"]);

    assert_fails(folder.check::<original::Till>(&[]), &[r#"list "Till.note" in"#]);
    folder.accept_schema::<unnoted::Till>();
}

#[test]
fn unreadable_state_is_not_blamed_on_a_rule() {
    let folder = Folder::empty();
    assert_fails(folder.check::<original::Till>(&[]), &["in 0.txt. Commit"]);
    folder.delete(&folder.schemas()[0]);

    let advice = ["state no longer decodes", "`note`", "`#[serde(default)]`"];
    assert_fails(folder.check::<required::Till>(&[]), &advice);
}

#[test]
fn each_schema_of_a_release_is_recorded_and_checked() {
    let folder = Folder::empty();
    let recorded = ["recorded the schema in 0-schema-", "in 0.txt. Commit the files"];
    assert_fails(folder.check::<original::Till>(&[]), &recorded);
    let first = folder.schemas().remove(0);

    folder.accept_schema::<noted::Till>();
    let second = folder.schemas().into_iter().find(|name| *name != first).unwrap();

    // Only the second schema has the field, and no recorded command touches it.
    let advice = format!("delete {second}.");
    assert_fails(folder.check::<retyped::Till>(&[]), &["incompatible", "`Till.note`", &advice]);
    assert_eq!(folder.schemas().len(), 2);

    folder.write(&second, "<<<<<<< HEAD");
    assert_fails(folder.check::<noted::Till>(&[]), &[&second, "not a valid schema file"]);
}

#[test]
fn required_parameter_of_a_later_method_fails() {
    let folder = Folder::empty();
    assert_fails(folder.check::<original::Till>(&[]), &["in 0.txt. Commit"]);
    assert_fails(folder.check::<tipped::Till>(&[]), &["in 0-Tip.txt. Commit"]);
    assert_fails(folder.check::<split::Till>(&[]), &["incompatible", "`Command::Tip.ways`"]);

    for schema in folder.schemas() {
        folder.delete(&schema);
    }
    assert_fails(folder.check::<split::Till>(&[]), &["call of `Tip` no longer decodes", "ways"]);
}

#[test]
fn tighter_validation_fails_in_both_encodings() {
    let folders = [Folder::empty(), Folder::empty()];
    assert_fails(folders[0].check::<validated::Till>(&[]), &["in 0.txt. Commit"]);
    assert_fails(folders[1].check::<validated_bincode::Till>(&[]), &["in 0.txt. Commit"]);

    IS_STRICT.store(true, Relaxed);
    let named = ["call of `Pay` no longer decodes", "too high"];
    assert_fails(folders[0].check::<validated::Till>(&[]), &named);
    assert_fails(folders[1].check::<validated_bincode::Till>(&[]), &["no longer decodes"]);
}

static IS_STRICT: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "u8")]
struct Percent(u8);

impl TryFrom<u8> for Percent {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        let max = if IS_STRICT.load(Relaxed) { 50 } else { 100 };
        if number <= max { Ok(Self(number)) } else { Err("too high") }
    }
}

till!(validated, MessagePack, {}, Pay { share: Percent } => share.0);
till!(validated_bincode, Bincode, {}, Pay { share: Percent } => share.0);

#[test]
fn mostly_skipped_file_gets_an_additional_one() {
    let folder = Folder::empty();
    assert_fails(folder.check::<tipped::Till>(&[]), &["in 0.txt. Commit"]);
    let recorded = folder.read("0.txt");

    assert_fails(folder.check::<original::Till>(&[]), &["incompatible", "`Command::Tip`"]);
    folder.delete(&folder.schemas()[0]);
    assert_fails(folder.check::<original::Till>(&[]), &["in 0-all.txt. Commit"]);
    folder.check::<original::Till>(&[]).unwrap();
    assert_eq!(folder.read("0.txt"), recorded);
}
