//! Streams the results of a watch as server-sent events.
//!
//! The watchers of one query get the same result at the same time. The first one encodes it, and the
//! others send the same bytes.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    StreamExt,
    future::{Either, select},
    stream,
};

use super::{
    Action, Api,
    response::{Body, Failure, encode_reply, event},
};
use crate::{
    error::Error,
    handle::{backend::decode_query_result, watch::Watch},
    json::{Integers, Method},
    machine::StateMachine,
    runtime::sync::Mutex,
    status::watch::WatchEvent,
};

/// How often an idle watch sends a comment, so that proxies keep it open.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Everything that the text of an event depends on.
#[derive(PartialEq)]
struct Source {
    variant: Option<&'static str>,
    integers: Integers,
    query_result: Bytes,
}

/// The latest event of one or more watchers.
struct SharedEvent {
    source: Source,
    text: OnceLock<Result<Bytes, Error>>,
}

/// The events that watchers hold, by the hash of their result.
#[derive(Default)]
pub(super) struct SharedEvents {
    by_hash: BTreeMap<u64, Weak<SharedEvent>>,
    /// The number of entries at which to remove those that no watcher holds.
    prune_at: usize,
}

impl SharedEvents {
    fn get_or_insert(&mut self, hash: u64, source: Source) -> Arc<SharedEvent> {
        // The hash is not cryptographic, and one caller must never get another's result.
        if let Some(event) = self.by_hash.get(&hash).and_then(Weak::upgrade)
            && event.source == source
        {
            return event;
        }

        if self.by_hash.len() >= self.prune_at {
            self.by_hash.retain(|_, event| event.strong_count() > 0);
            self.prune_at = 2 * self.by_hash.len() + 1;
        }
        let event = Arc::new(SharedEvent { source, text: OnceLock::new() });
        self.by_hash.insert(hash, Arc::downgrade(&event));
        event
    }
}

struct Watcher<S: StateMachine> {
    watch: Watch<S>,
    method: Method<'static>,
    integers: Integers,
    shared: Arc<Mutex<SharedEvents>>,
    /// Keeps the event available to the other watchers.
    latest: Option<Arc<SharedEvent>>,
}

impl<S: StateMachine> Watcher<S> {
    async fn next(&mut self) -> Result<Bytes, Error> {
        let Self { method, integers, .. } = *self;
        let WatchEvent { cursor, query_result } = self.watch.next_with(Ok).await?;
        let source = Source { variant: method.variant, integers, query_result };
        let shared = self.shared.lock().get_or_insert(cursor.result_hash, source);

        let SharedEvent { source, text } = &**self.latest.insert(shared);
        let encode = || {
            let answer: S::Answer = decode_query_result(&source.query_result)?;
            Ok(event(encode_reply(method, &answer, integers)))
        };
        text.get_or_init(encode).clone()
    }
}

/// Waits for the first result, so that its failure gets a status, and returns the stream.
pub(super) async fn watch<S: StateMachine>(
    api: Api<S>,
    method: Method<'static>,
    query: S::Query,
) -> Result<Body, Error> {
    let Api { handle, integers, shared_events: shared, .. } = api;
    let mut watcher =
        Watcher { watch: handle.watch(query), method, integers, shared, latest: None };
    let first = watcher.next().await?;

    let later = stream::unfold(Some((handle, watcher)), async |state| {
        let (handle, mut watcher) = state?;
        let text = match select(pin!(watcher.next()), handle.backend.sleep(KEEP_ALIVE)).await {
            Either::Left((Ok(text), _)) => text,
            Either::Left((Err(error), _)) => {
                return Some((event(Err(Failure::from_error(&error, Action::Watch))), None));
            }
            Either::Right(_) => Bytes::from_static(b":\n\n"),
        };
        Some((text, Some((handle, watcher))))
    });
    Ok(Body::events(stream::iter([first]).chain(later).boxed()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(query_result: &'static str) -> Source {
        Source { variant: None, integers: Integers::Numbers, query_result: query_result.into() }
    }

    #[test]
    fn only_equal_results_share_an_event() {
        let mut events = SharedEvents::default();
        let first = events.get_or_insert(1, source("a"));
        assert!(Arc::ptr_eq(&first, &events.get_or_insert(1, source("a"))));
        assert!(!Arc::ptr_eq(&first, &events.get_or_insert(1, source("b"))), "the hashes collide");
    }

    #[test]
    fn events_without_watchers_are_removed() {
        let mut events = SharedEvents::default();
        (0..100).for_each(|hash| drop(events.get_or_insert(hash, source("a"))));
        assert_eq!(events.by_hash.len(), 1);
    }
}
