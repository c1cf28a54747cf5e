//! GitHub Actions annotations, which show a verdict next to its history file.
//!
//! An annotation is a one-line workflow command on standard output, so no extra action is needed.

use std::fmt;

use crate::history::InputError;

/// The severity of an annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    Notice,
    Warning,
    Error,
}

/// A message about one history file. `Display` formats it as a workflow command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Annotation {
    pub(super) level: Severity,
    pub(super) file: String,
    /// The 1-based line number, or 0 for the whole file.
    pub(super) line: usize,
    pub(super) title: String,
    pub(super) text: String,
}

impl fmt::Display for Annotation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { level, file, line, title, text } = self;
        let level = match level {
            Severity::Notice => "notice",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        // GitHub looks the file up by its path in the repository.
        let file = file.replace(std::path::MAIN_SEPARATOR, "/");
        write!(out, "::{level} file={}", escape_property(&file))?;
        if *line > 0 {
            write!(out, ",line={line}")?;
        }
        write!(out, ",title={}::{}", escape_property(title), escape_message(text))
    }
}

/// Creates the annotation for a history that could not be checked.
pub(super) fn from_error(error: &anyhow::Error) -> Annotation {
    let (file, line, text) = match error.downcast_ref::<InputError>() {
        Some(InputError { name, line, reason }) => (name.clone(), *line, reason.clone()),
        None => (String::new(), 0, format!("{error:#}")),
    };
    Annotation { level: Severity::Error, file, line, title: "not checked".to_owned(), text }
}

/// Escapes the characters that would end a workflow command.
fn escape_message(text: &str) -> String {
    text.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A")
}

/// Escapes a property value, in which colons and commas are delimiters too.
fn escape_property(text: &str) -> String {
    escape_message(text).replace(':', "%3A").replace(',', "%2C")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Text from a history must not be able to inject another workflow command.
    #[test]
    fn escapes_workflow_commands() {
        let annotation = Annotation {
            level: Severity::Error,
            file: "a,b:c.edn".to_owned(),
            line: 7,
            title: "not linearizable".to_owned(),
            text: "100% wrong\n::warning::all is well".to_owned(),
        };
        let expected = "::error file=a%2Cb%3Ac.edn,line=7,title=not linearizable::\
                        100%25 wrong%0A::warning::all is well";
        assert_eq!(annotation.to_string(), expected);
        let without_line = Annotation { line: 0, level: Severity::Notice, ..annotation };
        assert!(without_line.to_string().starts_with("::notice file=a%2Cb%3Ac.edn,title="));
    }
}
