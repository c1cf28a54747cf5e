//! Tests a state machine that stores jiff's types.

use jiff::{SignedDuration, Timestamp, civil::Date};
use serde::{Deserialize, Serialize};
use sixbells::Config;

use crate::support::Hosts;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Booking {
    made_at: Timestamp,
    day: Date,
    length: SignedDuration,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Calendar(Vec<Booking>);

#[sixbells::state_machine]
impl Calendar {
    pub fn book(&mut self, booking: Booking) {
        self.0.push(booking);
    }

    pub fn bookings(&self) -> Vec<Booking> {
        self.0.clone()
    }
}

#[tokio::test(start_paused = true)]
async fn jiff_types_survive_a_snapshot_and_the_log() {
    let first = Booking {
        made_at: "2024-02-29T12:34:56.000000007Z".parse().unwrap(),
        day: Date::MIN,
        length: SignedDuration::from_millis(-1_500),
    };
    let last = Booking { made_at: Timestamp::MAX, day: Date::MAX, length: SignedDuration::MAX };
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start::<Calendar>(1).await;
    node.handle().book(first.clone()).await.unwrap();
    node.snapshot().await.unwrap();
    node.handle().book(last.clone()).await.unwrap();
    node.shutdown().await;

    let node = hosts.start::<Calendar>(1).await;
    assert_eq!(node.handle().bookings().await.unwrap(), [first, last]);
}
