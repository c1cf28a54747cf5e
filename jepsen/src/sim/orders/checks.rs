//! What must hold after each order of a night.
//!
//! Owns [`Outside`], a client behind a load balancer that lives all night, writes, and watches.
//!
//! What must hold
//! - Some seconds after one of two clusters that were one can call the other, at most one acknowledges writes.
//! - A new cluster on empty disks serves nothing while a member that has the data calls it.
//! - While the newest cluster serves, the client behind the load balancer can write, and its watch hears of that.
//! - Positions and fencing tokens never mean two things: see `ledger`.
//! - A rolling restart forgets no changes.
//!
//! Does not: ask that a cluster serves in the middle of the night. The operator may have left it without a majority.

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::future::{join_all, select};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{Client, ClientConfig, StateMachine, runtime::AsyncRuntime};
use tokio::sync::oneshot;

use super::{ledger::Id, night::Night};
use crate::{
    sim::{
        Host, SimRuntime,
        cluster::{CLUSTER, Cluster},
        liveness::within,
        network::Balancer,
        rivals::NOTICED,
        runtime::date,
        witness::Subject,
        world::{self, Stream},
    },
    subject::{Answer, Numbered, Question},
    suite::Op,
};

/// How long the operator waits to see whether the cluster serves.
const PATIENCE: Duration = Duration::from_secs(8);

/// How long the client behind the load balancer may take. It stays with a cluster for 10 s after that last had a leader.
const CLIENT_MAX: Duration = Duration::from_secs(25);

/// How soon a member that has the data must call a new cluster. Later, that one may be in use.
const SOON: Duration = Duration::from_secs(5);

/// The numbers of the night's commands begin here.
const NUMBERS: u64 = 1 << 50;

/// How many commands made a state, and their hash.
type Summary = (u64, u64);

/// See the module.
pub(super) struct Outside<S: StateMachine> {
    host: Host,
    balancer: Arc<Balancer>,
    client: Client<Subject<S>>,
    /// What its watch has last heard.
    heard: Arc<Mutex<Option<Summary>>>,
}

fn summary<S: StateMachine>(answer: &Answer<S>) -> Option<Summary> {
    match answer {
        Answer::Summary { position, chain, .. } => Some((*position, *chain)),
        Answer::Machine(_) | Answer::Order(_) => None,
    }
}

impl<S: StateMachine> Outside<S> {
    pub(super) fn new(cluster: &Cluster<S>, host: Host) -> Self {
        world::boot(host);
        let balancer = Balancer::new(&cluster.network, host, CLUSTER);
        let config = ClientConfig {
            cluster: CLUSTER.to_owned(),
            deadline: Duration::from_secs(4),
            ..ClientConfig::default()
        };
        let client =
            Client::with_transport::<SimRuntime>(balancer.clone(), [Balancer::ADDRESS], config);
        let client =
            client.unwrap_or_else(|error| unreachable!("the settings of a client: {error}"));
        let heard = Arc::new(Mutex::new(None));
        let (mut watch, told) = (client.watch(Question::Summary), heard.clone());
        world::spawn_on(host, async move {
            loop {
                match watch.next().await {
                    Ok(answer) => {
                        *told.lock().unwrap_or_else(PoisonError::into_inner) =
                            summary::<S>(&answer);
                    }
                    Err(_) => SimRuntime::sleep(Duration::from_millis(200)).await,
                }
            }
        });
        Self { host, balancer, client, heard }
    }
}

impl<S: StateMachine> Drop for Outside<S> {
    fn drop(&mut self) {
        world::kill(self.host);
    }
}

