//! History checkers for eventual consistency.
//!
//! The checkers take the clients' operations, as [`replay`](sixbells_jepsen::internal::replay) does, and the final
//! order of commands that the members agreed on. Two of them verify what eventual mode guarantees:
//!
//! - [`settled()`]: every acknowledged command appears in the final order exactly once.
//! - [`guarantees()`]: a client with a session token gets read-your-writes and monotonic reads.
//!
//! The others measure anomalies that eventual mode allows:
//!
//! - [`revocations()`]: commands whose final response differs from the tentative one.
//! - [`staleness()`]: how often reads missed acknowledged writes, and how many they missed (Bailis
//!   et al., "Probabilistically Bounded Staleness", VLDB 2012).
//! - [`reorderings()`]: reads from one member between which two writes changed order. This is the
//!   *temporary operation reordering* of Kokocinski, Kobus and Wojciechowski, "On Mixing Eventual
//!   and Strong Consistency: Acute Cloud Types" (2019).
//!
//! Session guarantees, staleness and reordering need reads that reveal which writes they observed,
//! so those checkers only support the [`Workbench`](crate::machine::Workbench). See [`Visibility`].
//!
//! Histories from simulations and from real processes are checked alike. Convergence is checked in
//! [`convergence`](crate::processes::convergence), because it needs the members' states rather than a
//! history.

pub(crate) mod analysis;
mod final_order;
mod reordering;
mod revocation;
mod session;
mod staleness;
#[cfg(test)]
mod tests;
mod visibility;

pub(crate) use reordering::{Reordering, reorderings};
pub(crate) use revocation::{Revocation, revocations};
pub(crate) use staleness::{Staleness, staleness};

pub(crate) use self::{
    final_order::{CONVERGENCE, DURABILITY, EXACTLY_ONCE, settled},
    session::{Guarantees, SessionViolation, guarantees},
    visibility::Visibility,
};
