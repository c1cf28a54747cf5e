//! What the clients observed in one mode. This is plain data, without any analysis.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use sixbells::{Error, Mode};

use super::Customer;

/// One run of the scenario.
#[derive(Clone, Debug)]
pub(super) struct Recording {
    pub(super) mode: Mode,
    pub(super) partition: Partition,
    /// The balance reads of the open-loop clients.
    pub(super) reads: Vec<Request>,
    /// The balance reads with `read_local`, at the isolated node.
    pub(super) local_reads: Vec<Request>,
    /// One withdrawal per customer, the minority side first.
    pub(super) withdrawals: Vec<Withdrawal>,
    pub(super) steady: SteadyWrites,
    /// Each node's local state over time. A sample is kept only if the state changed.
    pub(super) states: BTreeMap<u64, Vec<(Duration, Account)>>,
    /// The state that all nodes ended with, or `None` if they did not converge.
    pub(super) converged: Option<Account>,
    /// The requests that measure each read method.
    pub(super) probes: Vec<(ReadMethod, Vec<Request>)>,
    /// Describes a node that crashed or panicked, if any did.
    pub(super) crash: Option<String>,
}

/// The runs of one mode that have only steady writes.
#[derive(Clone, Debug, Default)]
pub(super) struct Experiments {
    /// The node that is down for a part of the `outage` run.
    pub(super) killed: u64,
    /// The writes at the other two nodes.
    pub(super) outage: SteadyWrites,
    /// The writes at every node, in a run with slow links between the nodes.
    pub(super) wide_area: SteadyWrites,
    /// The leader in the `wide_area` run, if the mode has one.
    pub(super) wide_area_leader: Option<u64>,
    /// Describes a node that crashed or panicked, if any did.
    pub(super) crash: Option<String>,
}

/// Open-loop increments of one counter.
#[derive(Clone, Debug, Default)]
pub(super) struct SteadyWrites {
    pub(super) writes: Vec<Write>,
    /// The counter's value after the last write, if it could be read.
    pub(super) count: Option<i64>,
}

/// Which node was cut off, and when.
#[derive(Clone, Debug)]
pub(super) struct Partition {
    pub(super) isolated: u64,
    pub(super) during: Range<Duration>,
}

/// A client request and its result.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) client: u64,
    pub(super) node: u64,
    pub(super) action: Action,
    pub(super) start: Duration,
    pub(super) end: Duration,
    pub(super) result: Result<Reply, Error>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Open,
    /// Withdraws this amount.
    Withdraw(u32),
    Increment,
    Read,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// The write was acknowledged.
    Done,
    /// The bank declined the withdrawal.
    Declined,
    /// The result of a read.
    Value(i64),
}

/// A write, and what became of its response.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) request: Request,
    /// `None` if there was no response, or if it was still tentative when the client gave up.
    pub(super) settled: Option<Settlement>,
}

/// When the client learned that a response was final or revoked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settlement {
    pub(super) at: Duration,
    pub(super) is_revoked: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Withdrawal {
    pub(super) customer: Customer,
    pub(super) write: Write,
}

/// One node's view of the account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Account {
    pub(super) balance: i64,
    /// The customers whose withdrawals took effect.
    pub(super) paid: Vec<&'static str>,
}

/// A way to read: one row of the guarantee matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadMethod {
    Linearizable,
    Within,
    Local,
    Eventual,
    Session,
    Stable,
}

impl Request {
    /// The value that a successful read returned.
    pub(super) fn value(&self) -> Option<i64> {
        match self.result {
            Ok(Reply::Value(value)) => Some(value),
            _ => None,
        }
    }

    /// Whether this is a write that was reported as successful.
    pub(super) fn is_acknowledged(&self) -> bool {
        self.result == Ok(Reply::Done)
    }
}

impl Write {
    pub(super) fn is_revoked(&self) -> bool {
        self.settled.is_some_and(|settled| settled.is_revoked)
    }

    /// When the response became final, unless it was revoked.
    pub(super) fn final_at(&self) -> Option<Duration> {
        let settled = self.settled?;
        (!settled.is_revoked).then_some(settled.at)
    }
}

impl ReadMethod {
    /// The methods that `mode` offers, its default first.
    pub(super) fn for_mode(mode: Mode) -> [Self; 3] {
        match mode {
            Mode::Strong => [Self::Linearizable, Self::Within, Self::Local],
            Mode::Eventual => [Self::Eventual, Self::Session, Self::Stable],
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Linearizable | Self::Eventual => "read",
            Self::Within => "read_within",
            Self::Local => "read_local",
            Self::Session => "session.read",
            Self::Stable => "read_stable",
        }
    }
}

/// Classifies an error by its variant, so that reports do not depend on its message.
pub(super) fn error_kind(error: &Error) -> &'static str {
    match error {
        Error::NotLeader { .. } => "no leader",
        Error::Unavailable(_) => "unavailable",
        Error::Overloaded(_) => "overloaded",
        Error::NotYet(_) => "node behind session",
        Error::SessionExpired => "session expired",
        Error::Stopped(_) => "node stopped",
        _ if error.is_definite() => "rejected",
        _ => "no response",
    }
}
