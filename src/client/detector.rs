//! The failure detector: what probes have revealed about each node, shared by all requests.
//!
//! A node is a *suspect* if it is silent, or has no quorum in two consecutive probes. Requests try
//! suspects last. Local reads need no quorum, but they try an *empty* node last, which belongs to no
//! cluster and so has no data. This module does no I/O; [`super::liveness`] sends the probes.
//!
//! # Invariants
//!
//! - A cancelled attempt makes a probe due, so callers that never wait long still find a failure.
//! - An expired verdict is replaced by a probe, so no request stalls to learn of a recovery.

use std::{collections::BTreeMap, time::Duration};

use crate::status::strong::{QUORUM_ACK_TIMEOUT, Role, Status};

/// How long the client avoids a node before it probes the node again.
pub(super) const VERDICT_TTL: Duration = Duration::from_secs(2);

/// The maximum number of addresses that the client tracks. Redirects can name any number of them.
pub(super) const TRACKED_ADDRS_MAX: usize = 256;

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Silent,
    /// The node is the leader of a quorum, or it responds without revealing its role.
    Serving,
    Follower,
    /// The node is a follower that has not caught up. Holds its leader's ID and address.
    Lagging(u64, String),
    NoQuorum,
    /// The node belongs to no cluster, for example because it is waiting to replace a member.
    Empty,
}

impl Verdict {
    pub(super) fn from_status(status: &Status) -> Self {
        match status.role {
            _ if status.leads_a_quorum(QUORUM_ACK_TIMEOUT) => Self::Serving,
            Role::Follower | Role::Learner if status.leader.is_some() => Self::Follower,
            _ if status.voters.is_empty() && status.encoding.is_none() => Self::Empty,
            _ => Self::NoQuorum,
        }
    }
}

/// The nodes whose health is in doubt, by address.
#[derive(Debug, Default)]
pub(super) struct FailureDetector(BTreeMap<String, Doubt>);

#[derive(Debug)]
struct Doubt {
    is_silent: bool,
    is_empty: bool,
    /// The number of consecutive probes that found no quorum. One may only be an election.
    quorum_misses: u8,
    probe_at: Duration,
}

impl FailureDetector {
    pub(super) fn is_silent(&self, addr: &str) -> bool {
        self.0.get(addr).is_some_and(|doubt| doubt.is_silent)
    }

    pub(super) fn is_empty(&self, addr: &str) -> bool {
        self.0.get(addr).is_some_and(|doubt| doubt.is_empty)
    }

    pub(super) fn is_suspect(&self, addr: &str) -> bool {
        self.0.get(addr).is_some_and(|doubt| doubt.is_silent || doubt.quorum_misses >= 2)
    }

    pub(super) fn is_probe_due(&self, addr: &str, now: Duration) -> bool {
        self.0.get(addr).is_some_and(|doubt| now >= doubt.probe_at)
    }

    /// Makes a probe of `addr` due no later than `probe_at`.
    pub(super) fn schedule_probe(&mut self, addr: &str, probe_at: Duration) {
        let doubt = self.entry(addr);
        doubt.probe_at = doubt.probe_at.min(probe_at);
    }

    pub(super) fn on_response(&mut self, addr: &str) {
        if let Some(doubt) = self.0.get_mut(addr) {
            doubt.is_silent = false;
        }
    }

    pub(super) fn on_verdict(&mut self, addr: &str, verdict: &Verdict, now: Duration) {
        let doubt = self.entry(addr);
        doubt.probe_at = now + VERDICT_TTL;
        match verdict {
            Verdict::Silent => doubt.is_silent = true,
            Verdict::NoQuorum | Verdict::Empty => {
                doubt.is_empty = *verdict == Verdict::Empty;
                doubt.quorum_misses = doubt.quorum_misses.saturating_add(1);
            }
            Verdict::Serving | Verdict::Follower | Verdict::Lagging(..) => {
                self.0.remove(addr);
            }
        }
    }

    fn entry(&mut self, addr: &str) -> &mut Doubt {
        if self.0.len() == TRACKED_ADDRS_MAX {
            self.0.retain(|known, _| known == addr);
        }
        let new =
            Doubt { is_silent: false, is_empty: false, quorum_misses: 0, probe_at: Duration::MAX };
        self.0.entry(addr.to_owned()).or_insert(new)
    }
}
