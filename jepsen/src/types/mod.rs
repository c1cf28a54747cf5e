//! Schema compatibility checks between versions of your application.
//!
//! [`Test::check_rules`](crate::sim::Test::check_rules) includes this check, and names the files
//! for you. To check only the types, keep a schema file for each application version in your
//! repository, and compare it with the current types in a test:
//!
//! ```no_run
//! # use serde::{Deserialize, Serialize};
//! # #[derive(Clone, Default, Serialize, Deserialize)]
//! # struct Shop(u64);
//! # impl sixbells::StateMachine for Shop {
//! #     type Command = u64;
//! #     type Response = u64;
//! #     type Query = ();
//! #     type Answer = u64;
//! #     fn apply(&mut self, n: u64) -> u64 { self.0 += n; self.0 }
//! #     fn query(&self, (): ()) -> u64 { self.0 }
//! # }
//! sixbells_jepsen::types::check::<Shop>("types/4.json");
//! ```
//!
//! If the file does not exist, [`check`] creates it and fails once. Commit the file with the
//! version that it describes. From then on, the test fails with an explanation if the current types
//! would break an upgrade from that version. It also prints the changes that only work once all
//! members are upgraded. A field that is removed, or gains `#[serde(skip)]`, fails the test until
//! `StateMachine::MAY_LOSE` names it.
//!
//! The check compares schemas as a node does at startup, but tries harder to find required fields.
//!
//! # Limitations
//!
//! The check cannot detect that the meaning of a field has changed. It also cannot inspect types
//! that use `#[serde(untagged)]`, `#[serde(flatten)]` or a custom `Deserialize` implementation, and
//! sees only the variant names of a `#[serde(tag = "...")]` enum. It prints the types that it could
//! not compare.
//!
//! To see whether a field has a default, the check must invent a value for each required field
//! before it. If it cannot, as with a string in your own format, it fails for a new field. Declare
//! that field first, so that the check can confirm its default.

pub(crate) mod history;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs, io,
    path::Path,
};

use serde::{Deserialize, Serialize};
use sixbells::{
    Encoding, StateMachine,
    schema::{Difference, Incompatibility, Schema, Type},
};

use crate::golden;

/// The contents of a schema file: the schemas of one application version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct SchemaFile<T = Schema> {
    release: u32,
    /// The name under which the state is stored on disk.
    #[serde(default)]
    data_name: String,
    command: T,
    response: T,
    query: T,
    answer: T,
    state: T,
}

impl SchemaFile {
    fn for_machine<S: StateMachine>() -> Self {
        Self {
            release: S::RELEASE,
            data_name: S::data_name().to_owned(),
            command: Schema::thorough::<S::Command>(),
            response: Schema::thorough::<S::Response>(),
            query: Schema::thorough::<S::Query>(),
            answer: Schema::thorough::<S::Answer>(),
            state: Schema::thorough::<S>(),
        }
    }

    fn to_text(&self) -> String {
        serde_json::to_string_pretty(self).expect("a schema is plain data") + "\n"
    }

    /// Parses a schema file. Also accepts the format of build `30cfe30` and earlier, in which all
    /// five schemas share one type table.
    fn parse(text: &str) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct LegacyTypeTable {
            types: Option<BTreeMap<String, Type>>,
        }
        let Some(types) = serde_json::from_str::<LegacyTypeTable>(text)?.types else {
            return serde_json::from_str(text);
        };
        let SchemaFile { release, data_name, command, response, query, answer, state } =
            serde_json::from_str(text)?;
        let [command, response, query, answer, state] = [command, response, query, answer, state]
            .map(|root| Schema::coarse(root, types.clone()));
        Ok(Self { release, data_name, command, response, query, answer, state })
    }
}

