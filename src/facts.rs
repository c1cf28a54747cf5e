//! Machine-readable error codes.
//!
//! An [`ErrorCode`] identifies why an RPC failed, a request was rejected or a node stopped.
//! [`CodedError`] pairs it with a human-readable message. Match on the code, not on the message:
//! the names of codes are stable, but messages may change.
//!
//! To diagnose a whole cluster, see [`why`](crate::why).

pub use crate::error_code::{CodedError, ErrorCode};

#[doc(hidden)]
pub use crate::deprecated::facts::*;
