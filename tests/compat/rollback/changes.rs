//! The rows of the matrix: one change for each row of "Schema evolution" in the manual.

use serde_json::{Value, json};

use super::{
    Cell,
    members::{Build, build},
    outcomes,
};

/// A command, and the fact that its acknowledgement promises.
pub(super) struct Write {
    pub(super) command: Value,
    pub(super) fact: Option<String>,
}

/// Returns the writes for a fresh ID.
pub(super) type Writes = fn(u32) -> Vec<Write>;

#[derive(Clone, Copy)]
pub(super) struct Change {
    pub(super) name: &'static str,
    /// A build that the cluster has run before the old one.
    pub(super) oldest: Option<Build>,
    pub(super) old: Build,
    /// The first of two deployments, if the change needs two.
    pub(super) between: Option<Build>,
    pub(super) new: Build,
    /// Replaces `new` in eventual mode.
    pub(super) new_in_eventual_mode: Option<Build>,
    /// The old build, with the `MAY_LOSE` that a refusal advises.
    pub(super) declaring_loss: Option<Build>,
    /// Whether the old build serves in a cell. Otherwise, it must be refused.
    pub(super) old_build_serves: fn(Cell) -> bool,
    /// Sent once, before the upgrade, with a method that the new build removes.
    pub(super) removed_writes: Option<Writes>,
    /// Sent through both builds.
    pub(super) common_writes: Writes,
    /// Sent only through the new build.
    pub(super) new_writes: Writes,
    /// Whether the old build cannot decode the values in `new_writes`.
    pub(super) has_new_values: bool,
    /// Whether the new `RELEASE` is activated before the rollback.
    pub(super) awaits_activation: bool,
    /// Whether the members need real disks, without which a table's rows stay in memory.
    pub(super) has_table: bool,
    /// Whether the new build is faulty, so that a canary may refuse it.
    pub(super) is_mistake: bool,
}

const UNCHANGED: Change = Change {
    name: "",
    oldest: None,
    old: build!(base),
    between: None,
    new: build!(base),
    new_in_eventual_mode: None,
    declaring_loss: None,
    old_build_serves: outcomes::until_used,
    removed_writes: None,
    common_writes: |_| Vec::new(),
    new_writes: |_| Vec::new(),
    has_new_values: false,
    awaits_activation: false,
    has_table: false,
    is_mistake: false,
};

pub(super) const CHANGES: [Change; 17] = [
    Change { name: "add-field", new: build!(with_field), awaits_activation: true, ..UNCHANGED },
    Change {
        name: "add-parameter",
        new: build!(with_parameter),
        declaring_loss: Some(build!(base_losing_extra)),
        new_writes: pay_extra,
        ..UNCHANGED
    },
    Change {
        name: "add-method",
        new: build!(with_method),
        new_in_eventual_mode: Some(build!(with_method_since)),
        declaring_loss: Some(build!(base_losing_extra)),
        new_writes: add,
        ..UNCHANGED
    },
    Change {
        name: "add-table",
        new: build!(with_table),
        new_writes: add,
        has_table: true,
        ..UNCHANGED
    },
    Change {
        name: "add-variant",
        old: build!(one_kind),
        new: build!(two_kinds),
        common_writes: |id| mark(id, "Plain"),
        new_writes: |id| mark(id, "Gold"),
        has_new_values: true,
        ..UNCHANGED
    },
    Change {
        name: "add-field-to-table-row",
        old: build!(narrow_table),
        new: build!(wide_table),
        common_writes: put_and_visit,
        new_writes: put_extra,
        has_table: true,
        ..UNCHANGED
    },
    Change {
        name: "add-field-to-map-row",
        old: build!(narrow_map),
        new: build!(wide_map),
        common_writes: put_and_visit,
        new_writes: put_extra,
        ..UNCHANGED
    },
    Change {
        name: "remove-field",
        old_build_serves: outcomes::until_discarded,
        old: build!(counting),
        new: build!(base_losing_payments),
        ..UNCHANGED
    },
    Change {
        name: "remove-method",
        old_build_serves: outcomes::always,
        old: build!(with_tips),
        new: build!(without_tips),
        removed_writes: Some(|id| one(json!({"Tip": {"id": id}}), format!("pay {id}"))),
        ..UNCHANGED
    },
    Change {
        name: "rename-first-step",
        old_build_serves: outcomes::always,
        old: build!(old_name),
        new: build!(both_names),
        common_writes: add,
        ..UNCHANGED
    },
    Change {
        name: "rename-second-step",
        old_build_serves: outcomes::always,
        oldest: Some(build!(old_name)),
        old: build!(both_names),
        new: build!(new_name),
        common_writes: add,
        ..UNCHANGED
    },
    Change {
        name: "rename-both-steps",
        old: build!(old_name),
        between: Some(build!(both_names)),
        new: build!(new_name),
        common_writes: add,
        ..UNCHANGED
    },
    Change {
        name: "widen-integer",
        old: build!(small_sums),
        new: build!(large_sums),
        common_writes: |id| set(id, 7),
        new_writes: |id| set(id, 1 << 40),
        has_new_values: true,
        ..UNCHANGED
    },
    Change {
        name: "map-to-table",
        old_build_serves: outcomes::until_rows_are_on_disk,
        old: build!(small_sums),
        new: build!(table_of_sums),
        common_writes: |id| set(id, 7),
        has_table: true,
        ..UNCHANGED
    },
    Change {
        name: "guard-rule",
        old_build_serves: outcomes::until_activated,
        new: build!(with_guarded_rule),
        ..UNCHANGED
    },
    Change {
        name: "raise-release-with-table",
        old: build!(table_of_sums),
        new: build!(table_of_sums_in_release_1),
        common_writes: |id| set(id, 7),
        awaits_activation: true,
        has_table: true,
        ..UNCHANGED
    },
    Change { name: "forget-default", new: build!(without_default), is_mistake: true, ..UNCHANGED },
];

pub(super) fn one(command: Value, fact: String) -> Vec<Write> {
    vec![Write { command, fact: Some(fact) }]
}

pub(super) fn pay(id: u32) -> Vec<Write> {
    one(json!({"Pay": {"id": id}}), format!("pay {id}"))
}

pub(super) fn pay_extra(id: u32) -> Vec<Write> {
    one(json!({"Pay": {"id": id, "extra": id}}), format!("extra {id}"))
}

pub(super) fn add(id: u32) -> Vec<Write> {
    one(json!({"Add": {"id": id}}), format!("extra {id}"))
}

fn mark(id: u32, kind: &str) -> Vec<Write> {
    one(json!({"Mark": {"id": id, "kind": kind}}), format!("{kind} {id}"))
}

fn set(id: u32, sum: u64) -> Vec<Write> {
    one(json!({"Set": {"id": id, "sum": sum}}), format!("sum {id}={sum}"))
}

fn put_and_visit(id: u32) -> Vec<Write> {
    let mut writes = one(json!({"Put": {"id": id}}), format!("row {id}"));
    writes.push(Write { command: json!({"Visit": {}}), fact: None });
    writes
}

pub(super) fn put_extra(id: u32) -> Vec<Write> {
    one(json!({"Put": {"id": id, "extra": id}}), format!("extra {id}"))
}
