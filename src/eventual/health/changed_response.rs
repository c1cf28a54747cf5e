//! Reports a final response that the replay at startup did not reproduce.
//!
//! The node starts anyway, because refusing would lock a program out of its own data.

use crate::{
    eventual::protocol::ProtocolState,
    machine::erased::MachineVtable,
    runtime::Runtime,
    why::warnings::{WarningKind, Warnings},
};

/// Raises a lasting warning if a response has changed, so that a rolling deployment shows it after
/// the first node. Only logs the change if there may be a cause other than a changed `apply`.
pub(super) fn report<R: Runtime>(
    protocol: &ProtocolState,
    machine: MachineVtable,
    warnings: &Warnings<R>,
) {
    let Some((author, sequence)) = protocol.changed_response() else { return };
    let applier = &protocol.tentative().current().applier;
    if applier.clone_check().is_shared() {
        tracing::warn!(
            "replaying the log changed a final response. The likely cause is that clones of the \
             state share mutable data; see docs/runbook.md#shared-state"
        );
        return;
    }

    let change = format!(
        "replaying operation {sequence} of {author} changed a response that is already final"
    );
    let remedy = format!(
        "If `apply` has changed, gate the new behaviour on `at.release()`, and raise `RELEASE` \
         above {}; see docs/runbook.md#changed-response",
        applier.effective_app_version()
    );
    if (machine.response_schema)().may_be_unordered() {
        tracing::warn!(
            node = author.node,
            "{change}. If the response contains a `HashMap` or `HashSet`, use an ordered \
             collection instead. {remedy}"
        );
    } else {
        let text = format!(
            "{change}, so this node's final state may have changed too. Stop the deployment. {remedy}"
        );
        warnings.raise(WarningKind::ChangedResponse, text);
    }
}
