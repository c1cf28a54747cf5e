//! Why a cluster does not do what it should, and what to do about it.
//!
//! Owns [`Why`], the answer, and [`Cause`], the names of what can be wrong. `report` has what each member says, and `view` all reports
//! together. `rules` and `reach` say what follows in strong mode, `replicas` in eventual mode, and `advice` what to do.
//!
//! In: reports. Out: findings, the likeliest cause first. `docs/runbook.md` has a section for each cause.
//!
//! Invariants
//! - The rules are one pure function: the same reports give the same findings.
//! - Rules decide by [`Fact`]s. Sentences are evidence for people.
//! - Every finding has its evidence, and a next step.
//! - A healthy cluster has no findings.
//!
//! Does not: ask the members, or change anything.

mod advice;
mod reach;
mod replicas;
mod report;
mod rules;
mod view;

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use crate::{
    eventual::EventualStatus,
    facts::{Explained, Fact, words},
};

pub use self::report::{Recovery, Report, Second, Sending, Trouble};
pub(crate) use self::rules::{BEHIND, CHANGE_MS};

/// Declares [`Cause`], each with the name of its section in the runbook.
macro_rules! causes {
    ($($(#[$doc:meta])* $cause:ident $name:literal;)*) => {
        /// What is wrong. The first ones explain the later ones, so they are named first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        #[non_exhaustive]
        pub enum Cause {
            $($(#[$doc])* $cause,)*
        }

        impl Cause {
            /// All of them.
            pub const ALL: [Cause; [$($name),*].len()] = [$(Self::$cause),*];
        }

        impl fmt::Display for Cause {
            /// The name of its section in the runbook.
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(Self::$cause => $name,)*
                })
            }
        }
    };
}

causes! {
    /// Two clusters serve that were once one.
    TwoClusters "two-clusters";
    /// A member's state differs from the others'.
    StateDiffers "state-differs";
    /// A disk is full.
    FullDisk "full-disk";
    /// Bytes on a member's disk are not what was written.
    DamagedDisk "damaged-disk";
    /// A member runs a release that cannot read what another one wrote.
    ReleasesDiffer "releases-differ";
    /// A member has stopped because of a fault.
    NodeStopped "node-stopped";
    /// A member came back without its data.
    LostDisk "lost-disk";
    /// A copy of a member, or an older state of its disk, was started.
    CopiedDisk "copied-disk";
    /// The members were not given the same `peers`, so no cluster forms.
    PeersDiffer "peers-differ";
    /// A secret or a certificate cannot be used, or members do not accept each other's.
    Certificates "certificates";
    /// Too few members answer.
    NoMajority "no-majority";
    /// A change of the members waits for its second half, or a new member for its vote.
    ChangeWaiting "change-waiting";
    /// Members do not reach each other, or in one direction only.
    BrokenLink "broken-link";
    /// A member does not answer. The others go on.
    MemberDown "member-down";
    /// A disk is slow, or does not answer.
    SlowDisk "slow-disk";
    /// The service's own `apply`, `tick` or `query` takes long.
    SlowCode "slow-code";
    /// The network between members is slow.
    SlowNetwork "slow-network";
    /// Leaders are elected again and again.
    ElectionStorm "election-storm";
    /// There is no leader, and nothing else explains it.
    NoLeader "no-leader";
    /// A snapshot does not arrive at a member.
    SnapshotStuck "snapshot-stuck";
    /// A member turns callers away, because it has too many connections.
    Connections "connections";
    /// The members get more requests than they can carry out.
    Overload "overload";
    /// Many commands are sent again, because their answers come too late.
    RetryStorm "retry-storm";
    /// A member lacks many entries.
    MemberBehind "member-behind";
    /// A node runs that is no member of the cluster.
    NotAMember "not-a-member";
    /// The dates of the members differ.
    ClocksApart "clocks-apart";
    /// The cluster's time is ahead of the members' dates, and runs at half speed.
    TimeAhead "time-ahead";
    /// A newer release of sixbells has found it.
    #[serde(other)]
    Other "other";
}

impl Cause {
    /// What a warning with this fact is about.
    pub(crate) fn of_warning(fact: Fact) -> Self {
        match fact {
            Fact::Full | Fact::Strangers => Self::Connections,
            Fact::DiskHangs => Self::SlowDisk,
            Fact::DiskFull => Self::FullDisk,
            Fact::Damaged => Self::DamagedDisk,
            fact if fact.is_about_tls() => Self::Certificates,
            _ => Self::Other,
        }
    }
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// What it is, as the runbook calls it.
    pub cause: Cause,
    /// One sentence, with the members that are concerned.
    pub summary: String,
    /// What speaks for it.
    pub evidence: Vec<String>,
    /// What to do next.
    pub next: String,
}

/// A member that was asked and did not answer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Silent {
    /// Where it should be.
    pub addr: String,
    /// Why it was not reached.
    pub reason: String,
    /// What happened. Older builds name none.
    #[serde(default)]
    pub fact: Option<Fact>,
}

