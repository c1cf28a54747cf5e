//! Simulates an operator who guards a new rule, deletes the guard as soon as the members' statuses
//! allow it, and then replaces every member.
//!
//! Members take snapshots and lose power at random, also in the middle of a replacement. After each
//! step, every member must serve exactly the acknowledged history.

use std::{collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use rand::{prelude::*, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{
    At, Environment, Error, Node, StateMachine, runtime::AsyncRuntime, storage::Identity,
};
use sixbells_jepsen::internal::{
    Host, Links, SimNetwork, SimRuntime,
    cluster::address,
    world,
    world::{Settings, World, disk::SimDisk, log::SimLog},
};
use tokio::sync::oneshot;

const ORIGINAL: u8 = 0;
const GUARDED: u8 = 1;
const GUARD_DELETED: u8 = 2;

const FOUNDERS: [Host; 3] = [1, 2, 3];

/// The prices of all purchases. Version 1 raises the price.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Shop<const BUILD: u8> {
    prices: Vec<u64>,
}

impl<const BUILD: u8> StateMachine for Shop<BUILD> {
    const RELEASE: u32 = if BUILD == ORIGINAL { 0 } else { 1 };
    type Command = ();
    type Response = u64;
    type Query = ();
    type Answer = Vec<u64>;

    fn apply(&mut self, (): ()) -> u64 {
        self.apply_at((), &At::default())
    }

    fn apply_at(&mut self, (): (), at: &At) -> u64 {
        let price = if BUILD == GUARD_DELETED || at.release() >= 1 { 120 } else { 100 };
        self.prices.push(price);
        price
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.prices.clone()
    }
}

type Member = Node<Shop<ORIGINAL>>;

/// Starts `work` on `host`. The result is lost if the host loses power.
fn run_on<T: 'static>(host: Host, work: impl Future<Output = T> + 'static) -> oneshot::Receiver<T> {
    let (sender, receiver) = oneshot::channel();
    world::spawn_on(host, async { drop(sender.send(work.await)) });
    receiver
}

struct Operator {
    rng: SmallRng,
    network: SimNetwork,
    disks: BTreeMap<Host, SimDisk>,
    members: BTreeMap<Host, Rc<Member>>,
    acknowledged: Vec<u64>,
}

impl Operator {
    async fn run(mut self) {
        for id in FOUNDERS {
            self.start::<ORIGINAL>(id).await;
        }
        for _ in 0..3 {
            self.buy_and_check().await;
            if self.rng.random_bool(0.5) {
                let id = self.any_member();
                self.call(id, async |node| node.snapshot().await).await;
            }
        }

        self.roll_out::<GUARDED>().await;
        for id in FOUNDERS {
            self.call(id, async |node| match node.status().snapshot_release {
                Some(1) => Ok(()),
                _ => Err(Error::Unavailable("no snapshot covers the activation".into())),
            })
            .await;
        }
        self.roll_out::<GUARD_DELETED>().await;

        for id in FOUNDERS {
            self.replace(id, id + 3).await;
            self.buy_and_check().await;
        }
        assert!(self.acknowledged.starts_with(&[100]) && self.acknowledged.ends_with(&[120]));
        for id in FOUNDERS {
            self.power_off(id + 3);
        }
    }

    async fn roll_out<const BUILD: u8>(&mut self) {
        for id in FOUNDERS {
            self.power_off(id);
            self.start::<BUILD>(id).await;
            self.buy_and_check().await;
        }
    }

    /// Replaces a member. A power failure may interrupt the first attempt.
    async fn replace(&mut self, old: Host, new: Host) {
        self.power_off(old);
        self.buy_and_check().await;
        let via = self.any_member();
        self.start::<GUARD_DELETED>(new).await;

        let replace = async move |node: &Member| node.replace(old, new, address(new)).await;
        let node = self.members[&via].clone();
        let first_attempt = run_on(via, async move { replace(&node).await });
        SimRuntime::sleep(Duration::from_millis(self.rng.random_range(0..100))).await;
        let victim = self.any_member();
        self.power_off(victim);
        self.start::<GUARD_DELETED>(victim).await;

        drop(first_attempt.await);
        self.call(via, replace).await;
    }

    async fn buy_and_check(&mut self) {
        let via = self.any_member();
        let key = self.acknowledged.len().to_string();
        let price = self
            .call(via, async move |node| node.handle().write_once_checked(&key, ()).await)
            .await;
        self.acknowledged.push(price);

        for id in self.members.keys() {
            let prices = self.call(*id, async |node| node.handle().read(()).await).await;
            assert_eq!(prices, self.acknowledged, "node {id}");
        }
    }

    /// Retries `request` on a member until it succeeds.
    async fn call<T: 'static>(
        &self,
        id: Host,
        request: impl AsyncFn(&Member) -> Result<T, Error> + 'static,
    ) -> T {
        let node = self.members[&id].clone();
        let deadline = world::now() + Duration::from_mins(1);
        let result = run_on(id, async move {
            loop {
                let result = request(&node).await;
                if result.is_ok() || world::now() > deadline {
                    return result;
                }
                SimRuntime::sleep(Duration::from_millis(20)).await;
            }
        });
        result.await.unwrap().unwrap()
    }

    fn any_member(&mut self) -> Host {
        *self.members.keys().choose(&mut self.rng).unwrap()
    }

    async fn start<const BUILD: u8>(&mut self, id: Host) {
        let fsync = Duration::from_millis(1)..Duration::from_millis(5);
        let disk = self.disks.entry(id).or_insert_with(|| SimDisk::new(id, fsync)).clone();
        let network = self.network.clone();
        let mut builder = Node::<Shop<BUILD>>::builder(id).simulate_executable(BUILD.into());
        if FOUNDERS.contains(&id) {
            builder = builder.peers(FOUNDERS.map(|id| (id, address(id))));
        }

        world::boot(id);
        disk.boot();
        let node = run_on(id, async move {
            let environment = Environment {
                log: Arc::new(SimLog::open(id, &disk, None)?),
                disk: Arc::new(disk),
                transport: Box::new(move |me: &Identity| network.node(id, address(id), me)),
            };
            builder.start_with::<SimRuntime>(environment).await.map(Node::spoken_to_as)
        });
        self.members.insert(id, Rc::new(node.await.unwrap().unwrap()));
    }

    fn power_off(&mut self, id: Host) {
        let node = self.members.remove(&id);
        world::kill(id);
        self.network.unplug(id);
        world::on(id, || drop(node));
        self.disks[&id].crash();
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn replacements_after_a_deleted_guard_serve_the_acknowledged_history() {
    for seed in 0..crate::seed_count(3, 50) {
        println!("seed {seed}");
        let (result, stats) = World::run(Settings { seed, ..Settings::default() }, async {
            let operator = Operator {
                rng: SmallRng::seed_from_u64(seed),
                network: SimNetwork::new(Links::default()),
                disks: BTreeMap::new(),
                members: BTreeMap::new(),
                acknowledged: Vec::new(),
            };
            operator.run().await;
        });
        assert_eq!(stats.panics, []);
        result.unwrap();
    }
}
