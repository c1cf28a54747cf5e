//! Simulation: a whole cluster in one thread, decided by one seed.
//!
//! Nodes and clients are the real code. Only their environment is simulated:
//!
//! - [`world`] has time, randomness and tasks. [`runtime`] makes the library's runtime from them.
//! - [`network`] delays, loses, repeats and reorders messages, and cuts links.
//! - [`disk`] and [`log`] store what the nodes write.
//!
//! One run:
//!
//! - [`plan`] is all the data that decides a run. It is drawn from a seed. [`fault`] has the faults that a plan can
//!   contain.
//! - [`cluster`] runs the nodes. Each node is a [`process`] in strong or eventual mode.
//! - `clients` use the cluster, and [`nemesis`] injects the faults; `branches` are one of them. `operator` changes the members, replaces lost nodes,
//!   upgrades nodes and writes backups. `questions` asks nodes for their state.
//! - [`upgrade`] has the older release that a cluster can begin with, `rehearsal` upgrades it without faults, and [`backups`] has the files of backups. `restored` begins
//!   new clusters from them, and `survivor` goes on when a majority is lost. `disks` has what operators do to the data
//!   directories of eventual mode, and `examine` what its nodes must not say of themselves.
//! - [`orders`] is an operator who follows one procedure of the manual with any other, at the end of a run.
//! - `duties` gives each leader work that only a leader may do, `followers` follow the changes at each node, and `recent` reads what may
//!   be old.
//! - [`record`] keeps what clients do. [`witness`] sees which commands each state machine applies.
//! - [`observation`] is what all of these notice. [`oracle`] judges it.
//! - [`run`] takes one plan through its `phases`, to a verdict. `liveness` waits for what a healed cluster must do, and
//!   `convergence` says when its replicas have come to rest.
//!
//! Many runs:
//!
//! - [`seeds`] runs many seeds on all cores. [`shrink`] makes a failing plan smaller.
//! - [`campaign`] runs many plans with the kit's own [`workloads`](crate::workload). It can plant a [`bug`]. Its [`corpus`] keeps
//!   the seeds that reach new [`pairs`] of states, and runs [`variation`]s of them.
//! - [`diagnosis`] injects one known fault, and asks the cluster what is wrong.
//! - [`mod@test`] does the same for users, with their own [`suite`](crate::suite).
//!
//! Invariants:
//! - One seed gives one run. Every choice comes from the seed, and every order follows from the choices. The trace
//!   hash is the same in every thread and every process of one build.
//! - A crash ends all tasks of a host at once.
//! - Nothing here waits for real time.

pub mod backups;
mod branches;
pub mod bug;
pub mod campaign;
mod clients;
pub mod clock;
mod closing;
pub mod cluster;
mod commuting;
mod convergence;
pub mod corpus;
mod dates;
pub mod diagnosis;
pub mod disk;
mod disks;
mod duties;
mod examine;
pub mod fault;
mod followers;
mod liveness;
pub mod log;
mod moves;
pub mod nemesis;
pub mod network;
pub mod observation;
mod operator;
pub mod oracle;
pub mod orders;
pub mod pairs;
mod phases;
pub mod plan;
pub mod process;
mod questions;
mod recent;
pub mod record;
mod rehearsal;
mod restored;
mod rivals;
pub mod run;
pub mod runtime;
mod schism;
pub mod seeds;
pub mod shrink;
mod sides;
mod survivor;
mod tasks;
mod terms;
pub mod test;
pub mod upgrade;
pub mod variation;
mod watch;
pub mod witness;
pub mod world;

pub use fault::{Fault, Kind};
pub use network::{Links, Mishap, SimNetwork};
pub use observation::{End, Host, Logged, Observation, Replica};
pub use plan::Plan;
pub use record::Entry;
pub use runtime::SimRuntime;
pub use test::Test;

pub use crate::suite::{Generator, Op, Told};
