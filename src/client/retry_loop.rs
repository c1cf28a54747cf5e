//! The retry loop that runs every [`ClientRequest`].
//!
//! All attempts of a request carry the same command, so the cluster can deduplicate them.
//! `EndpointSelector` chooses the address for each attempt, and [`AttemptErrors`] combines the
//! failures into one error for the caller.
//!
//! # Invariants
//!
//! - The error is [definite](Error::is_definite) only if every attempt's error is. If one attempt
//!   may have taken effect, so may the request.
//! - While a write has definitely not run, a retry starts only if its reply can arrive in time.
//! - In eventual mode, `SessionExpired` is returned only if no attempt took effect. Nodes in that
//!   mode check the session before accepting a command, so the caller may resend it in a new
//!   session.
//! - An attempt is limited by the remaining deadline and by `ClientConfig::attempt_timeout`. The
//!   latter is extended while a healthy node is working on the request; see [`TimeoutPolicy`].
//! - Every attempt after the first is charged to the retry budget, unless it belongs to a long
//!   poll, follows a leader redirect, or is the first failover to a healthy node after another node
//!   did not respond. The selector may retry a suspected load balancer instead of making that
//!   failover, and this retry is not charged either. Nor is the one retry of a request that has
//!   waited out an [election](super::election).

use std::time::Duration;

use futures_util::TryFutureExt;

use super::{
    backend::ClientCore,
    backoff::Backoff,
    election::WithoutBudget,
    request::{AttemptFailure, ClientRequest, Delivery, RouteTarget, TimeoutPolicy, any_node_at},
    selector::{RetryAction, RouteState},
};
use crate::{
    command::client_session::ResendPermit,
    config::mode::Mode,
    error::{CodedError, Error, ErrorCode, expired, overloaded},
    runtime::{
        Instant, Runtime,
        test_hooks::buggify::{self, BuggifyPoint},
    },
    transport::{Kind, Peer, RpcError, protocol_version},
    types::ids::RequestId,
};

/// Prefix of an attempt's timeout message. The name of the setting follows.
pub(super) const TIMEOUT_PREFIX: &str = "timed out after ClientConfig::";

/// How late a timer may fire.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// Combines the errors of a request's failed attempts.
#[derive(Debug, Default)]
pub(super) struct AttemptErrors {
    /// The error message of the first attempt that may have taken effect. It is replaced if a later
    /// attempt learns that the command was applied but its response cannot be delivered.
    unknown_outcome: Option<CodedError>,
    /// The latest error, ignoring those that were less specific than their predecessor.
    last_error: Option<Error>,
}

/// Returns whether `error` explains the failure less well than the previous error. Only
/// `Unavailable` errors are ranked. From least to most specific: an expired deadline, a transient
/// connection failure, a configuration error.
pub(super) fn is_less_specific(error: &Error, previous: &Error) -> bool {
    let (Error::Unavailable(_), Error::Unavailable(_)) = (error, previous) else { return false };
    let code = error.code();
    let previous = previous.code();
    code == ErrorCode::Deadline || (previous.is_permanent() && !code.is_permanent())
}

/// Whether the node answered, but can neither serve the request nor name a node that can.
fn is_useless_node(failure: &AttemptFailure) -> bool {
    match failure {
        AttemptFailure::Transport(error) => error.code == ErrorCode::OtherCluster,
        AttemptFailure::Response(error) => matches!(
            error,
            Error::NotLeader { leader: None }
                | Error::Unavailable(_)
                | Error::NotYet(_)
                | Error::Stopped(_)
        ),
    }
}

fn is_definite(failure: &AttemptFailure) -> bool {
    match failure {
        AttemptFailure::Transport(error) => !error.was_sent(),
        AttemptFailure::Response(error) => error.is_definite(),
    }
}

impl AttemptErrors {
    pub(super) fn record(&mut self, error: Error) {
        if error.is_applied_without_response()
            || (!error.is_definite() && self.unknown_outcome.is_none())
        {
            self.unknown_outcome = Some(match &error {
                Error::Unknown(reason) => reason.clone(),
                other => other.to_string().into(),
            });
        }
        if !self.last_error.as_ref().is_some_and(|previous| is_less_specific(&error, previous)) {
            self.last_error = Some(error);
        }
    }

