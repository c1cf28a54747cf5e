//! The end of a run: the operator corrects the settings, and follows the advice of `why`.

use std::{rc::Rc, time::Duration};

use futures_util::future::join_all;
use sixbells::{
    Why,
    runtime::AsyncRuntime,
    why::{Cause, Finding, Report},
};
use sixbells_jepsen::internal::{Host, Links, SimRuntime, world};

use super::{backups::Backup, settings::NodeSettings, site::Site};

/// The maximum number of rounds of diagnosis and remediation. They must outlast the split-brain
/// fence, which lifts 30 s after the other cluster has stopped.
const ROUNDS_MAX: usize = 8;

/// How long the operator waits for a write before each round, or for a warning.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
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
        let diagnoses = diagnose(site).await;

        let may_need_operator =
            site.has_swapped_volumes() || !site.ledger.lock().forks().is_empty();
        let has_exited = site.hosts.iter().any(|host| site.machine(*host).has_exited);
        if rounds == ROUNDS_MAX || !(may_need_operator || has_exited) {
            let lines = diagnoses.iter().map(|(host, why)| format!("\nAt node {host}: {why}"));
            let lines: String = lines.collect();
            return Err(format!("no cluster serves after {rounds} rounds of remedies{lines}"));
        }
        follow_advice(site, &diagnoses);
        rounds += 1;
    }
    site.ledger.lock().is_restore_owed = false;

    check_warnings(site).await?;
    check_forks(site).await
}

/// Heals the network and the disks, and restarts the nodes that are down or have wrong settings.
fn correct_settings(site: &Rc<Site>) {
    site.note("the faults end, and the operator corrects the settings");
    site.network.heal();
    site.network.set_links(Links::default());
    site.ledger.lock().calm_since.get_or_insert(world::now());

    for &host in &site.hosts {
        world::stall_disk(host, Duration::ZERO);
        site.machine(host).disk().heal();

        let backup = site.machine(host).settings.backup.clone();
        site.configure(host, &NodeSettings { backup, ..NodeSettings::new(&site.hosts) });
        let is_correct = site.machine(host).started_with.are_correct(&site.hosts);
        if !is_correct || site.machine(host).has_exited {
            site.restart_after(host, Duration::ZERO);
        }
    }
}

/// Restarts `host` on a new volume. The operator never thinks of unsetting `SIXBELLS_RECOVER`.
fn restart_empty(site: &Rc<Site>, host: Host, backup: Option<Backup>) {
    site.kill(host);
    site.mount_empty(host);
    let recovery = site.machine(host).settings.recovery.clone();
    site.configure(host, &NodeSettings { backup, recovery, ..NodeSettings::new(&site.hosts) });
    site.start_after(host, Duration::ZERO);
}

/// Runs `why` against every host, and returns the diagnoses of those that respond.
pub(super) async fn diagnose(site: &Site) -> Vec<(Host, Why)> {
    let diagnoses = site.hosts.iter().map(async |host| Some((*host, site.why(*host).await?)));
    join_all(diagnoses).await.into_iter().flatten().collect()
}

/// Returns whether a write is acknowledged in time, or the run has failed.
pub(super) async fn wait_for_write(site: &Site) -> bool {
    let since = world::now();
    while world::now() < since + PATIENCE {
        SimRuntime::sleep(POLL_INTERVAL).await;
        if site.has_failed() || !site.ledger.lock().writers_since(since).is_empty() {
            return true;
        }
    }
    false
}

fn finding(why: &Why, cause: Cause) -> Option<&Finding> {
    why.findings.iter().find(|finding| finding.cause == cause)
}

/// Returns the report of the node that `why` was run against.
fn own_report(why: &Why) -> Option<&Report> {
    why.reports.iter().find(|report| report.status.id == why.from)
}

