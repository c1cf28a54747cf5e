//! Keeps requests in order across reconnections, on the lanes (traffic classes) that carry log
//! entries and snapshots.
//!
//! A peer may reconnect while a request from its old connection is still buffered or being served.
//! Serving both connections could process an old batch of entries after a newer one.
//!
//! Each node and lane therefore has one *turn*, which a request holds until the service ends
//! it. Only the newest connection can acquire it. Clients have no node ID and are not sequenced
//! across connections.
//!
//! A caller states its own node ID in the handshake, and without TLS it can state any ID. State is
//! therefore kept only for live connections and requests, so that a caller that connects under many
//! IDs cannot leak memory.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{runtime::sync::Mutex, transport::Lane};

/// The ordering state for each sender's node ID and lane.
#[derive(Debug, Default)]
pub(super) struct LaneSequencer(Mutex<BTreeMap<(u64, Lane), LaneState>>);

#[derive(Debug)]
struct LaneState {
    /// A single permit, kept alive by the request that holds it even after its connection closes.
    turn: Weak<Semaphore>,
    /// The generation of the newest connection. Each new connection increments it.
    latest_generation: Arc<AtomicU64>,
}

/// A connection's handle for acquiring turns.
#[derive(Debug)]
pub(super) struct LaneTicket {
    turn: Arc<Semaphore>,
    latest_generation: Arc<AtomicU64>,
    generation: u64,
}

impl LaneSequencer {
    /// Registers a connection, superseding older ones from the same node on the same lane.
    pub(super) fn register(&self, from: Option<u64>, lane: Lane) -> LaneTicket {
        let Some(from) = from else { return LaneTicket::new() };
        let mut lanes = self.0.lock();
        lanes.retain(|_, state| state.turn.strong_count() > 0);
        let known = lanes.get(&(from, lane)).and_then(LaneState::next_ticket);
        known.unwrap_or_else(|| {
            let ticket = LaneTicket::new();
            let turn = Arc::downgrade(&ticket.turn);
            lanes.insert(
                (from, lane),
                LaneState { turn, latest_generation: Arc::clone(&ticket.latest_generation) },
            );
            ticket
        })
    }
}

impl LaneState {
    /// Supersedes the current connection. Returns `None` if nothing uses the lane any more.
    fn next_ticket(&self) -> Option<LaneTicket> {
        let turn = self.turn.upgrade()?;
        let generation = self.latest_generation.fetch_add(1, SeqCst) + 1;
        Some(LaneTicket {
            turn,
            latest_generation: Arc::clone(&self.latest_generation),
            generation,
        })
    }
}

impl LaneTicket {
    fn new() -> Self {
        Self { turn: Arc::new(Semaphore::new(1)), latest_generation: Arc::default(), generation: 0 }
    }

    /// Waits for a turn. Returns `None` if a newer connection has superseded this one.
    pub(super) async fn acquire_turn(&self) -> Option<OwnedSemaphorePermit> {
        let turn = Arc::clone(&self.turn).acquire_owned().await.ok()?;
        (self.latest_generation.load(SeqCst) == self.generation).then_some(turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn new_connection_waits_for_and_supersedes_old() {
        let sequencer = LaneSequencer::default();
        let old = sequencer.register(Some(1), Lane::Log);
        let serving = old.acquire_turn().await.unwrap();
        drop(old);
        let new = sequencer.register(Some(1), Lane::Log);
        assert_eq!(new.turn.available_permits(), 0, "the old request is still being served");
        drop(serving);
        drop(new.acquire_turn().await.unwrap());
        let newest = sequencer.register(Some(1), Lane::Log);
        assert!(new.acquire_turn().await.is_none(), "replaced");
        assert!(newest.acquire_turn().await.is_some());
    }

    #[tokio::test]
    async fn other_nodes_lanes_and_clients_do_not_wait() {
        let sequencer = LaneSequencer::default();
        let tickets = [(Some(1), Lane::Log), (Some(2), Lane::Log), (Some(1), Lane::Snapshot)]
            .map(|(from, lane)| sequencer.register(from, lane));
        let clients = [(); 2].map(|()| sequencer.register(None, Lane::Log));
        let mut held = Vec::new();
        for ticket in tickets.iter().chain(&clients) {
            held.push(ticket.acquire_turn().await.unwrap());
        }
        assert_eq!(held.len(), 5);
    }

    #[test]
    fn claimed_ids_are_forgotten() {
        let sequencer = LaneSequencer::default();
        for node in 0..100 {
            drop(sequencer.register(Some(node), Lane::Log));
        }
        assert_eq!(sequencer.0.lock().len(), 1);
    }
}
