//! The operations that the clients of a simulation send.
//!
//! A [`Generator`] chooses the operations of one client. It must take all randomness from its `rng`
//! argument, so that a seed reproduces the same operations.

mod op;

use std::{fmt, sync::Arc};

use rand::rngs::SmallRng;
use sixbells::{StateMachine, Time};

pub use self::op::{Op, OpResult};

/// Generates the operations of one client.
pub trait Generator<S: StateMachine>: Send {
    /// Returns the client's next operation.
    fn next(&mut self, rng: &mut SmallRng) -> Op<S>;

    /// Returns the client's next operation, given the current time, which is close to the
    /// [`At::time`](sixbells::At::time) that the state machine will see.
    ///
    /// The default implementation calls [`next`](Self::next).
    fn next_at(&mut self, rng: &mut SmallRng, _now: Time) -> Op<S> {
        self.next(rng)
    }

    /// Called with the result of each successful operation.
    fn observe(&mut self, _op: &Op<S>, _result: &OpResult<S>) {}
}

impl<S: StateMachine, F: FnMut(&mut SmallRng) -> Op<S> + Send> Generator<S> for F {
    fn next(&mut self, rng: &mut SmallRng) -> Op<S> {
        self(rng)
    }
}

/// A factory that creates one generator per client.
#[doc(hidden)]
pub type MakeGenerator<S> = Arc<dyn Fn() -> Box<dyn Generator<S>> + Send + Sync>;
/// A condition that must hold for the state machine after every command.
#[doc(hidden)]
pub type Invariant<S> = Arc<dyn Fn(&S) -> Result<(), String> + Send + Sync>;

/// The client operations and invariants of a test, on a simulated or a real cluster.
#[doc(hidden)]
pub struct Suite<S: StateMachine> {
    /// Commands that run before the first fault, in order.
    pub setup: Vec<S::Command>,
    /// Creates each client's generator.
    pub generator: MakeGenerator<S>,
    /// Named conditions on the state that must hold after every command.
    pub invariants: Vec<(String, Invariant<S>)>,
    /// Final reads, which run after the faults have healed and the clients have stopped.
    pub final_reads: Vec<S::Query>,
    /// Whether the state machine is an application's. It may then contain hash maps, so states are
    /// compared by content, and it is checked for the usual mistakes. Otherwise states are compared
    /// byte for byte, which also covers the library's part of a snapshot.
    pub is_user_machine: bool,
}

impl<S: StateMachine> Clone for Suite<S> {
    fn clone(&self) -> Self {
        Self {
            setup: self.setup.clone(),
            generator: self.generator.clone(),
            invariants: self.invariants.clone(),
            final_reads: self.final_reads.clone(),
            is_user_machine: self.is_user_machine,
        }
    }
}

impl<S: StateMachine> fmt::Debug for Suite<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let invariants: Vec<&String> = self.invariants.iter().map(|(name, _)| name).collect();
        f.debug_struct("Suite").field("invariants", &invariants).finish_non_exhaustive()
    }
}
