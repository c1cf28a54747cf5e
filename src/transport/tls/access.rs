//! Access control by certificate name.
//!
//! [`AccessList`] holds the rules from `Tls::grant`, `Tls::refuse`, `Tls::only_granted` and
//! `Tls::grant_others`.
//!
//! Invariants
//! - The deny list (`Tls::refuse`) overrides a grant, whichever was configured first.
//! - Configured names and certificate names are normalised alike before they are compared.
//! - A wildcard name is a literal name, not a pattern.

use std::collections::{BTreeMap, BTreeSet};

use tokio_rustls::rustls::pki_types::DnsName;

use crate::{
    config::replicas::position_of,
    transport::{Rights, encryption::member_name},
};

/// Maps the DNS names in a certificate to access rights.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AccessList {
    granted: BTreeMap<String, Rights>,
    denied: BTreeSet<String>,
    /// `None` if the application has not chosen, which admits nobody.
    others: Option<Others>,
    /// The clients that were given different rights by several calls, if any.
    conflict: Option<String>,
}

/// What happens to clients without a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Others {
    Rejected,
    Granted(Rights),
}

impl AccessList {
    pub(super) fn grant(&mut self, name: &str, rights: Rights) {
        let name = normalize(name);
        if self.granted.insert(name.clone(), rights).is_some_and(|previous| previous != rights) {
            self.conflict = Some(name);
        }
    }

    pub(super) fn set_others(&mut self, others: Others) {
        if self.others.replace(others).is_some_and(|previous| previous != others) {
            self.conflict = Some("clients without a grant".into());
        }
    }

    pub(super) fn others(&self) -> Option<Others> {
        self.others
    }

    /// Returns the rights of a client without a grant, or `None` if it must be rejected.
    pub(super) fn other_rights(&self) -> Option<Rights> {
        match self.others? {
            Others::Rejected => None,
            Others::Granted(rights) => Some(rights),
        }
    }

    pub(super) fn deny(&mut self, name: &str) {
        self.denied.insert(normalize(name));
    }

    /// Returns the rights of a client, or `None` if it must be rejected. This ignores the deny
    /// list, so call `find_denied` first.
    pub(super) fn rights(&self, name: Option<&str>) -> Option<Rights> {
        name.and_then(|name| self.granted.get(&normalize(name))).copied().or(self.other_rights())
    }

    /// Returns the first of `names` that is on the deny list.
    pub(super) fn find_denied(&self, names: &[String]) -> Option<String> {
        names.iter().find(|name| self.denied.contains(&normalize(name))).cloned()
    }

    pub(super) fn denied(&self) -> &BTreeSet<String> {
        &self.denied
    }

    /// Returns a warning for each denied name that has the ID of a healed replica, unless the name in
    /// that replica's certificate is denied too.
    pub(super) fn misnamed_replicas(&self) -> impl Iterator<Item = String> {
        self.denied.iter().filter_map(|name| {
            let (id, cluster) = name.strip_prefix("node-")?.split_once('.')?;
            let id = id.parse().ok()?;
            let position = position_of(id);
            let certified = member_name(cluster, position);
            (position > 0 && !self.denied.contains(&certified)).then(|| {
                format!(
                    "`Tls::refuse` names {name}, but a replica that has healed as node {id} has a \
                     certificate for {certified}, which is still accepted. Refuse the name that is \
                     in the certificate"
                )
            })
        })
    }

    /// Returns the names whose grant has no effect, because they are also refused.
    pub(super) fn overridden_grants(&self) -> impl Iterator<Item = &String> {
        self.granted.keys().filter(|name| self.denied.contains(*name))
    }

    pub(super) fn conflict(&self) -> Option<&str> {
        self.conflict.as_deref()
    }

    /// Returns a configured name that cannot appear in a certificate.
    pub(super) fn invalid_name(&self) -> Option<&String> {
        self.granted.keys().chain(&self.denied).find(|name| !is_valid_dns_name(name))
    }
}

/// DNS names are case-insensitive, and may end with a dot.
fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Whether `name` is a DNS name, optionally with a leading `*.`.
fn is_valid_dns_name(name: &str) -> bool {
    let domain = match name.split_once('.') {
        Some(("*", domain)) => domain,
        _ => name,
    };
    DnsName::try_from(domain).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_different_rights_for_one_name_conflict() {
        let mut access = AccessList::default();
        access.grant("shop.example", Rights::Read);
        access.grant("shop.example", Rights::Read);
        assert_eq!(access.conflict(), None);

        access.grant("Shop.Example.", Rights::Administer);
        assert_eq!(access.conflict(), Some("shop.example"));
    }
}
