//! Renders a history and its verdict as a self-contained HTML report.
//!
//! A [`Page`] produces one file that works offline. The template, style sheets and scripts in this
//! directory are embedded verbatim, along with the history as JSON. The scripts draw the timeline
//! and provide search and details. Dependency cycles and message diagrams are static markup.
//!
//! - A history cannot inject markup, scripts or styles. Text and JSON are escaped, and a Content
//!   Security Policy allows only the embedded script and blocks all network requests.
//! - The output is deterministic, byte for byte.
//! - Large histories stay usable, because operations too narrow to see are drawn as a histogram.

mod csp;
mod cycles;
mod data;
mod lanes;
mod messages;
mod metadata;

use crate::faults::{self, FaultInterval};
use crate::history::{Clock, Event, History, Operation};
use crate::nodes::{self, NodeLane};
use crate::report::{Exit, Report};
use crate::transactions::CycleExplanation;
use crate::{Explanation, Verdict};

pub use messages::Message;
use metadata::FileMetadata;

/// The HTML template, with `{{name}}` placeholders.
const TEMPLATE: &str = include_str!("page.html");
/// The style sheets, in cascade order.
const STYLES: [&str; 4] = [
    include_str!("theme.css"),
    include_str!("page.css"),
    include_str!("cycles.css"),
    include_str!("messages.css"),
];
/// The scripts, in initialization order. They are concatenated into one scope.
const SCRIPTS: [&str; 10] = [
    include_str!("history.js"),
    include_str!("format.js"),
    include_str!("view.js"),
    include_str!("palette.js"),
    include_str!("timeline.js"),
    include_str!("context.js"),
    include_str!("search.js"),
    include_str!("panels.js"),
    include_str!("controls.js"),
    include_str!("main.js"),
];

/// The verdict shown at the top of the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The history satisfies the model.
    Valid,
    /// The history violates the model.
    Invalid,
    /// The check was inconclusive.
    Unknown,
}

impl Finding {
    fn label(self) -> &'static str {
        match self {
            Finding::Valid => "valid",
            Finding::Invalid => "invalid",
            Finding::Unknown => "unknown",
        }
    }
}

/// One step of a linearization.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The position of the operation's invocation in the history.
    pub operation: usize,
    /// A human-readable description of the resulting state.
    pub state: String,
}

/// The contents of an HTML report.
#[derive(Clone, Debug)]
pub struct Page<'a> {
    /// The name of the history.
    pub title: String,
    /// The verdict.
    pub finding: Finding,
    /// A one-sentence explanation of the verdict.
    pub sentence: String,
    /// The operations, sorted by invocation time.
    pub operations: &'a [Operation],
    /// The unit of the timestamps.
    pub clock: Clock,
    /// The fault intervals.
    #[doc(alias = "faults")]
    pub bands: Vec<FaultInterval>,
    /// The role and term of each node over time.
    pub nodes: Vec<NodeLane>,
    /// The invocation positions of the conflicting operations.
    pub culprits: Vec<usize>,
    /// The linearization, or the longest valid prefix that was found.
    #[doc(alias = "linearization")]
    pub order: Option<Vec<Step>>,
    /// Informational notes.
    pub notes: Vec<String>,
}

impl<'a> Page<'a> {
    /// Creates the page for `report`, taking faults and node roles from `events`.
    pub fn from_report(
        report: &Report,
        events: &[Event],
        clock: Clock,
        operations: &'a [Operation],
    ) -> Self {
        let bands = faults::intervals(events, clock);
        let nodes = nodes::lanes(events, clock, &bands);

        let finding = match report.exit() {
            Exit::Valid => Finding::Valid,
            Exit::Invalid => Finding::Invalid,
            Exit::Unknown | Exit::BadArguments | Exit::HarnessFailure => Finding::Unknown,
        };
        let line = report.verdict();
        let sentence = line.strip_prefix(finding.label()).and_then(|rest| rest.strip_prefix(": "));
        let culprits = report.checks.iter().find_map(|check| match &check.verdict {
            Verdict::Invalid { explanation: Explanation { culprits, .. } } => Some(culprits),
            Verdict::Valid { .. } | Verdict::Unknown { .. } => None,
        });

        let replay = report.replay.iter().map(|replay| format!("replay: {replay}"));
        Self {
            title: report.subject.clone(),
            finding,
            sentence: sentence.unwrap_or(&line).to_owned(),
            operations,
            clock,
            bands,
            nodes,
            culprits: culprits.cloned().unwrap_or_default(),
            order: None,
            notes: report.notes.iter().cloned().chain(replay).collect(),
        }
    }

    /// Renders the page as an HTML document.
    pub fn html(&self) -> String {
        self.html_with(&[])
    }

