//! Schema checks between members during a rolling upgrade.
//!
//! Members exchange their application schemas. While these differ, the leader verifies that every
//! version can decode a command before appending it. A member can still restart with another
//! version just after that check. It then skips the entry that it cannot decode by fetching a
//! peer's snapshot.
//!
//! # Invariants
//!
//! - While schemas differ, one live member per schema decodes each command before it is appended,
//!   regardless of the declared application versions.
//! - An unreachable member blocks only the commands that its schema cannot fully decode.
//! - A node is not added if its schema would drop data from the log.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;

use crate::{
    encoding::payload::{Encoding, downgrade::DowngradedCommand},
    error::{Error, ErrorCode},
    runtime::{
        Instant, Runtime,
        sync::Mutex,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    schema::history::Readability,
    strong::context::NodeContext,
    transport::{
        Lane, Peer,
        rpc::{self, NodeInfo, Rpc},
    },
    types::ids::NodeId,
};

/// Identifies an application that differs from this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PeerApp {
    /// The fingerprint of its command schema.
    Schema(u64),
    /// Its application version, which is newer than the cluster's.
    AppVersion(u32),
}

/// Tracks the application that each peer runs, and checks that the peers can decode a command.
pub(crate) struct SchemaChecker<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    /// The application version that each peer last reported. `None` if the peer has since failed
    /// to respond to a re-encoding request.
    peer_app_versions: Mutex<BTreeMap<NodeId, Option<u32>>>,
    /// Whether any peer reported an application version other than this node's.
    has_mixed_app_versions: AtomicBool,
}

