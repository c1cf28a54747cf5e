//! Checks and measures one mode's run under a random fault schedule.
//!
//! A [`Side`] is built from the [`RunRecord`] of a simulation or the [`trial::TrialResult`] of real
//! processes. Both modes go through the same code.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use sixbells::Mode;
use sixbells_checker::{
    Verdict,
    faults::FaultInterval,
    history::{Clock, Outcome, pairing},
};
use sixbells_jepsen::{
    generator::Suite,
    internal::{
        Host, OpOutcome,
        client::history::{CLIENT_ID_BASE, Entry, typed},
        plan::{Plan, RoutingPolicy},
        replay,
        replay::Typed,
        run::RunRecord,
    },
};

use super::measure::{ClientStats, check_budget, nanoseconds};
use crate::{
    eventual::{
        Guarantees, Reordering, Revocation, Staleness, Visibility, analysis, guarantees,
        reorderings, revocations, staleness,
    },
    machine::Workbench,
    processes::trial,
    sim::scenarios::eventual::check_guarantees,
};

/// One client request, successful or not.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    /// The client's ID.
    pub client: u64,
    /// When it was sent, in nanoseconds.
    pub invoked: u64,
    /// When it ended, if it did.
    pub ended: Option<u64>,
    /// Its outcome.
    pub end: OpOutcome,
    /// Its operation's number.
    pub number: u64,
}

/// The checked results of a run in one mode.
#[derive(Debug)]
pub struct Side {
    /// The mode.
    pub mode: Mode,
    /// The client operations, except those that definitely failed.
    pub operations: Vec<Typed<Workbench>>,
    /// The measured requests, including failures.
    pub attempts: Vec<Attempt>,
    /// The injected faults.
    pub bands: Vec<FaultInterval>,
    /// When the last fault was healed, in nanoseconds.
    pub healed: u64,
    /// How long the replicas then took to converge. Only in eventual mode.
    pub converged: Option<Duration>,
    /// Whether the mode kept its guarantees other than linearizability.
    pub promises: Result<(), String>,
    /// The verdict of the linearizability checker.
    pub linearizable: Verdict,
    /// The responses that were revoked.
    pub revoked: Vec<Revocation<Workbench>>,
    /// How stale the reads were.
    pub staleness: Staleness,
    /// Session guarantees for clients that switch nodes: first without a session token, then with
    /// one.
    pub sessions: [Guarantees; 2],
    /// Cases in which two reads at one replica saw writes in different orders.
    pub reordered: Vec<Reordering>,
    /// The delays between acknowledging a write and applying it on another node, sorted.
    pub visible: Vec<Duration>,
    /// How many times a node applied each command, on average. Only in eventual mode.
    pub applies: Option<f64>,
    /// The command numbers in their final order.
    pub order: Vec<u64>,
    /// The node that accepted each command, by command number.
    pub accepted: BTreeMap<u64, Host>,
}

impl Side {
    /// Checks a simulated run.
    pub fn from_simulation(
        suite: &Suite<Workbench>,
        mode: Mode,
        record: &RunRecord<Workbench>,
    ) -> Self {
        let operations = typed(&record.entries);
        let promises = match &record.violation {
            Some(violation) => Err(violation.to_string()),
            // The verdict on linearizability covers strong mode.
            None if mode == Mode::Strong => Ok(()),
            None => check_guarantees(suite, &record.entries, &record.final_state, &mut Vec::new())
                .map_err(|(guarantee, message)| format!("{guarantee}: {message}")),
        };

        let visibility = Visibility::new(&operations, &record.order);
        let check_sessions = |routing: RoutingPolicy| {
            let entries = record.entries.iter().filter(|entry| entry.routing == routing);
            let processes: BTreeSet<u64> = entries.map(|entry| entry.process).collect();
            guarantees(&visibility, |operation| processes.contains(&operation.process))
        };
        let sessions =
            [check_sessions(RoutingPolicy::Roaming), check_sessions(RoutingPolicy::Session)];

        let first_to_apply = |nodes: &BTreeMap<Host, Duration>| {
            nodes.iter().min_by_key(|(_, at)| **at).map(|(node, _)| *node)
        };
        let accepted =
            record.applied.iter().filter_map(|(number, n)| Some((*number, first_to_apply(n)?)));
        Self {
            bands: record.final_state.fired_faults.iter().map(fault_interval).collect(),
            healed: nanoseconds(record.final_state.healed),
            converged: (mode == Mode::Eventual).then_some(record.final_state.converged),
            applies: record.final_state.applies,
            sessions,
            visible: replication_lags(&operations, &record.applied),
            accepted: accepted.collect(),
            attempts: record.entries.iter().map(attempt).collect(),
            ..Self::from_operations(mode, operations, record.order.clone(), promises)
        }
        .without_setup(suite)
    }