    /// Renders the page, with transaction dependency cycles next to the timeline.
    pub fn html_with(&self, cycles: &[CycleExplanation]) -> String {
        self.render(cycles, &[], &FileMetadata::default())
    }

    /// Like [`html_with`](Self::html_with), but also shows the process names and unknown fields of
    /// `history`.
    pub fn html_of(&self, history: &History, cycles: &[CycleExplanation]) -> String {
        self.render(cycles, &[], &FileMetadata::from_history(history))
    }

    /// Like [`html_of`](Self::html_of), but opens at the operation that the verdict names.
    #[cfg(feature = "cli")]
    pub(crate) fn html_at(&self, history: &History, subject: Option<usize>) -> String {
        self.render(&[], &[], &FileMetadata { subject, ..FileMetadata::from_history(history) })
    }

    /// Renders the page, with a sequence diagram of `messages` below the timeline.
    pub fn html_with_messages(&self, messages: &[Message]) -> String {
        self.render(&[], messages, &FileMetadata::default())
    }

    fn render(
        &self,
        cycles: &[CycleExplanation],
        messages: &[Message],
        metadata: &FileMetadata,
    ) -> String {
        // Wrap the scripts in a function, so that they define no globals that could be replaced.
        let script = format!("(() => {{\n\"use strict\";\n{}\n}})();\n", SCRIPTS.join("\n"));
        let style = STYLES.join("\n");
        let policy = csp::build(&script, &style);
        let data = data::json(self, metadata);
        fill_template(TEMPLATE, |placeholder| match placeholder {
            "policy" => policy.clone(),
            "style" => style.clone(),
            "script" => script.clone(),
            "data" => data.clone(),
            "title" => escape(&self.title),
            "finding" => self.finding.label().to_owned(),
            "sentence" => escape(&self.sentence),
            "cycles" => cycles::html(cycles),
            "messages" => messages::html(messages),
            unknown => unreachable!("unknown template placeholder {unknown:?}"),
        })
    }
}

/// Replaces each `{{name}}` placeholder. Inserted text is not scanned, so it may contain `{{`.
fn fill_template(template: &str, content: impl Fn(&str) -> String) -> String {
    let mut out = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once("{{") {
        let (placeholder, after) = after.split_once("}}").unwrap_or((after, ""));
        out.push_str(before);
        out.push_str(&content(placeholder));
        rest = after;
    }
    out + rest
}

/// Escapes text for HTML content or a quoted attribute. Invisible characters become `\uXXXX`,
/// because a bidirectional override would otherwise reorder the surrounding text.
pub fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for ch in text.chars() {
        match ch {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            invisible if is_invisible(invisible) => {
                out.push_str(&format!("\\u{:04x}", u32::from(invisible)));
            }
            other => out.push(other),
        }
    }
    out
}

/// Whether this is a control, zero-width or bidirectional formatting character. `format.js` has the
/// equivalent check for text that the scripts render.
fn is_invisible(ch: char) -> bool {
    ch.is_control()
        || matches!(ch, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{feff}')
        || matches!(ch, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(title: &str) -> String {
        let page = Page {
            title: title.to_owned(),
            finding: Finding::Invalid,
            sentence: "because".to_owned(),
            operations: &[],
            clock: Clock::Positions,
            bands: Vec::new(),
            nodes: Vec::new(),
            culprits: Vec::new(),
            order: None,
            notes: vec![title.to_owned()],
        };
        page.html()
    }

    fn is_invisible_except_newline(ch: char) -> bool {
        ch != '\n' && is_invisible(ch)
    }

    #[test]
    fn malicious_title_is_escaped_everywhere() {
        let title = "</script><script>x()</script>{{data}}<!--\u{2028}\u{202e}\0";
        let html = page(title);
        assert!(!html.contains("<script>x()"), "a title became a script");
        assert!(!html.contains(is_invisible_except_newline), "an invisible character is unescaped");
        assert_eq!(html.matches("</script>").count(), page("plain").matches("</script>").count());
        assert!(html.contains("{{data}}"), "a placeholder in the title was expanded");
    }

    /// Source rules for the page's assets, because the tidy tests cover only Rust files.
    #[test]
    fn assets_are_short_and_avoid_inner_html() {
        for source in STYLES.iter().chain(&SCRIPTS).chain([&TEMPLATE]) {
            assert!(source.lines().count() <= 450, "{}", source.lines().next().unwrap());
            assert!(!source.contains("innerHTML"), "use text nodes instead of innerHTML");
        }
    }

    #[test]
    fn page_is_self_contained_and_deterministic() {
        let html = page("plain");
        assert_eq!(html, page("plain"));
        for pattern in ["http://", "https://", "src=", "url(", "@import", "<link"] {
            assert!(!html.contains(pattern), "the page references an external resource: {pattern}");
        }
    }
}
