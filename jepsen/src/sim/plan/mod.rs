//! Plans: serializable descriptions of simulated runs.
//!
//! A [`Plan`] is generated from a seed by swarm testing (Groce et al., "Swarm Testing", ISSTA
//! 2012). Each seed gets its own cluster size, limits, latencies and subset of faults, because
//! faults that are all enabled at once tend to mask each other. A plan can be saved as JSON and
//! replayed.
//!
//! # Invariants
//!
//! - A plan, which includes its seed, determines the whole run. Removing one step leaves the others
//!   unchanged, which shrinking relies on. Fault targets are roles that are resolved at injection.
//! - Every fault ends within the safety phase.
//! - The generated limits form a valid [`Config`].

pub mod fault;
pub mod shrink;
pub mod variation;

use std::{collections::BTreeMap, ops::Range, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};
use sixbells::{Config, Mode};

pub use self::fault::{Fault, FaultTarget, Kind, PartitionShape, Phase};
use super::world::network::Links;

/// A scheduled fault.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// The start time, relative to the start of the safety phase.
    pub at: Duration,
    /// The duration. It has no effect on instantaneous faults.
    pub lasting: Duration,
    /// The fault or admin operation.
    pub fault: Fault,
}

/// The cluster configuration, client load and fault schedule of one run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// The seed for all random choices during the run.
    pub seed: u64,
    /// The consistency mode.
    pub mode: Mode,
    /// Whether clients use a mix of routing policies ([`RoutingPolicy`]). Otherwise all are sticky.
    pub roaming: bool,
    /// The number of initial voters. Their IDs start at 1.
    pub nodes: u64,
    /// The number of concurrent clients.
    pub clients: u64,
    /// The maximum number of operations per client.
    pub operations: u64,
    /// The maximum think time between a client's operations.
    pub think: Duration,
    /// On average, one in this many writes has an idempotency key. Zero disables keys.
    pub keyed: u64,
    /// The duration of the safety phase, in which faults are injected.
    pub active: Duration,
    /// The nodes' timeouts and limits.
    pub limits: Limits,
    /// The network conditions when no fault is active.
    pub links: Links,
    /// The range of fsync latencies.
    pub sync: Range<Duration>,
    /// Whether ready tasks run in random order instead of FIFO order.
    pub shuffle: bool,
    /// The faults of the safety phase, sorted by start time.
    pub steps: Vec<Step>,
    /// The admin operations to run on the healed cluster, in order.
    pub after_healing: Vec<Fault>,
    /// The fault that ends the run.
    pub ending: Option<Fault>,
    /// Whether the cluster starts on the old application version even if no step upgrades it.
    pub starts_on_old_version: bool,
    /// Whether the run also tests watches, change feeds, leader tasks, and embedded reads that are
    /// linearizable or have a staleness bound. Strong mode only.
    pub watched: bool,
    /// Each node's preferred leader.
    pub prefers: BTreeMap<u64, u64>,
    /// Whether clients cancel some of their calls, as a caller with its own timeout does.
    pub cancels: bool,
}

/// The [`Config`] settings that vary between plans.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Limits {
    /// See [`Config::heartbeat`].
    pub heartbeat: Duration,
    /// See [`Config::election_timeout`].
    pub election_timeout: Range<Duration>,
    /// See [`Config::request_timeout`].
    pub request_timeout: Duration,
    /// See [`Config::append_timeout`].
    pub append_timeout: Duration,
    /// See [`Config::snapshot_entries`].
    pub snapshot_entries: u64,
    /// See [`Config::log_keep_entries`].
    pub log_keep_entries: u64,
    /// See [`Config::sessions_max`].
    pub sessions_max: u64,
    /// See [`Config::keys_max`].
    pub keys_max: u64,
    /// See [`Config::append_entries_max`].
    pub append_entries_max: u64,
    /// See [`Config::snapshot_chunk_bytes`].
    pub snapshot_chunk_bytes: usize,
    /// See [`Config::in_flight_max`].
    pub in_flight_max: usize,
}

/// How a client chooses the node for each operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoutingPolicy {
    /// Prefers one node, and falls back to the others if it is unreachable.
    Sticky,
    /// Picks a random node for each operation.
    Roaming,
    /// Like [`Roaming`](Self::Roaming), but with a session token in eventual mode.
    Session,
}

