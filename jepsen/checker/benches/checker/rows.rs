//! The benchmark cases and their performance targets.
//!
//! Cases whose run time varies widely between histories use many seeds.

use sixbells_checker::generate::Shape;

use crate::simulation::Size;

/// One benchmark case.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) target: &'static str,
    pub(crate) kind: BenchWorkload,
}

/// The workload of a benchmark case.
#[derive(Clone, Debug)]
pub(crate) enum BenchWorkload {
    /// Registers, already parsed.
    Calls(Shape),
    /// Registers, already parsed, with timestamps truncated to 1 ms.
    CoarseClock(Shape),
    /// Registers, from EDN in memory.
    Text(Shape),
    /// Registers, from an EDN file.
    File(Shape),
    /// One register, with this number of seeds.
    Seeds(Shape, u64),
    /// A bank, and whether to inject a stale read.
    Bank(Size, bool),
    /// A queue.
    Queue(Size),
    /// A set that is read as a whole.
    Set(Size),
}

const KV: Shape = Shape { operations: 1_000_000, clients: 50, keys: 1000, ..Shape::UNIQUE };

const TWENTY_VALUES: Shape =
    Shape { values: Some(20), mix: [40, 40, 20], clients: 5, ..Shape::UNIQUE };

const BANK: Size = Size { operations: 2000, clients: 10, seed: 1 };

/// All rows.
pub(crate) fn rows() -> Vec<Row> {
    let row = |name, target, kind| Row { name, target, kind };
    let calls = |name, target, shape| row(name, target, BenchWorkload::Calls(shape));
    let seeds = |name, target, shape: Shape| {
        // Most injected stale reads are not violations, so those rows need more seeds.
        let count = if shape.stale { 100 } else { 20 };
        row(name, target, BenchWorkload::Seeds(shape, count))
    };
    vec![
        calls("unique, 1,000 ops, 20 clients", "1 ms", Shape::UNIQUE),
        calls(
            "unique, 1,000 ops, 20 clients, stale read",
            "1 ms",
            Shape { stale: true, ..Shape::UNIQUE },
        ),
        calls(
            "unique, 100,000 ops, 5 clients",
            "10 ms, 50 MB",
            Shape { operations: 100_000, clients: 5, ..Shape::UNIQUE },
        ),
        calls("KV, 1,000,000 ops, 50 clients, 1,000 keys", "0.1 s", KV),
        row(
            "unique, 100,000 ops, 20 clients, a clock of 1 ms",
            "1 s",
            BenchWorkload::CoarseClock(Shape { operations: 100_000, ..Shape::UNIQUE }),
        ),
        row("KV, the same, a clock of 1 ms", "1 s", BenchWorkload::CoarseClock(KV)),
        row("KV, the same, from EDN in memory", "0.7 s", BenchWorkload::Text(KV)),
        row("the same, from an EDN file", "0.7 s", BenchWorkload::File(KV)),
        calls(
            "5 values, cas, 10,000 ops, 20 clients",
            "1 s",
            Shape { operations: 10_000, clients: 20, ..Shape::FIVE },
        ),
        seeds(
            "20 values, cas, 200 ops, 20 % crashed, stale read",
            "2 ms",
            Shape { operations: 200, crash: 0.2, stale: true, ..TWENTY_VALUES },
        ),
        seeds(
            "20 values, cas, 1,000 ops, 10 % crashed",
            "10 s",
            Shape { crash: 0.1, ..TWENTY_VALUES },
        ),
        seeds(
            "20 values, cas, 1,000 ops, 10 % crashed, stale read",
            "10 s",
            Shape { crash: 0.1, stale: true, ..TWENTY_VALUES },
        ),
        seeds(
            "5 values, cas, 1,000 ops, 5 % crashed",
            "10 ms",
            Shape { crash: 0.05, ..Shape::FIVE },
        ),
        seeds(
            "5 values, cas, 1,000 ops, 20 % crashed",
            "10 ms",
            Shape { crash: 0.2, ..Shape::FIVE },
        ),
        row("bank (own model), 2,000 ops, 10 clients", "256 MB", BenchWorkload::Bank(BANK, false)),
        row("bank (own model), the same, stale read", "256 MB", BenchWorkload::Bank(BANK, true)),
        row(
            "queue, 10,000 ops, 20 clients",
            "",
            BenchWorkload::Queue(Size { operations: 10_000, clients: 20, seed: 1 }),
        ),
        row(
            "set, 5,000 ops, 20 clients, 5 % reads",
            "",
            BenchWorkload::Set(Size { operations: 5000, clients: 20, seed: 1 }),
        ),
    ]
}

/// Formats `shape` as arguments for the comparison binary.
pub(crate) fn to_peer_args(shape: &Shape) -> String {
    let Shape { operations, clients, keys, values, mix: [reads, writes, swaps], .. } = shape;
    let values = values.map_or_else(|| "unique".to_owned(), |values| values.to_string());
    let stale = u8::from(shape.stale);
    let crash = shape.crash;
    let seed = shape.seed;
    format!(
        "register {operations} {clients} {keys} {values} {reads} {writes} {swaps} {crash} {stale} {seed}"
    )
}
