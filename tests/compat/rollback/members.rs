//! A cluster whose members run different builds. In strong mode, they are self-healing replicas,
//! as the manual recommends.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use futures_util::future::{LocalBoxFuture, join_all};
use serde_json::{Value, json};
use sixbells::{
    Config, Environment, Error, Handle, Mode, Node, StartError, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::memory::MemoryNetwork,
};

use super::{builds::base, changes::Writes};
use crate::support::{
    AnyNode, Hosts, PausedRuntime, addr, on_node, retry_until_accepted, sleep_secs,
};

pub(super) type Facts = BTreeSet<String>;

/// One build of the shop, without its types.
#[derive(Clone, Copy)]
pub(super) struct Build {
    pub(super) name: &'static str,
    pub(super) start: fn(Launch) -> LocalBoxFuture<'static, Result<Member, StartError>>,
}

impl PartialEq for Build {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

/// Returns the [`Build`] of a module in `builds`.
macro_rules! build {
    ($name:ident) => {
        super::members::Build {
            name: stringify!($name),
            start: super::members::start::<super::builds::$name::Shop>,
        }
    };
}
pub(super) use build;

/// The settings of one start of a node.
pub(super) struct Launch {
    id: u64,
    /// The node ID at each position. In strong mode, the replicas choose their own.
    node_ids: BTreeMap<u64, u64>,
    build: Build,
    mode: Mode,
    config: Config,
    environment: Environment,
    backup: Option<PathBuf>,
}

pub(super) fn start<S: StateMachine>(
    launch: Launch,
) -> LocalBoxFuture<'static, Result<Member, StartError>> {
    let Launch { id, node_ids, build, mode, config, environment, backup } = launch;
    let executable = crc32fast::hash(build.name.as_bytes()).into();

    let mut builder = match mode {
        Mode::Strong => Node::<S>::replica(node_ids.keys().copied().map(addr))
            .advertise(addr(id))
            .heal_interval(Duration::ZERO),
        Mode::Eventual => Node::<S>::builder(node_ids[&id])
            .peers(node_ids.iter().map(|(position, node)| (*node, addr(*position)))),
    };
    if let Some(backup) = backup {
        builder = builder.restore(backup);
    }
    let builder = builder.config(config).simulate_executable(executable);

    Box::pin(async move {
        let (handle, node) = match mode {
            Mode::Strong => {
                let node = builder.start_on(environment).await?;
                (node.handle(), AnyNode::Strong(node.spoken_to_as()))
            }
            Mode::Eventual => {
                let node = builder.start_eventual_with::<PausedRuntime>(environment).await?;
                (node.handle(), AnyNode::Eventual(node.spoken_to_as()))
            }
        };
        Ok(Member { build, node, caller: Box::new(handle) })
    })
}

/// Calls a build's methods in JSON.
trait Caller {
    /// Returns `None` if the build has no such command.
    fn write(&self, key: String, command: Value) -> LocalBoxFuture<'_, Option<Result<(), Error>>>;

    fn facts(&self) -> LocalBoxFuture<'_, Result<Facts, Error>>;
}

impl<S: StateMachine> Caller for Handle<S> {
    fn write(&self, key: String, command: Value) -> LocalBoxFuture<'_, Option<Result<(), Error>>> {
        Box::pin(async move {
            let command = serde_json::from_value(command).ok()?;
            Some(self.write_once_checked(key, command).await.map(drop))
        })
    }

    fn facts(&self) -> LocalBoxFuture<'_, Result<Facts, Error>> {
        Box::pin(async move {
            let answer = self.read(serde_json::from_value(json!({"Facts": {}})).unwrap()).await?;
            let mut answer = serde_json::to_value(answer).unwrap();
            Ok(serde_json::from_value(answer["Facts"].take()).unwrap())
        })
    }
}

/// A running node. Only `caller` depends on the build's types.
pub(super) struct Member {
    pub(super) build: Build,
    pub(super) node: AnyNode<base::Shop>,
    caller: Box<dyn Caller>,
}

impl Member {
    pub(super) fn is_ready(&self) -> bool {
        on_node!(&self.node, node => node.ready().is_ok())
    }

    /// Returns why the node has stopped serving, if it has.
    fn fault(&self) -> Option<String> {
        match &self.node {
            AnyNode::Strong(node) => node.status().fault,
            AnyNode::Eventual(node) => node.status().fault.or(node.status().outdated),
        }
    }
}

