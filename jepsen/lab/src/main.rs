//! The lab's binary. See [`sixbells_lab::command`].

use std::process::ExitCode;

fn main() -> ExitCode {
    sixbells_lab::command::main()
}
