//! DNS resolution that tolerates slow or failing name servers.
//!
//! The system resolver takes seconds to fall back to its second server, so a lookup that is
//! restarted on every timeout might never finish. Lookups therefore run to completion in the
//! background, one at a time per name.
//!
//! Every connection resolves the name again, because the address may have changed. If that is slow
//! or fails, the last successful result is used, but only [with caution](super::dial).

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::handshake::Responder;
use crate::{
    runtime::{
        AsyncRuntime, BoxFuture, Instant as _, TokioRuntime, spawn,
        sync::{Mutex, MutexGuard},
    },
    transport::host_count,
};

/// How long to wait for a lookup if there is a cached result.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// How long to wait for a lookup if there is no cached result.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Long enough for the system resolver to time out on two name servers and query the third.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of cached names.
const NAMES_MAX: usize = 1_024;

/// How long a result counts as current while the next lookup is pending. Without this, a name
/// server that always exceeds [`REFRESH_TIMEOUT`] could never introduce a new node.
const CURRENT_FOR: Duration = Duration::from_secs(10);

/// Maximum number of nodes that are remembered for a name.
const RESPONDERS_MAX: usize = 16;

type Instant = <TokioRuntime as AsyncRuntime>::Instant;
type LookupResult = Result<Vec<SocketAddr>, String>;
type LookupFn = fn(String) -> BoxFuture<'static, LookupResult>;

/// The addresses of a name, in the order in which to try them.
#[derive(Debug)]
pub(super) struct Resolved {
    pub(super) addrs: Vec<SocketAddr>,
    /// Why the name did not resolve, if the addresses are only remembered.
    pub(super) failure: Option<String>,
}

/// Cached results and in-flight lookups, by name.
#[derive(Debug, Default)]
pub(super) struct Resolver(Mutex<BTreeMap<String, DnsEntry>>);

#[derive(Debug, Default)]
struct DnsEntry {
    /// The last successful result, or empty if there has been none.
    cached: Vec<SocketAddr>,
    /// When the latest lookup completed, unless it failed.
    resolved_at: Option<Instant>,
    /// The cached addresses that were of no use, oldest first.
    demoted: Vec<SocketAddr>,
    /// The nodes that answered while the name resolved, oldest first.
    responders: Vec<Responder>,
    /// Whether any lookup has completed, even with an error.
    has_completed: bool,
    /// The callers waiting for the in-flight lookup, if there is one.
    waiters: Option<Vec<oneshot::Sender<LookupResult>>>,
}

/// Clears the in-flight marker if a runtime shutdown cancels the lookup.
struct LookupGuard {
    resolver: Arc<Resolver>,
    addr: String,
}

impl Resolver {
    /// Resolves `host:port`.
    pub(super) async fn resolve(self: &Arc<Self>, addr: &str) -> Result<Resolved, String> {
        match addr.parse() {
            Ok(addr) => Ok(Resolved { addrs: vec![addr], failure: None }),
            Err(_) => self.resolve_with(addr, look_up).await,
        }
    }

    /// Waits for the first lookup of `addr`, so that a connection finds its result in the cache.
    pub(super) async fn warm_up(self: &Arc<Self>, addr: &str) {
        if addr.parse::<SocketAddr>().is_err() {
            self.warm_up_with(addr, look_up).await;
        }
    }

    async fn warm_up_with(self: &Arc<Self>, addr: &str, look_up: LookupFn) {
        let first_lookup = async {
            while !self.lock().get(addr).is_some_and(|entry| entry.has_completed) {
                // A failure is reported by the connection attempt that follows.
                drop(self.resolve_with(addr, look_up).await);
            }
        };
        drop(TokioRuntime::timeout(FIRST_LOOKUP_TIMEOUT, first_lookup).await);
    }

