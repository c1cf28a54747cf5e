//! Benchmarks the linearizability checker, optionally against other Rust checkers.
//!
//! ```text
//! cargo bench -p sixbells-checker --bench checker                    this checker only
//! cargo bench -p sixbells-checker --bench checker -- --peers         compare with other checkers
//! cargo bench -p sixbells-checker --bench checker -- --only bank     filter rows by name
//! ```
//!
//! Each row generates a history from a seed and checks it several times. Parsing is included only
//! if the row says so. Rows with many seeds show the fastest, median and slowest seed. Memory is
//! the peak allocation of a check. When quoting results, state the hardware and its load.
//!
//! For a fair comparison, the other checkers get a large stack and a history that is already
//! partitioned by key, which they cannot do themselves. They run only the first seed of a row.

mod bank;
mod measure;
mod objects;
mod peers;
mod rows;
mod simulation;

use std::error::Error;
use std::time::Duration;

use sixbells_checker::budget::Budget;
use sixbells_checker::generate::Shape;
use sixbells_checker::history::pairing::pair;
use sixbells_checker::history::{Format, Operation, Operations, file};
use sixbells_checker::linearizable::{check, check_operations};
use sixbells_checker::model::{HistoryModel, Keyed, Queue, Register, Set};

use measure::{Measurement, VerdictKind, format_bytes, format_duration, measure, measure_with};
use peers::Peers;
use rows::{BenchWorkload, Row, to_peer_args};
use simulation::Size;

type BoxError = Box<dyn Error>;

/// The measurements of one row, by seed.
struct RowResult {
    results: Vec<(u64, Measurement)>,
    /// The arguments that make the comparison binary generate this history, if it can.
    peer_args: Option<String>,
}

/// Returns a budget that skips minimizing the counterexample, which can outlast the check itself.
fn budget() -> Budget {
    Budget::new(Duration::from_mins(1), 1 << 30).explaining_for(Duration::ZERO)
}

fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let only = arguments.iter().position(|argument| argument == "--only");
    let only = only.and_then(|index| arguments.get(index + 1)).map_or("", String::as_str);
    let peers = arguments.iter().any(|argument| argument == "--peers");
    let peers = peers.then(Peers::build).transpose()?;
    println!(
        "{:<52} {:<22} {:<17} {:>9} {:>9} {:>9} {:>8}  {:<12}  {:<12}  {:<12}",
        "history",
        "verdict",
        "method",
        "min",
        "median",
        "max",
        "memory",
        "target",
        "stateright",
        "todc-utils"
    );
    for row in rows::rows().iter().filter(|row| row.name.contains(only)) {
        let result = run_row(&row.kind)?;
        print_row(row, &result, peers.as_ref());
    }
    Ok(())
}

fn print_row(row: &Row, result: &RowResult, peers: Option<&Peers>) {
    let results = &result.results;
    let mut times: Vec<Duration> = match &results[..] {
        [(_, only)] => only.times.clone(),
        many => many.iter().map(|(_, measured)| measured.median()).collect(),
    };
    times.sort_unstable();
    let mut methods: Vec<&str> = results.iter().map(|(_, each)| each.methods.as_str()).collect();
    methods.sort_unstable();
    methods.dedup();
    let bytes = results.iter().map(|(_, measured)| measured.peak_bytes).max().unwrap_or(0);
    let [min, median, max] =
        [0, times.len() / 2, times.len() - 1].map(|index| format_duration(times[index]));
    let ours = results[0].1.verdict;
    let theirs = peers::NAMES.map(|name| match (peers, &result.peer_args) {
        (Some(peers), Some(peer_args)) => peers.run(name, peer_args, ours),
        _ => "-".to_owned(),
    });
    println!(
        "{:<52} {:<22} {:<17} {min:>9} {median:>9} {max:>9} {:>8}  {:<12}  {:<12}  {:<12}",
        row.name,
        format_verdicts(results),
        methods.join("; "),
        format_bytes(bytes),
        row.target,
        theirs[0],
        theirs[1],
    );
    let slow = |measured: &Measurement| measured.median() > Duration::from_secs(1);
    for (seed, each) in results.iter().filter(|(_, each)| results.len() > 1 && slow(each)) {
        println!(
            "    seed {seed}: {:?}, {}, {}",
            each.verdict,
            each.methods,
            format_duration(each.median())
        );
    }
}

fn format_verdicts(results: &[(u64, Measurement)]) -> String {
    let labels = [
        (VerdictKind::Linearizable, "linearizable"),
        (VerdictKind::Violation, "violation"),
        (VerdictKind::Undecided, "undecided"),
    ];
    let counted = labels.iter().filter_map(|(verdict, name)| {
        let count = results.iter().filter(|(_, measured)| measured.verdict == *verdict).count();
        match (count, results.len()) {
            (0, _) => None,
            (_, 1) => Some((*name).to_owned()),
            _ => Some(format!("{count} {name}")),
        }
    });
    counted.collect::<Vec<_>>().join(", ")
}

