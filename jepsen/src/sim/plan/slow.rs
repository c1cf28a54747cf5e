//! Plans the faults that slow a member down: a bandwidth limit, or a slow `apply` or `query`.
//!
//! A `SlowPlan` complements a [`Plan`], whose types are exhaustive and therefore cannot gain
//! fields or variants. It has its own random stream, and an empty one has no effect on the run.

use std::{fmt, num::NonZeroU32, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};
use sixbells::{Config, Mode, why::Cause};

use super::{Plan, fault::FaultTarget, millis, variation};

/// A kind of slowdown that a plan can include.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SlowKind {
    /// The links between a node and its peers have little bandwidth.
    Bandwidth,
    /// A node's `apply` is slow or blocked. Requires strong mode and the `plant` feature.
    Apply,
    /// A scenario in which one member stays slow. Requires strong mode and three nodes.
    Member,
    /// A node's `query` is slow, and delays `apply`. Requires strong mode and the `plant` feature.
    Query,
    /// A scenario in which clients offer more writes than the members can apply. Requires strong
    /// mode, three nodes and the `plant` feature.
    Overload,
}

impl SlowKind {
    pub(crate) const ALL: [Self; 5] =
        [Self::Bandwidth, Self::Apply, Self::Member, Self::Query, Self::Overload];

    /// Returns the kinds that this build supports in `mode`.
    pub fn supported(mode: Mode) -> &'static [Self] {
        match mode {
            Mode::Strong if cfg!(feature = "plant") => &Self::ALL,
            Mode::Strong => &[Self::Bandwidth, Self::Member],
            Mode::Eventual => &[Self::Bandwidth],
        }
    }

    /// Returns the name used on the command line.
    pub(crate) fn name(self) -> &'static str {
        self.coverage_point().trim_start_matches("slowdown: ")
    }

    pub(crate) fn coverage_point(self) -> &'static str {
        match self {
            Self::Bandwidth => "slowdown: bandwidth",
            Self::Apply => "slowdown: slow-apply",
            Self::Member => "slowdown: slow-member",
            Self::Query => "slowdown: slow-query",
            Self::Overload => "slowdown: overload",
        }
    }
}

/// How a node is slowed down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Slowdown {
    /// Limits the links between the node and its peers to this many bytes per second.
    Bandwidth(NonZeroU32),
    /// Makes each `apply` call take this long.
    SlowApply(Duration),
    /// Blocks `apply` until the fault ends.
    BlockedApply,
    /// Makes each linearizable read of a client take this long.
    SlowQuery(Duration),
}

impl Slowdown {
    pub(crate) fn kind(self) -> SlowKind {
        match self {
            Self::Bandwidth(_) => SlowKind::Bandwidth,
            Self::SlowApply(_) | Self::BlockedApply => SlowKind::Apply,
            Self::SlowQuery(_) => SlowKind::Query,
        }
    }

    pub(crate) fn bandwidth_kib(kib_per_second: u32) -> Self {
        Self::Bandwidth(NonZeroU32::new(kib_per_second * 1_024).unwrap_or(NonZeroU32::MIN))
    }
}

/// A slowdown during the safety phase. Steps of the same kind do not overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlowStep {
    /// The start time, relative to the start of the safety phase.
    pub(crate) at: Duration,
    pub(crate) lasting: Duration,
    pub(crate) target: FaultTarget,
    pub(crate) slowdown: Slowdown,
}

/// The slowdowns of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SlowPlan {
    /// The scenario to run before the safety phase.
    pub(crate) slow_member: Option<SlowMember>,
    /// Whether to run the overload scenario after it.
    pub(crate) overload: bool,
    pub(crate) slow_steps: Vec<SlowStep>,
}

impl SlowPlan {
    /// Generates slowdowns for `plan` from a random subset of `kinds`, or from all with `uses_all_faults`.
    pub(crate) fn draw(plan: &Plan, kinds: &[SlowKind], uses_all_faults: bool) -> Self {
        let rng = &mut SmallRng::seed_from_u64(variation::root(plan.seed) ^ 0x736c_6f77);
        let mut slow = Self::default();
        for kind in kinds {
            // The scenarios are rarer, because each doubles the length of a run.
            let probability = match kind {
                SlowKind::Member => 0.15,
                SlowKind::Overload => 0.1,
                SlowKind::Bandwidth | SlowKind::Apply | SlowKind::Query => 0.25,
            };
            if !uses_all_faults && !rng.random_bool(probability) {
                continue;
            }

            match kind {
                SlowKind::Bandwidth => {
                    slow.schedule(plan, &[1, 4, 16].map(Slowdown::bandwidth_kib), rng);
                }
                SlowKind::Apply => {
                    let cost = |ms| Slowdown::SlowApply(millis(ms));
                    slow.schedule(plan, &[cost(20), cost(500), Slowdown::BlockedApply], rng);
                }
                SlowKind::Member if SlowMember::can_run(plan) => {
                    slow.slow_member = SlowMember::SUPPORTED.choose(rng).copied();
                }
                SlowKind::Member => {}
                SlowKind::Overload => slow.overload = SlowMember::can_run(plan),
                SlowKind::Query => {
                    slow.schedule(plan, &[300, 3_500].map(millis).map(Slowdown::SlowQuery), rng);
                }
            }
        }
        slow
    }

