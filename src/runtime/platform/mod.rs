//! The system calls that differ between Unix and Windows. Both files have the same functions.
//!
//! Optimizations that only Linux offers, such as direct I/O, stay with the code that uses them.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use self::unix::*;
#[cfg(windows)]
pub(crate) use self::windows::*;