/// Constraints on generated plans.
#[derive(Clone, Debug, PartialEq)]
pub struct PlanConstraints {
    /// The consistency mode.
    pub mode: Mode,
    /// Whether clients use a mix of routing policies.
    pub roaming: bool,
    /// The cluster sizes to choose from.
    pub nodes: Vec<u64>,
    /// The maximum number of clients.
    pub clients: u64,
    /// The duration of the safety phase, in which faults are injected.
    pub active: Duration,
    /// The fault kinds to choose from.
    pub faults: Vec<Kind>,
    /// Whether every plan draws from all of `faults`, and at a higher rate, instead of from a
    /// random subset. This helps to reach rare states.
    pub uses_all_faults: bool,
}

impl Default for PlanConstraints {
    fn default() -> Self {
        Self::of(Mode::Strong)
    }
}

impl PlanConstraints {
    /// Returns the default constraints for `mode`, which allow every fault that it supports.
    pub fn of(mode: Mode) -> Self {
        Self {
            mode,
            roaming: mode == Mode::Eventual,
            nodes: vec![1, 2, 3, 3, 3, 4, 5, 5, 7],
            clients: 6,
            active: Duration::from_secs(15),
            faults: Kind::ALL.iter().copied().filter(|it| it.phase(mode) != Phase::Never).collect(),
            uses_all_faults: false,
        }
    }

    /// Returns the allowed kinds that are injected in one of `phases`.
    fn kinds_in(&self, phases: &[Phase]) -> Vec<Kind> {
        self.faults.iter().copied().filter(|kind| phases.contains(&kind.phase(self.mode))).collect()
    }

    /// Like [`kinds_in`](Self::kinds_in), but returns the subset that one plan uses.
    fn select(&self, phases: &[Phase], rng: &mut SmallRng) -> Vec<Kind> {
        let mut kinds = self.kinds_in(phases);
        kinds.retain(|_| self.uses_all_faults || rng.random_bool(KIND_PROBABILITY));
        kinds
    }
}

/// The share of plans that use a given kind of fault.
const KIND_PROBABILITY: f64 = 0.3;

/// The maximum cluster size, which is larger than clusters are in practice.
const NODES_MAX: u64 = 9;
const DURATION_MAX: Duration = Duration::from_hours(1);

const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Picks one of `choices`, which must not be empty.
pub fn one_of<T: Copy, const N: usize>(rng: &mut SmallRng, choices: [T; N]) -> T {
    *choices.choose(rng).expect("invariant: there is a choice")
}

impl Plan {
    /// Generates the plan for `seed`. For a [`variation`], this is a mutation of the root seed's
    /// plan.
    pub fn draw(seed: u64, constraints: &PlanConstraints) -> Self {
        variation::apply(seed, Self::generate_root(variation::root(seed), constraints), constraints)
    }

    fn generate_root(seed: u64, constraints: &PlanConstraints) -> Self {
        // Salt the seed, because the run derives its own random streams from it.
        let mut rng = SmallRng::seed_from_u64(seed ^ 0x706c_616e);
        let rng = &mut rng;
        let nodes = constraints.nodes.choose(rng).copied().unwrap_or(3).max(1);
        let mut limits = Limits::random(rng);

        // Some plans have very short think times, so that concurrent writes get batched in one
        // entry.
        let high_load = rng.random_bool(0.25);
        if high_load {
            // At this rate, a small limit could evict an idempotency key before its retry arrives.
            // The command would be applied twice, which is documented behaviour and not a bug.
            limits.keys_max = limits.keys_max.max(1_000);
        }

        let fsync_latencies = [millis(1), millis(3), millis(8)];
        let mut plan = Self {
            seed,
            mode: constraints.mode,
            roaming: constraints.roaming,
            nodes,
            clients: rng.random_range(1..=constraints.clients.max(1)),
            operations: rng.random_range(if high_load { 100..250 } else { 20..80 }),
            think: millis(rng.random_range(if high_load { 1..30 } else { 50..600 })),
            keyed: one_of(rng, [0, 0, 3]),
            active: constraints.active,
            limits,
            links: Links {
                delay: Duration::from_micros(100)..millis(rng.random_range(1..12)),
                loss: one_of(rng, [0.0, 0.0, 0.002]),
                duplicate: one_of(rng, [0.0, 0.01]),
                late: false,
            },
            sync: Duration::from_micros(50)..one_of(rng, fsync_latencies),
            shuffle: rng.random_bool(0.5),
            steps: Vec::new(),
            after_healing: Vec::new(),
            ending: None,
            starts_on_old_version: false,
            watched: false,
            prefers: [].into(),
            cancels: false,
        };
        if plan.mode == Mode::Eventual {
            // Stay clear of these limits. If the final order evicts a session or a key between two
            // attempts that different nodes have accepted, it applies the command twice.
            plan.limits.sessions_max = 10_000;
            plan.limits.keys_max = 10_000;
        }

        plan.generate_faults(rng, constraints);
        // A stream of its own, so that both modes of a comparison cancel their calls alike.
        let cancels = SmallRng::seed_from_u64(seed ^ 0x6361_6e63).random_bool(0.3);
        plan.cancels = cancels && !plan.steps.is_empty();
        plan
    }

