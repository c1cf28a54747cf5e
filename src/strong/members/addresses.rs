//! Where members are that are not where the membership says.
//!
//! Owns [`Addresses`], a transport with a memory: it knows the newest start of each member that it heard of,
//! and calls a member that has moved at its new address.
//!
//! Invariants
//! - Only calls to a member whose disk is known are sent elsewhere. A call that asks which node is at an address goes to that address.
//!
//! Does not: decide whether a member has moved; [`moving`](super::moving) does. Nor survive the process: what is to last is in
//! the membership.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{
    base::{BoxFuture, error::StartError, fact::Explained},
    transport::{CallError, Lane, Message, Peer, Service, Transport, Unanswered},
};

/// See the module.
#[derive(Debug)]
pub(crate) struct Addresses {
    inner: Arc<dyn Transport>,
    members: Mutex<BTreeMap<u64, Seen>>,
    /// Whether any member has moved: hardly ever.
    moved: AtomicBool,
}

/// What is known of a member since this node was started.
#[derive(Debug, Default)]
struct Seen {
    /// See [`Passport::start`](crate::transport::Passport::start).
    start: u64,
    /// The start with which it last answered where it is.
    here: u64,
    /// Starts of copies of it that ran beside it.
    copies: BTreeSet<u64>,
    /// Where it is, if it has moved, and where it was before.
    addr: Option<String>,
    before: Vec<String>,
}

impl Addresses {
    pub(crate) fn new(inner: Arc<dyn Transport>) -> Arc<Self> {
        Arc::new(Self { inner, members: Mutex::default(), moved: AtomicBool::new(false) })
    }

    /// The newest start of a member that it has shown, or 0.
    pub(super) fn newest_start(&self, node: u64) -> u64 {
        self.members().get(&node).map_or(0, |seen| seen.start)
    }

    /// A member has shown that it was started again.
    pub(super) fn started(&self, node: u64, start: u64) {
        let mut members = self.members();
        let seen = members.entry(node).or_default();
        seen.start = seen.start.max(start);
    }

    /// It has answered where it is.
    pub(in crate::strong) fn answered(&self, node: u64, start: u64) {
        self.started(node, start);
        self.members().entry(node).or_default().here = start;
    }

    /// A process with this start is a copy of the member.
    pub(in crate::strong) fn copied(&self, node: u64, start: u64) {
        self.members().entry(node).or_default().copies.insert(start);
    }

    pub(super) fn is_copy(&self, node: u64, start: u64) -> bool {
        self.members().get(&node).is_some_and(|seen| seen.copies.contains(&start))
    }

    /// Whether the member may be elsewhere, where it shows this start. 0 says nothing.
    pub(super) fn may_follow(&self, node: u64, start: u64) -> bool {
        let members = self.members();
        let later =
            |seen: &Seen| start >= seen.start && start > seen.here && !seen.copies.contains(&start);
        start == 0 || members.get(&node).is_none_or(later)
    }

    /// A member is at another address from now on.
    pub(super) fn moved(&self, node: u64, from: &str, to: &str) {
        let mut members = self.members();
        let seen = members.entry(node).or_default();
        seen.before.retain(|before| before != to);
        seen.before.push(from.to_owned());
        seen.addr = Some(to.to_owned());
        self.moved.store(true, Ordering::Relaxed);
    }

    /// Where a member is that the membership, or an older one, expects at this address.
    pub(in crate::strong) fn of(&self, node: u64, expected: &str) -> String {
        let members = self.members();
        let seen = members.get(&node).filter(|seen| seen.before.iter().any(|b| b == expected));
        seen.and_then(|seen| seen.addr.clone()).unwrap_or_else(|| expected.to_owned())
    }

    /// Those that have moved.
    pub(in crate::strong) fn all_moved(&self) -> Vec<(u64, String)> {
        if !self.moved.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let members = self.members();
        members.iter().filter_map(|(node, seen)| Some((*node, seen.addr.clone()?))).collect()
    }

    /// Where a call to a member goes, once any member has moved.
    fn elsewhere(&self, to: &Peer) -> Option<Peer> {
        let node = to.node.filter(|_| to.disk.is_some() && self.moved.load(Ordering::Relaxed))?;
        Some(Peer { addr: self.of(node, &to.addr), ..to.clone() })
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<u64, Seen>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Transport for Addresses {
    fn call<'a>(
        &'a self,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, CallError>> {
        match self.elsewhere(to) {
            Some(to) => Box::pin(async move { self.inner.call(&to, lane, request, timeout).await }),
            None => self.inner.call(to, lane, request, timeout),
        }
    }

    fn call_explained<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, Unanswered>> {
        match self.elsewhere(to) {
            Some(to) => Box::pin(async move {
                self.inner.call_explained(cluster, &to, lane, request, timeout).await
            }),
            None => self.inner.call_explained(cluster, to, lane, request, timeout),
        }
    }

    fn bind(&self) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner.bind()
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner.listen(service)
    }

    fn warnings(&self) -> Vec<String> {
        self.inner.warnings()
    }

    fn warnings_explained(&self) -> Vec<Explained> {
        self.inner.warnings_explained()
    }

    fn close(&self) {
        self.inner.close();
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        self.inner.closed()
    }
}
