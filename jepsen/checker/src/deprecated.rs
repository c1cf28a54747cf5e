//! Former names of public items, kept so that released programs compile.
//!
//! Each module here is named after the module that re-exports its contents with a hidden glob.
//! Types are renamed with `pub use` if callers may import their variants or use them as values,
//! which a type alias would not allow. `tests/compat/api` imports every name by its old paths.

pub(crate) mod root {
    pub use crate::time_format as moment;
}

pub(crate) mod faults {
    pub use crate::faults::FaultInterval as Band;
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
    pub use crate::history::stream::{StreamSource as Place, StreamedHistory as Taken};
}

pub(crate) mod terminal {
    pub use crate::terminal::ColorChoice as Ink;
}

pub(crate) mod transactions {
    pub use crate::transactions::{CycleExplanation as ToldCycle, StepExplanation as ToldStep};
}
