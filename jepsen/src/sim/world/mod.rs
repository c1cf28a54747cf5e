//! The core of the simulator: a single-threaded executor with virtual time and seeded randomness.
//!
//! [`World::run`] drives a future to completion, and returns its output with the trace hash and
//! coverage counters. The world knows only hosts, tasks and timers. The `network`, [`disk`] and
//! [`log`] are built on top of it, and `runtime` exposes it to the library.
//!
//! The world is thread-local and accessed through free functions, because the methods of the
//! library's runtime traits take no `self`.
//!
//! # Invariants
//!
//! - A thread has at most one world. Equal settings and futures produce identical executions.
//! - Global time advances only when no task is ready, and then jumps to the next timer. Each host
//!   sees time through its own `Clock`.
//! - Each subsystem has its own random [`Stream`], so removing a fault does not shift all other
//!   random choices.
//! - Killing a host removes all its tasks and timer callbacks in one step.

pub mod bug_kind;
pub mod clock;
pub mod disk;
mod executor;
pub mod log;
pub mod network;
pub mod observation;
pub mod pair_coverage;
pub mod panics;
pub mod runtime;
mod settings;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::Mode;

pub use self::settings::{Observer, RunStats, Settings, Stop, Stream};
use self::{
    bug_kind::Bug,
    clock::Clock,
    executor::{ExecutorId, ExpiredTimer, TaskFuture, Tasks},
};
use super::{Host, Observation};

/// The host that the harness itself runs on. It is never killed.
pub const HARNESS: Host = 0;

/// A run that takes more steps than this without time advancing is considered livelocked.
const STEPS_PER_INSTANT_MAX: u64 = 1_000_000;

/// The state of the current thread's simulation.
#[derive(Debug)]
pub struct World {
    now: Duration,
    current_host: Host,
    steps: u64,
    /// The number of steps since time last advanced.
    steps_this_instant: u64,
    shuffle: bool,
    streams: BTreeMap<Stream, SmallRng>,
    tasks: Tasks,
    clocks: BTreeMap<Host, Clock>,
    /// How far each host's wall clock has been set ahead.
    wall_clock_ahead: BTreeMap<Host, Duration>,
    /// How far each host's wall clock has been set back.
    wall_clock_behind: BTreeMap<Host, Duration>,
    /// The timestamp of the last command that each host applied.
    last_applied_times: BTreeMap<Host, Duration>,
    alive: BTreeSet<Host>,
    /// Hosts to kill as soon as the current task yields.
    pending_kills: Vec<Host>,
    disk_busy_until: BTreeMap<Host, Duration>,
    /// The duration of one `apply` call on each host, and when that cost ends.
    apply_costs: BTreeMap<Host, (Duration, Duration)>,
    /// The duration of one `query` call on each host, and when that cost ends.
    query_costs: BTreeMap<Host, (Duration, Duration)>,
    settings: Settings,
    halted: bool,
    mixed_versions: bool,
    command_panics: Option<panics::Panics>,
    hasher: DefaultHasher,
    coverage: BTreeMap<&'static str, u64>,
    panics: Vec<(Host, String)>,
}

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

/// Calls a closure with this thread's world. Returns `None` if the world is already borrowed or
/// does not exist, as happens in destructors that run after the simulation.
fn with_world<T>(f: impl FnOnce(&mut World) -> T) -> Option<T> {
    WORLD.with(|world| world.try_borrow_mut().ok()?.as_mut().map(f))
}

/// Clears the thread-local world on drop, even during a panic.
struct WorldGuard;

impl Drop for WorldGuard {
    fn drop(&mut self) {
        // Drop the world after releasing the borrow, because destructors may try to access it.
        drop(WORLD.with(|world| world.replace(None)));
    }
}

/// The waker of the main future.
struct MainWaker(AtomicBool);

