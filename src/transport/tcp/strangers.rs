//! Callers that have not said who they are.
//!
//! Owns [`Strangers`]: how many there may be, how fast they may come, and what their addresses did lately.
//!
//! Invariants
//! - At most [`AT_ONCE`] are waited for. One more takes the place of the one that has been waited for longest.
//! - A proof takes processor time. So addresses without a recent proof get [`UNKNOWN_A_SECOND`] attempts a second, all together,
//!   and [`ATTEMPTS_A_SECOND`] each. Other addresses have no such limit, unless as many callers fail.
//! - Refused callers of an address are logged once a minute, with their number.
//!
//! Does not: know how anything is proven.

use std::{
    collections::BTreeMap,
    mem,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::Notify;

use super::handshake::Rejected;
use crate::{
    base::runtime::{AsyncRuntime, Instant as _, TokioRuntime},
    transport::audit,
};

/// Callers that are waited for at the same time.
pub(super) const AT_ONCE: usize = 1_024;

/// A caller keeps its place at least this long, so that a crowd of honest callers does not push itself out. The first limit is for
/// plain connections. The second holds where each caller has to prove something, which takes about half a millisecond of a processor.
const PATIENCE: Duration = Duration::from_millis(200);
const PATIENCE_WITH_PROOF: Duration = Duration::from_secs(2);

/// Attempts of all addresses without a recent proof, together.
const UNKNOWN_A_SECOND: u32 = 2_000;

/// Attempts of one such address, and failures of any other, after which it is one of them for the rest of the second.
const ATTEMPTS_A_SECOND: u32 = 50;

/// How long a proof counts for its address.
const LATELY: Duration = Duration::from_secs(60 * 60);

/// Addresses that are remembered.
const ADDRESSES_MAX: usize = 4_096;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

#[derive(Debug, Default)]
pub(super) struct Strangers {
    /// [`AT_ONCE`], or fewer if the system does not allow so many.
    at_once: usize,
    waiting: Mutex<Waiting>,
    /// Notified when a caller leaves its place.
    left: Notify,
    addresses: Mutex<Addresses>,
}

#[derive(Debug, Default)]
struct Waiting {
    /// By the order in which they came.
    callers: BTreeMap<u64, (Instant, Arc<Notify>)>,
    next: u64,
}

#[derive(Debug, Default)]
struct Addresses {
    seen: BTreeMap<IpAddr, Address>,
    /// Attempts of unknown addresses.
    unknown: Count,
}

/// What an address did lately.
#[derive(Debug, Default)]
struct Address {
    /// When a caller from there last proved who it is.
    proven: Option<Instant>,
    /// When anything was last noted here.
    noted: Option<Instant>,
    attempts: Count,
    failures: Count,
    /// Callers that were refused, and are not in the log yet.
    refused: u64,
    /// Why, the last time.
    reason: String,
    logged: Option<Instant>,
}

impl Address {
    /// How many refusals are to be logged now, and the last reason.
    fn take_refused(&mut self) -> Option<(u64, String)> {
        let is_due = self.logged.is_none_or(|logged| logged.elapsed() >= MINUTE);
        if self.refused == 0 || !is_due {
            return None;
        }
        self.logged = Some(Instant::now());
        Some((mem::take(&mut self.refused), mem::take(&mut self.reason)))
    }
}

/// Counts what happens within a second.
#[derive(Debug, Default)]
struct Count {
    since: Option<Instant>,
    count: u32,
}

impl Count {
    fn now(&mut self) -> u32 {
        if self.since.is_none_or(|since| since.elapsed() >= SECOND) {
            (self.since, self.count) = (Some(Instant::now()), 0);
        }
        self.count
    }
}

/// A caller that is waited for, until this is dropped.
#[derive(Debug)]
pub(super) struct Stranger {
    all: Arc<Strangers>,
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
}

impl Drop for Stranger {
    fn drop(&mut self) {
        self.all.waiting().callers.remove(&self.number);
        self.all.left.notify_one();
    }
}

impl Strangers {
    pub(super) fn new(at_once: usize) -> Arc<Self> {
        Arc::new(Self { at_once, ..Self::default() })
    }

    /// Takes a place for a caller, once there is one. With `proof`, callers need longer.
    pub(super) async fn enter(self: &Arc<Self>, proof: bool) -> Stranger {
        let patience = if proof { PATIENCE_WITH_PROOF } else { PATIENCE };
        loop {
            let rest = {
                let mut waiting = self.waiting();
                match waiting.make_room(self.at_once, patience) {
                    Some(rest) => rest,
                    None => {
                        let (number, pushed_out) = (waiting.next, Arc::new(Notify::new()));
                        waiting.next += 1;
                        waiting.callers.insert(number, (Instant::now(), pushed_out.clone()));
                        return Stranger { all: self.clone(), number, pushed_out };
                    }
                }
            };
            // Look again when a caller has left, or when the time has passed.
            let _ = TokioRuntime::timeout(rest, self.left.notified()).await;
        }
    }

    /// Whether a caller at this address may try to prove who it is.
    pub(super) fn may_try(&self, address: IpAddr) -> bool {
        let mut addresses = self.addresses();
        let seen = addresses.entry(address);
        if seen.proven.is_some_and(|proven| proven.elapsed() < LATELY) {
            if seen.failures.now() < ATTEMPTS_A_SECOND {
                return true;
            }
        } else if seen.attempts.now() >= ATTEMPTS_A_SECOND {
            return false;
        } else {
            seen.attempts.count += 1;
        }
        let few = addresses.unknown.now() < UNKNOWN_A_SECOND;
        addresses.unknown.count += u32::from(few);
        few
    }

    /// Notes that a caller at this address has proven who it is.
    pub(super) fn proved(&self, address: IpAddr) {
        self.addresses().entry(address).proven = Some(Instant::now());
    }

    /// Notes that a caller at this address failed to prove who it is.
    pub(super) fn failed(&self, address: IpAddr) {
        let mut addresses = self.addresses();
        let seen = addresses.entry(address);
        seen.failures.now();
        seen.failures.count += 1;
    }

    /// Notes that a caller at this address is not let in. Logs that, unless something was logged of this address within the last minute.
    pub(super) fn refused(&self, address: IpAddr, reason: String) {
        let due = {
            let mut addresses = self.addresses();
            let seen = addresses.entry(address);
            seen.refused += 1;
            seen.reason = reason;
            seen.take_refused()
        };
        if let Some((count, reason)) = due {
            audit::refused(address, count, &reason);
        }
    }

    /// Logs those that were refused since, once their minute is over.
    pub(super) async fn report(&self) {
        loop {
            TokioRuntime::sleep(MINUTE / 6).await;
            let due: Vec<_> = {
                let mut addresses = self.addresses();
                let seen = addresses.seen.iter_mut();
                seen.filter_map(|(address, seen)| Some((*address, seen.take_refused()?))).collect()
            };
            for (address, (count, reason)) in due {
                audit::refused(address, count, &reason);
            }
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn addresses(&self) -> MutexGuard<'_, Addresses> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Waiting {
    /// Makes room for one more caller, or says how long it takes until the oldest may be pushed out.
    fn make_room(&mut self, at_once: usize, patience: Duration) -> Option<Duration> {
        if self.callers.len() < at_once {
            return None;
        }
        let oldest = self.callers.first_entry()?;
        let waited = oldest.get().0.elapsed();
        if waited < patience {
            return Some(patience - waited);
        }
        oldest.remove().1.notify_one();
        None
    }
}

impl Addresses {
    /// What is known of an address. If there are too many, the half that was noted first is forgotten.
    fn entry(&mut self, address: IpAddr) -> &mut Address {
        let address = network(address);
        if self.seen.len() >= ADDRESSES_MAX && !self.seen.contains_key(&address) {
            let mut noted: Vec<_> = self.seen.values().map(|seen| seen.noted).collect();
            let middle = noted.len() / 2;
            let middle = *noted.select_nth_unstable(middle).1;
            self.seen.retain(|_, seen| seen.noted > middle);
        }
        let seen = self.seen.entry(address).or_default();
        seen.noted = Some(Instant::now());
        seen
    }
}

/// What one owner usually has: an IPv4 address, or a network of 2^64 IPv6 addresses.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    async fn is_pushed_out(stranger: &Stranger) -> bool {
        stranger.unless_pushed_out(TokioRuntime::sleep(SECOND)).await.is_err()
    }

    #[tokio::test(start_paused = true)]
    async fn one_more_takes_the_place_of_the_one_that_has_waited_longest() {
        let strangers = Strangers::new(AT_ONCE);
        let mut callers = Vec::new();
        for _ in 0..AT_ONCE {
            callers.push(strangers.enter(true).await);
        }
        let began = Instant::now();
        let late = strangers.enter(true).await;
        assert!(began.elapsed() >= PATIENCE_WITH_PROOF, "a crowd pushed itself out");
        assert!(is_pushed_out(&callers[0]).await);
        assert!(!is_pushed_out(&callers[1]).await, "one place was needed");
        drop((late, callers));
        assert_eq!(strangers.waiting().callers.len(), 0);
    }

    /// One host that connects again and again leaves room for all others.
    #[tokio::test(start_paused = true)]
    async fn an_address_without_a_proof_has_few_attempts() {
        let strangers = Strangers::default();
        let tried = (0..1_000).filter(|_| strangers.may_try(HERE)).count();
        assert_eq!(tried, ATTEMPTS_A_SECOND as usize);
        assert!(strangers.may_try(IpAddr::from([10, 0, 0, 1])));
        TokioRuntime::sleep(SECOND).await;
        assert!(strangers.may_try(HERE));
    }

    #[tokio::test(start_paused = true)]
    async fn good_callers_beside_bad_ones_are_served() {
        let strangers = Strangers::default();
        strangers.proved(HERE);
        (0..1_000).for_each(|_| strangers.failed(HERE));
        assert!(strangers.may_try(HERE));
    }

    /// An attacker guesses secrets. The log has a line a minute, and loses none of the attempts.
    #[tokio::test(start_paused = true)]
    async fn refused_callers_are_logged_once_a_minute_with_their_number() {
        let (log, _guard) = audit::log::capture();
        let strangers = Strangers::default();
        (0..1_000).for_each(|_| strangers.refused(HERE, "a wrong \x1b[31m secret".into()));
        let _ = TokioRuntime::timeout(10 * MINUTE, strangers.report()).await;
        let log = log.text();
        let lines: Vec<&str> = log.lines().collect();
        assert_eq!(lines.len(), 2, "{log}");
        assert!(lines[0].contains("address=127.0.0.1 refused=1 "), "{log}");
        assert!(lines[1].contains("address=127.0.0.1 refused=999 "), "{log}");
        assert!(!log.contains('\x1b') && log.contains("sixbells::audit"), "{log}");
    }

    #[tokio::test(start_paused = true)]
    async fn whose_callers_were_let_in_does_not_wait_for_strangers() {
        let strangers = Strangers::default();
        strangers.proved(HERE);
        let unknown = |number: u32| IpAddr::from(number.to_be_bytes());
        let tried = (1..2 * UNKNOWN_A_SECOND).filter(|number| strangers.may_try(unknown(*number)));
        assert_eq!(tried.count(), UNKNOWN_A_SECOND as usize);
        assert!(strangers.may_try(HERE));
    }

    #[tokio::test(start_paused = true)]
    async fn many_addresses_take_little_memory() {
        let strangers = Strangers::default();
        for number in 1..3 * u32::try_from(ADDRESSES_MAX).unwrap() {
            TokioRuntime::sleep(Duration::from_millis(1)).await;
            strangers.proved(HERE);
            strangers.failed(IpAddr::from(number.to_be_bytes()));
        }
        let addresses = strangers.addresses();
        assert!((2..=ADDRESSES_MAX).contains(&addresses.seen.len()), "{}", addresses.seen.len());
        assert!(addresses.seen[&HERE].proven.is_some(), "who is there often is remembered");
    }
}
