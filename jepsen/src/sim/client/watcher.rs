//! A read-only client that verifies watches and change feeds.
//!
//! A [`Mirror`] watches the state. It also reads a state and follows the change feed from there,
//! starting over periodically. The states and commands that it receives are checked against the
//! order in which the nodes applied the commands.
//!
//! Request errors are expected under faults, so the client retries indefinitely and does not report
//! them as violations.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join;
use sixbells::{Client, Error, StateMachine, runtime::Runtime};

use crate::machine::instrumented::{Answer, Question, Subject, Witness};

/// The number of changes to read before resubscribing from a fresh state.
const CHANGES_PER_SUBSCRIPTION: usize = 20;

/// The delay before retrying after an error.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Records what a client receives from a watch and a change feed. Clones share the record.
#[derive(Clone, Debug, Default)]
pub struct Mirror(Arc<Mutex<MirrorRecord>>);

#[derive(Debug, Default)]
struct MirrorRecord {
    /// The number of commands applied in the latest state from the watch.
    watch_position: u64,
    /// The number of commands up to the change feed's current position.
    feed_position: u64,
    /// The changes received, as `(zero-based position, operation number)`.
    changes: Vec<(u64, u64)>,
    /// The number of states received from the watch.
    states: u64,
    /// A description of the first time that the watch went backwards, or the feed gave up too early.
    violation: Option<String>,
}

impl Mirror {
    /// Follows the watch and the change feed indefinitely.
    pub async fn follow<R: Runtime, S: StateMachine, W: Witness>(
        self,
        client: Client<Subject<S, W>>,
    ) {
        join(self.watch_loop::<R, S, W>(&client), self.change_feed_loop::<R, S, W>(&client)).await;
    }

    async fn watch_loop<R: Runtime, S: StateMachine, W: Witness>(
        &self,
        client: &Client<Subject<S, W>>,
    ) {
        let mut states = client.watch(Question::Summary);
        loop {
            let Ok(Answer::Summary { position, .. }) = states.next().await else {
                R::sleep(RETRY_DELAY).await;
                continue;
            };
            let mut record = self.lock();
            let previous = mem::replace(&mut record.watch_position, position);
            if position < previous {
                let message = format!(
                    "a watch went backwards, from the state after {previous} commands to the \
                         state after {position}"
                );
                record.violation.get_or_insert(message);
            }
            record.states += 1;
        }
    }

    async fn change_feed_loop<R: Runtime, S: StateMachine, W: Witness>(
        &self,
        client: &Client<Subject<S, W>>,
    ) {
        loop {
            let mut state = client.watch(Question::Summary);
            let Ok(Answer::Summary { position, .. }) = state.next().await else {
                R::sleep(RETRY_DELAY).await;
                continue;
            };
            self.lock().feed_position = position;
            let mut changes = client.changes(state.position());
            for _ in 0..CHANGES_PER_SUBSCRIPTION {
                match changes.next().await {
                    Ok(change) => {
                        let count = self.lock().feed_position;
                        self.record_change(count, change.command.number);
                    }
                    // The requested changes have been compacted, so resubscribe.
                    Err(Error::Refused(_)) => break,
                    Err(_) => R::sleep(RETRY_DELAY).await,
                }
            }
        }
    }

    /// Records that the change feed delivered operation `number` after `count` other commands.
    pub(crate) fn record_change(&self, count: u64, number: u64) {
        let mut record = self.lock();
        record.changes.push((count, number));
        record.feed_position = count + 1;
    }

    pub(crate) fn record_violation(&self, message: String) {
        self.lock().violation.get_or_insert(message);
    }

    /// Whether both the watch and the change feed have advanced through `commands` commands.
    pub fn knows(&self, commands: u64) -> bool {
        let record = self.lock();
        record.feed_position >= commands && record.watch_position >= commands
    }

    /// Checks the record against the `order` in which the nodes applied commands. Returns the
    /// numbers of states and changes received.
    ///
    /// # Errors
    /// Fails if a violation was recorded, or the change feed deviated from `order`.
    pub fn check(&self, order: &[u64]) -> Result<(u64, usize), String> {
        let record = self.lock();
        if let Some(message) = &record.violation {
            return Err(message.clone());
        }
        let applied_at =
            |count: u64| usize::try_from(count).ok().and_then(|at| order.get(at)).copied();
        let mismatch =
            record.changes.iter().find(|(count, number)| applied_at(*count) != Some(*number));
        match mismatch {
            None => Ok((record.states, record.changes.len())),
            Some((count, number)) => Err(format!(
                "after {count} commands, the change feed delivered command {number}, but the next \
                 command applied was {:?}",
                applied_at(*count)
            )),
        }
    }

    fn lock(&self) -> MutexGuard<'_, MirrorRecord> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_feed_gap_and_watch_regression() {
        let check = |changes: &[(u64, u64)], violation: Option<&str>| {
            let (changes, violation) = (changes.to_vec(), violation.map(str::to_owned));
            let record = MirrorRecord { changes, states: 2, violation, ..MirrorRecord::default() };
            Mirror(Arc::new(Mutex::new(record))).check(&[7, 8, 9])
        };
        assert_eq!(check(&[(0, 7), (1, 8), (1, 8)], None), Ok((2, 3)));
        assert!(check(&[(0, 7), (1, 9)], None).is_err(), "8 is missing");
        assert!(check(&[(3, 7)], None).is_err(), "no node applied it there");
        assert!(check(&[], Some("back")).is_err());
    }
}
