//! What the careless operator does, and what the network and the disks do meanwhile.
//!
//! Each seed draws which mistakes its operator tends to make, because all of them at once would
//! rarely let a cluster form. Most steps of a bootstrap last only milliseconds, so the operator and
//! the faults often wait for a [`Milestone`] instead of a time.

use std::{pin::pin, rc::Rc, time::Duration};

use futures_util::future::{join3, select};
use rand::{RngExt, seq::IndexedRandom};
use sixbells::runtime::AsyncRuntime;
use sixbells_jepsen::internal::{Host, Link, Links, SimRuntime, world, world::Stream};

use super::{
    ledger::{
        Milestone,
        Milestone::{Founded, Joined, Written},
    },
    settings::NodeSettings,
    site::{Layout, Site},
};

/// The longest pause, downtime, partition or disk stall.
const DELAY_MAX: Duration = Duration::from_secs(4);

/// How likely each mistake is at a start, and each fault at a milestone.
pub(super) struct Habits {
    pub(super) layout: Layout,
    /// Whether most volumes are lost once a cluster serves.
    pub(super) loses_majority: bool,
    /// Whether the operator acts as soon as a cluster is founded or serves, while a node is cut off.
    is_hasty: bool,
    restarts: u32,
    /// The host that gets most of the restarts, if any.
    favorite: Option<Host>,
    other_peers: f64,
    backup: f64,
    pub(super) replaces_backups: bool,
    forbids_bootstrap: f64,
    forces_recovery: f64,
    other_volume: f64,
    power_failure: f64,
    partition: f64,
    disk_stall: f64,
}

pub(super) fn chance(probability: f64) -> bool {
    world::draw(Stream::Nemesis, |rng| rng.random_bool(probability))
}

/// Picks one of `choices`, which must not be empty.
pub(super) fn pick<T: Copy>(choices: &[T]) -> T {
    choices[world::draw(Stream::Nemesis, |rng| rng.random_range(0..choices.len()))]
}

/// Draws a duration whose order of magnitude is uniform, from a millisecond to [`DELAY_MAX`].
pub(super) fn any_delay() -> Duration {
    DELAY_MAX.div_f64(world::draw(Stream::Nemesis, |rng| rng.random_range(0.0..12.0_f64)).exp2())
}

/// Draws a duration that usually outlasts an election.
pub(super) fn long_delay() -> Duration {
    world::draw_duration(Stream::Nemesis, Duration::ZERO..DELAY_MAX)
}

impl Habits {
    pub(super) fn draw() -> Self {
        let layout = Layout {
            host_count: pick(&[3, 3, 4, 5, 5]),
            uses_replicas: chance(0.4),
            shares_settings: chance(0.4),
        };
        Self {
            layout,
            loses_majority: chance(0.3),
            restarts: pick(&[2, 3, 4, 6, 10]),
            is_hasty: false,
            favorite: pick(&[None, None, Some(1), Some(1), Some(2)]),
            other_peers: pick(&[0.0, 0.0, 0.4]),
            backup: pick(&[0.0, 0.4, 0.8]),
            replaces_backups: chance(0.4),
            forbids_bootstrap: pick(&[0.0, 0.0, 0.0, 0.4]),
            forces_recovery: pick(&[0.0, 0.0, 0.0, 0.5]),
            other_volume: pick(&[0.0, 0.0, 0.4, 0.9]),
            power_failure: pick(&[0.0, 0.0, 0.5]),
            partition: pick(&[0.0, 0.3, 0.9]),
            disk_stall: pick(&[0.0, 0.0, 0.3]),
        }
    }

    /// Draws an operator who mainly swaps volumes. That is harmful only after several well-timed
    /// steps, which the other habits almost never produce.
    pub(super) fn draw_hasty() -> Self {
        let habits = Self::draw();
        Self {
            layout: Layout { host_count: 3, ..habits.layout },
            is_hasty: true,
            favorite: pick(&[None, Some(1), Some(1)]),
            other_peers: 0.0,
            backup: pick(&[0.0, 0.5, 0.9, 0.9]),
            forbids_bootstrap: 0.0,
            forces_recovery: 0.0,
            other_volume: 0.9,
            power_failure: 0.0,
            partition: 0.0,
            ..habits
        }
    }

