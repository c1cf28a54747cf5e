//! Derives the figures and the verdict from the two recordings. It does no I/O.
//!
//! A request counts towards a phase only if it started and ended in that phase. One that straddles
//! the cut or the heal may have used the healthy network, so it is counted separately. A [`Tally`]
//! counts such a request as not served.

use std::{collections::BTreeMap, fmt, ops::Range, time::Duration};

use sixbells::Mode;
use sixbells_checker::{Explanation, Verdict, model::Register};

use super::{
    FAULT, NODES, OPENING_BALANCE,
    guarantees::{Cell, Guarantee},
    history::History,
    recording::{
        Action, Experiments, ReadMethod, Recording, Reply, Request, SteadyWrites, Withdrawal,
        Write, error_kind,
    },
    seconds,
};
use crate::contrast::{ClientStats, Finding};

/// The results of the scenario in both modes.
#[derive(Debug)]
pub(crate) struct Comparison {
    /// What it ran on, as a plural noun.
    pub(super) testbed: &'static str,
    pub(super) strong: Analysis,
    pub(super) eventual: Analysis,
}

/// The results in one mode.
#[derive(Debug)]
pub(super) struct Analysis {
    pub(super) recording: Recording,
    pub(super) experiments: Experiments,
    /// The history of the account.
    pub(super) history: History,
    pub(super) linearizable: Verdict,
    pub(super) matrix: Vec<MatrixRow>,
}

#[derive(Debug)]
pub(super) struct MatrixRow {
    pub(super) method: ReadMethod,
    pub(super) history: History,
    pub(super) cells: [(Guarantee, Cell); 5],
}

/// How many of the requests that started during a fault succeeded before it ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) succeeded: usize,
    pub(super) started: usize,
}

/// A side of the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartitionSide {
    Majority,
    Minority,
}

/// A period relative to the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Before,
    During,
    After,
    /// In flight when the network was cut or healed.
    Straddling,
}

impl Tally {
    /// Counts the requests that got a response.
    pub(super) fn served<'a>(
        requests: impl IntoIterator<Item = &'a Request>,
        fault: &Range<Duration>,
    ) -> Self {
        let mut tally = Self::default();
        for request in requests {
            tally.add(request.start, request.result.is_ok().then_some(request.end), fault);
        }
        tally
    }

    /// Counts the writes that were acknowledged, and those that became final.
    pub(super) fn acknowledged_and_final<'a>(
        writes: impl IntoIterator<Item = &'a Write>,
        fault: &Range<Duration>,
    ) -> [Self; 2] {
        let mut acknowledged = Self::default();
        let mut finalized = Self::default();
        for write in writes {
            let request = &write.request;
            acknowledged.add(
                request.start,
                request.is_acknowledged().then_some(request.end),
                fault,
            );
            finalized.add(request.start, write.final_at(), fault);
        }
        [acknowledged, finalized]
    }

    fn add(&mut self, start: Duration, success: Option<Duration>, fault: &Range<Duration>) {
        if fault.contains(&start) {
            self.started += 1;
            self.succeeded += usize::from(success.is_some_and(|at| at < fault.end));
        }
    }

    pub(super) fn percent(self) -> usize {
        self.succeeded * 100 / self.started.max(1)
    }

    pub(super) fn is_most(self) -> bool {
        self.succeeded * 2 > self.started
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} of {}", self.succeeded, self.started)
    }
}

impl PartitionSide {
    pub(super) const ALL: [(Self, &str); 2] =
        [(Self::Majority, "majority"), (Self::Minority, "minority")];
}

impl Phase {
    pub(super) const ALL: [(Self, &str); 4] = [
        (Self::Before, "before"),
        (Self::During, "during"),
        (Self::After, "after"),
        (Self::Straddling, "straddling"),
    ];
}

impl Comparison {
    pub(super) fn modes(&self) -> [&Analysis; 2] {
        [&self.strong, &self.eventual]
    }

    /// The verdict: both modes must keep their guarantees, and the run must show the trade-off.
    pub(crate) fn outcome(&self) -> Finding {
        if let Verdict::Invalid { explanation } = &self.strong.linearizable {
            return Finding::Broken(self.strong.recording.mode, explanation.to_string());
        }
        for analysis in self.modes() {
            if let Some(violation) = analysis.violation() {
                return Finding::Broken(analysis.recording.mode, violation);
            }
        }
        if let Some(reason) = self.modes().into_iter().find_map(Analysis::undecided) {
            return Finding::Undecided(reason);
        }
        if matches!(self.eventual.linearizable, Verdict::Valid { .. }) {
            return Finding::Weak;
        }
        if self.strong.withdrawn() == 0 || self.eventual.withdrawn() <= OPENING_BALANCE {
            return Finding::Undecided("a withdrawal that should have succeeded failed".to_owned());
        }
        Finding::AsExpected
    }
}

