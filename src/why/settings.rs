//! Diagnostic rules about settings that should be the same on all voters.

use super::{
    finding::Finding,
    view::{ClusterView, finding, format_nodes},
};
use crate::{status::cause::Cause, types::ids::NodeId};

/// Only the leader's `catch_panics` counts, and any voter can become the leader.
pub(super) fn catch_panics_differs(view: &ClusterView<'_>) -> Vec<Finding> {
    let [with, without] = [true, false].map(|setting| {
        let reports = view.reports.iter().filter(|report| report.catches_panics == Some(setting));
        let nodes = reports.map(|report| report.status.id);
        nodes.filter(|node| view.voters.contains(node)).collect::<Vec<NodeId>>()
    });
    if with.is_empty() || without.is_empty() {
        return Vec::new();
    }

    vec![finding(
        Cause::Settings,
        format!(
            "`catch_panics` is on for {}, but off for {}.",
            format_nodes(&with),
            format_nodes(&without)
        ),
        vec!["while a voter without it leads, a panic or an endless loop stops every node".into()],
        "Give all voters the same `catch_panics` (SIXBELLS_CATCH_PANICS), and restart them one at a \
         time.",
    )]
}
