//! Finds the members that have missed a step of a rotation or a revocation, in both modes.

use std::collections::BTreeMap;

use super::{
    finding::Finding,
    view::{finding, format_nodes},
};
use crate::{
    status::{cause::Cause, tls::TlsStatus},
    types::{ids::NodeId, text::format_list},
};

/// A step takes a while to reach every member.
const GRACE_MS: u64 = 60_000;

/// Reports the members that have trusted different secrets, CAs or deny lists for over a minute.
pub(super) fn diagnose<'a>(
    members: impl Iterator<Item = (NodeId, &'a Option<TlsStatus>)>,
) -> Option<Finding> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (node, tls) in members {
        let Some(tls) = tls.as_ref().filter(|tls| tls.is_on()) else { continue };
        groups.entry((&tls.trusts, &tls.refuses)).or_default().push((node, tls.unchanged_ms));
    }
    let is_settled = |group: &&Vec<_>| group.iter().any(|(_, unchanged)| *unchanged > GRACE_MS);
    if groups.values().filter(is_settled).count() < 2 {
        return None;
    }

    let mut names = Vec::new();
    let mut evidence = Vec::new();
    for ((trusts, refuses), group) in groups {
        let nodes = format_nodes(&Vec::from_iter(group.iter().map(|(node, _)| *node)));
        let refuses = if refuses.is_empty() { "no name".into() } else { format_list(refuses) };
        evidence.push(format!("{nodes}: trusted: {}; refused: {refuses}", format_list(trusts)));
        names.push(nodes);
    }
    Some(finding(
        Cause::Certificates,
        format!(
            "The members trust different secrets, CAs or deny lists: {}. A revoked credential may \
             still work.",
            names.join(" versus ")
        ),
        evidence,
        "Bring every member to the same step of the rotation, and give all of them the same \
         `Tls::refuse` calls. `sixbells status` shows what each one presents and trusts.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tls(trusts: &[&str], refuses: &[&str], unchanged_secs: u64) -> TlsStatus {
        TlsStatus {
            trusts: trusts.iter().map(ToString::to_string).collect(),
            refuses: refuses.iter().map(ToString::to_string).collect(),
            unchanged_ms: unchanged_secs * 1_000,
            ..TlsStatus::default()
        }
    }

    fn evidence(members: &[Option<TlsStatus>]) -> Vec<String> {
        diagnose((1..).zip(members)).map(|finding| finding.evidence).unwrap_or_default()
    }

    #[test]
    fn member_that_missed_a_step_is_named_after_a_minute() {
        let after = |seconds| {
            let done = Some(tls(&["new"], &[], seconds));
            evidence(&[done.clone(), done, Some(tls(&["new", "old"], &[], 900))])
        };
        assert_eq!(after(59), [""; 0]);
        assert_eq!(
            after(61),
            [
                "nodes 1 and 2: trusted: new; refused: no name",
                "node 3: trusted: new and old; refused: no name"
            ]
        );
    }

    #[test]
    fn misspelled_deny_list_differs() {
        let members = ["node-3.bank", "node3.bank"].map(|name| Some(tls(&["ca"], &[name], 61)));
        assert_eq!(evidence(&members).len(), 2);
    }

    #[test]
    fn older_build_or_member_without_tls_does_not_differ() {
        let off = TlsStatus { unchanged_ms: u64::MAX, ..TlsStatus::off() };
        assert_eq!(evidence(&[Some(tls(&["new"], &[], 900)), None, Some(off)]), [""; 0]);
    }
}
