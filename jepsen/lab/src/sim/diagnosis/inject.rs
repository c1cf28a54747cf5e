//! Injects the fault of each [`DiagnosisCase`] into a simulated cluster.
//!
//! Injection returns once the fault is in place. The caller then waits for symptoms to appear.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, seq::IndexedRandom};
use sixbells::{ErrorCode, Node, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, Link, SimRuntime,
    invariants::liveness::eventually,
    machine::instrumented::Numbered,
    nemesis::links_between,
    scenarios::split_brain,
    world,
    world::{Stream, bug_kind::Bug, disk::SimDisk, runtime::reference_time},
};

use super::{DiagnosisCase, DiagnosisRun, is_serving, load::RetryPolicy};
use crate::{machine::Command, sim::scenarios::disk_swap};

/// A time after the end of any run.
const NEVER: Duration = Duration::from_secs(100_000);

/// The host of the task that pauses leaders. Killing the host stops the task.
const PAUSER_HOST: Host = 960;

/// The number of entries that the lagging member misses.
const BACKLOG_ENTRIES: u64 = 6_000;

/// How far a majority of wall clocks jump ahead before they are corrected. Cluster time then runs
/// at half speed, so recovery takes twice this long.
const CLOCK_JUMP: Duration = Duration::from_secs(30);

/// The initial wall clock offset of all hosts when one must fall behind, because simulated offsets
/// cannot be negative.
pub(super) const BASE_CLOCK_OFFSET: Duration = Duration::from_hours(1);

const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Picks the clock skew for the eventual mode cases.
fn random_skew() -> Duration {
    let seconds = world::draw(Stream::Nemesis, |rng| *[5, 60, 3_600].choose(rng).unwrap_or(&5));
    Duration::from_secs(seconds)
}

impl DiagnosisRun {
    /// Applies the configuration that the case needs before the cluster starts.
    pub(super) fn prepare(&self) {
        match self.case {
            DiagnosisCase::StrangeApply => self.cluster.configure(|c| c.state_hash_entries = 20),
            DiagnosisCase::OtherPeers => {
                if let Some(node) = self.nodes.first() {
                    let one_more = (1..=self.plan.nodes + 1).collect();
                    self.cluster.set_peers(*node, Some(one_more));
                }
            }
            DiagnosisCase::LongSnapshot => self.cluster.configure(|config| {
                // Simulated disks report no free space, so the log kept during a transfer is limited
                // to a multiple of this. With too little, one snapshot would follow another.
                config.snapshot_entries = 20;
                config.log_keep_entries = 300;
                config.keys_max = 1_000;
                // With tiny chunks and short timeouts, a few KiB of state behave like several GiB.
                config.snapshot_chunk_bytes = 2;
                config.append_timeout = millis(200);
                config.snapshot_timeout = millis(200);
            }),
            DiagnosisCase::Crowd => self.cluster.configure(|config| config.in_flight_max = 4),
            // Raise the limit so that the retries are not diagnosed as overload.
            DiagnosisCase::Impatience | DiagnosisCase::Repeats => {
                self.cluster.configure(|config| config.in_flight_max = 4_096);
            }
            DiagnosisCase::Latecomer => self.cluster.configure(|config| {
                config.snapshot_entries = 1_000_000;
                config.append_entries_max = 1;
            }),
            // Disable automatic snapshots, which could replace the corrupt file.
            DiagnosisCase::DamagedSnapshot
            | DiagnosisCase::DamagedRow
            | DiagnosisCase::DamagedPage => {
                self.cluster.configure(|config| {
                    config.snapshot_entries = 1_000_000;
                    config.log_keep_entries = 0;
                });
            }
            // The old member must receive the entry itself, rather than a snapshot that covers it.
            DiagnosisCase::NewerProgram => {
                self.cluster.configure(|c| c.snapshot_entries = 1_000_000);
            }
            DiagnosisCase::EventualBehind => {
                self.nodes.iter().for_each(|n| world::set_wall_clock_skew(*n, BASE_CLOCK_OFFSET));
            }
            _ => {}
        }
    }

    /// Whether the cluster can serve requests before the fault is injected.
    pub(super) fn starts_healthy(&self) -> bool {
        self.case != DiagnosisCase::OtherPeers
    }

