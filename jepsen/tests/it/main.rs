//! The harness tested from outside: its nemesis, its command line.
//!
//! One binary, one story a file:
//! - `changes`: `types::check` says of each change of a type what a real upgrade does;
//! - `nemesis`: schedules against a cluster that only remembers;
//! - `processes`: real runs through the binary, with real processes;
//! - `simulation`: it follows from its seed, finds what is planted, and its kit says so.

#[cfg(test)]
mod changes;
#[cfg(test)]
mod contrast;
#[cfg(test)]
mod nemesis;
#[cfg(test)]
mod processes;
#[cfg(test)]
mod simulation;