    fn schedule(&mut self, plan: &Plan, choices: &[Slowdown], rng: &mut SmallRng) {
        let mut at = millis(rng.random_range(200..1_500));
        while at < plan.active
            && let Some(&slowdown) = choices.choose(rng)
        {
            // Most steps are long enough for a slow leader to transfer its leadership.
            let lasting = millis(rng.random_range(500..8_000)).min(plan.active - at);
            let target = if rng.random_bool(0.5) {
                FaultTarget::Leader
            } else {
                FaultTarget::Follower(rng.random_range(0..plan.nodes))
            };
            self.slow_steps.push(SlowStep { at, lasting, target, slowdown });
            at += lasting + millis(rng.random_range(500..4_000));
        }
    }

    /// Returns whether the plan slows down `apply`, which requires the `plant` feature.
    pub(crate) fn slows_apply(&self) -> bool {
        let steps = self.slow_steps.iter().map(|step| step.slowdown);
        let mut slowdowns = steps.chain(self.slow_member.map(SlowMember::slowdown));
        self.overload
            || slowdowns
                .any(|slowdown| matches!(slowdown.kind(), SlowKind::Apply | SlowKind::Query))
    }
}

/// The duration of a slow `apply` call. A write is *prompt* if it takes less.
pub(crate) const APPLY_COST: Duration = Duration::from_secs(1);

/// The bandwidth of a slow link.
const LINK_KIB_PER_SECOND: u32 = 4;

/// Which member is slow, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum SlowMember {
    LowBandwidth,
    SlowFollower,
    SlowLeader,
    BlockedLeader,
}

impl SlowMember {
    /// The scenarios that this build can run.
    pub(crate) const SUPPORTED: &[Self] = if cfg!(feature = "plant") {
        &[Self::LowBandwidth, Self::SlowFollower, Self::SlowLeader, Self::BlockedLeader]
    } else {
        &[Self::LowBandwidth]
    };

    /// Returns whether the other members form a majority, and can decode the scenario's commands.
    pub(crate) fn can_run(plan: &Plan) -> bool {
        plan.mode == Mode::Strong && plan.nodes >= 3 && !plan.needs_old_version()
    }

    /// Resets the settings that would reject the load, replace the backlog with a snapshot, or move
    /// the leadership for another reason.
    pub(crate) fn tune(plan: &mut Plan) {
        let defaults = Config::default();
        plan.limits.append_timeout = defaults.append_timeout;
        plan.limits.in_flight_max = defaults.in_flight_max;
        plan.limits.sessions_max = defaults.sessions_max;
        plan.limits.snapshot_entries = defaults.snapshot_entries;
        plan.prefers.clear();
    }

    pub(crate) fn slowdown(self) -> Slowdown {
        match self {
            Self::LowBandwidth => Slowdown::bandwidth_kib(LINK_KIB_PER_SECOND),
            Self::SlowFollower | Self::SlowLeader => Slowdown::SlowApply(APPLY_COST),
            Self::BlockedLeader => Slowdown::BlockedApply,
        }
    }

    /// Returns the cause that `why` must report.
    pub(crate) fn cause(self) -> Cause {
        match self {
            Self::LowBandwidth => Cause::SlowReplication,
            Self::SlowFollower | Self::SlowLeader => Cause::ApplyBacklog,
            Self::BlockedLeader => Cause::ApplyBlocked,
        }
    }

    pub(crate) fn target(self) -> FaultTarget {
        match self {
            Self::LowBandwidth | Self::SlowFollower => FaultTarget::Follower(0),
            Self::SlowLeader | Self::BlockedLeader => FaultTarget::Leader,
        }
    }
}

impl fmt::Display for SlowMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::LowBandwidth => "a low-bandwidth link",
            Self::SlowFollower => "a slow follower",
            Self::SlowLeader => "a slow leader",
            Self::BlockedLeader => "a blocked leader",
        })
    }
}
