//! The `sixbells-lab` binary, built as an example.
//!
//! Cargo enables the same dependency features for examples and tests, but different ones for
//! binaries. `cargo jepsen` runs this example so that it can reuse the test build's dependencies.

use std::process::ExitCode;

fn main() -> ExitCode {
    sixbells_lab::command::main()
}
