//! [`ClientConfig`]: the client's limits, timeouts and retry settings.
//!
//! [`ClientConfig::check`] validates the settings before a client is created. They are independent
//! of the nodes' `Config`. Both have a `command_bytes_max`, and the smaller value applies.

use std::time::Duration;

use crate::{
    config::{DURATION_MAX, PAYLOAD_BYTES_MAX, mode::Mode},
    error::StartError,
};

/// Limits, timeouts and retry settings for a [`Client`](crate::Client).
///
/// The defaults suit a client in the same region as its cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientConfig {
    /// The cluster name. The client connects only to nodes with this name. Default: `sixbells`.
    pub cluster: String,

    /// The consistency mode, which must match the cluster's. Default: [`Mode::Strong`].
    ///
    /// See [`Client`](crate::Client) for how the mode affects reads and writes.
    pub mode: Mode,

    /// The total time limit for a request, including retries and backoff. Default: 5 s.
    ///
    /// Keep it longer than a failover, which takes up to about twice the nodes'
    /// `election_timeout.end`. A very long deadline lets requests accumulate during an outage, up
    /// to `in_flight_max`.
    ///
    /// A watch waits indefinitely while a node confirms that nothing has changed. It fails if no
    /// node responds for three times this duration.
    pub deadline: Duration,

    /// The time limit for a single attempt, capped by the remaining deadline and propagated to the
    /// node. Must not exceed `deadline`. Default: 1 s.
    ///
    /// If it is too short, slow requests are retried needlessly, and a command that takes longer
    /// than this to reach the node is resent until it fails with `Unknown`. If it is too long, one
    /// unresponsive node can consume the whole deadline.
    ///
    /// Retrying on a slow but healthy node would only add load, so some attempts can run until the
    /// `deadline`:
    ///
    /// - A watch can while its node responds to probes within this timeout, and has a quorum.
    /// - A query, or a write in strong mode, can while the node confirms within half this timeout
    ///   that it is still the leader (or, for a local query, alive). The client waits longer for
    ///   that confirmation while other responses are arriving from the node.
    ///
    /// In eventual mode, writes and causal-session reads are never extended.
    pub attempt_timeout: Duration,

    /// The maximum number of in-flight requests across all clones of the client. Further requests
    /// fail with `Overloaded`. Default: 1,024.
    pub in_flight_max: usize,

    /// The initial bound for exponential backoff. Each delay is random up to the bound, which
    /// doubles with every retry. Default: 25 ms.
    ///
    /// Use about one round trip plus one fsync. A lower value wastes retries during an election.
    pub backoff_base: Duration,

    /// The maximum backoff delay. Must be at least `backoff_base`. Default: 250 ms.
    ///
    /// Keep it shorter than an election, so that the client finds a new leader promptly. A request
    /// fails immediately if its next delay would exceed its deadline.
    pub backoff_cap: Duration,

    /// The number of retries, between 0 and 1, that each request adds to the client's retry budget.
    /// Default: 0.2.
    ///
    /// All requests share the budget, and unused retries expire after 10 s. With the default,
    /// retries add at most 20% to the load during an outage, plus `retries_per_second`. If the
    /// budget runs out during an election, requests wait, and are retried once on the new leader.
    pub retry_ratio: f64,

    /// The number of retries added to the budget each second, so that a mostly idle client can
    /// still retry. Default: 10. Maximum: 10,000.
    ///
    /// Unused retries expire after 10 s. Following a redirect to the leader does not count as a
    /// retry.
    pub retries_per_second: u32,

    /// The maximum size of an encoded command or query. Larger requests fail with `TooLarge`.
    /// Default: 1 MiB. Maximum: 16 MiB.
    ///
    /// Do not exceed the nodes' `Config::command_bytes_max`. A node closes the connection if a
    /// request is far above its own limit.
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
    /// Configures the client for [shard](crate::Groups) `index` (zero-based) of `count`.
    ///
    /// This appends a suffix to [`cluster`](Self::cluster), as in `bank-3-of-8`, so set the name
    /// first and call this only once.
    #[must_use]
    pub fn group(mut self, index: u32, count: u32) -> Self {
        self.cluster += &crate::config::shard_name::suffix(index, count);
        self
    }

    /// Returns an error that names the first invalid or contradictory setting.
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
        match rules.into_iter().find(|(is_satisfied, _)| !is_satisfied) {
            Some((_, message)) => Err(StartError::Config(format!("client: {message}"))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_accepts_default_and_names_invalid_settings() {
        ClientConfig::default().check().unwrap();
        let short_deadline =
            ClientConfig { deadline: Duration::from_millis(10), ..ClientConfig::default() };
        let error = short_deadline.check().unwrap_err().to_string();
        assert!(error.contains("attempt_timeout") && error.contains("deadline"), "{error}");
        let invalid_ratio = ClientConfig { retry_ratio: f64::NAN, ..ClientConfig::default() };
        assert!(invalid_ratio.check().unwrap_err().to_string().contains("retry_ratio"));
    }
}
