//! The kinds of bug that can be injected. The lab's catalogue pairs each with the plans that
//! expose it.

/// A deliberate bug that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A bug in the library.
    #[cfg(feature = "plant")]
    Library(sixbells::plant::Bug),
    /// A bug in the simulated log.
    Log(LogBug),
    /// One node's state machine applies some commands differently from the others.
    NondeterministicApply,
    /// The state machine wrongly claims that all its commands commute.
    FalseCommuting,
}

/// A bug at the log's interface to its disk or its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogBug {
    /// Entries are reported as durable before they are fsynced.
    UnsyncedLog,
    /// Votes are reported as durable before they are fsynced.
    UnsyncedVote,
    /// A failed fsync is reported as successful.
    SyncErrorIgnored,
    /// A write to a full disk is reported as successful.
    EnospcSwallowed,
}

impl Bug {
    /// Returns the [`LogBug`], if this is a bug in the log.
    pub fn as_log_bug(self) -> Option<LogBug> {
        match self {
            Bug::Log(bug) => Some(bug),
            _ => None,
        }
    }

    /// Injects a library bug into all code on the current thread, replacing the previous one.
    /// `None`, or a bug outside the library, clears it.
    pub fn inject(bug: Option<Bug>) {
        #[cfg(feature = "plant")]
        sixbells::plant::inject_bug(match bug {
            Some(Bug::Library(bug)) => Some(bug),
            _ => None,
        });
        #[cfg(not(feature = "plant"))]
        let _unused = bug;
    }
}
