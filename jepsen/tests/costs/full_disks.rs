//! The application fills the disks with its own data, and an operator gets out by deleting half.

use std::{any::Any, collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{
    Config, Environment, Error, Handle, Mode, Node, StateMachine, Table, runtime::AsyncRuntime,
    storage::Identity,
};
use sixbells_jepsen::sim::{
    Host, Links, SimNetwork, SimRuntime,
    cluster::address,
    world::{self, Settings, World, disk::SimDisk, log::SimLog},
};

use crate::{ms, testbed::run_on};

const ROW_BYTES: usize = 250_000;
const MIB: u64 = 1 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Put(u64, Bytes),
    Delete(Range<u64>),
}

trait Store: StateMachine<Command = Command, Response = (), Query = (), Answer = u64> {}

macro_rules! store {
    ($name:ident, $rows:ty) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct $name {
            rows: $rows,
        }

        impl Store for $name {}

        impl StateMachine for $name {
            type Command = Command;
            type Response = ();
            type Query = ();
            type Answer = u64;

            fn apply(&mut self, command: Command) {
                match command {
                    Command::Put(key, row) => drop(self.rows.insert(key, row)),
                    Command::Delete(keys) => keys.for_each(|key| drop(self.rows.remove(&key))),
                }
            }

            fn query(&self, (): ()) -> u64 {
                self.rows.len() as u64
            }
        }
    };
}
store!(MapStore, BTreeMap<u64, Bytes>);
store!(TableStore, Table<u64, Bytes>);

struct Server<S: Store> {
    id: Host,
    disk: SimDisk,
    handle: Handle<S>,
    node: Option<Box<dyn Any>>,
}

impl<S: Store> Server<S> {
    async fn start(
        network: &SimNetwork,
        id: Host,
        members: &[Host],
        mode: Mode,
        capacity: u64,
    ) -> Self {
        let disk = SimDisk::new(id, ms(1)..ms(1));
        disk.set_capacity(capacity);
        let builder = Node::<S>::builder(id)
            .peers(members.iter().map(|id| (*id, address(*id))))
            .catch_panics(true)
            .config(Config { snapshot_bytes: 4 * MIB, ..Config::default() });

        world::boot(id);
        disk.boot();
        let network = network.clone();
        let volume = disk.clone();
        let started = run_on(id, async move {
            let environment = Environment {
                log: Arc::new(SimLog::open(id, &volume, None).unwrap()),
                disk: Arc::new(volume),
                transport: Box::new(move |me: &Identity| network.node(id, address(id), me)),
            };
            if mode == Mode::Strong {
                let node = builder.start_with::<SimRuntime>(environment).await.unwrap();
                (node.handle(), Box::new(node) as Box<dyn Any>)
            } else {
                let node = builder.start_eventual_with::<SimRuntime>(environment).await.unwrap();
                (node.handle(), Box::new(node) as Box<dyn Any>)
            }
        });
        let (handle, node) = started.await;
        SimRuntime::sleep(Duration::from_secs(5)).await;
        Self { id, disk, handle, node: Some(node) }
    }

    async fn write(&self, command: Command) -> Result<(), Error> {
        let handle = self.handle.clone();
        run_on(self.id, async move { handle.write(command).await }).await
    }

    /// Returns `false` if the row is still rejected after half a minute.
    async fn put(&self, key: u64) -> bool {
        // Random bytes, because snapshots are compressed.
        let mut row = vec![0; ROW_BYTES];
        SmallRng::seed_from_u64(key).fill_bytes(&mut row);
        let command = Command::Put(key, row.into());

        let deadline = world::now() + Duration::from_secs(30);
        while world::now() < deadline {
            let Err(error) = self.write(command.clone()).await else { return true };
            assert!(
                error.is_definite() && error.to_string().contains("disk space is short"),
                "{error}"
            );
            SimRuntime::sleep(ms(1_000)).await;
        }
        false
    }

