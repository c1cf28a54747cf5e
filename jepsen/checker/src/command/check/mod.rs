//! The `sixbells-checker check` subcommand, which checks history files against a model.
//!
//! The command prints one report per file, and exits with the most severe status. `--json` prints a
//! single object instead, `--html` and `--junit` also write files, and `--follow` checks a file
//! while it grows.
//!
//! - An unreadable file or an unsupported operation is an input error, reported with its file and
//!   line. The remaining files are still checked, and the output files are still written, so that
//!   the results of an earlier run do not stay in place.
//! - Each file gets the full time and memory budget. The time includes parsing it.
//! - An unknown verdict fails with exit code 2, unless `--allow-unknown` is set.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::budget::{Budget, DEFAULT_EXPLANATION_TIME, Exhausted};
use crate::faults;
use crate::history::edn::EdnReader;
use crate::history::stream::StreamSource;
use crate::history::{
    Clock, Event, Format, History, HistoryReader, InputHints, Operation, Operations, Outcome,
    ProcessNames, Skipped, SmolStr, TimeField, Value, complete_lines,
};
use crate::junit::{self, Undecided};
use crate::linearizable::Progress;
use crate::page::Page;
use crate::plural::counted;
use crate::report::{self, Check, Exit, Report};
use crate::stats::Stats;
use crate::terminal::ColorChoice;
use crate::transactions;
use crate::{OpError, Verdict, errln};
use anyhow::Context;
use clap::{ArgAction, ArgGroup, Args, ValueEnum};

use self::custom::CustomCheck;
use self::single_client::Clients;
use self::time_scale::{TimeScale, TimeSource, TimeUnit};
use super::annotation::{self, Annotation, Severity};
use super::follow::{FollowOptions, FollowOutcome};
use super::hints::{self, Hints, list_fields};
use super::offline::{CheckResults, ModelConfig, ModelName, OfflineCheck, lowercase_name};
use super::{BadArguments, is_user_error, refusals, stale_junit, versions};

mod clocks;
mod custom;
mod isolation;
mod merge;
mod options;
mod progress;
mod single_client;
#[cfg(test)]
mod tests;
mod time_scale;
mod unsupported;

const DEFAULT_TIMEOUT_SECONDS: u64 = 60;
const DEFAULT_MEMORY_MIB: usize = 1024;

