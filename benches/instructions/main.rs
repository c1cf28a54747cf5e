//! Counts the instructions on hot paths and compares them with a baseline, to detect regressions
//! without timing noise.
//!
//! ```sh
//! # Exit with status 1 if any scenario has regressed.
//! cargo bench -p sixbells-gauge --bench instructions
//! # Run only the scenarios whose names contain "checker".
//! cargo bench -p sixbells-gauge --bench instructions -- --only checker
//! # Update baseline.txt. Explain the change in the commit message.
//! cargo bench -p sixbells-gauge --bench instructions -- --record
//! ```
//!
//! Each scenario runs in its own process under valgrind, which counts the instructions executed
//! inside [`measured`] on the calling thread. Setup is excluded. The on-disk log scenario counts
//! the whole process instead, because background threads do its work.
//!
//! Runs differ by less than 2%, even on a busy machine. Record a new baseline after updating the
//! compiler, a dependency or the C library. A build with the bug-injection hooks compiled in, but
//! inactive, differs by about 1%.
//!
//! Without valgrind or x86-64 Linux, the benchmark reports that it was skipped and succeeds.
//! `--plant` inflates the counts by 6%, to verify that a regression would be detected.

mod calls;
mod nodes;
mod remote;
mod scenarios;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, bail, ensure};
use clap::Parser;
use sixbells_gauge::{Baseline, InstructionCount};

use crate::scenarios::{SCENARIOS, Scenario, Scope};

/// Toggles counting on entry to [`measured`]. No other function on the stack may match this
/// pattern, or it would toggle counting off again.
const TOGGLE: &str = "--toggle-collect=instructions::measured*";

/// Compare the instruction counts of hot paths with a recorded baseline.
#[derive(Parser)]
struct Arguments {
    /// Run only the scenarios whose names contain this string.
    #[arg(long, default_value = "")]
    only: String,
    /// Save the counts as the new baseline.
    #[arg(long, conflicts_with_all = ["only", "plant"])]
    record: bool,
    /// Inflate the counts by 6%, to test regression detection.
    #[arg(long, hide = true)]
    plant: bool,
    /// Run one scenario in this process.
    #[arg(long, hide = true)]
    scenario: Option<String>,
    /// Ignored. Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    if let Some(name) = &arguments.scenario {
        let found = SCENARIOS.iter().find(|scenario| scenario.name == name);
        (found.with_context(|| format!("unknown scenario {name:?}"))?.run)()?;
        return Ok(ExitCode::SUCCESS);
    }
    let valgrind = match valgrind_version() {
        Ok(version) => version,
        Err(reason) => {
            println!("skipped: {reason}");
            return Ok(ExitCode::SUCCESS);
        }
    };
    let chosen = SCENARIOS.iter().filter(|scenario| scenario.name.contains(&arguments.only));
    let mut counts = chosen.map(count_instructions).collect::<anyhow::Result<Vec<_>>>()?;
    ensure!(!counts.is_empty(), "no scenario has {:?} in its name", arguments.only);
    if arguments.plant {
        counts.iter_mut().for_each(|count| count.total += count.total * 6 / 100);
    }
    compare(&arguments, &counts, &valgrind)
}

fn compare(
    arguments: &Arguments,
    counts: &[InstructionCount],
    valgrind: &str,
) -> anyhow::Result<ExitCode> {
    let file = baseline_path();
    if arguments.record {
        let comment = format!(
            "Instructions by scenario, counted by {valgrind}. Written by\n\
             cargo bench -p sixbells-gauge --bench instructions -- --record"
        );
        fs::write(&file, Baseline::render(&comment, counts))?;
    }
    let text = fs::read_to_string(&file).with_context(|| file.display().to_string())?;
    let report = Baseline::parse(&text)?.compare(counts, arguments.only.is_empty());
    print!("{report}");
    Ok(if report.failures() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the code to count. Never inlined, because valgrind finds this function by its symbol.
#[inline(never)]
pub(crate) fn measured(work: &mut dyn FnMut()) {
    work();
    // Prevent a tail call, so that this frame stays on the stack while `work` runs.
    std::hint::black_box(());
}

fn baseline_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../instructions/baseline.txt")
}

/// Returns valgrind's version, or the reason to skip the benchmark.
fn valgrind_version() -> Result<String, &'static str> {
    if !cfg!(all(target_os = "linux", target_arch = "x86_64")) {
        return Err("the baseline only applies to x86-64 Linux");
    }
    match Command::new("valgrind").arg("--version").output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        }
        _ => Err("valgrind is not installed"),
    }
}

/// Runs a scenario under valgrind.
fn count_instructions(scenario: &Scenario) -> anyhow::Result<InstructionCount> {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]);
    if scenario.scope == Scope::Measured {
        valgrind.arg(TOGGLE);
    }
    let run = valgrind
        .arg(std::env::current_exe()?)
        .args(["--scenario", scenario.name])
        .stdin(Stdio::null())
        .output()
        .context("run valgrind")?;
    let stderr = String::from_utf8_lossy(&run.stderr);
    ensure!(run.status.success(), "{}: {}\n{stderr}", scenario.name, run.status);
    let collected = stderr.lines().find_map(|line| line.split_once("Collected : "));
    let Some(Ok(total)) = collected.map(|(_, total)| total.trim().parse()) else {
        bail!("{}: valgrind reported no instruction count\n{stderr}", scenario.name);
    };
    // A count this low means that valgrind did not find the symbol.
    ensure!(total > scenario.operations, "{}: only {total} instructions", scenario.name);
    Ok(InstructionCount { name: scenario.name, operations: scenario.operations, total })
}
