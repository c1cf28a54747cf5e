//! The switch for planted bugs: a test kit that has never found one proves nothing.
//!
//! Owns [`Bug`], the list of what can be planted, and `planted`, which the one line that carries a
//! bug asks. Each bug is planted in one place. It is a mistake that programmers have made before, and that is
//! easily made again there. Also owns a wrong date for a real process.
//!
//! Invariants
//! - Without the cargo feature `plant`, which no ordinary build has, `planted` is a constant `false`,
//!   and what it guards is not in the program.
//! - With it, a bug is planted for the current thread alone, for one simulated cluster lives in one
//!   thread, and many of them side by side in one process.
//!
//! Does not: plant what lies outside the library (a log that does not sync, a network that lies) or in the
//! user's machine. The test code that supplies such a part plants the bug in it.

#[cfg(any(test, feature = "plant"))]
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

#[cfg(any(test, feature = "plant"))]
pub use super::rare::{Branch, steer};

/// What can be planted. Each says what goes wrong, and so what has to be noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Bug {
    /// A write counts as replicated to a node that was asked and did not answer.
    AckBeforeQuorum,
    /// In eventual mode, a write is acknowledged before it is durable.
    AckBeforeSync,
    /// In eventual mode, a restarted node does not know what it had answered.
    AnswersForgotten,
    /// A state counts as recent for ever, once it was.
    AgeIgnored,
    /// A backup begins with what this member happens to hold.
    BackupAtOnce,
    /// A reader of the change stream is not told that some changes are no longer kept.
    ChangesMissed,
    /// A node asks another one for the changes that it lacks, but for the first of them.
    ChangesSkipped,
    /// In eventual mode, a node stamps by its own clock, however far that is ahead of most others.
    ClockTrusted,
    /// A command of a newer program is proposed before the oldest member has read it.
    CommandUnread,
    /// A restarted node takes its whole log for committed, and applies what never was.
    CommittedTooFar,
    /// A log believes what the kernel remembers of its files, which a failed sync may have left there alone.
    CacheBelieved,
    /// In eventual mode, a node does not notice that another process runs under its name.
    CopyUnnoticed,
    /// In eventual mode, a restarted node takes the next name after the one on its disk, which may be an older copy.
    CountedIncarnation,
    /// A log that contradicts a received snapshot is cut before that is durable.
    CutBeforeKept,
    /// A node that lost its disk and formed a cluster alone serves, though its former cluster calls.
    DataForgotten,
    /// A log takes damage for a torn write, and cuts it off.
    DamageCut,
    /// In eventual mode, the time that an answer took is taken for a difference of clocks.
    DelayForClock,
    /// The duty of a leader goes on when another one leads, and its writes count whenever its node leads again.
    DutyGoesOn,
    /// A command of a session that the cluster has forgotten is applied, perhaps again.
    ExpiredSessionApplies,
    /// In eventual mode, a restarted node does not know what was final.
    FinalityForgotten,
    /// A copy of a command that its sender will not ask for again is applied again.
    FloorIgnored,
    /// Each attempt of a client's command has a number of its own, so a retry is a second effect.
    FreshRetry,
    /// In eventual mode, an operation that comes late takes its place, and nothing is applied again.
    LateApplied,
    /// In eventual mode, a node that is shut down does not wait until another one has its operations.
    LeavesAtOnce,
    /// In eventual mode, each copy of a command that was sent twice has a letter.
    LetterTwice,
    /// In eventual mode, a majority that ran all the time stops for a node that went on alone.
    MajorityYields,
    /// In eventual mode, no member revokes the answers of a removed one.
    NoHeir,
    /// In eventual mode, a node stamps by its own clock, however far that is behind most others.
    SlowClockTrusted,
    /// In eventual mode, the members never agree on how far a wrong date has moved the stamps.
    StampsStayAhead,
    /// A leader that restarts goes on in its old term: openraft's default.
    LeaderRestore,
    /// A leader answers reads for as long as it believes in its lease, and does not ask a majority.
    LeaseRead,
    /// A linearizable read is answered at once, from the state as it is here.
    LocalRead,
    /// A log goes on in its next file before the last one is durable.
    LogFilesOverlap,
    /// The next file of a log has its name before it is full of zeros.
    LogFileUnsynced,
    /// The name of a log's next file is not synced.
    LogNameUnsynced,
    /// A member that has moved is called where it was.
    MoveIgnored,
    /// Members that have moved together are not told of each other.
    MoversApart,
    /// A snapshot takes its name, but the directory is not synced.
    NamesUnsynced,
    /// A retry is not recognised, and applied again.
    NoDedup,
    /// A change of the members counts as replicated to a member that was asked and did not answer, so
    /// that one side of it decides alone.
    OneSidedQuorum,
    /// A member takes its own date for the time of an entry.
    OwnTime,
    /// In eventual mode, a promise counts although operations are missing that were given before it.
    PromiseTooEarly,
    /// The log is purged for a snapshot that does not have its name yet, and so is not one after a
    /// restart.
    PurgeEarly,
    /// A read learns how far the leader had committed, but does not wait until the state is there.
    ReadPointSkipped,
    /// A member that refuses a survivor's calls counts as lost, though it is alive.
    RefusalIsLoss,
    /// A member does what its own release does, whatever the others run.
    ReleaseAhead,
    /// A member believes that it was removed, whichever cluster says so.
    RemovalBelieved,
    /// The reply to entries vouches for the news that were handed out after them, sent or not, so that
    /// an old one proves that a leader still leads.
    ReplyPassesForFresh,
    /// In eventual mode, a member comes back with a disk that the others have gone on without.
    RetiredReturns,
    /// A state is saved with entries that the log has not synced.
    SaveAheadOfLog,
    /// The log is purged for a save that is not durable yet.
    SaveUnsynced,
    /// A node does not look whether another cluster serves that was once the same as its own.
    SchismUnnoticed,
    /// A snapshot takes its name before its bytes are synced, whether it was built or received.
    SnapshotUnsynced,
    /// A snapshot claims to hold entries that came after the state in it was captured.
    SnapshotWithoutLastEntry,
    /// A snapshot does not say who the members are.
    SnapshotWithoutMembership,
    /// A snapshot holds the machine, but not the table of what was answered.
    SnapshotWithoutSessions,
    /// A survivor begins anew with its last snapshot, and forgets the log behind it.
    SurvivorForgets,
    /// In eventual mode, a node answers whether or not it holds what a session has seen.
    TokenIgnored,
    /// A restarted node goes on with its old tables, though it has received a newer state.
    TablesTooOld,
    /// The leader's work begins again with the token that it had before.
    TokenRepeated,
    /// A log takes a record that follows a torn one for a sign of damage, though a disk writes in any order.
    TearIsDamage,
    /// A log takes a torn record for a whole one.
    TornTailAccepted,
    /// The leader does not ask the chosen member to take the leadership over.
    TransferForgotten,
    /// A log that was cut has its old end again after a restart.
    TruncateForgets,
    /// A command whose reply was lost is called definitely not executed.
    UnknownAsDefinite,
    /// In eventual mode, a list of members counts although too few have voted for it.
    OneSidedList,
    /// A restarted node does not remember for whom it voted.
    VoteForgotten,
    /// A node that is behind tells a watcher what it has, though the watcher has seen newer things elsewhere.
    WatchGoesBack,
    /// A node that has lost its disk is taken for the one it was, and votes again.
    WipedVotes,
    /// A cluster that serves does not tell one that was recovered from it.
    RivalUntold,
    /// A member of a recovered cluster finds that the former one serves, and its leader does not hear of that.
    RivalKeptQuiet,
    /// The members that an order expects are compared when it arrives, and not at its steps.
    ExpectedOnce,
    /// The log does not note that a new member is a reader.
    ReaderUnnoted,
    /// A new cluster on empty disks serves, although a member that has the data calls it.
    EmptyServes,
    /// A client that cannot reach the leader does not ask another node to pass its command on.
    NotPassedOn,
    /// Each restore of a backup goes on at the same index.
    SameIndex,
    /// A cluster that begins from a backup or a survivor goes on with the last fencing token that it knows.
    TokenFalls,
    /// A watch waits for the position that it has seen in another cluster.
    WatchDeaf,
    /// A restarted node does not fetch the changes from before its snapshot.
    ChangesForgotten,
    /// Members that say the same release are taken for the same program.
    TypesUnasked,
}