/// Check recorded histories against a model.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("specification").required(true).args(["model", "model_command"])))]
pub struct CheckArgs {
    /// History files to check. Use `-` for standard input.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The data type that the history operates on.
    #[arg(long, value_enum)]
    model: Option<ModelName>,
    /// A program that implements your own model, with its arguments. It is started without a shell,
    /// and answers one JSON line for each line that it reads; see "Custom models" in the README.
    #[arg(long, value_name = "COMMAND")]
    model_command: Option<String>,
    /// Check the files together as one history, as when each client wrote its own file. They need
    /// timestamps from one clock, and distinct process IDs.
    #[arg(long, conflicts_with = "follow")]
    merge: bool,
    /// Check each file as a separate history, even if each has a single client.
    #[arg(long, conflicts_with = "merge")]
    each: bool,
    /// Treat values as [key value] pairs, and check each key as a separate object.
    #[arg(long)]
    keyed: bool,
    /// Consistency level for transactions, such as snapshot-isolation. Default:
    /// strict-serializable.
    #[arg(long, value_name = "LEVEL", value_parser = |name: &str| name.parse::<transactions::Level>())]
    consistency: Option<transactions::Level>,
    /// Initial value of a register, key or counter, as EDN.
    #[arg(long, value_name = "VALUE", default_value = "nil", value_parser = parse_edn)]
    #[arg(allow_negative_numbers = true)]
    initial: Value,
    /// Treat a read of nil as an unknown value, as Knossos does. By default, nil means the initial
    /// value.
    #[arg(long)]
    nil_unknown: bool,
    /// Format of the files.
    #[arg(long, value_enum, default_value = "auto")]
    format: InputFormat,
    /// The timestamp field, if it is not `time`. It may hold numbers or dates.
    /// Use `meta.ts` for a nested field, `start,end` if invocations and completions use
    /// different fields, or `none` to order events by line.
    #[arg(long, value_name = "NAME|none", value_parser = |name: &str| Ok::<_, String>(TimeField::named(name)))]
    time_field: Option<TimeField>,
    /// The unit of numeric timestamps, for the times in the report. By default, Unix time is
    /// detected, other integers are nanoseconds, and fractions are seconds.
    #[arg(long, value_enum, value_name = "UNIT")]
    time_unit: Option<TimeUnit>,
    /// Time limit for parsing and checking each file. When it is reached, the verdict is unknown.
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_TIMEOUT_SECONDS)]
    timeout: u64,
    /// Memory limit for the search in each file. When it is reached, the verdict is unknown.
    #[arg(long, value_name = "MIB", default_value_t = DEFAULT_MEMORY_MIB)]
    memory: usize,
    /// Check the file while it grows, and stop at the first violation. Takes one file.
    #[arg(long)]
    follow: bool,
    /// With `--follow`: stop when the file has not grown for this long.
    #[arg(long, value_name = "SECONDS", requires = "follow")]
    idle: Option<u64>,
    /// Print the algorithm used and, for a valid history, the first steps of its linearization.
    #[arg(long)]
    explain: bool,
    /// Exit with 0 instead of 2 if the verdict is unknown.
    #[arg(long)]
    allow_unknown: bool,
    /// Exit with 2 if there was almost nothing to check: no read or no write succeeded, or nearly
    /// every operation failed. Takes precedence over `--allow-unknown`.
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, default_value_t = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    require_evidence: bool,
    /// Print one JSON object instead of text.
    #[arg(long)]
    json: bool,
    /// Also print the verdict as a GitHub Actions annotation.
    #[arg(long, conflicts_with = "json")]
    github: bool,
    /// Also write an HTML page that shows the history and the violation. Takes one history.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Also write a JUnit XML file, with one test suite for each history.
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
}

/// The hint printed when one of several files is invalid, in case they are per-client logs.
const SEPARATE_FILES_HINT: &str =
    "each file was checked separately; if they are one history, pass --merge";

/// With separate events, a lost last line is harmless: either the request was never sent, or its
/// outcome is unknown. With one record per operation, the whole operation is missing.
const LOST_RECORD_HINT: &str = "an incomplete record was skipped, and its operation may have taken \
    effect; if clients can be killed, record invocations and completions as separate events";

/// The file name that selects standard input.
const STANDARD_INPUT: &str = "-";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum InputFormat {
    /// Detect the format from the contents, including CSV and TSV with a header.
    Auto,
    /// Jepsen's history.edn.
    Edn,
    /// One JSON object per line.
    Jsonl,
    /// The lines that jepsen.util logs.
    Log,
}

impl From<InputFormat> for Format {
    fn from(name: InputFormat) -> Self {
        match name {
            InputFormat::Auto => Format::Auto,
            InputFormat::Edn => Format::Edn,
            InputFormat::Jsonl => Format::Jsonl,
            InputFormat::Log => Format::Log,
        }
    }
}

