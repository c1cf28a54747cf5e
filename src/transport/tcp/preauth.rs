//! A bounded pool of connections that have not completed the handshake.
//!
//! When the pool is full, a new connection evicts an old one. With TLS, a connection that has sent
//! nothing can be evicted immediately, whereas one that has sent data gets a grace period. If none
//! can be evicted, the new connection is rejected. Without TLS, every connection gets a grace
//! period, and the new connection waits for a slot.
//!
//! With TLS, a quarter of the slots are reserved for [known](super::rate_limit) addresses, with a
//! cap per address, so that a flood cannot lock out members.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use tokio::sync::Notify;

use super::handshake::HandshakeError;
use crate::runtime::{
    AsyncRuntime, Instant as _, TokioRuntime,
    sync::{Mutex, MutexGuard},
};

/// Maximum number of concurrent handshakes.
pub(super) const HANDSHAKES_MAX: usize = 1_024;

/// The grace period for plaintext, which keeps a burst of legitimate peers from evicting each
/// other.
const PLAINTEXT_GRACE: Duration = Duration::from_millis(200);
/// The grace period for TLS, where each handshake takes about 0.5 ms of CPU time.
const TLS_GRACE: Duration = Duration::from_secs(2);

/// One in this many slots is reserved for known addresses.
const RESERVED_DIVISOR: usize = 4;
/// One address may use one in this many of the reserved slots.
const PER_ADDRESS_DIVISOR: usize = 16;

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// The pool of pending handshakes.
#[derive(Debug)]
pub(super) struct PendingHandshakes {
    /// [`HANDSHAKES_MAX`], or fewer if the file descriptor limit is low.
    capacity: usize,
    state: Mutex<HandshakePoolState>,
    /// Notified when a slot is released.
    slot_released: Notify,
}

#[derive(Debug, Default)]
struct HandshakePoolState {
    /// The slots in use that are open to any address.
    shared: OccupiedSlots,
    /// Reserved slots in use, by address. No entry is empty.
    reserved: BTreeMap<IpAddr, OccupiedSlots>,
    next_id: u64,
}

/// Whether a peer has sent data, which earns it a grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Silent,
    SentData,
}

/// Occupied slots, as `(activity, slot ID) -> (arrival time, eviction signal)`.
///
/// Slot IDs increase, so silent peers sort first, and each group is in arrival order.
#[derive(Debug, Default)]
struct OccupiedSlots(BTreeMap<(Activity, u64), (Instant, Arc<Notify>)>);

/// A slot in the pool, released on drop.
#[derive(Debug)]
pub(super) struct HandshakeSlot {
    pool: Arc<PendingHandshakes>,
    /// The peer's address, if this is a reserved slot.
    reserved_for: Option<IpAddr>,
    id: u64,
    evicted: Arc<Notify>,
}

impl HandshakeSlot {
    /// Runs a handshake step, failing if the connection is evicted first.
    pub(super) async fn unless_evicted<T>(
        &self,
        step: impl Future<Output = T>,
    ) -> Result<T, HandshakeError> {
        tokio::select! {
            biased;
            output = step => Ok(output),
            () = self.evicted.notified() => Err(HandshakeError::Evicted),
        }
    }

    /// Records that the peer has sent data, which entitles it to the grace period.
    pub(super) fn on_first_data(&self) {
        self.pool.lock().update(self.reserved_for, |slots| {
            if let Some(slot) = slots.0.remove(&(Activity::Silent, self.id)) {
                slots.0.insert((Activity::SentData, self.id), slot);
            }
        });
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.pool.lock().update(self.reserved_for, |slots| {
            for activity in [Activity::Silent, Activity::SentData] {
                slots.0.remove(&(activity, self.id));
            }
        });
        self.pool.slot_released.notify_one();
    }
}

impl PendingHandshakes {
    pub(super) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, state: Mutex::default(), slot_released: Notify::new() })
    }

    /// Acquires a slot for a TLS handshake without waiting. `known_addr` is the peer's address if
    /// it authenticated recently.
    pub(super) fn try_acquire(
        self: &Arc<Self>,
        known_addr: Option<IpAddr>,
    ) -> Option<HandshakeSlot> {
        let mut state = self.lock();
        let reserved_max = self.capacity / RESERVED_DIVISOR;
        let can_reserve = known_addr.is_some_and(|address| {
            let reserved_in_use: usize = state.reserved.values().map(|slots| slots.0.len()).sum();
            let used_by_address = state.reserved.get(&address).map_or(0, |slots| slots.0.len());
            reserved_in_use < reserved_max
                && used_by_address < reserved_max.div_ceil(PER_ADDRESS_DIVISOR)
        });

        let evict = |slots: &mut OccupiedSlots| slots.evict_one(TLS_GRACE).is_ok();
        // Prefer a reserved slot, then a shared one.
        let reserved_for = if can_reserve {
            known_addr
        } else if state.shared.0.len() < self.capacity - reserved_max || evict(&mut state.shared) {
            None
        } else {
            // As a last resort, a known address evicts one of its own connections.
            let address = known_addr?;
            if state.update(Some(address), evict) != Some(true) {
                return None;
            }
            Some(address)
        };
        Some(self.insert(&mut state, reserved_for, Activity::Silent))
    }

    /// Waits for a slot for a plaintext handshake.
    pub(super) async fn acquire_plaintext(self: &Arc<Self>) -> HandshakeSlot {
        loop {
            let delay = {
                let mut state = self.lock();
                let is_free = state.shared.0.len() < self.capacity;
                // Every plaintext peer gets the grace period, as if it had sent data.
                match if is_free { Ok(()) } else { state.shared.evict_one(PLAINTEXT_GRACE) } {
                    Ok(()) => return self.insert(&mut state, None, Activity::SentData),
                    Err(delay) => delay,
                }
            };
            // Retry when a slot is released or the oldest grace period ends.
            let _ = TokioRuntime::timeout(delay, self.slot_released.notified()).await;
        }
    }

    /// Occupies a reserved slot of the given address, or a shared slot for `None`.
    fn insert(
        self: &Arc<Self>,
        state: &mut HandshakePoolState,
        reserved_for: Option<IpAddr>,
        activity: Activity,
    ) -> HandshakeSlot {
        let id = state.next_id;
        let evicted = Arc::new(Notify::new());
        state.next_id += 1;
        let slots = match reserved_for {
            Some(address) => state.reserved.entry(address).or_default(),
            None => &mut state.shared,
        };
        slots.0.insert((activity, id), (Instant::now(), evicted.clone()));
        HandshakeSlot { pool: self.clone(), reserved_for, id, evicted }
    }

    fn lock(&self) -> MutexGuard<'_, HandshakePoolState> {
        self.state.lock()
    }
}

