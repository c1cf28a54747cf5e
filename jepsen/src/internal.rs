//! The simulator's parts, for the programs in `jepsen/lab`. They may change in any release.

pub use crate::sim::{
    precompiled::precompiled,
    world::{
        network::{Link, Links, SimNetwork},
        observation::{Host, Observation, OpOutcome, Replica},
        runtime::SimRuntime,
    },
};

pub mod client {
    pub use crate::sim::client::*;
}
pub mod cluster {
    pub use crate::sim::cluster::*;
}
pub mod exemptions {
    pub use crate::sim::exemptions::*;
}
pub mod invariants {
    pub use crate::sim::invariants::*;
}
pub mod machine {
    pub use crate::machine::*;
}
pub mod nemesis {
    pub use crate::sim::nemesis::*;
}
pub mod plan {
    pub use crate::sim::plan::*;
}
pub mod replay {
    pub use crate::checker::replay::*;
}
pub mod run {
    pub use crate::sim::run::*;
}
pub mod scenarios {
    pub use crate::sim::scenarios::*;
}
pub mod seeds {
    pub use crate::sim::seeds::*;
}
pub mod workload {
    pub use crate::sim::workload::*;
}
pub mod world {
    pub use crate::sim::world::*;
}
