//! Decides whether each message is delivered, delayed or duplicated.
//!
//! [`Links`] is the baseline network behaviour from the test plan. [`LinkConditions`] adds the
//! links that are currently cut, slow or rejecting calls. All randomness comes from
//! [`Stream::Network`].
//!
//! A fault is counted only when it affects a message, because an unused cut link or an undelivered
//! duplicate tests nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    time::Duration,
};

use rand::RngExt;
use serde::{Deserialize, Serialize};
use sixbells::ErrorCode;

use crate::sim::{Host, world, world::Stream};

/// A directed link: the traffic that one host initiates towards another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub from: Host,
    pub to: Host,
}

/// The delay of a late duplicate. It can span several elections.
const LATE_DUPLICATE_DELAY: Range<Duration> = Duration::from_millis(10)..Duration::from_secs(10);

/// The baseline latency, loss and duplication of all links.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Links {
    /// The range of one-way latencies. Each message draws its own, so messages can be reordered.
    pub delay: Range<Duration>,
    /// The probability that a request or a reply is lost.
    pub loss: f64,
    /// The probability that a request is delivered twice.
    pub duplicate: f64,
    /// Whether half of the duplicates are delayed by up to 10 s, even on ordered lanes.
    pub late: bool,
}

impl Default for Links {
    /// Returns the settings of a healthy LAN.
    fn default() -> Self {
        let delay = Duration::from_micros(100)..Duration::from_millis(2);
        Self { delay, loss: 0.0, duplicate: 0.0, late: false }
    }
}

/// A network fault that affected a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MessageFault {
    /// Dropped at random.
    Lost,
    /// Delivered a second time.
    Duplicated,
    /// Delivered a second time after a long delay. Also counted as [`MessageFault::Duplicated`].
    Late,
    /// Lost on a link that is cut in this direction only.
    CutOneWay,
    /// Lost on a link that is cut in both directions.
    CutBothWays,
    /// Sent over a link with increased latency.
    Slow,
    /// Rejected, because no node listens at the address or the handshake failed.
    Refused,
    /// The connection was reset before the reply arrived.
    Reset,
    /// A reply was buffered because its recipient was paused.
    Unread,
}

impl MessageFault {
    /// Returns the fault's name, which is also its coverage label.
    pub fn name(self) -> &'static str {
        match self {
            MessageFault::Lost => "network: lost",
            MessageFault::Duplicated => "network: duplicated",
            MessageFault::Late => "network: late duplicate",
            MessageFault::CutOneWay => "network: cut one way",
            MessageFault::CutBothWays => "network: cut both ways",
            MessageFault::Slow => "network: slow",
            MessageFault::Refused => "network: refused",
            MessageFault::Reset => "network: reset",
            MessageFault::Unread => "network: queued for a paused host",
        }
    }
}

impl fmt::Display for MessageFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// How long after the original a duplicate arrives.
pub(super) enum DuplicateDelay {
    /// Within the link's normal latency.
    Soon(Duration),
    /// Up to several seconds later.
    Late(Duration),
}

/// The current state of all links.
#[derive(Debug, Default)]
pub(super) struct LinkConditions {
    pub(super) links: Links,
    pub(super) cut: BTreeSet<Link>,
    /// The links on which calls are rejected, with the error code that the caller receives.
    pub(super) refused: BTreeMap<Link, ErrorCode>,
    /// The links on which calls are dropped, while replies to the other side's calls pass.
    pub(super) filtered: BTreeSet<Link>,
    pub(super) slow: BTreeMap<Link, Range<Duration>>,
    /// The latency that each distant host adds to its links. This is no fault, so it never heals.
    pub(super) distances: BTreeMap<Host, Duration>,
    pub(super) counts: BTreeMap<MessageFault, u64>,
}

impl LinkConditions {
    pub(super) fn record_fault(&mut self, fault: MessageFault) {
        *self.counts.entry(fault).or_default() += 1;
        world::reach(fault.name());
    }

    /// Draws the latency of a message sent on `link`, or returns `None` if the message is dropped.
    pub(super) fn transmit(&mut self, link: Link) -> Option<Duration> {
        if self.drop_if_cut(link) {
            return None;
        }
        if chance(self.links.loss) {
            self.record_fault(MessageFault::Lost);
            return None;
        }
        Some(self.delay(link))
    }

    /// Returns true, and counts a dropped message, if `link` is cut.
    pub(super) fn drop_if_cut(&mut self, link: Link) -> bool {
        let cut = self.cut.contains(&link);
        if cut {
            let both = self.cut.contains(&reverse(link));
            self.record_fault(if both {
                MessageFault::CutBothWays
            } else {
                MessageFault::CutOneWay
            });
        }
        cut
    }

    /// Decides whether to duplicate a delivered request. On an ordered lane, a duplicate that is
    /// not late follows immediately, so that no later request overtakes it.
    pub(super) fn maybe_duplicate(&mut self, link: Link, in_order: bool) -> Option<DuplicateDelay> {
        if !chance(self.links.duplicate) {
            return None;
        }
        Some(match (self.links.late && chance(0.5), in_order) {
            (true, _) => {
                DuplicateDelay::Late(world::draw_duration(Stream::Network, LATE_DUPLICATE_DELAY))
            }
            (false, true) => DuplicateDelay::Soon(Duration::ZERO),
            (false, false) => DuplicateDelay::Soon(self.delay(link)),
        })
    }

    fn delay(&mut self, link: Link) -> Duration {
        let slow = self.slow.get(&link).cloned();
        if slow.is_some() {
            self.record_fault(MessageFault::Slow);
        }
        let range = slow.unwrap_or_else(|| self.links.delay.clone());
        let distances = [link.from, link.to].into_iter().filter_map(|it| self.distances.get(&it));
        world::draw_duration(Stream::Network, range) + distances.sum::<Duration>()
    }
}

/// Returns the link in the opposite direction.
pub(super) fn reverse(Link { from, to }: Link) -> Link {
    Link { from: to, to: from }
}

/// Returns true with the given probability. Always consumes one random number, so that changing a
/// probability does not shift later draws.
pub(super) fn chance(probability: f64) -> bool {
    world::draw(Stream::Network, |rng| rng.random::<f64>()) < probability
}
