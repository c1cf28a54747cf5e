//! Compiles the parts of a node and a client that depend on the runtime, but not on the state machine.
//!
//! They are generic, so they are compiled where they are first used. In a debug build, a crate
//! reuses the instances that its dependencies have compiled. Without this module, a user's test
//! would compile Raft for the simulator's runtime again after every edit.

use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

use super::{client::Clients, cluster::BootstrapOptions};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Empty;

impl StateMachine for Empty {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): ()) {}
}

/// Nothing calls this. It is public, and has no type parameters, so that it is compiled here.
#[inline(never)]
pub fn precompiled() {
    std::hint::black_box(BootstrapOptions::<Empty>::strong());
    std::hint::black_box(Clients::<Empty>::new_client as fn(_, _, _) -> _);
}
