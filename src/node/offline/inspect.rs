//! Reads a backup without the application's types, for `sixbells inspect`.
//!
//! The state is streamed. Only the sessions, the idempotency keys and one string at a time are held
//! in memory. The first pass over the file verifies it. The second measures the state, and reaches
//! the schema that follows it. A third pass can then convert the state to JSON.

use std::{
    io::{self, Read, Seek, SeekFrom, Write},
    path::Path,
};

use serde::Serialize;

use crate::{
    command::{applier::Applier, trailer::SavedTrailer},
    encoding::payload::{Encoding, Token, token_reader::TokenReader},
    error::StartError,
    json::UnsafeIntegers,
    schema::Schema,
    storage::{Backup, DiskReader, backup},
    transport::transfer::backup::Progress,
    types::time::Time,
};

/// A state with more parts than this is a collection, not a struct.
const FIELDS_MAX: usize = 512;

/// What a backup contains. All sizes are uncompressed.
#[derive(Debug, Serialize)]
pub struct BackupSummary {
    /// The file's metadata.
    #[serde(flatten)]
    pub backup: Backup,
    /// The state machine's data name, if it can be found.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The cluster time of the last write, in RFC 3339. Eventual mode has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// The active application version.
    pub version: u32,
    /// The size of everything, including the schema.
    pub total_bytes: u64,
    /// The application's state, unless it is in bincode, which does not describe itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<Size>,
    /// The state's top-level fields.
    #[serde(serialize_with = "serialize_as_map")]
    pub fields: Vec<(String, Size)>,
    /// The sessions, with their cached responses.
    pub sessions: Size,
    /// The idempotency keys, with their cached responses.
    pub idempotency_keys: Size,
    #[serde(skip)]
    pub(crate) schema: Schema,
}

/// The size of a part of a backup.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Size {
    /// The number of bytes.
    pub bytes: u64,
    /// The length, if the part is a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub items: Option<usize>,
}

fn serialize_as_map<S: serde::Serializer>(
    fields: &[(String, Size)],
    out: S,
) -> Result<S::Ok, S::Error> {
    out.collect_map(fields.iter().map(|(name, size)| (name, size)))
}

/// Verifies and measures a backup.
pub fn summarize(path: &Path, progress: Progress<'_>) -> Result<BackupSummary, StartError> {
    let mut file = TrackedFile::open(path, 2, progress)?;
    let summary = file.summarize()?;
    progress(file.len, file.len);
    Ok(summary)
}

/// Verifies a backup, and then writes its state to `out` as JSON.
pub fn write_json(
    path: &Path,
    out: &mut dyn Write,
    progress: Progress<'_>,
) -> Result<(), StartError> {
    write_state(path, UnsafeIntegers::Plain, out, progress)
}

/// Like [`write_json`], but writes the integers that JavaScript would round as strings.
pub fn write_quoted_json(
    path: &Path,
    out: &mut dyn Write,
    progress: Progress<'_>,
) -> Result<(), StartError> {
    write_state(path, UnsafeIntegers::Quoted, out, progress)
}

fn write_state(
    path: &Path,
    integers: UnsafeIntegers,
    out: &mut dyn Write,
    progress: Progress<'_>,
) -> Result<(), StartError> {
    let mut file = TrackedFile::open(path, 3, progress)?;
    let summary = file.summarize()?;
    if summary.state.is_none() {
        let reason = "the state is in bincode, which cannot be read without the application's \
                      types. A cluster uses bincode if it is configured to, or has had no writes. \
                      Use `sixbells::offline::load` instead";
        return Err(StartError::Foreign { file: path.into(), reason: reason.into() });
    }

    let written = backup::read_state(&mut file, &summary.backup, |input| {
        Applier::read_file_header(input)?;
        summary.schema.write_json(&mut TokenReader::new(input), integers, out)
    });
    written.map_err(|e| StartError::io(format!("print the state of {}", path.display()), e))?;
    progress(file.len, file.len);
    Ok(())
}

