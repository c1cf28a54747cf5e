//! Callers that have not said who they are.
//!
//! Owns [`Strangers`]: the places in which they are waited for, and who gives way when all are taken.
//!
//! Invariants
//! - At most [`AT_ONCE`] are waited for.
//! - With TLS, no caller waits for a place. A silent caller gives way to the next one. One that speaks has time for its proof.
//! - A quarter of the places is for addresses from which a caller has lately logged in. No such address takes them all.
//!
//! Does not: know which addresses those are, or how often a caller may try; `addresses` does.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::Notify;

use super::handshake::Rejected;
use crate::base::runtime::{AsyncRuntime, Instant as _, TokioRuntime};

/// Callers that are waited for at the same time.
pub(super) const AT_ONCE: usize = 1_024;

/// A caller that speaks keeps its place at least this long, so that a crowd of honest callers does not push itself out. The first limit
/// is for plain connections. The second holds where each caller has to prove something, which takes about half a millisecond of a processor.
const PATIENCE: Duration = Duration::from_millis(200);
const PATIENCE_WITH_PROOF: Duration = Duration::from_secs(2);

/// One place in so many is reserved for known addresses, and one address takes one in so many of those.
const RESERVED: usize = 4;
const EACH: usize = 16;

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// See the module.
#[derive(Debug)]
pub(super) struct Strangers {
    /// [`AT_ONCE`], or fewer if the system does not allow so many.
    at_once: usize,
    waiting: Mutex<Waiting>,
    /// Notified when a caller leaves its place.
    left: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    common: Places,
    /// By the address whose callers have them. No entry is empty.
    reserved: BTreeMap<IpAddr, Places>,
    next: u64,
}

/// Callers, by whether they have spoken and then by the order in which they came.
#[derive(Debug, Default)]
struct Places(BTreeMap<(bool, u64), (Instant, Arc<Notify>)>);

/// A caller that is waited for, until this is dropped.
#[derive(Debug)]
pub(super) struct Stranger {
    all: Arc<Strangers>,
    /// Its address, if it has a reserved place.
    reserved: Option<IpAddr>,
    number: u64,
    pushed_out: Arc<Notify>,
}

impl Stranger {
    /// Waits for what the stranger says, unless others need the place.
    pub(super) async fn unless_pushed_out<T>(
        &self,
        saying: impl Future<Output = T>,
    ) -> Result<T, Rejected> {
        tokio::select! {
            biased;
            said = saying => Ok(said),
            () = self.pushed_out.notified() => Err(Rejected::PushedOut),
        }
    }

    /// The caller has begun to speak, and no longer gives way at once.
    pub(super) fn speaks(&self) {
        self.all.waiting().change(self.reserved, |places| {
            if let Some(place) = places.0.remove(&(false, self.number)) {
                places.0.insert((true, self.number), place);
            }
        });
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        self.all.waiting().change(self.reserved, |places| {
            for speaks in [false, true] {
                places.0.remove(&(speaks, self.number));
            }
        });
        self.all.left.notify_one();
    }
}

impl Strangers {
    pub(super) fn new(at_once: usize) -> Arc<Self> {
        Arc::new(Self { at_once, waiting: Mutex::default(), left: Notify::new() })
    }

    /// Takes a place for a caller that has to prove who it is, if there is one. `known` is its address, if that is known.
    pub(super) fn enter(self: &Arc<Self>, known: Option<IpAddr>) -> Option<Stranger> {
        let mut waiting = self.waiting();
        let all = self.at_once / RESERVED;
        let has_own = known.is_some_and(|address| {
            let taken: usize = waiting.reserved.values().map(|places| places.0.len()).sum();
            let own = waiting.reserved.get(&address).map_or(0, |places| places.0.len());
            taken < all && own < all.div_ceil(EACH)
        });
        let make_room = |places: &mut Places| places.make_room(PATIENCE_WITH_PROOF).is_ok();
        let reserved = if has_own {
            known
        } else if waiting.common.0.len() < self.at_once - all || make_room(&mut waiting.common) {
            None
        } else {
            Some(known.filter(|_| waiting.change(known, make_room) == Some(true))?)
        };
        Some(self.seat(&mut waiting, reserved, false))
    }

    /// Takes a place for a caller on a plain connection, once there is one.
    pub(super) async fn enter_plainly(self: &Arc<Self>) -> Stranger {
        loop {
            let rest = {
                let mut waiting = self.waiting();
                let is_free = waiting.common.0.len() < self.at_once;
                match if is_free { Ok(()) } else { waiting.common.make_room(PATIENCE) } {
                    Ok(()) => return self.seat(&mut waiting, None, true),
                    Err(rest) => rest,
                }
            };
            // Look again when a caller has left, or when the time has passed.
            let _ = TokioRuntime::timeout(rest, self.left.notified()).await;
        }
    }

