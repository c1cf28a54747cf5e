//! What an operator does next, in both modes.
//!
//! In: a cause, or the [`Fact`] of a call that failed. Out: one step. `docs/runbook.md` says more.
//!
//! Invariant: a restart is advised only for a node that may hang, and firewalls only where nothing came back.
//!
//! Does not: decide what is wrong.

use crate::{base::fact::Fact, facts::cause::Cause};

/// What to do about something that a member has found by itself.
pub(super) fn for_cause(cause: Cause) -> &'static str {
    match cause {
        Cause::TwoClusters => "Stop the cluster, or the node, that is not to stay.",
        Cause::PeersDiffer => "Give all initial members the same `peers`, then restart them.",
        Cause::NotAMember => {
            "If the node is to join, add it under an id that was never used: `sixbells members add`, or `sixbells members replace` \
             in the place of a lost member. Otherwise stop it."
        }
        Cause::CopiedDisk => {
            "Stop the copy, and delete it. If a member has lost entries, replace it: `sixbells members replace`."
        }
        Cause::Certificates => {
            "Correct that. A file is read again within some seconds, and any other setting needs a restart."
        }
        Cause::BrokenLink => "Look at the names, routes and firewalls between them.",
        Cause::FullDisk => "Free room on that disk.",
        Cause::DamagedDisk => {
            "Look at that node's disk (`dmesg`, `smartctl`). If the disk is failing, replace the node: `sixbells members replace`."
        }
        Cause::ReleasesDiffer => {
            "Run the same release of the service on all members, as docs/upgrades.md says."
        }
        Cause::SlowDisk => "See what else uses that disk, and whether it fails.",
        Cause::SlowCode => {
            "Do less in each call: split the work into smaller commands, queries or ticks."
        }
        Cause::Connections => {
            "Find out who connects from that address. If they are your clients, let each program share one `Client`, or raise the \
             limit. If they are strangers, keep them out with a firewall."
        }
        Cause::TimeAhead => {
            "See that all machines set their clocks with an NTP client. Then wait: leases and timers last twice as long until the \
             clocks have caught up."
        }
        _ => "The runbook says what to do.",
    }
}

/// What is wrong between nodes that fail with this fact of TLS. It continues a sentence that begins with them.
pub(super) fn between(fact: Fact) -> &'static str {
    match fact {
        Fact::OneSidedTls => "run, but only one side uses TLS",
        Fact::CertificateName => "run, but a certificate lacks a name that the other side expects",
        Fact::ShutOut => "run, but one side refuses the name in the other's certificate",
        Fact::CertificateInvalid => "run, but a certificate is not valid",
        _ => "run, but do not accept each other's secret or certificate",
    }
}

/// What to do about a call that failed, if its fact says more than that no answer came.
pub(super) fn for_call(fact: Fact) -> Option<&'static str> {
    Some(match fact {
        Fact::OtherSecret => {
            "Give all members the same secret, or certificates of one authority. Files are read again within some seconds."
        }
        Fact::OneSidedTls => {
            "Start all members with the same TLS settings. To move a running cluster to TLS, see docs/security.md."
        }
        Fact::CertificateName => {
            "Issue the member's certificate with both names: the host of its address, and `node-ID.CLUSTER`. Files are read again \
             within some seconds."
        }
        Fact::CertificateInvalid => {
            "Renew that certificate, or correct the clock that is wrong. Files are read again within some seconds."
        }
        Fact::ShutOut => {
            "`Tls::refuse` shuts that member out. If its key was stolen: stop it, run `sixbells members remove`, and add a node with a \
             new id. If it cannot be stopped and leads, first `sixbells members transfer`. If it is removed already, stop it. Otherwise restart the members without that line."
        }
        Fact::NameNotFound => {
            "The name cannot be resolved. Look at DNS and `/etc/hosts` where the call fails. If the name exists only while its node \
             runs, start the node."
        }
        Fact::OtherNode | Fact::OtherCluster | Fact::OtherClusterName | Fact::NotANode => {
            "Something else answers at that address. Compare the id, the cluster's name and the address with which each node was \
             started. If a new node waits there in the place of a lost one: `sixbells members replace`."
        }
        Fact::HungUp => {
            "Something accepts connections at that address, and closes them. If it is a proxy, see whether the node behind it runs. \
             Otherwise look at the node's log: it may have too many callers."
        }
        fact if fact.shows_life() => {
            "The node runs, and refuses the caller. Do what its reason says."
        }
        _ => return None,
    })
}

/// The advice for the first of these facts that has one.
pub(super) fn for_calls(mut facts: impl Iterator<Item = Fact>) -> Option<&'static str> {
    facts.find_map(for_call)
}
