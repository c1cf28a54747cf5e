//! Printing for the commands of the checker and the test kit.
//!
//! `println!` panics once a reader such as `head` has closed the pipe. These macros discard the
//! output instead, so the command still writes its files and exits with the code of its verdict.

use std::fmt;
use std::io::{self, Write};

/// Like `println!`, but ignores a closed pipe.
#[doc(hidden)]
#[macro_export]
macro_rules! outln {
    ($($text:tt)+) => {
        $crate::output::to_stdout(format_args!("{}\n", format_args!($($text)+)))
    };
}

/// Like `eprintln!`, but never panics.
#[doc(hidden)]
#[macro_export]
macro_rules! errln {
    ($($text:tt)+) => {
        $crate::output::to_stderr(format_args!("{}\n", format_args!($($text)+)))
    };
}

/// Writes to standard output.
///
/// # Panics
/// Panics on any error but a closed pipe. A report that a full disk cut short must not go unnoticed.
pub fn to_stdout(text: fmt::Arguments<'_>) {
    if let Err(error) = io::stdout().write_fmt(text) {
        assert!(
            error.kind() == io::ErrorKind::BrokenPipe,
            "cannot write to standard output: {error}"
        );
    }
}

/// Writes to standard error. It ignores errors, because there is nowhere to report them.
pub fn to_stderr(text: fmt::Arguments<'_>) {
    let _ = io::stderr().write_fmt(text);
}
