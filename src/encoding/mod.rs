//! Serialization.
//!
//! [`codec`] encodes the library's own types, and [`payload`] encodes the application's. Both
//! decode through [`bounded_de`], which limits the resources that untrusted input can use.

pub(crate) mod bounded_de;
pub(crate) mod codec;
pub(crate) mod payload;
pub(crate) mod shared_bytes;