/// Applies the first remedy that a node's exit message or diagnosis names.
fn follow_advice(site: &Rc<Site>, diagnoses: &[(Host, Why)]) {
    let hosts = site.hosts.iter().copied();

    // With correct settings, every expected exit asks for an empty data directory.
    let exited = Vec::from_iter(hosts.clone().filter(|host| site.machine(*host).has_exited));
    for host in &exited {
        // Each node of a repeated restore keeps its backup.
        let is_restoring = site.ledger.lock().is_restore_owed;
        let backup = site.machine(*host).settings.backup.clone();
        restart_empty(site, *host, backup.filter(|_| is_restoring));
    }
    if empty_stalled_founders(site, diagnoses) || !exited.is_empty() {
        return;
    }
    if stop_second_cluster(site, diagnoses) || force_recovery(site, diagnoses) {
        return;
    }

    if diagnoses.iter().any(|(_, why)| finding(why, Cause::LostDisk).is_some()) {
        // `docs/recovery.md` first has the lost nodes wiped. One that has agreed to form another
        // cluster keeps the survivor from suggesting a recovery.
        let is_bound = |host: &Host| site.ledger.lock().is_bound_without_data(*host);
        hosts.filter(is_bound).for_each(|host| restart_empty(site, host, None));
    }
}

/// Follows the next step for a stalled bootstrap to the letter: the operator repeats a restore only
/// if that step says so. Returns whether any node was stalled.
fn empty_stalled_founders(site: &Rc<Site>, diagnoses: &[(Host, Why)]) -> bool {
    let stalled = diagnoses.iter().filter_map(|(host, why)| {
        own_report(why)?.troubles.iter().find(|it| it.cause == Cause::BootstrapStalled)?;
        Some((*host, finding(why, Cause::BootstrapStalled)?))
    });
    let stalled: Vec<(Host, &Finding)> = stalled.collect();
    let Some((_, Finding { next, .. })) = stalled.first() else { return false };
    world::reach("careless: `why` advised to empty a stalled founder");

    let number = stalled.iter().find_map(|(host, _)| site.ledger.lock().backup_expected_at(*host));
    let mut backup = None;
    if number.is_some() {
        world::reach("careless: a restore has stalled");
        site.ledger.lock().is_restore_owed = true;
        if next.contains("restore the backup") {
            backup = site.backups.borrow().iter().find(|it| Some(it.number) == number).cloned();
        }
    }

    for (host, _) in stalled {
        restart_empty(site, host, backup.clone());
    }
    true
}

/// Of two clusters, keeps that of the first node that has data and reports both. Returns whether
/// any node was in another one.
fn stop_second_cluster(site: &Rc<Site>, diagnoses: &[(Host, Why)]) -> bool {
    let witness = diagnoses.iter().find(|(_, why)| {
        finding(why, Cause::TwoClusters).is_some()
            && own_report(why).is_some_and(|report| !report.status.voters.is_empty())
    });
    let Some((kept, _)) = witness else { return false };
    world::reach("careless: `why` advised to stop one of two clusters");

    let mut others = site.hosts.clone();
    let kept = site.ledger.lock().cluster_at(*kept);
    others.retain(|host| ![0, kept].contains(&site.ledger.lock().cluster_at(*host)));
    for host in &others {
        restart_empty(site, *host, None);
    }
    !others.is_empty()
}

/// Restarts the most up-to-date survivor with its recovery setting. Returns whether there was one.
pub(super) fn force_recovery(site: &Rc<Site>, diagnoses: &[(Host, Why)]) -> bool {
    let survivors = diagnoses
        .iter()
        .filter_map(|(host, why)| Some((*host, own_report(why)?.recovery.as_ref()?)));
    let Some((host, recovery)) = survivors.max_by_key(|(_, recovery)| recovery.last) else {
        return false;
    };

    world::reach("careless: `why` advised a forced recovery");
    let recovery = Some(recovery.to_string());
    site.configure(host, &NodeSettings { recovery, ..NodeSettings::new(&site.hosts) });
    site.restart_after(host, Duration::ZERO);
    true
}

async fn check_warnings(site: &Site) -> Result<(), String> {
    let deadline = world::now() + PATIENCE;
    for &host in &site.hosts {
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
