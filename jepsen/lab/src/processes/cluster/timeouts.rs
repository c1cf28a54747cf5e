//! Timeout overrides for the nodes of a test cluster.
//!
//! The harness forwards these command-line options to each node, which applies them to its
//! [`Config`].

use std::time::Duration;

use clap::Args;
use sixbells::Config;

/// Timeout overrides, in milliseconds. Unset values come from [`Config::default`].
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Timeouts {
    /// Leader heartbeat interval, in ms.
    #[arg(long, value_name = "MS")]
    pub heartbeat: Option<u64>,
    /// How long a follower waits for a heartbeat before it starts an election, in ms. Up to 60% of
    /// random jitter is added.
    #[arg(long, value_name = "MS")]
    pub election_timeout: Option<u64>,
    /// Request timeout, in ms.
    #[arg(long, value_name = "MS")]
    pub request_timeout: Option<u64>,
}

impl Timeouts {
    /// Returns `config` with these timeouts.
    pub(crate) fn set_in(self, config: Config) -> Config {
        let election = self.election_timeout.map(|start| {
            Duration::from_millis(start)..Duration::from_millis(start.saturating_mul(8) / 5)
        });
        Config {
            heartbeat: self.heartbeat.map_or(config.heartbeat, Duration::from_millis),
            election_timeout: election.unwrap_or(config.election_timeout),
            request_timeout: self
                .request_timeout
                .map_or(config.request_timeout, Duration::from_millis),
            ..config
        }
    }

    /// Formats the timeouts as command-line options.
    pub(crate) fn options(self) -> Vec<String> {
        let all = [
            ("heartbeat", self.heartbeat),
            ("election-timeout", self.election_timeout),
            ("request-timeout", self.request_timeout),
        ];
        all.iter().filter_map(|(name, ms)| Some(format!("--{name}={}", (*ms)?))).collect()
    }
}