fn run_row(kind: &BenchWorkload) -> Result<RowResult, BoxError> {
    let single_seed =
        |seed, measured, peer_args| RowResult { results: vec![(seed, measured)], peer_args };
    Ok(match kind {
        BenchWorkload::Calls(shape) => {
            single_seed(shape.seed, measure_registers(shape)?, Some(to_peer_args(shape)))
        }
        BenchWorkload::CoarseClock(shape) => {
            single_seed(shape.seed, measure_coarse_clock(shape)?, None)
        }
        BenchWorkload::Text(shape) => {
            let text = generate_edn(shape)?;
            let read = || Operations::parse("made.edn", &text, Format::Edn).map_err(BoxError::from);
            single_seed(shape.seed, measure_parse_and_check(read)?, None)
        }
        BenchWorkload::File(shape) => {
            let path = tempfile::NamedTempFile::new()?;
            std::fs::write(&path, generate_edn(shape)?)?;
            let read = || Operations::read(path.path(), Format::Edn).map_err(BoxError::from);
            single_seed(shape.seed, measure_parse_and_check(read)?, None)
        }
        BenchWorkload::Seeds(shape, count) => measure_seeds(shape, *count)?,
        BenchWorkload::Bank(size, stale) => {
            let calls = bank::calls(*size, *stale);
            let limited = || {
                let budget = Budget::new(Duration::from_mins(1), 256 << 20);
                budget.explaining_for(Duration::ZERO)
            };
            let measured = measure(|| check(&calls, &bank::Bank, &mut limited()));
            let Size { operations, clients, seed } = size;
            let peer_args = format!("bank {operations} {clients} {} {seed}", u8::from(*stale));
            single_seed(*seed, measured, Some(peer_args))
        }
        BenchWorkload::Queue(size) => {
            let calls = objects::queue(*size);
            single_seed(size.seed, measure(|| check(&calls, &Queue::new(), &mut budget())), None)
        }
        BenchWorkload::Set(size) => {
            let calls = objects::set(*size);
            single_seed(size.seed, measure(|| check(&calls, &Set::whole(), &mut budget())), None)
        }
    })
}

/// Measures the seeds from 1 to `count`. An injected stale read may leave a history linearizable.
fn measure_seeds(shape: &Shape, count: u64) -> Result<RowResult, BoxError> {
    let mut results = Vec::new();
    for seed in 1..=count {
        results.push((seed, measure_registers(&Shape { seed, ..shape.clone() })?));
    }
    Ok(RowResult { results, peer_args: Some(to_peer_args(&Shape { seed: 1, ..shape.clone() })) })
}

fn operations(shape: &Shape) -> Result<Vec<Operation>, BoxError> {
    let (_, operations) = pair(&shape.events()?).map_err(|error| error.reason)?;
    Ok(operations)
}

fn measure_registers(shape: &Shape) -> Result<Measurement, BoxError> {
    measure_operations(shape, &operations(shape)?)
}

/// Measures a history with timestamps truncated to milliseconds, as many clocks report them.
fn measure_coarse_clock(shape: &Shape) -> Result<Measurement, BoxError> {
    let mut operations = operations(shape)?;
    let milliseconds = |time: u64| time / 1_000_000 * 1_000_000;
    for operation in &mut operations {
        operation.invoked = milliseconds(operation.invoked);
        operation.returned = operation.returned.map(milliseconds);
    }
    measure_operations(shape, &operations)
}

fn measure_operations(shape: &Shape, operations: &[Operation]) -> Result<Measurement, BoxError> {
    match shape.keys {
        1 => measure_model(Register::with_cas(), operations),
        _ => measure_model(Keyed::kv(), operations),
    }
}

fn measure_model<M: HistoryModel>(
    mut model: M,
    operations: &[Operation],
) -> Result<Measurement, BoxError> {
    let (calls, _) = model.calls(operations)?;
    Ok(measure(|| check(&calls, &model, &mut budget())))
}

fn generate_edn(shape: &Shape) -> Result<String, BoxError> {
    let mut text = Vec::new();
    file::write(&mut text, &shape.events()?, Format::Edn)?;
    Ok(String::from_utf8(text)?)
}

/// Measures parsing and checking together.
fn measure_parse_and_check(
    read: impl Fn() -> Result<Operations, BoxError>,
) -> Result<Measurement, BoxError> {
    // Report parse errors here, outside the measured closure.
    read()?;
    Ok(measure_with(|| {
        let read = read().expect("the history was parsed above");
        let mut model = Keyed::kv();
        let (operations, clock) = (&read.operations, read.clock);
        let verdict = check_operations(&mut model, operations, clock, &[], &mut budget());
        (verdict.expect("the KV model accepts generated operations"), read)
    }))
}