impl HandshakePoolState {
    /// Applies `change` to the slots reserved for an address, or to the shared slots if
    /// `reserved_for` is `None`. Returns `None` if the address holds no reserved slots.
    fn update<T>(
        &mut self,
        reserved_for: Option<IpAddr>,
        change: impl FnOnce(&mut OccupiedSlots) -> T,
    ) -> Option<T> {
        let Some(address) = reserved_for else { return Some(change(&mut self.shared)) };
        let slots = self.reserved.get_mut(&address)?;
        let changed = change(slots);
        if slots.0.is_empty() {
            self.reserved.remove(&address);
        }
        Some(changed)
    }
}

impl OccupiedSlots {
    /// Evicts one connection, or returns the time until one can be evicted.
    fn evict_one(&mut self, grace: Duration) -> Result<(), Duration> {
        // Prefer a peer whose grace period has ended, because a silent one may have just connected.
        let oldest_with_data = self
            .0
            .range((Activity::SentData, 0)..)
            .next()
            .map(|(key, (since, _))| (*key, since.elapsed()));
        let oldest_silent =
            self.0.keys().next().copied().filter(|(activity, _)| *activity == Activity::Silent);
        let victim = match oldest_with_data {
            Some((key, waited)) if waited >= grace => key,
            _ => oldest_silent
                .ok_or(grace - oldest_with_data.map_or(Duration::ZERO, |(_, waited)| waited))?,
        };
        self.0.remove(&victim).inspect(|(_, evicted)| evicted.notify_one());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARED_SLOTS: usize = HANDSHAKES_MAX - HANDSHAKES_MAX / RESERVED_DIVISOR;

    fn known(number: u8) -> Option<IpAddr> {
        Some([10, 0, 0, number].into())
    }

    async fn is_evicted(slot: &HandshakeSlot) -> bool {
        slot.unless_evicted(TokioRuntime::sleep(PLAINTEXT_GRACE / 4)).await.is_err()
    }

    /// Fills every available slot with a handshake that starts but never finishes.
    fn fill_with_stalled(
        pool: &Arc<PendingHandshakes>,
        known: Option<IpAddr>,
    ) -> Vec<HandshakeSlot> {
        std::iter::from_fn(|| pool.try_acquire(known).inspect(HandshakeSlot::on_first_data))
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn plaintext_evicts_oldest_after_grace() {
        let pool = PendingHandshakes::new(HANDSHAKES_MAX);
        let mut callers = Vec::new();
        for _ in 0..HANDSHAKES_MAX {
            callers.push(pool.acquire_plaintext().await);
        }
        let started = Instant::now();
        let late = pool.acquire_plaintext().await;
        assert!(started.elapsed() >= PLAINTEXT_GRACE, "evicted during the grace period");
        assert!(is_evicted(&callers[0]).await);
        assert!(!is_evicted(&callers[1]).await, "only one slot was needed");
        drop((late, callers));
        assert!(pool.lock().shared.0.is_empty());
    }

    /// Thousands of silent connections must not lock out new clients.
    #[tokio::test(start_paused = true)]
    async fn only_silent_peers_are_evicted_immediately() {
        let pool = PendingHandshakes::new(HANDSHAKES_MAX);
        let honest = pool.try_acquire(None).unwrap();
        honest.on_first_data();
        let silent: Vec<_> = (0..9_000).map(|_| pool.try_acquire(None).unwrap()).collect();
        assert!(is_evicted(&silent[0]).await && !is_evicted(&honest).await);
        assert_eq!(pool.lock().shared.0.len(), SHARED_SLOTS);
    }

    #[tokio::test(start_paused = true)]
    async fn known_address_has_reserved_slots() {
        let pool = PendingHandshakes::new(HANDSHAKES_MAX);
        let (unknown, neighbours) =
            (fill_with_stalled(&pool, None), fill_with_stalled(&pool, known(1)));
        assert_eq!(
            (unknown.len(), neighbours.len()),
            (SHARED_SLOTS, HANDSHAKES_MAX / RESERVED_DIVISOR / PER_ADDRESS_DIVISOR)
        );
        let member = pool.try_acquire(known(2)).unwrap();
        TokioRuntime::sleep(TLS_GRACE).await;
        let (fresh, later) = (pool.try_acquire(None).unwrap(), pool.try_acquire(None));
        assert!(!is_evicted(&fresh).await, "evicted before it could send data");
        let later = (later, fill_with_stalled(&pool, None));
        assert!(is_evicted(&unknown[0]).await && !is_evicted(&member).await);
        assert!(pool.try_acquire(known(1)).is_some() && is_evicted(&neighbours[0]).await);
        drop((unknown, neighbours, member, later));
        assert!(pool.lock().reserved.is_empty());
    }
}