    /// Returns how long the fault is active before `why` is called.
    pub(super) fn fault_duration(&self) -> Duration {
        match self.case {
            DiagnosisCase::Restarted => Duration::ZERO,
            DiagnosisCase::Latecomer => Duration::from_secs(1),
            DiagnosisCase::Stumbling | DiagnosisCase::AllMoved => Duration::from_secs(40),
            DiagnosisCase::HalfChange | DiagnosisCase::TwoClusters => Duration::from_secs(15),
            _ => Duration::from_secs(10),
        }
    }

    pub(super) async fn inject(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        let nodes = &self.nodes;
        let [node, other, ..] = nodes[..] else { return Err("there are too few nodes".into()) };
        let disk = cluster.disk(node).ok_or("the node has no disk")?;

        match self.case {
            DiagnosisCase::Healthy | DiagnosisCase::OtherPeers | DiagnosisCase::EventualHealthy => {
            }
            DiagnosisCase::Down => cluster.kill(node, NEVER),
            DiagnosisCase::Paused => world::pause(node),
            DiagnosisCase::MostDown => {
                nodes.iter().take(nodes.len() / 2 + 1).for_each(|node| cluster.kill(*node, NEVER));
            }
            DiagnosisCase::OneWay => cluster.network.cut(node, other),
            DiagnosisCase::Pair => cluster.network.cut_both(node, other),
            DiagnosisCase::CutOff => {
                self.others(node).for_each(|other| cluster.network.cut_both(node, other));
            }
            DiagnosisCase::SlowDisk => disk.slow(1_000),
            // The stall is finite, so that the pending I/O eventually completes.
            DiagnosisCase::StuckDisk => world::stall_disk(node, Duration::from_secs(15)),
            DiagnosisCase::SlowLinks => {
                // The latency is high, but low enough to keep a stable leader.
                let timeout = self.plan.limits.election_timeout.start;
                let delay = timeout / 5..timeout / 4;
                for other in self.others(node) {
                    cluster.network.slow(node, other, delay.clone());
                    cluster.network.slow(other, node, delay.clone());
                }
            }
            DiagnosisCase::WrongDate => {
                let hours =
                    world::draw(Stream::Nemesis, |rng| *[1, 5, 24].choose(rng).unwrap_or(&1));
                world::set_wall_clock_skew(node, Duration::from_secs(hours * 3_600));
            }
            DiagnosisCase::StrangeApply => world::inject_bug(Some(Bug::NondeterministicApply)),
            DiagnosisCase::FullDisk => {
                disk.fill(world::draw(Stream::Nemesis, |rng| {
                    *[0, 500, 4_000].choose(rng).unwrap_or(&0)
                }));
            }
            DiagnosisCase::FailedSync => disk.fail_next_sync(),
            DiagnosisCase::EmptyDisk => {
                disk_swap::restart_with_disk(cluster, node, cluster.new_disk(node)).await;
            }
            DiagnosisCase::OlderDisk => {
                let copy = disk.copy();
                SimRuntime::sleep(Duration::from_secs(5)).await;
                disk_swap::restart_with_disk(cluster, node, copy).await;
            }
            DiagnosisCase::SecondCopy => {
                // A copy that can reach its original stops by itself.
                cluster.network.cut(disk_swap::SPARE_HOST, node);
                drop(disk_swap::start_clone(cluster, node, disk.copy()));
            }
            DiagnosisCase::HalfChange => self.interrupt_membership_change().await?,
            DiagnosisCase::Stumbling => self.start_leader_pauses(),
            DiagnosisCase::Restarted => {
                nodes.iter().for_each(|node| cluster.power_off(*node, Duration::ZERO));
                for node in nodes {
                    cluster.start(*node).await;
                }
            }
            DiagnosisCase::LongSnapshot => {
                cluster.kill(node, NEVER);
                self.write_keys().await?;
                cluster.start(node).await;
            }
            DiagnosisCase::Crowd => self.start_writers(30, RetryPolicy::Never)?,
            DiagnosisCase::Impatience => {
                let disks = nodes.iter().filter_map(|node| cluster.disk(*node));
                disks.for_each(|disk| self.set_fsync_latency(&disk, 40));
                self.start_writers(5, RetryPolicy::ShortDeadline)?;
            }
            DiagnosisCase::Latecomer => {
                cluster.kill(node, NEVER);
                self.write_backlog().await?;
                self.set_fsync_latency(&disk, 80);
                cluster.start(node).await;
            }
            DiagnosisCase::TwoClusters => {
                let others: Vec<Host> = self.others(node).collect();
                split_brain::isolate_and_recover(cluster, node, &others).await?;
                split_brain::grow_recovered_side(cluster, node, &others).await?;
                cluster.network.heal();
            }
            DiagnosisCase::FreshStart => split_brain::wipe_and_bootstrap(cluster, node).await,
            DiagnosisCase::OtherSecret => self.fail_handshakes(node, ErrorCode::OtherSecret),
            DiagnosisCase::OneSidedTls => self.fail_handshakes(node, ErrorCode::OneSidedTls),
            DiagnosisCase::CertificateName => {
                let calls = self.others(node).map(|from| Link { from, to: node });
                cluster.network.refuse_because(ErrorCode::CertificateName, calls);
            }
            DiagnosisCase::UnknownName => {
                cluster
                    .network
                    .refuse_because(ErrorCode::NameNotFound, [Link { from: node, to: other }]);
            }
            DiagnosisCase::Mute => self.block_outbound_calls(node, other).await?,
            DiagnosisCase::AllMoved => self.move_all().await,
            DiagnosisCase::Outsider => self.bring_back_removed(node, other).await?,
            DiagnosisCase::DamagedSnapshot => self.corrupt_snapshot(other, node).await?,
            DiagnosisCase::DamagedRow | DiagnosisCase::DamagedPage => {
                self.corrupt_table(node).await?;
            }
            DiagnosisCase::SlowTick => self.trigger_tick().await?,
            DiagnosisCase::Repeats => self.start_writers(5, RetryPolicy::Always)?,
            DiagnosisCase::DatesSetBack => self.advance_and_reset_clocks().await?,
            DiagnosisCase::NewerProgram => self.upgrade_all_except(node, other).await?,
            DiagnosisCase::EventualBehind => {
                world::set_wall_clock_skew(node, BASE_CLOCK_OFFSET.saturating_sub(random_skew()));
            }
            DiagnosisCase::EventualAhead => world::set_wall_clock_skew(node, random_skew()),
            DiagnosisCase::EventualAlone => {
                nodes.iter().for_each(|node| cluster.kill(*node, NEVER));
                cluster.start(node).await;
            }
            DiagnosisCase::Connections => {
                return Err("connection limits cannot be simulated".into());
            }
        }
        Ok(())
    }

