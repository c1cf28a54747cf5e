//! The list that all replicas share, and the node IDs that it implies.
//!
//! A replica's *position* in the list, counted from 1, is its first node ID. Each new disk adds
//! [`ID_STEP`], so two replicas never compete for an ID.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::address;
use crate::types::ids::NodeId;

/// The difference between the successive node IDs of one position.
pub(crate) const ID_STEP: u64 = 100;

pub(crate) const DEFAULT_HEAL_INTERVAL: Duration = Duration::from_hours(24);

/// The remedy for a replica with unusable data. It is safe only while the other replicas are a
/// healthy majority.
pub(crate) const HEAL_ADVICE: &str = "move its data directory aside, and restart it";

/// Returns the position that `node` was assigned to, unless an operator has chosen that ID.
pub(crate) fn position_of(node: NodeId) -> u64 {
    node % ID_STEP
}

/// The settings of one replica.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaSettings {
    /// The addresses of all replicas.
    pub(crate) list: Vec<String>,
    pub(crate) position: u64,
    /// The entry at `position`.
    pub(crate) addr: String,
    pub(crate) heal_interval: Duration,
}

impl ReplicaSettings {
    /// The list as the founders of a cluster.
    pub(crate) fn peers(&self) -> BTreeMap<NodeId, String> {
        (1..).zip(self.list.iter().cloned()).collect()
    }

    /// Checks that the data directory of `node` belongs to this replica. `recorded_addr` is the
    /// node's address in its own log.
    ///
    /// On another replica's volume, this process would pass for that member, and could elect a
    /// leader that is missing acknowledged writes.
    pub(crate) fn check_owner(&self, node: NodeId, recorded_addr: Option<&str>) -> Result<(), u64> {
        let owner = match recorded_addr {
            // An address outside the list is a former address of this replica.
            Some(addr) => position_in(&self.list, addr).unwrap_or(self.position),
            None => position_of(node),
        };
        if owner == self.position { Ok(()) } else { Err(owner) }
    }
}

pub(crate) fn position_in(list: &[String], addr: &str) -> Option<u64> {
    let mut entries = (1..).zip(list);
    entries.find(|(_, entry)| address::are_equivalent(entry, addr)).map(|(position, _)| position)
}

/// Rejects a list of normalized addresses with which no cluster could form.
pub(crate) fn check_list(list: &[String]) -> Result<(), String> {
    if !(1..ID_STEP).contains(&(list.len() as u64)) {
        return Err(format!("the list has {} entries, but needs 1 to {}", list.len(), ID_STEP - 1));
    }
    for (position, addr) in (1..).zip(list) {
        if position_in(list, addr) != Some(position) {
            return Err(format!("{addr} is listed twice"));
        }
        if address::is_wildcard(addr) || address::port(addr) == Some(0) {
            return Err(format!("the other replicas cannot connect to {addr}"));
        }
    }
    Ok(())
}

/// Returns the only entry that names the machine `host_name`. Either name may be fully qualified.
pub(crate) fn entry_of_host<'a>(list: &'a [String], host_name: &str) -> Option<&'a String> {
    let labels = |name: &str| -> Vec<String> {
        name.trim_end_matches('.').split('.').map(str::to_ascii_lowercase).collect()
    };
    let own_labels = labels(host_name);
    let mut matches = list.iter().filter(|entry| {
        let host = entry.rsplit_once(':').map_or(entry.as_str(), |(host, _)| host);
        entry.parse::<SocketAddr>().is_err()
            && labels(host).iter().zip(&own_labels).all(|(listed, own)| listed == own)
    });
    match (matches.next(), matches.next()) {
        (Some(entry), None) => Some(entry),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_selects_exactly_one_entry() {
        let list = ["bank-1.bank:1", "bank-10.bank:1", "db.east:1", "db.west:1", "10.0.0.1:1"];
        let list = list.map(String::from);
        for (host_name, expected) in [
            ("bank-1", Some(0)),
            ("BANK-10.bank.prod.svc.", Some(1)),
            ("bank-1.staging", None),
            ("db.west", Some(3)),
            ("db", None),
            ("10", None),
        ] {
            assert_eq!(entry_of_host(&list, host_name), expected.map(|i| &list[i]), "{host_name}");
        }
    }
}
