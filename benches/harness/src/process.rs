//! Manages node processes, and reads their resource usage from `/proc`.
//!
//! Processes are only ever signalled by their own PID. Dropping [`Processes`] kills them, so none
//! outlives the benchmark, even after an error.

use std::{
    collections::BTreeMap,
    net::TcpListener,
    ops::Sub,
    path::{Path, PathBuf},
};

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    signal::unix::{SignalKind, signal},
};

use crate::link::{DelayLine, Link};

/// The cumulative resource usage of all nodes. Subtract two samples to measure an interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceUsage {
    /// User plus system CPU time.
    pub cpu_seconds: f64,
    /// Bytes written to disk.
    pub write_bytes: u64,
    /// The number of fsyncs, if the system reports it.
    pub syncs: Option<u64>,
    /// The current resident memory of the largest node. This field is not cumulative.
    pub resident_bytes_max: u64,
    /// CPU steal time (time taken by the hypervisor) since boot, averaged over all CPUs.
    pub stolen_seconds: f64,
}

impl Sub for ResourceUsage {
    type Output = ResourceUsage;

    fn sub(self, earlier: ResourceUsage) -> ResourceUsage {
        ResourceUsage {
            cpu_seconds: self.cpu_seconds - earlier.cpu_seconds,
            write_bytes: self.write_bytes.saturating_sub(earlier.write_bytes),
            syncs: self.syncs.zip(earlier.syncs).map(|(now, then)| now.saturating_sub(then)),
            resident_bytes_max: self.resident_bytes_max,
            stolen_seconds: self.stolen_seconds - earlier.stolen_seconds,
        }
    }
}

/// The resident memory of one process, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    /// The current size.
    pub resident: u64,
    /// The peak size since the process started, or since [`Processes::reset_peak_memory`].
    pub peak: u64,
}

/// The node processes, by zero-based node index. A killed node leaves its slot empty.
#[derive(Debug, Default)]
pub struct Processes {
    children: Vec<Option<Child>>,
    delay_lines: BTreeMap<usize, DelayLine>,
}

impl Processes {
    /// Spawns the process of node `node_index`. It is killed when `self` is dropped.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned, or the node is already running.
    pub fn spawn(
        &mut self,
        node_index: usize,
        command: &mut Command,
    ) -> anyhow::Result<&mut Child> {
        if self.children.len() <= node_index {
            self.children.resize_with(node_index + 1, || None);
        }
        anyhow::ensure!(
            self.children[node_index].is_none(),
            "the node at index {node_index} is already running"
        );
        let child = command.kill_on_drop(true).spawn()?;
        Ok(self.children[node_index].insert(child))
    }

    /// Makes the node that listens on `listen` reachable at [`Link::peer_addr`]. Once the node is
    /// killed, that address refuses connections, as the node's host would.
    ///
    /// # Errors
    /// Fails if the address is in use.
    pub fn attach(&mut self, node_index: usize, link: Link, listen: &str) -> anyhow::Result<()> {
        if !link.rtt.is_zero() {
            self.delay_lines.insert(node_index, DelayLine::open(link, listen)?);
        }
        Ok(())
    }

    /// Sends SIGKILL to a node, and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub async fn kill(&mut self, node_index: usize) -> anyhow::Result<()> {
        self.delay_lines.remove(&node_index);
        let child = self.children.get_mut(node_index).and_then(Option::take);
        Ok(child.context("cannot kill a node that is not running")?.kill().await?)
    }

    /// Suspends a node with SIGSTOP until [`resume`](Self::resume) is called.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn pause(&self, node_index: usize) -> anyhow::Result<()> {
        self.send_signal(node_index, Signal::STOP)
    }

    /// Resumes a node with SIGCONT.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn resume(&self, node_index: usize) -> anyhow::Result<()> {
        self.send_signal(node_index, Signal::CONT)
    }

    fn send_signal(&self, node_index: usize, signal: Signal) -> anyhow::Result<()> {
        let pid = Pid::from_raw(self.pid(node_index)?.try_into()?).context("invalid process ID")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Kills all nodes, and waits for them to exit.
    ///
    /// # Errors
    /// Fails if a process cannot be killed.
    pub async fn kill_all(&mut self) -> anyhow::Result<()> {
        self.delay_lines.clear();
        for mut child in self.children.drain(..).flatten() {
            child.kill().await?;
        }
        Ok(())
    }

    /// Samples the resource usage of the running nodes, except for fsyncs, which the kernel does
    /// not count. Unreadable values count as zero, because a process may exit at any time.
    pub fn resource_usage(&self) -> ResourceUsage {
        let mut usage = ResourceUsage {
            stolen_seconds: stolen_seconds().unwrap_or(0.0),
            ..ResourceUsage::default()
        };
        for pid in self.pids() {
            usage.cpu_seconds += cpu_seconds(&pid.to_string()).unwrap_or(0.0);
            usage.write_bytes += proc_field(pid, "io", "write_bytes:").unwrap_or(0);
            usage.resident_bytes_max = usage.resident_bytes_max.max(memory(pid).resident);
        }
        usage
    }

    /// Returns a node's memory usage.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn memory(&self, node_index: usize) -> anyhow::Result<Memory> {
        Ok(memory(self.pid(node_index)?))
    }

    /// Resets a node's peak memory to its current resident size.
    ///
    /// # Errors
    /// Fails if the node is not running, or the kernel does not support the reset.
    pub fn reset_peak_memory(&self, node_index: usize) -> anyhow::Result<()> {
        let file = format!("/proc/{}/clear_refs", self.pid(node_index)?);
        std::fs::write(&file, "5")
            .with_context(|| format!("cannot reset peak memory through {file}"))
    }

    /// Returns the number of a node's open file descriptors, including sockets.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn open_files(&self, node_index: usize) -> anyhow::Result<usize> {
        Ok(Footprint::of(self.pid(node_index)?)?.open_files)
    }

    /// Returns the PIDs of the running nodes, in index order.
    pub fn pids(&self) -> Vec<u32> {
        self.children.iter().flatten().filter_map(Child::id).collect()
    }

    fn pid(&self, node_index: usize) -> anyhow::Result<u32> {
        let child = self.children.get(node_index).and_then(Option::as_ref);
        child
            .and_then(Child::id)
            .with_context(|| format!("the node at index {node_index} is not running"))
    }
}

