//! What may become final, and with whom.
//!
//! Owns the *frontier*. Each member promises to stamp new operations later than some time, and the frontier is the earliest of these
//! times. A promise counts only once all that its member had by then is here. Below it nothing can come, so what is there is final. A member that is away holds
//! it back.
//!
//! Invariants
//! - [`Finality`] is durable before a reader sees a final state. So what was final stays final, also over a restart.
//! - It names the disks of the members that took part. If the others went on without a disk, it is *retired*: they would
//!   have to put its operations below what is final.
//!
//! Does not: write it down.

use super::{
    Fault, Replica,
    stamp::Stamp,
    tail::{Base, State},
};
use crate::eventual::log::Finality;

impl Replica {
    /// Counts the promises that may be counted by now.
    pub(super) fn count_promises(&mut self) {
        for peer in self.peers.values_mut() {
            peer.count(&self.have);
        }
    }

    /// Up to where nothing will come any more, and nothing be lost.
    fn frontier(&self) -> Stamp {
        let promised = self.peers.values().map(|peer| peer.promise);
        // A crash would take it back, and a stable read must not have shown it.
        promised.fold(self.clock.promised().min(self.before_unsynced()), Stamp::min)
    }

    /// Up to where all that is here is durable.
    pub(super) fn before_unsynced(&self) -> Stamp {
        let unsynced = self.arrivals.range(self.place(self.durable)..);
        let before = unsynced.map(|operation| Stamp(operation.stamp.0.saturating_sub(1)));
        before.min().unwrap_or(Stamp(u64::MAX))
    }

    /// What may become final now, and has to be durable first.
    pub(crate) fn finality_wanted(&self) -> Option<Finality> {
        let upto = self.tail.last_up_to(self.frontier())?;
        let known = self.peers.iter().map(|(node, peer)| (*node, peer.disk));
        let mut disks = self.finality.disks.clone();
        let mut retired = self.finality.retired.clone();
        let members = self.members();
        retired.extend(disks.extract_if(.., |node, _| !members.contains(node)).map(|old| old.1));
        for (node, disk) in known.chain([(self.me.node, self.disk)]).filter(|(_, disk)| *disk != 0)
        {
            retired.extend(disks.insert(node, disk).filter(|old| *old != disk));
        }
        Some(Finality { upto, disks, retired })
    }

    /// This is durable now.
    pub(crate) fn finalize(&mut self, finality: Finality) -> Result<(), Fault> {
        self.finality = finality;
        Ok(self.tail.settle(self.finality.upto)?)
    }

    /// Whether the others have gone on without this disk.
    pub(crate) fn is_retired(&self, disk: u64) -> bool {
        self.finality.retired.contains(&disk)
    }

    /// Promises to give no stamp up to now. Does nothing until every member was called: the date may be wrong before clocks are compared.
    pub(crate) fn promise(&mut self, wall_ms: u64) {
        if self.untried().is_some() {
            return;
        }
        self.clock.promise(self.stamp_ms(wall_ms));
    }

    /// What each other member promised, as far as it counts.
    pub(crate) fn promises(&self) -> impl Iterator<Item = (u64, Stamp)> + '_ {
        self.peers.iter().map(|(node, peer)| (*node, peer.promise))
    }

    /// The other member whose promise is the oldest, and that promise.
    pub(super) fn holds_back(&self) -> Option<(u64, Stamp)> {
        self.promises().min_by_key(|(_, promise)| *promise)
    }

    /// With the operations that are final, and which those are.
    pub(crate) fn final_state(&mut self) -> Result<(&State, &Base), Fault> {
        Ok(self.tail.final_state()?)
    }
}