    pub(super) fn uses_backups(&self) -> bool {
        self.backup > 0.0
    }

    /// Draws the links' latency. In some seeds with partitions, they also lose and repeat messages.
    pub(super) fn links(&self) -> Links {
        let delay = Duration::from_micros(100)..Duration::from_millis(pick(&[2, 2, 30]));
        let is_flaky = self.partition > 0.0 && chance(0.3);
        let rate = if is_flaky { 0.03 } else { 0.0 };
        Links { delay, loss: rate, duplicate: rate, late: is_flaky }
    }

    /// Starts the nodes, and restarts some of them while faults occur.
    pub(super) async fn make_mistakes(&self, site: &Rc<Site>) {
        let operator = pin!(async {
            for &host in &site.hosts {
                // The first list is usually right, or few runs would have a founder to disturb.
                let settings = self.draw_settings(site, host);
                let peers = if chance(0.7) { site.hosts.clone() } else { settings.peers.clone() };
                self.start(site, host, &NodeSettings { peers, lost: Vec::new(), ..settings });
            }

            for _ in 0..self.restarts {
                if self.is_hasty {
                    self.restart_in_haste(site).await;
                    continue;
                }

                let awaited = pick(&[None, None, Some(Joined), Some(Founded), Some(Written)]);
                let actor = wait_for_next_step(site, awaited).await;
                if site.has_failed() {
                    return;
                }
                self.restart(site, self.choose_host(site, actor));
            }
            SimRuntime::sleep(long_delay()).await;
        });
        let faults = pin!(join3(
            self.partition_loop(site),
            self.disk_stall_loop(site),
            self.backup_loop(site)
        ));
        select(operator, faults).await;
    }

    fn choose_host(&self, site: &Site, actor: Option<Host>) -> Host {
        match self.favorite.or(actor) {
            Some(host) if chance(0.7) => host,
            _ => pick(&site.hosts),
        }
    }

    /// Restarts a node while the newest cluster has reached only some of its founders. Another node
    /// is then cut off for a while, so that different nodes meet.
    async fn restart_in_haste(&self, site: &Rc<Site>) {
        let founder = wait_for(site, Founded, DELAY_MAX).await;
        let absent = match founder {
            Some(founder) => pick(&[founder, pick(&site.others(founder))]),
            None => pick(&site.hosts),
        };
        cut_off(site, absent);
        if Some(absent) != founder {
            wait_for(site, Written, DELAY_MAX).await;
        }

        self.restart(site, self.choose_host(site, founder));
        cut_off(site, pick(&site.others(absent)));
        SimRuntime::sleep(long_delay()).await;
        heal(site);
    }

    fn draw_settings(&self, site: &Site, host: Host) -> NodeSettings {
        let mut settings = NodeSettings::new(&site.hosts);
        if chance(self.other_peers) {
            let companion = pick(&[host, host, pick(&site.hosts)]);
            settings.peers.retain(|peer| [host, companion].contains(peer));
        }
        if chance(self.backup) {
            let backups = site.backups.borrow();
            settings.backup = world::draw(Stream::Nemesis, |rng| backups.choose(rng).cloned());
        }
        settings.may_bootstrap = !chance(self.forbids_bootstrap);
        if chance(self.forces_recovery) {
            let mut lost = site.others(host);
            if lost.len() > 2 && chance(0.5) {
                let spared = pick(&lost);
                lost.retain(|other| *other != spared);
            }

            let log_end = site.ledger.lock().log_end_at(host);
            match log_end {
                Some(last) if chance(0.5) => {
                    let lost = Vec::from_iter(lost.iter().map(Host::to_string)).join(",");
                    settings.recovery = Some(format!("{lost}@{last}"));
                }
                _ => settings.lost = lost,
            }
        }
        settings
    }

