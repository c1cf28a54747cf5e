//! Deploys builds that would lose acknowledged values, and that declare no loss.
//!
//! Each must be refused, with or without a snapshot and in both modes. The build that wrote the
//! values must then serve them again.

use serde_json::{Value, json};
use sixbells::Mode;

use super::{
    changes::{Write, Writes, add, one, pay, put_extra},
    members::{Build, Members, build},
};
use crate::support::{IDS, MODES, sleep_secs};

struct Mistake {
    /// The builds that the cluster has run. The last one sends `writes`.
    history: &'static [Build],
    writes: Writes,
    wrong: Build,
    /// The field or the change that the refusal names if there is a snapshot.
    cause: &'static str,
}

const ADDED_METHOD: &[Build] = &[build!(base), build!(with_method)];

const REVERT_WITH_A_QUERY: Mistake =
    Mistake { history: ADDED_METHOD, writes: add, wrong: build!(with_query), cause: "Shop.extra" };

const FIELD_THAT_THE_LOG_IMPLIES: Mistake = Mistake {
    history: &[build!(counting)],
    writes: pay,
    wrong: build!(base),
    cause: "Shop.payments",
};

const LIST_READ_AS_A_SET: Mistake = Mistake {
    history: &[build!(keeping_sets), build!(keeping_lists)],
    writes: |id| keep(id, &json!([9, 9, 1])),
    wrong: build!(keeping_sets),
    cause: "reading a list as a set",
};

const SKIPPED_FIELD: Mistake = Mistake { wrong: build!(skipping_extra), ..REVERT_WITH_A_QUERY };

const MISTAKES: [(&str, Mistake); 14] = [
    ("revert with a query", REVERT_WITH_A_QUERY),
    ("revert with a method", Mistake { wrong: build!(with_refund), ..REVERT_WITH_A_QUERY }),
    ("revert with a release", Mistake { wrong: build!(base_in_release_2), ..REVERT_WITH_A_QUERY }),
    ("build that never ran", Mistake { history: &[build!(with_method)], ..REVERT_WITH_A_QUERY }),
    ("rename", Mistake { wrong: build!(old_name), ..REVERT_WITH_A_QUERY }),
    ("skipped field", SKIPPED_FIELD),
    ("field that the log implies", FIELD_THAT_THE_LOG_IMPLIES),
    (
        "rename after an entry for a change of type",
        Mistake {
            history: &[build!(with_list), build!(list_made_a_set)],
            wrong: build!(old_name),
            ..REVERT_WITH_A_QUERY
        },
    ),
    (
        "moved number",
        Mistake {
            history: &[build!(fee_outside)],
            writes: add,
            wrong: build!(fee_in_terms),
            cause: "Shop.fee",
        },
    ),
    (
        "zero that is not the default",
        Mistake {
            history: &[build!(old_jobs), build!(new_jobs)],
            writes: add,
            wrong: build!(old_jobs),
            cause: "Job.retries",
        },
    ),
    (
        "field of a row",
        Mistake {
            history: &[build!(wide_map)],
            writes: put_extra,
            wrong: build!(narrow_map),
            cause: "Row.extra",
        },
    ),
    ("list read as a set", LIST_READ_AS_A_SET),
    (
        "narrower float",
        Mistake {
            history: &[build!(keeping_f32), build!(keeping_f64)],
            writes: |id| keep(id, &json!(16_777_217.25)),
            wrong: build!(keeping_f32),
            cause: "not every `f64` fits",
        },
    ),
    (
        "variant read as the catch-all",
        Mistake {
            history: &[build!(keeping_old_tiers), build!(keeping_new_tiers)],
            writes: |id| keep(id, &json!("Gold")),
            wrong: build!(keeping_old_tiers),
            cause: "Tier::Gold",
        },
    ),
];

fn keep(id: u32, value: &Value) -> Vec<Write> {
    one(json!({"Keep": {"id": id, "value": value}}), format!("kept {value}"))
}

async fn assert_refused(mistake: &Mistake, mode: Mode, has_snapshot: bool) {
    let mut members = Members::new(mode);
    if has_snapshot {
        members.eager_snapshots = &IDS;
    }
    for build in mistake.history {
        assert!(members.deploy(&IDS, *build).await, "{:?}", members.refusals);
        members.send(1, pay).await.unwrap();
    }
    sleep_secs(5).await; // The members exchange their schemas.
    members.send(1, mistake.writes).await.unwrap();
    sleep_secs(3).await;
    members.snapshot(members.eager_snapshots).await;

    assert!(!members.deploy(&[3], mistake.wrong).await, "the wrong build serves");
    members.stop(3).await;
    assert!(!has_snapshot || members.has_refusal(mistake.cause), "{:?}", members.refusals);

    let right = *mistake.history.last().unwrap();
    assert!(members.deploy(&[3], right).await, "{:?}", members.refusals);
    for id in IDS {
        assert!(members.facts(id).await.unwrap().is_superset(&members.acknowledged), "node {id}");
    }
    members.assert_equal_builds_agree("at the end").await;
    members.wipe_all().await;
}

#[tokio::test(start_paused = true)]
async fn revert_that_ships_with_a_query_is_refused() {
    assert_refused(&REVERT_WITH_A_QUERY, Mode::Strong, true).await;
}

#[tokio::test(start_paused = true)]
async fn loss_is_refused_before_the_first_snapshot() {
    for mistake in [FIELD_THAT_THE_LOG_IMPLIES, LIST_READ_AS_A_SET, SKIPPED_FIELD] {
        assert_refused(&mistake, Mode::Strong, false).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn every_mistake_is_refused() {
    for (name, mistake) in &MISTAKES {
        for mode in MODES {
            for has_snapshot in [false, true] {
                println!("{name}, in {mode:?} mode, with a snapshot: {has_snapshot}");
                assert_refused(mistake, mode, has_snapshot).await;
            }
        }
    }
}
