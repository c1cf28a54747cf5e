//! How a replica takes a proposal on.
//!
//! Owns the walk of one proposal from its admission to its acknowledgement, and the way of operations to the log.
//!
//! In: proposals of this process and of clients, and operations of other replicas. Out: outcomes, which may
//! still be revoked, of operations that are durable here.
//!
//! Invariants
//! - An outcome is returned only after its operation is durable here; it was applied before.
//! - An error that says that nothing was executed is told before anything was taken up.
//!
//! Does not: number commands, or try again.

use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::{
    Eventual, answer::Answer, log::Operation, receipt::ReceiptId, replica::Replica, session::Token,
    sync::log_failed,
};
use crate::{
    command::{
        applier::Outcome,
        proposal::{Origin, Proposal},
    },
    error::Error,
    plant::{Bug, planted},
    runtime::Runtime,
    storage::Done,
};

/// Word of the log that something is durable.
pub(super) type Synced = oneshot::Receiver<std::io::Result<()>>;

/// A proposal that was taken up.
struct Accepted {
    outcome: Outcome,
    receipt: ReceiptId,
    synced: Synced,
}

pub(super) fn late() -> Error {
    Error::Unknown("the disk did not sync in time".into())
}

impl<R: Runtime> Eventual<R> {
    /// Accepts a proposal; returns once it is durable here, and with it all that the token grew by.
    pub(super) async fn propose(
        &self,
        proposal: Proposal,
        token: &mut Token,
        deadline: R::Instant,
    ) -> Result<(Outcome, ReceiptId), Error> {
        let version = self.version(deadline).await?;
        let (proposal, _permit) =
            self.admission.take_on(proposal, self.machine.accepts, version)?;
        self.take_up(proposal, token, deadline).await
    }

    /// As [`propose`](Self::propose), but for a proposal that was already admitted.
    pub(super) async fn take_up(
        &self,
        proposal: Proposal,
        token: &mut Token,
        deadline: R::Instant,
    ) -> Result<(Outcome, ReceiptId), Error> {
        // The refusal has to arrive in time.
        let patience = Self::part_of(deadline);
        let Accepted { outcome, receipt, synced } = loop {
            let raised = self.raised.notified();
            let waits_for = match self.accept(&proposal, token)? {
                Ok(accepted) => break accepted,
                Err(waits_for) => waits_for,
            };
            if R::timeout_at(patience, raised).await.is_err() {
                return Err(self.explained(waits_for));
            }
        };
        if planted(Bug::AckBeforeSync) {
            return Ok((outcome, receipt));
        }
        match R::timeout_at(deadline, self.synced(synced)).await {
            Ok(synced) => synced?,
            Err(_elapsed) => return Err(late()),
        }
        self.tell_others();
        Ok((outcome, receipt))
    }

    /// Takes a proposal up, unless something must come first that may come soon.
    fn accept(
        &self,
        proposal: &Proposal,
        token: &mut Token,
    ) -> Result<Result<Accepted, Error>, Error> {
        let wall_ms = self.wall.now_ms();
        self.with(|replica| {
            if !replica.knows_session(proposal) {
                return Ok(Err(Error::SessionExpired));
            }
            // Others' may have arrived meanwhile.
            if let Origin::Agree(version) = proposal.origin()
                && version
                    .said()
                    .map_or(replica.version().is_some(), |said| replica.has_agreed(said))
            {
                return Ok(Err(Error::invalid("the members have agreed on that already")));
            }
            if let Some(waits_for) = replica.awaits(wall_ms) {
                return Ok(Ok(Err(waits_for)));
            }
            let operation = match replica.accept(proposal.clone(), wall_ms)? {
                Ok(operation) => operation,
                Err(refused) => return Ok(Err(refused)),
            };
            let (outcome, told) = replica.answer(&operation);
            token.grow(replica);
            let receipt = ReceiptId::of(&operation);
            let (durable, synced) = oneshot::channel();
            self.append(replica, vec![operation], vec![told], durable);
            Ok(Ok(Ok(Accepted { outcome, receipt, synced })))
        })?
    }

    /// Waits until the log says that it has synced. If it could not, the replica stops.
    pub(super) async fn synced(&self, durable: Synced) -> Result<(), Error> {
        match durable.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                self.fail(log_failed(&error));
                Err(Error::Stopped(error.to_string()))
            }
            Err(_dropped) => Err(Error::Stopped("the log is gone".into())),
        }
    }

    /// Hands operations to the log, with what was answered if they were accepted here. Under the replica's lock, so that they
    /// come in order.
    pub(super) fn append(
        &self,
        replica: &Replica,
        operations: Vec<Operation>,
        told: Vec<Answer>,
        durable: oneshot::Sender<std::io::Result<()>>,
    ) {
        let (arrived, count) = (replica.arrived(), self.durable.clone());
        let done: Done = Box::new(move |result| {
            if result.is_ok() {
                count.fetch_max(arrived, Ordering::Release);
            }
            // The caller may have stopped waiting.
            let _ = durable.send(result);
        });
        if let Some(log) = self.log() {
            log.append(operations, told, done);
        }
    }
}