impl Analysis {
    pub(super) fn new(recording: Recording, experiments: Experiments) -> anyhow::Result<Self> {
        // Set-up finished before time zero. The checker needs it to know the opening balance.
        let mut requests = vec![Request {
            client: 0,
            node: NODES[0],
            action: Action::Open,
            start: Duration::ZERO,
            end: Duration::ZERO,
            result: Ok(Reply::Done),
        }];
        requests.extend_from_slice(&recording.reads);
        requests.extend(
            recording.withdrawals.iter().map(|withdrawal| withdrawal.write.request.clone()),
        );
        let partition = &recording.partition;
        let history = History::new(requests, partition)?;
        let mut matrix = Vec::new();
        for (method, requests) in &recording.probes {
            let history = History::new(requests.clone(), partition)?;
            let cells =
                Guarantee::ALL.map(|guarantee| (guarantee, guarantee.check(&history, partition)));
            matrix.push(MatrixRow { method: *method, history, cells });
        }
        let linearizable = history.check(Register::with_cas());
        Ok(Self { recording, experiments, history, linearizable, matrix })
    }

    pub(super) fn group(&self, node: u64) -> PartitionSide {
        if node == self.recording.partition.isolated {
            PartitionSide::Minority
        } else {
            PartitionSide::Majority
        }
    }

    fn phase(&self, request: &Request) -> Phase {
        let during = &self.recording.partition.during;
        if request.end < during.start {
            Phase::Before
        } else if during.contains(&request.start) && during.contains(&request.end) {
            Phase::During
        } else if request.start >= during.end {
            Phase::After
        } else {
            Phase::Straddling
        }
    }

    /// The balance reads on one side.
    pub(super) fn reads(&self, group: PartitionSide) -> impl Iterator<Item = &Request> {
        self.recording.reads.iter().filter(move |read| self.group(read.node) == group)
    }

    /// The availability of reads, and the latency of the successful ones.
    pub(super) fn client_stats(&self, group: PartitionSide, phase: Phase) -> ClientStats {
        let requests = || self.reads(group).filter(|request| self.phase(request) == phase);
        let succeeded = requests().filter(|request| request.result.is_ok());
        let latencies = succeeded.map(|request| request.end - request.start).collect();
        ClientStats::new(requests().count(), latencies)
    }

    /// The steady writes on one side that were acknowledged, and final, during the partition.
    pub(super) fn steady_writes(&self, group: PartitionSide) -> [Tally; 2] {
        let Recording { steady, partition, .. } = &self.recording;
        let writes = steady.writes.iter().filter(|write| self.group(write.request.node) == group);
        Tally::acknowledged_and_final(writes, &partition.during)
    }