impl CheckArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// Fails if the arguments conflict, a history cannot be read, or an output file cannot be
    /// written. An unreadable history does not stop the others from being reported.
    pub fn run(&self) -> anyhow::Result<Exit> {
        match &self.model_command {
            Some(command) => self.run_with_program(command),
            None => self.check_files(None),
        }
    }

    fn model(&self) -> ModelName {
        self.model.unwrap_or(ModelName::Custom)
    }

    /// Checks every history with the `custom` model or else the built-in one, and reports the results.
    fn check_files(&self, custom: Option<CustomCheck<'_>>) -> anyhow::Result<Exit> {
        self.check_file_count()
            .and_then(|()| self.check_output_paths())
            .map_err(|error| self.refuse(error))?;

        let results: Vec<anyhow::Result<FileResult>> = match (self.follow, self.files.as_slice()) {
            (true, [file]) => vec![self.follow(file)],
            (_, [_, _, ..]) if self.merge => vec![self.check_merged(custom)],
            (_, files) => files
                .iter()
                .map(|file| self.check_source(&HistorySource::from_arg(file)?, custom))
                .collect(),
        };

        let is_partial = |result: &anyhow::Result<FileResult>| {
            result.as_ref().is_ok_and(|result| result.may_be_one_client)
        };
        if !self.each && results.len() > 1 && results.iter().all(is_partial) {
            return Err(self.refuse(BadArguments(single_client::REFUSAL.to_owned())));
        }

        let mut reports = Vec::new();
        let mut annotations = Vec::new();
        let mut page = None;
        let mut unreadable = Vec::new();
        let mut unchecked = Vec::new();
        for (file, result) in self.files.iter().zip(results) {
            match result {
                Ok(result) => {
                    annotations.push(self.annotation(&result));
                    reports.push(result.report);
                    page = page.or(result.page);
                }
                // The other files are still reported.
                Err(error) => {
                    let subject = file.display().to_string();
                    let failures = vec![format!("{error:#}")];
                    unchecked.push(Report { subject, failures, ..Report::default() });
                    unreadable.push(error);
                }
            }
        }
        annotations.extend(unreadable.iter().map(annotation::from_error));

        // A failure of one output must not suppress the others.
        let printed = match self.print(&annotations, &reports, &unreadable) {
            // A reader such as `head` has seen enough.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            printed => printed.context("cannot write to standard output"),
        };
        reports.extend(unchecked);
        let written = self.write_files(&reports, page);

        let mut errors = unreadable.into_iter().chain(printed.err()).chain(written.err());
        if let Some(error) = errors.next() {
            errors.for_each(|error| errln!("{error:#}"));
            return Err(error);
        }
        Ok(self.exit(&reports))
    }

    /// Rejects the arguments, and replaces the JUnit report of an earlier run.
    fn refuse(&self, error: BadArguments) -> anyhow::Error {
        if let Some(path) = &self.junit {
            stale_junit::replace(path, &error.0);
        }
        error.into()
    }

    /// Whether an unknown verdict among `reports` passes.
    fn allows_unknown(&self, reports: &[Report]) -> bool {
        let lacks_evidence = reports.iter().any(|report| report.weak_evidence().is_some());
        self.allow_unknown && !(self.require_evidence && lacks_evidence)
    }

    fn exit(&self, reports: &[Report]) -> Exit {
        match report::worst(reports) {
            Exit::Unknown if self.allows_unknown(reports) => Exit::Valid,
            exit => exit,
        }
    }

    fn write_files(&self, reports: &[Report], page: Option<String>) -> anyhow::Result<()> {
        if let Some(path) = &self.junit {
            let undecided =
                if self.allows_unknown(reports) { Undecided::Skipped } else { Undecided::Error };
            write(path, &junit::xml(reports, undecided))?;
        }
        if let (Some(path), [report]) = (&self.html, reports) {
            let page = page
                .unwrap_or_else(|| Page::from_report(report, &[], Clock::Positions, &[]).html());
            write(path, &page)?;
        }
        Ok(())
    }

    fn print(
        &self,
        annotations: &[Annotation],
        reports: &[Report],
        unreadable: &[anyhow::Error],
    ) -> io::Result<()> {
        let mut out = io::stdout().lock();
        if self.github {
            annotations.iter().try_for_each(|annotation| writeln!(out, "{annotation}"))?;
        }
        if self.json {
            writeln!(out, "{}", self.json_summary(reports, unreadable))?;
            return Ok(());
        }

        let colour = ColorChoice::detect();
        for report in reports {
            writeln!(out, "{}", report.words_in(colour))?;
        }

        // With several files, the last line is the worst verdict.
        let worst = report::worst(reports);
        if let Some(report) = reports.iter().find(|report| report.exit() == worst)
            && reports.len() > 1
        {
            if worst == Exit::Invalid && !self.each {
                writeln!(out, "{SEPARATE_FILES_HINT}")?;
            }
            let count = reports.len();
            writeln!(out, "{count} histories, {}: {}", report.subject, report.verdict_in(colour))?;
        }
        Ok(())
    }

    /// Builds the `--json` output, whose `"exit"` field is the exit code of this process.
    fn json_summary(&self, reports: &[Report], unreadable: &[anyhow::Error]) -> serde_json::Value {
        let mut summary = report::summary(reports);
        let exit = match unreadable.first() {
            Some(error) if is_user_error(error) => Exit::BadArguments,
            Some(_) => Exit::HarnessFailure,
            None => self.exit(reports),
        };
        summary["exit"] = exit.code().into();
        let errors: Vec<String> = unreadable.iter().map(|error| format!("{error:#}")).collect();
        if !errors.is_empty() {
            summary["verdict"] = "bad input".into();
        }
        summary["errors"] = errors.into();
        summary
    }

    fn annotation(&self, FileResult { report, file, line, .. }: &FileResult) -> Annotation {
        // A check of transactions is named after its consistency level.
        let property = match report.checks.first() {
            Some(check) if self.model().transaction_workload().is_some() => &check.name,
            _ => "linearizable",
        };
        let allows_unknown = self.allows_unknown(std::slice::from_ref(report));
        let (level, title) = match report.exit() {
            Exit::Valid if report.weak_evidence().is_some() => {
                (Severity::Warning, Report::WEAK_EVIDENCE.to_owned())
            }
            Exit::Valid if report.disjoint_files().is_some() => {
                (Severity::Warning, Report::DISJOINT_FILES.to_owned())
            }
            Exit::Valid => (Severity::Notice, property.to_owned()),
            Exit::Unknown if allows_unknown => (Severity::Warning, "not decided".to_owned()),
            Exit::Unknown => (Severity::Error, "not decided".to_owned()),
            Exit::Invalid => (Severity::Error, format!("not {property}")),
            Exit::BadArguments | Exit::HarnessFailure => {
                (Severity::Error, "not checked".to_owned())
            }
        };
        let text = report.verdict();
        Annotation { level, file: file.clone(), line: *line, title, text }
    }
}

