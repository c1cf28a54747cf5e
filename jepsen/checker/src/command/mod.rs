//! The command-line interface: `sixbells-checker check` and `sixbells-checker gen`.
//!
//! [`main_with`] runs `check` with your own model, and the test kit reuses both subcommands.
//! Reports go to standard output, and errors to standard error. The exit code is 0 for valid, 1 for
//! invalid, 2 for unknown, 254 for an [`InputError`] or [`BadArguments`], and 255 for any other
//! failure.

use std::{fmt, process::ExitCode};

use clap::{Arg, Parser, Subcommand};

use crate::{errln, history::InputError, model::HistoryModel, report::Exit};

mod annotation;
mod check;
mod counter;
mod evidence;
mod existence;
mod external;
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

/// Check recorded histories for linearizability.
///
/// Exit codes: 0 valid, 1 invalid, 2 unknown, 254 bad arguments or input, 255 other failures.
#[derive(Debug, Parser)]
#[command(verbatim_doc_comment)]
#[command(mut_group("specification", |group| group.required(false)))]
#[command(mut_args(hide_if_built_in_only))]
struct CustomCli {
    #[command(flatten)]
    check: CheckArgs,
}

fn hide_if_built_in_only(arg: Arg) -> Arg {
    let ids = ["model", "model_command", "consistency", "initial", "nil_unknown", "follow", "idle"];
    let is_hidden = ids.contains(&arg.get_id().as_str());
    arg.hide(is_hidden)
}

/// The entry point of a program that checks histories against your own `model`.
///
/// The program takes the files and options of `sixbells-checker check`, except `--model`, and has
/// the same reports and exit codes. If the history has a `key` field, each key gets its own state.
///
/// ```no_run
/// use serde::Deserialize;
/// use sixbells_checker::{command, model::Spec};
///
/// /// Reads operations such as `{"f":"add","input":2,"output":7,"call":10,"return":20}`.
/// #[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
/// #[serde(rename_all = "lowercase")]
/// enum Op {
///     Add(i64),
///     Reset,
/// }
///
/// fn main() -> std::process::ExitCode {
///     command::main_with(&Spec::new(0, |total: &i64, op: &Op, output: Option<&i64>| {
///         let next = match op {
///             Op::Add(amount) => total + amount,
///             Op::Reset => 0,
///         };
///         output.is_none_or(|output| *output == next).then_some(next)
///     }))
/// }
/// ```
pub fn main_with<M: HistoryModel + Clone + 'static>(model: &M) -> ExitCode {
    run(|cli: &CustomCli| cli.check.run_with(model))
}

/// Parses the command line, runs `command`, and converts its result or panic to an exit code.
pub fn run<C: Parser>(command: impl FnOnce(&C) -> anyhow::Result<Exit>) -> ExitCode {
    let cli = match C::try_parse_from(wild::args_os()) {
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
            errln!("{error:#}");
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::model::Spec;

    #[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Op {
        Put(u64),
    }

    #[test]
    fn rust_model_gets_the_reports_and_the_users_process_names() {
        // A put returns whether the key was missing. A built-in model would reject `false`.
        let model = Spec::new(false, |exists: &bool, _: &Op, output: Option<&bool>| {
            output.is_none_or(|is_new| is_new != exists).then_some(true)
        });
        let history = r#"
            {"client":3,"f":"put","key":"a","input":1,"output":true,"call":1,"return":2}
            {"client":3,"f":"put","key":"b","input":18446744073709551615,"call":3}
            {"client":3,"f":"put","key":"a","input":3,"output":RESULT,"call":5,"return":6}"#;
        let folder = tempfile::tempdir().unwrap();
        let [file, junit, html] =
            ["history", "junit", "html"].map(|name| folder.path().join(name).display().to_string());
        let check = |result: &str| {
            fs::write(&file, history.replace("RESULT", result)).unwrap();
            let args = ["model", &file, "--junit", &junit, "--html", &html];
            CustomCli::try_parse_from(args).unwrap().check.run_with(&model)
        };

        assert_eq!(check("false").unwrap(), Exit::Valid);
        assert_eq!(check("true").unwrap(), Exit::Invalid);
        for report in [&junit, &html] {
            assert!(fs::read_to_string(report).unwrap().contains("process 3#2 did Put(3)"));
        }
        let error = check("7").unwrap_err();
        assert!(
            error.to_string().contains("history:4: cannot read the result of `put`"),
            "{error}"
        );
    }
}
