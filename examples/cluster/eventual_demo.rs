//! The eventual consistency demo: both sides of a network partition sell the same seats.
//!
//! Every sale is acknowledged as tentative and returns a receipt. After the partition heals, the
//! nodes agree on one order, and each receipt reports whether its sale is final or revoked.
//!
//! The demo passes if all three nodes converge, each seat has one owner, and the other buyer of
//! each seat receives a revocation notice.

use std::time::Duration;

use anyhow::{bail, ensure};
use sixbells::{Client, EventualStatus, Receipt, RevokedAnswer, Settled};
use tokio::time::{Instant, sleep};

use crate::{
    kv::{Answer, Command, Kv, Query},
    processes::Cluster,
    terminal::{outln, stdin_lines},
};

const SEATS: u64 = 8;

/// The node on the minority side of the partition.
const ISOLATED_NODE: u64 = 3;

/// A sale that a node has acknowledged.
struct Sale {
    seat: String,
    buyer: String,
    receipt: Receipt<Kv>,
}

pub(crate) async fn run(cluster: &mut Cluster) -> anyhow::Result<()> {
    wait_until_ready(cluster).await?;
    outln!("three nodes are running in eventual mode; each accepts writes without coordination");

    cluster.delete_keys((1..=SEATS).map(|number| format!("seat-{number}"))).await?;
    let other_keys = wait_for_convergence(cluster).await?;

    cluster.links.isolate(ISOLATED_NODE);
    outln!("partitioned node {ISOLATED_NODE} from nodes 1 and 2");

    let mut sales = Vec::new();
    for seller in [1, ISOLATED_NODE] {
        let client = cluster.client_for(seller).await?;
        let started = Instant::now();
        for number in 1..=SEATS {
            sales.push(sell(&client, format!("seat-{number}"), seller).await?);
        }
        let mean_ms = started.elapsed().as_secs_f64() * 1e3 / SEATS as f64;
        outln!("node {seller} sold {SEATS} seats, {mean_ms:.1} ms each: all acknowledged");
    }
    outln!(
        "in strong mode, node {ISOLATED_NODE} would have rejected these writes: it has no majority"
    );

    cluster.links.heal();
    let healed = Instant::now();
    let owned = wait_for_convergence(cluster).await? - other_keys;
    outln!(
        "partition healed; all three nodes converged after {:.0} ms",
        healed.elapsed().as_secs_f64() * 1e3
    );
    ensure!(owned as u64 == SEATS, "{owned} seats have an owner, but {SEATS} were sold");
    check_sales(cluster, &sales).await
}

async fn sell(client: &Client<Kv>, seat: String, seller: u64) -> anyhow::Result<Sale> {
    let buyer = format!("a customer of node {seller}");
    let claim = Command::Claim(seat.clone(), buyer.clone());
    let receipt = client.write_with_receipt(claim).await?;
    let taken = &receipt.response;
    ensure!(taken.is_none(), "node {seller} refused to sell {seat}: {taken:?} has it");
    Ok(Sale { seat, buyer, receipt })
}

async fn check_sales(cluster: &Cluster, sales: &[Sale]) -> anyhow::Result<()> {
    let client = cluster.client().await?;
    let mut revoked = 0;
    for Sale { seat, buyer, receipt } in sales {
        let sold = client.read_stable(Query::Get(seat.clone())).await?;
        match receipt.settled().await? {
            Settled::Final => ensure!(sold == Answer::Value(Some(buyer.clone())), "{sold:?}"),
            Settled::Revoked(owner) => {
                outln!("{}", revocation_notice(buyer, seat, owner.flatten()));
                revoked += 1;
            }
        }
    }

    ensure!(revoked == SEATS, "{revoked} sales were revoked instead of {SEATS}");
    outln!(
        "verdict: {} sales acknowledged, {revoked} of them revoked and their customers notified; \
         all nodes have the same state",
        sales.len()
    );
    Ok(())
}

fn revocation_notice(buyer: &str, seat: &str, owner: Option<String>) -> String {
    let owner = owner.unwrap_or_else(|| "another customer".into());
    format!("  revocation notice for {buyer}: {seat} was already sold to {owner}")
}