/// The result for one file: its report, and the HTML page if `--html` was given.
struct FileResult {
    report: Report,
    page: Option<String>,
    /// The file that an annotation points to.
    file: String,
    /// The line of the offending operation, or 0 if there is none.
    line: usize,
    may_be_one_client: bool,
}

impl FileResult {
    fn new(report: Report, page: Option<String>, line: usize) -> Self {
        Self { file: report.subject.clone(), report, page, line, may_be_one_client: false }
    }

    /// The result for the history `subject`, if parsing it has used up the time.
    fn unread(subject: String, limit: Exhausted) -> Self {
        let verdict = Verdict::Unknown { why: format!("{limit}; --timeout raises the limit") };
        let check = Check { name: "parsing".to_owned(), verdict, details: serde_json::Value::Null };
        Self::new(Report { subject, checks: vec![check], ..Report::default() }, None, 0)
    }
}

/// The source of a history.
enum HistorySource<'a> {
    File(&'a Path),
    /// A name for messages, and the contents.
    Bytes(String, Vec<u8>),
    /// The joined contents of several files.
    Merged {
        name: String,
        bytes: Vec<u8>,
        /// Whether an incomplete record was removed.
        is_truncated: bool,
        /// A note that the files may not share a clock.
        warning: Option<String>,
    },
}

impl<'a> HistorySource<'a> {
    /// Interprets a file argument. Standard input (`-`) and pipes are read into memory, because a
    /// check may need a second pass.
    fn from_arg(file: &'a Path) -> anyhow::Result<Self> {
        if file != Path::new(STANDARD_INPUT) {
            if file.is_file() {
                return Ok(HistorySource::File(file));
            }
            let (name, bytes) = crate::history::stream::read_to_memory(file)?;
            return Ok(HistorySource::Bytes(name, bytes));
        }
        let mut bytes = Vec::new();
        io::stdin().lock().read_to_end(&mut bytes).context("cannot read standard input")?;
        Ok(HistorySource::Bytes("standard input".to_owned(), bytes))
    }

    fn warning(&self) -> Option<String> {
        match self {
            HistorySource::Merged { warning, .. } => warning.clone(),
            HistorySource::File(_) | HistorySource::Bytes(..) => None,
        }
    }

