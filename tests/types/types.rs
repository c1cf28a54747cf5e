//! Tests state machines that use types from other crates, as listed in `docs/serialization.md`.

mod billing;
mod cluster;
mod dates;
mod http;
mod orders;
mod random;
mod schemas;
mod signatures;

#[path = "../it/support"]
#[expect(dead_code, reason = "these tests need only a part of the harness")]
mod support {
    mod hosts;
    mod paused_runtime;
    mod tokio_delegate;
    mod wait;

    pub(crate) use self::{hosts::*, paused_runtime::*, wait::*};
}