    /// Joins the in-flight lookup of `addr`, or starts one with `look_up`, which tests replace.
    async fn resolve_with(
        self: &Arc<Self>,
        addr: &str,
        look_up: LookupFn,
    ) -> Result<Resolved, String> {
        let (tx, rx) = oneshot::channel();
        let (cached, starts_lookup) = {
            let mut entries = self.lock();
            if entries.len() >= NAMES_MAX {
                entries.retain(|known, entry| known == addr || entry.waiters.is_some());
            }
            let entry = entries.entry(addr.to_owned()).or_default();
            let starts_lookup = entry.waiters.is_none();
            entry.waiters.get_or_insert_default().push(tx);
            (entry.cached.clone(), starts_lookup)
        };
        // Spawn outside the lock: a runtime that is shutting down drops the task immediately, and
        // the guard then takes the lock.
        if starts_lookup {
            let lookup = look_up(addr.to_owned());
            let addr = addr.to_owned();
            let guard = LookupGuard { resolver: self.clone(), addr };
            spawn::<TokioRuntime>(async move { guard.complete(&lookup.await) });
        }
        let timeout = if cached.is_empty() { LOOKUP_TIMEOUT } else { REFRESH_TIMEOUT };
        // The nested results are those of the timeout, the channel and the lookup.
        let (mut addrs, reason) = match TokioRuntime::timeout(timeout, rx).await {
            Ok(Ok(Ok(found))) => (found, None),
            // Name servers fail more often than addresses change.
            Ok(Ok(Err(reason))) => (cached, Some(reason)),
            _ if self.is_current(addr) => (self.cached(addr), None),
            _ => (cached, Some("the DNS lookup has not completed yet".into())),
        };

        if let Some(entry) = self.lock().get(addr) {
            addrs.sort_by_key(|ip| entry.demoted.iter().position(|demoted| demoted == ip));
        }
        match reason.map(|reason| format!("cannot find {addr}: {reason}")) {
            Some(failure) if addrs.is_empty() => Err(failure),
            failure => Ok(Resolved { addrs, failure }),
        }
    }

    fn is_current(&self, addr: &str) -> bool {
        let resolved_at = self.lock().get(addr).and_then(|entry| entry.resolved_at);
        resolved_at.is_some_and(|at| at.elapsed() < CURRENT_FOR)
    }

    /// Returns the last successful result for `addr`, without a lookup.
    pub(super) fn cached(&self, addr: &str) -> Vec<SocketAddr> {
        match addr.parse() {
            Ok(addr) => vec![addr],
            Err(_) => self.lock().get(addr).map(|entry| entry.cached.clone()).unwrap_or_default(),
        }
    }

    /// Makes `ip` the last choice among the addresses of `addr`, however a lookup orders them.
    pub(super) fn demote(&self, addr: &str, ip: SocketAddr) {
        if let Some(DnsEntry { cached, demoted, .. }) = self.lock().get_mut(addr) {
            demoted.retain(|known| *known != ip && cached.contains(known));
            if host_count(cached) > 1 {
                demoted.push(ip);
            }
        }
    }

    /// Records that `addr` resolved, and led to `responder`.
    pub(super) fn record_responder(&self, addr: &str, responder: Responder) {
        if let Some(DnsEntry { responders, .. }) = self.lock().get_mut(addr) {
            responders.retain(|known| known.disk_id != responder.disk_id);
            if responders.len() == RESPONDERS_MAX {
                responders.remove(0);
            }
            responders.push(responder);
        }
    }

