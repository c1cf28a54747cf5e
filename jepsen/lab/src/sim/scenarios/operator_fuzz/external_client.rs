//! Long-lived clients that reach the cluster only through a load balancer.
//!
//! The clients outlive restores and forced recoveries. Whenever the current cluster is available:
//!
//! - A client can write, even on the old application version, and its watch sees the write within
//!   seconds.
//! - That also holds for a client that was suspended for an hour. A restored or recovered cluster
//!   rejects the change feed position that this client saved earlier.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use sixbells::{Client, ClientConfig, Error, ErrorCode, StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, SimRuntime,
    cluster::{CLUSTER, Cluster, observer::Subject},
    invariants::liveness::{eventually, poll_until},
    machine::instrumented::Question,
    world,
    world::network::LoadBalancer,
};

use super::{
    checks::{StateSummary, summary},
    scenario::OperatorScenario,
};

/// The timeout for client checks. A client sticks to its previous cluster for 10 s after that
/// cluster last had a leader.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(25);

/// The timeout for a watch. A lost request costs it a full deadline, and each unreachable member
/// costs another second.
const WATCH_TIMEOUT: Duration = Duration::from_secs(12);

const SUSPEND_DURATION: Duration = Duration::from_hours(1);

/// A client behind a load balancer, with a watch on the cluster's state.
pub(super) struct ExternalClient<S: StateMachine> {
    host: Host,
    balancer: Arc<LoadBalancer>,
    client: Client<Subject<S>>,
    /// The latest state that the watch delivered.
    watched_state: Arc<Mutex<Option<StateSummary>>>,
}

impl<S: StateMachine> ExternalClient<S> {
    pub(super) fn new(cluster: &Cluster<S>, host: Host) -> Self {
        world::boot(host);
        let balancer = LoadBalancer::new(&cluster.network, host, CLUSTER);
        let config = ClientConfig {
            cluster: CLUSTER.to_owned(),
            deadline: Duration::from_secs(4),
            ..ClientConfig::default()
        };
        let client = world::on(host, || {
            Client::with_transport::<SimRuntime>(balancer.clone(), [LoadBalancer::ADDRESS], config)
        });
        let client =
            client.unwrap_or_else(|error| unreachable!("invalid client configuration: {error}"));

        let watched_state = Arc::new(Mutex::new(None));
        let mut watch = client.watch(Question::Summary);
        let state_slot = watched_state.clone();
        world::spawn_on(host, async move {
            loop {
                match watch.next().await {
                    Ok(answer) => {
                        *state_slot.lock().unwrap_or_else(PoisonError::into_inner) =
                            summary::<S>(&answer);
                    }
                    Err(_) => SimRuntime::sleep(Duration::from_millis(200)).await,
                }
            }
        });

        Self { host, balancer, client, watched_state }
    }

    /// Runs a request on this client's host, so that it uses that clock. Returns `None` on timeout.
    async fn run_on_host<T: Send + 'static>(
        &self,
        request: impl Future<Output = T> + 'static,
    ) -> Option<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        world::spawn_on(self.host, async move { drop(sender.send(request.await)) });
        SimRuntime::timeout(CLIENT_TIMEOUT, receiver).await.ok()?.ok()
    }
}

impl<S: StateMachine> Drop for ExternalClient<S> {
    fn drop(&mut self) {
        world::kill(self.host);
    }
}

