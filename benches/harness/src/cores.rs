//! CPU pinning and utilization, for finding a cluster's bottleneck.
//!
//! [`CpuLayout`] divides the machine's cores among three nodes and their clients, and [`CpuSample`]
//! samples per-thread CPU time. Clients never share a core with a node, unless there is only one.
//!
//! Each hyper-thread counts as a core. Siblings are assigned to the same process where possible.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use anyhow::Context;
use rustix::{
    io::Errno,
    process::Pid,
    thread::{CpuSet, sched_getaffinity, sched_setaffinity},
};

use crate::process::{TICKS_PER_SECOND, cpu_seconds};

/// The utilization at which a thread or core counts as saturated.
const SATURATION_THRESHOLD: f64 = 0.85;

/// The cores assigned to each process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuLayout {
    /// Each node's cores, starting with the leader's.
    pub nodes: [Vec<usize>; 3],
    /// The cores of the benchmark process, which runs the clients.
    pub clients: Vec<usize>,
}

impl CpuLayout {
    /// Divides the cores in this process's affinity mask, using no more than its CPU quota allows.
    ///
    /// # Errors
    /// Fails if the available cores cannot be determined.
    pub fn detect() -> anyhow::Result<Self> {
        let allowed = sched_getaffinity(None)?;
        let mut cores: Vec<_> = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect();
        cores.sort_by_cached_key(|core| physical_core(*core));
        cores.truncate(std::thread::available_parallelism()?.get());
        Self::from_cores(&cores).context("no CPU is available to this process")
    }

    /// Assigns a quarter of `cores` to each node, and the rest to the clients. With fewer than
    /// four, the clients get the last core and the nodes share the others.
    fn from_cores(cores: &[usize]) -> Option<Self> {
        let (last, others) = cores.split_last()?;
        Some(match cores.len() / 4 {
            0 => {
                let shared = if others.is_empty() { cores } else { others };
                Self { nodes: std::array::from_fn(|_| shared.to_vec()), clients: vec![*last] }
            }
            per_node => Self {
                nodes: std::array::from_fn(|node_index| {
                    cores[node_index * per_node..][..per_node].to_vec()
                }),
                clients: cores[3 * per_node..].to_vec(),
            },
        })
    }

    /// Returns the number of physical cores in use.
    pub fn physical_core_count(&self) -> usize {
        let all = self.nodes.iter().flatten().chain(&self.clients);
        all.map(|core| physical_core(*core)).collect::<BTreeSet<_>>().len()
    }

    /// Returns whether the nodes share their cores.
    pub fn nodes_share_cores(&self) -> bool {
        self.nodes[0] == self.nodes[1]
    }

    /// Returns the usage of the busiest node's cores, including other nodes that share them.
    pub fn node_usage(&self, nodes: CpuUsage) -> f64 {
        if self.nodes_share_cores() { nodes.total } else { nodes.process }
    }

    /// Returns the mean idle time of the assigned cores since boot, in seconds.
    ///
    /// # Errors
    /// Fails if `/proc/stat` is unreadable or omits a core.
    pub fn idle_seconds(&self) -> anyhow::Result<f64> {
        let stat = std::fs::read_to_string("/proc/stat")?;
        let idle = |core: &usize| {
            let line = stat.lines().find_map(|line| line.strip_prefix(&format!("cpu{core} ")))?;
            // Skip user, nice and system, then sum idle and iowait.
            let ticks = line.split_whitespace().skip(3).take(2);
            ticks.map(|ticks| ticks.parse::<f64>().ok()).sum::<Option<f64>>()
        };
        let cores: BTreeSet<_> = self.nodes.iter().flatten().chain(&self.clients).collect();
        let ticks = cores.iter().copied().map(idle).sum::<Option<f64>>();
        Ok(ticks.context("a CPU is missing from /proc/stat")?
            / TICKS_PER_SECOND
            / cores.len() as f64)
    }

    /// Names the saturated resources. `threads` is the thread count per node, and `idle` is the
    /// fraction of time that the cores were idle.
    pub fn saturated_resources(
        &self,
        threads: u32,
        nodes: CpuUsage,
        clients: CpuUsage,
        idle: f64,
    ) -> Vec<&'static str> {
        // Tasks migrate between worker threads, so with several workers only their mean matters.
        let threads = if threads == 1 { nodes.thread } else { nodes.process / f64::from(threads) };
        let utilizations = [
            ("thread", threads),
            ("node", self.node_usage(nodes) / self.nodes[0].len() as f64),
            ("clients", clients.total / self.clients.len() as f64),
            ("machine", 1.0 - idle),
        ];
        utilizations
            .into_iter()
            .filter(|(_, utilization)| *utilization >= SATURATION_THRESHOLD)
            .map(|(resource, _)| resource)
            .collect()
    }
}

/// Identifies a logical CPU's physical core, by its socket and its first sibling.
fn physical_core(core: usize) -> (usize, usize) {
    let first = |file| {
        let path = format!("/sys/devices/system/cpu/cpu{core}/topology/{file}");
        std::fs::read_to_string(path).ok()?.split([',', '-', '\n']).next()?.parse().ok()
    };
    (first("physical_package_id").unwrap_or(0), first("thread_siblings_list").unwrap_or(core))
}