/// Prints a revocation notice for each response that `node` revokes.
async fn revocation_loop(client: Client<Kv>, node: String) {
    let mut revoked = client.revoked_answers_of(node, 0);
    loop {
        match revoked.next().await {
            Ok(RevokedAnswer { command: Command::Claim(seat, buyer), response, .. }) => {
                outln!("{}", revocation_notice(&buyer, &seat, response.flatten()));
            }
            Ok(RevokedAnswer { command, .. }) => outln!("  revocation notice for {command:?}"),
            // The node is down, so retry later.
            Err(_) => sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Waits until every node has contacted its peers and accepts writes.
async fn wait_until_ready(cluster: &mut Cluster) -> anyhow::Result<()> {
    for _ in 0..600 {
        cluster.check_running()?;
        let ready = |status: &EventualStatus| status.waits_for.is_none();
        if statuses(cluster).await.is_ok_and(|statuses| statuses.iter().all(ready)) {
            return Ok(());
        }
        sleep(Duration::from_millis(50)).await;
    }
    bail!("the nodes did not connect to each other within 30 s")
}

/// Fetches the status of every node. Fails if any node is unreachable.
async fn statuses(cluster: &Cluster) -> anyhow::Result<Vec<EventualStatus>> {
    let client = cluster.client().await?;
    let mut statuses = Vec::new();
    for addr in cluster.addrs() {
        statuses.push(client.eventual_status_of(addr).await?);
    }
    Ok(statuses)
}

/// Waits until all operations are final and all nodes have the same state. Returns the key count.
async fn wait_for_convergence(cluster: &Cluster) -> anyhow::Result<usize> {
    let mut digests = Vec::new();
    for _ in 0..1_500 {
        let statuses = statuses(cluster).await?;
        let first = &statuses[0].have;
        if statuses.iter().all(|status| status.tentative == 0 && status.have == *first) {
            digests.clear();
            for id in cluster.ids() {
                digests.push(cluster.client_for(id).await?.read_stable(Query::Digest).await?);
            }
            if let Answer::Digest { keys, .. } = digests[0]
                && digests.iter().all(|digest| *digest == digests[0])
            {
                return Ok(keys);
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
    bail!("the nodes did not reach the same state within 30 s: {digests:?}")
}

fn print_instructions(cluster: &Cluster) {
    outln!("\nThree nodes are running in eventual mode. Their data is in {}.", cluster.data_dir());
    outln!("To partition node 3, type here:\n\n  cut 3\n\nThen sell a seat twice:\n");
    outln!("  curl -X PUT -d ann \"{}/kv/seat-1?claim\"", cluster.http_addr(1));
    outln!("  curl -X PUT -d bob \"{}/kv/seat-1?claim\"", cluster.http_addr(ISOLATED_NODE));
    outln!("  curl {}/kv/seat-1", cluster.http_addr(ISOLATED_NODE));
    outln!("  curl \"{}/kv/seat-1?stable\"", cluster.http_addr(1));
    outln!("  curl {}/status", cluster.http_addr(1));
    outln!(
        "\nNo sale is final yet. To heal the partition, type here:\n\n  heal\n\nOne sale is then revoked."
    );
    cluster.print_how_to_stop();
}

/// Runs the interactive mode: creates and heals partitions on request.
pub(crate) async fn run_interactive(cluster: &mut Cluster) -> anyhow::Result<()> {
    wait_until_ready(cluster).await?;
    print_instructions(cluster);
    for addr in cluster.addrs() {
        tokio::spawn(revocation_loop(cluster.client().await?, addr.to_string()));
    }

    let mut lines = stdin_lines();
    while let Some(line) = lines.recv().await {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["cut", id] if cluster.ids().any(|known| known.to_string() == id) => {
                cluster.links.isolate(id.parse()?);
                outln!("partitioned node {id}; all nodes still accept writes");
            }
            ["heal"] => {
                cluster.links.heal();
                match wait_for_convergence(cluster).await {
                    Ok(_) => outln!("partition healed; all three nodes converged"),
                    Err(error) => outln!("partition healed, but convergence failed: {error}"),
                }
            }
            [] => {}
            _ => outln!("unknown command: type cut 1, cut 2, cut 3 or heal"),
        }
    }

    // Keep the nodes running after stdin closes.
    std::future::pending().await
}
