//! The catalogue of diagnosis cases.
//!
//! Each [`DiagnosisCase`] pairs a fault with the cause that `why` must list first, and with the
//! phrases that its advice must and must not contain.

use std::fmt;

use sixbells::{
    Mode, Why,
    why::{Cause, Finding},
};

/// A fault to inject, for which the correct diagnosis is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiagnosisCase {
    /// No fault.
    Healthy,
    /// One member was killed.
    Down,
    /// One member's process is paused.
    Paused,
    /// A majority was killed.
    MostDown,
    /// Messages from one member to another are lost.
    OneWay,
    /// The link between two members is cut in both directions.
    Pair,
    /// One member is partitioned from all others.
    CutOff,
    /// One member's fsyncs take a thousand times as long.
    SlowDisk,
    /// One member's disk hangs.
    StuckDisk,
    /// The links of one member are slow.
    SlowLinks,
    /// One member's wall clock is hours ahead.
    WrongDate,
    /// One member's state diverges because `apply` is not deterministic.
    StrangeApply,
    /// One member runs out of disk space.
    FullDisk,
    /// An fsync fails on one member.
    FailedSync,
    /// A member was started on an empty disk.
    EmptyDisk,
    /// A member was started on an older copy of its disk.
    OlderDisk,
    /// A second process runs on a copy of a member's disk, alongside the original.
    SecondCopy,
    /// One founder is configured with different `peers`.
    OtherPeers,
    /// The leader crashed after it had added a new member as a learner.
    HalfChange,
    /// Each successive leader is paused, which causes repeated elections.
    Stumbling,
    /// All members have just restarted.
    Restarted,
    /// A follower is receiving a large snapshot in many chunks.
    LongSnapshot,
    /// Clients send more concurrent requests than admission control allows.
    Crowd,
    /// A retry storm: the clients' deadline is shorter than the write latency.
    Impatience,
    /// A member with a moderately slow disk restarts and has a long log to catch up on.
    Latecomer,
    /// Split brain: a partitioned member went through forced recovery and added a new member, and
    /// then the partition healed.
    TwoClusters,
    /// A member lost its disk, and was started with itself as its only peer.
    FreshStart,
    /// One member has a different cluster secret.
    OtherSecret,
    /// One member does not use TLS, and the others do.
    OneSidedTls,
    /// A member's certificate does not include its host name.
    CertificateName,
    /// One member cannot resolve another's host name.
    UnknownName,
    /// A follower accepts connections but cannot open any. `why` is called only on that follower.
    Mute,
    /// All members have new addresses, but are configured with their old `peers`.
    AllMoved,
    /// A removed member was started on an empty disk, with its old `peers`.
    Outsider,
    /// The leader's snapshot is corrupt, and a follower needs it.
    DamagedSnapshot,
    /// A query reads a corrupt table row.
    DamagedRow,
    /// A query reads a corrupt table page.
    DamagedPage,
    /// The state machine's `tick` is slow.
    SlowTick,
    /// Clients resend completed requests with the same idempotency key, which is not a fault.
    Repeats,
    /// A majority of wall clocks ran ahead and were then corrected.
    DatesSetBack,
    /// One member cannot decode the entries of the newer application version that the others run.
    NewerProgram,
    /// No fault, in eventual mode.
    EventualHealthy,
    /// One wall clock is behind, in eventual mode.
    EventualBehind,
    /// One wall clock is ahead, in eventual mode.
    EventualAhead,
    /// A node restarted while all others are down, in eventual mode.
    EventualAlone,
    /// Clients exhaust `Config::connections_max`. This case requires real processes.
    Connections,
}

impl DiagnosisCase {
    /// All cases that can be simulated. Seeds index into this list, so add new cases at the end.
    pub(crate) const ALL: [DiagnosisCase; 45] = [
        Self::Healthy,
        Self::Down,
        Self::Paused,
        Self::MostDown,
        Self::OneWay,
        Self::Pair,
        Self::CutOff,
        Self::SlowDisk,
        Self::StuckDisk,
        Self::SlowLinks,
        Self::WrongDate,
        Self::StrangeApply,
        Self::FullDisk,
        Self::FailedSync,
        Self::EmptyDisk,
        Self::OlderDisk,
        Self::SecondCopy,
        Self::OtherPeers,
        Self::HalfChange,
        Self::Stumbling,
        Self::Restarted,
        Self::LongSnapshot,
        Self::Crowd,
        Self::Impatience,
        Self::Latecomer,
        Self::TwoClusters,
        Self::FreshStart,
        Self::OtherSecret,
        Self::OneSidedTls,
        Self::CertificateName,
        Self::UnknownName,
        Self::Mute,
        Self::AllMoved,
        Self::Outsider,
        Self::DamagedSnapshot,
        Self::DamagedRow,
        Self::DamagedPage,
        Self::SlowTick,
        Self::Repeats,
        Self::DatesSetBack,
        Self::NewerProgram,
        Self::EventualHealthy,
        Self::EventualBehind,
        Self::EventualAhead,
        Self::EventualAlone,
    ];

