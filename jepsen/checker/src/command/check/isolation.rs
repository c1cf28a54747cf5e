//! Checks transactions, for `--model list-append` and `--model rw-register`.
//!
//! The report names the anomalies, the weakest consistency level that is violated, and the
//! strongest that holds. Transactions are streamed, because the parsed values of a large history
//! may not fit in memory.

use std::time::Instant;

use super::single_client::Clients;
use super::{
    CheckArgs, FileResult, HistorySource, LINE_ORDER_NOTE, skipped_notes, substitute_names,
    unsupported,
};
use crate::Verdict;
use crate::command::evidence::Evidence;
use crate::command::hints::{append, append_ignored_fields, outcome_hint};
use crate::history::Clock;
use crate::history::stream::{StreamedHistory, fold_with_hints};
use crate::page::Page;
use crate::plural::counted;
use crate::report::{Check, Report};
use crate::transactions::{Anomaly, Judgement, Level, Transactions, Workload};

impl CheckArgs {
    /// Streams a history of transactions, and checks it at the requested consistency level.
    pub(super) fn check_transactions(
        &self,
        source: &HistorySource<'_>,
        workload: Workload,
    ) -> anyhow::Result<FileResult> {
        let started = Instant::now();
        let mut is_untimed = true;
        let time_field = self.time_field.clone().unwrap_or_default();
        let input = source.as_stream();
        let model = self.model_config(self.keyed);

        let init =
            || (Transactions::new(workload), [0_usize; 3], Evidence::default(), Clients::default());
        let (streamed, hints) = fold_with_hints(
            input,
            self.format.into(),
            &time_field,
            init,
            |(all, counts, evidence, clients), operation| {
                clients.record(operation);
                evidence.record(&model, operation);
                counts[operation.outcome as usize] += 1;
                is_untimed &= unsupported::is_untimed(Clock::Nanoseconds, operation);
                all.push(operation)
            },
        )?;
        let StreamedHistory {
            of: (mut transactions, [ok, fail, info], evidence, clients),
            name,
            clock,
            skipped,
            others,
            names,
        } = streamed;

        let start = transactions.spans().map(|(invoked, _)| invoked).min().unwrap_or(0);
        let scale = self.time_source(&name, clock, hints).scale(start, transactions.spans())?;
        transactions.convert_times(|time| scale.convert(time));

        let is_untimed = is_untimed && clock == Clock::Nanoseconds && ok > 0;
        let strictest =
            if is_untimed { unsupported::default_untimed_level() } else { Level::STRICT };
        let level = self.consistency.unwrap_or(strictest);
        let Judgement { verdict, anomalies, fails, holds, cycles } =
            transactions.check(level, clock);
        let verdict =
            if is_untimed { unsupported::untimed_verdict(verdict, level) } else { verdict };
        let holds = holds.filter(|_| !matches!(verdict, Verdict::Unknown { .. }));

        let culprit = primary_culprit(&verdict, &anomalies);
        let level_name = |level: Option<Level>| level.map(|level| level.name());
        let anomalies: Vec<String> = anomalies.iter().map(ToString::to_string).collect();
        let details = serde_json::json!({
            "anomalies": anomalies, "fails": level_name(fails), "holds": level_name(holds),
        });
        let mut check = Check { name: level.name().to_owned(), verdict, details };
        append_ignored_fields(&mut check, &others);
        if let Some(hint) = outcome_hint(&others) {
            append(&mut check, &hint);
        }
        substitute_names(&mut check, &names);

        let mut notes = skipped_notes(&skipped, &others);
        notes.insert(
            0,
            format!(
                "{}: {ok} ok, {fail} fail, {info} info",
                counted(ok + fail + info, "transaction")
            ),
        );
        if clock == Clock::Positions {
            notes.push(LINE_ORDER_NOTE.to_owned());
        }
        notes.extend(super::notation_notes(hints, &scale));
        notes.extend(self.unused_options(clock, hints));
        notes.extend(source.warning());
        notes.extend(is_untimed.then(|| unsupported::UNTIMED_NOTE.to_owned()));

        let mut report = Report { subject: name, checks: vec![check], notes, ..Report::default() };
        evidence.add_to(&mut report, self.require_evidence);

        // Only the page and annotations need the events, which means reading the input again.
        let mut page = None;
        let mut line = 0;
        if self.html.is_some() || self.github {
            let mut history = self.reader(None).history(source.as_stream())?;
            scale.convert_events(&mut history.events);
            let (clock, operations) = history.operations()?;
            let timeline = Page::from_report(&report, &history.events, clock, &operations);
            page = Some(timeline.html_of(&history, &cycles));
            line = culprit.map_or(0, |index| history.line(index));
        }

        let result =
            FileResult::new(Report { took: Some(started.elapsed()), ..report }, page, line);
        Ok(FileResult { may_be_one_client: clients.may_be_one(hints), ..result })
    }
}

/// Returns the event position for a CI annotation: the last transaction of a cycle, or the first
/// transaction if the history has an anomaly that needs no cycle.
fn primary_culprit(verdict: &Verdict, anomalies: &[Anomaly]) -> Option<usize> {
    let Verdict::Invalid { explanation } = verdict else { return None };
    if anomalies.iter().any(|anomaly| matches!(anomaly, Anomaly::Fault(_))) {
        explanation.culprits.first().copied()
    } else {
        explanation.culprits.last().copied()
    }
}