impl<R: Runtime> SchemaChecker<R> {
    pub(crate) fn new(ctx: &Arc<NodeContext<R>>) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            peer_app_versions: Mutex::default(),
            has_mixed_app_versions: AtomicBool::default(),
        })
    }

    /// Records the schema fingerprints from a member's probe response, and fetches the member's
    /// schema history if that may hold a schema which this node lacks.
    pub(crate) async fn update_peer_schema(&self, node: NodeId, addr: &str, probe: &NodeInfo) {
        let members = self.ctx.membership();
        let local_id = self.ctx.identity.node;
        let is_member = members.get_node(&node).is_some_and(|member| member.disk == probe.disk_id);
        let mut others = members.nodes().filter(|(other, _)| ![local_id, node].contains(other));
        let knows_other_schemas =
            others.all(|(other, _)| self.ctx.schemas.member_fingerprint(*other).is_some());
        let reported = probe.app_version.zip(probe.schemas);
        let needs_fetch =
            is_member && self.ctx.schemas.record_fingerprints(node, reported, knows_other_schemas);
        if needs_fetch
            && let (Some(reported), Ok(schema)) =
                (reported, Box::pin(self.fetch_schema(node, addr)).await)
        {
            self.ctx.schemas.record_fetched(local_id, node, reported, &schema);
        }
    }

    async fn fetch_schema(&self, node_id: NodeId, addr: &str) -> Result<Vec<u8>, Error> {
        let peer = Peer { addr: addr.to_owned(), node: Some(node_id), disk: None };
        let timeout = self.ctx.config.append_timeout;
        let reply = rpc::Schemas.call(&*self.ctx.transport, &peer, Lane::Client, timeout).await;
        reply.map_err(|error| Error::unavailable(error.to_string()))?
    }

    /// Whether a probed node reports another command or state schema than this node's.
    fn has_other_schema(&self, probe: &NodeInfo) -> bool {
        let local = self.ctx.schemas.fingerprints();
        probe.schemas.is_some_and(|peer| (peer.command, peer.state) != (local.command, local.state))
    }

    /// Drops the schemas of nodes that are no longer members.
    pub(crate) fn prune_schemas(&self) {
        let members = self.ctx.membership();
        // The membership is empty for a moment after startup.
        if members.get_node(&self.ctx.identity.node).is_some() {
            self.ctx.schemas.retain_members(|node| members.get_node(&node).is_some());
        }
    }

    /// Rejects a new node whose schema would drop data from the log or a snapshot. The check is
    /// skipped if the cluster uses bincode.
    pub(crate) async fn check_joiner_schema(
        &self,
        node: NodeId,
        addr: &str,
        probe: &NodeInfo,
    ) -> Result<(), Error> {
        if !self.has_other_schema(probe) || self.ctx.encoding() == Encoding::Bincode {
            return Ok(());
        }
        match self.ctx.schemas.incompatibility_with(&self.fetch_schema(node, addr).await?) {
            Some(reason) => Err(Error::refused(
                ErrorCode::Misconfigured,
                format!("node {node} runs an incompatible application: {reason}"),
            )),
            None => Ok(()),
        }
    }

    /// Finds the peers whose application differs from this node's, and groups them by application
    /// as `(node ID, is_responsive)` pairs. Also forgets the versions of removed members.
    fn group_peers_by_app(&self) -> BTreeMap<PeerApp, Vec<(NodeId, bool)>> {
        let cluster_app_version = self.ctx.state.version().map_or(0, |version| version.app_version);
        let members = self.ctx.membership();
        let readers = self.ctx.reader_ids();
        let mut app_versions = self.peer_app_versions.lock();
        app_versions.retain(|node, _| members.get_node(node).is_some());
        self.update_mixed_app_versions(&app_versions);

        let mut groups = BTreeMap::<PeerApp, Vec<_>>::new();
        for (node, _) in members.nodes().filter(|(node, _)| **node != self.ctx.identity.node) {
            let app_version = app_versions.get(node).copied();
            // The peer's fingerprint, if its schema differs from this node's.
            let fingerprint = self.ctx.schemas.member_fingerprint(*node).filter(|fingerprint| {
                self.ctx.schemas.schemas_differ() && !self.ctx.schemas.is_local_schema(*fingerprint)
            });

            // The cluster version advanced while this reader was down, so its old application
            // will never apply another command.
            let is_obsolete = |fingerprint: &u64| {
                readers.contains(node)
                    && app_version.flatten() < Some(cluster_app_version)
                    && self.ctx.schemas.predates_app_version(*fingerprint, cluster_app_version)
            };
            let fingerprint = fingerprint.filter(|fingerprint| !is_obsolete(fingerprint));

            let newer_version = app_version.flatten().filter(|app_version| {
                *app_version > cluster_app_version && *app_version != self.ctx.machine.app_version
            });
            // Group by schema if that differs, or else by application version.
            if let Some(app) =
                fingerprint.map(PeerApp::Schema).or(newer_version.map(PeerApp::AppVersion))
            {
                // A peer without an entry has not been probed yet, and counts as responsive.
                let is_responsive = app_version != Some(None);
                groups.entry(app).or_default().push((*node, is_responsive));
            }
        }
        groups
    }

    /// Checks that every other application version in the cluster can fully decode `command`.
    ///
    /// # Errors
    ///
    /// Returns `Refused` if a version cannot decode it, or `Unavailable` if a version might be
    /// unable to and its members are unreachable.
    pub(crate) async fn check_peers_can_decode(
        &self,
        command: &Bytes,
        deadline: R::Instant,
    ) -> Result<(), Error> {
        // Injected bug `CommandUnread`: do not check that other versions can decode the command.
        if bug_injected(Bug::CommandUnread) {
            return Ok(());
        }

        for (app, nodes) in self.group_peers_by_app() {
            let PeerApp::Schema(fingerprint) = app else {
                self.reencode_on_any(&nodes, command, deadline).await?;
                continue;
            };

            // If the recorded schema predicts that the command decodes, one member's response
            // stands for the group. Otherwise ask every member: one that decodes it anyway may just
            // have been upgraded, which says nothing about the others.
            let members_per_request = if self.ctx.schemas.predict_decoding(fingerprint, command)
                == Readability::Readable
            {
                nodes.len()
            } else {
                1
            };
            for nodes in nodes.chunks(members_per_request) {
                let reencoded = self.reencode_on_any(nodes, command, deadline).await?;
                self.check_decoded_equally(fingerprint, nodes[0].0, command, reencoded)?;
            }
        }
        Ok(())
    }

    /// Checks that a member with this schema would interpret `command` as this node does.
    /// `reencoded` is the member's re-encoding of it, or `None` if the member is unreachable.
    fn check_decoded_equally(
        &self,
        fingerprint: u64,
        node: NodeId,
        command: &[u8],
        reencoded: Option<DowngradedCommand>,
    ) -> Result<(), Error> {
        let detail = match (self.ctx.schemas.predict_decoding(fingerprint, command), reencoded) {
            (Readability::IgnoresField(field), Some(_)) => {
                return Err(not_upgraded(node, &format!("ignore `{field}` in this command")));
            }
            (_, Some(reencoded))
                if self.ctx.schemas.is_misread(fingerprint, command, &reencoded.command) =>
            {
                return Err(not_upgraded(
                    reencoded.node_id,
                    "decode this command as a different one",
                ));
            }
            (Readability::Readable, _) | (_, Some(_)) => return Ok(()),
            (Readability::IgnoresField(field), None) => format!("it would ignore `{field}`"),
            (Readability::Unreadable(reason), None) => reason,
            (Readability::Unknown, None) => "its schema is not known yet".to_owned(),
        };

        Err(Error::unavailable(format!(
            "node {node} last ran a different application version, which might not support this \
             command ({detail}). Start that node with the new version, or remove it from the \
             cluster"
        )))
    }

    /// Has the first responsive member decode and re-encode `command`. `nodes` pairs each node ID
    /// with whether it recently responded. Returns `None` if none responds, and `Refused` if the
    /// member cannot decode the command.
    async fn reencode_on_any(
        &self,
        nodes: &[(NodeId, bool)],
        command: &Bytes,
        deadline: R::Instant,
    ) -> Result<Option<DowngradedCommand>, Error> {
        for (node, _) in nodes.iter().filter(|(_, is_responsive)| *is_responsive) {
            match self.reencode_on_peer(*node, command.clone(), deadline).await {
                Ok(reencoded) => return Ok(Some(reencoded)),
                Err(error @ Error::Refused(_)) => {
                    let app_version = self.peer_app_versions.lock().get(node).copied();
                    // If a newer version has dropped the command, finishing the upgrade will not
                    // help.
                    let code = if app_version.flatten() > Some(self.ctx.machine.app_version) {
                        ErrorCode::Misconfigured
                    } else {
                        ErrorCode::OlderRelease
                    };
                    return Err(Error::refused(code, error.to_coded().text));
                }
                // Skip this member until it responds to a probe again.
                Err(_) => self.record_peer_app_version(*node, None),
            }
        }
        Ok(None)
    }

    /// The application version that each peer last reported.
    pub(super) fn reported_app_versions(&self) -> BTreeMap<NodeId, Option<u32>> {
        self.peer_app_versions.lock().clone()
    }

    /// Finds a peer that last reported this application version.
    pub(super) fn find_peer_on_app_version(&self, app_version: u32) -> Option<u64> {
        let app_versions = self.peer_app_versions.lock();
        app_versions
            .iter()
            .find(|(_, reported)| **reported == Some(app_version))
            .map(|(node, _)| *node)
    }

    /// Asks `node` to decode and re-encode `command`. The RPC has no side effects, so a lost
    /// response is reported as `Unavailable` rather than `Unknown`.
    pub(super) async fn reencode_on_peer(
        &self,
        node: NodeId,
        command: Bytes,
        deadline: R::Instant,
    ) -> Result<DowngradedCommand, Error> {
        let member = self.ctx.membership().get_node(&node).cloned();
        let member = member
            .ok_or_else(|| Error::unavailable(format!("node {node} is no longer a member")))?;
        let request = rpc::Reencode { command, local: true };
        let rpc_deadline = deadline.min(R::Instant::now() + self.ctx.config.append_timeout);
        match self.ctx.call_member(node, &member, request, rpc_deadline).await {
            Err(Error::Unknown(reason)) => Err(Error::Unavailable(reason)),
            result => result,
        }
    }

    /// Records the application version that a peer reported.
    pub(crate) fn record_peer_app_version(&self, node_id: NodeId, app_version: Option<u32>) {
        let mut app_versions = self.peer_app_versions.lock();
        app_versions.insert(node_id, app_version);
        self.update_mixed_app_versions(&app_versions);
    }

    fn update_mixed_app_versions(&self, app_versions: &BTreeMap<NodeId, Option<u32>>) {
        let mixed = app_versions
            .values()
            .flatten()
            .any(|app_version| *app_version != self.ctx.machine.app_version);
        self.has_mixed_app_versions.store(mixed, Ordering::Relaxed);
    }

    /// Whether a peer's version or schema differs, so that it may decode commands differently.
    pub(crate) fn has_mixed_versions(&self) -> bool {
        self.has_mixed_app_versions.load(Ordering::Relaxed) || self.ctx.schemas.schemas_differ()
    }
}

/// The error for a command that `node` would misinterpret, as `consequence` describes.
fn not_upgraded(node: NodeId, consequence: &str) -> Error {
    Error::refused(
        ErrorCode::OlderRelease,
        format!(
            "node {node} runs a different application version, which would {consequence}. That \
             node must support the command, so upgrade it first"
        ),
    )
}
