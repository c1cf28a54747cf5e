//! `sixbells wait-to-stop`: delays a member's shutdown while the cluster needs it for a majority.
//!
//! This is not a lock. Members that ask at the same moment may all be told to stop.

use std::time::Duration;

use sixbells::{AdminClient, Why};

use crate::{diagnose, output};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A wait that has begun outlasts this many polls without a majority. The return of the missing
/// member may cause an election, which must not end the wait early.
const POLLS_WITHOUT_MAJORITY_MAX: u32 = 6;

/// What a member's shutdown would do to the cluster.
enum Effect {
    KeepsMajority,
    LosesMajority,
    NoMajority,
    TooFewVoters,
}

/// Waits until the node that `member` connects to may stop, and returns the reason.
pub(crate) async fn wait(member: &AdminClient) -> anyhow::Result<&'static str> {
    let mut polls_left = 0;
    let mut is_waiting = false;
    loop {
        match effect_of_stopping(&diagnose(member).await?) {
            Effect::KeepsMajority => return Ok("the cluster keeps a majority without this node"),
            Effect::TooFewVoters => return Ok("waiting cannot help with fewer than three voters"),
            Effect::NoMajority if polls_left == 0 => {
                return Ok("waiting cannot help without a leader and a ready majority");
            }
            Effect::NoMajority => polls_left -= 1,
            Effect::LosesMajority => {
                if !is_waiting {
                    output::note("waiting: the cluster has a majority only with this node");
                }
                is_waiting = true;
                polls_left = POLLS_WITHOUT_MAJORITY_MAX;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Judges the shutdown of the node that collected `why`.
fn effect_of_stopping(why: &Why) -> Effect {
    let leader = why.leader();
    let Some(leader) = why.reports.iter().find(|report| Some(report.status.id) == leader) else {
        return Effect::NoMajority;
    };
    // During joint consensus, these are both the old and the new voters.
    let voters = &leader.status.voters;
    if voters.len() < 3 {
        return Effect::TooFewVoters;
    }

    let ready: Vec<u64> = why
        .reports
        .iter()
        .filter(|report| report.readiness.is_ok() && voters.contains_key(&report.status.id))
        .map(|report| report.status.id)
        .collect();
    let majority = voters.len() / 2 + 1;
    if ready.iter().filter(|id| **id != why.from).count() >= majority {
        Effect::KeepsMajority
    } else if ready.len() >= majority {
        Effect::LosesMajority
    } else {
        Effect::NoMajority
    }
}
