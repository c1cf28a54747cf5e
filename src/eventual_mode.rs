//! The eventually consistent mode, in which every node accepts writes, even during a partition.
//!
//! [`Builder::start_eventual`](crate::Builder::start_eventual) starts an [`EventualNode`]. A write
//! returns a tentative response at once. Its [`Receipt`] waits for the final one, and
//! [`RevokedAnswers`] reports the responses that have changed. An [`EventualSession`] provides
//! read-your-writes and monotonic reads. See [`docs/eventual.md`].
//!
//! These items can also be imported from the crate root.
//!
//! [`docs/eventual.md`]: https://docs.rs/crate/sixbells/latest/source/docs/eventual.md

pub use crate::eventual::{
    EventualSession, Receipt, ReceiptId, RevokedAnswer, RevokedAnswers, Settled, Token,
    UnreplicatedWrite, unreplicated_writes,
};
pub use crate::node::eventual::EventualNode;
pub use crate::status::eventual::{BlockedOn, EventualStatus, ReplicaId, VersionVector};
