//! The format of a recorded file. Users commit these files, so every later build must read them.
//!
//! A comment and a [`Header`] in JSON precede one line per [`Sequence`], which is MessagePack in
//! base64. Inside it, the commands and the state have the state machine's own encoding.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sixbells::{
    __encoding::{from_msgpack, from_stored, to_msgpack, to_stored},
    StateMachine,
};

use super::runner::{START, Step, Steps};

const FORMAT: u32 = 1;

const COMMENT: &str = "# Recorded by `Test::check_rules` of sixbells-jepsen. Do not edit.";

const DAMAGE_REMEDY: &str = "Restore it from version control. If two branches have recorded this \
    file, delete it after the merge";

pub(super) struct RuleFile {
    pub(super) header: Header,
    pub(super) sequences: Vec<Sequence>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    format: u32,
    pub(super) data_name: String,
    pub(super) release: u32,
    /// Whether a debug build recorded the file. Otherwise, its sequences may overflow.
    pub(super) debug: bool,
    /// Reveals a truncated file.
    sequences: usize,
}

/// Some steps, and the state that they lead to.
#[derive(Serialize, Deserialize)]
pub(super) struct Sequence(Vec<StoredStep>, Bytes);

/// The milliseconds since [`START`], the order and the command.
#[derive(Serialize, Deserialize)]
struct StoredStep(u64, u64, Option<Bytes>);

impl RuleFile {
    pub(super) fn new<S: StateMachine>(sequences: Vec<Sequence>) -> Self {
        let header = Header {
            format: FORMAT,
            data_name: S::data_name().to_owned(),
            release: S::RELEASE,
            debug: cfg!(debug_assertions),
            sequences: sequences.len(),
        };
        Self { header, sequences }
    }

    pub(super) fn to_text(&self) -> String {
        let header = serde_json::to_string(&self.header).expect("a header is plain data");
        let lines: String = self.sequences.iter().map(Sequence::to_line).collect();
        format!("{COMMENT}\n{header}\n{lines}")
    }

    /// An error continues a sentence that starts with the file's name.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = String::from_utf8_lossy(bytes);
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let mut lines =
            (1_u64..).zip(lines).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));

        let header = Header::parse(lines.next().unwrap_or_default().1)?;
        let mut sequences = Vec::new();
        for (number, line) in lines {
            let sequence = BASE64.decode(line).ok().and_then(|bytes| from_msgpack(&bytes));
            sequences.push(
                sequence.ok_or_else(|| format!("is damaged in line {number}. {DAMAGE_REMEDY}"))?,
            );
        }

        if sequences.len() != header.sequences {
            return Err(format!(
                "has {} sequences instead of {}. {DAMAGE_REMEDY}",
                sequences.len(),
                header.sequences
            ));
        }
        Ok(Self { header, sequences })
    }
}

impl Header {
    fn parse(line: &str) -> Result<Self, String> {
        /// The only part of the header that a later format must keep.
        #[derive(Deserialize)]
        struct Version {
            format: u32,
        }

        if let Ok(Version { format }) = serde_json::from_str(line)
            && format > FORMAT
        {
            return Err(format!("has the newer format {format}. Upgrade sixbells-jepsen"));
        }
        serde_json::from_str(line)
            .map_err(|error| format!("has no valid header: {error}. {DAMAGE_REMEDY}"))
    }
}

impl Sequence {
    /// Returns `None` if a command or the state cannot be encoded.
    pub(super) fn encode<S: StateMachine>(steps: &[Step<S::Command>], state: &S) -> Option<Self> {
        let mut stored = Vec::new();
        for Step { time, order, command } in steps {
            let command = match command {
                Some(command) => Some(to_stored(command, S::ENCODING)?.into()),
                None => None,
            };
            stored.push(StoredStep(time.as_millis() - START.as_millis(), *order, command));
        }
        Some(Self(stored, to_stored(state, S::ENCODING)?.into()))
    }

    /// Decodes the steps with today's command type.
    pub(super) fn steps<S: StateMachine>(&self) -> Option<Steps<S>> {
        let mut steps = Vec::new();
        for StoredStep(millis, order, command) in &self.0 {
            let command = command.as_deref().map(from_stored).transpose().ok()?;
            let time = START + Duration::from_millis(*millis);
            steps.push(Step { time, order: *order, command });
        }
        Some(steps)
    }

    /// Decodes the state with today's type.
    pub(super) fn state<S: StateMachine>(&self) -> Result<S, String> {
        from_stored(&self.1)
    }

    pub(super) fn to_line(&self) -> String {
        BASE64.encode(to_msgpack(self).expect("a sequence is plain data")) + "\n"
    }

    /// Orders sequences by how easy they are to read.
    pub(super) fn complexity(&self) -> (usize, usize, u64) {
        let commands = self.0.iter().filter_map(|StoredStep(_, _, command)| command.as_ref());
        let duration = self.0.last().map_or(0, |StoredStep(millis, _, _)| *millis);
        (self.0.len(), commands.map(Bytes::len).sum(), duration)
    }
}
