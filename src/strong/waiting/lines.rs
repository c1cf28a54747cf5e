//! The lines of callers that [wait](crate::call::Write::turn) to send a command.
//!
//! A command's *guard* is a query that says how many such commands can succeed now. The node keeps a
//! *line* of waiters for each guard, and gives that many of the oldest waiters a *turn*. A turn ends
//! when its waiter's command is applied, when its waiter leaves, or when it expires.
//!
//! Commands with different guards can [name](crate::StateMachine::line_of) one line. Its open turns
//! then all have the same guard, and a waiter with another guard holds up those behind it.
//!
//! A line only decides when a command is sent. Losing a line, or having two for one guard, costs
//! commands and time, but never a result. Times are the node's uptime, which callers supply.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use crate::{
    error::Error,
    handle::waiter::{TURN_TIME, is_waiter_id},
    machine::hints::LineAndGuard,
    runtime::sync::Mutex,
    telemetry::metric,
    types::ids::RequestId,
};

/// The most open turns of one line. Their commands arrive together, and must not overload the node.
const TURNS_MAX: usize = 1_024;

/// The length of [`State::gone`].
const GONE_MAX: usize = 256;

/// The lines on this node, by name.
#[derive(Debug, Default)]
pub(crate) struct Lines(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    by_name: BTreeMap<Bytes, Line>,
    arrivals: u64,
    /// The latest waiters that left a line in which they were not. Their polls may still arrive.
    gone: VecDeque<RequestId>,
}

#[derive(Debug, Default)]
struct Line {
    waiters: BTreeMap<Place, Waiter>,
    /// The place of each waiter's latest poll.
    places: BTreeMap<RequestId, Place>,
    /// The guard of the open turns, or else of the first waiter.
    guard: Bytes,
    /// The waiter and the expiry of each open turn, oldest first.
    turns: VecDeque<(RequestId, Duration)>,
    /// A first waiter whose poll has just ended, and who holds up waiters with another guard.
    renewing: Option<RequestId>,
    /// The IDs of this line's commands that have been applied since turns were last ended.
    applied: Vec<RequestId>,
    /// Notified when the line may be able to give a turn, or may have ended.
    changed: Arc<Notify>,
}

#[derive(Debug)]
struct Waiter {
    id: RequestId,
    guard: Bytes,
    polled_at: Duration,
    turn: oneshot::Sender<Result<(), Error>>,
}

/// Orders the waiters of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// When the caller began to wait, in microseconds. This may precede the node's start.
    since_us: i128,
    arrival: u64,
}

/// A waiter's place in a line. Dropping it leaves the line.
#[derive(Debug)]
pub(crate) struct Ticket<'a> {
    lines: &'a Lines,
    name: Bytes,
    id: RequestId,
    place: Place,
    /// Completes at the waiter's turn, or if the guard fails. Closes if the waiter must poll again.
    pub(crate) turn: oneshot::Receiver<Result<(), Error>>,
}

/// What a line waits for, besides a change in the result of its guard.
#[derive(Debug)]
pub(crate) struct NextEvent {
    pub(crate) changed: Arc<Notify>,
    /// When the oldest open turn expires.
    pub(crate) expiry: Option<Duration>,
}

impl Line {
    /// Ends the turn and the poll of a waiter. Returns whether it had either.
    fn remove(&mut self, id: RequestId) -> bool {
        let turn = self.turns.iter().position(|(waiter, _)| *waiter == id);
        let had_turn = turn.and_then(|index| self.turns.remove(index)).is_some()
            || self.renewing.take_if(|waiter| *waiter == id).is_some();
        let waiter = self.places.remove(&id).and_then(|place| self.waiters.remove(&place));
        if had_turn || (waiter.is_some() && self.needs_another_guard()) {
            self.changed.notify_one();
        }
        had_turn || waiter.is_some()
    }

    /// Whether `guard` is not that of a first waiter, so that it can give no further turn.
    fn needs_another_guard(&self) -> bool {
        self.waiters.values().next().is_none_or(|first| first.guard != self.guard)
    }

    fn end_used_turns(&mut self) {
        for id in mem::take(&mut self.applied) {
            if is_waiter_id(id) {
                self.remove(id);
            } else if let Some(index) = self.turns.iter().rposition(|(id, _)| !is_waiter_id(*id)) {
                // An anonymous caller does not say whose turn this was. Ending the oldest would
                // keep the turns of dead waiters from expiring.
                self.turns.remove(index);
            }
        }
    }

    /// Returns how many turns have expired.
    fn end_expired_turns(&mut self, now: Duration) -> usize {
        let expired = self.turns.partition_point(|(_, expiry)| *expiry <= now);
        if expired > 0 {
            self.turns.drain(..expired);
            // More waiters may have died at the same time, and each would cost another turn. End
            // the older polls, so that only the living return to their places. An anonymous
            // caller does not say when it leaves, so even its recent poll may be abandoned.
            self.waiters
                .retain(|_, waiter| is_waiter_id(waiter.id) && waiter.polled_at + TURN_TIME > now);
        }
        expired
    }
}