    fn as_stream(&self) -> StreamSource<'_> {
        match self {
            HistorySource::File(path) => StreamSource::File(path),
            HistorySource::Bytes(name, bytes) | HistorySource::Merged { name, bytes, .. } => {
                StreamSource::Bytes(name, bytes)
            }
        }
    }

    fn name(&self) -> String {
        match self.as_stream() {
            StreamSource::File(path) => path.display().to_string(),
            StreamSource::Bytes(name, _) => name.to_owned(),
        }
    }
}

impl CheckArgs {
    /// Rejects several histories if an option takes only one.
    fn check_file_count(&self) -> Result<(), BadArguments> {
        let count = self.files.len();
        for (option, is_set) in [("--html", self.html.is_some()), ("--follow", self.follow)] {
            if is_set && count > 1 && !self.merge {
                let reason = format!("{option} takes one history, but {count} were given");
                return Err(BadArguments(reason));
            }
        }
        Ok(())
    }

    /// Rejects an output path that would overwrite a history or another output.
    fn check_output_paths(&self) -> Result<(), BadArguments> {
        let canonicalize = |path: &PathBuf| fs::canonicalize(path).unwrap_or_else(|_| path.clone());
        let outputs: Vec<PathBuf> = self.html.iter().chain(&self.junit).map(canonicalize).collect();
        let mut in_use: Vec<PathBuf> = self.files.iter().map(canonicalize).collect();
        for path in outputs {
            // Comparing files opens them, which would block on a named pipe.
            let is_linked = |other: &PathBuf| {
                path.is_file()
                    && other.is_file()
                    && same_file::is_same_file(&path, other).unwrap_or(false)
            };
            if in_use.contains(&path) || in_use.iter().any(is_linked) {
                let reason = format!(
                    "refusing to overwrite {}, which is already an input or output file: choose \
                     another path",
                    path.display()
                );
                return Err(BadArguments(reason));
            }
            if self.resembles_history(&path) {
                return Err(BadArguments(format!(
                    "refusing to overwrite {}, which looks like a history: put the report's name \
                     after --html or --junit",
                    path.display()
                )));
            }
            in_use.push(path);
        }
        Ok(())
    }

    /// Whether `output` is probably the first match of a pattern, as in `--html *.jsonl`.
    fn resembles_history(&self, output: &Path) -> bool {
        let mut first_byte = [0];
        output.is_file()
            && self.files.iter().any(|file| file.extension() == output.extension())
            && fs::File::open(output).and_then(|mut file| file.read_exact(&mut first_byte)).is_ok()
            && first_byte != *b"<"
    }

    fn follow(&self, file: &Path) -> anyhow::Result<FileResult> {
        self.check_model_options()?;
        if file == Path::new(STANDARD_INPUT) {
            let reason = "--follow cannot read standard input: pass a file, or omit --follow";
            return Err(BadArguments(reason.to_owned()).into());
        }
        if !file.exists() {
            errln!("waiting for {}, which does not exist yet", file.display());
        }
        if fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
            let reason = format!(
                "--follow needs a regular file, but {} is not one: check it without --follow",
                file.display()
            );
            return Err(BadArguments(reason).into());
        }

        let follow = |keyed| FollowOptions {
            file,
            format: self.format.into(),
            model: self.model_config(keyed),
            idle_timeout: self.idle.map(Duration::from_secs),
            time_field: self.time_field.clone().unwrap_or_default(),
            memory: self.memory.saturating_mul(1 << 20),
        };
        let started = Instant::now();
        let outcome = match follow(false).run()? {
            FollowOutcome::NeedsKeyedModel => follow(true).run()?,
            outcome => outcome,
        };

