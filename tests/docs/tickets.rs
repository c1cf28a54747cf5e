//! A replicated seat reservation service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Tickets {
    /// The customer who holds each reserved seat.
    pub seats: BTreeMap<u32, String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReserveError {
    SeatTaken,
    TooManySeats,
}

#[sixbells::state_machine]
impl Tickets {
    pub fn reserve(&mut self, seat: u32, customer: &str) -> Result<(), ReserveError> {
        if self.seats.contains_key(&seat) {
            return Err(ReserveError::SeatTaken);
        }
        if self.held_by(customer) >= 2 {
            return Err(ReserveError::TooManySeats);
        }
        self.seats.insert(seat, customer.to_owned());
        Ok(())
    }

    pub fn cancel(&mut self, seat: u32) {
        self.seats.remove(&seat);
    }

    pub fn holder(&self, seat: u32) -> Option<String> {
        self.seats.get(&seat).cloned()
    }

    pub fn held_by(&self, customer: &str) -> usize {
        self.seats.values().filter(|holder| *holder == customer).count()
    }
}
