//! The `sixbells-checker gen` subcommand, which prints a synthetic register history.
//!
//! The history is linearizable unless `--stale 1` is given, and identical arguments produce
//! identical bytes on every machine. Invalid arguments fail with exit code 254 before any output. A
//! closed pipe is not an error.

use std::io::{self, BufWriter, Write};

use crate::generate::{GeneratedHistory, Shape};
use crate::history::{Event, Format, Process, file};
use crate::report::Exit;
use clap::{Args, ValueEnum};

use super::BadArguments;

/// Events are generated and written in batches of this size, to limit memory use.
const BATCH_EVENTS: usize = 4096;

/// Generate a history to test a checker with, and print it.
#[derive(Debug, Args)]
pub struct GenArgs {
    /// Number of operations.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    ops: usize,
    /// Number of concurrent clients. They do not pause between calls.
    #[arg(long, value_name = "N", default_value_t = 5)]
    clients: u64,
    /// Number of registers. With more than one, values are [key value].
    #[arg(long, value_name = "N", default_value_t = 1)]
    keys: u32,
    /// Number of different values to write. With `unique`, each value is written once.
    #[arg(long, value_name = "unique|N", default_value = "unique", value_parser = parse_values)]
    values: ValueCount,
    /// Weights of reads, writes and compare-and-sets.
    #[arg(long, value_name = "R,W,C", default_value = "50,50,0", value_parser = parse_mix)]
    mix: Mix,
    /// Fraction of operations with an unknown outcome, from 0 to 1.
    #[arg(long, value_name = "F", default_value_t = 0.0)]
    crash: f64,
    /// Set to 1 to make one read in the last tenth of the history return an overwritten value.
    #[arg(long, value_name = "0|1", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=1))]
    stale: u8,
    /// Seed for all random choices.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Format of the output.
    #[arg(long, value_enum, default_value = "edn")]
    format: OutputFormat,
}

#[derive(Clone, Copy, Debug)]
struct ValueCount(Option<u32>);

#[derive(Clone, Copy, Debug)]
struct Mix([u32; 3]);

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OutputFormat {
    /// Jepsen's history.edn.
    Edn,
    /// One JSON object per line.
    Jsonl,
    /// Log lines in the jepsen.util format, without timestamps.
    Log,
    /// EDN for Elle. Each operation is a transaction.
    Elle,
}

impl GenArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// Fails if the arguments are invalid, or the history cannot be written.
    pub fn run(&self) -> anyhow::Result<Exit> {
        run(self)
    }
}

fn run(args: &GenArgs) -> anyhow::Result<Exit> {
    let shape = Shape {
        operations: args.ops,
        clients: args.clients,
        keys: args.keys,
        values: args.values.0,
        mix: args.mix.0,
        crash: args.crash,
        stale: args.stale == 1,
        seed: args.seed,
    };
    let history = shape.generate().map_err(BadArguments)?;
    let mut out = BufWriter::with_capacity(1 << 16, io::stdout().lock());
    match write(&mut out, &history, args.format).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(Exit::Valid),
    }
}

fn write(out: &mut impl Write, history: &GeneratedHistory, format: OutputFormat) -> io::Result<()> {
    let format = match format {
        OutputFormat::Edn => Format::Edn,
        OutputFormat::Jsonl => Format::Jsonl,
        OutputFormat::Log => {
            return history.events().try_for_each(|event| write_log_line(out, &event));
        }
        // Elle's writer needs the whole history to see whether it has keys.
        OutputFormat::Elle => {
            let events: Vec<Event> = history.events().collect();
            return file::write(out, &events, Format::Elle);
        }
    };
    let mut events = history.events().peekable();
    while events.peek().is_some() {
        let batch: Vec<Event> = events.by_ref().take(BATCH_EVENTS).collect();
        file::write(out, &batch, format)?;
    }
    Ok(())
}

/// Writes an event as a Jepsen log line. The format is lossy, so the library has no writer for it.
fn write_log_line(out: &mut impl Write, event: &Event) -> io::Result<()> {
    let Event { process, event_type, f, value, .. } = event;
    debug_assert_ne!(*process, Process::Nemesis, "a generated history has no nemesis");
    writeln!(out, "INFO  jepsen.util - {process}\t:{}\t:{f}\t{value}", event_type.name())
}

fn parse_values(text: &str) -> Result<ValueCount, String> {
    match (text, text.parse()) {
        ("unique", _) => Ok(ValueCount(None)),
        (_, Ok(count)) => Ok(ValueCount(Some(count))),
        (_, Err(_)) => Err("expected `unique` or a number".to_owned()),
    }
}

fn parse_mix(text: &str) -> Result<Mix, String> {
    let weights: Result<Vec<u32>, _> = text.split(',').map(str::parse).collect();
    let three = weights.ok().and_then(|weights| <[u32; 3]>::try_from(weights).ok());
    three.map(Mix).ok_or_else(|| "expected three weights, such as 40,30,30".to_owned())
}
