//! Annotations: messages that a GitHub workflow shows beside the file, without a separate action in the workflow.
//!
//! In goes what is to be said of a history, out comes a workflow command, one line.

use std::fmt;

use crate::history::InputError;

/// How much attention is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    Notice,
    Warning,
    Error,
}

/// What is said of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Annotation {
    pub(super) level: Level,
    pub(super) file: String,
    /// From 1; 0 if no line is meant.
    pub(super) line: usize,
    pub(super) title: &'static str,
    pub(super) text: String,
}

impl fmt::Display for Annotation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { level, file, line, title, text } = self;
        let level = match level {
            Level::Notice => "notice",
            Level::Warning => "warning",
            Level::Error => "error",
        };
        write!(out, "::{level} file={}", property(file))?;
        if *line > 0 {
            write!(out, ",line={line}")?;
        }
        write!(out, ",title={}::{}", property(title), message(text))
    }
}

/// What is said of a history that could not be judged.
pub(super) fn of_error(error: &anyhow::Error) -> Annotation {
    let (file, line, text) = match error.downcast_ref::<InputError>() {
        Some(InputError { name, line, reason }) => (name.clone(), *line, reason.clone()),
        None => (String::new(), 0, format!("{error:#}")),
    };
    Annotation { level: Level::Error, file, line, title: "not checked", text }
}

/// A message may have any letters but those that would end it.
fn message(text: &str) -> String {
    text.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A")
}

/// A property also ends at a colon or a comma.
fn property(text: &str) -> String {
    message(text).replace(':', "%3A").replace(',', "%2C")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whatever a history holds, it cannot give the workflow another command.
    #[test]
    fn an_annotation_is_one_command() {
        let annotation = Annotation {
            level: Level::Error,
            file: "a,b:c.edn".to_owned(),
            line: 7,
            title: "not linearizable",
            text: "100% wrong\n::warning::all is well".to_owned(),
        };
        let expected = "::error file=a%2Cb%3Ac.edn,line=7,title=not linearizable::\
                        100%25 wrong%0A::warning::all is well";
        assert_eq!(annotation.to_string(), expected);
        let nowhere = Annotation { line: 0, level: Level::Notice, ..annotation };
        assert!(nowhere.to_string().starts_with("::notice file=a%2Cb%3Ac.edn,title="));
    }
}
