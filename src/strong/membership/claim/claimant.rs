//! The replica's side of a claim.

use std::{future::pending, pin::pin, time::Duration};

use super::rules::{Incumbents, format_wait, not_now};
use crate::{
    config::address::are_equivalent,
    error::{Error, Refusal, StartError},
    error_code::{CodedError, ErrorCode},
    runtime::{Instant, Runtime, Select2},
    status::healing::{Assignment, PositionClaim},
    storage::{Identity, heal_marker::HealMarker},
    strong::{
        addresses::seeds::Survey,
        context::replica::ReplicaState,
        membership::{MembershipService, join::has_joined},
        shared::POLL_INTERVAL,
    },
    transport::{ANY_CLUSTER_ID, Transport, rpc},
    types::ids::ClusterId,
    why::warnings::WarningKind,
};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// How long a new replica's claims may fail before it warns. An election takes less.
const WARN_AFTER: Duration = Duration::from_secs(3);

impl<R: Runtime> MembershipService<R> {
    /// Makes a node without a log a voter, or returns the ID under which it must restart. Unless it
    /// heals, it asks through `client` if there is one, so that the leader checks for admin rights.
    pub(crate) async fn join_or_claim(
        &self,
        client: Option<&dyn Transport>,
    ) -> Result<Option<Assignment>, Error> {
        let Some(replica) = &self.ctx.replica else {
            return self.join(client).await.map(|()| None);
        };
        let _joining = self.join_lock.lock().await;

        // A bootstrap or an operator can also make this node a voter.
        let settled = pin!(async {
            while !self.holds_position(replica)? {
                R::sleep(POLL_INTERVAL).await;
            }
            Ok::<_, Error>(())
        });
        let claims = pin!(self.repeat_claim(replica, client.unwrap_or(&*self.ctx.transport)));
        match R::select2(settled, claims).await {
            Select2::First(settled) => settled?,
            Select2::Second(assignment) => return assignment.map(Some),
        }
        self.on_position_held(replica).await;
        Ok(None)
    }

