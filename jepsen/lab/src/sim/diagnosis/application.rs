//! Diagnosis cases caused by the application: a slow `tick`, and incompatible versions.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sixbells::StateMachine;
use sixbells_jepsen::internal::{
    Host, Observation, cluster::upgrade::OldVersion, invariants::liveness::eventually, world,
    world::Observer,
};

use super::DiagnosisRun;
use crate::machine::{Answer, Command, Query, Response, Workbench};

/// How long a slow `tick` takes.
const SLOW_TICK_DURATION: Duration = Duration::from_millis(300);

/// Returns an observer that advances the host's clock during each `tick`. Application code would
/// otherwise take no simulated time.
pub(super) fn slow_tick_observer() -> Observer {
    Box::new(|_, observation| {
        if let Observation::Ticked { node, .. } = observation {
            world::bump_clock(*node, SLOW_TICK_DURATION);
        }
        false
    })
}

/// An older application version that differs only in a custom `Deserialize` implementation.
///
/// Its schema and `RELEASE` match the newer version's. If members could detect the difference, they
/// would reject the new command until all were upgraded, and there would be no fault.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Workbench", into = "Workbench")]
struct SameRelease(Workbench);

/// The key of the list that only the newer version can decode.
const NEW_LIST_KEY: i64 = 77;

/// A command that the older version can decode.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "Command", into = "Command")]
struct Known(Command);

impl TryFrom<Command> for Known {
    type Error = &'static str;

    fn try_from(command: Command) -> Result<Self, Self::Error> {
        match command {
            Command::Append { key: NEW_LIST_KEY, .. } => Err("this program knows no lists"),
            command => Ok(Self(command)),
        }
    }
}

impl From<Known> for Command {
    fn from(known: Known) -> Self {
        known.0
    }
}

impl TryFrom<Workbench> for SameRelease {
    type Error = &'static str;

    /// Rejects states that contain the list. Otherwise, the member would recover from a peer's
    /// snapshot, leaving nothing to diagnose.
    fn try_from(machine: Workbench) -> Result<Self, Self::Error> {
        let has_no_list = machine.query(Query::List(NEW_LIST_KEY)) == Answer::List(Vec::new());
        has_no_list.then_some(Self(machine)).ok_or("this program knows no lists")
    }
}

impl From<SameRelease> for Workbench {
    fn from(older: SameRelease) -> Self {
        older.0
    }
}

impl StateMachine for SameRelease {
    const RELEASE: u32 = Workbench::RELEASE;
    type Command = Known;
    type Response = Response;
    type Query = Query;
    type Answer = Answer;

    fn apply(&mut self, command: Known) -> Response {
        self.0.apply(command.0)
    }

    fn query(&self, query: Query) -> Answer {
        self.0.query(query)
    }
}

/// Returns the application version that the cluster starts with in the mixed-version case.
pub(super) fn old_version(mode: sixbells::Mode) -> OldVersion<Workbench> {
    OldVersion::release_in::<SameRelease>(mode)
}

impl DiagnosisRun {
    /// Acquires a short lease, whose expiry makes every member tick once.
    pub(super) async fn trigger_tick(&self) -> Result<(), String> {
        let acquire = Command::Borrow { key: 1, owner: 1, ms: 1_000 };
        eventually("no lease has been granted", async || {
            self.write_command(self.cluster.leader()?, acquire.clone()).await
        })
        .await
    }

    /// Upgrades all members except `node`, then commits a command that `node` cannot decode.
    pub(super) async fn upgrade_all_except(&self, node: Host, leader: Host) -> Result<(), String> {
        for other in self.others(node) {
            self.cluster.use_new_version(other);
            self.restart(other).await;
        }
        self.make_leader(leader).await?;
        let new = Command::Append { key: NEW_LIST_KEY, value: 1 };
        eventually("the new version's command is still rejected", async || {
            self.write_command(leader, new.clone()).await
        })
        .await
    }
}