impl Wake for MainWaker {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl World {
    fn new(settings: Settings) -> Self {
        let streams = [
            Stream::Schedule,
            Stream::Network,
            Stream::Disk,
            Stream::Program,
            Stream::Load,
            Stream::Nemesis,
        ];
        let mut seeds = SmallRng::seed_from_u64(settings.seed);
        let streams = streams.map(|stream| (stream, SmallRng::seed_from_u64(seeds.random())));

        Self {
            now: Duration::ZERO,
            current_host: HARNESS,
            steps: 0,
            steps_this_instant: 0,
            shuffle: settings.shuffle,
            streams: streams.into(),
            tasks: Tasks::default(),
            clocks: BTreeMap::new(),
            wall_clock_ahead: BTreeMap::new(),
            wall_clock_behind: BTreeMap::new(),
            last_applied_times: BTreeMap::new(),
            alive: BTreeSet::from([HARNESS]),
            pending_kills: Vec::new(),
            disk_busy_until: BTreeMap::new(),
            apply_costs: BTreeMap::new(),
            query_costs: BTreeMap::new(),
            settings,
            halted: false,
            mixed_versions: false,
            command_panics: None,
            hasher: DefaultHasher::new(),
            coverage: BTreeMap::new(),
            panics: Vec::new(),
        }
    }

    /// Creates a world and runs `main` in it, on the harness host.
    ///
    /// # Panics
    /// Panics if this thread is already running a simulation.
    pub fn run<T>(
        settings: Settings,
        main: impl Future<Output = T>,
    ) -> (Result<T, Stop>, RunStats) {
        let previous = WORLD.with(|world| world.replace(Some(World::new(settings))));
        assert!(previous.is_none(), "simulations cannot be nested");
        let _guard = WorldGuard;
        let result = drive(main);
        // Tear down one host at a time, in ID order, because destructors may use the current host.
        let hosts = with_world(|world| world.tasks.hosts()).unwrap_or_default();
        hosts.into_iter().for_each(tear_down_host);
        let world = WORLD.with(|world| world.replace(None));
        let stats = world.map(|mut world| {
            drop(world.tasks.clear());
            RunStats {
                hash: world.hasher.finish(),
                simulated: world.now,
                steps: world.steps,
                reached: world.coverage,
                panics: world.panics,
            }
        });
        (result, stats.unwrap_or_default())
    }

    fn rng(&mut self, stream: Stream) -> &mut SmallRng {
        self.streams.entry(stream).or_insert_with(|| SmallRng::seed_from_u64(0))
    }

