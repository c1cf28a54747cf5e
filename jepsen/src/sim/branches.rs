//! The library's rare branches, in a simulation: small batches, early timeouts, and pauses between two steps.
//!
//! Invariant: while no branch is open, nothing random is drawn. So a run without this fault is as it always was.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use sixbells::runtime::AsyncRuntime;

use super::SimRuntime;

thread_local! {
    /// For each fault that lasts: a bit for each branch that may be taken.
    static OPEN: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
    static TAKEN: Cell<u64> = const { Cell::new(0) };
}

/// Opens these branches for a while. `None` if none was taken.
pub(super) async fn open(branches: u64, lasting: Duration) -> Option<()> {
    #[cfg(feature = "plant")]
    sixbells::plant::steer(Some(takes));
    let before = TAKEN.get();
    OPEN.with_borrow_mut(|open| open.push(branches));
    SimRuntime::sleep(lasting).await;
    OPEN.with_borrow_mut(|open| open.retain(|other| *other != branches));
    (TAKEN.get() > before).then_some(())
}

pub(super) fn close() {
    OPEN.with_borrow_mut(Vec::clear);
}

#[cfg(feature = "plant")]
fn takes(branch: sixbells::plant::Branch) -> bool {
    use rand::RngExt;

    use super::world::{self, Stream};

    let is_open = OPEN.with_borrow(|open| open.iter().any(|open| open >> branch as u32 & 1 == 1));
    let takes = is_open && world::draw(Stream::Nemesis, |rng| rng.random_bool(0.2));
    if takes {
        TAKEN.set(TAKEN.get() + 1);
        world::reach(branch.name());
    }
    takes
}