    fn restart(&self, site: &Rc<Site>, host: Host) {
        site.note(&format!("node {host} is killed"));
        site.kill(host);
        if chance(self.power_failure) {
            site.machine(host).disk().crash();
        }

        if chance(self.other_volume) {
            let detached = site.machine(host).detached_volumes();
            if !detached.is_empty() && chance(0.6) {
                world::reach("careless: an earlier volume returned");
                site.mount(host, pick(&detached));
            } else {
                site.mount_empty(host);
            }
        }

        // A supervisor restarts a node with the settings that it finds.
        let is_unchanged = self.layout.shares_settings && chance(0.5);
        let found = site.machine(host).settings.clone();
        let settings = if is_unchanged { found } else { self.draw_settings(site, host) };
        self.start(site, host, &settings);
    }

    fn start(&self, site: &Rc<Site>, host: Host, settings: &NodeSettings) {
        site.configure(host, settings);
        if chance(self.power_failure) {
            let operations = world::draw(Stream::Nemesis, |rng| rng.random_range(0..80));
            let disk = site.machine(host).disk().clone();
            if chance(0.5) { disk.crash_after(operations) } else { disk.kill_after(operations) }
        }
        site.start_after(host, any_delay());
    }

    /// Isolates one node at a time, usually just as a cluster is founded.
    async fn partition_loop(&self, site: &Site) {
        let mut milestones = site.ledger.lock().milestones.subscribe();
        while let Ok((milestone, _)) = milestones.recv().await {
            let weight = if milestone == Founded { 1.0 } else { 0.1 };
            if !chance(self.partition * weight) {
                continue;
            }

            cut_off(site, pick(&site.hosts));
            let skip_milestones = async { while milestones.recv().await.is_ok() {} };
            let _ = SimRuntime::timeout(long_delay(), skip_milestones).await;
            heal(site);
        }
    }

    /// Stalls disks, so that a step such as a restore takes as long as it does with much data.
    async fn disk_stall_loop(&self, site: &Site) {
        let mut milestones = site.ledger.lock().milestones.subscribe();
        while milestones.recv().await.is_ok() {
            if chance(self.disk_stall) {
                let host = pick(&site.hosts);
                let duration = long_delay();
                site.note(&format!("the disk of node {host} stalls for {duration:.3?}"));
                world::stall_disk(host, duration);
            }
        }
    }

    /// Replaces the contents of backup files, often just as the founders agree to restore one.
    async fn backup_loop(&self, site: &Site) {
        let backups = site.backups.borrow().clone();
        if !self.replaces_backups || backups.is_empty() {
            return;
        }

        loop {
            wait_for_next_step(site, pick(&[None, Some(Joined)])).await;
            let backup = pick(&Vec::from_iter(&backups));
            site.note(&format!("backup {} is replaced", backup.number));
            let replaced = if chance(0.5) { backup.replace() } else { backup.overwrite() };
            if let Err(error) = replaced {
                return site.ledger.lock().fail(format!("cannot replace a backup: {error}"));
            }
        }
    }
}

/// Isolates `host`, in place of any earlier partition.
fn cut_off(site: &Site, host: Host) {
    site.note(&format!("node {host} is cut off"));
    let both_ways = |to| [Link { from: host, to }, Link { from: to, to: host }];
    site.network.heal();
    site.network.partition(site.others(host).into_iter().flat_map(both_ways));
}

fn heal(site: &Site) {
    site.network.heal();
    site.note("the network heals");
}

/// Waits for a while or for a milestone. Returns the host that has reached the milestone, if any.
async fn wait_for_next_step(site: &Site, awaited: Option<Milestone>) -> Option<Host> {
    let Some(awaited) = awaited else {
        SimRuntime::sleep(any_delay()).await;
        return None;
    };

    let host = wait_for(site, awaited, DELAY_MAX / 2).await?;
    SimRuntime::sleep(any_delay() / pick(&[1, 100, 100])).await;
    Some(host)
}

/// Returns the next host that reaches a milestone, unless that takes longer than `timeout`.
async fn wait_for(site: &Site, awaited: Milestone, timeout: Duration) -> Option<Host> {
    let mut milestones = site.ledger.lock().milestones.subscribe();
    let reached = async {
        loop {
            match milestones.recv().await.ok()? {
                (milestone, host) if milestone == awaited => return Some(host),
                _ => {}
            }
        }
    };
    SimRuntime::timeout(timeout, reached).await.ok()?
}
