//! Checks that at most one side of a split brain keeps acknowledging writes.
//!
//! Once the two sides can reach each other, one client writes to each side continuously. The check
//! fails if both acknowledge a write that was submitted after a grace period for detection. The
//! `scenarios::split_brain` module creates and resolves the split.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{StateMachine, runtime::AsyncRuntime};

use crate::{
    generator::{Generator, Op, Suite},
    sim::{
        Host, OpOutcome, SimRuntime,
        client::{Clients, SimClient},
        plan::RoutingPolicy,
        world::{self, Stream, runtime::reference_time},
    },
};

/// The grace period for detecting a split brain. A member probes once per round and acts on the
/// result in the next. With the longest timeouts of any plan, a round takes up to six seconds.
pub const SPLIT_BRAIN_GRACE: Duration = Duration::from_secs(12);

/// How long to keep writing after the grace period. It spans several restarts of a node that stops
/// itself.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(15);

/// For each side, the submission time of its latest acknowledged write.
type LastAckedWrites = Arc<Mutex<[Option<Duration>; 2]>>;

/// A running check, with one writing client per side.
pub(crate) struct SplitBrainCheck {
    reconnected_at: Duration,
    last_acked: LastAckedWrites,
    client_hosts: Vec<Host>,
}

impl SplitBrainCheck {
    /// Starts the clients. Call this as soon as the two sides can reach each other.
    pub(crate) fn start<S: StateMachine>(
        suite: &Suite<S>,
        clients: &mut Clients<S>,
        sides: [&[Host]; 2],
    ) -> Self {
        let reconnected_at = world::now();
        let last_acked = LastAckedWrites::default();
        let spawn_writer = |(side, nodes): (usize, &[Host])| {
            let client = clients.new_client(nodes, RoutingPolicy::Sticky);
            let host = client.host;
            let clients = clients.clone();
            let generator = (suite.generator)();
            let last_acked = last_acked.clone();
            world::spawn_on(host, write_loop(clients, client, generator, last_acked, side));
            host
        };
        let client_hosts = sides.into_iter().enumerate().map(spawn_writer).collect();
        Self { reconnected_at, last_acked, client_hosts }
    }

    /// Waits for the end of the observation period, and stops the clients.
    ///
    /// # Errors
    /// Fails if both sides acknowledged a write that was submitted after the grace period.
    pub(crate) async fn finish(self) -> Result<(), String> {
        let grace_end = self.reconnected_at + SPLIT_BRAIN_GRACE;
        SimRuntime::sleep((grace_end + OBSERVATION_PERIOD).saturating_sub(world::now())).await;
        self.client_hosts.iter().for_each(|host| world::kill(*host));
        let last_acked = *self.last_acked.lock().unwrap_or_else(PoisonError::into_inner);
        match last_acked.map(|last_acked| last_acked.filter(|at| *at > grace_end)) {
            [Some(one), Some(other)] => Err(format!(
                "split brain: the two sides could reach each other from {:.3} s, but both \
                 acknowledged later writes, submitted at {:.3} s and {:.3} s",
                self.reconnected_at.as_secs_f64(),
                one.as_secs_f64(),
                other.as_secs_f64()
            )),
            _ => Ok(()),
        }
    }
}

async fn write_loop<S: StateMachine>(
    clients: Clients<S>,
    mut client: SimClient<S>,
    mut generator: Box<dyn Generator<S>>,
    last_acked: LastAckedWrites,
    side: usize,
) {
    let mut rng = world::draw(Stream::Load, |rng| SmallRng::seed_from_u64(rng.random()));
    loop {
        let op = generator.next_at(&mut rng, reference_time());
        let is_write = matches!(op, Op::Write(_));
        let submitted_at = world::now();
        let process = client.host;
        let (outcome, _) = clients.perform(&mut client, process, op, None).await;
        if is_write && outcome == OpOutcome::Ok {
            last_acked.lock().unwrap_or_else(PoisonError::into_inner)[side] = Some(submitted_at);
        }
        SimRuntime::sleep(Duration::from_millis(50)).await;
    }
}
