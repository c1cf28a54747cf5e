//! How a cluster notices another one that was once the same, and how a node notices that its own data is gone.
//!
//! Owns the questions to the members of the other cluster. The rules are in `former`, and what this node refuses is in `refusals`.
//!
//! | who | notices | and |
//! |---|---|---|
//! | a recovered cluster | that a majority of its former members has a leader | stops if it is a single node, refuses writes if not |
//! | a member of the former cluster | that another member has begun a cluster, which has grown | refuses writes |
//! | a node that has formed a cluster alone | that another cluster takes it for a member with a lost disk | refuses all requests |
//!
//! Invariants
//! - What is refused is refused before it is proposed, so the error is definite.
//! - A recovered node writes nothing before it has looked for the other cluster: it may have been stopped for that, and started again.
//! - Once the other cluster is gone, writes are accepted again.
//!
//! Does not: choose one of the two clusters. An operator stops the other one.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::join_all;

use super::former::{Duty, Said};
use crate::{
    base::{
        codec,
        fact::Fact,
        plant::{Bug, planted},
        runtime::Runtime,
    },
    facts::status::{CUT_OFF, Member, Role, Status},
    serve::warnings::Cause,
    strong::{Strong, leader::pulse::patience},
    transport::{
        Caller, Kind, Lane, Message, Peer, Transport,
        rpc::{Probe, Question},
        versioned,
    },
};

impl<R: Runtime> Strong<R> {
    /// A caller's cluster knows this node with another disk. If this node has just formed a cluster alone, it has lost its data.
    pub(in crate::strong) fn is_mistaken_for(&self, caller: Caller) {
        let (me, own) = (self.identity.node, self.belonging.cluster());
        let alone = self.belonging.peers.keys().eq([&me])
            && self.membership().nodes().all(|(node, _)| *node == me);
        let Some(node) = caller.node.filter(|node| *node != me && caller.passport.cluster != own)
        else {
            return;
        };
        if !alone || planted(Bug::DataForgotten) {
            return;
        }
        let text = format!(
            "node {node} belongs to a cluster of this name in which node {me} has another disk: this node has lost its data, and \
             has formed a cluster of its own; stop it, and replace it with a new node, on an empty directory, under a new id and \
             without `peers`. If this cluster is to stay, stop the other one"
        );
        self.warnings.raise(Cause::Schism, text.clone());
        self.refusals.refuse_all(text, self.vitals.now_us());
    }

    /// A member has said who it is.
    pub(super) async fn hears_of_cluster(&self, node: u64, probe: &Probe) {
        let own = self.belonging.cluster();
        if let Some(former) = &probe.former
            && probe.cluster == own
            && self.belonging.former().is_none()
            && let Err(error) = self.belonging.remember::<R>(former.clone()).await
        {
            tracing::debug!(%error, "the former cluster is not remembered yet");
        }
        let member = self.membership().get_node(&node).map(|member| member.disk);
        let left = member == Some(probe.disk)
            && probe.former.as_ref().is_some_and(|former| former.cluster == own)
            && probe.cluster != own;
        let mut all = self.refusals.left();
        if left {
            all.insert(node)
        } else {
            all.remove(&node)
        };
    }

    /// Looks regularly. This is a task of its own, for whatever else a node looks at may wait for a majority.
    pub(in crate::strong) async fn look_for_schisms(self: &Arc<Self>) {
        loop {
            // Its own members are known a moment after the start.
            if self.membership().voter_ids().next().is_none() {
                R::sleep(self.config.heartbeat).await;
                continue;
            }
            self.look_for_schism().await;
            R::sleep(patience(&self.config)).await;
        }
    }

