//! Problems around a node that still works: a full disk, a slow network, a member with other settings.
//!
//! Owns [`Warnings`]. It holds one sentence for each cause, from when the cause is raised until it is cleared.
//!
//! In: a cause and its text. Out: the sentences, for `Status::warnings`, and lines in the log.
//!
//! Invariants
//! - A cause is logged when it appears, and every [`REMINDER`] while it lasts. It is not logged again when only its
//!   text changes, such as a number in it.
//! - Each cause has one sentence, however often it is raised.
//!
//! Does not: stop a node. What stops a node is a fault.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use crate::{
    base::runtime::{Instant, Runtime},
    facts::cause::REMINDER,
    why,
};

/// A warning about what another node said ends after this time, unless it is raised again.
const FADES: Duration = Duration::from_secs(10);

/// A warning about the user's code, or about damage that was repaired, ends after this time, unless it is raised again.
const FADES_LATER: Duration = Duration::from_secs(60);

/// What a warning is about. Each cause has one sentence at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// The disk had no room for this node's snapshot, or for one that it was sent.
    NoRoom,
    /// The state would not come back from a snapshot as it is.
    Unfit,
    /// This program cannot read an entry of the log, or a snapshot of the others.
    Unread,
    /// There is no leader, because too few members can be reached.
    NoLeader,
    /// The round trip to the other members is too long for the election timeout.
    LongWay,
    /// No cluster forms with this node, or one has formed without one of the two.
    Peers(u64),
    /// A copy of this member's data directory was started.
    Copy(u64),
    /// This member has lost entries that it had acknowledged.
    Lost(u64),
    /// Another cluster serves that was once the same as this one, or this node has lost its data and serves alone.
    Schism,
    /// This member does not answer its leader.
    Silent(u64),
    /// The user's `apply`, `tick` or `query` took long.
    SlowCode,
    /// This node hears its leader, and cannot call it.
    Mute,
    /// A sync of the log does not end.
    DiskHangs,
    /// This node's snapshot or log was damaged on its disk, and was repaired.
    Damaged,
    /// The cluster's time is ahead of the members' dates.
    TimeAhead,
    /// The member that this leader prefers cannot get the leadership.
    Preference,
}

impl From<Cause> for why::Cause {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::NoRoom => Self::FullDisk,
            Cause::Unfit | Cause::Preference => Self::Other,
            Cause::Unread => Self::ReleasesDiffer,
            Cause::NoLeader => Self::NoMajority,
            Cause::LongWay => Self::SlowNetwork,
            Cause::Peers(_) => Self::PeersDiffer,
            Cause::Copy(_) | Cause::Lost(_) => Self::CopiedDisk,
            Cause::Schism => Self::TwoClusters,
            Cause::Silent(_) => Self::MemberDown,
            Cause::SlowCode => Self::SlowCode,
            Cause::Mute => Self::BrokenLink,
            Cause::DiskHangs => Self::SlowDisk,
            Cause::Damaged => Self::DamagedDisk,
            Cause::TimeAhead => Self::TimeAhead,
        }
    }
}

#[derive(Debug)]
struct Warning<R: Runtime> {
    about: why::Cause,
    text: String,
    /// What an operator can do. Callers are not told.
    advice: Option<String>,
    /// Whether it has had advice at any time.
    is_advised: bool,
    raised: R::Instant,
    logged: R::Instant,
}

