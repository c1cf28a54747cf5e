//! The `diagnose` subcommand, which tests `sixbells why` and the runbook.
//!
//! Each run injects a known fault, checks whether the correct cause is listed first, and applies
//! the runbook's remedy. Most runs are simulated, and a few use real processes. The default options
//! cover every fault.
//!
//! The command fails on a false alarm, a fault that is never diagnosed correctly, an accuracy below
//! [`ACCURACY_PERCENT_MIN`], or a remedy that does not work.

mod case;
mod real;

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use sixbells_checker::{outln, report::Exit};
use sixbells_jepsen::internal::seeds;

use self::{case::AnyCase, real::REAL_CASES};
use super::BadArguments;
use crate::sim::diagnosis::{DiagnosisCase, DiagnosisVerdict};

/// The minimum percentage of runs in which the correct cause must be listed first.
const ACCURACY_PERCENT_MIN: u64 = 90;

/// Inject known faults and verify that `sixbells why` diagnoses them and the runbook fixes them.
#[derive(Debug, Args)]
pub(crate) struct DiagnoseArgs {
    /// Total number of runs, simulated and real.
    #[arg(long, default_value_t = 200)]
    runs: u64,
    /// Number of runs that use real processes.
    #[arg(long, default_value_t = REAL_CASES.len() as u64)]
    real: u64,
    /// Seed of the first simulated run.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Inject only this fault. Use a name from the `fault` column of the output.
    #[arg(long, value_parser = parse_fault)]
    fault: Option<AnyCase>,
    /// Simulate each fault once, and use no real processes.
    #[arg(long, conflicts_with_all = ["runs", "real", "fault"])]
    quick: bool,
    /// Number of threads. Default: one per core.
    #[arg(long)]
    jobs: Option<usize>,
}

#[derive(Default)]
struct DiagnosisStats {
    runs: u64,
    diagnosed: u64,
    fixed: u64,
    /// A description of each wrong diagnosis or failed remedy, with its run.
    failures: Vec<String>,
}

impl DiagnoseArgs {
    /// Returns the number of simulated runs, and the fault of each run on real processes.
    fn split_runs(&self) -> Result<(u64, Vec<DiagnosisCase>), BadArguments> {
        if self.quick {
            return Ok((AnyCase::simulated().len() as u64, Vec::new()));
        }

        let faults = REAL_CASES
            .into_iter()
            .filter(|case| self.fault.is_none_or(|fault| fault == AnyCase::Basic(*case)))
            .cycle();
        let real: Vec<DiagnosisCase> =
            faults.zip(0..self.real.min(self.runs)).map(|(fault, _)| fault).collect();
        match self.fault.filter(|fault| !AnyCase::simulated().contains(fault)) {
            Some(fault) if real.is_empty() => Err(BadArguments(format!(
                "fault \"{fault}\" requires real processes; set --real and --runs to at least 1"
            ))),
            Some(_) => Ok((0, real)),
            None => Ok((self.runs - real.len() as u64, real)),
        }
    }
}

/// Runs the command.
pub(crate) fn run(args: &DiagnoseArgs) -> anyhow::Result<Exit> {
    let (simulated, real) = args.split_runs()?;
    let jobs = args.jobs.unwrap_or_else(seeds::cores);
    let seeds = args.seed..args.seed + simulated;
    let cases = AnyCase::simulated();
    let round_robin = |seed: u64| cases[usize::try_from(seed).unwrap_or(0) % cases.len()];
    let case = |seed| args.fault.unwrap_or_else(|| round_robin(seed));
    let results = seeds::each(seeds, jobs, |seed| case(seed).simulate(seed), |_, _| false);
    let mut rows = BTreeMap::<(ClusterKind, AnyCase), DiagnosisStats>::new();
    for (seed, verdict) in results {
        let case = case(seed);
        let verdict = verdict.map_err(|error| anyhow::anyhow!("seed {seed}, {case}: {error}"))?;
        rows.entry((ClusterKind::Simulated, case))
            .or_default()
            .record(&format!("seed {seed}"), &verdict);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    for (number, case) in (1..).zip(real) {
        let course = runtime.block_on(real::run_case(case))?;
        let verdict =
            DiagnosisVerdict { diagnosed: case.check_diagnosis(&course.why), result: course };
        rows.entry((ClusterKind::Real, AnyCase::Basic(case)))
            .or_default()
            .record(&format!("real run {number}"), &verdict);
    }
    Ok(report(&rows, |line| outln!("{line}")))
}

/// The kind of cluster on which a case ran.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClusterKind {
    Simulated,
    Real,
}

fn parse_fault(name: &str) -> Result<AnyCase, String> {
    let all: BTreeSet<AnyCase> =
        AnyCase::simulated().into_iter().chain(REAL_CASES.map(AnyCase::Basic)).collect();
    all.iter().copied().find(|case| case.to_string() == name).ok_or_else(|| {
        let names: Vec<String> = all.iter().map(AnyCase::to_string).collect();
        format!("unknown fault; expected one of: {}", names.join(", "))
    })
}