/// Runs `work`, but cancels it on SIGINT, SIGTERM or SIGHUP, so that its child processes are killed
/// before this process exits.
///
/// # Errors
/// Fails if `work` fails or a signal arrives.
pub async fn until_signal(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        biased;
        _ = hangup.recv() => anyhow::bail!("the terminal was closed"),
        _ = interrupt.recv() => anyhow::bail!("interrupted"),
        _ = terminate.recv() => anyhow::bail!("received SIGTERM"),
        done = work => done,
    }
}

/// What a process has used and holds.
#[derive(Clone, Copy, Debug)]
pub struct Footprint {
    /// The user and system time since the process started.
    pub cpu_seconds: f64,
    /// The resident memory.
    pub resident_bytes: u64,
    /// The number of threads.
    pub threads: u64,
    /// The number of file descriptors, including sockets.
    pub open_files: usize,
}

impl Footprint {
    /// Samples the process `pid`.
    ///
    /// # Errors
    /// Fails if the process is not running.
    pub fn of(pid: u32) -> anyhow::Result<Self> {
        let exited = || format!("process {pid} is not running");
        Ok(Self {
            cpu_seconds: cpu_seconds(&pid.to_string()).with_context(exited)?,
            resident_bytes: memory(pid).resident,
            threads: proc_field(pid, "status", "Threads:").with_context(exited)?,
            open_files: std::fs::read_dir(format!("/proc/{pid}/fd"))?.count(),
        })
    }
}

/// Returns how often this process has allocated or reallocated memory. The count stays at 0 unless
/// the program makes [`stats_alloc::INSTRUMENTED_SYSTEM`] its global allocator.
pub fn allocation_count() -> usize {
    let stats = stats_alloc::INSTRUMENTED_SYSTEM.stats();
    stats.allocations + stats.reallocations
}

/// Clock ticks per second (`USER_HZ`), the unit of CPU times in `/proc`.
pub(crate) const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the user plus system time of the process or thread at `/proc/<dir>`.
pub(crate) fn cpu_seconds(dir: &str) -> Option<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{dir}/stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit(')').next()?.split_whitespace().collect();
    let ticks: u32 = fields.get(11)?.parse::<u32>().ok()? + fields.get(12)?.parse::<u32>().ok()?;
    Some(f64::from(ticks) / TICKS_PER_SECOND)
}

/// See [`ResourceUsage::stolen_seconds`].
fn stolen_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let mut cpus = stat.lines().take_while(|line| line.starts_with("cpu"));
    // The first line has the totals: user, nice, system, idle, iowait, irq, softirq, steal. One
    // line per CPU follows.
    let ticks: u32 = cpus.next()?.split_whitespace().nth(8)?.parse().ok()?;
    Some(f64::from(ticks) / TICKS_PER_SECOND / cpus.count() as f64)
}

fn memory(pid: u32) -> Memory {
    let bytes = |name| proc_field(pid, "status", name).unwrap_or(0) * 1_024;
    Memory { resident: bytes("VmRSS:"), peak: bytes("VmHWM:") }
}

/// Reads the number after `name` in `/proc/<pid>/<file>`.
fn proc_field(pid: u32, file: &str, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Creates a temporary data directory next to the executable, because `/tmp` may be in memory.
///
/// Flushes the file systems first. With the `discard` mount option, earlier deletions would
/// otherwise slow down the measured fsyncs.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn temp_data_dir() -> anyhow::Result<TempDir> {
    rustix::fs::sync();
    let program: PathBuf = std::env::current_exe()?;
    let parent: &Path = program.parent().context("the executable has no parent directory")?;
    Ok(tempfile::Builder::new().prefix("bench-").tempdir_in(parent)?)
}

/// Returns `count` free loopback addresses. They are all bound at once, to avoid duplicates.
///
/// # Errors
/// Fails if no port is available.
pub fn free_addrs(count: usize) -> anyhow::Result<Vec<String>> {
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect()
}