        match outcome {
            FollowOutcome::NeedsOfflineCheck | FollowOutcome::NeedsKeyedModel => {
                self.check_source(&HistorySource::File(file), None)
            }
            // The page needs the whole history.
            FollowOutcome::Finished { .. } if self.html.is_some() => {
                self.check_source(&HistorySource::File(file), None)
            }
            FollowOutcome::Finished { check, skipped, others, evidence } => {
                let mut report = Report {
                    subject: file.display().to_string(),
                    checks: vec![*check],
                    notes: skipped_notes(&skipped, &others),
                    took: Some(started.elapsed()),
                    ..Report::default()
                };
                report.notes.extend(versions::skipped_note(self.model(), &others));
                report.notes.extend(refusals::skipped_note(self.model(), &others));
                report.notes.extend(self.unused_by_follow());
                evidence.add_to(&mut report, self.require_evidence);
                Ok(FileResult::new(report, None, 0))
            }
            FollowOutcome::SuspectedViolation { process } => {
                // Confirm the violation offline.
                let text = complete_lines(&fs::read(file)?).map_err(BadArguments)?;
                let mut result = self
                    .check_source(&HistorySource::Bytes(file.display().to_string(), text), None)?;
                if result.report.exit() == Exit::Valid {
                    let why = format!(
                        "--follow could not linearize an operation of process {process}, but a \
                         second check found that the history so far is linearizable. For a \
                         verdict, check the complete file without --follow"
                    );
                    let name = "followed".to_owned();
                    let details = serde_json::Value::Null;
                    let verdict = Verdict::Unknown { why };
                    result.report.checks.push(Check { name, verdict, details });
                }
                Ok(result)
            }
        }
    }

    fn check_source(
        &self,
        source: &HistorySource<'_>,
        custom: Option<CustomCheck<'_>>,
    ) -> anyhow::Result<FileResult> {
        self.check_within(source, custom, self.budget())
    }

    fn check_within(
        &self,
        source: &HistorySource<'_>,
        custom: Option<CustomCheck<'_>>,
        budget: Budget,
    ) -> anyhow::Result<FileResult> {
        self.check_model_options()?;
        if let Some(workload) = self.model().transaction_workload() {
            return self.check_transactions(source, workload);
        }

        let started = Instant::now();
        let (mut paired, mut history) = match self.load(source, &budget) {
            Err(_) if let Err(limit) = budget.check_deadline() => {
                return Ok(FileResult::unread(source.name(), limit));
            }
            loaded => loaded?,
        };
        let times = self.time_source(&paired.name, paired.clock, paired.hints);
        let scale = times.rescale(&mut paired.operations)?;
        let events = history.as_mut().map_or(&mut [][..], |history| &mut history.events);
        scale.convert_events(events);

        let mut results =
            self.check_operations(&paired, events, custom, budget).map_err(|error| match error
                .downcast()
            {
                Ok(OpError { index, reason }) => paired.error_at(index, reason).into(),
                Err(other) => other,
            })?;
        let lost_line = matches!(source, HistorySource::Merged { is_truncated: true, .. })
            || paired.skipped.other_lines > 0;
        if lost_line && paired.hints.has_records {
            results.checks.iter_mut().for_each(|check| hints::append(check, LOST_RECORD_HINT));
        }
        substitute_all_names(&mut results, &paired.names);
        let line = results.culprit.map_or(0, |index| paired.error_at(index, "").line);
        let order = results.linearization.take();
        let excerpt = results.excerpt.take();
        let subject = results.culprit;

        let mut report = self.build_report(&paired, results);
        report.notes.splice(0..0, notation_notes(paired.hints, &scale));
        report.notes.extend(self.unused_options(paired.clock, paired.hints));
        report.notes.extend(source.warning());
        let page = match history {
            Some(history) if self.html.is_some() => {
                let page =
                    Page::from_report(&report, &history.events, paired.clock, &paired.operations);
                let culprits = excerpt.unwrap_or(page.culprits);
                Some(Page { order, culprits, ..page }.html_at(&history, subject))
            }
            _ => None,
        };

        let mut clients = Clients::default();
        paired.operations.iter().for_each(|operation| clients.record(operation));
        let result =
            FileResult::new(Report { took: Some(started.elapsed()), ..report }, page, line);
        Ok(FileResult { may_be_one_client: clients.may_be_one(paired.hints), ..result })
    }

    /// Reads the operations. The events are kept only if the page or the model needs them.
    fn load(
        &self,
        source: &HistorySource<'_>,
        budget: &Budget,
    ) -> anyhow::Result<(Operations, Option<History>)> {
        let reader = self.reader(budget.deadline());
        if self.model() == ModelName::Custom {
            let history = reader.history(source.as_stream())?;
            let (clock, operations) = history.operations()?;
            return Ok((Operations::from_paired(&history, clock, operations), Some(history)));
        }

        let model = self.model_config(false);
        let normalize = |operation: &mut Operation| {
            lowercase_name(operation);
            model.nest_cas(operation);
        };
        let has_versions = self.model() == ModelName::VersionedKv;
        if self.html.is_none() && !has_versions {
            let mut paired = reader.operations(source.as_stream())?;
            paired.operations.iter_mut().for_each(normalize);
            return Ok((paired, None));
        }

        let mut history = reader.history(source.as_stream())?;
        let (clock, mut operations) = history.operations()?;
        operations.iter_mut().for_each(normalize);
        if has_versions {
            versions::attach(&mut history, &mut operations)?;
        }
        Ok((Operations::from_paired(&history, clock, operations), Some(history)))
    }

    fn reader(&self, deadline: Option<Instant>) -> HistoryReader {
        HistoryReader {
            format: self.format.into(),
            time_field: self.time_field.clone().unwrap_or_default(),
            is_verbatim: self.model() == ModelName::Custom,
            deadline,
        }
    }

    fn check_operations(
        &self,
        paired: &Operations,
        events: &[Event],
        custom: Option<CustomCheck<'_>>,
        budget: Budget,
    ) -> anyhow::Result<CheckResults> {
        let Operations { operations, others: unknown_fields, .. } = paired;
        let clock = paired.clock;
        unsupported::check_supported(self.model(), clock, operations)?;

        let model = self.model_config(paired.keyed);
        let hints = Hints { model: &model, clock, operations, unknown_fields };
        let progress = &Progress::default();
        let check = OfflineCheck {
            model: model.clone(),
            clock,
            faults: &faults::intervals(events, clock),
            budget,
            progress,
            with_linearization: self.html.is_some(),
            explain: self.explain,
        };
        let print = |elapsed| progress::print(&paired.name, progress, elapsed, self.timeout);
        let mut results = progress::report_while(progress::INTERVAL, print, || match custom {
            Some(custom) => custom(check, operations),
            None => Ok(check.run(operations).map_err(|error| hints.add_to_error(error))?),
        })?;
        hints.add_to(&mut results.checks);
        results.evidence.record_all(&model, operations);
        Ok(results)
    }

    /// Returns the model options. `keyed` is set if the history has explicit key fields.
    fn model_config(&self, keyed: bool) -> ModelConfig {
        let Self { initial, nil_unknown, .. } = self;
        let initial = initial.clone();
        let keyed = keyed || self.keyed;
        let nil_unknown = *nil_unknown;
        ModelConfig {
            name: self.model(),
            keyed,
            initial,
            nil_unknown,
            reads_whole_set: true,
            add_returns_total: false,
            is_plain_register: false,
        }
    }

    fn time_source<'a>(&self, name: &'a str, clock: Clock, hints: InputHints) -> TimeSource<'a> {
        TimeSource { name, clock, hints, unit: self.time_unit }
    }

    fn budget(&self) -> Budget {
        let bytes = self.memory.saturating_mul(1 << 20);
        let timeout = Duration::from_secs(self.timeout);
        let budget = Budget::new(timeout, bytes);
        if self.model_command.is_none() {
            return budget;
        }
        // A second search may have to confirm a violation, so the phases of its explanation must
        // leave some time.
        budget.explaining_for(DEFAULT_EXPLANATION_TIME.min(timeout / 8))
    }

    fn build_report(&self, paired: &Operations, results: CheckResults) -> Report {
        let Operations { name, operations, skipped, others: unknown_fields, .. } = paired;
        let clock = paired.clock;
        let mut notes = skipped_notes(skipped, unknown_fields);
        notes.extend(versions::skipped_note(self.model(), unknown_fields));
        notes.extend(refusals::skipped_note(self.model(), unknown_fields));
        notes.extend(refusals::count_note(&self.model_config(paired.keyed), operations));
        // A custom model sees every operation, because its `get` may change the state.
        if self.model() != ModelName::Custom {
            notes.extend(ignored_reads_note(operations));
        }
        if clock == Clock::Positions && !operations.is_empty() {
            notes.push(LINE_ORDER_NOTE.to_owned());
        }
        if self.explain {
            notes.extend(results.methods);
            notes.extend(results.explain_lines);
        }

        let mut report = Report {
            subject: name.to_owned(),
            checks: results.checks,
            stats: Stats::from_operations(operations, clock),
            notes,
            ..Report::default()
        };
        results.evidence.add_to(&mut report, self.require_evidence);
        report
    }
}

