//! The list of members, and how it changes while they run.
//!
//! Owns [`Members`], a list that an operator decided on, and its way to all nodes. Before the first change, the members
//! are those in `peers`.
//!
//! In: `add`, `remove` and `recover` on any node. Out: a list that every member adopts once it hears of it.
//!
//! Invariants
//! - A list is durable before a node goes by it.
//! - Promises count only between nodes with the same list. So nothing becomes final that a member has a say in.
//! - The members of a list vote on the next one, see [`ballot`](super::ballot). So of two sides of a partition, one at most goes on
//!   without the other. The other one accepts writes, and makes nothing final.
//! - `recover` needs no vote. If the others live after all, a list that was voted for wins. A node that is not in that list stops,
//!   and says why.
//!
//! Does not: take over what a removed node alone had accepted. Shut it down first if it runs: it hands that over.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::{Eventual, log::Entry, sync::log_failed, trouble::CERTAIN};
use crate::{
    error::Error,
    facts::Fact,
    runtime::{self, Instant, Runtime},
    transport::Peer,
};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    /// Random. 0 for the list in `peers`, and odd for a list that `recover` made without a vote.
    id: u64,
    /// The lists before this one.
    past: BTreeSet<u64>,
    /// Where they listen.
    pub(super) nodes: BTreeMap<u64, String>,
    /// The removed members, and where they listened.
    pub(super) removed: BTreeMap<u64, String>,
}

impl Members {
    pub(super) fn given(nodes: BTreeMap<u64, String>) -> Self {
        Self { nodes, ..Self::default() }
    }

    /// Whether this node is a member, or was one.
    pub(super) fn has_known(&self, node: u64) -> bool {
        self.nodes.contains_key(&node) || self.removed.contains_key(&node)
    }

    pub(super) fn ids(&self) -> BTreeSet<u64> {
        self.nodes.keys().copied().collect()
    }

    /// What tells it from others. `peers` may differ.
    pub(super) fn name(&self) -> (u64, BTreeSet<u64>) {
        (self.id, self.ids())
    }

    /// The list after this one, under a random id.
    fn next(&self, id: u64) -> Self {
        let mut next = Self { id: id & !1, ..self.clone() };
        next.past.insert(self.id);
        next
    }

    /// The next list, without the `lost` members. Its odd id says that there was no vote.
    fn after_all(&self, id: u64, lost: &BTreeSet<u64>) -> Self {
        let next = lost.iter().fold(self.next(id), |next, node| next.without(id, *node));
        Self { id: id | 1, ..next }
    }

    fn with(&self, id: u64, node: u64, addr: String) -> Self {
        let mut next = self.next(id);
        next.removed.remove(&node);
        next.nodes.insert(node, addr);
        next
    }

    fn without(&self, id: u64, node: u64) -> Self {
        let mut next = self.next(id);
        next.removed.extend(next.nodes.remove(&node).map(|addr| (node, addr)));
        next
    }

    /// Whether this list replaces the other one.
    pub(super) fn replaces(&self, other: &Self) -> bool {
        if self.id == other.id || other.past.contains(&self.id) {
            return false;
        }
        self.past.contains(&other.id) || self.weight_against(other) > other.weight_against(self)
    }
}

impl Members {
    /// Whether `recover` made this list, without a vote.
    pub(super) fn went_on_alone(&self) -> bool {
        self.id & 1 == 1
    }

    /// Ranks two lists of which neither follows the other. A list ranks first if every change since they parted was voted for.
    fn weight_against(&self, other: &Self) -> impl Ord + use<> {
        let own = self.past.iter().chain([&self.id]);
        let mut own = own.filter(|id| **id != other.id && !other.past.contains(id));
        let lowest = Reverse(self.nodes.keys().next().copied());
        (own.all(|id| id & 1 == 0), self.nodes.len(), lowest, self.id)
    }
}

/// Another member, and how to wake who tells it something.
#[derive(Debug)]
pub(super) struct Contact {
    pub(super) node: u64,
    pub(super) peer: Peer,
    pub(super) news: Notify,
    /// Why it was not told anything the last time.
    trouble: Mutex<Option<Error>>,
}

impl Contact {
    pub(super) fn is_in_trouble(&self, why: Option<Error>) {
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }
}

/// The members, and the contacts to those that are spoken to.
#[derive(Debug)]
pub(super) struct Known<R: Runtime> {
    pub(super) members: Members,
    /// Since when there is a list without this node.
    left_out: Option<R::Instant>,
    contacts: BTreeMap<u64, Arc<Contact>>,
}

