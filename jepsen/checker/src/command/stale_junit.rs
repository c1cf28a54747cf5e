//! Replaces the JUnit report of an earlier run when the arguments are rejected.
//!
//! CI would otherwise publish the old results. A rejected command line may name the wrong file, so
//! only an existing JUnit report is overwritten.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::errln;
use crate::junit::{self, Undecided};
use crate::report::Report;

/// Finds the value of `--junit` in a command line that could not be parsed.
pub(super) fn path_from_args() -> Option<PathBuf> {
    let mut args = std::env::args_os().take_while(|arg| arg != "--");
    while let Some(arg) = args.next() {
        if arg == "--junit" {
            return args.next().map(PathBuf::from);
        }
        if let Some(path) = arg.to_str().and_then(|arg| arg.strip_prefix("--junit=")) {
            return Some(path.into());
        }
    }
    None
}

/// Writes a report of `error` to `path`, if that file holds a JUnit report.
pub(super) fn replace(path: &Path, error: &str) {
    if !is_report(path) {
        return;
    }
    let failures = vec![error.trim_end().to_owned()];
    let report = Report { subject: "arguments".to_owned(), failures, ..Report::default() };
    if let Err(error) = fs::write(path, junit::xml(&[report], Undecided::Error)) {
        errln!("cannot replace the outdated report {}: {error}", path.display());
    }
}

fn is_report(path: &Path) -> bool {
    let mut start = [0; junit::DOCUMENT_START.len()];
    // Opening a pipe could block.
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == junit::DOCUMENT_START.as_bytes()
}
