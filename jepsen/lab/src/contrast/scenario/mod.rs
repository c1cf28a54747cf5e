//! The default contrast: one scripted partition, run once in each mode.
//!
//! Three nodes hold a bank account. One node and its clients are cut off, a customer on each side
//! withdraws most of the balance, and the network heals.
//!
//! - [`clients`] runs the script on a [`testbed`], simulated or real, and returns a [`recording`].
//! - [`experiments`] measures writes with one node down, and over slow links.
//! - [`history`] converts requests for the checker, and [`guarantees`] measures each read method.
//! - [`analysis`] derives the figures and the verdict.
//! - [`text`], [`page`] and [`chart`] present the results, and [`files`] stores them.
//!
//! Both modes run the same client code with the same settings. Every reported result is derived
//! from the recording.

mod analysis;
mod chart;
mod clients;
mod experiments;
pub(crate) mod files;
mod guarantees;
mod history;
mod page;
mod pinned;
mod recording;
pub(crate) mod testbed;
#[cfg(test)]
mod tests;
pub(crate) mod text;

use std::{ops::Range, time::Duration};

/// The seed of the simulation.
pub(crate) const SEED: u64 = 1;
const NODES: [u64; 3] = [1, 2, 3];

// The script. Time starts when set-up has finished.
const FAULT: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(15);
const END: Duration = Duration::from_secs(20);

const OPENING_BALANCE: u32 = 100;

/// The customer on the minority side. He goes first, so eventual mode revokes the withdrawal on the
/// majority side, which would look safe otherwise.
const BOB: Customer = Customer { name: "Bob", wallet: 5, amount: 60, at: Duration::from_secs(8) };
/// The customer on the majority side. Her amount differs from Bob's, so that a balance shows whose
/// withdrawal it includes.
const ALICE: Customer =
    Customer { name: "Alice", wallet: 4, amount: 80, at: Duration::from_secs(11) };

/// The time between two balance reads at one node, and between two steady writes.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// The clients' deadline. It must be much shorter than the partition, or requests would wait for
/// the network to heal and the outage would only show as latency.
const DEADLINE: Duration = Duration::from_secs(1);
/// The age passed to `read_within`, and the bound that every read method is checked against.
const STALENESS_BOUND: Duration = Duration::from_secs(3);

/// Someone who withdraws from the account once.
#[derive(Clone, Copy, Debug)]
struct Customer {
    name: &'static str,
    /// The account that receives the money, and the customer's client ID in the history.
    wallet: u64,
    amount: u32,
    at: Duration,
}

/// Formats a point in the script.
fn seconds(time: Duration) -> String {
    format!("{:.3} s", time.as_secs_f64())
}
