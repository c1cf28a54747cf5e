//! Finds the members that keep a new application version from becoming active, in both modes.
//!
//! The cluster serves normally meanwhile, so this finding ranks below all others.

use super::{
    finding::Finding,
    view::{finding, format_nodes},
};
use crate::status::{cause::Cause, eventual::EventualStatus, report::Report};

/// An upgrade counts as stalled once no member has been restarted for this long. Until then, a
/// deployment script that waits for a healthy cluster must be able to continue.
const STALLED_AFTER_MS: u64 = 60_000;

/// What one member reports about the application's versions.
struct MemberVersion {
    id: u64,
    running: u32,
    active: u32,
    up_ms: u64,
}

pub(super) fn from_reports(reports: &[Report]) -> Option<Finding> {
    let members = reports.iter().map(|Report { status, up_ms, .. }| MemberVersion {
        id: status.id,
        running: status.running_release.unwrap_or(status.release),
        active: status.release,
        up_ms: *up_ms,
    });
    diagnose(&Vec::from_iter(members))
}

pub(super) fn from_eventual(statuses: &[EventualStatus]) -> Option<Finding> {
    let members = statuses.iter().map(|status| MemberVersion {
        id: status.id,
        running: status.running_release.unwrap_or(status.release),
        active: status.release,
        up_ms: status.up_ms,
    });
    diagnose(&Vec::from_iter(members))
}

fn diagnose(members: &[MemberVersion]) -> Option<Finding> {
    let newest = members.iter().map(|member| member.running).max()?;
    let active = members.iter().map(|member| member.active).max()?;
    let (upgraded, stragglers): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| member.running == newest);
    let is_in_progress = upgraded.iter().any(|member| member.up_ms < STALLED_AFTER_MS);
    if active >= newest || stragglers.is_empty() || is_in_progress {
        return None;
    }

    let evidence = members
        .iter()
        .map(|MemberVersion { id, running, .. }| format!("node {id} runs version {running}"));
    let stragglers = format_nodes(&Vec::from_iter(stragglers.iter().map(|member| member.id)));
    Some(finding(
        Cause::ReleasesDiffer,
        format!(
            "The upgrade to application version {newest} is waiting for {stragglers}, so version \
             {active} is still active."
        ),
        evidence.collect(),
        &format!("Restart {stragglers} with version {newest}, or roll the other members back."),
    ))
}
