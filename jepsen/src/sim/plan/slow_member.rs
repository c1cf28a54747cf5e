//! The variants of the scenario in which one member stays slow, and the plans that can run them.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{Config, Mode, why::Cause};

use super::{Plan, fault::FaultTarget, slow::Slowdown};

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