    /// Returns whether it is certain that no attempt so far took effect.
    fn is_definite(&self) -> bool {
        self.unknown_outcome.is_none()
    }

    /// Returns the error for the caller, which is definite only if every attempt's error was.
    pub(super) fn into_error(self) -> Error {
        match (self.last_error, self.unknown_outcome) {
            // This error already implies that an earlier attempt may have been executed.
            (Some(Error::SessionExpired), _) => Error::SessionExpired,
            // An operator skipped the command because it panics. All attempts are deduplicated to
            // that outcome, so none of them took effect.
            (Some(error), _) if error.code() == ErrorCode::Skipped => error,
            (Some(Error::NotLeader { .. }), Some(reason)) => {
                Error::Unknown(reason).or_code(ErrorCode::NoLeader)
            }
            (_, Some(reason)) => Error::Unknown(reason),
            (Some(definite), None) => definite,
            (None, None) => expired("the deadline passed before the first attempt"),
        }
    }
}

/// Whether a retry is charged to the retry budget.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RetryCost {
    Charged,
    Free,
}

/// A request's retry state, allocated when its first attempt fails.
struct RetryState {
    id: RequestId,
    errors: AttemptErrors,
    backoff: Backoff,
    cost: RetryCost,
    /// Whether the request still has its uncharged retry after an election.
    may_await_election: bool,
}

impl<R: Runtime> ClientCore<R> {
    /// Sends a request and retries until it succeeds, fails with an unretryable error, or runs out
    /// of time or retry budget.
    pub(super) fn call_with_retry<T>(
        &self,
        request: &ClientRequest<'_, T>,
        deadline: R::Instant,
    ) -> impl Future<Output = Result<T, Error>> {
        self.call_with_retry_and_addr(request, None, deadline).map_ok(|(response, _)| response)
    }

    /// Like [`call_with_retry`](Self::call_with_retry), but also returns the address that
    /// responded. Revokes `resend` before it retries an attempt that may have taken effect.
    pub(super) async fn call_with_retry_and_addr<T>(
        &self,
        request: &ClientRequest<'_, T>,
        resend: Option<&ResendPermit>,
        mut deadline: R::Instant,
    ) -> Result<(T, String), Error> {
        let mut route = RouteState::new(request.target);
        let mut retry_state: Option<Box<RetryState>> = None;
        let mut start_by = deadline;
        loop {
            let now = R::Instant::now();
            if now >= start_by {
                break;
            }

            route.needs_quorum = request.timeout_policy.needs_quorum();
            let (to, cluster_id, due_probes) = {
                let mut selector = self.selector();
                let uptime = self.uptime(now);
                let to = any_node_at(selector.pick(&mut route, uptime));
                let due_probes = selector.due_probes(&route, &to.addr, uptime);
                let should_forward =
                    request.kind == Kind::Propose && selector.is_forwarding(uptime);
                route.delivery =
                    if should_forward { Delivery::Forwarded } else { Delivery::Direct };
                (to, selector.cluster_id(request.target), due_probes)
            };
            self.spawn_probes(due_probes);

            let extra_time =
                if retry_state.is_none() { request.extra_time } else { Duration::ZERO };
            let timeout = self.timeout_of(request.timeout_policy, now, deadline) + extra_time;
            let attempt = self.send(&to, cluster_id, request, route.delivery, now, timeout);
            let failure = match attempt.await {
                Ok(response) => return Ok((response, to.addr)),
                Err(failure) => failure,
            };
            deadline += now.elapsed().min(extra_time);

            // Failures are rare, so box this path to keep every request's future small.
            let retry_state =
                retry_state.get_or_insert_with(|| Box::new(self.new_retry_state(request)));
            start_by = if request.kind.may_carry_command()
                && retry_state.errors.is_definite()
                && is_definite(&failure)
            {
                // An attempt that the deadline cuts short would make the outcome unknown. The slowest
                // attempt counts, because a refused connection can be much faster than a reply.
                let reply_time = (R::Instant::now() - now).min(self.config.backoff_cap);
                start_by.min(deadline - reply_time)
            } else {
                deadline
            };
            if !Box::pin(self.prepare_retry(retry_state, &mut route, &to.addr, failure, start_by))
                .await
            {
                break;
            }
            if !retry_state.errors.is_definite()
                && let Some(resend) = resend
            {
                resend.revoke();
            }
        }

        let error = retry_state.map(|state| state.errors).unwrap_or_default().into_error();
        // The loop gives up as much as one backoff before the last possible start.
        let is_out_of_time =
            R::Instant::now() + self.config.backoff_cap + TIMER_RESOLUTION >= start_by;
        Err(match self.mention_former_cluster(error) {
            error @ (Error::Unknown(_) | Error::Unavailable(_)) if is_out_of_time => {
                error.or_code(ErrorCode::Deadline)
            }
            error => error,
        })
    }