impl Lines {
    /// Adds a waiter that has already `waited`, here or elsewhere. This replaces its earlier poll,
    /// and any turn that it has not heard of. Calls `on_new_line` if there was no such line.
    pub(crate) fn join(
        &self,
        id: RequestId,
        LineAndGuard { line: name, guard }: &LineAndGuard,
        now: Duration,
        waited: Duration,
        on_new_line: impl FnOnce() -> Result<(), Error>,
    ) -> Result<Ticket<'_>, Error> {
        let state = &mut *self.0.lock();
        if !state.by_name.contains_key(name) {
            on_new_line()?;
        }
        state.arrivals += 1;
        let since_us = now.as_micros().cast_signed() - waited.as_micros().cast_signed();
        let place = Place { since_us, arrival: state.arrivals };
        // Anonymous polls, as from `sixbells call write --turn`, have no lasting ID, and may share one.
        let id = if is_waiter_id(id) { id } else { state.arrivals.into() };

        let line = state.by_name.entry(name.clone()).or_default();
        let (sender, turn) = oneshot::channel();
        if !state.gone.contains(&id) {
            line.remove(id);
            let waiter = Waiter { id, guard: guard.clone(), polled_at: now, turn: sender };
            line.waiters.insert(place, waiter);
            line.places.insert(id, place);
        }
        // If others are waiting for the same guard, there is no turn left to give.
        if line.waiters.len() == 1 || line.needs_another_guard() {
            line.changed.notify_one();
        }
        Ok(Ticket { lines: self, name: name.clone(), id, place, turn })
    }

    /// Takes a waiter out of its line for good, and passes its turn on.
    pub(crate) fn leave(&self, id: RequestId, name: &Bytes) {
        let state = &mut *self.0.lock();
        if is_waiter_id(id) && !state.by_name.get_mut(name).is_some_and(|line| line.remove(id)) {
            state.gone.truncate(GONE_MAX - 1);
            state.gone.push_front(id);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().by_name.is_empty()
    }

    pub(crate) fn waiter_count(&self) -> usize {
        self.0.lock().by_name.values().map(|line| line.waiters.len()).sum()
    }

    /// Records that `commands` have been applied. Each has its request ID and its line.
    pub(crate) fn on_applied(&self, commands: &[(RequestId, Bytes)]) {
        for (id, name) in commands {
            if let Some(line) = self.0.lock().by_name.get_mut(name) {
                line.applied.push(*id);
                line.changed.notify_one();
            }
        }
    }

    /// Ends the turns that were used or have expired, and returns the guard to evaluate next. Its
    /// count then reflects the commands that ended them. Removes the line and returns `None` if it
    /// has neither waiters nor open turns.
    pub(crate) fn end_turns(&self, name: &Bytes, now: Duration) -> Option<Bytes> {
        let mut state = self.0.lock();
        let line = state.by_name.get_mut(name)?;
        // A turn keeps the others from overtaking until that waiter's next poll.
        line.turns.extend(line.renewing.take().map(|id| (id, now + TURN_TIME)));
        line.end_used_turns();
        let expired = line.end_expired_turns(now);

        let first_guard = line.waiters.values().next().map(|first| first.guard.clone());
        let guard = if line.turns.is_empty() { first_guard } else { Some(line.guard.clone()) };
        match &guard {
            Some(guard) => line.guard = guard.clone(),
            None => drop(state.by_name.remove(name)),
        }
        drop(state);

        if expired > 0 {
            metric::TURNS_EXPIRED.add(expired as u64);
        }
        guard
    }

    /// Gives turns to the first waiters with the guard from `end_turns`, until `count` are open.
    pub(crate) fn give_turns(
        &self,
        name: &Bytes,
        count: usize,
        now: Duration,
    ) -> Option<NextEvent> {
        let mut state = self.0.lock();
        let line = state.by_name.get_mut(name)?;
        while line.turns.len() < count.min(TURNS_MAX)
            && !line.needs_another_guard()
            && let Some((_, waiter)) = line.waiters.pop_first()
        {
            if waiter.turn.send(Ok(())).is_ok() {
                line.turns.push_back((waiter.id, now + TURN_TIME));
            }
        }

        let expiry = line.turns.front().map(|(_, expiry)| *expiry);
        if expiry.is_none() && line.needs_another_guard() {
            line.changed.notify_one();
        }
        Some(NextEvent { changed: line.changed.clone(), expiry })
    }

    /// Removes a line whose guard cannot be evaluated, and passes `error` to its waiters.
    pub(crate) fn fail(&self, name: &Bytes, error: &Error) {
        let line = self.0.lock().by_name.remove(name).unwrap_or_default();
        for waiter in line.waiters.into_values() {
            drop(waiter.turn.send(Err(error.clone())));
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        if let Some(line) = self.lines.0.lock().by_name.get_mut(&self.name)
            && line.places.get(&self.id) == Some(&self.place)
        {
            line.places.remove(&self.id);
            let was_first = line.waiters.keys().next() == Some(&self.place);
            if line.waiters.remove(&self.place).is_some() && line.needs_another_guard() {
                if was_first && !line.waiters.is_empty() && is_waiter_id(self.id) {
                    line.renewing = Some(self.id);
                }
                line.changed.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handle::waiter::waiter_id;

    const LINE: Bytes = Bytes::from_static(b"line");

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Each waiter's ID is the time that it has waited.
    fn join(lines: &Lines, waited_secs: u64) -> Ticket<'_> {
        let (id, wanted) =
            (waiter_id(waited_secs.into()), LineAndGuard { line: LINE, guard: LINE });
        lines.join(id, &wanted, secs(1), secs(waited_secs), || Ok(())).unwrap()
    }

    /// Evaluates the guard as `count` at the time `now`, and returns who has got a turn.
    fn serve(lines: &Lines, tickets: &mut [Ticket<'_>], count: usize, now: u64) -> Vec<usize> {
        lines.end_turns(&LINE, secs(now));
        lines.give_turns(&LINE, count, secs(now));
        (0..tickets.len()).filter(|index| tickets[*index].turn.try_recv().is_ok()).collect()
    }

    #[test]
    fn oldest_waiters_get_as_many_turns_as_the_guard_allows() {
        let lines = Lines::default();
        let mut tickets = [1, 9, 0, 5].map(|waited| join(&lines, waited));
        assert_eq!(serve(&lines, &mut tickets, 0, 1), [0; 0]);
        assert_eq!(serve(&lines, &mut tickets, 2, 1), [1, 3]);

        lines.on_applied(&[(waiter_id(7), LINE), (7, LINE)]);
        assert_eq!(serve(&lines, &mut tickets, 2, 1), [0; 0], "neither command had a turn");
        lines.on_applied(&[(waiter_id(5), LINE)]);
        assert_eq!(serve(&lines, &mut tickets, 2, 1), [0]);
        lines.leave(waiter_id(9), &LINE);
        assert_eq!(serve(&lines, &mut tickets, 2, 1), [2]);
    }

    #[test]
    fn poll_that_arrives_after_its_waiter_has_left_gets_no_turn() {
        let lines = Lines::default();
        lines.leave(waiter_id(9), &LINE);
        assert_eq!(serve(&lines, &mut [join(&lines, 9), join(&lines, 0)], 1, 1), [1]);
    }

    #[test]
    fn first_waiter_holds_up_other_guards_while_it_renews_its_poll() {
        let lines = Lines::default();
        let join_for = |guard: &'static [u8], waited: u64| {
            let wanted = LineAndGuard { line: LINE, guard: Bytes::from_static(guard) };
            lines.join(waiter_id(waited.into()), &wanted, secs(1), secs(waited), || Ok(())).unwrap()
        };
        let large = join_for(b"large", 9);
        let mut small = [join_for(b"small", 0)];
        assert_eq!(serve(&lines, &mut small, 0, 1), [0; 0]);

        drop(large);
        assert_eq!(serve(&lines, &mut small, 5, 1), [0; 0]);
        let mut large = [join_for(b"large", 9)];
        assert_eq!(serve(&lines, &mut large, 5, 1), [0]);
        assert_eq!(serve(&lines, &mut small, 5, 1), [0; 0], "the open turn has another guard");

        lines.on_applied(&[(waiter_id(9), LINE)]);
        assert_eq!(serve(&lines, &mut small, 5, 1), [0]);
    }

    #[test]
    fn expired_turn_ends_even_recent_anonymous_polls() {
        let lines = Lines::default();
        let wanted = LineAndGuard { line: LINE, guard: LINE };
        let join_at = |id, now| lines.join(id, &wanted, secs(now), secs(0), || Ok(())).unwrap();
        assert_eq!(serve(&lines, &mut [join_at(7, 1)], 1, 1), [0]);

        let mut tickets = [join_at(7, 2), join_at(waiter_id(1), 2)];
        assert_eq!(serve(&lines, &mut tickets, 1, 2), [1]);
    }

    #[test]
    fn line_ends_with_its_last_waiter() {
        let lines = Lines::default();
        let ticket = join(&lines, 0);
        assert!(lines.end_turns(&LINE, secs(2)).is_some());
        drop(ticket);
        assert!(lines.end_turns(&LINE, secs(2)).is_none());
        assert!(lines.is_empty());
    }
}
