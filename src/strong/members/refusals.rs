//! What a node refuses while another cluster lives that was once the same as its own.
//!
//! Owns [`Refusals`], and what the node remembers of that cluster. Times are in microseconds since the node's start.
//!
//! Does not: look for that cluster; `schism` does.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use super::former::Rival;
use crate::{base::error::Error, facts::status::Member};

/// How long a caller's word counts, in microseconds. A member that looks for this node calls again within seconds.
const SAID_US: u64 = 30_000_000;

/// How long the restart of another member may take, in microseconds.
const RESTART_US: u64 = 15_000_000;

/// How long a cluster counts as new, even if clients have written to it. A member that has the data calls sooner.
const NEW_US: u64 = 10_000_000;

/// A call from a member of another cluster, which expects another disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) from: u64,
    /// This node, or the member of its cluster that has told it of the call.
    pub(super) to: u64,
    pub(super) at_us: u64,
}

/// How long a recovered cluster is looked for after it has last answered.
const REMEMBERED_US: u64 = 3_600_000_000;

/// A cluster that a member has begun. It is remembered, because that member may stop while the others go on.
#[derive(Clone, Debug)]
pub(super) struct Begun {
    /// The member's disk.
    pub(super) disk: u64,
    pub(super) cluster: u64,
    pub(super) voters: BTreeMap<u64, Member>,
    pub(super) met_us: u64,
}

#[derive(Debug, Default)]
struct Past {
    /// The clusters that members have begun, by member.
    begun: BTreeMap<u64, Begun>,
    /// The last call to this node, and the last one that another member has told of.
    own_call: Option<Call>,
    told_call: Option<Call>,
    /// When this node last took part in forming its cluster.
    unformed_us: Option<u64>,
    /// When it last found, itself, that the former cluster serves.
    rival_us: Option<u64>,
    /// When it last had a leader.
    led_us: u64,
    /// The members that it has seen in this cluster since it last was without a leader for long.
    seen: BTreeSet<u64>,
    /// When the leader of a recovered cluster last said that it refuses writes, by the member that has left for it.
    yielded_us: BTreeMap<u64, u64>,
}