#[cfg(any(test, feature = "plant"))]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Plants a bug for everything that the current thread runs from now on, in the place of the last one.
/// `None` plants nothing.
#[cfg(any(test, feature = "plant"))]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Whether the bug is planted.
#[cfg(any(test, feature = "plant"))]
pub fn planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Whether the bug is planted: never, in this build.
#[cfg(not(any(test, feature = "plant")))]
pub(crate) const fn planted(_bug: Bug) -> bool {
    false
}

#[cfg(any(test, feature = "plant"))]
static DATE_AHEAD_MS: AtomicI64 = AtomicI64::new(0);

/// From now on, the date in this whole process is so much ahead of the system's. A negative number sets it back.
#[cfg(any(test, feature = "plant"))]
pub fn set_date_ahead(ms: i64) {
    DATE_AHEAD_MS.store(ms, Ordering::Relaxed);
}

/// The system's date, as wrong as it was set.
#[cfg(any(test, feature = "plant"))]
pub(super) fn date(system: Duration) -> Duration {
    let ms = DATE_AHEAD_MS.load(Ordering::Relaxed);
    let by = Duration::from_millis(ms.unsigned_abs());
    if ms < 0 { system.saturating_sub(by) } else { system.saturating_add(by) }
}

/// The system's date: it is never wrong on purpose in this build.
#[cfg(not(any(test, feature = "plant")))]
pub(super) const fn date(system: Duration) -> Duration {
    system
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// Simulated clusters run side by side, most of them without a bug: one that leaks would accuse
    /// the library of what the kit has done.
    #[test]
    fn nothing_is_planted_unless_asked_for_in_this_thread() {
        assert!(!planted(Bug::NoDedup));
        plant(Some(Bug::NoDedup));
        assert!(planted(Bug::NoDedup) && !planted(Bug::LocalRead));
        let elsewhere = thread::spawn(|| planted(Bug::NoDedup)).join().unwrap();
        assert!(!elsewhere);
        plant(None);
        assert!(!planted(Bug::NoDedup));
    }
}