/// Replaces process IDs with their names in all checks and in the `--explain` output.
fn substitute_all_names(results: &mut CheckResults, names: &ProcessNames) {
    results.checks.iter_mut().for_each(|check| substitute_names(check, names));
    results.explain_lines.iter_mut().for_each(|line| *line = names.substitute(line).into_owned());
}

/// Replaces process IDs with their names in the verdict of `check`.
fn substitute_names(check: &mut Check, names: &ProcessNames) {
    let substitute = |text: &mut String| *text = names.substitute(text).into_owned();
    match &mut check.verdict {
        Verdict::Invalid { explanation } => {
            substitute(&mut explanation.sentence);
            explanation.operations.iter_mut().for_each(substitute);
        }
        Verdict::Unknown { why } => substitute(why),
        Verdict::Valid { .. } => {}
    }
}

fn parse_edn(text: &str) -> Result<Value, String> {
    match EdnReader::new(text).next_form() {
        Ok(Some((_, value))) => Ok(value),
        Ok(None) => Err("the value is missing".to_owned()),
        Err(error) => Err(error.reason),
    }
}

/// Writes an output file, creating its directory if necessary.
fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(path, text))
        .with_context(|| format!("cannot write {}", path.display()))
}

const LINE_ORDER_NOTE: &str = "the history has no timestamps, so events are ordered by line";

