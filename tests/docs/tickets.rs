//! A replicated seat reservation service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Tickets {
    /// The customer who holds each reserved seat.
    pub seats: BTreeMap<u32, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    Reserve { seat: u32, customer: String },
    Cancel { seat: u32 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    Done,
    SeatTaken,
    TooManySeats,
}

impl Tickets {
    pub fn held_by(&self, customer: &str) -> usize {
        self.seats.values().filter(|holder| *holder == customer).count()
    }
}

impl StateMachine for Tickets {
    type Command = Command;
    type Response = Response;
    type Query = u32; // A seat number.
    type Answer = Option<String>; // The customer who holds that seat.

    fn apply(&mut self, command: Command) -> Response {
        match command {
            Command::Reserve { seat, customer } => {
                if self.seats.contains_key(&seat) {
                    return Response::SeatTaken;
                }
                if self.held_by(&customer) >= 2 {
                    return Response::TooManySeats;
                }
                self.seats.insert(seat, customer);
            }
            Command::Cancel { seat } => {
                self.seats.remove(&seat);
            }
        }
        Response::Done
    }

    fn query(&self, seat: u32) -> Option<String> {
        self.seats.get(&seat).cloned()
    }
}
