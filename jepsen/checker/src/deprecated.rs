//! Former names of public items, kept so that released programs compile.
//!
//! Each module here is named after the module that re-exports its contents with a hidden glob.
//! Types are renamed with `pub use` if callers may import their variants or use them as values,
//! which a type alias would not allow. `tests/compat/api` imports every name by its old paths.

use std::borrow::Cow;

use crate::budget::{Budget, Exhausted};
use crate::generate::{GeneratedHistory, Shape};
use crate::history::follow::{Follower, Tail, TailUpdate};
use crate::history::pairing::CompletionData;
use crate::history::{Clock, Event, InputError, Operation, ProcessNames, SmolStr, Value};
use crate::transactions::{Judgement, Level, Transactions};
use crate::{model::Register, page::Page, report::Report, stats::Stats, terminal::ColorChoice};

/// Defines a deprecated function or method that calls its replacement.
macro_rules! forward {
    ($old:ident $(<$generic:tt>)? ($($arg:ident: $type:ty),*)
        $(-> $output:ty)? => $new:path) => {
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub fn $old $(<$generic>)? ($($arg: $type),*) $(-> $output)? {
            $new($($arg),*)
        }
    };
}

pub(crate) mod root {
    pub use crate::time_format as moment;
}

pub(crate) mod faults {
    pub use crate::faults::FaultInterval as Band;
    use crate::faults::intervals;
    use crate::history::{Clock, Event};

    forward!(bands(events: &[Event], clock: Clock) -> Vec<Band> => intervals);
}

pub(crate) mod follow {
    pub use crate::history::follow::TailUpdate as News;
}

pub(crate) mod generate {
    pub use crate::generate::GeneratedHistory as Made;
}

pub(crate) mod history {
    pub use crate::history::stream as each;
}

pub(crate) mod model {
    pub use crate::model::AddAndGetCounter as AnsweringCounter;
}

pub(crate) mod pairing {
    pub use crate::history::pairing::CompletionData as Ending;
}

pub(crate) mod stream {
    use crate::OpError;
    pub use crate::history::stream::{StreamSource as Place, StreamedHistory as Taken};
    use crate::history::{Format, InputError, Operation, TimeField, stream::fold};

    forward!(each<T>(
        input: Place<'_>,
        format: Format,
        time_field: &TimeField,
        init: impl Fn() -> T,
        visit: impl FnMut(&mut T, &Operation) -> Result<(), OpError>
    ) -> Result<Taken<T>, InputError> => fold);
}

pub(crate) mod terminal {
    pub use crate::terminal::ColorChoice as Ink;
}

pub(crate) mod time_format {
    use crate::{history::Clock, time_format::format_time};

    forward!(moment(clock: Clock, time: u64) -> String => format_time);
}

pub(crate) mod transactions {
    pub use crate::transactions::{CycleExplanation as ToldCycle, StepExplanation as ToldStep};
}

impl Budget {
    forward!(look(self: &Self) -> Result<(), Exhausted> => Budget::check_deadline);
    forward!(take(self: &mut Self, bytes: usize) -> Result<(), Exhausted> => Budget::charge);
    forward!(give(self: &mut Self, bytes: usize) => Budget::release);
}

impl ColorChoice {
    forward!(of_stdout() -> Self => ColorChoice::detect);
}

impl Follower {
    forward!(others(self: &Self) -> &[SmolStr] => Follower::unknown_fields);
}

impl Operation {
    forward!(end(self: &mut Self, completion: CompletionData) => Operation::complete);
}

impl<'a> Page<'a> {
    forward!(of(report: &Report, events: &[Event], clock: Clock, operations: &'a [Operation])
        -> Self => Page::from_report);
}

impl ProcessNames {
    forward!(in_words<'a>(self: &Self, message: &'a str) -> Cow<'a, str>
        => ProcessNames::substitute);
}

impl Register {
    forward!(beginning_with(self: Self, initial: &Value) -> Self => Register::with_initial);
}

impl Report {
    forward!(words(self: &Self) -> String => Report::text);
}

impl Shape {
    forward!(make(self: &Self) -> Result<GeneratedHistory, String> => Shape::generate);
}

impl Stats {
    forward!(of(operations: &[Operation], clock: Clock) -> Self => Stats::from_operations);
}

impl Tail {
    forward!(look(self: &mut Self) -> Result<TailUpdate, InputError> => Tail::poll);
}

impl Transactions {
    forward!(judge(self: Self, level: Level, clock: Clock) -> Judgement => Transactions::check);
}