impl<R: Runtime> Known<R> {
    /// Starts without contacts to the other members.
    pub(super) fn of(members: Members) -> Self {
        Self { members, left_out: None, contacts: BTreeMap::new() }
    }

    pub(super) fn others(&self) -> impl Iterator<Item = Arc<Contact>> + '_ {
        self.contacts.values().cloned()
    }
}

impl<R: Runtime> Eventual<R> {
    pub(super) fn known(&self) -> MutexGuard<'_, Known<R>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// There is something to tell.
    pub(super) fn tell_others(&self) {
        self.known().contacts.values().for_each(|contact| contact.news.notify_one());
    }

    /// Says why this node waits for others, if one of them was not told.
    pub(super) fn explained(&self, error: Error) -> Error {
        let known = self.known();
        let mut troubles = known.contacts.values().filter_map(|contact| {
            contact.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone()
        });
        match (error, troubles.next()) {
            (Error::Unavailable(why), Some(trouble)) => {
                Error::Unavailable(format!("{why} ({trouble})"))
            }
            (error, _) => error,
        }
    }

    /// Whether this is still how to reach that member.
    pub(super) fn is_current(&self, contact: &Arc<Contact>) -> bool {
        self.known().contacts.get(&contact.node).is_some_and(|now| Arc::ptr_eq(now, contact))
    }

    /// Begins to speak to members that are new, or have another address, and ends it with those that are gone.
    pub(super) fn speak_to_members(self: &Arc<Self>) {
        let known = &mut *self.known();
        let others = known.members.nodes.iter().filter(|(node, _)| **node != self.identity.node);
        let others: BTreeMap<u64, String> = others.map(|(node, at)| (*node, at.clone())).collect();
        known.contacts.retain(|node, contact| {
            let stays = others.get(node) == Some(&contact.peer.addr);
            contact.news.notify_one();
            stays
        });
        for (node, addr) in others {
            known.contacts.entry(node).or_insert_with(|| {
                let peer = Peer { addr, node: Some(node), disk: None };
                let contact = Arc::new(Contact {
                    node,
                    peer,
                    news: Notify::new(),
                    trouble: Mutex::default(),
                });
                runtime::spawn::<R>(self.clone().tell(contact.clone()));
                contact
            });
        }
    }

    /// Adds a member, or gives it another address.
    pub(crate) async fn add_member(self: &Arc<Self>, node: u64, addr: String) -> Result<(), Error> {
        self.change(|members| {
            let listed = members.nodes.get(&node) == Some(&addr);
            (!listed).then(|| members.with(R::random_below(u64::MAX), node, addr.clone()))
        })
        .await
    }

    /// Removes a member that does not run any more.
    pub(crate) async fn remove_member(self: &Arc<Self>, node: u64) -> Result<(), Error> {
        self.may_remove(node)?;
        self.change(|members| {
            let listed = members.nodes.contains_key(&node);
            listed.then(|| members.without(R::random_below(u64::MAX), node))
        })
        .await
    }

    /// Puts a new member in the place of one that does not run any more.
    pub(crate) async fn replace_member(
        self: &Arc<Self>,
        lost: u64,
        node: u64,
        addr: String,
    ) -> Result<(), Error> {
        self.may_remove(lost)?;
        self.change(|members| {
            let is_done =
                members.nodes.get(&node) == Some(&addr) && !members.nodes.contains_key(&lost);
            let id = R::random_below(u64::MAX);
            (!is_done).then(|| members.without(id, lost).with(id, node, addr.clone()))
        })
        .await
    }

    /// Goes on without members that are lost for good, although the others are too few to decide that.
    pub(crate) async fn recover_members(
        self: &Arc<Self>,
        lost: &BTreeSet<u64>,
    ) -> Result<(), Error> {
        lost.iter().try_for_each(|node| self.may_remove(*node))?;
        let _alone = self.changing.lock().await;
        let members = self.known().members.clone();
        if members.ids().is_disjoint(lost) {
            return Ok(());
        }
        tracing::warn!(
            node = self.identity.node,
            ?lost,
            "goes on without members that are lost for good"
        );
        self.go_by(members.after_all(R::random_below(u64::MAX), lost)).await
    }

    fn may_remove(&self, node: u64) -> Result<(), Error> {
        self.works()?;
        if node == self.identity.node {
            return Err(Error::invalid(format!(
                "node {node} is this node; name a member that is lost, or ask another node"
            )));
        }
        match self.with(|replica| Ok(replica.is_reached(node)))? {
            true => Err(still_runs(node)),
            false => Ok(()),
        }
    }

