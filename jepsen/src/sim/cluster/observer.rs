//! Connects the state machine under test to the simulator.
//!
//! [`SimObserver`] reports what a [`Subject`] applies and restores to the
//! [`oracle`](crate::sim::invariants::oracle)s and the trace. It also tells the state machine which
//! injected bug is active. It has no state of its own. It does not report the dry run of a new
//! build, which runs on a copy of the state.

use sixbells::{At, plant::is_dry_run};

use crate::{
    machine::instrumented::{self, Witness},
    sim::{Host, Observation, exemptions::Exemption, world, world::bug_kind::Bug},
};

/// State machine hooks that report to the current thread's simulation.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimObserver;

/// State machine `S`, instrumented for simulation.
pub type Subject<S> = instrumented::Subject<S, SimObserver>;

/// The node that diverges when [`Bug::NondeterministicApply`] is injected.
const DIVERGING_NODE: Host = 2;

impl Witness for SimObserver {
    fn applied(number: u64, position: u64, chain: u64) {
        if is_dry_run() {
            if !world::panics::are_enabled() {
                world::reach("a redeployed node checked its replay");
            }
            return;
        }
        world::trace("apply", chain, || format!("operation {number} at position {position}"));
        let node = world::current_host();
        world::observe(&Observation::Applied { node, position, command: number, chain });
    }

    fn placed(position: u64, at: &At) {
        if is_dry_run() {
            return;
        }
        let node = world::current_host();
        let at = *at;
        world::record_applied_time(std::time::Duration::from_millis(at.time().as_millis()));
        world::observe(&Observation::Placed { node, position, at });
    }

    fn ticked(position: u64, at: &At) {
        if is_dry_run() {
            return;
        }
        let node = world::current_host();
        let at = *at;
        world::observe(&Observation::Ticked { node, position, at });
    }

    fn differs() -> bool {
        let is_mixed = world::is_mixed();
        if is_mixed {
            Exemption::MixedResponses.record_once();
        }
        is_mixed
    }

    fn restored(position: u64, chain: u64) {
        if is_dry_run() {
            return;
        }
        world::observe(&Observation::Restored { node: world::current_host(), position, chain });
    }

    fn sees_order() -> bool {
        world::has_log_order()
    }

    fn compares_content() -> bool {
        world::compares_content()
    }

    fn panics(number: u64) -> bool {
        world::panics::strikes(number)
    }

    fn panics_after(chain: u64, number: u64) -> bool {
        world::panics::strikes_in_state(chain, number)
    }

    fn tick_panics(at: &At) -> bool {
        world::panics::strikes_tick(at.time())
    }

    fn claims_commutativity() -> bool {
        world::injected_bug() == Some(Bug::FalseCommuting)
    }

    /// Hides `since` in strong mode, where members must work out for themselves whether their peers
    /// can decode a command.
    fn tells_since() -> bool {
        !world::has_log_order()
    }

    fn repeats(number: u64) -> bool {
        world::injected_bug() == Some(Bug::NondeterministicApply)
            && world::current_host() == DIVERGING_NODE
            && number.is_multiple_of(7)
    }
}
