//! The application fills the disks with its own data, and an operator gets out by deleting half.
//! Meanwhile, members restart, and `why` names the disk that is full.

use std::{any::Any, collections::BTreeMap, ops::Range, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{join_all, join3};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{
    Config, Environment, Error, Handle, Mode, Node, StateMachine, Status, Table,
    runtime::AsyncRuntime, storage::Identity, why::Cause,
};
use sixbells_jepsen::internal::{
    Host, Links, SimNetwork, SimRuntime,
    cluster::address,
    world,
    world::{Settings, World, disk::SimDisk, log::SimLog},
};

use crate::{
    ms,
    testbed::{run_on, time_until},
};

const ROW_BYTES: usize = 250_000;
const MIB: u64 = 1 << 20;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Put(u64, Bytes),
    Delete(Range<u64>),
    /// Writes the rows again, without growing the log.
    Rewrite(Range<u64>),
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
                    Command::Rewrite(keys) => keys.for_each(|key| {
                        let row = self.rows.remove(&key).unwrap();
                        self.rows.insert(key, row);
                    }),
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

#[derive(Clone, Copy, Debug)]
struct Options {
    members: &'static [Host],
    mode: Mode,
    catches_panics: bool,
    capacity: u64,
}

const RECOMMENDED: Options =
    Options { members: &[1, 2, 3], mode: Mode::Strong, catches_panics: true, capacity: 200 * MIB };

struct Server<S: Store> {
    id: Host,
    network: SimNetwork,
    disk: SimDisk,
    handle: Handle<S>,
    node: Option<Rc<dyn Any>>,
}

impl<S: Store> Server<S> {
    /// Starts three members. In strong mode, node 1 is the leader.
    async fn start_three(network: &SimNetwork, options: Options) -> [Self; 3] {
        let start = |id| Self::start(network, id, options);
        let servers: [Self; 3] = join3(start(1), start(2), start(3)).await.into();
        if options.mode == Mode::Strong {
            servers[0].take_leadership().await;
        }
        servers
    }

    async fn start(network: &SimNetwork, id: Host, options: Options) -> Self {
        let disk = SimDisk::new(id, ms(1)..ms(1));
        disk.set_capacity(options.capacity);
        Self::start_on(network, id, disk, options).await
    }

    async fn start_on(network: &SimNetwork, id: Host, disk: SimDisk, options: Options) -> Self {
        let builder = Node::<S>::builder(id)
            .peers(options.members.iter().map(|id| (*id, address(*id))))
            .catch_panics(options.catches_panics)
            .config(Config { snapshot_bytes: 4 * MIB, ..Config::default() });

        world::boot(id);
        disk.boot();
        let links = network.clone();
        let volume = disk.clone();
        let started = run_on(id, async move {
            let environment = Environment {
                log: Arc::new(SimLog::open(id, &volume, None).unwrap()),
                disk: Arc::new(volume),
                transport: Box::new(move |me: &Identity| links.node(id, address(id), me)),
            };
            if options.mode == Mode::Strong {
                let node = builder.start_with::<SimRuntime>(environment).await.unwrap();
                (node.handle(), Rc::new(node) as Rc<dyn Any>)
            } else {
                let node = builder.start_eventual_with::<SimRuntime>(environment).await.unwrap();
                (node.handle(), Rc::new(node) as Rc<dyn Any>)
            }
        });
        let (handle, node) = started.await;
        SimRuntime::sleep(Duration::from_secs(5)).await;
        Self { id, network: network.clone(), disk, handle, node: Some(node) }
    }

    fn stop(self) -> SimDisk {
        self.disk.clone()
    }

    fn strong_node(&self) -> Rc<Node<S>> {
        self.node.clone().unwrap().downcast().unwrap()
    }

    fn status(&self) -> Status {
        world::on(self.id, || self.strong_node().status())
    }

    async fn take_leadership(&self) {
        let node = self.strong_node();
        let id = self.id;
        run_on(id, async move { node.transfer_leadership(id).await }).await.unwrap();
    }

    async fn snapshot(&self) {
        let node = self.strong_node();
        run_on(self.id, async move { node.snapshot().await }).await.unwrap();
    }

    /// Lets another program take the rest of the disk.
    fn leave_free(&self, bytes: u64) {
        self.disk.set_capacity(self.disk.used_bytes() + bytes);
    }

    async fn put_all(&self, keys: Range<u64>) {
        for key in keys {
            assert!(self.put(key).await, "row {key} was rejected");
        }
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
        self.put_all(0..rows / 4).await;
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
        self.network.unplug(self.id);
        world::on(self.id, || drop(self.node.take()));
        self.disk.exit();
    }
}

fn simulate<T>(test: impl AsyncFnOnce(&SimNetwork) -> T) -> T {
    let (result, stats) =
        World::run(Settings::default(), async { test(&SimNetwork::new(Links::default())).await });
    assert_eq!(stats.panics, []);
    result.unwrap()
}

/// Returns the number of rows that fit.
fn assert_deleting_half_recovers<S: Store>(options: Options) -> u64 {
    println!("{options:?}");
    simulate(async |network| {
        let servers = Server::<S>::start_three(network, options).await;

        let fitted = servers[0].fill().await;
        let rows = servers[0].recover(fitted).await;

        for server in &servers {
            assert_eq!(server.count().await, rows);
        }
        fitted
    })
}

fn assert_recovers_off_and_on<S: Store>(capacity: u64) {
    let [off, on] = [false, true].map(|catches_panics| {
        assert_deleting_half_recovers::<S>(Options { catches_panics, capacity, ..RECOMMENDED })
    });
    assert!(10 * on >= 9 * off, "{on} rows fit with `catch_panics`, and {off} without");
}

#[test]
fn deleting_half_of_a_map_ends_a_full_disk() {
    assert_recovers_off_and_on::<MapStore>(32 * MIB);
}

#[test]
fn deleting_half_of_a_table_ends_a_full_disk() {
    assert_recovers_off_and_on::<TableStore>(44 * MIB);
}

#[test]
fn deleting_half_ends_a_full_disk_in_eventual_mode() {
    let options = Options { mode: Mode::Eventual, capacity: 32 * MIB, ..RECOMMENDED };
    assert_deleting_half_recovers::<MapStore>(options);
}

#[test]
fn one_full_node_does_not_stop_the_others() {
    simulate(async |network| {
        let starts = [(1, 100 * MIB), (2, 100 * MIB), (3, 2 * MIB)].map(|(id, capacity)| {
            Server::<MapStore>::start(network, id, Options { capacity, ..RECOMMENDED })
        });
        join_all(starts).await[0].put_all(0..20).await;
    });
}

/// Node 3 misses a few small commands, and leadership moves before it returns.
fn assert_follower_restarts_on_short_disks<S: Store>() {
    const ROWS: u64 = 48;
    for catches_panics in [false, true] {
        simulate(async |network| {
            let options = Options { catches_panics, ..RECOMMENDED };
            let [first, second, third] = Server::<S>::start_three(network, options).await;
            first.put_all(0..ROWS).await;
            join_all([&first, &second, &third].map(Server::snapshot)).await;
            // The second round takes the space that the log has released.
            for _ in 0..2 {
                for server in [&first, &second, &third] {
                    server.leave_free(14 * MIB);
                }
                SimRuntime::sleep(ms(2_500)).await;
            }

            let disk = third.stop();
            for key in 0..8 {
                first.write(Command::Put(ROWS + key, Bytes::new())).await.unwrap();
                SimRuntime::sleep(ms(700)).await;
            }
            second.take_leadership().await;
            let third = Server::<S>::start_on(network, 3, disk, options).await;

            assert_eq!(third.count().await, ROWS + 8);
        });
    }
}

#[test]
fn follower_with_a_map_restarts_on_short_disks() {
    assert_follower_restarts_on_short_disks::<MapStore>();
}

#[test]
fn follower_with_a_table_restarts_on_short_disks() {
    assert_follower_restarts_on_short_disks::<TableStore>();
}

/// A row fills a segment, so the entries that are spared for followers keep closed segments alive.
#[test]
fn disk_that_fills_just_after_a_segment_rotates_gets_the_old_segments_back() {
    simulate(async |network| {
        let servers = Server::<TableStore>::start_three(network, RECOMMENDED).await;
        servers[0].put_all(0..7).await;
        servers[0].write(Command::Delete(0..0)).await.unwrap();

        for server in &servers {
            server.snapshot().await;
            let used_bytes = server.disk.used_bytes();
            server.leave_free(6 * MIB);
            time_until(|| server.disk.used_bytes() < used_bytes - MIB).await;
        }

        servers[0].write(Command::Delete(0..1)).await.unwrap();
        for server in &servers {
            assert_eq!(server.count().await, 6);
        }
    });
}

#[test]
fn why_blames_the_disk_that_is_too_full_to_export_or_import_a_table() {
    simulate(async |network| {
        let [leader, _second, third] =
            Server::<TableStore>::start_three(network, RECOMMENDED).await;
        let disk = third.stop();
        leader.put_all(0..28).await;
        leader.snapshot().await;
        leader.leave_free(5 * MIB);
        time_until(|| leader.status().purged == leader.status().applied).await;

        let assert_advice = async |expected: &str| {
            for second in 0.. {
                let node = leader.strong_node();
                let why = run_on(1, async move { node.why().await }).await;
                let advises = |cause, text: &str| {
                    why.findings.iter().any(|it| it.cause == cause && it.next.contains(text))
                };
                assert!(second < 30 && !advises(Cause::ReleasesDiffer, ""), "{why}");
                if advises(Cause::SnapshotStuck, expected) && advises(Cause::FullDisk, "Enlarge") {
                    return;
                }
                SimRuntime::sleep(ms(1_000)).await;
            }
        };

        SimRuntime::sleep(ms(1_000)).await;
        leader.leave_free(5 * MIB);
        let third = Server::<TableStore>::start_on(network, 3, disk, RECOMMENDED).await;
        assert_advice("sending node").await;

        // The snapshot's file fits, but its rows do not.
        third.leave_free(12 * MIB);
        leader.leave_free(500 * MIB);
        assert_advice("Free disk space on the receiving node").await;

        third.leave_free(500 * MIB);
        time_until(|| third.status().applied == leader.status().applied).await;
    });
}

#[test]
fn constant_data_takes_similar_space_on_the_leader_and_a_follower() {
    simulate(async |network| {
        let servers = Server::<TableStore>::start_three(network, RECOMMENDED).await;
        servers[0].put_all(0..4).await;
        join_all(servers.iter().map(Server::snapshot)).await;
        // A copy of the state from before the first checkpoint would refer to no page.
        servers[1].take_leadership().await;

        for _ in 0..20 {
            servers[1].write(Command::Rewrite(0..4)).await.unwrap();
            SimRuntime::sleep(ms(100)).await;
            join_all(servers.iter().map(Server::snapshot)).await;
        }

        let [follower, leader, _] = servers.each_ref().map(|server| server.disk.used_bytes());
        assert!(leader <= 2 * follower, "{leader} bytes against {follower}");
    });
}

/// Each shard is a Raft group with its own directory, and sees the other only as less free space.
#[test]
fn two_shards_on_one_volume_recover() {
    const CAPACITY: u64 = 32 * MIB;
    simulate(async |network| {
        let alone = |members| Options { members, capacity: CAPACITY, ..RECOMMENDED };
        let first = Server::<MapStore>::start(network, 1, alone(&[1])).await;
        let second = Server::<MapStore>::start(network, 2, alone(&[2])).await;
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
