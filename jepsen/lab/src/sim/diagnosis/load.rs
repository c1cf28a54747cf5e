//! Client load for the overload and retry storm cases.
//!
//! The writers follow a [`RetryPolicy`] and run until their host is killed. Their responses are not
//! checked.

use std::time::Duration;

use rand::RngExt;
use sixbells::{Client, ClientConfig, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, SimRuntime,
    cluster::{CLUSTER, observer::Subject},
    machine::instrumented::Numbered,
    world,
    world::Stream,
};

use super::DiagnosisRun;
use crate::machine::{Command, Workbench};

/// The host of the clients.
const CLIENT_HOST: Host = 950;

/// The maximum pause between two writes of a client that does not retry.
const PAUSE_MAX: Duration = Duration::from_millis(40);

/// The maximum pause for a client that retries. A low rate suffices, and keeps the run cheap.
const RETRYING_PAUSE_MAX: Duration = Duration::from_millis(1_000);

/// The maximum number of attempts per idempotency key.
const ATTEMPTS_MAX: u64 = 4;

/// A deadline that is too short for a write to complete.
const SHORT_DEADLINE: Duration = Duration::from_millis(10);

/// When a client resends a request with the same idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryPolicy {
    /// Never.
    Never,
    /// Always, even after a success.
    Always,
    /// After an error, with a deadline that is too short.
    ShortDeadline,
    /// After an error, with the default deadline.
    DefaultDeadline,
}

impl DiagnosisRun {
    /// Starts `writers` concurrent writers.
    pub(super) fn start_writers(&self, writers: u64, policy: RetryPolicy) -> Result<(), String> {
        world::boot(CLIENT_HOST);
        let transport = self.cluster.network.client(CLIENT_HOST, "callers:1", CLUSTER);
        let addrs = self.nodes.iter().map(|node| self.cluster.address_of(*node));
        let mut config = ClientConfig { cluster: CLUSTER.to_owned(), ..ClientConfig::default() };
        if policy == RetryPolicy::ShortDeadline {
            config.deadline = SHORT_DEADLINE;
            config.attempt_timeout = SHORT_DEADLINE;
        }
        let client =
            Client::<Subject<Workbench>>::with_transport::<SimRuntime>(transport, addrs, config)
                .map_err(|error| error.to_string())?;

        let (attempts, pause_max) = if policy == RetryPolicy::Never {
            (1, PAUSE_MAX)
        } else {
            (ATTEMPTS_MAX, RETRYING_PAUSE_MAX)
        };
        for _ in 0..writers {
            let client = client.clone();
            world::spawn_on(CLIENT_HOST, async move {
                loop {
                    let command = Numbered { number: 0, command: Command::Nothing };
                    let key: [u8; 16] = world::draw(Stream::Load, |rng| rng.random());
                    for _ in 0..attempts {
                        let result = client.write_once_checked(key, command.clone()).await;
                        if result.is_ok() && policy != RetryPolicy::Always {
                            break;
                        }
                    }

                    let pause = world::draw_duration(Stream::Load, Duration::ZERO..pause_max);
                    SimRuntime::sleep(pause).await;
                }
            });
        }
        Ok(())
    }

    /// Stops all writers.
    pub(super) fn stop_writers(&self) {
        world::kill(CLIENT_HOST);
        self.cluster.network.unplug(CLIENT_HOST);
    }
}
