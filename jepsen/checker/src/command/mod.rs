//! The command-line interface: `sixbells-checker check` and `sixbells-checker gen`.
//!
//! The test kit reuses both subcommands. Reports go to standard output, and errors to standard
//! error. The exit code is 0 for valid, 1 for invalid, 2 for unknown, 254 for an [`InputError`] or
//! [`BadArguments`], and 255 for any other failure.

use std::{fmt, process::ExitCode};

use clap::{Parser, Subcommand};

use crate::{history::InputError, report::Exit};

mod annotation;
mod check;
mod counter;
mod evidence;
mod follow;
mod generate;
mod hints;
mod kv;
mod offline;
mod refusals;
mod stale_junit;
mod versions;

pub use check::CheckArgs;
pub use generate::GenArgs;

/// Check recorded histories for linearizability and transactional consistency.
///
/// Exit codes: 0 valid, 1 invalid, 2 unknown, 254 bad arguments or input, 255 other failures.
#[derive(Debug, Parser)]
#[command(name = "sixbells-checker", version, verbatim_doc_comment)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Check(CheckArgs),
    Gen(GenArgs),
}

/// The entry point of the `sixbells-checker` binary.
pub fn main() -> ExitCode {
    run(|cli: &Cli| match &cli.command {
        Command::Check(args) => args.run(),
        Command::Gen(args) => args.run(),
    })
}

/// Parses the command line, runs `command`, and converts its result or panic to an exit code.
pub fn run<C: Parser>(command: impl FnOnce(&C) -> anyhow::Result<Exit>) -> ExitCode {
    let cli = match C::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // Printing fails only if the pipe is closed, and then we cannot report that either.
            let _ignored = error.print();
            // `--help` is not an error.
            if !error.use_stderr() {
                return Exit::Valid.into();
            }
            if let Some(path) = stale_junit::path_from_args() {
                stale_junit::replace(&path, &error.to_string());
            }
            return Exit::BadArguments.into();
        }
    };
    // Map a panic to one of our exit codes. The panic hook has already printed its message.
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| command(&cli)));
    match result {
        Ok(Ok(exit)) => exit.into(),
        Ok(Err(error)) => {
            eprintln!("{error:#}");
            let input = is_user_error(&error);
            ExitCode::from(if input { Exit::BadArguments } else { Exit::HarnessFailure })
        }
        Err(_panic) => Exit::HarnessFailure.into(),
    }
}

/// Whether `error` was caused by the user's input or arguments.
fn is_user_error(error: &anyhow::Error) -> bool {
    error.is::<InputError>() || error.is::<BadArguments>()
}

/// An error for arguments that parse, but are invalid or conflict with each other.
#[derive(Debug)]
pub struct BadArguments(pub String);

impl fmt::Display for BadArguments {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for BadArguments {}
