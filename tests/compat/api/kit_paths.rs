//! Imports every public item of the test kit at release `5d06927` by its path in that release.
//!
//! This file only has to compile. When you move or rename an item, keep the old name in the kit's
//! `deprecated.rs` instead of editing this list.

#![expect(unused_imports, deprecated, reason = "the imports are the test")]

use sixbells_jepsen::bank::{Bank, Command as _, Query as _, Response as _};
use sixbells_jepsen::checker::{
    Explanation, OpError, Verdict, budget, call,
    eventual::{
        Age, CONVERGENCE, DURABILITY, EXACTLY_ONCE, Guarantees, Lapse, Reordering, Revocation,
        Sight, Staleness, guarantees, reorderings, revocations, settled, staleness,
    },
    linearizable, moment,
    replay::{Act, Judgement, Typed, check as _, follow},
    set, stats,
};
use sixbells_jepsen::cluster::{
    Cluster as _, DEADLINE, Death, Deaths, Plan as _, State, Tested, Timeouts,
};
use sixbells_jepsen::command::main as _;
use sixbells_jepsen::contrast::{
    Bill, Contrast, Finding, Outcome as _, Setting, Side,
    page::html,
    processes::run as _,
    table::{Row as _, faults as _, rows, text},
};
use sixbells_jepsen::damage::{
    Damage, Directory, Held as _, Name, Outcome as _, ROW, judge, start, start_with_rows,
};
use sixbells_jepsen::eventual::{REVOCATION, checks, notes, overspent};
use sixbells_jepsen::faults as _;
use sixbells_jepsen::generator;
use sixbells_jepsen::history;
use sixbells_jepsen::journal::{Journal, PROBES};
use sixbells_jepsen::junit;
use sixbells_jepsen::load::{Load, Pace, Reads, last_reads};
use sixbells_jepsen::machine::{
    Answer as _, Command as _, Part, Query as _, Response as _, Workbench,
};
use sixbells_jepsen::mirror::Mirror;
use sixbells_jepsen::model;
use sixbells_jepsen::nemesis::{
    Change, Coverage as _, Fault as _, Link, Schedule as _, Shape, Target,
    coverage::{Coverage as _, Row as _},
    partition,
    schedule::Schedule as _,
};
use sixbells_jepsen::observer::observe as _;
use sixbells_jepsen::page;
use sixbells_jepsen::proxy::{CONNECTIONS_MAX, Counts, Mode, PIECE_BYTES_MAX, PIECES_MAX, Proxy};
use sixbells_jepsen::rand;
use sixbells_jepsen::replicas::{Rest, at_rest, compare};
use sixbells_jepsen::report;
use sixbells_jepsen::sim::{
    End as _, Entry as _, Fault as _, Generator as _, Host as _, Kind as _, Links as _,
    Logged as _, Mishap as _, Observation as _, Op as _, Plan as _, Replica as _, SimNetwork as _,
    SimRuntime as _, Test as _, Told as _,
    backups::Taken,
    bug::{Bug, LogBug as _, Planted, catalogue},
    campaign::{Campaign, Case, Sweep},
    clock::Clock,
    cluster::{CLUSTER as _, Cluster as _, address},
    corpus::Corpus,
    diagnosis::{Ailment, Course, examine, treat},
    disk::SimDisk,
    fault::{Cut, Fault as _, Kind as _, Split, Whom},
    log::{LogBug as _, SimLog},
    nemesis::{Attempt, Episode, Outcome as _, heal, operate, run as _},
    network::{Links as _, Mishap as _, SimNetwork as _},
    observation::{End as _, Host as _, Logged as _, Observation as _, Replica as _},
    oracle::{
        Account, Held as _, Image, LEDGER, Ledger, Oracle, Order as _, Panel, Settled, Step as _,
        Violation, Write,
    },
    orders::{Members, Order as _, Peers},
    pairs::Pair,
    plan::{Frame, Limits, Manner, Plan as _, Step as _},
    process::{CLUSTER as _, Running},
    record::{Entry as _, Record, events, typed},
    run::{
        COMMUTING, GUARANTEES, Outcome as _, RECEIPTS, RunResult, Story, kept, run as _, run_from,
        simulate, tell,
    },
    runtime::{Elapsed, JoinError, JoinHandle, SimInstant, SimRuntime as _, Sleep, Timeout},
    seeds::{cores, each},
    shrink::shrink,
    test::Test as _,
    upgrade::Older,
    variation::{of, root},
    witness::{InWorld, Subject as _},
    world::{
        HARNESS, Observer, Settings, Stop, Stream, Traces, World, boot, bump_clock, call_after,
        clock, date, disk_busy_until, draw, draw_duration, has_log_order, here, is_alive, is_mixed,
        is_paused, kill, now, observe as _, on, pause, planted, reach, resume, set_clock_rate,
        set_date, spawn_on, stall_disk, trace,
    },
};
use sixbells_jepsen::store;
use sixbells_jepsen::subject::{Answer as _, Numbered, Question, Subject as _, Unseen, Witness};
use sixbells_jepsen::suite::{
    Generator as _, Invariant, JudgeSessions, MakeGenerator, Op as _, Suite, Told as _,
};
use sixbells_jepsen::terminal;
use sixbells_jepsen::trial::{Outcome as _, Trial, TrialResult};
use sixbells_jepsen::types::check as _;
use sixbells_jepsen::workload::{
    Action, Elements, Evidence, Generator as _, Leases, Registers, Reply, Request, Script, Suited,
    Transactions, Workload, failed,
};

// Former names at the paths that later releases added, and in the modules of the checker.
use sixbells_jepsen::{
    checker::{convergence::Rest as _, moment::moment as _},
    faults::{Band, bands},
    generator::Told as _,
    history::each::{Place as _, Taken as _, each as _},
    history::stream::{Place as _, Taken as _, each as _},
    history::{follow::News, pairing::Ending},
    model::AnsweringCounter,
    nemesis::corruption::Held as _,
    sim::cluster::{backups::Taken as _, observer::InWorld as _},
    sim::cluster::{process::Running as _, upgrade::Older as _},
    sim::invariants::observation::{End as _, Logged as _},
    sim::invariants::oracle::{
        Account as _, Held as _, Image as _, Ledger as _, Order as _, Panel as _, Settled as _,
    },
    sim::nemesis::fault::{Cut as _, Whom as _},
    sim::{scenarios::operator_fuzz::Order as _, world::network::Mishap as _},
    terminal::Ink,
};

fn main() {
    type Cluster = sixbells_jepsen::sim::cluster::Cluster<Workbench>;
    let _ = (Cluster::excuse, Cluster::rotten, Cluster::wanted);
    let _ = (Bug::plant, Record::<Workbench>::under_way);

    // Importing variants and using unit structs as values must work through the old names too.
    use sixbells_jepsen::sim::fault::Whom::Leader;
    let _ = (Leader, InWorld);
}