    fn seat(
        self: &Arc<Self>,
        waiting: &mut Waiting,
        reserved: Option<IpAddr>,
        speaks: bool,
    ) -> Stranger {
        let (number, pushed_out) = (waiting.next, Arc::new(Notify::new()));
        waiting.next += 1;
        let places = match reserved {
            Some(address) => waiting.reserved.entry(address).or_default(),
            None => &mut waiting.common,
        };
        places.0.insert((speaks, number), (Instant::now(), pushed_out.clone()));
        Stranger { all: self.clone(), reserved, number, pushed_out }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Waiting {
    /// Changes the places of this address if it has any, or without one the common places.
    fn change<T>(
        &mut self,
        reserved: Option<IpAddr>,
        change: impl FnOnce(&mut Places) -> T,
    ) -> Option<T> {
        let Some(address) = reserved else { return Some(change(&mut self.common)) };
        let places = self.reserved.get_mut(&address)?;
        let changed = change(places);
        if places.0.is_empty() {
            self.reserved.remove(&address);
        }
        Some(changed)
    }
}

impl Places {
    /// Pushes one caller out, or says how long it takes until one may be.
    fn make_room(&mut self, patience: Duration) -> Result<(), Duration> {
        // A silent caller may have come a moment ago. So one that has spoken, and has had its time, goes first.
        let oldest =
            self.0.range((true, 0)..).next().map(|(key, (since, _))| (*key, since.elapsed()));
        let silent = self.0.keys().next().copied().filter(|(speaks, _)| !speaks);
        let gives_way = match oldest {
            Some((key, waited)) if waited >= patience => key,
            _ => silent.ok_or(patience - oldest.map_or(Duration::ZERO, |(_, waited)| waited))?,
        };
        self.0.remove(&gives_way).inspect(|(_, pushed_out)| pushed_out.notify_one());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMON: usize = AT_ONCE - AT_ONCE / RESERVED;

    fn known(number: u8) -> Option<IpAddr> {
        Some([10, 0, 0, number].into())
    }

    async fn is_pushed_out(stranger: &Stranger) -> bool {
        stranger.unless_pushed_out(TokioRuntime::sleep(PATIENCE / 4)).await.is_err()
    }

    /// Callers that begin to speak and never end, as many as get a place.
    fn stalling(strangers: &Arc<Strangers>, known: Option<IpAddr>) -> Vec<Stranger> {
        std::iter::from_fn(|| strangers.enter(known).inspect(Stranger::speaks)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn on_plain_connections_one_more_takes_the_place_of_the_one_that_has_waited_longest() {
        let strangers = Strangers::new(AT_ONCE);
        let mut callers = Vec::new();
        for _ in 0..AT_ONCE {
            callers.push(strangers.enter_plainly().await);
        }
        let began = Instant::now();
        let late = strangers.enter_plainly().await;
        assert!(began.elapsed() >= PATIENCE, "a crowd pushed itself out");
        assert!(is_pushed_out(&callers[0]).await);
        assert!(!is_pushed_out(&callers[1]).await, "one place was needed");
        drop((late, callers));
        assert!(strangers.waiting().common.0.is_empty());
    }

    /// 9,000 silent connections kept new clients out for over 10 s.
    #[tokio::test(start_paused = true)]
    async fn a_silent_caller_gives_way_at_once_and_one_that_speaks_does_not() {
        let strangers = Strangers::new(AT_ONCE);
        let honest = strangers.enter(None).unwrap();
        honest.speaks();
        let silent: Vec<_> = (0..9_000).map(|_| strangers.enter(None).unwrap()).collect();
        assert!(is_pushed_out(&silent[0]).await && !is_pushed_out(&honest).await);
        assert_eq!(strangers.waiting().common.0.len(), COMMON);
    }

    #[tokio::test(start_paused = true)]
    async fn a_known_address_has_places_that_no_other_address_can_take() {
        let strangers = Strangers::new(AT_ONCE);
        let (unknown, neighbours) = (stalling(&strangers, None), stalling(&strangers, known(1)));
        assert_eq!((unknown.len(), neighbours.len()), (COMMON, AT_ONCE / RESERVED / EACH));
        let member = strangers.enter(known(2)).unwrap();
        TokioRuntime::sleep(PATIENCE_WITH_PROOF).await;
        let (fresh, later) = (strangers.enter(None).unwrap(), strangers.enter(None));
        assert!(!is_pushed_out(&fresh).await, "it had no time to speak");
        let later = (later, stalling(&strangers, None));
        assert!(is_pushed_out(&unknown[0]).await && !is_pushed_out(&member).await);
        assert!(strangers.enter(known(1)).is_some() && is_pushed_out(&neighbours[0]).await);
        drop((unknown, neighbours, member, later));
        assert!(strangers.waiting().reserved.is_empty());
    }
}
