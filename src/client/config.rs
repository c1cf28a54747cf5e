//! Every limit and timeout of a client, in one place.
//!
//! Owns [`ClientConfig`], and [`ClientConfig::check`], which compares the settings with each other.
//!
//! Invariant: a client never runs with a configuration that `check` refuses.
//!
//! Does not: need to equal the nodes' `Config`. Both have `command_bytes_max`, and the smaller one counts.

use std::time::Duration;

use crate::base::{
    config::{DURATION_MAX, PAYLOAD_BYTES_MAX},
    error::StartError,
    mode::Mode,
};

/// Limits and timeouts of a [`Client`](crate::Client). The [`Default`] suits a service in the same region as its
/// cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientConfig {
    /// The cluster's name. The client does not talk to nodes of another cluster. Default `sixbells`.
    pub cluster: String,

    /// The mode of the cluster's nodes. Nodes in the other mode refuse this client. Default [`Mode::Strong`].
    ///
    /// What reads and writes promise depends on it: see [`Client`](crate::Client).
    pub mode: Mode,

    /// The longest time for a request, including all attempts and pauses. Default 5 s. A watch waits for as long as a node says that
    /// nothing has changed, and fails once no node has answered for three times this long.
    ///
    /// Too small: requests fail that would have survived a failover, which takes about twice the nodes'
    /// `election_timeout.end`. Too large: callers pile up, up to `in_flight_max`.
    pub deadline: Duration,

    /// The longest time for one attempt. The node is told how much time it has. An attempt is shorter if the deadline
    /// is nearer. Default 1 s, at most `deadline`. A watch gives each node the whole `deadline`. So does a query, and a write in strong
    /// mode, as long as the node says within half of this time that it still leads, or for a local query that it lives. The node is
    /// slow then, and the same request again would make it slower. The client also waits for that word while other replies arrive from
    /// the node. In eventual mode, writes and the queries of a session get this time alone.
    ///
    /// Too small: a slow answer comes too late, and another node is asked in vain. A command that takes longer than this to reach
    /// the node is sent again and again, and ends as `Unknown`. Too large: one node that hangs uses up the whole deadline.
    pub attempt_timeout: Duration,

    /// Requests under way at once, from all clones together. Beyond it, a request is `Overloaded`. Default 1,024.
    pub in_flight_max: usize,

    /// The limit for the first pause before a retry. The pause is a random time up to the limit, and the limit
    /// doubles with each retry. Default 25 ms.
    ///
    /// Use about a round trip plus a sync. Too small: the client retries in vain during an election.
    pub backoff_base: Duration,

    /// The largest limit for a pause. Default 250 ms. At least `backoff_base`.
    ///
    /// Keep it shorter than an election, so that callers do not sleep on when there is a new leader. Too large: the
    /// client notices late that the cluster has recovered. A request ends at once if its next pause would outlast its
    /// deadline.
    pub backoff_cap: Duration,

    /// Retries that each request adds to the client's budget. Default 0.2, between 0 and 1.
    ///
    /// Any request may use them, within 10 s. So an outage adds at most a fifth to the load, apart from
    /// `retries_per_second`.
    pub retry_ratio: f64,

    /// Retries that each second adds to the budget, so that a client with few requests can retry at all. They last
    /// for 10 s. Default 10, at most 10,000.
    ///
    /// Asking the leader that a node has named is not a retry.
    pub retries_per_second: u32,

    /// The largest encoded command or query. A larger one is `TooLarge`. Default 1 MiB, at most 16 MiB.
    ///
    /// At most the nodes' `Config::command_bytes_max`. A node closes the connection if a request is much larger than
    /// its own limit.
    pub command_bytes_max: usize,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            cluster: "sixbells".into(),
            mode: Mode::Strong,
            deadline: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(1),
            in_flight_max: 1_024,
            backoff_base: Duration::from_millis(25),
            backoff_cap: Duration::from_millis(250),
            retry_ratio: 0.2,
            retries_per_second: 10,
            command_bytes_max: 1 << 20,
        }
    }
}

impl ClientConfig {
    /// Makes these the settings for one of several [groups](crate::Groups), counted from 0. It adds both numbers to
    /// [`cluster`](Self::cluster), as in `bank-3-of-8`. So set that name first, and call this once.
    #[must_use]
    pub fn group(mut self, index: u32, count: u32) -> Self {
        self.cluster += &crate::base::group_name::suffix(index, count);
        self
    }

    /// Refuses settings that contradict each other, and names them.
    pub(crate) fn check(&self) -> Result<(), StartError> {
        let rules = [
            (!self.attempt_timeout.is_zero(), "attempt_timeout must be longer than zero"),
            (
                self.attempt_timeout <= self.deadline,
                "attempt_timeout must not be longer than deadline",
            ),
            (self.in_flight_max > 0, "in_flight_max must be at least 1"),
            (!self.backoff_base.is_zero(), "backoff_base must be longer than zero"),
            (
                self.backoff_base <= self.backoff_cap,
                "backoff_base must not be longer than backoff_cap",
            ),
            (self.deadline <= DURATION_MAX, "deadline must not be longer than a day"),
            ((0.0..=1.0).contains(&self.retry_ratio), "retry_ratio must be between 0 and 1"),
            (self.retries_per_second <= 10_000, "retries_per_second must be at most 10,000"),
            (
                (1..=PAYLOAD_BYTES_MAX).contains(&self.command_bytes_max),
                "command_bytes_max must be between 1 byte and 16 MiB",
            ),
        ];
        match rules.into_iter().find(|(holds, _)| !holds) {
            Some((_, broken)) => Err(StartError::Config(format!("client: {broken}"))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_holds_and_contradictions_are_named() {
        ClientConfig::default().check().unwrap();
        let hasty = ClientConfig { deadline: Duration::from_millis(10), ..ClientConfig::default() };
        let error = hasty.check().unwrap_err().to_string();
        assert!(error.contains("attempt_timeout") && error.contains("deadline"), "{error}");
        let stormy = ClientConfig { retry_ratio: f64::NAN, ..ClientConfig::default() };
        assert!(stormy.check().unwrap_err().to_string().contains("retry_ratio"));
    }
}
