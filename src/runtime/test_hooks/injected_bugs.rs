//! Injected bugs, which show that the test kit can detect real ones.
//!
//! Each [`Bug`] is a plausible implementation mistake, guarded by a call to `bug_injected` at the
//! place where it would occur.
//!
//! To read the production code, treat `bug_injected` as `false`. A hook is always a plain condition
//! with the correct path first: `if !bug_injected(..) { correct } else { wrong }`. A bug that only
//! skips a step is a guard, or the last operand of an existing condition.
//!
//! Without the "plant" Cargo feature, `bug_injected` is a constant `false`, and the guarded code is
//! compiled out. With it, a bug is enabled per thread, because each simulated cluster runs on one
//! thread and many run in one process.
//!
//! Bugs in a custom log, network or state machine are injected by the test code that supplies it.

/// A bug that can be injected. Each variant describes the misbehaviour that tests must detect, and
/// has the name that `cargo jepsen bugs` gives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Bug {
    /// A write counts as replicated to a follower that never responded.
    AckBeforeQuorum,
    /// In eventual mode, a write is acknowledged before it is durable.
    AckBeforeSync,
    /// A state that was once fresh satisfies staleness bounds forever.
    AgeIgnored,
    /// A backup uses the local state without waiting for it to be up to date.
    BackupAtOnce,
    /// The log trusts the page cache, which may hold data that a failed fsync never persisted.
    CacheBelieved,
    /// A restarted node does not fetch the changes from before its snapshot.
    ChangesForgotten,
    /// A node reports changes as lost without asking its peers for them.
    ChangesGoneEarly,
    /// A change feed consumer is not notified that some changes are no longer retained.
    ChangesMissed,
    /// A node that fetches missing changes from a peer skips the first one.
    ChangesSkipped,
    /// In eventual mode, timestamps follow the local clock even if it is far ahead of the majority.
    ClockTrusted,
    /// A newer version's command is proposed before the oldest member has checked it.
    CommandUnread,
    /// A restarted node treats its whole log as committed, and applies uncommitted entries.
    CommittedTooFar,
    /// In eventual mode, a node does not detect another process with the same node ID.
    CopyUnnoticed,
    /// The log mistakes corruption for a torn write and truncates it.
    CorruptionTruncated,
    /// In eventual mode, a restarted node increments its stored incarnation, which reuses one if
    /// the disk was rolled back.
    CountedIncarnation,
    /// In eventual mode, response latency is mistaken for clock skew.
    DelayForClock,
    /// A new disk is trusted after the heal interval, even while another voter's disk is missing.
    DiskTrustedByAge,
    /// In eventual mode, each duplicate of a command gets its own revocation notice.
    DuplicateNotice,
    /// A cluster bootstrapped on empty disks keeps serving after a member with data contacts it.
    EmptyServes,
    /// A member applies an entry with its own wall clock instead of cluster time.
    EntryTimeFromLocalClock,
    /// An admin operation's expected membership is checked only on arrival, not at each step.
    ExpectedOnce,
    /// A command from an expired session is applied, possibly for the second time.
    ExpiredSessionApplies,
    /// In eventual mode, an operation becomes final before every member has stored it.
    FinalBeforeStored,
    /// In eventual mode, a closed timestamp is accepted while earlier operations are missing.
    FinalTooEarly,
    /// In eventual mode, a restarted node forgets which operations were final.
    FinalityForgotten,
    /// Replication batches and their timeouts do not adapt to a slow link.
    FixedAppendSize,
    /// A live cluster does not notify a cluster that was force-recovered from it.
    ForkNotNotified,
    /// Leadership transfers ignore a member's backlog of unapplied entries.
    IgnoreApplyBacklog,
    /// The leader takes a proposal for the retry of a timed-out one if their request IDs are equal.
    JoinByRequestId,
    /// A delayed duplicate of a command that its client has acknowledged is applied again.
    LateDuplicateApplied,
    /// In eventual mode, a late operation is inserted without reapplying those after it.
    LateOperationNotReplayed,
    /// The leader serves reads under its lease, without confirming leadership with a majority.
    LeaseRead,
    /// In eventual mode, a node shuts down before a peer has received its operations.
    LeavesAtOnce,
    /// A linearizable read is served immediately from the local state.
    LocalRead,
    /// A new log segment is renamed into place before it is durably zero-filled.
    LogFileUnsynced,
    /// The log writes to its next segment before the previous one is durable.
    LogFilesOverlap,
    /// The directory is not fsynced after a log segment is created.
    LogNameUnsynced,
    /// A follower's request for a read index confirms the leader, even if the two are no majority.
    MinorityConfirms,
    /// In eventual mode, a membership takes effect without a majority of votes.
    MinorityRemovesMembers,
    /// A member that has moved is still contacted at its old address.
    MoveIgnored,
    /// Members that moved at the same time do not learn each other's new addresses.
    MoversApart,
    /// The directory is not fsynced after a snapshot is renamed into place.
    NamesUnsynced,
    /// A retry is applied again instead of being deduplicated.
    NoDedup,
    /// In eventual mode, a node never uses a relay to reach a member.
    NoRelay,
    /// A leader whose `apply` is blocked or far behind keeps the leadership.
    NoStalledHandover,
    /// A client that cannot reach the leader does not ask another node to forward its command.
    NotPassedOn,
    /// In eventual mode, no member takes over the revocations of a removed member.
    NoticesNotInherited,
    /// A membership change counts as replicated to a member that never responded, so that one half
    /// of the joint configuration commits it alone.
    OneSidedQuorum,
    /// In eventual mode, a member accepts any disk under a peer's ID.
    OtherDiskAccepted,
    /// The log is purged before its snapshot is renamed into place, so a restart finds neither.
    PurgeEarly,
    /// A read shares a read index whose fetch started before the read did.
    ReadJoinsLate,
    /// A read obtains the read index but does not wait for it to be applied.
    ReadPointSkipped,
    /// The log does not record that a new member is a learner.
    ReaderUnnoted,
    /// Forced recovery starts from the last snapshot and discards the log after it.
    RecoveryDropsLog,
    /// A `write_many` batch is refused because one command panics, but its other commands are logged.
    RefusedBatchLogged,
    /// Forced recovery treats a live member as lost because it rejects the survivor's RPCs.
    RefusedPeerCountedLost,
    /// A member uses its own application version instead of the one the cluster has agreed on.
    ReleaseAhead,
    /// A member accepts a notice of its removal from any cluster.
    RemovalBelieved,
    /// In eventual mode, a restarted node forgets the responses that it has returned.
    RestartDropsNotices,
    /// After a restore or forced recovery, fencing tokens resume from the last known one.
    RestoreLowersToken,
    /// A forced recovery is offered and accepted beside a restored cluster.
    RestoreOverlooked,
    /// Every restore of a backup resumes at the same log index.
    RestoreReusesIndexes,
    /// Each retry gets a new sequence number, so the command takes effect twice.
    RetryRenumbered,
    /// A member of a recovered cluster detects split brain but does not notify its leader.
    RivalKeptQuiet,
    /// A checkpoint includes entries that the log has not fsynced.
    SaveAheadOfLog,
    /// The log is purged before the checkpoint that covers it is durable.
    SaveUnsynced,
    /// In eventual mode, timestamps follow the local clock even if it is far behind the majority.
    SlowClockTrusted,
    /// A built or received snapshot is renamed into place before it is fsynced.
    SnapshotUnsynced,
    /// A snapshot claims to include entries that were applied after its state was captured.
    SnapshotWithoutLastEntry,
    /// A snapshot omits the membership.
    SnapshotWithoutMembership,
    /// A snapshot omits the session table.
    SnapshotWithoutSessions,
    /// A node does not check for split brain with a cluster that shares its history.
    SplitBrainUndetected,
    /// An AppendEntries response also acknowledges later heartbeats, so a stale response confirms
    /// leadership.
    StaleHeartbeatConfirms,
    /// In eventual mode, members never agree on how far a wrong clock advanced the timestamps.
    StampsStayAhead,
    /// A restarted node uses its old tables even though it has received a newer snapshot.
    TablesTooOld,
    /// A leader task survives the loss of leadership, and its writes succeed in later terms.
    TaskOutlivesLeadership,
    /// The log treats a valid record after a torn one as corruption, although disks reorder writes.
    TearIsDamage,
    /// In eventual mode, a node responds without having the operations that the session has seen.
    TokenIgnored,
    /// A restarted leader task reuses its previous fencing token.
    TokenRepeated,
    /// The log accepts a torn record as complete.
    TornTail,
    /// The leader never notifies the target of a leadership transfer.
    TransferForgotten,
    /// A log that conflicts with a received snapshot is truncated before the snapshot is durable.
    TruncateBeforeSnapshot,
    /// Truncated log entries reappear after a restart.
    TruncationNotDurable,
    /// Members with the same application version are assumed to have the same schema.
    TypesUnasked,
    /// A command whose response was lost is reported as definitely not applied.
    UnknownAsDefinite,
    /// A restarted node forgets its vote.
    VoteForgotten,
    /// A watch waits for a position that it saw in a different cluster.
    WatchDeaf,
    /// A lagging node sends a watcher an older state than it has already seen.
    WatchGoesBack,
    /// A node that lost its disk and bootstrapped alone keeps serving after its former cluster
    /// contacts it.
    WipedNodeServesAlone,
    /// A node that has lost its disk votes again under its old identity.
    WipedVotes,
}

