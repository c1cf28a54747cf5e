//! Runs nodes and clients on an old application version, for rolling upgrade tests.
//!
//! [`OldVersion`] erases the type of the old state machine, so the rest of the simulator only uses
//! the new version's types. It starts old nodes, and encodes commands as an old client would. The
//! `admin` module performs the upgrade itself.

use std::{collections::BTreeSet, fmt};

use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};
use sixbells::{Client, Error, Mode, StateMachine};

use super::{
    observer::Subject,
    process::{StartFn, start_strong, starter},
};
use crate::{generator::Op, machine::instrumented::Numbered, sim::random::names::method_of};

type Response<S> = Result<<S as StateMachine>::Response, Error>;
type WriteFn<S> = fn(
    Client<Subject<S>>,
    &Numbered<S>,
    Option<Vec<u8>>,
    Conversion,
) -> Option<BoxFuture<'static, Response<S>>>;
type WriteSamplesFn<S> = fn(Client<Subject<S>>, u64, &BTreeSet<String>) -> BoxFuture<'_, u64>;

/// An old application version from which a cluster is upgraded to `S`.
pub struct OldVersion<S: StateMachine> {
    pub has_lower_release: bool,
    pub(super) start: StartFn<S>,
    write: WriteFn<S>,
    write_samples: WriteSamplesFn<S>,
}

impl<S: StateMachine> Clone for OldVersion<S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S: StateMachine> Copy for OldVersion<S> {}

impl<S: StateMachine> fmt::Debug for OldVersion<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OldVersion").finish_non_exhaustive()
    }
}

impl<S: StateMachine> OldVersion<S> {
    /// Creates the version whose state machine is `M`, for strong mode.
    pub fn release<M: StateMachine>() -> Self {
        Self {
            has_lower_release: M::RELEASE < S::RELEASE,
            start: start_strong::<S, M>,
            write: write::<S, M>,
            write_samples: write_samples::<S, M>,
        }
    }

    /// Like [`release`](Self::release), but for either mode.
    pub fn release_in<M: StateMachine>(mode: Mode) -> Self {
        Self { start: starter::<S, M>(mode), ..Self::release::<M>() }
    }

    /// Sends a command as an old client. Returns `None` if the old version cannot express it
    /// exactly.
    pub fn write(
        self,
        client: Client<Subject<S>>,
        command: &Numbered<S>,
        key: Option<Vec<u8>>,
    ) -> Option<BoxFuture<'static, Response<S>>> {
        (self.write)(client, command, key, Conversion::Exact)
    }

    /// Like [`write`](Self::write), but sends the command even if converting it changes its
    /// meaning.
    pub(crate) fn write_lossy(
        self,
        client: Client<Subject<S>>,
        command: &Numbered<S>,
    ) -> Option<BoxFuture<'static, Response<S>>> {
        (self.write)(client, command, None, Conversion::Lossy)
    }

    /// Sends a synthetic command for each variant of the old command type, numbered from `first`.
    /// Leaves out the `skipped` methods. Returns the next unused number.
    pub(crate) async fn write_samples(
        self,
        client: Client<Subject<S>>,
        first: u64,
        skipped: &BTreeSet<String>,
    ) -> u64 {
        (self.write_samples)(client, first, skipped).await
    }
}

/// One of the two application versions in an upgrade test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppVersion {
    Old,
    New,
}

/// Whether converting a command to the old version may change its meaning.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Conversion {
    Exact,
    Lossy,
}

fn write<S: StateMachine, M: StateMachine>(
    client: Client<Subject<S>>,
    Numbered { number, command }: &Numbered<S>,
    key: Option<Vec<u8>>,
    conversion: Conversion,
) -> Option<BoxFuture<'static, Response<S>>> {
    let old_command: M::Command = convert_via_json(command).ok()?;
    // Skip a command that a round trip changes. If the new version cannot decode it at all, send it
    // anyway, so that the nodes expose the incompatibility.
    if conversion == Conversion::Exact
        && let Ok(round_tripped) = convert_via_json::<_, S::Command>(&old_command)
        && format!("{round_tripped:?}") != format!("{command:?}")
    {
        return None;
    }
    let old_command = Numbered::<M> { number: *number, command: old_command };
    Some(Box::pin(async move { client.write_as::<Subject<M>>(key, old_command).await }))
}

fn write_samples<S: StateMachine, M: StateMachine>(
    client: Client<Subject<S>>,
    mut number: u64,
    skipped: &BTreeSet<String>,
) -> BoxFuture<'_, u64> {
    Box::pin(async move {
        for command in sixbells::schema::samples::<M::Command>() {
            if skipped.contains(&method_of(&Op::<M>::Write(command.clone()))) {
                continue;
            }
            // A member on the new version may reject the command.
            drop(client.write_as::<Subject<M>>(None, Numbered::<M> { number, command }).await);
            number += 1;
        }
        number
    })
}

/// Converts a value to another type through JSON, matching fields by name.
fn convert_via_json<A: Serialize, B: DeserializeOwned>(value: &A) -> serde_json::Result<B> {
    serde_json::from_value(serde_json::to_value(value)?)
}