    /// Returns the cause that `why` must list first, or `None` if it must report no problem.
    pub(crate) fn cause(self) -> Option<Cause> {
        match self {
            Self::Healthy | Self::Repeats | Self::EventualHealthy => None,
            Self::Down | Self::Paused | Self::EventualAlone => Some(Cause::MemberDown),
            Self::MostDown | Self::AllMoved => Some(Cause::NoMajority),
            Self::OneWay | Self::Pair | Self::CutOff | Self::UnknownName | Self::Mute => {
                Some(Cause::BrokenLink)
            }
            Self::SlowDisk | Self::StuckDisk => Some(Cause::SlowDisk),
            Self::SlowLinks => Some(Cause::SlowNetwork),
            Self::WrongDate | Self::EventualBehind | Self::EventualAhead => {
                Some(Cause::ClocksApart)
            }
            Self::StrangeApply => Some(Cause::StateDiffers),
            Self::FullDisk => Some(Cause::FullDisk),
            Self::FailedSync => Some(Cause::NodeStopped),
            Self::EmptyDisk => Some(Cause::LostDisk),
            Self::OlderDisk | Self::SecondCopy => Some(Cause::CopiedDisk),
            Self::OtherPeers => Some(Cause::PeersDiffer),
            Self::HalfChange => Some(Cause::ChangeWaiting),
            Self::Stumbling => Some(Cause::ElectionStorm),
            Self::Restarted => Some(Cause::NoLeader),
            Self::LongSnapshot => Some(Cause::MemberBehind),
            Self::Crowd => Some(Cause::Overload),
            Self::Impatience => Some(Cause::RetryStorm),
            Self::Latecomer => Some(Cause::MemberBehind),
            Self::TwoClusters | Self::FreshStart => Some(Cause::TwoClusters),
            Self::OtherSecret | Self::OneSidedTls | Self::CertificateName => {
                Some(Cause::Certificates)
            }
            Self::Outsider => Some(Cause::NotAMember),
            Self::DamagedSnapshot | Self::DamagedRow | Self::DamagedPage => {
                Some(Cause::DamagedDisk)
            }
            Self::SlowTick => Some(Cause::SlowCode),
            Self::DatesSetBack => Some(Cause::TimeAhead),
            Self::NewerProgram => Some(Cause::ReleasesDiffer),
            Self::Connections => Some(Cause::Connections),
        }
    }

    /// Returns the consistency mode that this case runs in.
    pub(super) fn mode(self) -> Mode {
        match self {
            Self::EventualHealthy
            | Self::EventualBehind
            | Self::EventualAhead
            | Self::EventualAlone => Mode::Eventual,
            _ => Mode::Strong,
        }
    }