impl BackupSummary {
    /// Measures `input`, the decompressed contents of `backup`.
    pub(crate) fn read(backup: Backup, input: &mut dyn Read) -> io::Result<Self> {
        let input = &mut TokenReader::new(input);
        let header = Applier::read_file_header(input)?;
        let table = header.sessions;
        let mut summary = Self {
            backup,
            name: None,
            // A restored cluster's time is zero until its first write.
            time: header.time.filter(|time| *time != Time::default()).map(|time| time.to_string()),
            version: header.version.map_or(0, |version| version.app_version),
            total_bytes: 0,
            state: None,
            fields: Vec::new(),
            sessions: Size { bytes: table.saved_session_bytes(), items: Some(table.len()) },
            idempotency_keys: Size {
                bytes: table.saved_key_bytes(),
                items: Some(table.key_count()),
            },
            schema: Schema::default(),
        };

        if header.version.is_some_and(|version| version.encoding == Encoding::MessagePack) {
            summary.read_state(input)?;
        }
        io::copy(input, &mut io::sink())?;
        summary.total_bytes = input.offset();
        Ok(summary)
    }

    /// Reads a state in MessagePack, and its trailer.
    fn read_state(&mut self, input: &mut TokenReader<'_>) -> io::Result<()> {
        let start = input.offset();
        let (mut items, values) = input.next_with(lengths)?;
        match items {
            Some(len @ ..=FIELDS_MAX) => {
                let has_keys = values > len;
                for index in 0..len {
                    let name = if has_keys { read_name(input)? } else { None };
                    self.fields.push((name.unwrap_or_else(|| index.to_string()), measure(input)?));
                }
            }
            _ => input.skip_values(values)?,
        }
        let bytes = input.offset() - start;

        if let Some(SavedTrailer { name, schema, fingerprints }) = SavedTrailer::read(input)? {
            self.name = Some(name);
            self.schema = schema.map(|schema| schema.state).unwrap_or_default();
            self.idempotency_keys.bytes += size_of_val(&fingerprints[..]) as u64;
        }

        // Only the schema tells a struct from a map.
        if self.schema.is_collection() {
            self.fields.clear();
        } else if !self.fields.is_empty() {
            items = None;
        }
        for (name, size) in &mut self.fields {
            if self.schema.is_record(name) {
                size.items = None;
            }
        }
        self.state = Some(Size { bytes, items });
        Ok(())
    }
}

/// Returns the length of a list or map, and the number of values that follow its token.
fn lengths(token: Token<'_>) -> (Option<usize>, usize) {
    match token {
        Token::List(len) | Token::Map(len) => (Some(len), token.item_count()),
        _ => (None, 0),
    }
}

/// Consumes a map's key, and returns it if it is a string.
fn read_name(input: &mut TokenReader<'_>) -> io::Result<Option<String>> {
    let (name, values) = input.next_with(|token| match token {
        Token::Text(name) => (Some(String::from_utf8_lossy(name).into_owned()), 0),
        _ => (None, token.item_count()),
    })?;
    input.skip_values(values)?;
    Ok(name)
}

fn measure(input: &mut TokenReader<'_>) -> io::Result<Size> {
    let start = input.offset();
    let (items, values) = input.next_with(lengths)?;
    input.skip_values(values)?;
    Ok(Size { bytes: input.offset() - start, items })
}

/// A backup file that reports the overall progress of several passes.
struct TrackedFile<'a> {
    path: &'a Path,
    file: Box<dyn DiskReader>,
    len: u64,
    passes: u64,
    read_bytes: u64,
    progress: Progress<'a>,
}

impl<'a> TrackedFile<'a> {
    fn open(path: &'a Path, passes: u64, progress: Progress<'a>) -> Result<Self, StartError> {
        let file = Box::new(backup::open_unverified(path)?);
        let len = file.metadata().map_or(0, |metadata| metadata.len());
        Ok(Self { path, file, len, passes, read_bytes: 0, progress })
    }

    fn summarize(&mut self) -> Result<BackupSummary, StartError> {
        let path = self.path;
        let info = backup::verify(self, path)?;
        backup::read_state(self, &info, |input| BackupSummary::read(info.clone(), input))
            .map_err(|e| StartError::io(format!("read the state in {}", path.display()), e))
    }
}

impl Read for TrackedFile<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(out)?;
        self.read_bytes += count as u64;
        (self.progress)(self.len.min(self.read_bytes / self.passes), self.len);
        Ok(count)
    }
}

impl Seek for TrackedFile<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

impl DiskReader for TrackedFile<'_> {}
