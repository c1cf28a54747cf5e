//! The waiting submissions, and the [`Order`] in which they leave the queue.
//!
//! Internal proposals and the writes of leader tasks have a *priority* lane. They never overtake
//! each other, because a task's fenced writes must precede the start entry of the next task.

use std::collections::VecDeque;

use super::{
    Submission,
    window::{Order, Work},
};

/// Where in the lanes a submission is.
#[derive(Clone, Copy)]
pub(super) enum Slot {
    Priority,
    Oldest,
    Newest,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    priority: VecDeque<Submission>,
    ordinary: VecDeque<Submission>,
    /// The work in both lanes.
    pub(super) work: Work,
    priority_work: Work,
    pub(super) order: Order,
    /// How many batches the priority lane may start ahead of older writes. An oversized ordinary
    /// batch counts as several, or imports would leave the lane next to no time.
    pub(super) priority_credit: usize,
    /// The [number](Submission::number) up to which a first-come queue would have served, if it
    /// also served the writes that were cancelled since [`reset_turn`](Self::reset_turn).
    pub(super) turn: u64,
}

impl Lanes {
    pub(super) fn push(&mut self, submission: Submission) {
        self.work += submission.work;
        if submission.has_priority() {
            self.priority_work += submission.work;
            self.priority.push_back(submission);
        } else {
            self.ordinary.push_back(submission);
        }
    }

    /// Returns the submission to propose next.
    pub(super) fn peek(&self) -> Option<(Slot, &Submission)> {
        let Some(oldest) = self.ordinary.front() else {
            return Some((Slot::Priority, self.priority.front()?));
        };
        if let Some(priority) = self.priority.front() {
            let came_first = priority.number < oldest.number && self.order != Order::Shedding;
            let may_overtake = self.priority_credit > 0 && self.order != Order::Arrival;
            if came_first || may_overtake {
                return Some((Slot::Priority, priority));
            }
        }

        if matches!(self.order, Order::NewestFirst | Order::ReplaceCancelled) {
            let newest = self.ordinary.back()?;
            let is_vacant = self.turn + newest.work.turns() + oldest.work.turns() <= oldest.number;
            if is_vacant || self.order == Order::NewestFirst {
                return Some((Slot::Newest, newest));
            }
        }
        Some((Slot::Oldest, oldest))
    }

    pub(super) fn pop(&mut self, slot: Slot) -> Option<Submission> {
        let popped = match slot {
            Slot::Priority => self.priority.pop_front().inspect(|it| self.priority_work -= it.work),
            Slot::Oldest => self.ordinary.pop_front(),
            Slot::Newest => self.ordinary.pop_back(),
        }?;
        self.work -= popped.work;
        Some(popped)
    }

    /// Removes all submissions, those of each lane in order.
    pub(super) fn take_all(&mut self) -> Vec<Submission> {
        self.work = Work::default();
        self.priority_work = Work::default();
        self.priority.drain(..).chain(self.ordinary.drain(..)).collect()
    }

    /// Makes it the turn of the oldest write.
    pub(super) fn reset_turn(&mut self) {
        if let Some(oldest) = self.ordinary.front() {
            self.turn = oldest.number - oldest.work.turns();
        }
    }

    pub(super) fn ordinary_work(&self) -> Work {
        let mut work = self.work;
        work -= self.priority_work;
        work
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        [&self.priority, &self.ordinary]
            .iter()
            .any(|lane| lane.binary_search_by_key(&number, |waiting| waiting.number).is_ok())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Submission> {
        self.priority.iter().chain(&self.ordinary)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.priority.is_empty() && self.ordinary.is_empty()
    }
}