    /// Whether `addr` has led to `responder`, or to another member of its cluster.
    pub(super) fn has_led_to(&self, addr: &str, responder: Responder) -> bool {
        let entries = self.lock();
        let Some(entry) = entries.get(addr) else { return false };
        entry.responders.iter().any(|known| {
            known.disk_id == responder.disk_id
                || (known.cluster_id != 0 && known.cluster_id == responder.cluster_id)
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, DnsEntry>> {
        self.0.lock()
    }
}

impl LookupGuard {
    /// Caches a successful result, and sends the result to all waiters.
    fn complete(mut self, result: &LookupResult) {
        let waiters = {
            let mut entries = self.resolver.lock();
            let Some(entry) = entries.get_mut(&self.addr) else { return };
            if let Ok(found) = result {
                entry.cached.clone_from(found);
            }
            entry.resolved_at = result.is_ok().then(Instant::now);
            entry.has_completed = true;
            entry.waiters.take()
        };
        // Disarm the guard, because the next lookup may already have started.
        self.addr.clear();
        for tx in waiters.into_iter().flatten() {
            // A caller that timed out will find the result in the cache next time.
            drop(tx.send(result.clone()));
        }
    }
}

impl Drop for LookupGuard {
    fn drop(&mut self) {
        if let Some(entry) = self.resolver.lock().get_mut(&self.addr) {
            entry.waiters = None;
        }
    }
}

fn look_up(addr: String) -> BoxFuture<'static, LookupResult> {
    Box::pin(async move {
        #[cfg(test)]
        if let Some(result) = super::tests::hosts::look_up(&addr) {
            return result;
        }
        let found = tokio::net::lookup_host(addr).await.map_err(|e| e.to_string())?;
        let found: Vec<SocketAddr> = found.collect();
        if found.is_empty() { Err("the name has no address".into()) } else { Ok(found) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDR: &str = "10.0.0.1:7001";

    /// A resolver whose first server is gone: it answers after five seconds.
    fn slow(_addr: String) -> BoxFuture<'static, LookupResult> {
        Box::pin(async {
            TokioRuntime::sleep(Duration::from_secs(5)).await;
            Ok(vec![ADDR.parse().unwrap()])
        })
    }

    fn broken(_addr: String) -> BoxFuture<'static, LookupResult> {
        Box::pin(async { Err("Temporary failure in name resolution".into()) })
    }

    /// A lookup must outlive its caller's timeout, or slow DNS would prevent bootstrap.
    #[tokio::test(start_paused = true)]
    async fn slow_lookup_outlives_timeout_and_is_cached() {
        let resolver = Arc::new(Resolver::default());
        let mut timeouts = 0;
        let found = loop {
            match resolver.resolve_with("node-1:7001", slow).await {
                Ok(found) => break found.addrs,
                Err(reason) => {
                    assert!(reason.contains("node-1:7001: the DNS lookup has not"), "{reason}");
                }
            }
            timeouts += 1;
        };
        assert_eq!((found[0].to_string().as_str(), timeouts), (ADDR, 3));
        let again = resolver.resolve_with("node-1:7001", broken).await.unwrap();
        assert_eq!(again.addrs, found, "the cached address is used");
        let reason = resolver.resolve_with("node-2:7001", broken).await.unwrap_err();
        assert!(reason.ends_with("failure in name resolution"), "{reason}");
    }

    #[tokio::test(start_paused = true)]
    async fn warm_up_waits_only_for_the_first_lookup() {
        let resolver = Arc::new(Resolver::default());
        resolver.warm_up_with("node-1:7001", slow).await;
        resolver.resolve_with("node-1:7001", slow).await.unwrap();

        resolver.warm_up_with("node-2:7001", broken).await;
        let again = resolver.warm_up_with("node-2:7001", slow);
        TokioRuntime::timeout(REFRESH_TIMEOUT, again).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn result_is_only_remembered_once_it_is_old_or_a_lookup_has_failed() {
        let resolver = Arc::new(Resolver::default());
        let is_remembered = async |look_up: LookupFn| {
            resolver.resolve_with("node-1:7001", look_up).await.unwrap().failure.is_some()
        };
        resolver.warm_up_with("node-1:7001", slow).await;
        assert!(!is_remembered(slow).await);

        TokioRuntime::sleep(2 * CURRENT_FOR).await;
        assert!(is_remembered(slow).await);

        TokioRuntime::sleep(Duration::from_secs(6)).await;
        assert!(is_remembered(broken).await);
        assert!(is_remembered(slow).await);
    }

    #[tokio::test]
    async fn ip_address_skips_lookup() {
        let resolver = Arc::new(Resolver::default());
        assert_eq!(resolver.resolve(ADDR).await.unwrap().addrs, [ADDR.parse().unwrap()]);
        assert!(resolver.lock().is_empty());
    }
}
