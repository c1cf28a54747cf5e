//! Tests which builds may continue from a state.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::*;
use crate::schema::Schema;

#[derive(Serialize, Deserialize)]
#[serde(rename = "Shop")]
struct Plain {
    revenue: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "Shop")]
struct Tipped {
    revenue: u64,
    #[serde(default)]
    tips: u64,
}

const TIPS: &str = "Shop.tips";

fn build<S: DeserializeOwned, Command: DeserializeOwned>(
    release: u32,
    may_lose: &[&str],
) -> AppSchema {
    AppSchema::new(
        release,
        may_lose,
        [Schema::of::<Command>(), Schema::default(), Schema::of::<S>()],
    )
}

fn plain() -> AppSchema {
    build::<Plain, ()>(0, &[])
}

fn tipped() -> AppSchema {
    build::<Tipped, u8>(0, &[])
}

fn losing() -> AppSchema {
    build::<Plain, ()>(0, &[TIPS])
}

/// The history of a node that has run each of `builds`.
fn history(builds: &[AppSchema]) -> SchemaHistory {
    let mut history = SchemaHistory::default();
    for build in builds {
        history.record_start(build);
    }
    history
}

/// The trailer of a state that the last of `builds` saves.
fn saved_by(builds: &[AppSchema]) -> WriterSchema {
    let writer = builds.last().unwrap();
    writer.writer_schema(&[], Some(history(builds).lineage_of(writer)))
}

/// Returns whether a new node on `reader` scans the state for tips, or why it refuses the state.
fn scans(reader: &AppSchema, writer: &WriterSchema) -> Result<bool, String> {
    let at_risk = history(std::slice::from_ref(reader)).fields_at_risk(reader, writer)?;
    Ok(at_risk.contains(TIPS))
}

/// A history as `7095c113` leaves it.
fn inferred(last: &AppSchema, gone: &[&str], replaced: &[AppSchema]) -> SchemaHistory {
    let mut history = history(std::slice::from_ref(last));
    history.fields = None;
    history.inferred.gone.extend(gone.iter().map(ToString::to_string));
    history.inferred.replaced.extend(replaced.iter().map(AppSchema::id));
    history
}

#[test]
fn only_a_young_field_is_judged_by_its_values() {
    let upgraded = saved_by(&[plain(), tipped()]);
    assert_eq!(scans(&plain(), &upgraded), Ok(true));

    assert!(scans(&plain(), &saved_by(&[tipped()])).is_err(), "the field was always there");
    assert!(scans(&build::<Plain, ()>(1, &[]), &upgraded).is_err(), "a guard may be active");
    assert!(scans(&build::<Plain, u8>(0, &[]), &upgraded).is_err(), "the new command decodes");
}

#[test]
fn upgrade_after_a_rollback_judges_the_snapshot_by_its_values() {
    let snapshot = saved_by(&[plain(), tipped()]);
    let next = build::<Plain, u8>(1, &[]);

    let upgraded = history(&[plain(), tipped(), plain(), next.clone()]);
    assert!(upgraded.fields_at_risk(&next, &snapshot).unwrap().contains(TIPS));

    let mut returned = history(&[plain(), tipped(), plain(), tipped()]);
    assert!(returned.record_start(&next).rejection_reason(&next, None).is_some());
}

#[test]
fn only_the_entry_of_the_reader_declares_a_loss() {
    assert_eq!(scans(&losing(), &saved_by(&[tipped()])), Ok(false));
    assert!(scans(&plain(), &saved_by(&[build::<Tipped, u8>(0, &[TIPS])])).is_err());
}

#[test]
fn discarded_field_does_not_return() {
    for builds in [&[tipped(), losing()][..], &[tipped(), losing(), plain()]] {
        for reader in [tipped(), build::<Tipped, u8>(0, &[TIPS])] {
            assert!(scans(&reader, &saved_by(builds)).unwrap_err().contains("has removed it"));
        }
    }
    assert_eq!(scans(&tipped(), &saved_by(&[plain(), tipped(), plain()])), Ok(false), "unused");
}

#[test]
fn abandoned_removal_does_not_make_a_field_young() {
    assert!(scans(&plain(), &saved_by(&[tipped(), losing(), tipped()])).is_err());
}

#[test]
fn inferred_removal_counts_as_declared_until_the_field_returns() {
    let mut history = inferred(&plain(), &[TIPS], &[tipped()]);
    history.record_start(&plain());
    assert_eq!(
        history.fields_at_risk(&plain(), &saved_by(&[tipped()])),
        Ok(DroppedFields::default())
    );
    assert_eq!(Vec::from_iter(history.undeclared_removals(&plain())), [TIPS]);
    assert!(history.undeclared_removals(&losing()).is_empty());

    history.record_start(&tipped());
    assert!(history.may_lose(&plain()).is_empty());
}

#[test]
fn inferred_removal_of_a_live_field_does_not_count() {
    let mut history = inferred(&tipped(), &[TIPS], &[]);
    let comparison = history.record_start(&plain());
    assert!(comparison.rejection_reason(&plain(), None).unwrap().contains(TIPS));
}

#[test]
fn build_that_an_earlier_release_has_replaced_is_judged_by_the_values() {
    let refusal = |reader: AppSchema| {
        inferred(&tipped(), &[], &[plain()]).record_start(&reader).rejection_reason(&reader, None)
    };
    assert_eq!(refusal(plain()), None);
    assert!(refusal(build::<Plain, ()>(1, &[])).is_some());
}