    /// Transfers leadership to `node` and waits until it can commit a write.
    pub(super) async fn make_leader(&self, node: Host) -> Result<(), String> {
        eventually(&format!("node {node} has not become leader"), async || {
            let leader = self.cluster.leader()?;
            if leader != node {
                let transfer =
                    |leader: Arc<Node<_>>| async move { leader.transfer_leadership(node).await };
                self.cluster.ask(leader, transfer).await?.ok()?;
            }
            self.write_noop(node).await.filter(|()| self.cluster.leader() == Some(node))
        })
        .await
    }

    /// Makes handshakes between `node` and all other members fail with the given error code.
    fn fail_handshakes(&self, node: Host, code: ErrorCode) {
        let others: Vec<Host> = self.others(node).collect();
        self.cluster.network.refuse_because(code, links_between(&[node], &others));
    }

    /// Makes `node` a follower whose DNS lookups all fail.
    async fn block_outbound_calls(&self, node: Host, leader: Host) -> Result<(), String> {
        self.make_leader(leader).await?;
        let calls = self.others(node).map(|to| Link { from: node, to });
        self.cluster.network.refuse_because(ErrorCode::NameNotFound, calls);
        Ok(())
    }

    /// Restarts every member at a new address that the others do not know.
    async fn move_all(&self) {
        self.nodes.iter().for_each(|node| self.cluster.change_address(*node, Duration::ZERO));
        self.start_stopped_nodes().await;
    }

    /// Removes `node` from the cluster, then restarts it on an empty disk.
    async fn bring_back_removed(&self, node: Host, leader: Host) -> Result<(), String> {
        let cluster = &self.cluster;
        self.make_leader(leader).await?;
        eventually("the member has not been removed", async || cluster.remove(node).await?.ok())
            .await?;
        cluster.swap_disk(node, cluster.new_disk(node));
        cluster.reinstate(node);
        cluster.start(node).await;
        Ok(())
    }

