//! The simulated network of a Maelstrom test.
//!
//! [`Network`] delivers each message at most once, after a latency drawn from the configured
//! distribution. A message is dropped if its link is cut when it is due to arrive.
//!
//! Latency applies to traffic among nodes and services. Clients are treated as colocated with their
//! node. Partitions only separate nodes from each other, never from clients or services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;

use crate::message::Message;
use crate::partition::Link;
use crate::time::secs_to_nanos;

/// The distribution of message latencies around their mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LatencyDistribution {
    /// Every message has the same latency.
    Constant,
    /// Uniform between zero and twice the mean.
    Uniform,
    /// Mostly short, with a long tail.
    Exponential,
}

/// The messages in flight, the active network faults and traffic counters. Times are nanoseconds.
#[derive(Debug)]
pub(crate) struct Network {
    rng: SmallRng,
    /// The mean latency, without faults.
    mean_latency: u64,
    distribution: LatencyDistribution,
    /// Keyed by arrival time, then by sequence number to keep ties in sending order.
    in_flight: BTreeMap<(u64, u64), Message>,
    sent: u64,
    pub(crate) cut_links: BTreeSet<Link>,
    /// The latency added by an active delay fault.
    pub(crate) extra_latency: u64,
    /// The number of messages sent among nodes and services.
    pub(crate) server_messages: u64,
    /// The number of node-to-node messages that came due, which a partition could have dropped.
    pub(crate) peer_messages: u64,
    /// The number of messages that partitions dropped.
    pub(crate) dropped: u64,
    /// The number of messages that a delay fault held back.
    pub(crate) delayed: u64,
}

impl Network {
    pub(crate) fn new(rng: SmallRng, mean_latency: u64, distribution: LatencyDistribution) -> Self {
        Self {
            rng,
            mean_latency,
            distribution,
            in_flight: BTreeMap::new(),
            sent: 0,
            cut_links: BTreeSet::new(),
            extra_latency: 0,
            server_messages: 0,
            peer_messages: 0,
            dropped: 0,
            delayed: 0,
        }
    }

    /// Queues a message and returns its arrival time.
    pub(crate) fn send(&mut self, now: u64, message: Message) -> u64 {
        let is_client = |name: &str| name.starts_with('c');
        let delay = if is_client(&message.src) || is_client(&message.dest) {
            0
        } else {
            self.server_messages += 1;
            self.delayed += u64::from(self.extra_latency > 0);
            self.sample_latency() + self.extra_latency
        };
        self.sent += 1;
        let arrival = now.saturating_add(delay);
        self.in_flight.insert((arrival, self.sent), message);
        arrival
    }

    /// Removes the next message due by `now`, dropping any on cut links. `link_of` returns a
    /// message's link, or `None` unless both ends are nodes.
    pub(crate) fn pop_due(
        &mut self,
        now: u64,
        link_of: impl Fn(&Message) -> Option<Link>,
    ) -> Option<Message> {
        loop {
            let entry = self.in_flight.first_entry().filter(|entry| entry.key().0 <= now)?;
            let message = entry.remove();
            let link = link_of(&message);
            self.peer_messages += u64::from(link.is_some());
            if link.is_some_and(|link| self.cut_links.contains(&link)) {
                self.dropped += 1;
                continue;
            }
            return Some(message);
        }
    }

    /// Drops all in-flight messages addressed to `node`.
    pub(crate) fn drop_messages_to(&mut self, node: &str) {
        self.in_flight.retain(|_, message| message.dest != node);
    }

    /// Returns the arrival time of the next message.
    pub(crate) fn next_arrival(&self) -> Option<u64> {
        self.in_flight.first_key_value().map(|((at, _), _)| *at)
    }

    fn sample_latency(&mut self) -> u64 {
        let factor = match self.distribution {
            _ if self.mean_latency == 0 => return 0,
            LatencyDistribution::Constant => return self.mean_latency,
            LatencyDistribution::Uniform => self.rng.random_range(0.0..2.0),
            LatencyDistribution::Exponential => -f64::ln(1.0 - self.rng.random_range(0.0..1.0)),
        };
        secs_to_nanos(Duration::from_nanos(self.mean_latency).as_secs_f64() * factor)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use serde_json::json;

    use super::*;
    use crate::message::body;

    fn message(src: &str, dest: &str) -> Message {
        Message::new(src, dest, body(json!({ "type": "hello" })))
    }

    #[test]
    fn messages_are_delayed_and_dropped_on_cut_links() {
        let rng = SmallRng::seed_from_u64(1);
        let mut network = Network::new(rng, 100, LatencyDistribution::Constant);
        assert_eq!(network.send(5, message("n1", "n2")), 105);
        assert_eq!(network.send(5, message("c1", "n2")), 5, "client messages have no latency");
        let link = Link { from: 1, to: 2 };
        let link_of = |message: &Message| (message.src == "n1").then_some(link);
        assert_eq!(network.pop_due(104, link_of).map(|message| message.src), Some("c1".to_owned()));
        assert_eq!((network.pop_due(104, link_of), network.next_arrival()), (None, Some(105)));
        network.cut_links.insert(link);
        assert_eq!((network.pop_due(105, link_of), network.dropped), (None, 1));
    }

    #[test]
    fn latency_distributions_have_the_configured_mean() {
        for distribution in [LatencyDistribution::Uniform, LatencyDistribution::Exponential] {
            let mut network = Network::new(SmallRng::seed_from_u64(2), 1_000_000, distribution);
            let total: u64 = (0..10_000).map(|_| network.sample_latency()).sum();
            assert!((9_600_000_000..10_400_000_000).contains(&total), "{distribution:?}: {total}");
        }
    }
}