    /// Takes the next ready task, and makes its host the current one.
    fn take_ready_task(&mut self) -> Option<(ExecutorId, Host, TaskFuture, Waker)> {
        let shuffle = self.shuffle;
        let mut schedule = self.rng(Stream::Schedule).clone();
        let task = self.tasks.take_ready(|ready| match shuffle && ready > 1 {
            true => schedule.random_range(0..ready),
            false => 0,
        });
        *self.rng(Stream::Schedule) = schedule;
        if let Some((_, host, ..)) = task {
            self.current_host = host;
            self.steps += 1;
        }
        task
    }
}

/// Runs the event loop until `main` completes or the simulation stops.
pub(crate) fn drive<T>(main: impl Future<Output = T>) -> Result<T, Stop> {
    let mut main = pin!(main);
    let woken = Arc::new(MainWaker(AtomicBool::new(true)));
    let waker = Waker::from(woken.clone());
    let mut cx = Context::from_waker(&waker);

    loop {
        while let Some(host) = with_world(|world| world.pending_kills.pop()).flatten() {
            tear_down_host(host);
        }
        if with_world(|world| world.halted).unwrap_or(true) {
            return Err(Stop::Halted);
        }

        let steps = with_world(|world| {
            world.steps_this_instant += 1;
            world.steps_this_instant
        });
        if steps.unwrap_or(0) > STEPS_PER_INSTANT_MAX {
            return Err(Stop::Endless);
        }

        if woken.0.swap(false, Ordering::Relaxed) {
            with_world(|world| world.current_host = HARNESS);
            if let Poll::Ready(value) = main.as_mut().poll(&mut cx) {
                return Ok(value);
            }
        } else if let Some((id, _, future, waker)) = with_world(World::take_ready_task).flatten() {
            poll_task(id, future, &waker);
        } else if !fire_next_timer() {
            return Err(Stop::Stalled);
        }
    }
}

fn poll_task(id: ExecutorId, mut future: TaskFuture, waker: &Waker) {
    match future.as_mut().poll(&mut Context::from_waker(waker)) {
        Poll::Ready(()) => {
            drop(future);
            with_world(|world| world.tasks.finish(id));
        }
        Poll::Pending => {
            // A task that was killed during its poll is dropped here, outside the world's borrow.
            drop(with_world(|world| world.tasks.put_back(id, future)));
        }
    }
}

/// Advances time to the next timer and fires it. Returns `false` if no timer is pending.
fn fire_next_timer() -> bool {
    let timer = with_world(|world| {
        let (at, timer) = world.tasks.pop_timer()?;
        if at > world.now {
            world.now = at;
            world.steps_this_instant = 0;
        }
        Some(timer)
    });
    match timer.flatten() {
        Some(ExpiredTimer::Wake(waker)) => waker.wake(),
        Some(ExpiredTimer::Call(host, callback)) => {
            with_world(|world| world.current_host = host);
            callback();
        }
        None => return false,
    }
    true
}

/// Drops a host's tasks and timer callbacks. Their destructors run on that host.
fn tear_down_host(host: Host) {
    let tasks = with_world(|world| {
        world.current_host = host;
        world.alive.remove(&host);
        world.tasks.kill(host)
    });
    drop(tasks);
    with_world(|world| world.current_host = HARNESS);
}

/// Returns the global time since the simulation started. Hosts see only their own clocks.
pub fn now() -> Duration {
    with_world(|world| world.now).unwrap_or_default()
}

/// Returns the host whose code is currently running.
pub fn current_host() -> Host {
    with_world(|world| world.current_host).unwrap_or(HARNESS)
}

/// Runs a closure with `host` as the current host.
pub fn on<T>(host: Host, work: impl FnOnce() -> T) -> T {
    let previous = current_host();
    set_current_host(host);
    let result = work();
    set_current_host(previous);
    result
}

// This and the similar functions below are not generic, so that they are compiled once instead of
// once per call site and state machine.
fn set_current_host(host: Host) {
    with_world(|world| world.current_host = host);
}

/// Calls a closure with the random number generator of `stream`.
pub fn draw<T>(stream: Stream, draw: impl FnOnce(&mut SmallRng) -> T) -> T {
    let mut rng = with_world(|world| world.rng(stream).clone());
    let drawn = draw(rng.get_or_insert_with(|| SmallRng::seed_from_u64(0)));
    with_world(|world| {
        if let Some(rng) = rng {
            *world.rng(stream) = rng;
        }
    });
    drawn
}

/// Returns a random duration in `range`, or its start if the range is empty.
pub fn draw_duration(stream: Stream, range: std::ops::Range<Duration>) -> Duration {
    if range.is_empty() {
        return range.start;
    }
    draw(stream, |rng| rng.random_range(range))
}

/// Marks a host as alive, so that it can run tasks. Its clock is not reset.
pub fn boot(host: Host) {
    with_world(|world| world.alive.insert(host));
}

/// Kills a host and drops all its tasks and timer callbacks. If it is the current host, they are
/// dropped as soon as the running task yields.
pub fn kill(host: Host) {
    if current_host() == host {
        with_world(|world| {
            world.alive.remove(&host);
            world.pending_kills.push(host);
        });
    } else {
        let before = current_host();
        tear_down_host(host);
        with_world(|world| world.current_host = before);
    }
}

/// Returns whether a host is alive.
pub fn is_alive(host: Host) -> bool {
    with_world(|world| world.alive.contains(&host)).unwrap_or(false)
}

/// Suspends a host's tasks, like `SIGSTOP`. Its timers and its disk keep running.
pub fn pause(host: Host) {
    with_world(|world| world.tasks.pause(host));
}

/// Returns whether a host is paused.
pub fn is_paused(host: Host) -> bool {
    with_world(|world| world.tasks.is_paused(host)).unwrap_or(false)
}

/// Resumes a paused host.
pub fn resume(host: Host) {
    with_world(|world| world.tasks.resume(host));
}

/// Spawns a task on `host`, or drops it if the host is dead. The task stays on this thread, so it
/// need not be `Send`.
pub fn spawn_on(host: Host, future: impl Future<Output = ()> + 'static) {
    spawn_boxed(host, Box::pin(future));
}

fn spawn_boxed(host: Host, future: TaskFuture) {
    let rejected = with_world(|world| match world.alive.contains(&host) {
        true => {
            world.tasks.spawn(host, future);
            None
        }
        false => Some(future),
    });
    drop(rejected);
}

/// Runs a callback on `host` after `delay`, unless the host is killed first.
pub fn call_after(host: Host, delay: Duration, callback: impl FnOnce() + Send + 'static) {
    with_world(|world| {
        let at = world.now.saturating_add(delay);
        world.tasks.call_at(at, host, Box::new(callback));
    });
}

/// Sets a timer that wakes `waker` at the global time `at`.
pub(crate) fn wake_at(at: Duration, waker: Waker) -> Option<ExecutorId> {
    with_world(|world| world.tasks.wake_at(at, waker))
}

pub(crate) fn rearm(id: ExecutorId, waker: &Waker) -> bool {
    with_world(|world| world.tasks.rearm(id, waker)).unwrap_or(false)
}

pub(crate) fn cancel(id: ExecutorId) {
    drop(with_world(|world| world.tasks.cancel(id)));
}

/// Returns a host's monotonic clock.
pub fn clock(host: Host) -> Clock {
    with_world(|world| world.clocks.get(&host).copied()).flatten().unwrap_or_default()
}

/// Changes the rate of a host's clock, without a jump.
pub fn set_clock_rate(host: Host, rate: f64) {
    let now = now();
    let clock = clock(host).with_rate(now, rate);
    with_world(|world| world.clocks.insert(host, clock));
}

/// Makes a host's clock jump forward.
pub fn bump_clock(host: Host, by: Duration) {
    let clock = clock(host).advanced_by(by);
    with_world(|world| world.clocks.insert(host, clock));
}

/// Sets how far a host's wall clock is ahead of its monotonic clock. Timers are not affected.
pub fn set_wall_clock_skew(host: Host, ahead: Duration) {
    with_world(|world| world.wall_clock_ahead.insert(host, ahead));
}

/// Returns the wall-clock skew that was set with [`set_wall_clock_skew`].
pub fn wall_clock_skew(host: Host) -> Duration {
    with_world(|world| world.wall_clock_ahead.get(&host).copied()).flatten().unwrap_or_default()
}

/// Sets how far a host's wall clock is behind. It has an effect only in eventual mode.
pub fn set_wall_clock_behind(host: Host, behind: Duration) {
    with_world(|world| world.wall_clock_behind.insert(host, behind));
}

/// Returns the offset from a host's monotonic clock to its wall clock.
///
/// Eventual-mode runs are set 56 years after the Unix epoch, because nodes in that mode treat a
/// date in 1970 as wrong.
pub fn wall_clock_offset(host: Host) -> Duration {
    const EVENTUAL_EPOCH_OFFSET: Duration = Duration::from_hours(490560);
    let epoch_offset = with_world(|world| match world.settings.mode {
        Mode::Strong => Duration::ZERO,
        Mode::Eventual => EVENTUAL_EPOCH_OFFSET
            .saturating_sub(world.wall_clock_behind.get(&host).copied().unwrap_or_default()),
    });
    epoch_offset.unwrap_or_default() + wall_clock_skew(host)
}

/// Records the timestamp of the command that the current host is applying.
pub(crate) fn record_applied_time(time: Duration) {
    with_world(|world| world.last_applied_times.insert(world.current_host, time));
}

/// Returns the timestamp of the last command that `host` applied.
pub fn last_applied_time(host: Host) -> Duration {
    with_world(|world| world.last_applied_times.get(&host).copied()).flatten().unwrap_or_default()
}

/// Returns the time until which a host's disk is stalled.
pub fn disk_busy_until(host: Host) -> Duration {
    with_world(|world| world.disk_busy_until.get(&host).copied()).flatten().unwrap_or_default()
}

/// Blocks a host's disk operations for the given duration.
pub fn stall_disk(host: Host, duration: Duration) {
    with_world(|world| {
        let until = world.now + duration;
        world.disk_busy_until.insert(host, until);
    });
}

/// Makes each `apply` call on `host` take `cost` until the given time. This has an effect only in
/// strong mode, and with the `plant` feature.
pub fn set_apply_cost(host: Host, cost: Duration, until: Duration) {
    with_world(|world| world.apply_costs.insert(host, (cost, until)));
    #[cfg(feature = "plant")]
    sixbells::plant::set_apply_cost_hook(Some(|host| {
        match with_world(|world| world.apply_costs.get(&host).copied()).flatten() {
            Some((cost, until)) if now() < until => cost,
            _ => Duration::ZERO,
        }
    }));
}

/// Like [`set_apply_cost`], for the linearizable reads of clients.
pub(crate) fn set_query_cost(host: Host, cost: Duration, until: Duration) {
    with_world(|world| world.query_costs.insert(host, (cost, until)));
    #[cfg(feature = "plant")]
    sixbells::plant::set_query_cost_hook(Some(|host| {
        match with_world(|world| world.query_costs.get(&host).copied()).flatten() {
            Some((cost, until)) if now() < until => cost,
            _ => Duration::ZERO,
        }
    }));
}

/// Adds an event to the trace.
///
/// The time, the host, `kind` and `digest` go into the trace hash. The closure describes the event,
/// and is called only if the trace is being logged.
pub fn trace(kind: &'static str, digest: u64, describe: impl FnOnce() -> String) {
    let mut describe = Some(describe);
    record_trace(kind, digest, &mut || match describe.take() {
        Some(describe) => describe(),
        None => String::new(),
    });
}

fn record_trace(kind: &'static str, digest: u64, describe: &mut dyn FnMut() -> String) {
    let log = with_world(|world| {
        (world.now, world.current_host, kind, digest).hash(&mut world.hasher);
        world.settings.log.take().map(|log| (world.now, world.current_host, log))
    });
    if let Some((now, host, mut log)) = log.flatten() {
        log(format!("{:>12.6} {host:>3} {kind:<10} {}", now.as_secs_f64(), describe()));
        with_world(|world| world.settings.log = Some(log));
    }
}

/// Reports an event to the observer, which may halt the run.
pub fn observe(event: &Observation) {
    // Take the observer out of the world during the call, so that it can use the world itself.
    let observer = with_world(|world| {
        let now = world.now;
        world.settings.observer.take().map(|observer| (now, observer))
    });
    if let Some((now, mut observer)) = observer.flatten() {
        let should_halt = observer(now, event);
        with_world(|world| {
            world.settings.observer = Some(observer);
            world.halted |= should_halt;
        });
    }
}

/// Returns the bug injected into the simulator's own components, if any.
pub fn injected_bug() -> Option<Bug> {
    with_world(|world| world.settings.planted).flatten()
}

/// Sets or clears the bug injected into the simulator's own components.
pub fn inject_bug(bug: Option<Bug>) {
    with_world(|world| world.settings.planted = bug);
}

/// Declares that members may run different application versions, which may serialize the same state
/// differently.
pub(crate) fn allow_mixed_versions() {
    with_world(|world| world.mixed_versions = true);
}

/// Returns whether members may run different application versions.
pub fn is_mixed() -> bool {
    with_world(|world| world.mixed_versions).unwrap_or(false)
}

/// Removes the observer, which disables the oracles.
pub fn disable_observer() {
    drop(with_world(|world| world.settings.observer.take()));
}

/// Replaces the observer.
pub fn set_observer(observer: Observer) {
    drop(with_world(|world| world.settings.observer.replace(observer)));
}

/// Returns whether the oracles can observe a single log order, which is the case only in a
/// strong-mode simulation.
pub fn has_log_order() -> bool {
    with_world(|world| world.settings.mode == Mode::Strong).unwrap_or(false)
}

/// See [`Settings::compares_content`].
pub(crate) fn compares_content() -> bool {
    with_world(|world| world.settings.compares_content).unwrap_or(false)
}

/// Records a hit of the named coverage point.
#[doc(alias("cover", "coverage"))]
pub fn reach(point: &'static str) {
    pair_coverage::record(point, Duration::ZERO);
    with_world(|world| *world.coverage.entry(point).or_default() += 1);
}

/// The coverage point of a won election.
pub const LEADER_ELECTED: &str = "a leader was elected";

/// The coverage point of a log truncation.
pub const LOG_TRUNCATED: &str = "a log was truncated";

/// Returns how often this run has [reached](reach) a coverage point.
pub fn times_reached(point: &str) -> u64 {
    with_world(|world| world.coverage.get(point).copied()).flatten().unwrap_or(0)
}

/// Records a task panic on the current host.
pub(crate) fn record_panic(message: String) {
    with_world(|world| {
        let host = world.current_host;
        world.panics.push((host, message));
    });
}
