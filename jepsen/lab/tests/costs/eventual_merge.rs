//! The calls of `apply` that eventual mode needs to merge two sites' writes after a partition.

use std::{num::NonZeroU32, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use sixbells::{Config, Environment, EventualNode, Node, runtime::AsyncRuntime, storage::Identity};
use sixbells_jepsen::internal::{
    Host, Link, Links, SimNetwork, SimRuntime,
    cluster::address,
    world,
    world::{Settings, World, disk::SimDisk, log::SimLog},
};

use super::{
    LAN, ms,
    testbed::{Counter, run_on, time_until},
};

const SITES: [Host; 2] = [1, 2];

/// The writes that each site accepts at a time. The sites take turns, so their writes interleave.
const BURST: u64 = 50;

const APPLIES_PER_WRITE_MAX: f64 = 5.0;

async fn start_site(id: Host, network: SimNetwork) -> Rc<EventualNode<Counter>> {
    // With small batches, a backlog of a few thousand writes is as many batches as a large one.
    let config = Config { append_bytes_max: 16 << 10, ..Config::default() };
    let builder = Node::builder(id).peers(SITES.map(|id| (id, address(id)))).config(config);
    let disk = SimDisk::new(id, LAN.fsync..LAN.fsync);

    world::boot(id);
    disk.boot();
    let node = run_on(id, async move {
        let environment = Environment {
            log: Arc::new(SimLog::open(id, &disk, None).unwrap()),
            disk: Arc::new(disk),
            transport: Box::new(move |me: &Identity| network.node(id, address(id), me)),
        };
        builder.start_eventual_with::<SimRuntime>(environment).await.unwrap()
    });
    Rc::new(node.await)
}

async fn write_at_each_site(nodes: &[Rc<EventualNode<Counter>>], count: u64) {
    for (id, node) in SITES.into_iter().zip(nodes) {
        let handle = node.handle();
        let results = run_on(id, async move {
            join_all((0..count).map(|_| handle.write(Bytes::from_static(&[0; 64])))).await
        });
        assert!(results.await.iter().all(Result::is_ok));
    }
}

/// Lets each site accept `backlog` writes during a partition, and asserts the cost of the merge.
fn assert_merge_cost(backlog: u64, bytes_per_second: Option<NonZeroU32>) {
    let seed = 1;
    println!("seed {seed}");
    let (result, stats) = World::run(Settings { seed, ..Settings::default() }, async {
        let network = SimNetwork::new(Links::default());
        let nodes = join_all(SITES.map(|id| start_site(id, network.clone()))).await;
        let status = |id: Host| world::on(id, || nodes[usize::from(id == 2)].status());
        write_at_each_site(&nodes, 1).await;
        time_until(|| SITES.iter().all(|id| status(*id).tentative == 0)).await;

        network.cut_both(1, 2);
        for _ in 0..backlog / BURST {
            write_at_each_site(&nodes, BURST).await;
            SimRuntime::sleep(ms(10)).await;
        }
        let applies_before = SITES.map(|id| status(id).applies);

        network.heal();
        if let Some(rate) = bytes_per_second {
            let links = [Link { from: 1, to: 2 }, Link { from: 2, to: 1 }];
            network.limit_bandwidth(&links, rate, world::now() + Duration::from_mins(10));
        }
        time_until(|| SITES.iter().all(|id| status(*id).tentative == 0)).await;
        let applies = SITES.map(|id| status(id).applies);

        for (id, node) in SITES.into_iter().zip(nodes) {
            world::kill(id);
            network.unplug(id);
            world::on(id, || drop(node));
        }
        applies.into_iter().zip(applies_before).map(|(after, before)| after - before).max()
    });

    assert_eq!(stats.panics, []);
    let per_write = result.unwrap().unwrap() as f64 / backlog as f64;
    println!("applies per merged write, with a backlog of {backlog}: {per_write:.1}");
    assert!(per_write <= APPLIES_PER_WRITE_MAX, "{per_write:.1} applies per merged write");
}

#[test]
fn merge_cost_is_proportional_to_the_backlog() {
    assert_merge_cost(600, None);
    assert_merge_cost(6_000, None);
}

/// A full batch times out on this link, so the sender shrinks its batches.
#[test]
fn merge_cost_is_the_same_on_a_slow_link() {
    assert_merge_cost(600, NonZeroU32::new(6 << 10));
}
