//! The replica's side of a claim.

use super::rules::{Incumbents, not_now};
use crate::{
    config::address::are_equivalent,
    error::{Error, Refusal, StartError},
    runtime::Runtime,
    status::healing::{Assignment, PositionClaim},
    storage::Identity,
    strong::{
        addresses::seeds::Survey,
        context::replica::ReplicaState,
        membership::{MembershipService, join::has_joined},
    },
    transport::{Transport, rpc},
    types::ids::ClusterId,
    why::warnings::WarningKind,
};

impl<R: Runtime> MembershipService<R> {
    /// Finds the leader, and sends it one claim unless nothing remains to be done.
    pub(crate) async fn send_claim(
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

        if !self.has_log() {
            self.mark_disk_as_recent(replica).await?;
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
            result => result,
        }
    }

    fn own_claim(&self, ReplicaState { settings, .. }: &ReplicaState) -> PositionClaim {
        let Identity { node, disk, .. } = self.ctx.identity;
        PositionClaim { node, disk, addr: settings.addr.clone(), list: settings.list.clone() }
    }

    /// Whether this node has applied its promotion, and no abandoned learner has its address.
    pub(crate) fn holds_position(&self, replica: &ReplicaState) -> Result<bool, Error> {
        self.ctx.ensure_running()?;
        let claim = self.own_claim(replica);
        self.ctx.state.with_cached_summary(|state| {
            let incumbents = Incumbents::find(&claim, state.membership(), &state.readers);
            has_joined(claim.node, state.membership(), &state.readers)
                && incumbents.learners.is_empty()
        })
    }

    pub(crate) fn has_log(&self) -> bool {
        self.ctx.has_log() || self.ctx.log_indexes().applied > 0
    }

    pub(crate) fn warn_of_delay(&self, replica: &ReplicaState, error: &Error) {
        let position = replica.settings.position;
        // Until a cluster exists, the bootstrap explains the delay.
        let is_bootstrapping =
            self.ctx.identity.node == position && self.ctx.reported_voters().is_none();
        // After an unknown outcome, the replica is catching up.
        let text = (!is_bootstrapping && error.is_definite()).then(|| {
            format!("replica {position} is waiting to join the cluster: {}", error.to_coded().text)
        });
        self.ctx.warnings.set(WarningKind::Joining, text);
    }

    /// Gives the data directory its new node ID. The node must have stopped.
    pub(crate) async fn store_assignment(&self, assignment: Assignment) -> Result<(), StartError> {
        let (Some(disk), false) = (self.ctx.disk.upgrade(), self.has_log()) else {
            let removal = self.ctx.removal_reason();
            return Err(StartError::Join(Error::Stopped(removal)));
        };
        tracing::info!(node = assignment.node, "this replica is empty, and restarts with a new ID");

        let identity = Identity { node: assignment.node, ..self.ctx.identity.clone() };
        let stored = R::blocking(move || identity.write(&*disk));
        stored.await.map_err(|e| StartError::io("write the identity file", e))?
    }
}
