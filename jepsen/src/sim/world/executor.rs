//! The executor's run queue and timers. The event loop is in [`world`](crate::sim::world).
//!
//! # Invariants
//!
//! - The next task depends only on the wake order and, with shuffling, on a seeded random number.
//! - Timers with the same deadline fire in the order in which they were set.
//! - Wakeups for a paused host are deferred until it resumes.
//! - Futures are handed to the caller to poll or drop. Both run arbitrary code, which may call back
//!   into the executor while [`Tasks`] is borrowed.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    fmt, mem,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Wake, Waker},
    time::Duration,
};

use crate::sim::Host;

/// A task's type-erased future.
pub(crate) type TaskFuture = Pin<Box<dyn Future<Output = ()>>>;
/// A timer callback.
pub(crate) type TimerCallback = Box<dyn FnOnce() + Send>;

/// The ID of a task or a timer.
pub(crate) type ExecutorId = u64;

/// The tasks that are ready to run, in wake order.
#[derive(Debug, Default)]
struct RunQueue(Mutex<Vec<ExecutorId>>);

impl RunQueue {
    fn lock(&self) -> MutexGuard<'_, Vec<ExecutorId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct TaskWaker {
    id: ExecutorId,
    queued: AtomicBool,
    run_queue: Arc<RunQueue>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.run_queue.lock().push(self.id);
        }
    }
}

struct Task {
    host: Host,
    /// `None` while the task is being polled.
    future: Option<TaskFuture>,
    waker: Arc<TaskWaker>,
}

enum Timer {
    Wake(Waker),
    Call(Host, TimerCallback),
}

/// The action of an expired timer.
pub(crate) enum ExpiredTimer {
    Wake(Waker),
    Call(Host, TimerCallback),
}

/// All tasks and timers of one simulation.
#[derive(Default)]
pub(crate) struct Tasks {
    last_id: ExecutorId,
    tasks: BTreeMap<ExecutorId, Task>,
    run_queue: Arc<RunQueue>,
    paused: BTreeSet<Host>,
    /// Woken tasks whose hosts are paused.
    deferred: Vec<ExecutorId>,
    timers: BTreeMap<ExecutorId, Timer>,
    deadlines: BinaryHeap<Reverse<(Duration, ExecutorId)>>,
}

impl Tasks {
    fn allocate_id(&mut self) -> ExecutorId {
        self.last_id += 1;
        self.last_id
    }

    /// Adds a task and schedules its first poll.
    pub(crate) fn spawn(&mut self, host: Host, future: TaskFuture) {
        let id = self.allocate_id();
        let waker = Arc::new(TaskWaker {
            id,
            queued: AtomicBool::new(false),
            run_queue: self.run_queue.clone(),
        });
        waker.wake_by_ref();
        self.tasks.insert(id, Task { host, future: Some(future), waker });
    }

    /// Takes the next task to poll. `pick` maps the length of the run queue to an index into it.
    pub(crate) fn take_ready(
        &mut self,
        mut pick: impl FnMut(usize) -> usize,
    ) -> Option<(ExecutorId, Host, TaskFuture, Waker)> {
        loop {
            let id = {
                let mut run_queue = self.run_queue.lock();
                if run_queue.is_empty() {
                    return None;
                }
                let index = pick(run_queue.len());
                run_queue.remove(index)
            };
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            if self.paused.contains(&task.host) {
                self.deferred.push(id);
                continue;
            }
            task.waker.queued.store(false, Ordering::Relaxed);
            if let Some(future) = task.future.take() {
                return Some((id, task.host, future, Waker::from(task.waker.clone())));
            }
        }
    }

    /// Puts a pending task back. If it was killed during the poll, returns it for the caller to
    /// drop.
    pub(crate) fn put_back(&mut self, id: ExecutorId, future: TaskFuture) -> Option<TaskFuture> {
        match self.tasks.get_mut(&id) {
            Some(task) => {
                task.future = Some(future);
                None
            }
            None => Some(future),
        }
    }

    /// Removes a completed task.
    pub(crate) fn finish(&mut self, id: ExecutorId) {
        self.tasks.remove(&id);
    }