/// Asserts that the application version described by `file` can be upgraded to the current types of
/// `S`. See the [module documentation](self).
///
/// # Panics
///
/// Panics if the schemas are incompatible or `file` cannot be read. If `file` does not exist,
/// creates it and then panics, as a reminder to commit it. While the environment variable `CI` is
/// set, it creates the file only inside a directory from `tempfile::tempdir`, so that a retry of the
/// test fails too.
#[doc(alias = "schema evolution")]
#[expect(clippy::print_stdout, reason = "the test harness captures only this macro")]
pub fn check<S: StateMachine>(file: impl AsRef<Path>) {
    let file = file.as_ref();
    let current = SchemaFile::for_machine::<S>();
    let text = match fs::read_to_string(file) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            golden::create(file, &current.to_text()).unwrap_or_else(|message| panic!("{message}"));
            panic!(
                "created {} with the current schema (application version {}). Commit the file, \
                 then run the test again",
                file.display(),
                current.release
            );
        }
        Err(e) => panic!("cannot read {}: {e}", file.display()),
    };
    let previous = SchemaFile::parse(&text)
        .unwrap_or_else(|e| panic!("{} is not a valid schema file: {e}", file.display()));

    let (errors, notes) = compare::<S>(&previous);
    println!("{notes}");
    assert!(
        errors.is_empty(),
        "the current schema is incompatible with application version {}:\n{errors}",
        previous.release
    );
}

/// Describes the difference if it makes some values fail to decode.
fn decode_failure(difference: &Difference) -> Option<String> {
    let Incompatibility::Unreadable(reason) = &difference.harm else { return None };
    Some(format!("{}: {reason}", difference.subject()))
}

/// Returns the incompatibilities that would break the upgrade, and the notes about it.
fn compare<S: StateMachine>(previous: &SchemaFile) -> (String, String) {
    let current = SchemaFile::for_machine::<S>();
    let old_version = previous.release;
    let may_lose = |path: &str| S::MAY_LOSE.contains(&path);

    let mut errors = Vec::new();
    if current.release < old_version {
        errors.push(format!(
            "a node would not start: `RELEASE` decreased from {old_version} to {}",
            current.release
        ));
    }
    if !previous.data_name.is_empty() && previous.data_name != current.data_name {
        let old_value = &previous.data_name;
        let new_value = &current.data_name;
        errors.push(format!(
            "a node would reject its data directory: the state was stored as `{old_value}`, but is now \
             named `{new_value}`. Return \"{old_value}\" from `StateMachine::data_name`"
        ));
    }

    for (what, old_value, new_value) in [
        ("command", &previous.command, &current.command),
        ("query", &previous.query, &current.query),
        ("state", &previous.state, &current.state),
    ] {
        let removed_variants = added_variants(new_value, old_value);
        for difference in new_value.differences(old_value) {
            let place = &difference.place;
            let is_removed_method = what != "state"
                && decode_failure(&difference).is_some()
                && place.split_once("::").is_some_and(|(_, name)| removed_variants.contains(name));
            if is_removed_method && may_lose(place) {
                continue;
            } else if is_removed_method {
                // Deleting the file instead would also forget the old state, whose rows remain.
                errors.push(format!(
                    "to rename a method, keep its stored name, as in `#[serde(rename = \"OldName\")]`. \
                     To delete one, put it back, stop its callers, and take a snapshot on every \
                     node. Then delete the method, and list \"{place}\" in `StateMachine::MAY_LOSE`"
                ));
            }

            let refusal = difference.refusal(&may_lose).or_else(|| difference.refusal_of_keys());
            errors.extend(refusal.map(|why| match what {
                "query" => format!(
                    "queries from version {old_version} would be rejected or decoded incorrectly \
                     because of a change to {}. To accept that, list \"{place}\" in \
                     `StateMachine::MAY_LOSE`",
                    difference.subject()
                ),
                _ => format!("a node would not start: {why}"),
            }));

            errors.extend(decode_failure(&difference).map(|why| {
                format!(
                    "the current types cannot decode every {what} from version {old_version}: {why}"
                )
            }));

            if difference.harm == Incompatibility::Undecided {
                errors.push(format!(
                    "{} is new, and may lack a default. The check cannot tell, because it cannot \
                     invent a value for an earlier field. Give the new field `#[serde(default)]` and \
                     declare it first, or make it an `Option`",
                    difference.subject()
                ));
            }
        }
    }

    let lines = |lines: Vec<String>| {
        lines.iter().collect::<BTreeSet<_>>().iter().fold(String::new(), |mut text, line| {
            let _ = writeln!(text, "- {line}");
            text
        })
    };
    let mut notes = upgrade_notes(previous, &current);
    if S::ENCODING == Encoding::MessagePack {
        notes.extend(current.state.nested_null_note());
    }
    (lines(errors), lines(notes))
}