    fn new_retry_state<T>(&self, request: &ClientRequest<'_, T>) -> RetryState {
        RetryState {
            id: request.id,
            errors: AttemptErrors::default(),
            backoff: Backoff::new(&self.config),
            cost: match request.timeout_policy {
                // Long polls add almost no load.
                TimeoutPolicy::LongPoll => RetryCost::Free,
                _ => RetryCost::Charged,
            },
            may_await_election: matches!(
                request.target,
                RouteTarget::Leader | RouteTarget::LeaderOf(_)
            ),
        }
    }

    /// Records a failed attempt at `addr` and backs off if necessary. Returns whether to retry.
    async fn prepare_retry(
        &self,
        retry_state: &mut RetryState,
        route: &mut RouteState,
        addr: &str,
        failure: AttemptFailure,
        deadline: R::Instant,
    ) -> bool {
        let RetryState { id, errors, backoff, cost, may_await_election } = retry_state;
        let cost = *cost;
        tracing::debug!(request = format_args!("{id:032x}"), addr, ?failure, "attempt failed");
        let now = || self.uptime(R::Instant::now());
        let action = self.selector().on_failure(route, addr, &failure, now());
        if is_useless_node(&failure) {
            self.try_next_ip(addr);
        }
        let is_leader_missing = matches!(
            failure,
            AttemptFailure::Transport(_)
                | AttemptFailure::Response(
                    Error::NotLeader { .. } | Error::Unknown(_) | Error::Stopped(_)
                )
        );

        let mut error = Error::from(failure);
        // Only eventual mode routes to `AnyNode`.
        let is_unknown_session =
            route.target == RouteTarget::AnyNode && error == Error::SessionExpired;
        // If no attempt took effect, return `SessionExpired`, so that the caller resends the
        // command in a new session.
        let give_up = is_unknown_session && errors.is_definite();
        if is_unknown_session && !give_up {
            // This node does not know the session yet, but an attempt on another node may have
            // taken effect. Keep the session and sequence number so that retries are deduplicated.
            error =
                Error::NotYet("the contacted node does not know this client's session yet".into());
        }
        errors.record(error);

        let is_charged = cost == RetryCost::Charged
            && matches!(
                action,
                RetryAction::Failover | RetryAction::Backoff | RetryAction::ResolveLeader(..)
            );
        if is_charged
            && is_leader_missing
            && *may_await_election
            && self.await_election(route, backoff, deadline).await
        {
            // The new leader may be a node that has already rejected this request.
            *route = RouteState::new(route.target);
            *may_await_election = false;
            return true;
        }

        match action {
            _ if give_up => false,
            RetryAction::Stop => false,
            RetryAction::Redirect | RetryAction::FreeFailover => true,
            RetryAction::Failover => self.try_charge(cost),
            RetryAction::Backoff => self.back_off(backoff, deadline, cost).await,
            RetryAction::ResolveLeader(leader_id, advertised_addr) => {
                let may_retry = self.try_charge(cost);
                if may_retry {
                    self.identify_nodes(deadline).await;
                    self.selector().follow_redirect(
                        route,
                        addr,
                        leader_id,
                        &advertised_addr,
                        now(),
                    );
                }
                may_retry
            }
            RetryAction::Rediscover if !self.try_charge(cost) => false,
            RetryAction::Rediscover => match self.rediscover(deadline).await {
                // The client switched clusters, so retry immediately.
                Ok(true) => true,
                // Rediscovery was already charged to the budget, so do not charge this retry again.
                Ok(false) => self.back_off(backoff, deadline, RetryCost::Free).await,
                Err(error) => {
                    errors.record(error);
                    false
                }
            },
        }
    }

