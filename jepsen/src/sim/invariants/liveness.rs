//! Bounded waits for liveness checks.
//!
//! Once the `nemesis` has healed all faults, the cluster must make progress
//! within a fixed amount of simulated time. These helpers poll for a condition, and describe it in
//! the error if they time out.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{StateMachine, runtime::AsyncRuntime};

use crate::{
    generator::{Generator, Op, Suite},
    sim::{
        Host, OpOutcome, SimRuntime,
        client::Clients,
        cluster::Cluster,
        plan::RoutingPolicy,
        world::{self, Stream, runtime::reference_time},
    },
};

/// The simulated time that a healed cluster gets for each liveness condition. An election takes
/// only a second or two, but a restarted node may have to fetch a snapshot in small chunks.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(40);

/// How many reads a wait for a write performs before it skips ahead to the generator's next write.
const READS_MAX: usize = 20;

/// A generator that yields this many reads in a row is taken to have no writes.
const DRAWS_MAX: usize = 1_000;

/// Like `poll_until`, with a timeout of `LIVENESS_TIMEOUT`.
pub async fn eventually<T>(
    timeout_message: &str,
    poll: impl AsyncFnMut() -> Option<T>,
) -> Result<T, String> {
    poll_until(LIVENESS_TIMEOUT, timeout_message, poll).await
}

/// Polls until the closure returns `Some`. On timeout, returns an error that ends with
/// `timeout_message`.
pub async fn poll_until<T>(
    timeout: Duration,
    timeout_message: &str,
    mut poll: impl AsyncFnMut() -> Option<T>,
) -> Result<T, String> {
    let deadline = world::now() + timeout;
    loop {
        if let Some(value) = poll().await {
            return Ok(value);
        }
        pause_before_retry(deadline, timeout, timeout_message).await?;
    }
}

/// The part of [`poll_until`] that is not generic, and so is compiled only once.
async fn pause_before_retry(
    deadline: Duration,
    timeout: Duration,
    timeout_message: &str,
) -> Result<(), String> {
    if world::now() >= deadline {
        let seconds = timeout.as_secs();
        return Err(format!("after {seconds} simulated seconds, {timeout_message}"));
    }
    SimRuntime::sleep(Duration::from_millis(200)).await;
    Ok(())
}

/// Returns the generator's next command, or `None` if it only reads.
pub fn next_command<S: StateMachine>(
    generator: &mut dyn Generator<S>,
    rng: &mut SmallRng,
) -> Option<S::Command> {
    (0..DRAWS_MAX).find_map(|_| match generator.next_at(rng, reference_time()) {
        Op::Write(command) => Some(command),
        Op::Read(_) => None,
    })
}

/// Waits until the cluster acknowledges a new write, or a read if the generator has no writes.
pub async fn wait_for_write<S: StateMachine>(
    cluster: &Cluster<S>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
) -> Result<(), String> {
    wait_for_write_via(suite, clients, &cluster.active_nodes()).await
}

/// Like [`wait_for_write`], but with a client that is given only the addresses of `nodes`.
pub async fn wait_for_write_via<S: StateMachine>(
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    nodes: &[Host],
) -> Result<(), String> {
    let mut generator = (suite.generator)();
    let mut client = clients.new_client(nodes, RoutingPolicy::Sticky);
    let mut reads_in_a_row = 0;
    eventually("no new write has succeeded", async || {
        let mut rng = world::draw(Stream::Load, |rng| SmallRng::seed_from_u64(rng.random()));
        let mut op = generator.next_at(&mut rng, reference_time());
        reads_in_a_row = if matches!(op, Op::Read(_)) { reads_in_a_row + 1 } else { 0 };
        let writes_are_rare = reads_in_a_row > READS_MAX;
        if writes_are_rare && let Some(command) = next_command(&mut *generator, &mut rng) {
            op = Op::Write(command);
        }
        let is_proof = matches!(op, Op::Write(_)) || writes_are_rare;

        let process = client.host + world::now().as_secs();
        let (outcome, _) = clients.perform(&mut client, process, op, None).await;
        (outcome == OpOutcome::Ok && is_proof).then_some(())
    })
    .await
}
