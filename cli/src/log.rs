//! `sixbells log`: lists the commands in a data directory, one per line.

use std::{
    io::{IsTerminal, stdout},
    path::Path,
};

use serde::Serialize;
use serde_json::{Value, value::RawValue};
use sixbells::offline::{LogReader, LoggedCommand};

use crate::{Cli, output, render::one_line};

const HEADER: &str = "position (not the log index), time, method, arguments, request ID, key";

#[derive(Serialize)]
struct Line {
    /// A string, because jq and JavaScript round large numbers.
    position: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    method: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments: Option<Box<RawValue>>,
    request: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    known_committed: bool,
}

pub(crate) fn print(cli: &Cli, data_dir: &Path) -> anyhow::Result<()> {
    let mut log = LogReader::open(data_dir)?;
    output::stream(|out| {
        // Scripts rely on every line being a command.
        if !cli.json && stdout().is_terminal() {
            writeln!(out, "{HEADER}")?;
        }
        while let Some(commands) = log.next_commands()? {
            for command in commands {
                let line = Line::new(command)?;
                let text = if cli.json { serde_json::to_string(&line)? } else { line.to_text() };
                writeln!(out, "{text}")?;
            }
        }
        Ok(())
    })
}

impl Line {
    fn new(command: LoggedCommand) -> serde_json::Result<Self> {
        Ok(Self {
            position: command.position.to_string(),
            time: command.time.map(|time| time.to_string()),
            method: command.method,
            arguments: command.arguments.map(RawValue::from_string).transpose()?,
            request: format!("{:032x}", command.request),
            key: command.key.map(key_text),
            known_committed: command.is_committed,
        })
    }

    fn to_text(&self) -> String {
        let key = self.key.as_deref().map(|key| format!("  key={}", Value::from(key)));
        format!(
            "{}  {}  {}  {}  {}{}{}",
            self.position,
            self.time.as_deref().unwrap_or("-"),
            one_line(self.method.as_deref().unwrap_or("-")),
            self.arguments.as_deref().map_or("-", RawValue::get),
            self.request,
            key.unwrap_or_default(),
            if self.known_committed { "" } else { "  (not known to be committed)" }
        )
    }
}

/// Returns a key as text. A binary key is escaped, so that different keys look different.
fn key_text(key: Vec<u8>) -> String {
    String::from_utf8(key).unwrap_or_else(|error| error.as_bytes().escape_ascii().to_string())
}