    /// The number of failed reads of each kind.
    pub(super) fn failures(&self, group: PartitionSide) -> BTreeMap<&'static str, usize> {
        let mut counts = BTreeMap::new();
        for error in self.reads(group).filter_map(|request| request.result.as_ref().err()) {
            *counts.entry(error_kind(error)).or_default() += 1;
        }
        counts
    }

    fn acknowledged(&self) -> impl Iterator<Item = &Withdrawal> {
        self.recording
            .withdrawals
            .iter()
            .filter(|withdrawal| withdrawal.write.request.is_acknowledged())
    }

    /// The total of all acknowledged withdrawals, including those that were later revoked.
    pub(super) fn withdrawn(&self) -> u32 {
        self.acknowledged().map(|withdrawal| withdrawal.customer.amount).sum()
    }

    /// The first withdrawal that was acknowledged and not revoked.
    pub(super) fn lasting_withdrawal(&self) -> Option<&Withdrawal> {
        self.acknowledged().find(|withdrawal| !withdrawal.write.is_revoked())
    }

    /// Whether `read` missed the lasting withdrawal, although it had been acknowledged.
    pub(super) fn is_stale(&self, read: &Request) -> bool {
        let Some(Withdrawal { customer, write }) = self.lasting_withdrawal() else { return false };
        let balance = i64::from(OPENING_BALANCE - customer.amount);
        write.request.end < read.start && read.value().is_some_and(|value| value != balance)
    }

    /// Explains that the account was overdrawn, if it was. The checker would report only the first
    /// violation, which is a stale read.
    pub(super) fn double_withdrawal(&self) -> Option<Explanation> {
        if self.withdrawn() <= OPENING_BALANCE {
            return None;
        }
        let withdrawals = self.acknowledged().map(|Withdrawal { customer, write }| {
            format!(
                "{} (process {}) withdrew {} at node {} at {}",
                customer.name,
                write.request.client,
                customer.amount,
                write.request.node,
                seconds(write.request.start)
            )
        });
        let sentence = format!(
            "double withdrawal: {}. Both were acknowledged, but the account held only \
             {OPENING_BALANCE}",
            withdrawals.collect::<Vec<_>>().join(", and ")
        );
        let mut culprits = Vec::new();
        for (request, operation) in self.history.requests.iter().zip(&self.history.operations) {
            if matches!(request.action, Action::Withdraw(_)) {
                culprits.push(operation.index);
            }
        }
        Some(Explanation { sentence, culprits, ..Explanation::default() })
    }

    /// The cells that the library guarantees, each with a label.
    fn required_cells(&self) -> Vec<(String, &Cell)> {
        let mut required = Vec::new();
        for row in &self.matrix {
            for (guarantee, cell) in &row.cells {
                if guarantee.is_required_of(row.method) {
                    required.push((format!("`{}`, {}", row.method.name(), guarantee.name()), cell));
                }
            }
        }
        required
    }

    fn violation(&self) -> Option<String> {
        if let Some(crash) = self.recording.crash.as_ref().or(self.experiments.crash.as_ref()) {
            return Some(crash.clone());
        }
        let Some(account) = &self.recording.converged else {
            return Some("the nodes did not converge after the partition".to_owned());
        };
        for Withdrawal { customer, write } in self.acknowledged() {
            let problem = match (account.paid.contains(&customer.name), write.is_revoked()) {
                (false, false) => "was lost without a revocation",
                (true, true) => "was revoked but still took effect",
                _ if write.settled.is_none() => "stayed tentative",
                _ => continue,
            };
            return Some(format!("{}'s withdrawal {problem}", customer.name));
        }

        let Experiments { outage, wide_area, .. } = &self.experiments;
        if let Some(problem) =
            [&self.recording.steady, outage, wide_area].into_iter().find_map(counter_violation)
        {
            return Some(problem);
        }
        // In eventual mode, a final write is one that every member has stored.
        let faults = [(&self.recording.steady, &self.recording.partition.during), (outage, &FAULT)];
        for (steady, fault) in faults {
            let [_, finalized] = Tally::acknowledged_and_final(&steady.writes, fault);
            if self.recording.mode == Mode::Eventual && finalized.succeeded > 0 {
                return Some("a write became final while a member was unreachable".to_owned());
            }
        }

        self.required_cells().into_iter().find_map(|(label, cell)| match cell {
            Cell::Violated(explanation) => Some(format!("{label}: {explanation}")),
            _ => None,
        })
    }

    fn undecided(&self) -> Option<String> {
        if let Verdict::Unknown { why } = &self.linearizable {
            return Some(why.clone());
        }
        self.required_cells().into_iter().find_map(|(label, cell)| match cell {
            Cell::Undecided(why) => Some(format!("{label}: {why}")),
            Cell::NotExercised => Some(format!("{label}: not exercised")),
            Cell::Held { .. } | Cell::Violated(_) => None,
        })
    }
}

/// Checks that each acknowledged increment became final, and took effect exactly once.
fn counter_violation(steady: &SteadyWrites) -> Option<String> {
    let mut acknowledged = 0;
    let mut unknown = 0;
    for write in &steady.writes {
        match &write.request.result {
            Ok(_) if write.final_at().is_none() => {
                return Some("an acknowledged increment did not become final".to_owned());
            }
            Ok(_) => acknowledged += 1,
            Err(error) => unknown += i64::from(!error.is_definite()),
        }
    }
    match steady.count {
        Some(count) if (acknowledged..=acknowledged + unknown).contains(&count) => None,
        Some(count) => {
            Some(format!("the counter is {count} after {acknowledged} acknowledged increments"))
        }
        None => Some("the counter could not be read".to_owned()),
    }
}