impl<S: StateMachine> Night<'_, S> {
    /// A new command of the workload.
    fn command(&self) -> Result<Numbered<S>, String> {
        let mut rng = world::draw(Stream::Load, |rng| SmallRng::seed_from_u64(rng.random()));
        let mut fresh = (self.suite.generator)();
        let writes = (0..1_000).find_map(|_| match fresh.next_at(&mut rng, date()) {
            Op::Write(command) => Some(command),
            Op::Read(_) => None,
        });
        let command = writes.ok_or("the workload has no write")?;
        Ok(Numbered { number: NUMBERS + rng.random_range(0..NUMBERS), command })
    }

    /// Writes through a node's own handle.
    pub(super) async fn write_at(&self, node: Host) -> Result<(), String> {
        let command = self.command()?;
        match self.cluster.ask(node, |node| async move { node.handle().write(command).await }).await
        {
            Some(written) => written.map(drop).map_err(|error| error.to_string()),
            None => Err("it does not answer".to_owned()),
        }
    }

    /// The machines through which a write is acknowledged now.
    async fn acknowledging(&self) -> BTreeSet<Host> {
        let asked =
            self.disks.keys().map(async |node| self.write_at(*node).await.ok().map(|()| *node));
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// What a node's cluster holds, and the position of its last change.
    async fn state_at(&self, node: Host) -> Option<(Summary, u64)> {
        let read = self.cluster.ask(node, |node| async move {
            let mut watch = node.handle().watch(Question::Summary);
            Some((summary::<S>(&watch.next().await.ok()?)?, watch.position()))
        });
        read.await?
    }

    /// The fencing token of work that begins at the leader now.
    async fn token_at(&self, leader: Host) -> Option<u64> {
        let begun = self.cluster.ask(leader, |node| async move {
            let (tell, told) = oneshot::channel();
            let tell = Mutex::new(Some(tell));
            let work = node.while_leading(|lead| {
                let tell = tell.lock().unwrap_or_else(PoisonError::into_inner).take();
                let _ = tell.map(|tell| tell.send(lead.token()));
                std::future::pending()
            });
            let patience = SimRuntime::timeout(SOON, told);
            match select(pin!(patience), pin!(work)).await {
                futures_util::future::Either::Left((token, _)) => token.ok()?.ok(),
                futures_util::future::Either::Right(_) => None,
            }
        });
        begun.await?
    }

    /// The leader, once a write has gone through it. `None` if the cluster does not serve.
    async fn serving(&self) -> Option<Host> {
        let served = async || {
            let leader = self.leader()?;
            self.write_at(leader).await.ok().map(|()| leader)
        };
        within(PATIENCE, "", served).await.ok()
    }

    /// Checks everything that must hold between two orders.
    pub(super) async fn check(&mut self) -> Result<(), String> {
        self.check_rivals().await?;
        let Some(leader) = self.serving().await else { return Ok(()) };
        if let (Some(token), Some((_, position))) =
            (self.token_at(leader).await, self.state_at(leader).await)
        {
            self.ledger.note(self.current, (position, token), self.cluster.clocks_run_right())?;
        }
        let outside = self.check_outside().await;
        // The cluster may have ceased to serve meanwhile, such as for another one that has found it.
        match outside.is_err() && self.serving().await.is_none() {
            true => Ok(()),
            false => outside,
        }
    }

    async fn check_rivals(&self) -> Result<(), String> {
        let are_rivals = |one: Id, other: Id| one != other && self.ledger.were_one(one, other);
        let wanted = self.cluster.wanted();
        let running = || self.disks.iter().filter(|(node, _)| wanted.contains(node));
        let pairs = running().flat_map(|(from, one)| {
            running().filter(|(_, other)| are_rivals(*one, **other)).map(|(to, _)| (*from, *to))
        });
        let mut pairs: Vec<(Host, Host)> = pairs.collect();
        if pairs.is_empty() {
            return Ok(());
        }
        let began = world::now();
        SimRuntime::sleep(SOON).await;
        pairs.retain(|(from, to)| self.cluster.network.last_call(*from, *to) > Some(began));
        // Old members first have to elect a leader.
        SimRuntime::sleep(NOTICED).await;
        let acknowledging = self.acknowledging().await;
        let both = |among: &BTreeSet<Host>, (from, to): &(Host, Host)| {
            among.contains(from) && among.contains(to)
        };
        if !pairs.is_empty() {
            world::reach("the operator let two clusters meet that were one");
        }
        pairs.retain(|pair| both(&acknowledging, pair));
        if pairs.is_empty() {
            return Ok(());
        }
        // One of them may have begun to serve only a moment ago.
        SimRuntime::sleep(NOTICED).await;
        let acknowledging = self.acknowledging().await;
        match pairs.iter().find(|pair| both(&acknowledging, pair)) {
            Some((from, to)) => Err(format!(
                "nodes {from} and {to} are in two clusters that were one. Node {from} has called node {to} since {:.3} s, and both \
                 still acknowledge writes",
                (began + SOON).as_secs_f64()
            )),
            None => Ok(()),
        }
    }

    /// Right after the first members were started on empty disks.
    pub(super) async fn check_empty(&self) -> Result<(), String> {
        let (began, empty) = (world::now(), self.machines(self.current));
        let is_called_since =
            |at| empty.iter().any(|node| self.cluster.network.last_mistaken(*node) > Some(at));
        SimRuntime::sleep(SOON).await;
        if !is_called_since(began) {
            return Ok(());
        }
        world::reach("a member with the data called an empty cluster");
        let acknowledging = self.acknowledging().await;
        match empty.iter().find(|node| acknowledging.contains(node)) {
            Some(node) => Err(format!(
                "a member that has the data calls the empty cluster, and node {node} acknowledges a write"
            )),
            None => Ok(()),
        }
    }

    /// The client behind the load balancer writes, and its watch hears of that. The balancer leads to a follower, if there is one.
    async fn check_outside(&self) -> Result<(), String> {
        let (leader, acknowledging) = (self.leader(), self.acknowledging().await);
        let members = self.members();
        let serving = members.iter().filter(|node| {
            acknowledging.contains(node) && self.disks.get(node) == Some(&self.current)
        });
        let Some(node) = serving.min_by_key(|node| Some(**node) == leader).copied() else {
            return Ok(());
        };
        let Outside { balancer, client, heard, .. } = &self.outside;
        balancer.leads_to(self.cluster.address_of(node));
        let Some((before, _)) = self.state_at(node).await else { return Ok(()) };
        let mut error = String::new();
        let write = async || {
            client.write(self.command().ok()?).await.map_err(|e| error = e.to_string()).ok()
        };
        let written =
            within(CLIENT_MAX, "a client behind a load balancer cannot write", write).await;
        written.map_err(|why| format!("{why}: {error}"))?;
        if self.state_at(node).await.is_some_and(|(after, _)| after == before) {
            return Err(
                "a write was acknowledged and not applied, so its session means two things"
                    .to_owned(),
            );
        }
        let is_told = async || {
            let (state, _) = self.state_at(node).await?;
            (*heard.lock().unwrap_or_else(PoisonError::into_inner) == Some(state)).then_some(())
        };
        within(
            CLIENT_MAX,
            "a watcher behind a load balancer has not heard of the last change",
            is_told,
        )
        .await
    }

    /// Lets all members take a snapshot, and restarts them in turn. The last changes must still be there.
    pub(super) async fn restart_in_turn(&self) -> Result<(), String> {
        let (cluster, members) = (self.cluster, self.members());
        let Some(leader) = self.serving().await else { return Ok(()) };
        let from = self.state_at(leader).await.map(|(_, position)| position);
        let acknowledging = self.acknowledging().await;
        let is_whole = members.len() > 1
            && !self.is_cut
            && members.iter().all(|node| {
                acknowledging.contains(node) && self.disks.get(node) == Some(&self.current)
            });
        let Some(from) = from.filter(|_| is_whole) else { return Ok(()) };
        for node in &members {
            cluster.ask(*node, |node| async move { node.snapshot().await }).await;
        }
        for node in &members {
            cluster.shut_down(*node, world::now()).await;
            cluster.start(*node).await;
            if within(CLIENT_MAX, "", async || self.write_at(*node).await.ok()).await.is_err() {
                // Its `peers` may be wrong.
                return Ok(());
            }
            SimRuntime::sleep(SOON).await;
        }
        let next = cluster
            .ask(leader, |node| async move { node.handle().changes(from).next().await.map(drop) });
        match next.await {
            Some(Err(error)) if error.refusal().is_some() => {
                Err(format!("the last changes before the restarts are gone: {error}"))
            }
            _ => Ok(()),
        }
    }
}
