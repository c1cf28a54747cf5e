//! Printing that survives a closed pipe.
//!
//! A reader such as `head` may exit early. That must neither cause a panic nor change the exit code,
//! or `sixbells why | head` would report an unhealthy cluster as healthy.

use std::io::{self, Write};

/// Writes `text` to standard output, unless the pipe is closed.
pub(crate) fn print(text: &str) -> io::Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Writes a line to standard error. It ignores errors, because there is nowhere to report them.
pub(crate) fn note(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}