    fn generate_faults(&mut self, rng: &mut SmallRng, constraints: &PlanConstraints) {
        let kinds = constraints.select(&[Phase::Safety, Phase::SafetyAndLiveness], rng);
        self.schedule_faults(&kinds, rng, constraints);
        for kind in constraints.select(&[Phase::Overlay], rng) {
            self.schedule_faults(&[kind], rng, constraints);
        }
        for kind in constraints.select(&[Phase::Slowdown], rng) {
            self.schedule_slowdowns(kind, rng);
        }
        self.steps.sort_by_key(|step| step.at);

        let mut operations = constraints.kinds_in(&[Phase::SafetyAndLiveness]);
        operations.retain(|_| rng.random_bool(KIND_PROBABILITY));
        operations.extend(constraints.select(&[Phase::Liveness], rng));
        self.after_healing = operations.iter().map(|kind| kind.draw(rng, self.nodes)).collect();

        // A forced recovery matters most, so it is as likely as any other kind of fault. The other
        // endings share half of the remaining plans, and need a majority beside their target.
        let mut endings = constraints.kinds_in(&[Phase::Ending]);
        endings.retain(|kind| self.nodes >= 3 || *kind == Kind::Recover);
        if !constraints.uses_all_faults {
            let recovers = rng.random_bool(KIND_PROBABILITY);
            let has_other = !recovers && rng.random_bool(0.5);
            endings.retain(|kind| if *kind == Kind::Recover { recovers } else { has_other });
        }
        self.ending = endings.choose(rng).map(|kind| kind.draw(rng, self.nodes));
    }

    /// Schedules random faults of the given `kinds` throughout the safety phase.
    fn schedule_faults(
        &mut self,
        kinds: &[Kind],
        rng: &mut SmallRng,
        constraints: &PlanConstraints,
    ) {
        let mut at = millis(rng.random_range(200..1_500));
        let interval_ms = if constraints.uses_all_faults { 400..1_600 } else { 500..4_000 };
        while at + millis(500) < self.active
            && let Some(kind) = kinds.choose(rng)
        {
            let lasting = millis(rng.random_range(50..4_000)).min(self.active - at);
            self.steps.push(Step { at, lasting, fault: kind.draw(rng, self.nodes) });
            at += millis(rng.random_range(interval_ms.clone()));
        }
    }

    /// Schedules slowdowns of one kind, which do not overlap each other.
    fn schedule_slowdowns(&mut self, kind: Kind, rng: &mut SmallRng) {
        let mut at = millis(rng.random_range(200..1_500));
        while at < self.active {
            let lasting = millis(rng.random_range(500..8_000)).min(self.active - at);
            self.steps.push(Step { at, lasting, fault: kind.draw(rng, self.nodes) });
            at += lasting + millis(rng.random_range(500..4_000));
        }
    }

    /// Returns whether the cluster must start on the old application version.
    pub fn needs_old_version(&self) -> bool {
        self.starts_on_old_version || self.kinds().any(|kind| kind == Kind::Upgrade)
    }