    /// Removes a host's tasks and timer callbacks, and returns them for the caller to drop.
    pub(crate) fn kill(&mut self, host: Host) -> (Vec<TaskFuture>, Vec<TimerCallback>) {
        let mut futures = Vec::new();
        let mut callbacks = Vec::new();
        let ids: Vec<ExecutorId> =
            self.tasks.iter().filter(|(_, task)| task.host == host).map(|(id, _)| *id).collect();
        for id in ids {
            futures.extend(self.tasks.remove(&id).and_then(|task| task.future));
        }
        let ids: Vec<ExecutorId> = self
            .timers
            .iter()
            .filter(|(_, timer)| matches!(timer, Timer::Call(owner, _) if *owner == host))
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            if let Some(Timer::Call(_, callback)) = self.timers.remove(&id) {
                callbacks.push(callback);
            }
        }
        self.paused.remove(&host);
        (futures, callbacks)
    }

    /// Returns the hosts that have tasks or timer callbacks.
    pub(crate) fn hosts(&self) -> BTreeSet<Host> {
        let calls = self.timers.values().filter_map(|timer| match timer {
            Timer::Call(host, _) => Some(*host),
            Timer::Wake(_) => None,
        });
        self.tasks.values().map(|task| task.host).chain(calls).collect()
    }

    /// Stops scheduling a host's tasks.
    pub(crate) fn pause(&mut self, host: Host) {
        self.paused.insert(host);
    }

    /// Returns whether a host is paused.
    pub(crate) fn is_paused(&self, host: Host) -> bool {
        self.paused.contains(&host)
    }

    /// Resumes a paused host.
    pub(crate) fn resume(&mut self, host: Host) {
        if self.paused.remove(&host) {
            // Requeue all deferred tasks. Those of other paused hosts will be deferred again.
            self.run_queue.lock().append(&mut self.deferred);
        }
    }

    /// Sets a timer that wakes `waker` at time `at`.
    pub(crate) fn wake_at(&mut self, at: Duration, waker: Waker) -> ExecutorId {
        self.add_timer(at, Timer::Wake(waker))
    }

    /// Schedules a callback for time `at`. It is cancelled if `host` is killed first.
    pub(crate) fn call_at(&mut self, at: Duration, host: Host, callback: TimerCallback) {
        self.add_timer(at, Timer::Call(host, callback));
    }

    fn add_timer(&mut self, at: Duration, timer: Timer) -> ExecutorId {
        let id = self.allocate_id();
        self.timers.insert(id, timer);
        self.deadlines.push(Reverse((at, id)));
        id
    }

    /// Replaces a pending timer's waker. Returns `false` if the timer has already fired.
    pub(crate) fn rearm(&mut self, id: ExecutorId, waker: &Waker) -> bool {
        match self.timers.get_mut(&id) {
            Some(Timer::Wake(old)) => {
                old.clone_from(waker);
                true
            }
            Some(Timer::Call(..)) | None => false,
        }
    }

    /// Cancels a timer, and returns its waker for the caller to drop.
    pub(crate) fn cancel(&mut self, id: ExecutorId) -> Option<Waker> {
        match self.timers.remove(&id) {
            Some(Timer::Wake(waker)) => Some(waker),
            Some(Timer::Call(..)) | None => None,
        }
    }

    /// Removes the earliest timer, and returns its deadline and action.
    pub(crate) fn pop_timer(&mut self) -> Option<(Duration, ExpiredTimer)> {
        while let Some(Reverse((at, id))) = self.deadlines.pop() {
            match self.timers.remove(&id) {
                Some(Timer::Wake(waker)) => return Some((at, ExpiredTimer::Wake(waker))),
                Some(Timer::Call(host, call)) => return Some((at, ExpiredTimer::Call(host, call))),
                // Cancelled timers stay in the heap until they reach the top.
                None => {}
            }
        }
        None
    }

    /// Removes all tasks and timers, and returns them for the caller to drop.
    pub(crate) fn clear(&mut self) -> Self {
        mem::take(self)
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks")
            .field("tasks", &self.tasks.len())
            .field("timers", &self.timers.len())
            .finish_non_exhaustive()
    }
}