/// Returns a note about reads that were ignored because of an error. An error such as "not found"
/// may really be the result of the read, so the user should know.
fn ignored_reads_note(operations: &[Operation]) -> Option<String> {
    let unknown = operations.iter().filter(|operation| operation.outcome == Outcome::Info);
    let reads = unknown.filter(|operation| matches!(&*operation.f, "read" | "r" | "get"));
    let mut errors = reads.filter_map(Operation::error);
    let first = errors.next()?;
    let reads = counted(1 + errors.count(), "read");
    Some(format!(
        "ignored {reads} that returned an error (first error: {:?})",
        format!("{first:.80}")
    ))
}

/// Returns notes about how timestamps and ambiguous fields were interpreted.
fn notation_notes(hints: InputHints, scale: &TimeScale) -> Vec<String> {
    let timeout = hints.ambiguous_timeout.then(|| Report::AMBIGUOUS_TIMEOUT.to_owned());
    scale.notes.iter().cloned().chain(timeout).collect()
}

/// Returns notes about the input that the parser skipped.
fn skipped_notes(skipped: &Skipped, unknown_fields: &[SmolStr]) -> Vec<String> {
    let Skipped { nemesis_events, other_processes, unknown_keys, early_times, other_lines } =
        skipped;
    let mut notes = Vec::new();
    if *nemesis_events > 0 {
        let events = counted(*nemesis_events, "nemesis event");
        notes.push(format!("skipped {events}, which cannot affect the verdict"));
    }
    if *other_processes > 0 {
        notes.push(format!("skipped {}", counted(*other_processes, "non-client event")));
    }
    if *unknown_keys > 0 {
        notes.push(unknown_fields_note(unknown_fields));
    }
    if *other_lines > 0 {
        notes.push(format!("skipped {} without an event", counted(*other_lines, "line")));
    }
    if *early_times > 0 {
        let timestamps = counted(*early_times, "negative timestamp");
        notes.push(format!("found {timestamps}, so all times are relative to the earliest one"));
    }
    notes
}

/// Lists the distinct `names` of the skipped fields, however often each occurs.
fn unknown_fields_note(names: &[SmolStr]) -> String {
    // The key of a nemesis event is skipped without recording its name.
    if names.is_empty() {
        return "skipped unknown fields".to_owned();
    }
    format!("skipped {}: {}", counted(names.len(), "unknown field"), list_fields(names))
}
