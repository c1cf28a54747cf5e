//! Compiles the Rust blocks of the README and the manual: `cargo test -p sixbells-manual`.
//!
//! With `--lib`, that command gives each state machine in those blocks a quick run; see `build.rs`.
//!
//! This crate also exports the tutorial's state machine, which several pages import.

mod tickets;

pub use crate::tickets::*;

#[cfg(test)]
#[allow(unused, clippy::disallowed_methods, reason = "the blocks are whole programs")]
mod quick_runs {
    include!(concat!(env!("OUT_DIR"), "/quick_runs.rs"));
}

#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../../README.md")]
    mod readme {}

    #[doc = include_str!("../../docs/clients.md")]
    mod clients {}

    #[doc = include_str!("../../docs/configuration.md")]
    mod configuration {}

    #[doc = include_str!("../../docs/eventual.md")]
    mod eventual {}

    #[doc = include_str!("../../docs/groups.md")]
    mod groups {}

    #[doc = include_str!("../../docs/http.md")]
    mod http {}

    #[doc = include_str!("../../docs/leader-tasks.md")]
    mod leader_tasks {}

    #[doc = include_str!("../../docs/members.md")]
    mod members {}

    #[doc = include_str!("../../docs/recovery.md")]
    mod recovery {}

    #[doc = include_str!("../../docs/retries.md")]
    mod retries {}

    #[doc = include_str!("../../docs/security.md")]
    mod security {}

    #[doc = include_str!("../../docs/serialization.md")]
    mod serialization {}

    #[doc = include_str!("../../docs/service.md")]
    mod service {}

    #[doc = include_str!("../../docs/simulation.md")]
    mod simulation {}

    #[doc = include_str!("../../docs/tables.md")]
    mod tables {}

    #[doc = include_str!("../../docs/timers.md")]
    mod timers {}

    #[doc = include_str!("../../docs/tutorial.md")]
    mod tutorial {}

    #[doc = include_str!("../../docs/upgrades.md")]
    mod upgrades {}

    #[doc = include_str!("../../docs/waiting.md")]
    mod waiting {}

    #[doc = include_str!("../../docs/watches.md")]
    mod watches {}
}
