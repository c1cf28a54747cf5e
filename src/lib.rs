//! Replicates your service's state machine with Raft.
//!
//! You implement [`StateMachine`]: two methods in plain Rust. sixbells keeps the same state on several nodes, elects a
//! leader, and goes on when a minority of the nodes fails.
//!
//! ```no_run
//! use serde::{Deserialize, Serialize};
//! use sixbells::{Node, StateMachine};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! #[derive(Clone, Debug, Serialize, Deserialize)]
//! enum Command {
//!     Add(u64),
//! }
//!
//! impl StateMachine for Counter {
//!     type Command = Command;
//!     type Response = u64;
//!     type Query = ();
//!     type Answer = u64;
//!
//!     fn apply(&mut self, Command::Add(n): Command) -> u64 {
//!         self.0 += n;
//!         self.0
//!     }
//!
//!     fn query(&self, (): ()) -> u64 {
//!         self.0
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let node = Node::<Counter>::builder(1)
//!         .data_dir("data/embed")
//!         .peers([(1, "127.0.0.1:7001")])
//!         .start()
//!         .await?;
//!     let counter = node.handle();
//!
//!     println!("write -> {}", counter.write(Command::Add(3)).await?);
//!     println!("read  -> {}", counter.read(()).await?);
//!
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! # Where to begin
//!
//! | you want to | see |
//! |---|---|
//! | write a state machine | [`StateMachine`] |
//! | start a node | [`Node::builder`], [`Builder`] |
//! | read and write in the same process | [`Handle`] |
//! | read and write from another process | [`Client`] |
//! | wait for changes | [`Handle::watch`], [`Handle::changes`] |
//! | add, remove or replace nodes | [`Node`] |
//! | change a limit or a timeout | [`Config`], [`ClientConfig`] |
//! | handle errors | [`Error`], [`Refusal`] |
//! | accept writes during a partition | [`Builder::start_eventual`], [`EventualNode`] |
//! | simulate your state machine under faults | the crate `sixbells-jepsen`, `sim::Test` |
//!
//! `docs/` in the repository has guides: begin with `service.md`. `reference.md` has errors, limits and metrics.
//!
//! # What you can rely on
//!
//! - An acknowledged write is synced on a majority of the nodes.
//! - A [`read`](Handle::read) is never stale. [`read_local`](Handle::read_local) may be.
//! - A retry that sixbells makes is never applied twice. If you or your callers repeat a request, use
//!   [`Handle::write_once`].
//! - Every error says whether the command may have run: [`Error::is_definite`].
//! - Damaged data stops the node, and the error names the file and the offset.
//! - Requests, connections, sessions and keys are limited. A request beyond a limit gets a typed error at once. The log
//!   is limited as long as there is room for snapshots.

mod admin;
mod base;
mod client;
mod command;
mod eventual;
pub mod facts;
mod handle;
#[cfg(any(test, feature = "plant"))]
#[doc(hidden)]
pub mod hostile;
pub mod inspect;
mod machine;
mod node;
mod serve;
pub mod storage;
mod strong;
pub mod transport;
pub mod why;

pub use base::config::Config;
pub use base::error::{Damage, Error, Refusal, StartError};
pub use base::mode::Mode;
pub use base::payload::Encoding;
#[doc(hidden)]
pub use base::payload::encode;
#[doc(hidden)]
pub use base::plant;
pub use base::runtime;
#[doc(hidden)]
pub use base::schema;
pub use base::time::Time;
pub use base::within::within_trace;
pub use client::{AdminClient, Client, ClientConfig};
pub use eventual::{
    EventualSession, Receipt, ReceiptId, RevokedAnswer, RevokedAnswers, Settled, Token,
    UnreplicatedWrite, unreplicated_writes,
};
pub use facts::eventual::{Author, EventualStatus, Vector, Waits};
pub use facts::health::{Check, Health};
pub use facts::status::{Member, Role, Status};
pub use facts::trace::{Row, Step, Trace};
pub use handle::Handle;
pub use handle::engine::Aged;
pub use handle::groups::Groups;
pub use handle::leadership::{Lead, Leadership, LeadershipChanges};
pub use handle::watch::{Change, Changes, Watch};
pub use machine::group::Grouped;
pub use machine::table::{Entry, Iter, Table, ValueMut};
pub use machine::{At, StateMachine};
pub use node::eventual::EventualNode;
#[expect(deprecated, reason = "the old name is still offered")]
pub use node::setup::Doors;
pub use node::{
    Node,
    builder::Builder,
    if_members::IfMembers,
    setup::{Environment, MakeTransport},
};
pub use storage::LogEngine;
pub use transport::Rights;
#[cfg(feature = "tls")]
pub use transport::tls::{Secret, Tls};
pub use why::Why;