    /// Waits while the retry budget is exhausted and an election may be in progress. Returns whether
    /// another request has found a new leader.
    async fn await_election(
        &self,
        route: &RouteState,
        backoff: &mut Backoff,
        deadline: R::Instant,
    ) -> bool {
        if self.has_retry_budget() {
            return false;
        }

        let failed_at = self.uptime(R::Instant::now());
        loop {
            let decision = self.selector().elections.decide(route.attempt_started, failed_at);
            // The random delay keeps the waiting requests from reaching the new leader all at once.
            let wake_at =
                R::Instant::now() + backoff.next_delay(R::random_below) + TIMER_RESOLUTION;
            match decision {
                // This comes first, because the successes at a new leader also refill the budget.
                WithoutBudget::Retry => return true,
                _ if self.has_retry_budget() => return false,
                WithoutBudget::Wait if wake_at < deadline => R::sleep_until(wake_at).await,
                WithoutBudget::Wait | WithoutBudget::Fail => return false,
            }
        }
    }

    /// Makes a single attempt, and records a successful response in the selector. The request is
    /// delivered only if the node belongs to `cluster_id` (0 matches any cluster).
    pub(super) async fn attempt<T>(
        &self,
        to: &Peer,
        cluster_id: u64,
        request: &ClientRequest<'_, T>,
        now: R::Instant,
        deadline: R::Instant,
    ) -> Result<T, AttemptFailure> {
        let timeout = self.timeout_of(request.timeout_policy, now, deadline);
        self.send(to, cluster_id, request, Delivery::Direct, now, timeout).await
    }

    /// Returns the timeout of an attempt that starts `now`.
    fn timeout_of(&self, policy: TimeoutPolicy, now: R::Instant, deadline: R::Instant) -> Duration {
        let remaining = deadline.saturating_duration_since(now);
        match policy {
            TimeoutPolicy::LongPoll => remaining.min(self.config.deadline),
            TimeoutPolicy::Fixed => remaining.min(self.config.attempt_timeout),
            _ => remaining,
        }
    }

    /// Like [`attempt`](Self::attempt), but can ask the node to forward a command to the
    /// leader.
    async fn send<T>(
        &self,
        to: &Peer,
        cluster_id: u64,
        request: &ClientRequest<'_, T>,
        delivery: Delivery,
        now: R::Instant,
        timeout: Duration,
    ) -> Result<T, AttemptFailure> {
        let policy = request.timeout_policy;
        // The simulator sometimes shortens the timeout, to exercise retries.
        let timeout = buggify::maybe_shorten::<R>(BuggifyPoint::ClientGivesUp, timeout);

        let message = request.message(delivery);
        let reply = self.call_monitored(to, cluster_id, message, policy, now, timeout).await;
        let reply = reply.map_err(|failure| match failure {
            // The node is busy, so treat this like its own rejection, and not as an outage.
            AttemptFailure::Transport(error) if error.is_backlog() => {
                AttemptFailure::Response(overloaded("backlog", error.reason().text))
            }
            AttemptFailure::Transport(error) if R::Instant::now() >= now + timeout => {
                AttemptFailure::Transport(self.timeout_error(to, &error, timeout))
            }
            failure => failure,
        })?;

        let response = (request.decode)(&reply).map_err(|error| {
            if matches!(error, Error::NotLeader { .. }) {
                self.selector().elections.on_not_leader();
            }
            AttemptFailure::Response(error)
        })?;
        self.on_attempt_succeeded(to, request);
        Ok(response)
    }

