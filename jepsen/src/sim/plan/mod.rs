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

pub(crate) mod fault;
pub(crate) mod habits;
pub(crate) mod operator_action;
pub(crate) mod shrink;
pub mod slow;
pub(crate) mod trigger;
pub(crate) mod variation;

use std::{ops::Range, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};
use sixbells::{Config, Mode};

use self::operator_action::generate_operator_actions;
use super::world::network::Links;

pub(crate) use self::{
    fault::{Fault, FaultTarget, Kind, PartitionShape},
    operator_action::{Members, OperatorAction, Peers},
    slow::SlowMember,
};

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
    #[serde(default)]
    pub mode: Mode,
    /// Whether clients use a mix of routing policies ([`RoutingPolicy`]). Otherwise all are sticky.
    #[serde(default)]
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
    /// The admin operations and scenarios to run on the healed cluster, in order.
    pub after_healing: Vec<Fault>,
    /// Whether the run also tests watches and change feeds (with a
    /// `Mirror`), leader tasks, and embedded reads that are
    /// linearizable or have a staleness bound. Strong mode only.
    #[serde(default)]
    pub watched: bool,
    /// Each node's preferred leader.
    #[serde(default)]
    pub prefers: std::collections::BTreeMap<u64, u64>,
    /// Whether clients cancel some of their calls, as a caller with its own timeout does.
    #[serde(default)]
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
        Self {
            mode: Mode::Strong,
            roaming: false,
            nodes: vec![1, 2, 3, 3, 3, 4, 5, 5, 7],
            clients: 6,
            active: Duration::from_secs(15),
            faults: Kind::ALL
                .iter()
                .filter(|kind| !Kind::EVENTUAL.contains(kind))
                .filter(|kind| cfg!(feature = "plant") || **kind != Kind::RareBranches)
                .copied()
                .collect(),
            uses_all_faults: false,
        }
    }
}

impl PlanConstraints {
    /// Returns the default constraints for `mode`.
    ///
    /// Eventual-mode plans omit Raft's membership changes and leadership transfers. They also omit
    /// permanent disk loss, which is documented to lose the writes that only that node has.
    pub fn of(mode: Mode) -> Self {
        let mut constraints = Self { mode, ..Self::default() };
        if mode == Mode::Eventual {
            constraints.roaming = true;
            constraints.faults.retain(|kind| !Kind::STRONG.contains(kind));
            constraints.faults.extend(Kind::EVENTUAL);
            constraints.faults.extend([Kind::Backup, Kind::Upgrade]);
        }
        constraints
    }

    /// Returns the allowed kinds that can be injected during the safety phase.
    pub(crate) fn safety_phase_kinds(&self) -> Vec<Kind> {
        let needs_healed_cluster = |kind: &Kind| {
            self.mode == Mode::Eventual
                && Kind::EVENTUAL_LATER.contains(kind)
                && *kind != Kind::Upgrade
        };
        let kinds = self.faults.iter().copied();
        kinds
            .filter(|kind| {
                !is_final_scenario(*kind) && *kind != Kind::Order && !needs_healed_cluster(kind)
            })
            .collect()
    }
}

/// Returns whether `kind` is a scenario that only runs at the end, on the healed cluster.
fn is_final_scenario(kind: Kind) -> bool {
    let last = [Kind::Recover, Kind::OlderDisk, Kind::CopiedDisk, Kind::ReturningDisk];
    last.contains(&kind) || Kind::ENDINGS.contains(&kind)
}

/// The maximum cluster size, which is larger than clusters are in practice.
const NODES_MAX: u64 = 9;
const DURATION_MAX: Duration = Duration::from_hours(1);

