//! Calculates the best result that the disk and the network allow, given unlimited CPU time.
//!
//! A write needs one round trip and one fsync at the leader, and another round trip at a follower.
//! A linearizable read without leases needs one round trip on any of the three nodes.

use sixbells_gauge::{OpKind, Plan};

use crate::placement::{NODES, Placement};

/// The times of the operations that no system can avoid.
#[derive(Clone, Copy)]
pub(crate) struct Costs {
    /// The measured time of one fsync, with its added delay, and one loopback round trip.
    pub(crate) fsync_ms: f64,
    pub(crate) rtt_ms: f64,
}

/// The physical limit of one measurement.
#[derive(Debug, PartialEq)]
pub(crate) struct Limit {
    /// The latency floor of the median request.
    pub(crate) p50_ms: f64,
    /// The latency floor of the most distant callers.
    pub(crate) p99_ms: f64,
    pub(crate) ops_per_second: f64,
}

impl Costs {
    /// Returns the limit of `plan`, or `None` if only the CPU limits it.
    pub(crate) fn limit(self, plan: &Plan, placement: Placement) -> Option<Limit> {
        let (leader_ms, follower_ms) = if plan.verb == OpKind::Write {
            (self.fsync_ms + self.rtt_ms, self.fsync_ms + 2.0 * self.rtt_ms)
        } else {
            (self.rtt_ms, self.rtt_ms)
        };
        if leader_ms == 0.0 {
            return None;
        }

        let at_leader = match placement {
            Placement::Leader => plan.clients,
            Placement::Spread => plan.clients.div_ceil(NODES),
        };
        let rate = |clients: usize, latency_ms: f64| match plan.rate {
            Some(rate) => clients as f64 * rate / plan.clients as f64,
            None => clients as f64 * 1e3 / latency_ms,
        };
        let leader_rate = rate(at_leader, leader_ms);
        let follower_rate = rate(plan.clients - at_leader, follower_ms);

        Some(Limit {
            p50_ms: if follower_rate > leader_rate { follower_ms } else { leader_ms },
            p99_ms: if follower_rate > 0.0 { follower_ms } else { leader_ms },
            ops_per_second: leader_rate + follower_rate,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WRITES;

    const COSTS: Costs = Costs { fsync_ms: 30.0, rtt_ms: 10.0 };

    fn limit(latency_ms: f64, ops_per_second: f64) -> Option<Limit> {
        Some(Limit { p50_ms: latency_ms, p99_ms: latency_ms, ops_per_second })
    }

    #[test]
    fn only_writes_wait_for_the_disk() {
        let reads = Plan { verb: OpKind::Read, ..WRITES };
        assert_eq!(COSTS.limit(&WRITES, Placement::Leader), limit(40.0, 6_400.0));
        assert_eq!(COSTS.limit(&reads, Placement::Leader), limit(10.0, 25_600.0));
        let three = Plan { clients: 3, ..reads };
        assert_eq!(COSTS.limit(&three, Placement::Spread), limit(10.0, 300.0));
        assert_eq!(Costs { rtt_ms: 0.0, ..COSTS }.limit(&reads, Placement::Leader), None);
    }

    #[test]
    fn writes_on_followers_need_another_round_trip() {
        let spread =
            |clients, rate| COSTS.limit(&Plan { clients, rate, ..WRITES }, Placement::Spread);
        assert_eq!(spread(1, None), limit(40.0, 25.0));
        assert_eq!(spread(3, None), limit(50.0, 65.0));
        assert_eq!(spread(3, Some(30.0)), limit(50.0, 30.0));
    }
}