    /// Claims until the leader assigns another ID, or rejects this replica's settings.
    async fn repeat_claim(
        &self,
        replica: &ReplicaState,
        transport: &dyn Transport,
    ) -> Result<Assignment, Error> {
        let started = R::Instant::now();
        loop {
            match self.send_claim(replica, transport, ANY_CLUSTER_ID).await {
                Ok(Some(assignment)) => return Ok(assignment),
                Ok(None) => {}
                Err(error) => match error.code() {
                    ErrorCode::Misconfigured => return Err(error),
                    _ if started.elapsed() >= WARN_AFTER => self.warn_of_delay(replica, &error),
                    _ => {}
                },
            }
            R::sleep((started.elapsed() / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
        }
    }

    /// Keeps a replica that has a log the only member at its address. Returns only if the cluster
    /// has no place for its data directory.
    pub(crate) async fn claim_loop(&self) -> CodedError {
        let Some(replica) = &self.ctx.replica else { return pending().await };
        loop {
            // Sleep first, so that a member that has restarted can learn what is committed.
            R::sleep(RETRY_DELAY_MAX).await;
            drop(self.join_lock.lock().await);
            let Ok(holds_position) = self.holds_position(replica) else { continue };
            if holds_position {
                self.on_position_held(replica).await;
            }
            // A voter without a leader asks too. It may have been replaced so long ago that none of
            // the members in its log can tell it.
            if !self.has_log() || (holds_position && self.ctx.live_leader().is_some()) {
                continue;
            }

            let cluster_id = self.ctx.cluster_meta.cluster_id();
            match self.send_claim(replica, &*self.ctx.transport, cluster_id).await {
                Ok(Some(_)) => return self.ctx.removal_reason(),
                Err(error) if !holds_position => self.warn_of_delay(replica, &error),
                Ok(None) | Err(_) => {}
            }
        }
    }

    /// Finds the leader, and sends it one claim unless nothing remains to be done.
    async fn send_claim(
        &self,
        replica: &ReplicaState,
        transport: &dyn Transport,
        cluster_id: ClusterId,
    ) -> Result<Option<Assignment>, Error> {
        let as_member = &*self.ctx.transport;
        let survey = Survey::run(as_member, cluster_id, self.addresses.seeds_and_members()).await;
        *replica.reported_voters.lock() = survey.voters();
        // Only a leader's rejection is final. Any other replica may itself be misconfigured.
        let (leader, status) = survey.into_leader().map_err(|it| not_now(it.to_coded().text))?;

        // A founder needs no claim, and so no admin rights, while it waits for its first entry.
        let claim = self.own_claim(replica);
        if status.voters.get(&claim.node).is_some_and(|voter| voter.disk == claim.disk)
            && !status.learners.values().any(|it| are_equivalent(&it.addr, &claim.addr))
        {
            return Ok(None);
        }

        // A voter's position is already approved, and its certificate admits it as a member.
        let is_healing = status.voters.values().any(|it| are_equivalent(&it.addr, &claim.addr));
        let transport = if is_healing { as_member } else { transport };
        match self.ask_leader(transport, &leader, rpc::Claim { claim }).await {
            Err(error) if !is_healing && error.refusal() == Some(Refusal::Forbidden) => {
                Err(not_now(format!(
                    "{}. A new position needs approval: run `sixbells members add {} {}`, or grant \
                     admin rights to its certificate on every member",
                    error.to_coded().text,
                    self.ctx.identity.node,
                    replica.settings.addr
                )))
            }
            Err(error) if error.code() == ErrorCode::OlderBuild => {
                Err(not_now("the leader runs a sixbells build without replicas. Upgrade it first"))
            }
            result => result,
        }
    }

    fn own_claim(&self, ReplicaState { settings, .. }: &ReplicaState) -> PositionClaim {
        let Identity { node, disk, .. } = self.ctx.identity;
        PositionClaim { node, disk, addr: settings.addr.clone(), list: settings.list.clone() }
    }

    /// Whether this node has applied its promotion, and no abandoned learner has its address.
    fn holds_position(&self, replica: &ReplicaState) -> Result<bool, Error> {
        self.ctx.ensure_running()?;
        let claim = self.own_claim(replica);
        self.ctx.state.with_cached_summary(|state| {
            let incumbents = Incumbents::find(&claim, state.membership(), &state.read_replicas);
            has_joined(claim.node, state.membership(), &state.read_replicas)
                && incumbents.learners.is_empty()
        })
    }

    fn has_log(&self) -> bool {
        self.ctx.log.upgrade().is_none_or(|log| log.state().last.is_some())
            || self.ctx.log_indexes().applied > 0
    }

    /// Records the end of a healing, and warns for as long as it delays other healings.
    async fn on_position_held(&self, replica: &ReplicaState) {
        self.ctx.warnings.clear(WarningKind::Joining);
        let Some(marker) = *replica.heal_marker.lock() else { return };

        if marker == HealMarker::Started
            && let Some(disk) = self.ctx.disk.upgrade()
        {
            let finished = HealMarker::Finished { wall_time: R::wall() };
            *replica.heal_marker.lock() = Some(finished);
            // After a failure, the interval only starts again at the next restart.
            if let Err(error) = R::blocking(move || finished.write(&*disk)).await.flatten() {
                tracing::warn!(%error, "failed to record the time of the healing");
            }
        }

        let wait = replica.settings.heal_interval.saturating_sub(marker.age(R::wall()));
        let text = (!wait.is_zero()).then(|| {
            format!(
                "replica {} started without its data, and has healed as node {}. Check that its \
                 data directory is on a persistent volume. No other replica heals for {}",
                replica.settings.position,
                self.ctx.identity.node,
                format_wait(wait)
            )
        });
        self.ctx.warnings.set(WarningKind::Healed, text);
    }

    fn warn_of_delay(&self, replica: &ReplicaState, error: &Error) {
        let position = replica.settings.position;
        // Until a cluster exists, the bootstrap explains the delay.
        let is_bootstrapping =
            self.ctx.identity.node == position && self.ctx.reported_voters().is_none();
        let text = (!is_bootstrapping).then(|| {
            format!("replica {position} is waiting to join the cluster: {}", error.to_coded().text)
        });
        self.ctx.warnings.set(WarningKind::Joining, text);
    }

    /// Gives the data directory its new node ID. The node must have stopped.
    pub(crate) async fn store_assignment(&self, assignment: Assignment) -> Result<(), StartError> {
        let (Some(disk), false) = (self.ctx.disk.upgrade(), self.has_log()) else {
            let removal = self.ctx.removal_reason();
            return Err(StartError::Join(Error::from_coded(Error::Stopped, removal)));
        };
        tracing::info!(node = assignment.node, "this replica is empty, and restarts with a new ID");

        let identity = Identity { node: assignment.node, ..self.ctx.identity.clone() };
        let stored = R::blocking(move || {
            if assignment.is_healing {
                let written = HealMarker::Started.write(&*disk);
                written.map_err(|e| StartError::io("record the healing", e))?;
            }
            identity.write(&*disk)
        });
        stored.await.map_err(|e| StartError::io("write the identity file", e))?
    }
}
