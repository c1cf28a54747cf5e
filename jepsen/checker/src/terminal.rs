//! Colours and sanitizes terminal output.
//!
//! Colour never carries information that the text lacks, and plain output is left unchanged so that
//! programs can parse it. Control characters from a history are escaped, so that it cannot inject
//! terminal commands. We need only a few ANSI codes, which do not justify a dependency.

use std::ffi::OsStr;
use std::io::IsTerminal;

/// Whether to colour the output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ColorChoice {
    /// No escape codes, as for a file or pipe.
    #[default]
    Plain,
    /// ANSI colours.
    Colour,
}

/// The style of a piece of text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    /// Success, in green.
    Good,
    /// Failure, in red.
    Bad,
    /// A warning or an inconclusive result, in yellow.
    Doubtful,
    /// A heading, in bold.
    Strong,
    /// Secondary information, dimmed.
    Faint,
}

impl ColorChoice {
    /// Enables colour if standard output is a capable terminal and `NO_COLOR`
    /// (<https://no-color.org>) is unset or empty.
    pub fn detect() -> Self {
        let env_var = |name: &str| std::env::var_os(name);
        Self::choose(
            std::io::stdout().is_terminal(),
            env_var("NO_COLOR").as_deref(),
            env_var("TERM").as_deref(),
        )
    }

    fn choose(is_terminal: bool, no_color: Option<&OsStr>, term: Option<&OsStr>) -> Self {
        let disabled = no_color.is_some_and(|value| !value.is_empty());
        let supports_colour = term.is_some_and(|term| term != "dumb");
        if is_terminal && supports_colour && !disabled {
            ColorChoice::Colour
        } else {
            ColorChoice::Plain
        }
    }

    /// Applies `tone` to `text`, if colour is enabled.
    pub fn paint(self, tone: Tone, text: &str) -> String {
        let code = match tone {
            Tone::Good => "1;32",
            Tone::Bad => "1;31",
            Tone::Doubtful => "1;33",
            Tone::Strong => "1",
            Tone::Faint => "2",
        };
        match self {
            ColorChoice::Plain => text.to_owned(),
            ColorChoice::Colour => format!("\x1b[{code}m{text}\x1b[0m"),
        }
    }

    /// Colours a verdict label, such as "valid" or "not evidence".
    pub fn verdict(self, word: &str) -> String {
        let tone = match word {
            "valid" => Tone::Good,
            "invalid" => Tone::Bad,
            _ => Tone::Doubtful,
        };
        self.paint(tone, word)
    }
}

/// Escapes control characters, so that `text` prints as one line without escape sequences.
pub(crate) fn escape_line(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for ch in text.chars() {
        if ch.is_control() { out.extend(ch.escape_default()) } else { out.push(ch) }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colour_needs_terminal_and_respects_no_color() {
        let choose = |terminal, no_color: Option<&str>, term: Option<&str>| {
            ColorChoice::choose(terminal, no_color.map(OsStr::new), term.map(OsStr::new))
        };
        assert_eq!(choose(true, None, Some("xterm")), ColorChoice::Colour);
        assert_eq!(choose(true, Some(""), Some("xterm")), ColorChoice::Colour);
        assert_eq!(choose(true, Some("1"), Some("xterm")), ColorChoice::Plain);
        assert_eq!(choose(true, None, Some("dumb")), ColorChoice::Plain);
        assert_eq!(choose(true, None, None), ColorChoice::Plain);
        assert_eq!(choose(false, None, Some("xterm")), ColorChoice::Plain);
    }

    #[test]
    fn escapes_newlines_and_control_codes() {
        assert_eq!(escape_line("plain → text"), "plain → text");
        assert_eq!(escape_line("\x1b[2J\nvalid: yes"), "\\u{1b}[2J\\nvalid: yes");
    }
}