    /// Checks a run on real processes that had `clients` clients.
    pub fn from_processes(mode: Mode, clients: u64, outcome: trial::TrialResult) -> Self {
        let bands = outcome.bands();
        let trial::TrialResult {
            report,
            events,
            operations,
            order,
            rested: convergence_time,
            healed,
            ..
        } = outcome;

        let violation = report.checks.iter().find_map(|check| match &check.verdict {
            Verdict::Invalid { explanation } if !checks_responses(&check.name) => {
                Some(format!("{}: {}", check.name, explanation.sentence))
            }
            _ => None,
        });
        let promises = match (report.failures.first(), violation, convergence_time) {
            (Some(failure), ..) => Err(failure.clone()),
            (None, Some(violation), _) => Err(violation),
            (None, None, None) => Err("the replicas did not converge".to_owned()),
            (None, None, Some(_)) => Ok(()),
        };

        let end = operations.iter().map(|operation| operation.invoked).max().unwrap_or(0);
        let known = operations.iter().map(|o| Attempt {
            client: o.process % clients,
            invoked: o.invoked,
            ended: o.returned,
            end: if o.returned.is_some() { OpOutcome::Ok } else { OpOutcome::Info },
            number: o.number,
        });
        let recorded = pairing::pair(&events).map(|(_, paired)| paired).unwrap_or_default();
        let failed = recorded.into_iter().filter(|o| o.outcome == Outcome::Fail);
        let failed = failed.map(|o| Attempt {
            client: o.process % clients,
            invoked: o.invoked,
            ended: o.returned,
            end: OpOutcome::Fail,
            number: 0,
        });

        Self {
            healed: healed.unwrap_or(end),
            bands,
            converged: convergence_time.filter(|_| mode == Mode::Eventual),
            attempts: known.chain(failed).collect(),
            ..Self::from_operations(mode, operations, order, promises)
        }
    }

    /// Drops the requests that ran the workload's set-up commands. They wait for the cluster to
    /// form, which would distort the latency figures.
    pub(super) fn without_setup(mut self, suite: &Suite<Workbench>) -> Self {
        self.attempts.sort_by_key(|attempt| attempt.invoked);
        // Set-up runs first, and retries each command until it succeeds.
        let mut remaining = suite.setup.len();
        self.attempts.retain(|attempt| {
            if remaining == 0 {
                return true;
            }
            remaining -= usize::from(attempt.end == OpOutcome::Ok);
            false
        });
        self
    }

    /// Runs the checks that need only the operations and their final order.
    fn from_operations(
        mode: Mode,
        operations: Vec<Typed<Workbench>>,
        order: Vec<u64>,
        promises: Result<(), String>,
    ) -> Self {
        let mut budget = check_budget();
        let linearizable =
            replay::check(&operations, &order, Clock::Nanoseconds, &mut budget).verdict;
        Self {
            mode,
            bands: Vec::new(),
            healed: 0,
            applies: None,
            converged: None,
            promises,
            linearizable,
            revoked: revocations(&operations, &order).1,
            staleness: staleness(&Visibility::new(&operations, &order)),
            sessions: Default::default(),
            reordered: reorderings(&operations),
            visible: Vec::new(),
            order,
            accepted: BTreeMap::new(),
            attempts: Vec::new(),
            operations,
        }
    }

