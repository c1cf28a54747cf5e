//! Gives the examples' state machines a quick run. `bank` and `queue` have tests of their own.
//!
//! The other examples are included here, so that running one does not have to build the kit.

#![allow(dead_code, private_interfaces, unfulfilled_lint_expectations, reason = "whole programs")]

#[path = "../../examples/cluster/kv.rs"]
mod cluster;
#[path = "../../examples/deploy/bank.rs"]
mod deploy;
#[path = "../../examples/deploy/tests.rs"]
mod deploy_tests;
#[path = "../../examples/groups.rs"]
mod groups;
#[path = "../../examples/lock.rs"]
mod lock;
#[path = "../../examples/orders.rs"]
mod orders;
#[path = "../../examples/outbox.rs"]
mod outbox;
#[path = "../../examples/overload.rs"]
mod overload;
#[path = "../../examples/upgrade.rs"]
mod upgrade;

use deploy as bank;
use serde::{Deserialize, Serialize};
use sixbells::StateMachine;
use sixbells_jepsen::sim::{Op, Test};

fn test<S: StateMachine>() -> Test<S> {
    let is_long = std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1");
    if is_long { Test::random() } else { Test::random().quick_calls(10_000) }
}

macro_rules! quick_runs {
    ($($name:ident: $state:ty,)*) => {$(
        #[test]
        fn $name() {
            test::<$state>().quick_run(0);
        }
    )*};
}

quick_runs! {
    cluster_passes: cluster::Kv,
    deploy_passes: deploy::Bank,
    embed_passes: Counter,
    groups_passes: groups::Bank,
    lock_passes: lock::Locks,
    orders_passes: orders::Shop,
    outbox_passes: outbox::Leases,
    upgrade_release_1_passes: upgrade::release_1::Bank,
    upgrade_release_2_passes: upgrade::release_2::Bank,
}

#[test]
fn overload_passes() {
    // A payment sleeps for as long as it costs.
    let free = overload::TillCommand::Pay { cost: std::time::Duration::ZERO };
    test::<overload::Till>().arguments("pay", move |_| Op::Write(free.clone())).quick_run(0);
}

/// The state of `embed` is private, as in the README, so this file has a copy.
#[test]
fn counter_matches_the_embed_example() {
    let (_, copy) = include_str!("examples.rs").split_once("\n#[derive").unwrap();
    assert!(include_str!("../../examples/embed.rs").contains(copy));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

#[sixbells::state_machine]
impl Counter {
    pub fn add(&mut self, n: u64) -> u64 {
        self.0 = self.0.saturating_add(n);
        self.0
    }

    pub fn get(&self) -> u64 {
        self.0
    }
}
