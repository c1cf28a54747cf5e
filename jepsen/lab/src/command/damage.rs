//! The `damage` subcommand, which tests how a node handles corrupt files.
//!
//! It kills a node under load, corrupts copies of its data directory, and starts a node on each
//! copy. Odd seeds use a node that has on-disk tables, and half of those lose one page write. For
//! each kind of file, it prints how often the node detected the corruption, truncated
//! unacknowledged data, was unaffected, or misbehaved.
//!
//! If any node misbehaves, the command exits with 1 and keeps that node's directory.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::Args;
use sixbells::{LogEngine, Mode};
use sixbells_checker::{outln, report::Exit};
use sixbells_jepsen::internal::{machine::instrumented::Numbered, seeds};
use sixbells_test::store::RunFolder;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    machine::Command,
    processes::{
        cluster::{Cluster, Plan},
        nemesis::{
            Target,
            corruption::{
                Directory, Name, Outcome, ROW, RecoveredState, judge, start, start_with_rows,
            },
        },
    },
};

/// How long clients write before the node is killed.
const LOAD_DURATION: Duration = Duration::from_secs(4);
const CLIENTS: u64 = 16;

/// The number of table rows: enough for a multi-level B-tree, and few enough to query each one.
const ROWS: i64 = 400;

/// Cores are oversubscribed because a node mostly waits for its disk and its election.
const JOBS_PER_CORE: usize = 6;

/// Corrupt copies of a killed node's data directory and verify that it never serves wrong data.
#[derive(Debug, Args)]
pub(crate) struct DamageArgs {
    /// Log storage engine: wal or sled.
    #[arg(long, default_value_t)]
    log: LogEngine,
    /// Number of corrupted copies to test.
    #[arg(long, default_value_t = 2000)]
    cases: u64,
    /// Seed of the first case.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Directory for logs and for the data of failing cases.
    #[arg(long, default_value = "store")]
    store: PathBuf,
}

/// A killed node's data directory, and the state that an intact copy recovers to.
struct KilledNode {
    name: Name,
    directory: Directory,
    /// The directory before the table rows got their final values, if there are any rows.
    earlier: Option<Directory>,
    intact: RecoveredState,
    /// The number of table rows.
    rows: i64,
    acknowledged: Vec<u64>,
}

/// Runs the command.
pub(crate) fn run(args: &DamageArgs) -> anyhow::Result<Exit> {
    ensure!(args.cases > 0, super::BadArguments("--cases must be at least 1".into()));
    let replay = format!("cargo jepsen damage --log {} --seed {}", args.log, args.seed);
    let folder = RunFolder::create(&args.store, "damage", args.seed, &replay)?;

    let runtime = tokio::runtime::Runtime::new()?;
    let mut victims = Vec::new();
    for rows in [0, ROWS] {
        let victim = runtime.block_on(kill_under_load(args.log, rows, &folder))?;
        let all = victim.intact.order.len();
        let acknowledged = victim.acknowledged.len();
        outln!(
            "killed a node that had {rows} table rows and {all} commands ({acknowledged} \
             acknowledged)"
        );
        victims.push(victim);
        std::fs::remove_dir_all(folder.node_data(1))?;
    }

    // sled and redb panic on corrupt files. The library converts those panics to errors, so
    // suppress their output.
    std::panic::set_hook(Box::new(|_| {}));
    let cases = args.seed..args.seed.saturating_add(args.cases);
    let outcomes = seeds::each(
        cases,
        JOBS_PER_CORE * seeds::cores(),
        |seed| {
            let dir = folder.path().join(format!("case-{seed}"));
            run_case(&victims[usize::from(seed % 2 == 1)], &dir, seed)
        },
        |_, _| false,
    );

    let mut table = BTreeMap::<String, [u64; 4]>::new();
    let mut wrong = 0;
    for (seed, outcome) in outcomes {
        let (file, damage, outcome) = outcome?;
        let column = match &outcome {
            Outcome::Refused => 0,
            Outcome::Cut => 1,
            Outcome::Harmless => 2,
            Outcome::Wrong(what) => {
                wrong += 1;
                outln!("seed {seed}, {}, {damage}: {what}", file.display());
                3
            }
        };
        table.entry(file_kind(&file)).or_default()[column] += 1;
    }

    print_table(&table);
    folder.remove_data()?;
    Ok(if wrong == 0 { Exit::Valid } else { Exit::Invalid })
}

/// Groups files by kind, by removing sequence numbers from their names.
fn file_kind(file: &Path) -> String {
    let name = file.display().to_string();
    match name.split_once("snapshot-") {
        Some((before, _)) => format!("{before}snapshot"),
        None => name.replace(|c: char| c.is_ascii_digit(), "").replace("/.wal", "/*.wal"),
    }
}