impl Silent {
    pub(crate) fn at(addr: String, Explained { fact, text }: Explained) -> Self {
        Self { addr, reason: text, fact: Some(fact) }
    }

    fn fact(&self) -> Fact {
        self.fact.unwrap_or_else(|| words::of_call(&self.reason))
    }
}

/// What is wrong with a cluster, as far as its members know.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Why {
    /// The node that was asked. It asked the others.
    pub from: u64,
    /// What is wrong. The likeliest cause is first. Empty if nothing is.
    pub findings: Vec<Finding>,
    /// What each member said.
    pub reports: Vec<Report>,
    /// Members that did not answer.
    pub silent: BTreeMap<u64, Silent>,
    /// What each member said, in eventual mode. There are no `reports` then.
    #[serde(default)]
    pub replicas: Vec<EventualStatus>,
}

impl Why {
    /// Judges what was gathered.
    pub(crate) fn of(from: u64, mut reports: Vec<Report>, silent: BTreeMap<u64, Silent>) -> Self {
        reports.sort_by_key(|report| report.status.id);
        let findings = rules::diagnose(&reports, &silent);
        Self { from, findings, reports, silent, replicas: Vec::new() }
    }

    /// Judges what was gathered in eventual mode.
    pub(crate) fn eventual(
        from: u64,
        mut replicas: Vec<EventualStatus>,
        silent: BTreeMap<u64, Silent>,
    ) -> Self {
        replicas.sort_by_key(|replica| replica.id);
        let findings = replicas::diagnose(&replicas, &silent);
        Self { from, findings, reports: Vec::new(), silent, replicas }
    }

    /// What two nodes have gathered. A member is silent only if neither has reached it.
    pub fn and(self, other: Self) -> Self {
        let (mut reports, mut silent, mut replicas) = (self.reports, self.silent, self.replicas);
        for replica in other.replicas {
            if replicas.iter().all(|known| known.id != replica.id) {
                replicas.push(replica);
            }
        }
        for report in other.reports {
            if reports.iter().all(|known| known.status.id != report.status.id) {
                // Its date was compared with another one.
                reports.push(Report { ahead_ms: 0, ..report });
            }
        }
        silent.extend(other.silent);
        silent.retain(|node, _| reports.iter().all(|report| report.status.id != *node));
        silent.retain(|node, _| replicas.iter().all(|replica| replica.id != *node));
        match replicas.is_empty() {
            true => Self::of(self.from, reports, silent),
            false => Self::eventual(self.from, replicas, silent),
        }
    }

    /// The leader that a majority answers, if there is one. If the leader cannot be asked: the one that a member still hears.
    pub fn leader(&self) -> Option<u64> {
        view::View::new(&self.reports, &self.silent).leads
    }

    /// Names the leader, as the beginning of a sentence. It does not claim that no node leads if the members that do not answer could
    /// have a leader.
    pub fn who_leads(&self) -> String {
        let view = view::View::new(&self.reports, &self.silent);
        match view.leads {
            _ if !self.replicas.is_empty() => "Every node accepts writes".into(),
            Some(leader) => format!("Node {leader} leads"),
            None if view.may_be_led_elsewhere() => "No leader is known here".into(),
            None => "No node leads".into(),
        }
    }
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let there = self.reports.len() + self.replicas.len();
        let all = there + self.silent.len();
        writeln!(f, "{}, and {there} of {all} members answer.", self.who_leads())?;
        if self.findings.is_empty() {
            return writeln!(f, "Nothing is wrong.");
        }
        for (number, finding) in (1..).zip(&self.findings) {
            let Finding { cause, summary, evidence, next } = finding;
            writeln!(f, "\n{number}. {summary}")?;
            evidence.iter().try_for_each(|line| writeln!(f, "   - {line}"))?;
            writeln!(f, "   Next: {next}")?;
            writeln!(f, "   More: docs/runbook.md#{cause}")?;
        }
        Ok(())
    }
}