    /// Looks whether another cluster serves that was once the same.
    async fn look_for_schism(self: &Arc<Self>) {
        if planted(Bug::SchismUnnoticed) || self.refusals.refuses_all(self.vitals.now_us()) {
            return;
        }
        let found = match self.belonging.former() {
            Some(former) => {
                let said = self.ask_across(&former.members).await;
                let others: Vec<u64> = said.keys().copied().collect();
                let voters = self.membership().voter_ids().count();
                let said = said.into_iter().map(|(node, (said, _))| (node, said)).collect();
                match former.duty(self.belonging.cluster(), &said, voters) {
                    Duty::GoOn => None,
                    Duty::Stop => {
                        return self.end(Fact::OtherCluster.because(format!(
                            "the cluster from which this node was recovered serves: nodes {others:?} are a majority of it. What was \
                             written here since is in this data directory alone; keep a copy if you need it, and start a new node \
                             on an empty directory, under a new id"
                        )));
                    }
                    Duty::RefuseWrites => Some(format!(
                        "the cluster from which this one was recovered serves, too: {others:?} answer"
                    )),
                }
            }
            None => self.member_that_left().await,
        };
        let Some(found) = found else {
            if self.refusals.accept_writes(self.vitals.now_us()) {
                self.warnings.clear(Cause::Schism);
            }
            return;
        };
        if self.belonging.former().is_none() && !self.refusals.was_led() {
            // Most likely a lost node that came back. It hears soon that it was removed.
            let text =
                format!("{found}; this node belongs to the former cluster, which has no leader");
            return self.refusals.refuse_writes(text, self.vitals.now_us());
        }
        let text = format!(
            "two clusters were one, and both serve: {found}. Neither accepts writes until you stop the one that is not to stay"
        );
        self.warnings.raise(Cause::Schism, text.clone());
        self.refusals.refuse_writes(text, self.vitals.now_us());
    }

    /// A member that has begun a cluster of its own, which has grown.
    async fn member_that_left(&self) -> Option<String> {
        let left = self.refusals.left().clone();
        if left.is_empty() {
            return None;
        }
        let members = self.membership();
        let members = left.iter().filter_map(|node| Some((*node, members.get_node(node)?.clone())));
        let said = self.ask_across(&members.collect()).await;
        let grown = said.into_iter().find(|(_, (said, voters))| {
            said.cluster != self.belonging.cluster() && said.led && *voters > 1
        });
        grown.map(|(node, (_, voters))| {
            format!("node {node} was recovered, and is in a cluster of {voters} voters now")
        })
    }

    /// What nodes of another cluster say of themselves, and how many voters that has.
    async fn ask_across(&self, members: &BTreeMap<u64, Member>) -> BTreeMap<u64, (Said, usize)> {
        let others = members.iter().filter(|(node, _)| **node != self.identity.node);
        let asked = others.map(async |(node, member)| {
            let addr = self.transport.of(*node, &member.addr);
            let known = self.belonging.peers.get(node).filter(|known| **known != addr);
            for addr in [Some(&addr), known].into_iter().flatten() {
                let Ok(Probe { disk, cluster, former, .. }) = self.ask(*node, addr).await else {
                    continue;
                };
                let former = former.map(|former| former.cluster);
                let Some(status) = self.status_of(*node, addr).await else { continue };
                let led = match status.leader.filter(|_| status.role != Role::Leader) {
                    None => status.leads_a_quorum(CUT_OFF),
                    Some(leader) => match status.voters.get(&leader) {
                        Some(Member { addr, .. }) => self.leads(cluster, leader, addr).await,
                        None => false,
                    },
                };
                return Some((*node, (Said { disk, cluster, former, led }, status.voters.len())));
            }
            None
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Whether a node leads this cluster. By now it may have begun another one, or be the one that asks.
    async fn leads(&self, cluster: u64, node: u64, addr: &str) -> bool {
        let there = self.ask(node, addr).await;
        there.is_ok_and(|there| there.cluster == cluster)
            && self.status_of(node, addr).await.is_some_and(|s| s.leads_a_quorum(CUT_OFF))
    }

    /// The status of a node, whatever its cluster.
    async fn status_of(&self, node: u64, addr: &str) -> Option<Status> {
        let peer = Peer { addr: addr.to_owned(), node: Some(node), disk: None };
        let body = codec::encode(&Question::Status).into();
        let request = Message { kind: Kind::Status, request: versioned::ASK, body };
        let patience = self.config.append_timeout;
        let status = self.transport.call(&peer, Lane::Client, request, patience).await;
        versioned::read_reply(&status.ok()?).ok()
    }
}
