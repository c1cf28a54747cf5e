//! Clients that are too many, or too impatient.
//!
//! In: how many write at the same time, and their [`Habit`]. They write until they are sent away.
//!
//! Does not: judge their answers.

use std::time::Duration;

use rand::RngExt;
use sixbells::{Client, ClientConfig, runtime::AsyncRuntime};

use super::Case;
use crate::{
    machine::{Command, Workbench},
    sim::{
        Host, SimRuntime,
        cluster::CLUSTER,
        witness::Subject,
        world::{self, Stream},
    },
    subject::Numbered,
};

/// The host of the clients.
const CALLERS: Host = 950;

/// How long each of them rests between two writes, at most.
const REST: Duration = Duration::from_millis(40);

/// How long one rests that repeats its keys, at most. A few of them are enough, and a run stays short.
const LONG_REST: Duration = Duration::from_millis(1_000);

/// How often a client sends one key, at most.
const TIMES: u64 = 4;

/// How long an impatient client waits for an answer.
const HASTE: Duration = Duration::from_millis(10);

/// When a client sends a key again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Habit {
    /// Never.
    Once,
    /// Always, after it has the answer.
    Repeats,
    /// While it has no answer. Its deadline is too short.
    Impatient,
    /// While it has no answer. Its deadline is the default.
    Patient,
}

impl Case {
    /// Lets so many of them write.
    pub(super) fn call(&self, writers: u64, habit: Habit) -> Result<(), String> {
        world::boot(CALLERS);
        let transport = self.cluster.network.client(CALLERS, "callers:1", CLUSTER);
        let addrs = self.nodes.iter().map(|node| self.cluster.address_of(*node));
        let mut config = ClientConfig { cluster: CLUSTER.to_owned(), ..ClientConfig::default() };
        if habit == Habit::Impatient {
            (config.deadline, config.attempt_timeout) = (HASTE, HASTE);
        }
        let (times, rest) = if habit == Habit::Once { (1, REST) } else { (TIMES, LONG_REST) };
        let client =
            Client::<Subject<Workbench>>::with_transport::<SimRuntime>(transport, addrs, config);
        let client = client.map_err(|error| error.to_string())?;
        for _ in 0..writers {
            let client = client.clone();
            world::spawn_on(CALLERS, async move {
                loop {
                    let command = Numbered { number: 0, command: Command::Nothing };
                    let key: [u8; 16] = world::draw(Stream::Load, |rng| rng.random());
                    for _ in 0..times {
                        let answer = client.write_once(key, command.clone()).await;
                        if answer.is_ok() && habit != Habit::Repeats {
                            break;
                        }
                    }
                    SimRuntime::sleep(world::draw_duration(Stream::Load, Duration::ZERO..rest))
                        .await;
                }
            });
        }
        Ok(())
    }

    /// Sends them away.
    pub(super) fn hang_up(&self) {
        world::kill(CALLERS);
        self.cluster.network.unplug(CALLERS);
    }
}
