//! The lab's command line.
//!
//! [`main`] parses the arguments, runs the subcommand and maps its result to an exit code: 0 valid,
//! 1 invalid, 2 unknown, 254 bad arguments or input, 255 harness failure. Reports go to standard
//! output and errors to standard error.
//!
//! `check` and `gen` are implemented in [`sixbells_checker::command`], and `test` in
//! [`sixbells_test`]. Every other subcommand has a submodule here.

use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use sixbells::Mode;
pub(crate) use sixbells_checker::command::BadArguments;
use sixbells_checker::command::{CheckArgs, GenArgs};
use tracing_subscriber::{
    filter::Targets, fmt::MakeWriter, layer::SubscriberExt, util::SubscriberInitExt,
};

use crate::{platform, platform::shutdown_signal, workload::Workload};

mod bugs;
mod careless;
mod contrast;
mod damage;
mod diagnose;
mod node;
mod run;
mod sim;

/// Tests sixbells itself. It injects faults, records histories and checks them.
///
/// Exit codes: 0 valid, 1 invalid, 2 unknown, 254 bad arguments or input, 255 harness failure.
#[derive(Debug, Parser)]
#[command(version, verbatim_doc_comment)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Run(run::RunArgs),
    Check(CheckArgs),
    Sim(sim::SimArgs),
    Contrast(contrast::ContrastArgs),
    Bugs(bugs::BugsArgs),
    Damage(damage::DamageArgs),
    Diagnose(diagnose::DiagnoseArgs),
    Gen(GenArgs),
    Test(platform::TestArgs),
    #[command(hide = true)]
    Node(node::NodeArgs),
}

/// Sends logs to `writer`, filtered by `SIXBELLS_LOG` or else by the given default.
fn init_logging(
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    default_filter: &str,
) -> anyhow::Result<()> {
    let filter = std::env::var("SIXBELLS_LOG").unwrap_or_else(|_| default_filter.to_owned());
    let filter: Targets = filter.parse().context("SIXBELLS_LOG")?;
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(writer);
    tracing_subscriber::registry().with(lines).with(filter).init();
    Ok(())
}

/// Parses the process's arguments and runs the subcommand.
pub fn main() -> ExitCode {
    sixbells_checker::command::run(|cli: &Cli| match &cli.command {
        Command::Run(args) => run::run(args),
        Command::Check(args) => args.run(),
        Command::Sim(args) => sim::run(args),
        Command::Contrast(args) => contrast::run(args),
        Command::Bugs(args) => bugs::run(args),
        Command::Damage(args) => damage::run(args),
        Command::Diagnose(args) => diagnose::run(args),
        Command::Gen(args) => args.run(),
        Command::Test(args) => platform::test_program(args),
        Command::Node(args) => node::run(args),
    })
}

/// Rejects a workload that `mode` does not support.
fn check_workload(workload: Workload, mode: Mode) -> Result<(), BadArguments> {
    if workload.is_for(mode) {
        return Ok(());
    }
    Err(BadArguments(format!("the `{workload}` workload requires `--mode strong`")))
}