impl<S: StateMachine> OperatorScenario<'_, S> {
    /// Picks an available member as the balancer's backend. Prefers a follower, to test forwarding.
    async fn pick_backend(&self) -> Option<Host> {
        let leader = self.leader();
        let writable = self.probe_writable_nodes().await;
        let members = self.members().into_iter();
        let serving = members.filter(|node| writable.contains(node) && self.is_current(*node));
        serving.min_by_key(|node| Some(*node) == leader)
    }

    /// Picks another backend if an unfinished admin operation has since removed the current one.
    async fn replace_retired_backend(&self, external: &ExternalClient<S>, backend: &mut Host) {
        if !self.cluster.active_nodes().contains(backend)
            && let Some(node) = self.pick_backend().await
        {
            external.balancer.set_backend(self.cluster.address_of(node));
            *backend = node;
        }
    }

    /// Checks that the client can write, and that its watch sees the write.
    pub(super) async fn check_client(&self, external: &ExternalClient<S>) -> Result<(), String> {
        let Some(mut node) = self.pick_backend().await else { return Ok(()) };
        external.balancer.set_backend(self.cluster.address_of(node));
        let Some((before, _)) = self.read_state(node).await else { return Ok(()) };

        let mut error = String::new();
        let mut needs_upgrade = false;
        let write = async || {
            self.replace_retired_backend(external, &mut node).await;
            let client = external.client.clone();
            let command = self.generate_command().ok()?;
            let old_version =
                self.cluster.old_version().filter(|_| command.number.is_multiple_of(2));
            let written = match old_version
                .and_then(|old_version| old_version.write(client.clone(), &command, None))
            {
                Some(written) => external.run_on_host(written).await?,
                None => external.run_on_host(async move { client.write(command).await }).await?,
            };
            needs_upgrade = written.as_ref().is_err_and(|e| e.code() == ErrorCode::OlderRelease);
            written.map_err(|e| error = e.to_string()).ok()
        };
        let written =
            poll_until(CLIENT_TIMEOUT, "a client behind a load balancer cannot write", write).await;
        // A rolled-back member may support none of this workload's commands.
        if needs_upgrade && self.has_outdated_node() {
            return Ok(());
        }
        written.map_err(|message| format!("{message}: {error}"))?;

        // A follower forwards writes even while it catches up, but can serve no watch until then.
        let read_backend = async || {
            self.replace_retired_backend(external, &mut node).await;
            self.read_state(node).await
        };
        let timeout_message = "a member that forwards writes cannot serve a read";
        let (after, _) = eventually(timeout_message, read_backend).await?;
        if after == before {
            return Err(
                "a write was acknowledged but not applied, which indicates a reused session ID"
                    .to_owned(),
            );
        }

        let watch_caught_up = async || {
            self.replace_retired_backend(external, &mut node).await;
            let (state, _) = self.read_state(node).await?;
            let watched_state =
                *external.watched_state.lock().unwrap_or_else(PoisonError::into_inner);
            (watched_state == Some(state)).then_some(())
        };
        let timeout_message = "a watch behind a load balancer has not received the latest change";
        poll_until(WATCH_TIMEOUT, timeout_message, watch_caught_up).await
    }

    /// Checks the client and then suspends its host. Returns the change feed position to resume
    /// from.
    pub(super) async fn suspend_client(
        &self,
        external: &ExternalClient<S>,
    ) -> Result<Option<u64>, String> {
        self.check_client(external).await?;
        world::pause(external.host);
        let Some(leader) = self.leader() else { return Ok(None) };
        Ok(self.read_state(leader).await.map(|(_, position)| position))
    }

    /// Resumes the client with its clock an hour ahead, and checks it again. After a restore or a
    /// forced recovery, its saved position must be rejected.
    pub(super) async fn resume_client(
        &self,
        external: &ExternalClient<S>,
        saved_position: Option<u64>,
    ) -> Result<(), String> {
        world::bump_clock(external.host, SUSPEND_DURATION);
        world::resume(external.host);
        self.check_client(external)
            .await
            .map_err(|message| format!("after the client was suspended for an hour: {message}"))?;

        let Some(saved_position) =
            saved_position.filter(|_| self.uniqueness.generation(self.current) > 0)
        else {
            return Ok(());
        };
        let resume_feed = async || {
            let client = external.client.clone();
            let result = external
                .run_on_host(async move { client.changes(saved_position).next().await.map(drop) })
                .await;
            // Retry as a consumer would, because a message or a connection may have been lost.
            result.filter(|result| !result.as_ref().is_err_and(Error::is_retryable))
        };
        match poll_until(CLIENT_TIMEOUT, "", resume_feed).await.ok() {
            Some(Err(error)) if error.refusal().is_some() => Ok(()),
            result => Err(format!(
                "resuming a change feed from a position in the original cluster should be \
                 rejected, but returned {result:?}"
            )),
        }
    }
}
