//! The end of a run: the operator corrects the settings, and follows the advice of `why`.

use std::{rc::Rc, time::Duration};

use futures_util::future::join_all;
use sixbells::{Why, runtime::AsyncRuntime, why::Cause};

use super::site::{HOSTS, NodeSettings, Site};
use crate::sim::{Host, Links, SimRuntime, world};

/// The maximum number of rounds of diagnosis and remediation. They must outlast the split-brain
/// fence, which lifts 30 s after the other cluster has stopped.
const ROUNDS_MAX: usize = 8;

/// How long the operator waits for a write before each round, or for a warning.
const PATIENCE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a fork and its original take to find each other.
const SPLIT_BRAIN_DELAY: Duration = Duration::from_secs(8);

/// Ends all faults, and makes a cluster serve.
///
/// # Errors
/// Fails if no cluster serves, although the operator has followed all advice.
pub(super) async fn settle(site: &Rc<Site>) -> Result<(), String> {
    if site.has_failed() {
        return Ok(());
    }
    correct_settings(site);

    let mut rounds = 0;
    while !wait_for_write(site).await {
        let diagnoses = join_all(HOSTS.map(|host| site.why(host))).await;
        let diagnoses: Vec<(Host, Why)> =
            HOSTS.into_iter().zip(diagnoses).filter_map(|(host, why)| Some((host, why?))).collect();

        let may_need_operator =
            site.has_swapped_volumes() || !site.ledger.lock().forks().is_empty();
        let has_exited = HOSTS.into_iter().any(|host| site.machine(host).has_exited);
        if rounds == ROUNDS_MAX || !(may_need_operator || has_exited) {
            let lines = diagnoses.iter().map(|(host, why)| format!("\nAt node {host}: {why}"));
            let lines: String = lines.collect();
            return Err(format!("no cluster serves after {rounds} rounds of remedies{lines}"));
        }
        follow_advice(site, &diagnoses);
        rounds += 1;
    }

    check_warnings(site).await?;
    check_forks(site).await
}

/// Heals the network and the disks, and restarts the nodes whose settings are wrong.
fn correct_settings(site: &Rc<Site>) {
    site.note("the faults end, and the operator corrects the settings");
    site.network.heal();
    site.network.set_links(Links::default());

    for host in HOSTS {
        world::stall_disk(host, Duration::ZERO);
        site.machine(host).disk().heal();

        let NodeSettings { peers, backup, may_bootstrap, lost } =
            site.machine(host).settings.clone();
        if peers != HOSTS || !may_bootstrap || !lost.is_empty() || site.machine(host).has_exited {
            restart(site, host, NodeSettings { backup, ..NodeSettings::default() });
        }
    }
}

fn restart(site: &Rc<Site>, host: Host, settings: NodeSettings) {
    site.kill(host);
    site.machine(host).settings = settings;
    site.start_after(host, Duration::ZERO);
}

fn restart_empty(site: &Rc<Site>, host: Host) {
    site.kill(host);
    site.mount_empty(host);
    restart(site, host, NodeSettings::default());
}

/// Returns whether a write is acknowledged in time, or the run has failed.
async fn wait_for_write(site: &Site) -> bool {
    let since = world::now();
    while world::now() < since + PATIENCE {
        SimRuntime::sleep(POLL_INTERVAL).await;
        if site.has_failed() || !site.ledger.lock().writers_since(since).is_empty() {
            return true;
        }
    }
    false
}

/// Applies the first remedy that a node's exit message or diagnosis names.
fn follow_advice(site: &Rc<Site>, diagnoses: &[(Host, Why)]) {
    let has_finding = |why: &Why, cause| why.findings.iter().any(|it| it.cause == cause);
    let own_reports = diagnoses.iter().filter_map(|(host, why)| {
        Some((*host, why, why.reports.iter().find(|report| report.status.id == why.from)?))
    });

    // With correct settings, every expected exit asks for an empty data directory.
    let mut to_empty = Vec::from_iter(HOSTS.into_iter().filter(|it| site.machine(*it).has_exited));
    for (host, why, report) in own_reports.clone() {
        let is_stalled = report.troubles.iter().any(|it| it.cause == Cause::BootstrapStalled);
        if is_stalled && has_finding(why, Cause::BootstrapStalled) {
            world::reach("careless: `why` advised to empty a stalled founder");
            to_empty.push(host);
        }
    }

    // Of two clusters, keep that of the first node that has data and reports both.
    let mut witnesses = own_reports.clone().filter(|(_, why, report)| {
        has_finding(why, Cause::TwoClusters) && !report.status.voters.is_empty()
    });
    if let (true, Some((kept, ..))) = (to_empty.is_empty(), witnesses.next()) {
        world::reach("careless: `why` advised to stop one of two clusters");
        let ledger = site.ledger.lock();
        let is_other =
            |host: &Host| ![0, ledger.cluster_at(kept)].contains(&ledger.cluster_at(*host));
        to_empty.extend(HOSTS.into_iter().filter(is_other));
    }

    if !to_empty.is_empty() {
        return to_empty.into_iter().for_each(|host| restart_empty(site, host));
    }

    let survivors = own_reports.filter_map(|(host, _, it)| Some((host, it.recovery.clone()?)));
    if let Some((host, recovery)) = survivors.max_by_key(|(_, recovery)| recovery.last) {
        world::reach("careless: `why` advised a forced recovery");
        restart(site, host, NodeSettings { lost: recovery.lost, ..NodeSettings::default() });
    } else if diagnoses.iter().any(|(_, why)| has_finding(why, Cause::LostDisk)) {
        // `docs/recovery.md` first has the lost nodes wiped. One that has agreed to form another
        // cluster keeps the survivor from suggesting a recovery.
        let is_bound = |host: &Host| site.ledger.lock().is_bound_without_data(*host);
        HOSTS.into_iter().filter(is_bound).for_each(|host| restart_empty(site, host));
    }
}

async fn check_warnings(site: &Site) -> Result<(), String> {
    let deadline = world::now() + PATIENCE;
    for host in HOSTS {
        while site.ledger.lock().has_unused_backup(host) && !site.machine(host).has_exited {
            if world::now() > deadline {
                return Err(format!("node {host} did not warn that its backup was not restored"));
            }
            SimRuntime::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn check_forks(site: &Site) -> Result<(), String> {
    let forks = site.ledger.lock().forks();
    if forks.is_empty() {
        return Ok(());
    }

    SimRuntime::sleep(SPLIT_BRAIN_DELAY).await;
    let writers = site.ledger.lock().writers_since(world::now() - Duration::from_secs(1));
    for (fork, original) in forks {
        if writers.contains(&fork) && writers.contains(&original) {
            return Err(format!("fork {fork:x} and its original {original:x} both accept writes"));
        }
    }
    Ok(())
}