/// Lists the changes that work only once all members are upgraded, and the types that could not be
/// compared.
fn upgrade_notes(previous: &SchemaFile, current: &SchemaFile) -> Vec<String> {
    let old_version = previous.release;
    let mut notes = Vec::new();
    for (what, old_schema, new_schema) in [
        ("command", &previous.command, &current.command),
        ("query", &previous.query, &current.query),
    ] {
        for difference in old_schema.differences(new_schema) {
            let ignored = matches!(difference.harm, Incompatibility::Gone(_)).then(|| {
                format!(
                    "{} is unknown to the old version (the default value is still accepted)",
                    difference.subject()
                )
            });
            notes.extend(decode_failure(&difference).or(ignored).map(|why| {
                format!("a {what} will be rejected until all members are upgraded: {why}")
            }));
        }
    }

    for difference in previous.state.differences(&current.state) {
        // An old member ignores a new field for as long as it holds only its default.
        let is_changed = matches!(difference.harm, Incompatibility::Changed(_));
        let blocker =
            decode_failure(&difference).or_else(|| is_changed.then(|| difference.subject()));
        notes.extend(blocker.map(|why| {
            format!(
                "a member on version {old_version} cannot install a newer snapshot until it is upgraded: \
                 {why}"
            )
        }));
    }

    let new_commands = added_variants(&previous.command, &current.command);
    let new_queries = added_variants(&previous.query, &current.query);
    for (what, old_schema, new_schema, new_requests) in [
        ("response", &previous.response, &current.response, new_commands),
        ("answer", &previous.answer, &current.answer, new_queries),
    ] {
        let misread = |difference: &Difference| {
            decode_failure(difference)
                .or_else(|| difference.refusal(&|_| false).map(|_| difference.subject()))
        };

        // A reply variant that is added with a request of the same name belongs to a new method,
        // which an old client never calls.
        let new_methods = &added_variants(old_schema, new_schema) & &new_requests;
        let mut differences = old_schema.differences(new_schema);
        differences.retain(|difference| {
            !difference.place.split_once("::").is_some_and(|(_, name)| new_methods.contains(name))
        });
        let by_old_clients = Vec::from_iter(differences.iter().filter_map(misread));
        let by_new_clients =
            Vec::from_iter(new_schema.differences(old_schema).iter().filter_map(misread));
        if !by_old_clients.is_empty() && !by_new_clients.is_empty() {
            notes.push(format!(
                "no upgrade order lets clients decode every {what}, as the next notes show. Add a \
                 new method instead of changing a result"
            ));
        }
        for why in by_old_clients {
            notes.push(format!(
                "upgrade clients first, because version {old_version} cannot decode every new {what}: \
                 {why}"
            ));
        }
        for why in by_new_clients {
            notes.push(format!(
                "upgrade clients last, because the current version cannot decode every {what} \
                 from version {old_version}: {why}"
            ));
        }
    }

    for (what, schema) in
        [("command", &current.command), ("query", &current.query), ("state", &current.state)]
    {
        let opaque = schema
            .opaque_paths()
            .into_iter()
            .map(|path| if path.is_empty() { format!("the {what}") } else { format!("`{path}`") });
        notes.extend(
            opaque
                .map(|path| format!("not checked, because its schema cannot be detected: {path}")),
        );
    }
    notes
}

/// Returns the variants of a root enum that only `current` has.
fn added_variants<'a>(previous: &Schema, current: &'a Schema) -> BTreeSet<&'a str> {
    let is_added = |name: &&str| previous.variant_names().all(|known| known != *name);
    current.variant_names().filter(is_added).collect()
}

#[cfg(test)]
mod tests;
