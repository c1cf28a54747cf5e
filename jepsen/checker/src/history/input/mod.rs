//! Reads whole histories from files, memory and files that are still growing.
//!
//! The entry points are [`file`](mod@file), [`stream`] and [`follow`]. To read a file, [`source`]
//! runs these steps:
//!
//! 1. [`decode`] and [`line_prefixes`] turn the bytes into plain UTF-8 text.
//! 2. [`splitter`] cuts the text into chunks, which [`parallel`] passes to a parser.
//! 3. [`merge`] joins the parsed chunks into one of the results in [`loaded`].
//!
//! This is the top layer of `history`: it uses `formats`, `pairing` and `events`.

#[cfg(feature = "cli")]
pub(super) mod concatenation;
pub(super) mod decode;
pub mod file;
pub mod follow;
mod line_prefixes;
mod loaded;
mod merge;
mod parallel;
pub(super) mod source;
mod splitter;
pub mod stream;
#[cfg(test)]
mod tests;
mod time_detector;
mod unsupported;