    /// Validates the plan. Generated plans are always valid, but a plan file may have been edited.
    ///
    /// # Errors
    /// Describes the first invalid value.
    pub fn check(&self) -> Result<(), String> {
        let is_probability = |p: f64| (0.0..=1.0).contains(&p);
        let is_in_range = |fault: &Fault| match *fault {
            Fault::Loss(p) | Fault::Duplicates(p) => is_probability(p),
            Fault::ClockRate(_, rate) => (0.01..=100.0).contains(&rate),
            _ => true,
        };

        let phase = |fault: &Fault| fault.kind().phase(self.mode);
        let is_operation =
            |fault| matches!(phase(fault), Phase::Liveness | Phase::SafetyAndLiveness);
        let has_valid_phases = self.steps.iter().all(|step| phase(&step.fault).is_timed())
            && self.after_healing.iter().all(is_operation)
            && self.ending.iter().all(|fault| phase(fault) == Phase::Ending);

        let rules = [
            (has_valid_phases, "a fault does not suit its phase of the run, or the mode"),
            ((1..=NODES_MAX).contains(&self.nodes), "`nodes` must be between 1 and 9"),
            ((1..=100).contains(&self.clients), "`clients` must be between 1 and 100"),
            (self.operations <= 100_000, "`operations` must not exceed 100,000"),
            (
                self.active.max(self.think) <= DURATION_MAX,
                "`active` and `think` must not exceed one hour",
            ),
            (
                self.links.delay.end.max(self.sync.end) <= millis(10_000),
                "`links.delay` and `sync` must not exceed 10 s",
            ),
            (is_probability(self.links.loss), "`links.loss` must be between 0 and 1"),
            (is_probability(self.links.duplicate), "`links.duplicate` must be between 0 and 1"),
            (self.faults().all(is_in_range), "a fault's probability or rate is out of range"),
            (
                self.steps.iter().all(|s| s.at <= DURATION_MAX && s.lasting <= DURATION_MAX),
                "a step's `at` and `lasting` must not exceed one hour",
            ),
        ];

        if let Some((_, message)) = rules.iter().find(|(holds, _)| !holds) {
            return Err((*message).to_owned());
        }
        self.config().check().map_err(|error| error.to_string())
    }

    /// Returns the routing policy of the client with the given index.
    pub fn routing(&self, client: u64) -> RoutingPolicy {
        match client % 3 {
            1 if self.roaming => RoutingPolicy::Roaming,
            2 if self.roaming => RoutingPolicy::Session,
            _ => RoutingPolicy::Sticky,
        }
    }

    /// Returns the kind of every fault in the plan, including duplicates.
    pub fn kinds(&self) -> impl Iterator<Item = Kind> {
        self.faults().map(Fault::kind)
    }

    fn faults(&self) -> impl Iterator<Item = &Fault> {
        self.steps.iter().map(|step| &step.fault).chain(&self.after_healing).chain(&self.ending)
    }

    /// Returns whether no monotonic clock drifts or jumps. Wall clocks may still be wrong.
    pub fn has_steady_clocks(&self) -> bool {
        let clock_faults = [Kind::ClockRate, Kind::ClockJump, Kind::Skew];
        !self.kinds().any(|kind| clock_faults.contains(&kind))
    }

    /// Returns the configuration for the nodes.
    pub fn config(&self) -> Config {
        let limits = self.limits.clone();
        Config {
            heartbeat: limits.heartbeat,
            election_timeout: limits.election_timeout,
            request_timeout: limits.request_timeout,
            append_timeout: limits.append_timeout,
            snapshot_timeout: Duration::from_secs(20).max(limits.append_timeout),
            in_flight_max: limits.in_flight_max,
            sessions_max: limits.sessions_max,
            keys_max: limits.keys_max,
            snapshot_entries: limits.snapshot_entries,
            log_keep_entries: limits.log_keep_entries,
            append_entries_max: limits.append_entries_max,
            snapshot_chunk_bytes: limits.snapshot_chunk_bytes,
            ..Config::default()
        }
    }
}