/// Pins every thread of a process to `cores`. New threads inherit the affinity.
///
/// # Errors
/// Fails if the process has exited or the kernel rejects the affinity.
pub fn pin(pid: u32, cores: &[usize]) -> anyhow::Result<()> {
    let mut set = CpuSet::new();
    cores.iter().for_each(|core| set.set(*core));
    let mut pinned = BTreeSet::new();
    // List the threads each time, because an unpinned thread may have spawned another.
    while let Some(thread) = thread_ids(pid)?.into_iter().find(|thread| !pinned.contains(thread)) {
        match sched_setaffinity(Pid::from_raw(thread.try_into()?), &set) {
            // ESRCH means that the thread exited after it was listed.
            Ok(()) | Err(Errno::SRCH) => pinned.insert(thread),
            Err(error) => return Err(error).context(format!("cannot pin to cores {cores:?}")),
        };
    }
    Ok(())
}

fn thread_ids(pid: u32) -> anyhow::Result<Vec<u32>> {
    let listed = std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    Ok(listed.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

/// A sample of the cumulative CPU time of every thread in a set of processes.
#[derive(Debug)]
pub struct CpuSample {
    at: Instant,
    /// Keyed by process ID and thread ID.
    seconds: BTreeMap<(u32, u32), f64>,
}

/// CPU usage over an interval, where 1.0 is one fully used core.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuUsage {
    /// The busiest thread.
    pub thread: f64,
    /// The busiest process.
    pub process: f64,
    /// All processes together.
    pub total: f64,
}

impl CpuSample {
    /// Samples the threads of `pids`.
    ///
    /// # Errors
    /// Fails if a process has exited.
    pub fn capture(pids: &[u32]) -> anyhow::Result<Self> {
        let mut seconds = BTreeMap::new();
        for pid in pids {
            let usage =
                |thread| Some(((*pid, thread), cpu_seconds(&format!("{pid}/task/{thread}"))?));
            seconds.extend(thread_ids(*pid)?.into_iter().filter_map(usage));
        }
        Ok(Self { at: Instant::now(), seconds })
    }

    /// Returns the CPU usage between `earlier` and this sample.
    pub fn since(&self, earlier: &Self) -> CpuUsage {
        let elapsed = (self.at - earlier.at).as_secs_f64();
        let (mut usage, mut processes) = (CpuUsage::default(), BTreeMap::<u32, f64>::new());
        for (ids @ (pid, _), seconds) in &self.seconds {
            let utilization = (seconds - earlier.seconds.get(ids).unwrap_or(&0.0)) / elapsed;
            let process = processes.entry(*pid).or_default();
            *process += utilization;
            usage = CpuUsage {
                thread: usage.thread.max(utilization),
                process: usage.process.max(*process),
                total: usage.total + utilization,
            };
        }
        usage
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn clients_and_nodes_get_disjoint_cores() {
        let layout_for =
            |count| CpuLayout::from_cores(&(10..).take(count).collect::<Vec<_>>()).unwrap();
        let nodes = [vec![10, 11], vec![12, 13], vec![14, 15]];
        assert_eq!(layout_for(9), CpuLayout { nodes, clients: vec![16, 17, 18] });
        for count in 2..=64 {
            let layout = layout_for(count);
            assert!(layout.nodes.iter().flatten().all(|core| !layout.clients.contains(core)));
            assert!(!layout.clients.is_empty() && !layout.nodes[2].is_empty());
            assert_eq!(layout.nodes_share_cores(), count < 4);
        }
        assert_eq!((layout_for(1).nodes[0].clone(), layout_for(1).clients), (vec![10], vec![10]));
        assert_eq!(CpuLayout::from_cores(&[]), None);
    }

    #[test]
    fn saturated_resources_are_reported() {
        let layout = CpuLayout::from_cores(&(0..16).collect::<Vec<_>>()).unwrap();
        let busy = |thread, process| CpuUsage { thread, process, total: process };
        let idle = busy(0.1, 0.4);
        assert_eq!(layout.saturated_resources(1, busy(0.95, 1.2), idle, 0.5), ["thread"]);
        assert_eq!(layout.saturated_resources(4, busy(0.9, 3.8), idle, 0.5), ["thread", "node"]);
        assert_eq!(layout.saturated_resources(4, busy(0.9, 1.2), busy(0.9, 3.6), 0.5), ["clients"]);
        assert!(layout.saturated_resources(2, busy(0.5, 1.1), idle, 0.5).is_empty());
        assert_eq!(
            layout.saturated_resources(1, idle, idle, 0.05),
            ["machine"],
            "other processes use the CPUs"
        );
    }

    #[test]
    fn new_thread_starts_at_zero_cpu_time() {
        let at = Instant::now();
        let before = CpuSample { at, seconds: [((1, 1), 5.0), ((2, 3), 1.0)].into() };
        let seconds = [((1, 1), 6.0), ((1, 2), 1.0), ((2, 3), 2.5)].into();
        let busy = CpuSample { at: at + Duration::from_secs(2), seconds }.since(&before);
        assert_eq!((busy.thread, busy.process, busy.total), (0.75, 1.0, 1.75));
    }

    #[tokio::test]
    async fn a_pinned_process_stays_on_its_core() {
        let core = CpuLayout::detect().unwrap().clients[0];
        let mut command = tokio::process::Command::new("cat");
        let child = command.stdin(std::process::Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let pid = child.id().unwrap();
        pin(pid, &[core]).unwrap();
        let allowed = sched_getaffinity(Pid::from_raw(pid.try_into().unwrap())).unwrap();
        assert!(allowed.is_set(core) && allowed.count() == 1);
    }
}