    /// Updates the routing state after a response, and refreshes the membership if that is due.
    fn on_attempt_succeeded<T>(&self, to: &Peer, request: &ClientRequest<'_, T>) {
        let now = self.uptime(R::Instant::now());
        let should_refresh = {
            let mut selector = self.selector();
            selector.on_response(&to.addr, now);
            if request.kind == Kind::Read || request.kind.may_carry_command() {
                selector.elections.on_success(now);
            }

            // Only the leader accepts a proposal, and eventual mode stays with the last node that
            // responded, so prefer that node from now on. Any node can serve a read or a long poll,
            // so those responses do not replace an address that is already preferred.
            match (request.kind, request.target) {
                (Kind::Propose, _) | (_, RouteTarget::AnyNode) => {
                    selector.set_preferred(&to.addr, now);
                }
                // A random node is no better for other requests than the first configured one.
                (_, RouteTarget::FeedNode) => selector.tracker.on_leader_seen(now),
                (Kind::Read, _) => selector.set_preferred_if_unset(&to.addr, now),
                _ if request.timeout_policy == TimeoutPolicy::LongPoll => {
                    selector.set_preferred_if_unset(&to.addr, now);
                }
                _ => {}
            }

            // A status request carries `REQUEST_HEADER` in place of an ID. Its response already
            // lists the members, so it needs no refresh.
            request.id != protocol_version::REQUEST_HEADER && selector.try_start_refresh(now)
        };

        if should_refresh && self.config.mode == Mode::Strong {
            self.spawn_refresh(&to.addr);
        }
    }

    /// Builds a timeout error that names the exceeded setting. The attempt's actual timeout depends
    /// on the remaining deadline and would mean nothing to the user.
    fn timeout_error(&self, to: &Peer, error: &RpcError, timeout: Duration) -> RpcError {
        let is_full_attempt = timeout == self.config.attempt_timeout;
        let setting = if is_full_attempt { "attempt_timeout" } else { "deadline" };
        let reason = format!("{TIMEOUT_PREFIX}{setting}");
        if error.was_sent() {
            RpcError::lost(to, reason)
        } else {
            RpcError::not_sent(to, ErrorCode::Deadline.with_message(reason))
        }
    }

    /// Sleeps before a retry. Returns `false` without sleeping if the deadline is too close, or if
    /// the retry needs the budget and the budget is exhausted.
    async fn back_off(&self, backoff: &mut Backoff, deadline: R::Instant, cost: RetryCost) -> bool {
        let delay: Duration = backoff.next_delay(R::random_below);
        // Allow for a late timer, so that a deadline error does not replace the real cause.
        let past_deadline = R::Instant::now() + delay + TIMER_RESOLUTION >= deadline;
        if past_deadline || !self.try_charge(cost) {
            return false;
        }
        R::sleep(delay).await;
        true
    }

    /// Charges a retry to the budget, unless it is free. Returns whether the retry may proceed.
    fn try_charge(&self, cost: RetryCost) -> bool {
        cost == RetryCost::Free || self.try_acquire_retry()
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    fn failure(kind: u32) -> AttemptFailure {
        let (to, reason) = (any_node_at("a"), String::new());
        match kind {
            0 => AttemptFailure::Transport(RpcError::not_sent(
                &to,
                ErrorCode::Unknown.with_message(reason),
            )),
            1 => AttemptFailure::Response(Error::NotLeader { leader: None }),
            2 => AttemptFailure::Response(Error::Overloaded(reason.into())),
            3 => AttemptFailure::Response(Error::TooLarge(reason.into())),
            4 => AttemptFailure::Response(Error::Refused(reason.into())),
            5 => AttemptFailure::Response(Error::unavailable(reason)),
            6 => AttemptFailure::Response(Error::NotYet(reason.into())),
            7 => AttemptFailure::Transport(RpcError::lost(&to, reason)),
            8 => AttemptFailure::Response(Error::unknown(reason)),
            9 => AttemptFailure::Response(Error::stopped(reason)),
            _ => AttemptFailure::Response(Error::SessionExpired),
        }
    }

    /// If the first attempt was executed but its response was lost, a rejection of the second must
    /// not produce a definite error. The caller would submit the command again and apply it twice.
    #[test]
    fn one_indefinite_attempt_makes_error_indefinite() {
        for seed in 0..2_000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let kinds: Vec<u32> =
                (0..rng.random_range(0..5)).map(|_| rng.random_range(0..11)).collect();
            let mut errors = AttemptErrors::default();
            kinds.iter().for_each(|kind| errors.record(failure(*kind).into()));
            let all_definite = kinds.iter().all(|kind| *kind < 7);
            let error = errors.into_error();
            assert_eq!(error.is_definite(), all_definite, "{kinds:?} gave {error:?}");
            if kinds.last() == Some(&10) {
                assert_eq!(error, Error::SessionExpired);
            }
        }
    }
}