impl Limits {
    fn random(rng: &mut SmallRng) -> Self {
        let heartbeat = millis(one_of(rng, [50, 100, 100, 200]));
        let start = heartbeat * rng.random_range(3..6);
        Self {
            heartbeat,
            election_timeout: start..start + millis(rng.random_range(50..400)),
            request_timeout: millis(rng.random_range(2_000..6_000)),
            append_timeout: millis(one_of(rng, [200, 500, 2_000])),
            snapshot_entries: one_of(rng, [5, 20, 60, 1_000]),
            log_keep_entries: one_of(rng, [0, 4, 30]),
            sessions_max: one_of(rng, [3, 8, 1_000]),
            keys_max: one_of(rng, [50, 1_000]),
            append_entries_max: one_of(rng, [1, 8, 4_096]),
            snapshot_chunk_bytes: one_of(rng, [256, 1_024, 1 << 20]),
            in_flight_max: one_of(rng, [2, 64, 4_096]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_is_deterministic_and_round_trips_through_json() {
        let constraints = PlanConstraints::default();
        let plan = Plan::draw(7, &constraints);
        assert_eq!(plan, Plan::draw(7, &constraints));
        assert_ne!(plan, Plan::draw(8, &constraints));
        let json = serde_json::to_string(&plan).unwrap();
        assert_eq!(serde_json::from_str::<Plan>(&json).unwrap(), plan);
    }

    #[test]
    fn every_kind_is_planned_in_each_mode_that_supports_it() {
        for mode in [Mode::Strong, Mode::Eventual] {
            let constraints = PlanConstraints::of(mode);
            let plans = Vec::from_iter((0..200).map(|seed| Plan::draw(seed, &constraints)));
            for kind in Kind::ALL {
                let is_planned = plans.iter().flat_map(Plan::kinds).any(|it| it == *kind);
                assert_eq!(is_planned, kind.phase(mode) != Phase::Never, "{kind} in {mode} mode");
            }
        }
    }

    #[test]
    fn each_requested_ending_gets_its_turn() {
        let faults = vec![Kind::Recover, Kind::SplitBrain];
        let constraints =
            PlanConstraints { faults, uses_all_faults: true, ..PlanConstraints::default() };
        let endings = (0..20).filter_map(|seed| Plan::draw(seed, &constraints).ending);
        let kinds = std::collections::BTreeSet::from_iter(endings.map(|fault| fault.kind()));
        assert_eq!(Vec::from_iter(kinds), constraints.faults);
    }

    /// Evicting a key before its retry arrives would apply the command twice, and fail the run
    /// without any bug in the library.
    #[test]
    fn high_load_plans_retain_enough_idempotency_keys() {
        let plans = (0..2_000).map(|seed| Plan::draw(seed, &PlanConstraints::default()));
        let high_load: Vec<_> =
            plans.filter(|plan| plan.operations >= 100 && plan.keyed > 0).collect();
        assert!(high_load.len() > 50);
        for plan in high_load {
            assert!(plan.limits.keys_max >= plan.clients * plan.operations / 2, "{}", plan.seed);
        }
    }

    #[test]
    fn check_accepts_generated_plans_and_rejects_invalid_ones() {
        let constraints = PlanConstraints::default();
        for seed in 0..300 {
            assert_eq!(Plan::draw(seed, &constraints).check(), Ok(()), "{seed}");
        }
        let error_after = |change: fn(&mut Plan)| {
            let mut plan = Plan::draw(1, &constraints);
            change(&mut plan);
            plan.check().unwrap_err()
        };
        assert!(error_after(|plan| plan.nodes = 0).contains("nodes"));
        assert!(error_after(|plan| plan.links.loss = f64::NAN).contains("loss"));
        assert!(error_after(|plan| plan.active = Duration::MAX).contains("active"));
        assert!(error_after(|plan| plan.limits.heartbeat = Duration::ZERO).contains("heartbeat"));
        assert!(error_after(|plan| plan.after_healing.push(Fault::Recover)).contains("phase"));
        assert!(error_after(|plan| plan.ending = Some(Fault::Blackout)).contains("phase"));
        let step = |fault| Step { at: Duration::ZERO, lasting: Duration::ZERO, fault };
        let mut plan = Plan::draw(1, &constraints);
        plan.steps.push(step(Fault::Loss(7.0)));
        assert!(plan.check().unwrap_err().contains("probability"));
    }

    #[test]
    fn every_fault_ends_within_the_safety_phase() {
        for seed in 0..200 {
            let plan = Plan::draw(seed, &PlanConstraints::default());
            assert!(plan.steps.iter().all(|step| step.at + step.lasting <= plan.active), "{seed}");
        }
    }
}