impl<R: Runtime> Warning<R> {
    fn whole(&self) -> String {
        let text = &self.text;
        self.advice.as_ref().map_or_else(|| text.clone(), |advice| format!("{text}; {advice}"))
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Warnings<R: Runtime>(Mutex<BTreeMap<Cause, Warning<R>>>);

impl<R: Runtime> Default for Warnings<R> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<R: Runtime> Warnings<R> {
    /// Starts a warning, or keeps it going.
    pub(crate) fn raise(&self, cause: Cause, text: String) {
        self.keep(cause, cause.into(), text, None);
    }

    /// As [`raise`](Self::raise), where `why` is to name another cause than the usual one.
    pub(crate) fn raise_about(&self, cause: Cause, about: why::Cause, text: String) {
        self.keep(cause, about, text, None);
    }

    /// As [`raise`](Self::raise), with advice that only operators get.
    pub(crate) fn raise_advising(&self, cause: Cause, text: String, advice: Option<String>) {
        self.keep(cause, cause.into(), text, advice);
    }

    /// Raises a warning if there is a text, and ends it otherwise.
    pub(crate) fn set(&self, cause: Cause, text: Option<String>) {
        match text {
            Some(text) => self.raise(cause, text),
            None => self.clear(cause),
        }
    }

    fn keep(&self, cause: Cause, about: why::Cause, text: String, advice: Option<String>) {
        let now = R::Instant::now();
        let mut all = self.lock();
        let last = all.get(&cause);
        let was_advised = last.is_some_and(|last| last.is_advised);
        let is_advised = was_advised || advice.is_some();
        // The first advice is logged at once.
        let logged = last.map(|last| last.logged).filter(|_| is_advised == was_advised);
        let logged = logged.filter(|logged| now - *logged < REMINDER);
        let warning =
            Warning { about, text, advice, is_advised, raised: now, logged: logged.unwrap_or(now) };
        if logged.is_none() {
            tracing::warn!("{}", warning.whole());
        }
        all.insert(cause, warning);
    }

    /// Ends a warning.
    pub(crate) fn clear(&self, cause: Cause) {
        if let Some(Warning { text, .. }) = self.lock().remove(&cause) {
            tracing::info!("resolved: {text}");
        }
    }

    /// Ends the warnings about members that have left. Also ends "is no member" once both that node and `me` are members.
    pub(crate) fn keep_members(&self, me: u64, is_member: impl Fn(u64) -> bool) {
        let is_over = |(cause, warning): &(&Cause, &Warning<R>)| match **cause {
            Cause::Lost(member) | Cause::Silent(member) => !is_member(member),
            Cause::Peers(node) => {
                warning.about == why::Cause::NotAMember && is_member(node) && is_member(me)
            }
            _ => false,
        };
        let over: Vec<Cause> =
            self.lock().iter().filter(is_over).map(|(cause, _)| *cause).collect();
        over.into_iter().for_each(|cause| self.clear(cause));
    }

    /// Ends the warnings of which only a leader knows.
    pub(crate) fn forget_leading(&self) {
        let of_leader = |cause: &Cause| matches!(cause, Cause::Silent(_) | Cause::Preference);
        let of_leader: Vec<Cause> = self.lock().keys().copied().filter(of_leader).collect();
        of_leader.into_iter().for_each(|cause| self.clear(cause));
    }

    /// The sentence for this cause, if there is one, without the advice for operators.
    pub(crate) fn sentence(&self, cause: Cause) -> Option<String> {
        self.current().get(&cause).map(|warning| warning.text.clone())
    }

    /// All current sentences.
    pub(crate) fn sentences(&self) -> Vec<String> {
        self.current().values().map(Warning::whole).collect()
    }

    /// All current sentences, each with what it is about.
    pub(crate) fn troubles(&self) -> Vec<(why::Cause, String)> {
        self.current().values().map(|warning| (warning.about, warning.whole())).collect()
    }

    /// Without those that have ended by themselves.
    fn current(&self) -> MutexGuard<'_, BTreeMap<Cause, Warning<R>>> {
        let (mut all, now) = (self.lock(), R::Instant::now());
        all.retain(|cause, warning| {
            let lasts = match cause {
                Cause::Peers(_) | Cause::Copy(_) => FADES,
                Cause::SlowCode | Cause::Damaged => FADES_LATER,
                _ => return true,
            };
            now - warning.raised < lasts
        });
        all
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Cause, Warning<R>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::runtime::TokioRuntime;

    #[test]
    fn each_cause_has_one_sentence_until_it_is_over() {
        let warnings = Warnings::<TokioRuntime>::default();
        warnings.raise(Cause::NoRoom, "5 bytes are missing".into());
        warnings.raise(Cause::NoRoom, "7 bytes are missing".into());
        assert_eq!(warnings.sentences(), ["7 bytes are missing"]);
        warnings.clear(Cause::NoRoom);
        assert!(warnings.sentences().is_empty());
    }
}
