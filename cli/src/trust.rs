//! Describes what each member presents and trusts, so that an operator can follow a rotation.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use sixbells::{Why, why::TlsStatus};

use crate::render::one_line;

/// Returns a paragraph with a line for each group of members whose settings are equal. It is empty
/// if no member reports TLS.
pub(crate) fn describe(why: &Why) -> String {
    let strong = why.reports.iter().map(|report| (report.status.id, report.tls.as_ref()));
    let eventual = why.replicas.iter().map(|replica| (replica.id, replica.tls.as_ref()));
    let silent = why.silent.keys().map(|node| (*node, None));
    let members: BTreeMap<u64, _> = strong.chain(eventual).chain(silent).collect();
    if members.values().flatten().all(|tls| tls.trusts.is_empty()) {
        return String::new();
    }

    let mut groups = BTreeMap::<String, Vec<String>>::new();
    for (node, tls) in &members {
        groups.entry(tls.map_or("unknown".into(), settings)).or_default().push(node.to_string());
    }

    let mut out = "\n".to_owned();
    for (settings, nodes) in groups {
        let nodes = match &nodes[..] {
            _ if nodes.len() == members.len() => "all members".to_owned(),
            [node] => format!("node {node}"),
            nodes => format!("nodes {}", nodes.join(", ")),
        };
        // Writing to a `String` cannot fail.
        let _ = writeln!(out, "TLS on {nodes}: {}.", one_line(&settings));
    }
    out
}

fn settings(tls: &TlsStatus) -> String {
    let list = |items: &BTreeSet<String>| Vec::from_iter(items.iter().cloned()).join(", ");
    if tls.trusts.is_empty() {
        return "off".into();
    }

    let presents = tls.presents.as_deref().unwrap_or("an untrusted certificate");
    let mut text = format!("presents {presents}; trusts {}", list(&tls.trusts));
    if !tls.refuses.is_empty() {
        text += &format!("; refuses {}", list(&tls.refuses));
    }
    text
}
