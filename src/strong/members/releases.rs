//! Releases of the service side by side.
//!
//! Owns how the members agree on a release, and how a command is read by the oldest of them.
//!
//! Each member says which release of the service's program it runs. Once all run a newer one, the leader logs that. From that
//! entry on, `apply_at` may do what the new release does.
//!
//! Invariants
//! - The release is raised only after every member has said that it runs it.
//! - A member of an older release than the agreed one does not go on. See `Applier`.
//! - Only a node that knows the members says how the oldest one reads a command.
//! - While members run newer releases than the leader or the oldest one, a living member of each reads a command before it is logged.
//!   One that could not would have to take over the state of another member.
//!
//! Does not: say what a release means. The service does.

use std::{
    collections::BTreeMap,
    sync::{PoisonError, atomic::Ordering},
};

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::async_runtime::Instant;

use crate::{
    base::{
        codec,
        error::Error,
        fact::Fact,
        ids::request_id,
        payload::dialect::Reread,
        plant::{Bug, planted},
        runtime::Runtime,
    },
    command::{
        proposal::{Origin, Proposal},
        version::ClusterVersion,
    },
    strong::Strong,
    transport::{Kind, Message, rpc::Admin},
};

impl<R: Runtime> Strong<R> {
    /// Raises the agreed release as the leader, if every member runs a newer one.
    pub(in crate::strong) async fn raise_release(&self) {
        let Some(version) =
            self.state.version().filter(|version| version.release < self.machine.release)
        else {
            return;
        };
        // A service that runs a release may rely on time from then on.
        if self.state.time().is_none() {
            return;
        }
        // Without this lock, a member of an older release could be added meanwhile.
        let _alone = self.changes.lock().await;
        let releases = self.releases().await;
        let Some(release) = releases.into_values().min().flatten() else { return };
        if release <= version.release {
            return;
        }
        let proposal = Proposal::new(
            request_id::<R>(),
            Origin::Agree(ClusterVersion { release, ..version }),
            &[],
        );
        let written = self.proposals.submit(vec![proposal], self.vitals.now_us());
        if matches!(R::timeout(self.config.request_timeout, written).await, Ok(Ok(Ok(_)))) {
            tracing::info!(release, "every member runs this release of the service");
        }
    }

    /// The release of each member's program. `None` if it did not say one.
    pub(super) async fn releases(&self) -> BTreeMap<u64, Option<u32>> {
        let membership = self.membership();
        let patience = self.config.election_timeout.start;
        let asked = membership.nodes().map(async |(node, member)| {
            if *node == self.identity.node {
                return (*node, Some(self.machine.release));
            }
            let probe = R::timeout(patience, self.ask(*node, &member.addr)).await;
            (*node, probe.ok().and_then(Result::ok).and_then(|probe| probe.release))
        });
        join_all(asked).await.into_iter().collect()
    }

    /// Another node's program is of this release, as it says.
    pub(super) fn runs(&self, node: u64, release: Option<u32>) {
        let mut said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
        said.insert(node, release);
        self.is_mixed_now(&said);
    }

    fn is_mixed_now(&self, said: &BTreeMap<u64, Option<u32>>) {
        let mixed = said.values().flatten().any(|release| *release != self.machine.release);
        self.mixed.store(mixed, Ordering::Relaxed);
    }

    /// Whether another member may read a command otherwise than this node.
    pub(in crate::strong) fn is_mixed(&self) -> bool {
        self.mixed.load(Ordering::Relaxed)
    }

    /// Has a member of each newer release read a command.
    ///
    /// # Errors
    /// `Refused` if one cannot. Where none of a release answers, it is logged all the same.
    pub(in crate::strong) async fn is_read_by_newer(
        &self,
        command: &Bytes,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        let agreed = self.state.version().map_or(0, |version| version.release);
        let mut newer = BTreeMap::<u32, Vec<u64>>::new();
        {
            let mut said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
            let members = self.membership();
            // A member that has left is not asked any more.
            said.retain(|node, _| members.get_node(node).is_some());
            self.is_mixed_now(&said);
            for (node, release) in said.iter().filter_map(|(node, said)| Some((*node, (*said)?))) {
                if release > agreed && release != self.machine.release {
                    newer.entry(release).or_default().push(node);
                }
            }
        }
        for nodes in newer.into_values() {
            for node in nodes {
                match self.ask_to_reread(node, command.clone(), deadline).await {
                    // A newer release has dropped the command, so waiting does not help.
                    Err(refused @ Error::Refused(_)) => {
                        return Err(Error::refused(Fact::Misconfigured, refused.explained().text));
                    }
                    Ok(_) => break,
                    // Not asked again before it answers again.
                    Err(_) => self.runs(node, None),
                }
            }
        }
        Ok(())
    }

    /// A command as the oldest member reads it, and writes it again.
    pub(in crate::strong) async fn reread(
        &self,
        command: Bytes,
        deadline: R::Instant,
    ) -> Result<Reread, Error> {
        // A node that has applied nothing yet does not know who the members are.
        let Some(ClusterVersion { release: agreed, .. }) = self.state.version() else {
            return Err(Error::NotLeader { leader: None });
        };
        // No member of an older release than the agreed one goes on.
        if self.machine.release == agreed || planted(Bug::CommandUnread) {
            return self.reread_here(&command);
        }
        // Usually the one that was the oldest before still is.
        let before = {
            let said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
            said.iter().find(|(_, release)| **release == Some(agreed)).map(|(node, _)| *node)
        };
        if let Some(node) = before {
            match self.ask_to_reread(node, command.clone(), deadline).await {
                Ok(reread) if reread.release == agreed => return Ok(reread),
                Err(refused @ Error::Refused(_)) => return Err(refused),
                Ok(_) | Err(_) => {}
            }
        }
        let releases = self.releases().await;
        if let Some((node, _)) = releases.iter().find(|(_, release)| **release == Some(agreed)) {
            return self.ask_to_reread(*node, command, deadline).await;
        }
        match releases.iter().find(|(_, release)| release.is_none()) {
            Some((silent, _)) => Err(Error::Unavailable(format!(
                "node {silent} does not answer, and may run release {agreed} of the service, which may not know this \
                 command: start it, or remove it from the cluster"
            ))),
            // All run a newer one, and will agree on it in a moment.
            None => self.reread_here(&command),
        }
    }

    async fn ask_to_reread(
        &self,
        node: u64,
        command: Bytes,
        deadline: R::Instant,
    ) -> Result<Reread, Error> {
        let member = self.membership().get_node(&node).cloned();
        let member = member.ok_or_else(|| Error::Unavailable(format!("node {node} has left")))?;
        let body = Bytes::from(codec::encode(&Admin::Reread { command, here: true }));
        let request = Message { kind: Kind::Admin, request: 0, body };
        let soon = deadline.min(R::Instant::now() + self.config.append_timeout);
        match self.forward(node, &member, request, soon).await {
            Err(Error::Unknown(reason)) => Err(Error::Unavailable(reason)),
            reread => reread,
        }
    }

    /// Rereads a command with this node's release of the service. Refuses it if that release does not know the command.
    pub(in crate::strong) fn reread_here(&self, command: &[u8]) -> Result<Reread, Error> {
        let (node, release) = (self.identity.node, self.machine.release);
        let command = (self.machine.reread)(command).map_err(|e| {
            Error::refused(Fact::OlderRelease, format!(
                "node {node} runs release {release} of the service, which does not know this command: {e}"
            ))
        })?;
        Ok(Reread { command, node, release })
    }
}
