//! Commands of clients that arrived together.
//!
//! Owns what is done once for all of them: they are taken up under one lock, go to the log as one, and are
//! acknowledged with one token, for all have seen the same by then.
//!
//! Invariants
//! - Each is admitted, refused or timed out by itself, as if it had come alone.
//! - A command that has to wait for operations that its token names is carried out alone.
//!
//! Does not: serve anything that it would not serve alone.

use futures_util::future::{join, join_all};
use tokio::sync::oneshot;

use super::{
    Eventual, Token,
    propose::{Synced, late},
    replica::low_ceiling,
    serve::{decode, elsewhere},
};
use crate::{
    command::{
        applier::Outcome,
        proposal::{Origin, Proposal},
        version::ClusterVersion,
    },
    error::Error,
    plant::{Bug, planted},
    runtime::{Instant, Runtime},
    serve::{
        limits::Permit,
        pending::{self, Pending},
        rpc,
    },
    transport::Request,
};

/// What becomes of a command.
enum Fate {
    Accepted(Outcome),
    Refused(Error),
    /// Something is not here yet that it comes after.
    Waits,
}

impl<R: Runtime> Eventual<R> {
    pub(super) async fn propose_together(&self, requests: Vec<Request>) {
        let latest = requests.iter().map(|request| request.remaining).max().unwrap_or_default();
        let version = self.version(R::Instant::now() + latest).await.map_err(elsewhere);
        let (asked, commands) = pending::admitted::<R, _>(requests, |body, _| {
            version.clone().and_then(|version| self.admit_command(&body, version))
        });
        let (fates, seen, synced) = match self.accept_together(&commands) {
            Ok(accepted) => accepted,
            Err(error) => {
                let error = rpc::unknown(error);
                let all = asked.into_iter().flatten();
                return all.for_each(|one| one.reply::<()>(&Err(error.clone())));
            }
        };
        let (mut accepted, mut outcomes, mut waiting) = (Vec::new(), Vec::new(), Vec::new());
        for ((one, fate), command) in asked.into_iter().flatten().zip(fates).zip(commands) {
            match fate {
                Fate::Accepted(outcome) => {
                    accepted.push(Some(one));
                    outcomes.push(outcome);
                }
                Fate::Refused(error) => one.reply::<()>(&Err(error)),
                Fate::Waits => waiting.push(self.propose_alone(one, command)),
            }
        }
        join(self.acknowledge(accepted, outcomes, seen, synced), join_all(waiting)).await;
    }

    fn admit_command(
        &self,
        body: &[u8],
        version: ClusterVersion,
    ) -> Result<((Token, Proposal), Permit<'_>), Error> {
        let (token, proposal) = decode(body)?;
        let (proposal, permit) = self.admission.take_on(proposal, self.machine.accepts, version)?;
        Ok(((token, proposal), permit))
    }

    /// Takes up those that need not wait; says what all of them have seen, and when that is durable.
    fn accept_together(
        &self,
        commands: &[(Token, Proposal)],
    ) -> Result<(Vec<Fate>, Token, Synced), Error> {
        let wall_ms = self.wall.now_ms();
        self.with(|replica| {
            let all_wait = replica.awaits(wall_ms).is_some();
            let (mut fates, mut proposals) = (Vec::new(), Vec::new());
            for (token, proposal) in commands {
                // A session that is opened may end another one, of which the others here must hear.
                let opens = matches!(proposal.origin(), Origin::Open { .. });
                fates.push(if all_wait || opens || self.missing(replica, token).is_some() {
                    Fate::Waits
                } else if !replica.knows_session(proposal) {
                    Fate::Refused(Error::SessionExpired)
                } else {
                    token.shown_to(replica);
                    proposals.push(proposal.clone());
                    Fate::Accepted(Outcome::Nothing)
                });
            }
            let mut answers = replica.accept_all(proposals, wall_ms)?.into_iter();
            let mut operations = Vec::with_capacity(answers.len());
            let mut told = Vec::with_capacity(answers.len());
            for fate in fates.iter_mut().filter(|fate| matches!(fate, Fate::Accepted(_))) {
                match answers.next() {
                    Some(Ok(operation)) => {
                        let (outcome, answer) = replica.answer(&operation);
                        *fate = Fate::Accepted(outcome);
                        told.push(answer);
                        operations.push(operation);
                    }
                    // A token has moved the clock there.
                    Some(Err(refused)) if refused == low_ceiling() => *fate = Fate::Waits,
                    Some(Err(refused)) => *fate = Fate::Refused(refused),
                    None => {}
                }
            }
            let mut seen = Token::default();
            seen.grow(replica);
            let (durable, synced) = oneshot::channel();
            if !operations.is_empty() {
                self.append(replica, operations, told, durable);
            }
            Ok((fates, seen, synced))
        })
    }

    /// Answers those that were accepted, once all that they have seen is durable here.
    async fn acknowledge(
        &self,
        mut accepted: pending::All<'_, R::Instant>,
        outcomes: Vec<Outcome>,
        seen: Token,
        synced: Synced,
    ) {
        let late = |_, one: Pending<'_, _>| one.reply::<()>(&Err(late()));
        let synced = async {
            match planted(Bug::AckBeforeSync) {
                true => Ok(()),
                false => self.synced(synced).await.map_err(rpc::unknown),
            }
        };
        let Some(synced) = pending::all::<R, _>(&mut accepted, synced, late).await else { return };
        self.tell_others();
        for (one, outcome) in accepted.into_iter().zip(outcomes) {
            let Some(one) = one else { continue };
            one.reply(&synced.clone().map(|()| (outcome, &seen)));
        }
    }

    async fn propose_alone(
        &self,
        one: Pending<'_, R::Instant>,
        (token, proposal): (Token, Proposal),
    ) {
        // It is admitted once more.
        let Pending { id, deadline, answer, _permit } = one;
        drop(_permit);
        answer(rpc::reply(id, &self.propose_for_another(token, proposal, deadline).await));
    }
}

#[cfg(test)]
#[path = "batching_test.rs"]
mod tests;