pub(super) struct Members {
    pub(super) mode: Mode,
    pub(super) hosts: Hosts,
    /// The length of the list of replicas.
    pub(super) size: u64,
    pub(super) running: BTreeMap<u64, Member>,
    /// The nodes that take a snapshot after each write from their next start on. This is for
    /// eventual mode, which has no call for a snapshot.
    pub(super) eager_snapshots: &'static [u64],
    /// The backup that starting nodes restore.
    pub(super) backup: Option<PathBuf>,
    /// What the acknowledged writes have promised.
    pub(super) acknowledged: Facts,
    /// Why nodes have refused to start or to serve.
    pub(super) refusals: Vec<String>,
    /// In eventual mode, the new node ID of each position that was wiped.
    replacements: BTreeMap<u64, u64>,
    real_disks: Option<tempfile::TempDir>,
    last_id: u32,
}

impl Members {
    pub(super) fn new(mode: Mode) -> Self {
        // Rare heartbeats make idle time cheap to simulate.
        let config = Config {
            heartbeat: Duration::from_millis(500),
            election_timeout: Duration::from_secs(2)..Duration::from_secs(3),
            state_hash_entries: 2,
            ..Config::default()
        };
        Self {
            mode,
            hosts: Hosts::new(3, config),
            size: 3,
            running: BTreeMap::new(),
            eager_snapshots: &[],
            backup: None,
            acknowledged: Facts::new(),
            refusals: Vec::new(),
            replacements: BTreeMap::new(),
            real_disks: None,
            last_id: 0,
        }
    }

    pub(super) fn use_real_disks(&mut self) {
        let dir = self.real_disks.insert(tempfile::tempdir().unwrap());
        self.hosts.use_real_disks(dir.path());
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        (1..=self.size).collect()
    }

    pub(super) async fn stop(&mut self, id: u64) {
        let Some(member) = self.running.remove(&id) else { return };
        if let Some(fault) = member.fault() {
            self.record_refusal(id, member.build, &fault);
        }
        member.node.shutdown().await;
    }

    fn node_id(&self, position: u64) -> u64 {
        self.replacements.get(&position).copied().unwrap_or(position)
    }

    /// Discards a member's data. In eventual mode, the position also gets a new node ID.
    pub(super) async fn wipe(&mut self, id: u64) {
        self.discard(id).await;

        let via = self.running.values().find(|member| member.is_ready());
        if let Some(AnyNode::Eventual(via)) = via.map(|member| &member.node) {
            let lost = self.node_id(id);
            let new = self.replacements.values().copied().fold(self.size, u64::max) + 1;
            retry_until_accepted(async || via.replace(lost, new, addr(id)).await).await;
            self.replacements.insert(id, new);
        }
    }

    async fn discard(&mut self, id: u64) {
        self.stop(id).await;
        self.hosts.storage.remove(&id);
        if let Some(dir) = &self.real_disks {
            std::fs::remove_dir_all(dir.path().join(id.to_string())).unwrap();
        }
    }

    /// Discards all nodes and their network.
    pub(super) async fn wipe_all(&mut self) {
        for id in self.ids() {
            self.discard(id).await;
        }
        self.replacements.clear();
        self.hosts.network = MemoryNetwork::default();
    }

    fn record_refusal(&mut self, id: u64, build: Build, reason: &str) {
        let refusal = format!("node {id} on `{}`: {reason}", build.name);
        // A diverged member is told to discard its data, which may be the only correct copy.
        assert!(!reason.contains("state differs") && !reason.contains("diverged"), "{refusal}");
        let advises_restore = reason.contains("restore the backup with this version");
        assert!(
            !(advises_restore && reason.contains("upgraded to application version")),
            "the restore would be refused too: {refusal}"
        );
        assert!(
            !(reason.contains("has a value in the field") && reason.contains("To recover,")),
            "guesses hide the remedy: {refusal}"
        );
        self.refusals.push(refusal);
    }

    /// Returns whether a node has refused with these words.
    pub(super) fn has_refusal(&self, words: &str) -> bool {
        self.refusals.iter().any(|refusal| refusal.contains(words))
    }

    fn launch(&mut self, id: u64, build: Build) -> Launch {
        let mut config = self.hosts.config.clone();
        if self.mode == Mode::Eventual && self.eager_snapshots.contains(&id) {
            config.snapshot_entries = 1;
        }
        // The tasks of an earlier run must not modify the storage.
        self.hosts.storage.entry(id).and_modify(|storage| *storage = storage.copy());

        let environment = self.hosts.environment(id);
        // In strong mode, the other members receive the restored state as a snapshot.
        let backup = self.backup.clone().filter(|_| self.mode == Mode::Eventual || id == 1);
        let node_ids = self.ids().into_iter().map(|id| (id, self.node_id(id))).collect();
        Launch { id, node_ids, build, mode: self.mode, config, environment, backup }
    }