    /// Advances a majority of wall clocks, and resets them once cluster time has followed.
    async fn advance_and_reset_clocks(&self) -> Result<(), String> {
        let majority = || self.nodes.iter().take(self.nodes.len() / 2 + 1);
        majority().for_each(|node| world::set_wall_clock_skew(*node, CLOCK_JUMP));
        let has_jumped = |node: &Host| {
            let time = self.cluster.status(*node).and_then(|status| status.time);
            time.is_some_and(|time| time + Duration::from_secs(1) > reference_time() + CLOCK_JUMP)
        };
        let followed = async || self.nodes.iter().all(has_jumped).then_some(());
        eventually("cluster time has not followed the majority's wall clocks", followed).await?;
        majority().for_each(|node| world::set_wall_clock_skew(*node, Duration::ZERO));
        Ok(())
    }

    pub(super) fn others(&self, node: Host) -> impl Iterator<Item = Host> {
        self.nodes.iter().copied().filter(move |other| *other != node)
    }

    /// Kills the leader after the followers have received the new learner, but before their
    /// acknowledgements reach it.
    async fn interrupt_membership_change(&self) -> Result<(), String> {
        let cluster = self.cluster.clone();
        let leader = cluster.leader().ok_or("there is no leader")?;
        let admin = cluster.clone();
        world::spawn_on(world::HARNESS, async move { drop(admin.add().await) });
        let has_learner = |node| cluster.status(node).is_some_and(|s| !s.learners.is_empty());
        while !has_learner(leader) {
            SimRuntime::sleep(Duration::from_micros(50)).await;
        }
        for other in cluster.active_nodes().into_iter().filter(|other| *other != leader) {
            cluster.network.cut(other, leader);
        }
        let replicated = async || self.others(leader).all(has_learner).then_some(());
        eventually("the membership change has not reached the followers", replicated).await?;
        cluster.kill(leader, NEVER);
        cluster.network.heal();
        eventually("no new leader has been elected", async || is_serving(&cluster).then_some(()))
            .await?;
        cluster.start(leader).await;
        Ok(())
    }

    /// Pauses each leader for long enough that another one is elected.
    fn start_leader_pauses(&self) {
        let cluster = self.cluster.clone();
        let pause = 3 * self.plan.limits.election_timeout.end;
        world::boot(PAUSER_HOST);
        world::spawn_on(PAUSER_HOST, async move {
            loop {
                if let Some(leader) = cluster.leader() {
                    world::pause(leader);
                    SimRuntime::sleep(pause).await;
                    world::resume(leader);
                }
                SimRuntime::sleep(Duration::from_secs(5)).await;
            }
        });
    }

    /// Stops pausing leaders and resumes all nodes.
    pub(super) fn stop_leader_pauses(&self) {
        world::kill(PAUSER_HOST);
        self.nodes.iter().for_each(|node| world::resume(*node));
    }

    /// Slows fsyncs to at most `ms` milliseconds, which must be too little to be diagnosed as a
    /// slow disk.
    fn set_fsync_latency(&self, disk: &SimDisk, ms: u128) {
        let baseline_ms = self.plan.sync.end.as_millis().max(1);
        disk.slow(u32::try_from(ms / baseline_ms).unwrap_or(1));
    }

    /// Enlarges the replicated state by writing idempotency keys.
    async fn write_keys(&self) -> Result<(), String> {
        for number in 0..600_u64 {
            eventually("a write to enlarge the state has not succeeded", async || {
                let leader = self.cluster.leader()?;
                // Use random keys, because similar ones would take less space in the snapshot.
                let key: [u8; 32] = world::draw(Stream::Load, |rng| rng.random());
                let command = Numbered { number, command: Command::Nothing };
                let request = self.cluster.ask(leader, |node| async move {
                    node.handle().write_once_checked(key, command).await
                });
                request.await?.ok()
            })
            .await?;
        }
        Ok(())
    }

    /// Writes sequentially, so that each command gets its own log entry.
    async fn write_backlog(&self) -> Result<(), String> {
        for _ in 0..BACKLOG_ENTRIES {
            eventually("no client can write", async || {
                self.write_noop(self.cluster.leader()?).await
            })
            .await?;
        }
        Ok(())
    }
}