impl DiagnosisStats {
    fn record(&mut self, run: &str, verdict: &DiagnosisVerdict) {
        self.runs += 1;
        match &verdict.diagnosed {
            Ok(()) => self.diagnosed += 1,
            Err(diagnosis) => self.failures.push(format!("{run}: {diagnosis}")),
        }
        match &verdict.result.mended {
            Ok(()) => self.fixed += 1,
            Err(error) => self.failures.push(format!("{run}, not fixed: {error}")),
        }
    }
}

/// Passes each line of the report to `print`, and returns the command's exit status.
fn report(rows: &BTreeMap<(ClusterKind, AnyCase), DiagnosisStats>, print: fn(String)) -> Exit {
    print(format!(
        "{:<22} {:<10} {:>5} {:>12} {:>7}  expected cause",
        "fault", "cluster", "runs", "diagnosed", "fixed"
    ));

    let mut runs = 0;
    let mut diagnosed = 0;
    let mut false_alarms = 0;
    let mut unfixed = 0;
    for ((kind, case), row) in rows {
        let cluster = match kind {
            ClusterKind::Simulated => "simulated",
            ClusterKind::Real => "real",
        };
        let expected = case.cause().map_or("none".into(), |cause| cause.to_string());
        print(format!(
            "{case:<22} {cluster:<10} {:>5} {:>12} {:>7}  {expected}",
            row.runs, row.diagnosed, row.fixed
        ));
        row.failures.iter().for_each(|wrong| print(format!("    {wrong}")));
        unfixed += row.runs - row.fixed;
        match case.cause() {
            None => false_alarms += row.runs - row.diagnosed,
            Some(_) => {
                runs += row.runs;
                diagnosed += row.diagnosed;
            }
        }
    }

    let percent = (diagnosed * 100).checked_div(runs).unwrap_or(100);
    print(format!(
        "`why` listed the correct cause first in {percent} % of {runs} runs, with {false_alarms} false \
         alarms; the runbook's remedy failed in {unfixed} runs"
    ));
    let never_diagnosed = rows.iter().filter(|(_, row)| row.diagnosed == 0);
    let never_diagnosed: Vec<String> =
        never_diagnosed.map(|((_, case), _)| case.to_string()).collect();
    if !never_diagnosed.is_empty() {
        print(format!("never diagnosed correctly: {}", never_diagnosed.join(", ")));
    }

    if percent >= ACCURACY_PERCENT_MIN
        && false_alarms == 0
        && unfixed == 0
        && never_diagnosed.is_empty()
    {
        Exit::Valid
    } else {
        Exit::Invalid
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: DiagnoseArgs,
    }

    fn split(options: &[&str]) -> Result<(u64, Vec<DiagnosisCase>), BadArguments> {
        TestCli::parse_from(["diagnose"].iter().chain(options)).args.split_runs()
    }

    #[test]
    fn defaults_cover_every_fault() {
        let (simulated, real) = split(&[]).unwrap();
        assert!(simulated >= AnyCase::simulated().len() as u64);
        assert_eq!(real, REAL_CASES);
    }

    #[test]
    fn quick_run_simulates_every_fault_once() {
        assert_eq!(split(&["--quick"]).unwrap(), (AnyCase::simulated().len() as u64, Vec::new()));
    }

    #[test]
    fn single_fault_runs_only_where_supported() {
        assert_eq!(split(&["--fault=all moved", "--runs=6"]).unwrap(), (6, Vec::new()));
        let crowded = split(&["--fault=too many connections", "--real=1"]);
        assert_eq!(crowded.unwrap(), (0, vec![DiagnosisCase::Connections]));
        assert!(split(&["--fault=too many connections", "--real=0"]).is_err());
    }

    /// A high overall accuracy must not hide a fault that is never diagnosed.
    #[test]
    fn undiagnosed_fault_or_false_alarm_fails() {
        let exit_code = |case, runs, diagnosed| {
            let row = |runs, diagnosed| DiagnosisStats {
                runs,
                diagnosed,
                fixed: runs,
                failures: Vec::new(),
            };
            let rows = [
                ((ClusterKind::Simulated, AnyCase::Basic(DiagnosisCase::Down)), row(99, 99)),
                ((ClusterKind::Simulated, AnyCase::Basic(case)), row(runs, diagnosed)),
            ];
            // These rows are invented, so they must not appear in a log beside real results.
            report(&rows.into(), drop)
        };
        assert_eq!(exit_code(DiagnosisCase::Mute, 2, 1), Exit::Valid);
        assert_eq!(exit_code(DiagnosisCase::Mute, 1, 0), Exit::Invalid);
        assert_eq!(exit_code(DiagnosisCase::Repeats, 2, 1), Exit::Invalid);
    }
}
