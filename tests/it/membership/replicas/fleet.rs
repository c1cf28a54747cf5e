//! A platform for replicas in memory: it starts processes, and attaches volumes to their positions.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use sixbells::{
    Builder, Client, ClientConfig, ErrorCode, Node, StartError, Status, Why, runtime::TokioRuntime,
    transport::memory::MemoryNetwork,
};
use tokio::task::{JoinHandle, LocalSet, spawn_local};

use crate::support::{
    Command, Ledger, NodeStorage, Wait, addr, eventually, wait_for_why, with_retries,
};

type Started = Result<Rc<Node<Ledger>>, String>;

pub(super) struct Fleet {
    pub(super) network: MemoryNetwork,
    /// The length of the list for the next starts.
    pub(super) size: u64,
    pub(super) heal_interval: Duration,
    pub(super) volumes: BTreeMap<u64, NodeStorage>,
    starting: BTreeMap<u64, JoinHandle<()>>,
    started: Rc<RefCell<BTreeMap<u64, Started>>>,
    /// The number of acknowledged increments.
    pub(super) writes: i64,
}

/// Runs `test` on the paused clock, with a cluster of `size` replicas that node 1 leads.
pub(super) fn with_fleet(size: u64, test: impl AsyncFnOnce(&mut Fleet)) {
    with_empty_fleet(size, async |fleet| {
        fleet.start_all();
        fleet.assert_serves(&Vec::from_iter(1..=size)).await;
        fleet.node(1).transfer_leadership(1).await.unwrap();
        test(fleet).await;
    });
}

pub(super) fn with_empty_fleet(size: u64, test: impl AsyncFnOnce(&mut Fleet)) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let mut fleet = Fleet {
            network: MemoryNetwork::default(),
            size,
            heal_interval: Duration::ZERO,
            volumes: BTreeMap::new(),
            starting: BTreeMap::new(),
            started: Rc::default(),
            writes: 0,
        };
        Box::pin(test(&mut fleet)).await;
    });
}

impl Fleet {
    pub(super) fn builder(&self, position: u64) -> Builder<Ledger> {
        let builder = Node::replica((1..=self.size).map(addr));
        builder.advertise(addr(position)).heal_interval(self.heal_interval)
    }

    pub(super) fn start_all(&mut self) {
        (1..=self.size).for_each(|position| self.start(position));
    }

    pub(super) fn start(&mut self, position: u64) {
        self.start_with(position, self.builder(position));
    }

    /// Starts a process in the background.
    pub(super) fn start_with(&mut self, position: u64, builder: Builder<Ledger>) {
        let volume = self.volumes.entry(position).or_default().clone();
        let network = self.network.clone();
        let started = self.started.clone();
        let process = async move {
            let result = loop {
                match builder.clone().start_on(volume.environment(&network, &addr(position))).await
                {
                    Err(StartError::Reassigned(_)) => {}
                    result => break result.map(Rc::new).map_err(|error| error.to_string()),
                }
            };
            started.borrow_mut().insert(position, result);
        };
        self.starting.insert(position, spawn_local(process));
    }

    pub(super) async fn crash(&mut self, position: u64) {
        if let Some(process) = self.starting.remove(&position) {
            process.abort();
            drop(process.await);
        }
        self.started.borrow_mut().remove(&position);
        self.volumes.entry(position).and_modify(|volume| *volume = volume.crash());
    }

    /// Crashes a replica, and returns its volume.
    pub(super) async fn detach(&mut self, position: u64) -> NodeStorage {
        self.crash(position).await;
        self.volumes.remove(&position).unwrap_or_default()
    }

    /// Restarts a replica on `volume`, and returns the previous one.
    pub(super) async fn mount(&mut self, position: u64, volume: NodeStorage) -> NodeStorage {
        let previous = self.detach(position).await;
        self.volumes.insert(position, volume);
        self.start(position);
        previous
    }

    pub(super) async fn wipe(&mut self, position: u64) -> NodeStorage {
        self.mount(position, NodeStorage::default()).await
    }

    pub(super) async fn restart(&mut self, position: u64) {
        self.crash(position).await;
        self.start(position);
    }

    pub(super) fn has_started(&self, position: u64) -> bool {
        self.started.borrow().contains_key(&position)
    }

    pub(super) async fn started(&self, position: u64) -> Started {
        eventually(&format!("replica {position} starts"), || self.has_started(position)).await;
        self.started.borrow()[&position].clone()
    }

    pub(super) fn node(&self, position: u64) -> Rc<Node<Ledger>> {
        self.started.borrow()[&position].clone().unwrap()
    }

    pub(super) fn status(&self, position: u64) -> Status {
        self.node(position).status()
    }

    pub(super) fn client(&self) -> Client<Ledger> {
        let transport = self.network.client::<TokioRuntime>("client", "sixbells");
        let addrs = (1..=self.size).map(addr);
        Client::with_transport::<TokioRuntime>(transport, addrs, ClientConfig::default()).unwrap()
    }

    pub(super) async fn wait_for_diagnosis(&self, position: u64, text: &str) -> Why {
        let node = self.started(position).await.unwrap();
        wait_for_why(async || node.why().await, |why| why.to_string().contains(text)).await
    }

    /// Waits for a warning of a replica, which may still be starting.
    pub(super) async fn wait_for_warning(&self, position: u64, text: &str) {
        let client = self.client();
        let mut wait = Wait::new(text);
        while !client.status_of(&addr(position)).await.is_ok_and(|it| it.to_string().contains(text))
        {
            wait.tick().await;
        }
    }

    pub(super) async fn wait_until_removed(&self, position: u64) {
        let node = self.started(position).await.unwrap();
        eventually("the node stops", || node.fault_code() == Some(ErrorCode::Removed)).await;
    }

    /// Waits until the positions have the IDs `voters` and are the only members. Then checks that
    /// each has every write, including a new one.
    pub(super) async fn assert_serves(&mut self, voters: &[u64]) {
        let expected: BTreeMap<_, _> = voters.iter().copied().zip((1..).map(addr)).collect();
        for position in 1..=voters.len() as u64 {
            let node = self.started(position).await.unwrap();
            let is_settled = || {
                let Status { voters, learners, .. } = node.status();
                let voters = voters.into_iter().map(|(id, voter)| (id, voter.addr));
                voters.eq(expected.clone()) && learners.is_empty() && node.ready().is_ok()
            };
            eventually(&format!("replica {position} has the voters {voters:?}"), is_settled).await;
        }

        self.writes += 1;
        assert_eq!(self.client().write(Command::Add(0, 1)).await, Ok(self.writes));
        for position in 1..=voters.len() as u64 {
            let handle = self.node(position).handle();
            assert_eq!(with_retries(async || handle.read(0).await).await, self.writes);
        }
    }

    /// Wipes a follower, and returns its volume as soon as the leader has added `learner`.
    pub(super) async fn begin_healing(&mut self, position: u64, learner: u64) -> NodeStorage {
        self.network.delay(Duration::from_millis(20));
        let volume = self.wipe(position).await;
        eventually("the learner is added", || self.status(1).learners.contains_key(&learner)).await;
        volume
    }
}
