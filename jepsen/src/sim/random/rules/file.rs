//! The format of a recorded file. Users commit these files, so every later build must read them.
//!
//! A comment and a [`Header`] in JSON precede one line per [`Sequence`], which is MessagePack in
//! base64. Inside it, the commands and the state have the state machine's own encoding.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use sixbells::{
    __encoding::{from_msgpack, from_stored, to_msgpack, to_stored},
    StateMachine,
};

use super::runner::{Step, Steps};
use crate::sim::random::{guard::catch, names::variants, quick::START};

const FORMAT: u32 = 1;

const COMMENT: &str = "# Recorded by `Test::check_rules` of sixbells-jepsen. Do not edit.";

const DAMAGE_REMEDY: &str = "Restore it from version control. If two branches have recorded this \
    file, keep the main branch's, because its rules may be deployed";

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

/// Why a sequence cannot be replayed.
pub(super) enum Undecodable {
    /// It calls a method that no longer exists.
    MethodRemoved,
    /// A method that still exists rejects its arguments. Its name is unknown if the encoding is
    /// bincode, or if the command type is not an enum.
    Rejected { method: Option<String>, error: String },
}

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
    pub(super) fn steps<S: StateMachine>(&self) -> Result<Steps<S>, Undecodable> {
        let mut steps = Vec::new();
        for StoredStep(millis, order, command) in &self.0 {
            let command = match command.as_deref().map(decode_command::<S>).transpose() {
                // A later step may still be rejected.
                Err(Undecodable::MethodRemoved) => continue,
                command => command?,
            };
            let time = START + Duration::from_millis(*millis);
            steps.push(Step { time, order: *order, command });
        }
        if steps.len() < self.0.len() { Err(Undecodable::MethodRemoved) } else { Ok(steps) }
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

fn decode_command<S: StateMachine>(bytes: &[u8]) -> Result<S::Command, Undecodable> {
    let error = match catch(|| from_stored(bytes)) {
        Ok(Ok(command)) => return Ok(command),
        Ok(Err(error)) => error,
        Err(panic) => format!("{}: {}", panic.what, panic.detail),
    };
    match variants::<S::Command>().zip(stored_variant(bytes)) {
        Some((known, method)) if !known.contains(&method.as_str()) => {
            Err(Undecodable::MethodRemoved)
        }
        found => Err(Undecodable::Rejected { method: found.map(|(_, method)| method), error }),
    }
}

/// Returns the name of a stored enum's variant, without decoding its content.
fn stored_variant(bytes: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Variant {
        Unit(String),
        WithContent(BTreeMap<String, IgnoredAny>),
    }

    match from_stored(bytes).ok()? {
        Variant::Unit(name) => Some(name),
        Variant::WithContent(entries) if entries.len() == 1 => entries.into_keys().next(),
        Variant::WithContent(_) => None,
    }
}