    /// Availability and latency until the last fault was healed: first during faults, then without
    /// faults.
    pub fn bills(&self) -> (ClientStats, ClientStats) {
        self.stats_where(|_| true)
    }

    /// Like [`bills`](Self::bills), for the requests that `include` selects.
    pub(super) fn stats_where(
        &self,
        include: impl Fn(&Attempt) -> bool,
    ) -> (ClientStats, ClientStats) {
        let has_fault = |at: u64| {
            self.bands.iter().any(|band| (band.from..band.to.unwrap_or(u64::MAX)).contains(&at))
        };
        let within = self.attempts.iter().filter(|a| a.invoked < self.healed && include(a));
        let (during, outside): (Vec<_>, Vec<_>) =
            within.partition(|attempt| has_fault(attempt.invoked));
        (ClientStats::from_attempts(&during), ClientStats::from_attempts(&outside))
    }

    /// The total of the payments that were acknowledged and later revoked for lack of funds.
    pub fn overspent(&self) -> u64 {
        self.revoked.iter().filter_map(analysis::overspent).sum()
    }

    /// How many commands were acknowledged.
    pub fn acknowledged(&self) -> usize {
        self.operations.iter().filter(|o| o.is_write() && o.returned.is_some()).count()
    }
}

impl Attempt {
    /// Whether the client is one that uses a session token in eventual mode. Clients of real
    /// processes never do; their IDs start at 0.
    #[doc(hidden)]
    pub fn is_from_session_client(&self, plan: &Plan) -> bool {
        // Simulated clients are identified by host. The first client host runs the set-up.
        let index = self.client.checked_sub(CLIENT_ID_BASE + 2);
        index.is_some_and(|index| plan.routing(index) == RoutingPolicy::Session)
    }
}

impl ClientStats {
    fn from_attempts(attempts: &[&Attempt]) -> Self {
        let ok = attempts.iter().filter(|attempt| attempt.end == OpOutcome::Ok);
        let latencies =
            ok.filter_map(|a| Some(Duration::from_nanos(a.ended?.saturating_sub(a.invoked))));
        Self::new(attempts.len(), latencies.collect())
    }
}

/// Whether a trial's check concerns responses. Eventual mode may fail those checks, so the contrast
/// evaluates them separately.
fn checks_responses(check: &str) -> bool {
    check == analysis::REVOCATION || check.starts_with("linearizable")
}

fn attempt(entry: &Entry<Workbench>) -> Attempt {
    let ended = entry.ended.as_ref().map(|(at, _)| *at);
    let Entry { client, invoked, number, .. } = *entry;
    Attempt { client, invoked, ended, end: entry.end(), number }
}

fn fault_interval(episode: &sixbells_jepsen::internal::nemesis::FiredFault) -> FaultInterval {
    FaultInterval {
        name: episode.fault.kind().name().to_owned(),
        detail: super::describe::describe_fault(&episode.fault),
        nodes: Vec::new(),
        from: nanoseconds(episode.from),
        to: Some(nanoseconds(episode.until)),
    }
}

/// The sorted delays between acknowledging each write and applying it on each other node.
fn replication_lags(
    operations: &[Typed<Workbench>],
    applied: &BTreeMap<u64, BTreeMap<Host, Duration>>,
) -> Vec<Duration> {
    let mut delays = Vec::new();
    for operation in operations.iter().filter(|operation| operation.is_write()) {
        let (Some(returned), Some(nodes)) = (operation.returned, applied.get(&operation.number))
        else {
            continue;
        };
        let mut times: Vec<&Duration> = nodes.values().collect();
        times.sort_unstable();
        // Skip the first node to apply the write: it is the one that accepted it.
        let others = times.into_iter().skip(1);
        delays.extend(others.map(|at| at.saturating_sub(Duration::from_nanos(returned))));
    }
    delays.sort_unstable();
    delays
}