    /// Returns the number of rows that fit.
    async fn fill(&self) -> u64 {
        let mut rows = 0;
        while self.put(rows).await {
            rows += 1;
        }
        println!("node {}: {rows} rows take {} MiB", self.id, self.disk.used_bytes() / MIB);
        assert!(rows >= 20, "only {rows} rows fit");
        rows
    }

    /// Deletes half of the `rows`, and writes a quarter again. Returns the new number of rows.
    async fn recover(&self, rows: u64) -> u64 {
        self.write(Command::Delete(0..rows / 2)).await.unwrap();
        for key in 0..rows / 4 {
            assert!(self.put(key).await, "row {key} was rejected after the delete");
        }
        SimRuntime::sleep(Duration::from_secs(5)).await;
        rows - rows / 2 + rows / 4
    }

    async fn count(&self) -> u64 {
        let handle = self.handle.clone();
        run_on(self.id, async move { handle.read(()).await }).await.unwrap()
    }
}

impl<S: Store> Drop for Server<S> {
    fn drop(&mut self) {
        world::kill(self.id);
        world::on(self.id, || drop(self.node.take()));
    }
}

fn simulate(test: impl AsyncFnOnce(&SimNetwork)) {
    let (finished, stats) = World::run(Settings::default(), async {
        let network = SimNetwork::new(Links::default());
        test(&network).await;
        (1..=3).for_each(|id| network.unplug(id));
    });
    assert_eq!(stats.panics, []);
    finished.unwrap();
}

fn assert_deleting_half_recovers<S: Store>(mode: Mode, capacity: u64) {
    simulate(async |network| {
        let starts = (1..=3).map(|id| Server::<S>::start(network, id, &[1, 2, 3], mode, capacity));
        let servers = join_all(starts).await;

        let rows = servers[0].fill().await;
        let rows = servers[0].recover(rows).await;

        for server in &servers {
            assert_eq!(server.count().await, rows);
        }
    });
}

#[test]
fn deleting_half_of_a_map_ends_a_full_disk() {
    assert_deleting_half_recovers::<MapStore>(Mode::Strong, 32 * MIB);
}

#[test]
fn deleting_half_of_a_table_ends_a_full_disk() {
    assert_deleting_half_recovers::<TableStore>(Mode::Strong, 44 * MIB);
}

#[test]
fn deleting_half_ends_a_full_disk_in_eventual_mode() {
    assert_deleting_half_recovers::<MapStore>(Mode::Eventual, 32 * MIB);
}

#[test]
fn one_full_node_does_not_stop_the_others() {
    simulate(async |network| {
        let starts = [(1, 100 * MIB), (2, 100 * MIB), (3, 2 * MIB)].map(|(id, capacity)| {
            Server::<MapStore>::start(network, id, &[1, 2, 3], Mode::Strong, capacity)
        });
        let servers = join_all(starts).await;
        for key in 0..20 {
            assert!(servers[0].put(key).await);
        }
    });
}

/// Each shard is a Raft group with its own directory, and sees the other only as less free space.
#[test]
fn two_shards_on_one_volume_recover() {
    const CAPACITY: u64 = 32 * MIB;
    simulate(async |network| {
        let first = Server::<MapStore>::start(network, 1, &[1], Mode::Strong, CAPACITY).await;
        let second = Server::<MapStore>::start(network, 2, &[2], Mode::Strong, CAPACITY).await;
        let disks = [first.disk.clone(), second.disk.clone()];
        world::spawn_on(world::HARNESS, async move {
            loop {
                disks[0].set_capacity(CAPACITY.saturating_sub(disks[1].used_bytes()));
                disks[1].set_capacity(CAPACITY.saturating_sub(disks[0].used_bytes()));
                SimRuntime::sleep(ms(2)).await;
            }
        });

        let rows = join_all([first.fill(), second.fill()]).await;
        let rows = join_all([first.recover(rows[0]), second.recover(rows[1])]).await;

        assert_eq!(join_all([first.count(), second.count()]).await, rows);
    });
}