const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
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
            keyed: *[0, 0, 3].choose(rng).unwrap_or(&0),
            active: constraints.active,
            limits,
            links: Links {
                delay: Duration::from_micros(100)..millis(rng.random_range(1..12)),
                loss: *[0.0, 0.0, 0.002].choose(rng).unwrap_or(&0.0),
                duplicate: *[0.0, 0.01].choose(rng).unwrap_or(&0.0),
                late: false,
            },
            sync: Duration::from_micros(50)..*fsync_latencies.choose(rng).unwrap_or(&millis(1)),
            shuffle: rng.random_bool(0.5),
            steps: Vec::new(),
            after_healing: Vec::new(),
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
        // A separate stream, so that adding a fault kind does not change which seeds cancel.
        plan.cancels =
            !plan.steps.is_empty() && SmallRng::seed_from_u64(seed ^ 0x6361_6e63).random_bool(0.3);
        plan
    }

    fn generate_faults(&mut self, rng: &mut SmallRng, constraints: &PlanConstraints) {
        let mut selected = constraints.faults.clone();
        let is_later =
            |kind: &Kind| constraints.mode == Mode::Eventual && Kind::EVENTUAL_LATER.contains(kind);
        let drawn_later = |kind: &Kind| {
            is_final_scenario(*kind)
                || [Kind::Refusal, Kind::Order, Kind::RareBranches].contains(kind)
                || is_later(kind)
        };
        selected.retain(|kind| {
            !drawn_later(kind) && (constraints.uses_all_faults || rng.random_bool(0.3))
        });
        self.schedule_faults(&selected, rng, constraints);

        let runs_after_heal = |kind: &&Kind| constraints.faults.contains(kind) && !is_later(kind);
        for kind in Kind::CALM.iter().filter(runs_after_heal) {
            if rng.random_bool(if constraints.uses_all_faults && *kind == Kind::Recover {
                1.0
            } else {
                0.3
            }) {
                self.after_healing.push(kind.draw(rng, self.nodes));
            }
        }

        // The order of the draws matters. Add new fault kinds at the end, so that existing seeds
        // keep their faults and still reproduce the same failures.
        let mut final_scenarios = constraints.faults.clone();
        final_scenarios.retain(|kind| Kind::ENDINGS.contains(kind));
        if self.nodes >= 3
            && !self.after_healing.contains(&Fault::Recover)
            && (constraints.uses_all_faults || rng.random_bool(0.5))
            && let Some(kind) = final_scenarios.choose(rng)
        {
            self.after_healing.push(kind.draw(rng, self.nodes));
        }

        if constraints.faults.contains(&Kind::Refusal)
            && (constraints.uses_all_faults || rng.random_bool(0.3))
        {
            self.schedule_faults(&[Kind::Refusal], rng, constraints);
            self.steps.sort_by_key(|step| step.at);
        }

        for kind in Kind::EVENTUAL_LATER.iter().filter(|kind| is_later(kind)) {
            if !constraints.faults.contains(kind)
                || !(constraints.uses_all_faults || rng.random_bool(0.3))
            {
                continue;
            }
            match kind {
                Kind::Upgrade => self.schedule_faults(&[Kind::Upgrade], rng, constraints),
                kind => self.after_healing.push(kind.draw(rng, self.nodes)),
            }
        }
        self.steps.sort_by_key(|step| step.at);

        // Drop scenarios that cannot run under this plan. They would be reported as coverage gaps.
        let nodes = self.nodes;
        let has_steady_clocks = self.has_steady_clocks();
        self.after_healing.retain(|fault| match fault.kind() {
            Kind::OlderDisk | Kind::CopiedDisk | Kind::ReturningDisk => nodes >= 2,
            Kind::RemoveBoth | Kind::Close => nodes >= 3,
            Kind::WrongStart => nodes >= 3 && has_steady_clocks,
            _ => true,
        });

        if self.allows_operator_scenario(constraints) {
            self.after_healing.extend(generate_operator_actions(rng));
        }

        if constraints.faults.contains(&Kind::RareBranches)
            && (constraints.uses_all_faults || rng.random_bool(0.3))
        {
            self.schedule_faults(&[Kind::RareBranches], rng, constraints);
            self.steps.sort_by_key(|step| step.at);
        }

        if constraints.faults.contains(&Kind::Order) && !constraints.uses_all_faults {
            self.generate_leader_preferences_and_actions(rng);
        }
    }

    /// Draws preferred leaders. If the plan ends with random admin operations, may also insert a
    /// learner addition and a pair of conditional removals.
    fn generate_leader_preferences_and_actions(&mut self, rng: &mut SmallRng) {
        let nodes = self.nodes;
        let chosen_node = rng.random_range(1..=self.nodes);
        match rng.random_range(0..8) {
            0 | 1 => self.prefers.extend((1..=nodes).map(|node| (node, chosen_node))),
            2 => self.prefers.extend((1..=nodes).map(|node| (node, node % nodes + 1))),
            _ => {}
        }
        let Some(first) = self.after_healing.iter().position(|fault| fault.kind() == Kind::Order)
        else {
            return;
        };
        for action in [OperatorAction::AddReader, OperatorAction::RemoveTwo(chosen_node)] {
            if rng.random_bool(0.35) {
                self.after_healing.insert(
                    rng.random_range(first..self.after_healing.len()),
                    Fault::Order { order: action, hurry: false },
                );
            }
        }
    }

    /// Returns whether the run may end with a random sequence of admin operations.
    pub(crate) fn allows_operator_scenario(&self, constraints: &PlanConstraints) -> bool {
        let has_final_scenario =
            self.after_healing.iter().any(|fault| is_final_scenario(fault.kind()));
        constraints.faults.contains(&Kind::Order) && self.nodes >= 3 && !has_final_scenario
    }

    /// Returns whether the cluster must start on the old application version.
    pub(crate) fn needs_old_version(&self) -> bool {
        let is_rollback =
            |fault: &Fault| matches!(fault, Fault::Order { order: OperatorAction::GoBack(_), .. });
        self.kinds().any(|kind| kind == Kind::Upgrade) || self.after_healing.iter().any(is_rollback)
    }

    /// Schedules random faults of the `selected` kinds throughout the safety phase.
    fn schedule_faults(
        &mut self,
        selected: &[Kind],
        rng: &mut SmallRng,
        constraints: &PlanConstraints,
    ) {
        let mut at = millis(rng.random_range(200..1_500));
        let interval_ms = if constraints.uses_all_faults { 400..1_600 } else { 500..4_000 };
        while at + millis(500) < self.active
            && let Some(kind) = selected.choose(rng)
        {
            let remaining = self.active - at;
            let duration = millis(rng.random_range(50..4_000)).min(remaining);
            self.steps.push(Step { at, lasting: duration, fault: kind.draw(rng, self.nodes) });
            at += millis(rng.random_range(interval_ms.clone()));
        }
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
        let faults = || self.steps.iter().map(|step| &step.fault).chain(&self.after_healing);

        let rules = [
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
            (faults().all(is_in_range), "a fault's probability or rate is out of range"),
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
        self.steps.iter().map(|step| &step.fault).chain(&self.after_healing).map(Fault::kind)
    }

    /// Returns whether no monotonic clock drifts or jumps. Wall clocks may still be wrong.
    pub(crate) fn has_steady_clocks(&self) -> bool {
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
        let heartbeat = millis(*[50, 100, 100, 200].choose(rng).unwrap_or(&100));
        let start = heartbeat * rng.random_range(3..6);
        let one_of = |rng: &mut SmallRng, choice: &[u64]| *choice.choose(rng).unwrap_or(&1);
        Self {
            heartbeat,
            election_timeout: start..start + millis(rng.random_range(50..400)),
            request_timeout: millis(rng.random_range(2_000..6_000)),
            append_timeout: millis(one_of(rng, &[200, 500, 2_000])),
            snapshot_entries: one_of(rng, &[5, 20, 60, 1_000]),
            log_keep_entries: one_of(rng, &[0, 4, 30]),
            sessions_max: one_of(rng, &[3, 8, 1_000]),
            keys_max: one_of(rng, &[50, 1_000]),
            append_entries_max: one_of(rng, &[1, 8, 4_096]),
            snapshot_chunk_bytes: usize::try_from(one_of(rng, &[256, 1_024, 1 << 20]))
                .unwrap_or(1_024),
            in_flight_max: usize::try_from(one_of(rng, &[2, 64, 4_096])).unwrap_or(64),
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

    /// A seed that once found a bug must still reproduce it after fault kinds are added.
    #[test]
    fn new_fault_kinds_do_not_change_existing_seeds() {
        let newer = |kind: Kind| {
            [Kind::Refusal, Kind::Order, Kind::RareBranches].contains(&kind)
                || Kind::ENDINGS.contains(&kind)
        };
        let mut old_constraints = PlanConstraints::default();
        old_constraints.faults.retain(|kind| !newer(*kind));
        let mut endings = 0;
        for seed in 0..200 {
            let mut plan = Plan::draw(seed, &PlanConstraints::default());
            endings += plan.after_healing.iter().filter(|fault| newer(fault.kind())).count();
            plan.steps.retain(|step| !newer(step.fault.kind()));
            plan.after_healing.retain(|fault| !newer(fault.kind()));
            plan.prefers.clear();
            assert_eq!(plan, Plan::draw(seed, &old_constraints), "{seed}");
        }
        assert!(endings > 20, "{endings}");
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