/// What this node refuses, and why.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    /// Whether there is anything: hardly ever, and every request asks.
    any: AtomicBool,
    /// Whether this node has not looked yet since its start, and has to.
    unaware: AtomicBool,
    /// Writes, while another cluster that was the same one serves.
    writes: Mutex<Option<(String, u64)>>,
    /// Everything: this node's state is not the cluster's.
    all: Mutex<Option<String>>,
    /// Members that belong to another cluster by now.
    left: Mutex<BTreeSet<u64>>,
    /// Since when only a recovered cluster says that this node was removed, in microseconds since the start.
    left_behind_us: Mutex<Option<u64>>,
    /// Whether this node has followed a leader since its start. So its own cluster lives, though others may be away.
    led: AtomicBool,
    past: Mutex<Past>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Refusals {
    /// `recovered`: there may be another cluster.
    pub(in crate::strong) fn new(recovered: bool) -> Self {
        Self {
            any: AtomicBool::new(recovered),
            unaware: AtomicBool::new(recovered),
            ..Self::default()
        }
    }

    /// The members that belong to another cluster by now.
    pub(super) fn left(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        lock(&self.left)
    }

    /// Whether this node has followed a leader since its start.
    pub(super) fn was_led(&self) -> bool {
        self.led.load(Ordering::Relaxed)
    }

    /// # Errors
    /// Definite: nothing is read or written here now.
    pub(in crate::strong) fn may_read(&self) -> Result<(), Error> {
        if !self.any.load(Ordering::Relaxed) {
            return Ok(());
        }
        lock(&self.all).clone().map_or(Ok(()), |why| Err(Error::Unavailable(why)))
    }

    /// As [`may_read`](Self::may_read), but also fails while only writes are refused.
    pub(in crate::strong) fn may_write(&self) -> Result<(), Error> {
        if !self.any.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.may_read()?;
        if self.unaware.load(Ordering::Relaxed) {
            // The caller retries after this error, here or on another node.
            return Err(Error::NotLeader { leader: None });
        }
        lock(&self.writes).clone().map_or(Ok(()), |(why, _)| Err(Error::Unavailable(why)))
    }

    /// This node's cluster has a leader. Right after its start, a node only remembers one.
    pub(in crate::strong) fn are_led(&self, now_us: u64) {
        self.led.fetch_or(now_us >= RESTART_US, Ordering::Relaxed);
        let mut past = lock(&self.past);
        if now_us.saturating_sub(std::mem::replace(&mut past.led_us, now_us)) >= RESTART_US {
            past.seen.clear();
        }
    }

    /// A member has answered as one of this cluster.
    pub(super) fn sees(&self, member: u64) {
        lock(&self.past).seen.insert(member);
    }

    pub(super) fn remember(&self, member: u64, begun: Begun) {
        lock(&self.past).begun.insert(member, begun);
    }

    /// The clusters that members have begun, and that have answered lately.
    pub(super) fn begun(&self, now_us: u64) -> BTreeMap<u64, Begun> {
        let mut past = lock(&self.past);
        past.begun.retain(|_, begun| now_us.saturating_sub(begun.met_us) < REMEMBERED_US);
        past.begun.clone()
    }

    /// The leader of the cluster to which this member has gone refuses writes from now on.
    pub(super) fn has_yielded(&self, member: u64, now_us: u64) {
        lock(&self.past).yielded_us.insert(member, now_us);
    }

    /// What is known of the cluster to which this member has gone.
    pub(super) fn rival(&self, member: u64, has_grown: bool, now_us: u64) -> Rival {
        let past = lock(&self.past);
        // It refuses for twice as long as this node relies on that.
        let yields = past
            .yielded_us
            .get(&member)
            .is_some_and(|us| now_us.saturating_sub(*us) < RESTART_US / 2);
        let always_led =
            past.seen.contains(&member) && now_us.saturating_sub(past.led_us) < RESTART_US;
        Rival { has_grown, yields, always_led }
    }

    /// This node has found that the former cluster serves.
    pub(super) fn finds_rival(&self, now_us: u64) {
        lock(&self.past).rival_us = Some(now_us);
    }

    /// Whether it has found that lately. What other members have found is not passed on, so that it lapses.
    pub(in crate::strong) fn has_rival(&self, now_us: u64) -> bool {
        lock(&self.past).rival_us.is_some_and(|us| now_us.saturating_sub(us) < RESTART_US / 3)
    }

    /// This node takes part in forming its cluster.
    pub(super) fn is_unformed(&self, now_us: u64) {
        lock(&self.past).unformed_us = Some(now_us);
    }

    /// Whether this node's cluster has formed a moment ago, or has served nothing since.
    pub(super) fn is_new(&self, now_us: u64) -> bool {
        let refuses = lock(&self.all).is_some();
        lock(&self.past).unformed_us.is_some_and(|us| refuses || now_us.saturating_sub(us) < NEW_US)
    }

    /// Notes a call to this node, or one that another member has told of.
    pub(super) fn note(&self, call: Call, is_own: bool) {
        let mut past = lock(&self.past);
        *(if is_own { &mut past.own_call } else { &mut past.told_call }) = Some(call);
    }

    /// The node that has lately called this one. Calls to other members are not passed on, so that they lapse.
    pub(in crate::strong) fn called_by(&self, now_us: u64) -> Option<u64> {
        lock(&self.past)
            .own_call
            .filter(|call| now_us.saturating_sub(call.at_us) <= SAID_US / 2)
            .map(|call| call.from)
    }

    /// A recent call to this node or to another member.
    pub(super) fn call(&self, now_us: u64) -> Option<Call> {
        let past = lock(&self.past);
        let is_recent = |call: &Call, limit_us| now_us.saturating_sub(call.at_us) <= limit_us;
        let own = past.own_call.filter(|call| is_recent(call, SAID_US));
        own.or(past.told_call.filter(|call| is_recent(call, SAID_US / 2)))
    }

    /// A recovered cluster says now that this node was removed. Returns whether that has to be believed: it was first said at least
    /// [`RESTART_US`] ago, and this node's cluster has shown no leader since the start.
    pub(in crate::strong) fn was_left(&self, now_us: u64) -> bool {
        let since = *lock(&self.left_behind_us).get_or_insert(now_us);
        !self.led.load(Ordering::Relaxed) && now_us - since >= RESTART_US
    }

    /// Refuses everything for this reason, or no longer.
    pub(super) fn refuse_all(&self, why: Option<String>) {
        let mut all = lock(&self.all);
        self.any.fetch_or(why.is_some(), Ordering::Relaxed);
        *all = why;
    }

    pub(super) fn refuse_writes(&self, why: String, now_us: u64) {
        *lock(&self.writes) = Some((why, now_us));
        self.unaware.store(false, Ordering::Relaxed);
        self.any.store(true, Ordering::Relaxed);
    }

    /// Notes that no other cluster serves now. That cluster may only be between two leaders, so writes are accepted again a while later.
    /// Returns whether they are.
    pub(super) fn accept_writes(&self, now_us: u64) -> bool {
        let all = lock(&self.all);
        let mut writes = lock(&self.writes);
        writes.take_if(|(_, found_us)| now_us.saturating_sub(*found_us) >= RESTART_US);
        self.unaware.store(false, Ordering::Relaxed);
        self.any.store(all.is_some() || writes.is_some(), Ordering::Relaxed);
        writes.is_none()
    }
}
