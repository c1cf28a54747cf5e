//! Imports every public item of the released `sixbells-checker` and `sixbells-test` (commit
//! `5d06927`) by its released path. This file only has to compile.
//!
//! If a move or rename breaks an import, keep the old name in the crate's `deprecated.rs` instead
//! of editing the import.

#![expect(unused_imports, deprecated, reason = "resolving the imports is the test")]

use sixbells_checker::{
    Explanation as _, OpError as _, Verdict as _,
    budget::{Budget as _, Exhausted as _, STEPS_PER_LOOK as _},
    call::Call as _,
    command::{BadArguments as _, CheckArgs as _, GenArgs as _, main as _, run as _},
    datum::{Datum as _, Dictionary as _},
    faults::{Band as _, STATUS as _, bands as _},
    generate::{Made as _, Shape as _},
    history::{
        Clock as _, Completion as _, Details as _, Event as _, EventType as _, Format as _,
        History as _, InputError as _, Operation as _, Operations as _, Outcome as _, Process as _,
        ProcessNames as _, Recorder as _, Skipped as _, SmolStr as _, TimeField as _, Value as _,
        Worker as _,
        each::{Place as _, Taken as _, each as _},
        edn::{DEPTH_MAX as _, EdnError as _, EdnReader as _},
        elle::{ONLY_KEY as _, write as _},
        file::{
            Format as _, History as _, InputError as _, Operations as _, Skipped as _, write as _,
        },
        follow::{Follower as _, News as _, Tail as _, UNFINISHED_BYTES_MAX as _},
        jepsen::{read as _, write as _},
        jsonl::{from_json as _, read as _, to_json as _, write as _},
        pairing::{
            Clock as _, Ending as _, Operation as _, Outcome as _, Paired as _, Pairing as _,
            PairingError as _, pair as _, pair_owned as _,
        },
        recorder::{Completion as _, Recorder as _, Worker as _},
        value::{Float as _, Value as _},
    },
    junit::{Undecided as _, xml as _},
    linearizable::{
        Context as _, Contradiction as _, Decision as _, Method as _, NEVER as _, Object as _,
        ObjectCall as _, Order as _, Piece as _, Stream as _, Verdict as _, Witness as _,
        check as _, check_in as _, check_operations as _,
    },
    model::{
        Action as _, AnsweringCounter as _, AppendAction as _, AppendInput as _, AppendList as _,
        Calls as _, Counter as _, CounterInput as _, Effect as _, Elements as _, FencedInput as _,
        FencedMutex as _, FencedState as _, HistoryModel as _, Holder as _, Keyed as _,
        KeyedInput as _, Line as _, Model as _, Mutex as _, MutexInput as _, Prefix as _,
        Queue as _, QueueInput as _, QueueOutput as _, Read as _, Register as _,
        RegisterInput as _, Set as _, SetInput as _, SetOutput as _, Spec as _, Text as _,
        TextInput as _, Words as _,
    },
    moment::{duration as _, gap as _, moment as _},
    nodes::{
        NodeEvent as _, NodeLane as _, SILENT as _, STATUS as _, Span as _, lanes as _, status as _,
    },
    page::{Finding as _, Message as _, Page as _, Step as _, escape as _},
    recorder::{Client as _, Invocation as _, Recorder as _},
    report::{Check as _, Exit as _, Report as _, summary as _, worst as _},
    set::{SetReport as _, check as _},
    stats::{FunctionStats as _, Latency as _, Stats as _},
    terminal::{Ink as _, Tone as _},
    transactions::{
        Anomaly as _, Cycle as _, Fault as _, Judgement as _, Level as _, Order as _,
        ToldCycle as _, ToldStep as _, Transactions as _, Workload as _,
    },
};
use sixbells_test::{
    command::{Options as _, main as _, test as _},
    generator::{
        Invocation as _, Mix as _, RegisterWorker as _, RegisterWorkload as _, SetWorker as _,
        SetWorkload as _, rng as _,
    },
    partition::{Link as _, Shape as _, links_of as _},
    store::RunFolder as _,
};

// Former names at the paths that later releases added.
use sixbells_checker::history::stream::{Place as _, Taken as _, each as _};
use sixbells_checker::time_format::moment as _;

fn main() {
    use sixbells_checker::history::follow::{Follower, Tail};
    use sixbells_checker::history::{Operation, ProcessNames};
    use sixbells_checker::{budget::Budget, generate::Shape, model::Register, page::Page};
    use sixbells_checker::{report::Report, stats::Stats, terminal::Ink, transactions};

    let _ = (Budget::look, Budget::take, Budget::give, Shape::make, Register::beginning_with);
    let _ = (Follower::others, Tail::look, Operation::end, ProcessNames::in_words);
    let _ = (Page::of, Report::words, Stats::of, Ink::of_stdout);
    let _ = (transactions::Transactions::judge, sixbells_test::store::RunFolder::date);
}
