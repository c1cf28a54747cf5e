//! Watched queries: a watcher waits until the answer to its query changes.
//!
//! Owns [`Watches`], the waiting watchers by query, and the task that looks for new answers.
//!
//! In: a query, and what its watcher knows. Out: the first other answer, of a state that is no older.
//!
//! Invariants
//! - Equal queries are evaluated once after a change, however many watch them, and however often these come back.
//! - A look follows each change of the state, so no watcher misses the last answer.
//! - Looks come in short turns, each with a rest in proportion to it: watchers take a small part of the node's time at most.
//!
//! Does not: keep answers. A watcher says what it knows each time.

use std::{
    collections::BTreeMap,
    mem,
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use openraft::async_runtime::{Instant, Select2};
use tokio::sync::{Notify, oneshot};

use super::history::end_of;
use crate::{
    command::proposal::RequestId,
    error::Error,
    facts::Fact,
    plant::{Bug, planted},
    runtime::Runtime,
    serve::{
        limits::overloaded,
        places::{Places, Taken},
        rpc,
    },
    strong::{Strong, raft::state::Facts},
    watch::{News, Seen},
};

/// After so much time, others have the processor.
const TURN: Duration = Duration::from_millis(1);

/// How many times as long as a turn the rest after it is.
const REST: u32 = 15;

/// How long it is at least, and at most. News come that late.
const REST_MIN: Duration = Duration::from_millis(1);
const REST_MAX: Duration = Duration::from_secs(1);

/// How many clients' watchers may wait at once. All requests of clients have twice as many places.
const CLIENTS_MAX: usize = 1 << 15;

/// The watchers that wait for news.
#[derive(Debug)]
pub(in crate::strong) struct Watches {
    queries: Mutex<Queries>,
    entered: Notify,
    clients: Places,
    /// Held by the watcher that makes sure, for all of them, that a majority still answers.
    asks: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Queries {
    /// Queries whose watchers came after the last look.
    entered: Waiting,
    /// Queries whose watchers had no news at the last look.
    settled: Waiting,
    closed: bool,
}

type Waiting = BTreeMap<Bytes, Group>;

/// The watchers of one query.
#[derive(Debug, Default)]
struct Group {
    watchers: Vec<Watcher>,
    /// What the last look found.
    now: Option<Seen>,
}

#[derive(Debug)]
struct Watcher {
    seen: Seen,
    tell: oneshot::Sender<Result<News, Error>>,
}

impl Default for Watches {
    fn default() -> Self {
        Self {
            queries: Mutex::default(),
            entered: Notify::new(),
            clients: Places::new(CLIENTS_MAX),
            asks: tokio::sync::Mutex::default(),
        }
    }
}

impl Watches {
    /// Tells all waiting watchers that the node has stopped.
    pub(in crate::strong) fn close(&self) {
        *self.queries() = Queries { closed: true, ..Queries::default() };
    }

    fn enter(&self, query: Bytes, watcher: Watcher) {
        let mut queries = self.queries();
        if !queries.closed {
            queries.entered.entry(query).or_default().watchers.push(watcher);
            drop(queries);
            self.entered.notify_one();
        }
    }

    /// Takes the watchers that have just entered. If the state has `changed`, takes all watchers.
    fn take(&self, changed: bool) -> Waiting {
        let mut queries = self.queries();
        let entered = mem::take(&mut queries.entered);
        if !changed {
            return entered;
        }
        // There are more settled queries than entered ones, so the entered ones are moved.
        let mut all = mem::take(&mut queries.settled);
        for (query, group) in entered {
            all.entry(query).or_default().watchers.extend(group.watchers);
        }
        all
    }

    /// A look found this, which is no news for these.
    fn settle(&self, query: Bytes, now: Seen, watchers: Vec<Watcher>) {
        let mut queries = self.queries();
        if !queries.closed {
            let group = queries.settled.entry(query).or_default();
            group.now = Some(now);
            group.add(watchers);
        }
    }

    /// Settles those for whom the last look had no news either. Returns the others. If the state has changed since that look, the
    /// next one is due anyway.
    fn join(&self, query: &Bytes, mut watchers: Vec<Watcher>) -> Vec<Watcher> {
        let mut queries = self.queries();
        let Some(group) = queries.settled.get_mut(query) else { return watchers };
        let Some(now) = group.now else { return watchers };
        let behind = watchers.extract_if(.., |watcher| watcher.seen.is_before(now)).collect();
        group.add(watchers);
        behind
    }

    fn is_idle(&self) -> bool {
        let queries = self.queries();
        queries.entered.is_empty() && queries.settled.is_empty()
    }

    /// Room for a client's watcher, which takes one of the places of all requests.
    pub(super) fn place(&self) -> Result<Taken<'_>, Error> {
        let many = || overloaded("watches", format!("{CLIENTS_MAX} watchers wait at this node"));
        self.clients.take(1).ok_or_else(many)
    }

    fn queries(&self) -> MutexGuard<'_, Queries> {
        self.queries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Group {
    fn add(&mut self, watchers: Vec<Watcher>) {
        // A watcher leaves and comes back every few seconds. Without a change, no look removes those who have left.
        if self.watchers.len() + watchers.len() > self.watchers.capacity() {
            self.watchers.retain(|watcher| !watcher.tell.is_closed());
        }
        self.watchers.extend(watchers);
    }
}

impl<R: Runtime> Strong<R> {
    /// The current answer to a query, or the first one that is another than its watcher knows.
    pub(in crate::strong) async fn watch_here(
        &self,
        request: RequestId,
        query: Bytes,
        seen: Option<Seen>,
    ) -> Result<News, Error> {
        self.admission.fits("query", &query)?;
        match seen {
            None => {
                let news = || self.state.news(&query, &|_| true);
                let (seen, answer) = self.once_ready(request, query.len(), news).await?;
                Ok(News { seen, answer: answer.unwrap_or_default() })
            }
            Some(seen) => {
                let news = || self.next_news(query.clone(), seen);
                self.until_told(request, seen.position, news).await
            }
        }
    }

    /// Waits for news as long as this node is not cut off.
    pub(super) async fn until_told<T, N: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: RequestId,
        known: u64,
        news: impl Fn() -> N + Send + Sync,
    ) -> Result<T, Error> {
        let deadline = || R::Instant::now() + self.config.request_timeout;
        let mut until = deadline();
        loop {
            match self.unless_cut_off(request, known, news(), until).await {
                Ok(Some(told)) => return Ok(told),
                Ok(None) => until = deadline(),
                Err(Error::NotLeader { .. } | Error::Unknown(_)) if self.pause(until).await => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the first answer that is another.
    async fn next_news(&self, query: Bytes, seen: Seen) -> Result<News, Error> {
        self.works()?;
        let (tell, told) = oneshot::channel();
        self.watches.enter(query, Watcher { seen, tell });
        told.await.unwrap_or_else(|_| Err(Error::Stopped("it was shut down or dropped".into())))
    }

    /// As [`watch_here`](Self::watch_here), but for a client. `None` if there is nothing new for a while.
    pub(in crate::strong) async fn watch_for_client(
        &self,
        request: RequestId,
        query: Bytes,
        seen: Option<Seen>,
        deadline: R::Instant,
    ) -> Result<Option<News>, Error> {
        self.admission.takes_query(&query, self.state.version())?;
        let Some(seen) = seen else {
            let _permit = self.admission.admit(query.len())?;
            let _place = self.ready_to_answer(request, deadline).await?;
            let (seen, answer) = self.state.news(&query, &|_| true)?;
            return Ok(answer.map(|answer| News { seen, answer }));
        };
        let position = if planted(Bug::WatchGoesBack) { 0 } else { seen.position };
        let (_place, seen) = (self.watches.place()?, Seen { position, ..seen });
        let news = self.next_news(query, seen);
        let news = self.unless_cut_off(request, seen.position, news, deadline).await;
        news.map_err(rpc::not_me)
    }

    /// Waits for news most of the time that there is. "Nothing new" is said only by a node that a majority still answers.
    pub(super) async fn unless_cut_off<T>(
        &self,
        request: RequestId,
        known: u64,
        news: impl Future<Output = Result<T, Error>> + Send,
        deadline: R::Instant,
    ) -> Result<Option<T>, Error> {
        self.check_position(request, known, deadline).await?;
        let wait = deadline.saturating_duration_since(R::Instant::now()) * 4 / 5;
        match R::timeout(wait, news).await {
            Ok(news) => news.map(Some),
            Err(_elapsed) => {
                // A busy machine wakes watchers late, and all at once. So the rest of the time begins now, and one asks for all.
                let deadline = R::Instant::now() + wait / 4;
                let _alone = self.watches.asks.lock().await;
                self.make_recent(request, wait, deadline).await?;
                Ok(None)
            }
        }
    }

    /// Refuses a position that this cluster has not reached. Otherwise the watcher would wait until the cluster has come as far.
    async fn check_position(
        &self,
        request: RequestId,
        known: u64,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let reached = |state: &Facts<R>| state.applied().map_or(0, |last| end_of(last.index));
        if known > self.state.facts(reached)? {
            drop(self.ready_to_answer(request, deadline).await?);
            if known > self.state.facts(reached)? {
                let why =
                    format!("position {known} is beyond the log's end: it is of another cluster");
                return Err(Error::refused(Fact::NoLongerKept, why));
            }
        }
        Ok(())
    }

    /// Tells watchers what is new. Ends with the node.
    pub(in crate::strong) async fn keep_watch(&self) {
        let mut applied = self.raft.watch_apply_progress();
        let mut changed = true;
        loop {
            self.look_for_watchers(changed).await;
            let entered = self.watches.entered.notified();
            if self.watches.is_idle() {
                entered.await;
                changed = true;
                continue;
            }
            changed = match R::select2(pin!(applied.changed()), pin!(entered)).await {
                Select2::First(Ok(())) => true,
                Select2::First(Err(_ended)) => return self.watches.close(),
                Select2::Second(()) => false,
            };
        }
    }

    /// Evaluates each query once.
    async fn look_for_watchers(&self, changed: bool) {
        let mut all = self.watches.take(changed);
        while !all.is_empty() {
            let began = R::Instant::now();
            while R::Instant::now() < began + TURN
                && let Some((query, group)) = all.pop_first()
            {
                self.look_for(query, group.watchers);
            }
            let took = R::Instant::now() - began;
            R::sleep((took * REST).clamp(REST_MIN, REST_MAX)).await;
        }
    }

    fn look_for(&self, query: Bytes, mut watchers: Vec<Watcher>) {
        watchers.retain(|watcher| !watcher.tell.is_closed());
        let mut watchers = self.watches.join(&query, watchers);
        if watchers.is_empty() {
            return;
        }
        let wanted = |now| watchers.iter().any(|watcher| watcher.seen.is_before(now));
        let (now, answer) = match self.state.news(&query, &wanted) {
            Ok(found) => found,
            Err(error) => {
                // A watcher may have left meanwhile.
                watchers.into_iter().for_each(|w| drop(w.tell.send(Err(error.clone()))));
                return;
            }
        };
        if let Some(answer) = answer {
            for watcher in watchers.extract_if(.., |watcher| watcher.seen.is_before(now)) {
                drop(watcher.tell.send(Ok(News { seen: now, answer: answer.clone() })));
            }
        }
        if !watchers.is_empty() {
            self.watches.settle(query, now, watchers);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At a node without writes, memory grew with each watcher that had left.
    #[test]
    fn who_has_left_is_forgotten_without_a_change() {
        let (watches, query) = (Watches::default(), Bytes::from("q"));
        let seen = Seen { position: 1, digest: 1 };
        let (tell, stays) = oneshot::channel();
        watches.settle(query.clone(), seen, vec![Watcher { seen, tell }]);
        for _ in 0..1_000 {
            let (tell, _leaves) = oneshot::channel();
            assert!(watches.join(&query, vec![Watcher { seen, tell }]).is_empty());
        }
        let group = watches.take(true).remove(&query).unwrap();
        assert!(group.watchers.len() < 10, "{} are left", group.watchers.len());
        assert!(group.watchers.iter().any(|watcher| !watcher.tell.is_closed()));
        drop(stays);
    }
}