fn print_table(table: &BTreeMap<String, [u64; 4]>) {
    outln!(
        "\n{:<24} {:>8} {:>9} {:>9} {:>8}",
        "file",
        "detected",
        "truncated",
        "harmless",
        "wrong"
    );
    let mut totals = [0; 4];
    let row = |name: &str, [detected, truncated, harmless, wrong]: [u64; 4]| {
        outln!("{name:<24} {detected:>8} {truncated:>9} {harmless:>9} {wrong:>8}");
    };
    for (kind, counts) in table {
        row(kind, *counts);
        totals = [0, 1, 2, 3].map(|column| totals[column] + counts[column]);
    }
    row("total", totals);
}

/// Starts a single node and kills it while clients are writing.
async fn kill_under_load(
    engine: LogEngine,
    rows: i64,
    folder: &RunFolder,
) -> anyhow::Result<KilledNode> {
    let cluster = Cluster::start(Plan { nodes: 1, mode: Mode::Strong, engine }, folder).await?;
    cluster.serves(Duration::from_secs(30)).await?;
    let mut earlier = None;
    if rows > 0 {
        // Rewrite the rows until pages are reused, so that a lost write leaves valid, stale rows.
        for value in ROW - 4..ROW {
            flush_rows(&cluster, rows, value).await?;
        }
        earlier = Some(Directory::read(&folder.node_data(1))?);
        flush_rows(&cluster, rows, ROW).await?;
    }

    let deadline = Instant::now() + LOAD_DURATION + Duration::from_secs(1);
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let client = cluster.client(1).await?;
        clients.spawn(async move {
            let mut next = number;
            let mut acknowledged = Vec::new();
            while Instant::now() < deadline {
                let key = i64::try_from(next % 100).unwrap_or(0);
                let command = Command::Write { key, value: i64::try_from(next).unwrap_or(0) };
                match client.write(Numbered { number: next, command }).await {
                    Ok(_) => acknowledged.push(next),
                    Err(_) => break,
                }
                next += CLIENTS;
            }
            acknowledged
        });
    }

    sleep(LOAD_DURATION).await;
    Target::kill(&cluster, 1).await?;
    let acknowledged: Vec<u64> = clients.join_all().await.into_iter().flatten().collect();

    let name =
        Name { cluster: cluster.name().into(), address: cluster.address(1)?.to_string(), engine };
    let directory = Directory::read(&folder.node_data(1))?;
    let copy = folder.path().join("whole");
    directory.write(&copy)?;
    let intact = start(&name, &copy)
        .await
        .context("the node failed to start on an intact copy of its data")?;
    std::fs::remove_dir_all(copy)?;

    ensure!(
        rows == 0 || folder.node_data(1).join("tables").is_file(),
        "the node did not write its tables to disk"
    );
    let victim = KilledNode { name, directory, earlier, intact, rows, acknowledged };
    let lost = victim.intact.first_lost(&victim.acknowledged);
    ensure!(lost.is_none(), "the killed node lost command {lost:?}, which it had acknowledged");
    Ok(victim)
}

/// Sets the rows `0..rows` to `value`, and waits until they are in the table file.
async fn flush_rows(cluster: &Cluster, rows: i64, value: i64) -> anyhow::Result<()> {
    let command = Command::Put { key: 0, count: rows, value };
    let number = u64::MAX - value.unsigned_abs();
    cluster.client(1).await?.write(Numbered { number, command }).await?;
    Ok(cluster.admin_client()?.snapshot().await?)
}

fn run_case(
    victim: &KilledNode,
    dir: &Path,
    seed: u64,
) -> anyhow::Result<(PathBuf, String, Outcome)> {
    let (file, damage) = match &victim.earlier {
        Some(earlier) if seed % 4 == 3 => {
            let (file, offset) = victim.directory.write_with_lost_page(earlier, dir, seed)?;
            (file, format!("the write of the page at offset {offset} lost"))
        }
        _ => {
            let (file, damage) = victim.directory.write_damaged(dir, seed)?;
            (file, damage.to_string())
        }
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let found = runtime.block_on(start_with_rows(&victim.name, dir, victim.rows));
    drop(runtime);
    let outcome = match found {
        Ok((_, Some(key))) => {
            Outcome::Wrong(format!("a lookup or scan at key {key} has a wrong result"))
        }
        found => judge(&found.map(|(state, _)| state), &victim.intact, &victim.acknowledged, dir),
    };
    if !matches!(outcome, Outcome::Wrong(_)) {
        std::fs::remove_dir_all(dir)?;
    }
    Ok((file, damage, outcome))
}
