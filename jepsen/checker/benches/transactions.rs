//! Measures the time and memory needed to check list-append and register transactions.
//!
//! ```text
//! cargo bench -p sixbells-checker --bench transactions               one million transactions
//! cargo bench -p sixbells-checker --bench transactions -- 100000     a custom number
//! ```
//!
//! Each history comes from a seeded simulation of a serial store with 20 clients. It is written to
//! a file, and the measurement includes parsing. Each workload also runs with a stale read near the
//! end. When quoting results, state the hardware and its load.

use std::collections::VecDeque;
use std::error::Error;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::Instant;

use peak_alloc::PeakAlloc;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::history::stream::{StreamSource, fold};
use sixbells_checker::history::{Format, TimeField};
use sixbells_checker::transactions::{Level, Transactions, Workload};

#[global_allocator]
static ALLOCATED: PeakAlloc = PeakAlloc;

const CLIENTS: usize = 20;

/// The number of writes after which a key is replaced with a fresh one.
const WRITES_MAX: usize = 64;
const KEYS: usize = 16;

/// A key and the values written to it, oldest first.
struct Key {
    name: usize,
    values: Vec<u64>,
}

fn main() -> Result<(), Box<dyn Error>> {
    let count = std::env::args().skip(1).find_map(|argument| argument.parse().ok());
    let count = count.unwrap_or(1_000_000);
    let folder = tempfile::tempdir()?;
    println!(
        "{:<24} {:>10} {:>9} {:>9}  verdict",
        "transactions over", "MB read", "seconds", "MiB"
    );
    for (workload, name) in [(Workload::ListAppend, "lists"), (Workload::RwRegister, "registers")] {
        for stale in [false, true] {
            let path = folder.path().join("history.edn");
            write_history(&path, count, workload, stale)?;
            let megabytes = path.metadata()?.len() / 1_000_000;
            ALLOCATED.reset_peak_usage();
            let started = Instant::now();
            let init = || Transactions::new(workload);
            let visit =
                |transactions: &mut Transactions, operation: &_| transactions.push(operation);
            let history =
                fold(StreamSource::File(&path), Format::Auto, &TimeField::Unsaid, init, visit)?;
            let result = history.of.check(Level::STRICT, history.clock);
            let elapsed = started.elapsed().as_secs_f64();
            let peak = ALLOCATED.peak_usage_as_mb();
            let name = if stale { format!("{name}, a stale read") } else { name.to_owned() };
            println!(
                "{name:<24} {megabytes:>10} {elapsed:>9.1} {peak:>9.0}  {}",
                result.verdict.word()
            );
        }
    }
    Ok(())
}

/// Writes a history to `path`. Each transaction takes effect atomically when it is invoked.
fn write_history(
    path: &Path,
    count: usize,
    workload: Workload,
    stale: bool,
) -> Result<(), Box<dyn Error>> {
    let mut rng = SmallRng::seed_from_u64(7);
    let mut out = BufWriter::new(File::create(path)?);
    let mut keys: Vec<Key> = (0..KEYS).map(|name| Key { name, values: Vec::new() }).collect();
    let mut next_key = KEYS;
    let mut value = 0;
    let mut time = 0;
    // The transactions in flight, as `(process, completion value)`.
    let mut running: VecDeque<(usize, String)> = VecDeque::new();
    for number in 0..count {
        if running.len() == CLIENTS {
            let next = rng.random_range(0..CLIENTS / 2);
            let Some((process, completion)) = running.remove(next) else { continue };
            time += 1_000;
            writeln!(
                out,
                "{{:type :ok, :process {process}, :f :txn, :time {time}, :value [{completion}]}}"
            )?;
        }
        let idle_process =
            (0..CLIENTS).find(|process| running.iter().all(|(other, _)| other != process));
        let mut invocation = String::new();
        let mut completion = String::new();
        for _ in 0..rng.random_range(1..5) {
            let key = &mut keys[rng.random_range(0..KEYS)];
            let name = key.name;
            if rng.random_bool(0.5) {
                value += 1;
                key.values.push(value);
                let f = if workload == Workload::ListAppend { "append" } else { "w" };
                write!(invocation, "[:{f} {name} {value}]")?;
                write!(completion, "[:{f} {name} {value}]")?;
                if key.values.len() == WRITES_MAX {
                    *key = Key { name: next_key, values: Vec::new() };
                    next_key += 1;
                }
                continue;
            }
            write!(invocation, "[:r {name} nil]")?;
            let is_stale = stale && number == count - 100;
            let seen = if is_stale { &key.values[..key.values.len() / 2] } else { &key.values[..] };
            match (workload, seen.last()) {
                (Workload::ListAppend, _) => {
                    write!(completion, "[:r {name} [")?;
                    seen.iter().try_for_each(|value| write!(completion, "{value} "))?;
                    write!(completion, "]]")?;
                }
                (Workload::RwRegister, None) => write!(completion, "[:r {name} nil]")?,
                (Workload::RwRegister, Some(value)) => write!(completion, "[:r {name} {value}]")?,
            }
        }
        let process = idle_process.unwrap_or(0);
        time += 1_000;
        writeln!(
            out,
            "{{:type :invoke, :process {process}, :f :txn, :time {time}, :value [{invocation}]}}"
        )?;
        running.push_back((process, completion));
    }
    for (process, completion) in running {
        time += 1_000;
        writeln!(
            out,
            "{{:type :ok, :process {process}, :f :txn, :time {time}, :value [{completion}]}}"
        )?;
    }
    Ok(out.flush()?)
}
