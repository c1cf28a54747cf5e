//! The table of a transport's links, which are its outbound connections.
//!
//! A peer has one link per [`Lane`]. A node expects at most [`LONG_POLLS_MAX`] long polls on a
//! connection, so further polls get additional links on [`Lane::Client`].

use std::{collections::BTreeMap, mem, sync::Arc};

use super::pending::PendingRequests;
use crate::{
    runtime::sync::{Mutex, MutexGuard},
    transport::{LONG_POLLS_MAX, Lane, Peer},
};

/// The request queue of each link in use, by peer.
#[derive(Debug, Default)]
pub(super) struct Links(Mutex<BTreeMap<Peer, PeerLinks>>);

#[derive(Debug, Default)]
pub(super) struct PeerLinks {
    by_lane: [Option<Arc<PendingRequests>>; 4],
    for_polls: Vec<Arc<PendingRequests>>,
}

/// The link that a request should use.
pub(super) struct Choice {
    pub(super) queue: Arc<PendingRequests>,
    /// Whether the caller must start the link's task.
    pub(super) is_new: bool,
}

/// A long poll's share of a link's limit, which is returned on drop.
#[derive(Debug)]
pub(super) struct PollPermit {
    _counted: Arc<()>,
}

impl PeerLinks {
    pub(super) fn for_lane(&mut self, lane: Lane) -> Choice {
        let slot = &mut self.by_lane[usize::from(lane.to_byte())];
        let is_new = slot.is_none();
        Choice { queue: slot.get_or_insert_default().clone(), is_new }
    }

    /// Returns the first link with room for a long poll, so that the last ones become idle.
    pub(super) fn for_poll(&mut self) -> (Choice, PollPermit) {
        // The queue holds one reference itself.
        let has_room = |queue: &PendingRequests| Arc::strong_count(&queue.polls) <= LONG_POLLS_MAX;

        let mut choice = self.for_lane(Lane::Client);
        if !has_room(&choice.queue) {
            choice = match self.for_polls.iter().find(|queue| has_room(queue)) {
                Some(queue) => Choice { queue: queue.clone(), is_new: false },
                None => {
                    Choice { queue: self.for_polls.push_mut(Arc::default()).clone(), is_new: true }
                }
            };
        }
        let permit = PollPermit { _counted: choice.queue.polls.clone() };
        (choice, permit)
    }

    fn remove(&mut self, queue: &Arc<PendingRequests>) {
        for slot in &mut self.by_lane {
            slot.take_if(|known| Arc::ptr_eq(known, queue));
        }
        self.for_polls.retain(|known| !Arc::ptr_eq(known, queue));
    }

    fn is_empty(&self) -> bool {
        self.by_lane.iter().all(Option::is_none) && self.for_polls.is_empty()
    }
}

impl Links {
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<Peer, PeerLinks>> {
        self.0.lock()
    }

    /// Returns the main client-lane link to `node`, if any.
    pub(super) fn client_link(&self, node: &Peer) -> Option<Arc<PendingRequests>> {
        self.lock().get(node)?.by_lane[usize::from(Lane::Client.to_byte())].clone()
    }

    /// Sends further client requests to new links, and lets the pending ones finish where they are.
    pub(super) fn retire_client_link(&self, to: &Peer, queue: &Arc<PendingRequests>) {
        let mut links = self.lock();
        queue.retire();
        if let Some(links) = links.get_mut(to) {
            links.remove(queue);
            links.for_polls.drain(..).for_each(|queue| queue.retire());
        }
    }

    /// Retires a link if it is idle. Holds the lock throughout, so that no caller can look up a
    /// retired link.
    pub(super) fn try_retire(&self, to: &Peer, queue: &Arc<PendingRequests>) -> bool {
        let mut links = self.lock();
        if !queue.retire_if_idle() {
            return false;
        }
        if let Some(peer_links) = links.get_mut(to) {
            peer_links.remove(queue);
            if peer_links.is_empty() {
                links.remove(to);
            }
        }
        true
    }

    /// Ends all links and their calls.
    pub(super) fn close(&self, reason: &str) {
        let links = mem::take(&mut *self.lock());
        for PeerLinks { by_lane, for_polls } in links.into_values() {
            by_lane.into_iter().flatten().chain(for_polls).for_each(|queue| queue.close(reason));
        }
    }
}