    /// Restarts these members together. Returns whether all of them then serve.
    pub(super) async fn deploy(&mut self, ids: &[u64], build: Build) -> bool {
        self.restart(ids, build).await;
        sleep_secs(1).await;

        let mut all_serve = true;
        for id in ids {
            all_serve &= self.facts(*id).await.is_some();
        }
        all_serve
    }

    /// Restarts these members together, and returns as soon as each has started or refused.
    pub(super) async fn restart(&mut self, ids: &[u64], build: Build) {
        self.restart_each(ids.iter().map(|id| (*id, build)).collect()).await;
    }

    /// Like [`restart`](Self::restart), with a build for each member.
    pub(super) async fn restart_each(&mut self, mut starting: Vec<(u64, Build)>) {
        for (id, _) in &starting {
            self.stop(*id).await;
        }

        while !starting.is_empty() {
            let starts = starting
                .iter()
                .map(|(id, build)| within_secs(15, (build.start)(self.launch(*id, *build))));
            let results = join_all(starts).await;
            for ((id, build), result) in std::mem::take(&mut starting).into_iter().zip(results) {
                match result {
                    Some(Ok(member)) => drop(self.running.insert(id, member)),
                    // A healing replica restarts under its new ID.
                    Some(Err(StartError::Reassigned(_))) => starting.push((id, build)),
                    Some(Err(error)) => self.record_refusal(id, build, &error.to_string()),
                    None => self.record_refusal(id, build, "it is not admitted"),
                }
            }
        }
    }

    /// Restarts one member after another, and halts at the first that does not serve, as a
    /// StatefulSet does.
    pub(super) async fn roll_out(&mut self, ids: &[u64], build: Build) -> bool {
        for id in ids {
            if !self.deploy(&[*id], build).await {
                return false;
            }
        }
        true
    }

    /// Reads a member's state. Returns `None` if the member does not serve within a few seconds.
    pub(super) async fn facts(&self, id: u64) -> Option<Facts> {
        let member = self.running.get(&id)?;
        for _ in 0..8 {
            if on_node!(&member.node, node => node.status().fault).is_some() {
                return None;
            }
            if member.is_ready()
                && let Some(Ok(facts)) = within_secs(2, member.caller.facts()).await
            {
                return Some(facts);
            }
            sleep_secs(1).await;
        }
        None
    }

    /// Sends `writes` through a member, except those that its build cannot express.
    pub(super) async fn send(&mut self, via: u64, writes: Writes) -> Result<(), Error> {
        self.last_id += 1;
        for (nth, write) in writes(self.last_id).into_iter().enumerate() {
            let key = format!("{}-{nth}", self.last_id);
            if let Some(result) = self.running[&via].caller.write(key, write.command).await {
                result?;
                self.acknowledged.extend(write.fact);
            }
        }
        Ok(())
    }

    pub(super) fn strong(&self, id: u64) -> Option<&Node<base::Shop>> {
        match &self.running.get(&id)?.node {
            AnyNode::Strong(node) => Some(node),
            AnyNode::Eventual(_) => None,
        }
    }

    /// Asks these members for a snapshot in strong mode. One that has stopped serving takes none.
    pub(super) async fn snapshot(&self, ids: &[u64]) {
        for node in ids.iter().filter_map(|id| self.strong(*id)) {
            within_secs(5, node.snapshot()).await;
        }
    }

    /// Returns as soon as this member is a voter.
    pub(super) async fn wait_until_voter(&self, id: u64) {
        let node = self.strong(id).unwrap();
        let is_voter = async {
            while !node.status().voters.contains_key(&node.status().id) {
                TokioRuntime::sleep(Duration::from_millis(1)).await;
            }
        };
        within_secs(30, is_voter).await.unwrap();
    }

    pub(super) async fn make_leader(&self, id: u64) {
        if let Some(node) = self.strong(id) {
            node.transfer_leadership(node.status().id).await.unwrap();
            sleep_secs(1).await;
        }
    }

    /// Asserts that serving members of one build have the same state.
    pub(super) async fn assert_equal_builds_agree(&self, when: &str) {
        let mut facts_by_build = BTreeMap::new();
        for (id, member) in &self.running {
            let Some(facts) = self.facts(*id).await else { continue };
            let name = member.build.name;
            let (first, expected) = facts_by_build.entry(name).or_insert((id, facts.clone()));
            assert_eq!(facts, *expected, "{when}, nodes {id} and {first} on `{name}` differ");
        }
    }
}

/// Returns `None` if `future` takes longer.
async fn within_secs<T>(seconds: u64, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = sleep_secs(seconds) => None,
    }
}