    /// Returns the phrases that the first finding's summary or next step must contain.
    fn required_phrases(self) -> &'static [&'static str] {
        match self {
            Self::OneWay | Self::Pair | Self::CutOff => &["firewalls"],
            Self::StuckDisk => &["is stalled"],
            Self::Impatience => &["deadline"],
            Self::OtherSecret => &["the same secret"],
            Self::OneSidedTls => &["the same TLS settings"],
            Self::CertificateName => &["the host of its address"],
            Self::UnknownName => &["DNS"],
            Self::Mute => &["cannot send requests", "DNS"],
            Self::AllMoved => &["have moved", "new addresses"],
            Self::Outsider => &["stop it"],
            Self::DamagedSnapshot => &["snapshot-", "writing a new one"],
            Self::DamagedRow | Self::DamagedPage => &["has stopped", "members replace"],
            Self::LongSnapshot => &["catching up from a snapshot", "KiB transferred"],
            Self::SlowTick => &["`tick`"],
            Self::DatesSetBack => &["half speed", "wait"],
            Self::NewerProgram => &["cannot read", "a version that can"],
            Self::EventualBehind => &["is behind", "NTP"],
            Self::EventualAhead => &["is ahead", "NTP"],
            Self::EventualAlone => &["Start the node again"],
            Self::Connections => &["connections_max"],
            _ => &[],
        }
    }

    /// Returns misleading phrases that must not appear anywhere in the output. They are given in
    /// lower case and matched case-insensitively.
    fn forbidden_phrases(self) -> &'static [&'static str] {
        match self {
            Self::OtherSecret | Self::OneSidedTls | Self::CertificateName | Self::UnknownName => {
                &["firewall", "hung or paused", "recover"]
            }
            Self::Mute => &["recover", "the cluster has no leader"],
            Self::AllMoved => &["recover"],
            Self::Outsider => &["the same `peers`"],
            Self::DamagedSnapshot => &["free disk space"],
            Self::SlowTick => &["`apply` took"],
            Self::NewerProgram => &["an older application version wrote"],
            Self::EventualBehind | Self::EventualAhead => &["firewall"],
            _ => &[],
        }
    }

    /// Checks that `why` lists the correct cause first with the correct advice, or has no findings
    /// if this case is not a fault.
    pub(crate) fn check_diagnosis(self, why: &Why) -> Result<(), String> {
        let Some(Finding { cause, summary, next, .. }) = why.findings.first() else {
            return self.cause().map_or(Ok(()), |_| Err("nothing".into()));
        };
        if Some(*cause) != self.cause() {
            return Err(format!("{cause}: {summary}"));
        }
        let text = format!("{summary} {next}");
        if let Some(phrase) = self.required_phrases().iter().find(|phrase| !text.contains(**phrase))
        {
            return Err(format!("expected {phrase:?} in: {text}"));
        }
        let output = why.to_string();
        let find_forbidden = |line: &str| {
            let phrase = self
                .forbidden_phrases()
                .iter()
                .find(|phrase| line.to_lowercase().contains(**phrase))?;
            Some(format!("unexpected {phrase:?} in: {}", line.trim()))
        };
        output.lines().find_map(find_forbidden).map_or(Ok(()), Err)
    }
}

impl fmt::Display for DiagnosisCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Healthy => "none",
            Self::Down => "one killed",
            Self::Paused => "one paused",
            Self::MostDown => "a majority killed",
            Self::OneWay => "a link cut one way",
            Self::Pair => "a link cut",
            Self::CutOff => "one cut off",
            Self::SlowDisk => "a slow disk",
            Self::StuckDisk => "a disk that hangs",
            Self::SlowLinks => "slow links of one",
            Self::WrongDate => "a wrong date",
            Self::StrangeApply => "a strange `apply`",
            Self::FullDisk => "a full disk",
            Self::FailedSync => "a failed sync",
            Self::EmptyDisk => "an empty disk",
            Self::OlderDisk => "an older disk",
            Self::SecondCopy => "a second copy",
            Self::OtherPeers => "other peers",
            Self::HalfChange => "half a change",
            Self::Stumbling => "leaders stand still",
            Self::Restarted => "all restarted",
            Self::LongSnapshot => "a long snapshot",
            Self::Crowd => "too many requests",
            Self::Impatience => "impatient clients",
            Self::Latecomer => "a latecomer",
            Self::TwoClusters => "two clusters",
            Self::FreshStart => "a fresh start",
            Self::OtherSecret => "another secret",
            Self::OneSidedTls => "one without TLS",
            Self::CertificateName => "a nameless certificate",
            Self::UnknownName => "an unknown name",
            Self::Mute => "one cannot call out",
            Self::AllMoved => "all moved",
            Self::Outsider => "a removed one returns",
            Self::DamagedSnapshot => "a damaged snapshot",
            Self::DamagedRow => "a damaged row",
            Self::DamagedPage => "a damaged page",
            Self::SlowTick => "a slow `tick`",
            Self::Repeats => "repeated keys",
            Self::DatesSetBack => "dates set back",
            Self::NewerProgram => "a newer program",
            Self::EventualHealthy => "eventual: none",
            Self::EventualBehind => "eventual: date behind",
            Self::EventualAhead => "eventual: date ahead",
            Self::EventualAlone => "eventual: back alone",
            Self::Connections => "too many connections",
        })
    }
}
