//! How the application in a simulated run calls the cluster.
//!
//! Each seed enables a random subset of the methods and habits. A run with few of them uses each
//! often, so that rare pairs meet.

use std::collections::BTreeSet;

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::Mode;
use sixbells_jepsen::internal::{
    plan::Plan,
    scenarios::{Run, Scenario},
};

use crate::machine::Workbench;

/// A request method of `Handle` or `Client`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Method {
    Write,
    /// `write_once_checked`, always with a new key.
    WriteOnce,
    /// `write_once_checked`, sometimes with a key that a different command has used.
    WriteOnceChecked,
    WriteMany,
    WriteAs,
    WriteWithReceipt,
    Session,
    Read,
    ReadWith,
    ReadWithin,
    ReadLocal,
    ReadWithAge,
    ReadStable,
    Watch,
    Changes,
    RevokedAnswersOf,
    Status,
    StatusOf,
    Backup,
}

impl Method {
    const WRITES: &[Self] = &[Self::Write, Self::WriteOnce, Self::WriteOnceChecked];
    const BOTH_MODES: &[Self] = &[
        Self::WriteMany,
        Self::WriteAs,
        Self::Read,
        Self::ReadLocal,
        Self::ReadWithAge,
        Self::Status,
        Self::StatusOf,
        Self::Backup,
    ];
    const STRONG: &[Self] = &[Self::ReadWith, Self::ReadWithin, Self::Watch, Self::Changes];
    const EVENTUAL: &[Self] =
        &[Self::WriteWithReceipt, Self::Session, Self::ReadStable, Self::RevokedAnswersOf];
}

/// What the application calls the cluster through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Access {
    Client,
    /// The `Handle` of any node.
    Handle,
    Both,
}

/// How the application calls the cluster during the safety phase.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Habits {
    pub(crate) methods: BTreeSet<Method>,
    pub(crate) access: Access,
    /// Whether calls at about the same time belong to one trace, and so have one request ID.
    pub(crate) shares_traces: bool,
    /// Whether some clients have a deadline of only a few round trips.
    pub(crate) has_short_deadlines: bool,
    /// Whether the application drops some calls before they complete.
    pub(crate) cancels: bool,
}

impl Scenario<Workbench> for Habits {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        let of_mode = match plan.mode {
            Mode::Strong => Method::STRONG,
            Mode::Eventual => Method::EVENTUAL,
        };

        let mut methods = BTreeSet::from([Method::WRITES[rng.random_range(0..3)]]);
        methods.extend(Method::WRITES.iter().filter(|_| rng.random_bool(0.4)));
        methods.extend(Method::BOTH_MODES.iter().chain(of_mode).filter(|_| rng.random_bool(0.25)));

        // Runs leader tasks, which call `Lead::write`.
        plan.watched |= plan.mode == Mode::Strong && rng.random_bool(0.1);
        // A small limit could evict a key before its retry arrives, which applies the command twice.
        plan.limits.keys_max = plan.limits.keys_max.max(1_000);

        Some(Self {
            methods,
            access: [Access::Client, Access::Handle, Access::Both][rng.random_range(0..3)],
            shares_traces: rng.random_bool(0.7),
            has_short_deadlines: rng.random_bool(0.7),
            cancels: rng.random_bool(0.4),
        })
    }

    fn spawn(&self, run: &mut Run<Workbench>) {
        super::spawn(&run.cluster, &mut run.clients, &run.plan, self);
    }
}
