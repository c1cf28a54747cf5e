//! Limits the memory that clients' unsent replies take.
//!
//! A small query can have a large result, so admission control cannot bound it. Instead, each client
//! connection has an [`Account`], which is charged for its unsent replies and its running queries.
//! A query waits while its connection exceeds its share, or the node its budget.
//!
//! The server runs each client request [on behalf of](on_behalf_of) its account. Members and
//! embedded handles have none, and never wait.
//!
//! # Invariants
//!
//! - A connection with nothing charged may run one query, so a frozen client holds up nobody else.
//! - A reply that exists is never delayed. A write's response counts, but its command was applied.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use futures_util::future::select;
use tokio::sync::Notify;

use crate::{
    error::{Error, overloaded},
    runtime::{Instant, Runtime},
};

const NODE_BYTES_MAX: usize = 64 << 20;
const CONNECTION_BYTES_MAX: usize = 16 << 20;

/// The charge for a running query until its connection has had a result.
const FIRST_RESULT_BYTES: usize = 2 << 20;

tokio::task_local! {
    static ACCOUNT: Option<Arc<Account>>;
}

/// The bytes that are charged to a node or a connection.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    bytes: AtomicUsize,
    /// Notified when a release may let a query run.
    released: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Account {
    node: Arc<Balance>,
    own: Balance,
    last_result_bytes: AtomicUsize,
    is_closed: AtomicBool,
    /// Held by the first waiting query, so that a release wakes one task for each connection.
    turn: tokio::sync::Mutex<()>,
}

impl Account {
    pub(crate) fn new(node: &Arc<Balance>) -> Arc<Self> {
        let last_result_bytes = FIRST_RESULT_BYTES.into();
        Arc::new(Self { node: node.clone(), last_result_bytes, ..Self::default() })
    }

    pub(crate) fn charge(self: Arc<Self>, bytes: usize) -> Charge {
        self.own.bytes.fetch_add(bytes, SeqCst);
        self.node.bytes.fetch_add(bytes, SeqCst);
        Charge { account: Some(self), bytes }
    }

    /// Fails the queries that have not started, because nobody would receive their results.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, SeqCst);
        self.own.released.notify_one();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(SeqCst)
    }

    fn has_room(&self) -> bool {
        let own = self.own.bytes.load(SeqCst);
        let is_within_limits =
            own < CONNECTION_BYTES_MAX && self.node.bytes.load(SeqCst) < NODE_BYTES_MAX;
        (own == 0 || is_within_limits) && !self.is_closed()
    }

    /// Returns `false` if the connection closes first.
    async fn wait_for_room(&self) -> bool {
        let _turn = self.turn.lock().await;
        while !self.is_closed() {
            let node_released = pin!(self.node.released.notified());
            if self.has_room() {
                return true;
            }
            select(pin!(self.own.released.notified()), node_released).await;
        }
        false
    }
}

/// Bytes that count against an account until this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Charge {
    account: Option<Arc<Account>>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        let Some(account) = &self.account else { return };
        account.own.bytes.fetch_sub(self.bytes, SeqCst);
        let before = account.node.bytes.fetch_sub(self.bytes, SeqCst);

        account.own.released.notify_one();
        if before >= NODE_BYTES_MAX && before - self.bytes < NODE_BYTES_MAX {
            account.node.released.notify_waiters();
        }
    }
}

/// Makes `account` pay for the queries that `request` runs.
pub(crate) fn on_behalf_of<F: Future>(
    account: Option<Arc<Account>>,
    request: F,
) -> impl Future<Output = F::Output> {
    ACCOUNT.scope(account, request)
}

pub(crate) fn current_account() -> Option<Arc<Account>> {
    ACCOUNT.try_with(Clone::clone).ok().flatten()
}

/// Charges a query that is about to run, at the size of its connection's last result. Returns `None`
/// if the query must wait.
pub(crate) fn try_reserve() -> Option<Charge> {
    let Some(account) = current_account() else { return Some(Charge::default()) };
    let estimate = account.last_result_bytes.load(SeqCst);
    account.has_room().then(|| account.charge(estimate))
}

/// Like [`try_reserve`], but waits. Gives up early enough for the error to reach the client.
pub(crate) async fn reserve<R: Runtime>(deadline: R::Instant) -> Result<Charge, Error> {
    loop {
        if let Some(charge) = try_reserve() {
            return Ok(charge);
        }
        let account = current_account().expect("invariant: only a request with an account waits");
        let timeout = deadline.saturating_duration_since(R::Instant::now()) * 9 / 10;
        // Boxed, to keep the futures of the other reads small.
        if !matches!(Box::pin(R::timeout(timeout, account.wait_for_room())).await, Ok(true)) {
            return Err(overloaded(
                "replies",
                "too many large results are waiting to be sent. Send fewer such queries at once, \
                 or make their results smaller",
            ));
        }
    }
}

/// Returns how many more bytes of replies fit into the node's budget.
pub(crate) fn room_bytes() -> usize {
    let used = current_account().map_or(0, |account| account.node.bytes.load(SeqCst));
    NODE_BYTES_MAX.saturating_sub(used)
}

pub(crate) fn record_result(result: &[u8]) {
    if let Some(account) = current_account() {
        account.last_result_bytes.store(result.len(), SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, time::Duration};

    use futures_util::FutureExt;

    use super::*;
    use crate::runtime::TokioRuntime;

    async fn reserve_for(account: &Arc<Account>) -> Result<Charge, Error> {
        let now: <TokioRuntime as crate::runtime::AsyncRuntime>::Instant = Instant::now();
        on_behalf_of(Some(account.clone()), reserve::<TokioRuntime>(now + Duration::from_secs(1)))
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn frozen_connection_leaves_each_other_one_query() {
        let node = Arc::default();
        let [frozen, other] = [(); 2].map(|()| Account::new(&node));
        let unsent = frozen.clone().charge(NODE_BYTES_MAX);
        assert_matches!(reserve_for(&frozen).await, Err(Error::Overloaded(_)));

        let _first = reserve_for(&other).await.unwrap();
        let mut second = Box::pin(reserve_for(&other));
        assert!((&mut second).now_or_never().is_none());
        assert!(try_reserve().is_some(), "a request without an account is exempt");

        drop(unsent);
        second.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn running_query_is_charged_at_the_last_result_until_the_connection_closes() {
        let account = Account::new(&Arc::default());
        let result = vec![0; CONNECTION_BYTES_MAX];
        on_behalf_of(Some(account.clone()), async { record_result(&result) }).await;

        let _running = reserve_for(&account).await.unwrap();
        let mut waiting = Box::pin(reserve_for(&account));
        assert!((&mut waiting).now_or_never().is_none());

        account.close();
        waiting.now_or_never().unwrap().unwrap_err();
    }
}