    async fn change(
        self: &Arc<Self>,
        change: impl Fn(&Members) -> Option<Members>,
    ) -> Result<(), Error> {
        self.works()?;
        if let Some(node) = self.with(|replica| Ok(replica.unheard().or(replica.old_release())))? {
            return Err(Error::Unavailable(format!(
                "node {node} was not heard of, or runs an earlier release that knows only `peers`"
            )));
        }
        // One after the other, or the second would not know of the first.
        let _alone = self.changing.lock().await;
        let deadline = R::Instant::now() + self.config.request_timeout;
        // No ballot is used twice, also after a restart.
        let mut round = self.log().map_or(1, |log| log.voted().next_round());
        loop {
            let members = self.known().members.clone();
            let Some(wanted) = change(&members) else { return Ok(()) };
            // The vote may decide on another proposer's list. Then this change comes after it.
            match self.decide(&members, wanted, round).await? {
                Decided::On(next) => self.go_by(next).await?,
                Decided::Outbid(higher) if R::Instant::now() < deadline => {
                    round = higher + 1;
                    R::sleep(self.config.heartbeat.mul_f64(R::random_below(1_000) as f64 / 1e3))
                        .await;
                }
                Decided::Outbid(_) => {
                    return Err(undecided("the members are being changed through another node"));
                }
            }
        }
    }

    /// Goes by this list from now on, if it replaces the one that is known here.
    pub(super) async fn adopt(self: &Arc<Self>, next: Members) -> Result<(), Error> {
        let _alone = self.changing.lock().await;
        if !next.replaces(&self.known().members) {
            return Ok(());
        }
        self.go_by(next).await
    }

    async fn go_by(self: &Arc<Self>, next: Members) -> Result<(), Error> {
        let me = self.identity.node;
        if !next.nodes.contains_key(&me) {
            if self.with(|replica| Ok(replica.is_new()))? {
                return Err(Error::Unavailable(format!("node {me} is not a member yet; add it")));
            }
            // Another member may know a list that wins over this one.
            if *self.known().left_out.get_or_insert_with(R::Instant::now) + CERTAIN
                > R::Instant::now()
            {
                return Err(Error::Unavailable(format!("node {me} asks whether it was removed")));
            }
            let reason = format!(
                "node {me} was removed; to let it in again, add it and start it on an empty directory; {}",
                self.is_left_out(&next).await
            );
            self.fail(Fact::Removed.because(&reason));
            return Err(Error::Stopped(reason));
        }
        let saved = self.save(|log, done| log.keep(Entry::Members(next.clone()), done)).await;
        if let Err(error) = saved {
            let reason = log_failed(&error);
            self.fail(reason.clone());
            return Err(Error::Unknown(reason.text));
        }
        tracing::info!(node = me, members = ?next.nodes, "the members have changed");
        self.with(|replica| {
            replica.set_members(&next.ids());
            Ok(())
        })?;
        {
            let mut known = self.known();
            (known.members, known.left_out) = (next, None);
        }
        self.speak_to_members();
        self.raised.notify_waiters();
        self.promised.notify_one();
        Ok(())
    }
}

/// What became of a vote.
pub(super) enum Decided {
    On(Members),
    /// Another proposer has a higher ballot, in this round.
    Outbid(u64),
}

/// What is said where a list was proposed, and may come to count.
pub(super) fn undecided(why: &str) -> Error {
    Error::Unknown(format!("{why}; look who the members are, and ask again"))
}

/// What is said of a member that is to be removed and runs.
pub(super) fn still_runs(node: u64) -> Error {
    Error::refused(
        Fact::NotNow,
        format!(
            "node {node} still runs; shut it down first, so that it hands over what it accepted"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeMap<u64, String> {
        ids.iter().map(|id| (*id, format!("n{id}"))).collect()
    }

    #[test]
    fn a_later_list_replaces_its_past_and_one_that_was_voted_for_wins() {
        let first = Members::given(nodes(&[1, 2, 3, 4, 5]));
        let voted = first.without(8, 5).without(10, 4).without(12, 3);
        let alone = first.after_all(9, &[1, 2].into());
        assert!(voted.replaces(&first) && !first.replaces(&voted) && alone.replaces(&first));
        assert_eq!(alone.ids(), [3, 4, 5].into());
        assert!(
            voted.replaces(&alone) && !alone.replaces(&voted),
            "whoever went on without a vote"
        );
        let grown = alone.with(14, 6, "n6".into());
        assert!(voted.replaces(&grown) && grown.replaces(&alone), "also if a vote came after that");
        let back = voted.with(14, 3, "n3".into());
        assert!(back.replaces(&voted) && back.replaces(&first) && !first.replaces(&back));
    }
}