#[cfg(any(test, feature = "plant"))]
thread_local! {
    static INJECTED_BUG: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Injects `bug` on the current thread, replacing any previous one. `None` clears it.
#[cfg(any(test, feature = "plant"))]
pub fn inject_bug(bug: Option<Bug>) {
    INJECTED_BUG.set(bug);
}

/// Whether `bug` is injected on the current thread.
#[cfg(any(test, feature = "plant"))]
pub fn bug_injected(bug: Bug) -> bool {
    INJECTED_BUG.get() == Some(bug)
}

/// Always `false`, because this build has no injected bugs.
#[cfg(not(any(test, feature = "plant")))]
pub(crate) const fn bug_injected(_bug: Bug) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// Simulations run in parallel, so a bug that leaked across threads would cause false failures.
    #[test]
    fn injected_bug_is_thread_local() {
        assert!(!bug_injected(Bug::NoDedup));
        inject_bug(Some(Bug::NoDedup));
        assert!(bug_injected(Bug::NoDedup) && !bug_injected(Bug::LocalRead));
        let elsewhere = thread::spawn(|| bug_injected(Bug::NoDedup)).join().unwrap();
        assert!(!elsewhere);
        inject_bug(None);
        assert!(!bug_injected(Bug::NoDedup));
    }
}
