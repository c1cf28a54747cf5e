//! Fuzz tests of the history parsers, with valid and corrupt input.
//!
//! Every format must round-trip. Parallel, sequential and incremental parsing must produce
//! identical histories or errors. Corrupt input must fail with a line and a reason, not panic.
//!
//! `SIXBELLS_SEED=7 cargo test -p sixbells-checker --lib fuzz` replays one seed, and
//! `SIXBELLS_LONG=1` runs more seeds.

mod fuzz;
mod generate;

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::parallel::ParallelConfig;
use super::source::{self, InputLocation};
use crate::history::{Event, Format, History, InputError, Operations, TimeField};
use crate::test_scale::case_count;

/// Runs `test` with `short_count` seeds, with `long_count` in a long run, or with only
/// `SIXBELLS_SEED` if set.
fn for_each_seed(short_count: u64, long_count: u64, test: impl Fn(&mut SmallRng)) {
    let seeds = match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => vec![seed.parse().expect("SIXBELLS_SEED is a number")],
        Err(_) => (0..case_count(short_count, long_count)).collect(),
    };
    for seed in seeds {
        // Output is shown only on failure, and then its last line names the failing seed.
        println!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --lib fuzz -- --include-ignored"
        );
        test(&mut SmallRng::seed_from_u64(seed));
    }
}

fn parallel_config(chunk_bytes: usize) -> ParallelConfig {
    ParallelConfig { chunk_bytes, threads: 3 }
}

const SEQUENTIAL: ParallelConfig = ParallelConfig { chunk_bytes: 1, threads: 1 };

fn history(text: &[u8], format: Format, config: ParallelConfig) -> Result<History, InputError> {
    source::read_history("h", InputLocation::Memory(text), format, &TimeField::Unsaid, config)
}

fn operations(
    text: &[u8],
    format: Format,
    config: ParallelConfig,
) -> Result<Operations, InputError> {
    source::read_operations("h", InputLocation::Memory(text), format, &TimeField::Unsaid, config)
}

/// Returns the parts of a history that the tests compare: events, line numbers and skip counts.
fn comparable_parts(history: History) -> (Vec<Event>, Vec<usize>, crate::history::Skipped) {
    let lines = (0..history.events.len()).map(|position| history.line(position)).collect();
    (history.events, lines, history.skipped)
}
