//! `sixbells wait-to-stop`: delays a member's shutdown while the cluster needs it for a majority.
//!
//! This is not a lock. Members that ask at the same moment may all be told to stop.

use std::time::Duration;

use sixbells::{AdminClient, Why};

use crate::{diagnose, output};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A wait that has begun outlasts this many polls without a ready majority, because the members
/// need a moment to become ready after an election.
const POLLS_WITHOUT_MAJORITY_MAX: u32 = 6;

/// Whether a member may shut down, with the reason.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Stop(&'static str),
    Wait(&'static str),
    NoMajority,
}

/// Waits until the node that `member` connects to may stop, and returns the reason.
pub(crate) async fn wait(member: &AdminClient) -> anyhow::Result<&'static str> {
    let mut polls_left = 0;
    let mut last_reason = None;
    loop {
        match Voters::from_diagnosis(&diagnose(member).await?).verdict() {
            Verdict::Stop(reason) => return Ok(reason),
            Verdict::NoMajority if polls_left == 0 => {
                return Ok("waiting cannot help without a leader and a ready majority");
            }
            Verdict::NoMajority => polls_left -= 1,
            Verdict::Wait(reason) => {
                if last_reason.replace(reason) != Some(reason) {
                    output::note(&format!("waiting: {reason}"));
                }
                polls_left = POLLS_WITHOUT_MAJORITY_MAX;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The voters, as seen by the node that wants to stop.
#[derive(Clone, Copy, Debug, Default)]
struct Voters {
    /// During joint consensus, this counts both the old and the new voters.
    total: usize,
    responding: usize,
    ready: usize,
    ready_without_this_node: usize,
    includes_this_node: bool,
    is_electing: bool,
    is_changing: bool,
}

impl Voters {
    fn from_diagnosis(why: &Why) -> Self {
        let report_of = |id| why.reports.iter().find(|report| report.status.id == id);
        let leader = why.leader().and_then(report_of);
        let Some(newest) = leader.or(report_of(why.from)) else { return Self::default() };

        let mut voters = Self {
            total: newest.status.voters.len(),
            is_changing: newest.changing_ms.is_some(),
            ..Self::default()
        };
        let mut following = 0;
        for report in newest.status.voters.keys().copied().filter_map(report_of) {
            // A node that has lost its disk has a voter's ID, but knows no voters.
            if report.status.fault.is_some() || report.status.voters.is_empty() {
                continue;
            }
            let is_this_node = report.status.id == why.from;
            let is_ready = report.readiness.is_ok();
            voters.responding += 1;
            voters.ready += usize::from(is_ready);
            voters.ready_without_this_node += usize::from(is_ready && !is_this_node);
            voters.includes_this_node |= is_this_node;
            following +=
                usize::from(leader.is_some_and(|it| report.status.leader == Some(it.status.id)));
        }
        voters.is_electing = following <= voters.total / 2;
        voters
    }

    fn verdict(self) -> Verdict {
        let majority = self.total / 2 + 1;
        if self.responding < majority {
            Verdict::NoMajority
        } else if self.total < 3 {
            Verdict::Stop("waiting cannot help with fewer than three voters")
        } else if self.includes_this_node && self.is_electing {
            Verdict::Wait("the cluster is electing a leader")
        } else if self.includes_this_node && self.is_changing {
            Verdict::Wait("a membership change is in progress")
        } else if self.ready_without_this_node >= majority {
            Verdict::Stop("the cluster keeps a majority without this node")
        } else if self.ready >= majority {
            Verdict::Wait("the cluster has a majority only with this node")
        } else {
            Verdict::NoMajority
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_voter_waits_for_the_joint_step_of_a_healing() {
        let healing = Voters {
            total: 4,
            responding: 3,
            ready: 2,
            ready_without_this_node: 1,
            includes_this_node: true,
            is_electing: false,
            is_changing: true,
        };
        assert_eq!(healing.verdict(), Verdict::Wait("a membership change is in progress"));
        assert_eq!(Voters { includes_this_node: false, ..healing }.verdict(), Verdict::NoMajority);
        assert_eq!(Voters { responding: 2, ..healing }.verdict(), Verdict::NoMajority);
    }
}
