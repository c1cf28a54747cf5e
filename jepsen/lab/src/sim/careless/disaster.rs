//! A serving cluster loses most of its volumes, and the operator recovers it as `why` advises.
//!
//! Meanwhile, a supervisor restarts the other hosts with whatever settings they have by then.

use std::{rc::Rc, time::Duration};

use rand::seq::SliceRandom;
use sixbells::runtime::AsyncRuntime;
use sixbells_jepsen::internal::{SimRuntime, world, world::Stream};

use super::{
    mistakes::{any_delay, chance, long_delay, pick},
    remedies::{PATIENCE, diagnose, force_recovery, wait_for_write},
    site::Site,
};

/// How long a survivor takes to believe that a forced recovery has removed it, and to exit.
const REMOVAL_DELAY: Duration = Duration::from_secs(18);

const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn lose_majority(site: &Rc<Site>) {
    let mut hosts = site.hosts.clone();
    world::draw(Stream::Nemesis, |rng| hosts.shuffle(rng));
    let survivors_max = hosts.len() / 2;
    let (survivors, lost) = hosts.split_at(pick(&[1, survivors_max, survivors_max]));

    site.note(&format!("nodes {lost:?} lose their volumes"));
    for host in lost {
        site.kill(*host);
        site.mount_empty(*host);
    }
    if chance(0.5) {
        for host in survivors {
            site.restart_after(*host, any_delay());
        }
    }
    if chance(0.5) {
        for host in lost {
            site.restart_after(*host, long_delay());
        }
    }

    if recover_when_advised(site).await {
        wait_for_write(site).await;
    }

    SimRuntime::sleep(if chance(0.2) { REMOVAL_DELAY } else { long_delay() }).await;
    for host in survivors {
        site.restart_after(*host, Duration::ZERO);
        SimRuntime::sleep(long_delay()).await;
    }
    for host in lost {
        site.restart_after(*host, Duration::ZERO);
    }
    SimRuntime::sleep(long_delay()).await;
}

/// Returns whether `why` has advised a recovery. The hosts may have been in several clusters, of
/// which none has lost a majority and kept a member.
async fn recover_when_advised(site: &Rc<Site>) -> bool {
    let deadline = world::now() + PATIENCE;
    while world::now() < deadline && !site.has_failed() {
        SimRuntime::sleep(DIAGNOSIS_INTERVAL).await;
        if force_recovery(site, &diagnose(site).await) {
            return true;
        }
    }
    false
}
