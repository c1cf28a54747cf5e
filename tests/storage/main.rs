//! Tests the on-disk log with both engines: durability, crashes and corruption detection.
//!
//! `cfg(test)` always holds in this crate. Stating it on each module tells clippy that helper
//! functions may use `unwrap` too.

#[cfg(test)]
mod bit_flips;
#[cfg(test)]
mod kill;
#[cfg(test)]
mod log_dir;
#[cfg(test)]
mod model;
#[cfg(test)]
mod support;
#[cfg(test)]
mod truncation;
