//! Finds a new state field whose serde default differs from its value in the `Default` state.
//!
//! A node with an older snapshot would get the former, and a node that replays its whole log the
//! latter. The check saves the `Default` state, hides the field, and loads the result.

use crate::{
    encoding::payload::{self, Encoding},
    machine::erased::MachineVtable,
    schema::Schema,
};

/// Returns why `machine` must not replace a version whose state had the schema `previous`.
pub(super) fn rejection_reason(machine: MachineVtable, previous: &Schema) -> Option<String> {
    let initial = (machine.create)();
    let mut saved = payload::with_msgpack_prefix(&[]);
    initial.save(Encoding::MessagePack, &mut saved).ok()?;
    let hash_of = |saved: &[u8]| {
        let mut input = payload::strip_msgpack_prefix(saved)?;
        initial.read(Encoding::MessagePack, &mut input).ok()?.digest().ok()
    };
    let expected = hash_of(&saved)?;

    for field in previous.check_value(&saved).ignored_fields {
        // A renamed field gets its value from the old name.
        if initial.app_schema().state.is_aliased(&field.path) {
            continue;
        }
        let mut without_field = saved.clone();
        field.mask_in(&mut without_field);
        if hash_of(&without_field).is_some_and(|hash| hash != expected) {
            return Some(format!(
                "the new field `{}` has two defaults: a node that loads a snapshot gets serde's, \
                 and a node that replays its log gets the one in the state's `Default`. The \
                 members would diverge. Make `Default` and `#[serde(default = \"...\")]` give the \
                 field the same value; see docs/upgrades.md#add-a-field",
                field.path
            ));
        }
    }
    None
}
