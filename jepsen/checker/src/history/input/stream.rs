//! Streams the operations of a history to a callback.
//!
//! [`fold`] keeps only the operations in flight, because the values of a million transactions may
//! not fit in memory. It yields the operations that [`Operations`] would contain, once each,
//! normally in completion order.
//!
//! If the input is malformed or cannot be streamed, such as an array of events or a gzip file, it
//! is read again as a whole. That pass produces the error messages, and restarts the callback with
//! a fresh accumulator. A pipe cannot be read twice, so it is read into memory first.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::thread;

use super::decode;
use super::follow::Follower;
use super::loaded::{InputError, Operations};
use crate::OpError;
use crate::collection::Map;
use crate::history::events::batch::TimeField;
use crate::history::events::process_names::ProcessNames;
use crate::history::formats::syntax::Format;
use crate::history::pairing::{Clock, Operation, Paired, Pairing};
use crate::history::{Event, InputHints, Process, Skipped, SmolStr};

/// The size of each read.
const CHUNK_BYTES: usize = 1 << 20;

/// The number of parsed chunks that may queue up for the callback.
const READ_AHEAD_CHUNKS: usize = 4;

/// The source of a history.
#[derive(Clone, Copy, Debug)]
pub enum StreamSource<'a> {
    /// A file.
    File(&'a Path),
    /// A name for error messages, and the contents.
    Bytes(&'a str, &'a [u8]),
}

/// The final accumulator, with metadata about the history.
#[derive(Debug)]
pub struct StreamedHistory<T> {
    /// The accumulator, after the callback has seen every operation.
    #[doc(alias = "accumulator")]
    pub of: T,
    /// The source name used in error messages.
    pub name: String,
    /// The unit of the timestamps.
    pub clock: Clock,
    /// Counts of ignored input.
    pub skipped: Skipped,
    /// The names of the fields that were skipped.
    pub others: Vec<SmolStr>,
    /// The processes that have names instead of numbers.
    pub names: ProcessNames,
}

/// Calls `visit` on every operation, with an accumulator created by `init`. An error from the
/// callback is reported with the line of the operation.
pub fn fold<T>(
    input: StreamSource<'_>,
    format: Format,
    time_field: &TimeField,
    init: impl Fn() -> T,
    visit: impl FnMut(&mut T, &Operation) -> Result<(), OpError>,
) -> Result<StreamedHistory<T>, InputError> {
    fold_with_hints(input, format, time_field, init, visit).map(|(history, _)| history)
}

/// Like [`fold`], but also returns what the parser learned about the notation of the history.
pub(crate) fn fold_with_hints<T>(
    input: StreamSource<'_>,
    format: Format,
    time_field: &TimeField,
    init: impl Fn() -> T,
    mut visit: impl FnMut(&mut T, &Operation) -> Result<(), OpError>,
) -> Result<(StreamedHistory<T>, InputHints), InputError> {
    let (name, contents);
    let input = match input {
        StreamSource::File(path) if !path.is_file() => {
            (name, contents) = read_to_memory(path)?;
            StreamSource::Bytes(&name, &contents)
        }
        input => input,
    };

    if let Some(result) = try_stream(input, format, time_field, &init, &mut visit) {
        return Ok(result);
    }

    let history = match input {
        StreamSource::File(path) => Operations::read_with(path, format, time_field)?,
        StreamSource::Bytes(name, bytes) => {
            Operations::from_bytes_with(name, bytes, format, time_field)?
        }
    };
    let mut accumulator = init();
    for operation in &history.operations {
        visit(&mut accumulator, operation)
            .map_err(|error| history.error_at(error.index, error.reason))?;
    }

    let Operations { name, clock, skipped, others, names, hints, .. } = history;
    Ok((StreamedHistory { of: accumulator, name, clock, skipped, others, names }, hints))
}

/// Returns the name and contents of an input that can be read only once, such as a pipe.
pub(crate) fn read_to_memory(path: &Path) -> Result<(String, Vec<u8>), InputError> {
    let name = path.display().to_string();
    match fs::read(path) {
        Ok(contents) => Ok((name, contents)),
        // Windows would only report that access is denied.
        Err(_) if path.is_dir() => {
            let reason = "this is a directory: name the history files in it".to_owned();
            Err(InputError { name, line: 0, reason })
        }
        Err(error) => Err(InputError { name, line: 0, reason: error.to_string() }),
    }
}

/// The streaming fast path. Returns `None` on any error or unsupported input.
fn try_stream<T>(
    input: StreamSource<'_>,
    format: Format,
    time_field: &TimeField,
    init: &impl Fn() -> T,
    visit: &mut impl FnMut(&mut T, &Operation) -> Result<(), OpError>,
) -> Option<(StreamedHistory<T>, InputHints)> {
    let (name, source): (String, Box<dyn Read + Send + '_>) = match input {
        StreamSource::File(path) => (path.display().to_string(), Box::new(File::open(path).ok()?)),
        StreamSource::Bytes(name, bytes) => (name.to_owned(), Box::new(bytes)),
    };
    let mut source = decode::reader(source);
    let mut follower = Follower::new(&name, format).with_times_in(time_field.clone());

    let mut accumulator = init();
    let mut pairs = None;
    let mut in_flight: Map<usize, Operation> = Map::default();
    let mut invocations = 0;
    let mut pair = |events: Vec<Event>| {
        for event in events.into_iter().filter(|event| event.process != Process::Nemesis) {
            let clock = Clock::of(std::slice::from_ref(&event));
            let pairing = &mut pairs.get_or_insert_with(|| (Pairing::new(clock), clock)).0;
            match pairing.push(event).ok()? {
                Paired::Nemesis(_) => {}
                Paired::Invoked(operation) => {
                    in_flight.insert(invocations, operation);
                    invocations += 1;
                }
                Paired::Ended(number, completion) => {
                    let mut operation = in_flight.remove(&number)?;
                    operation.complete(completion);
                    visit(&mut accumulator, &operation).ok()?;
                }
            }
        }
        Some(())
    };

    // A second thread parses, while this one pairs events and runs the callback.
    let (sender, events) = sync_channel::<Vec<Event>>(READ_AHEAD_CHUNKS);
    let (names, others, keyed, skipped, hints) = thread::scope(|scope| {
        let reader = scope.spawn(move || {
            let mut chunk = vec![0; CHUNK_BYTES];
            loop {
                match source.read(&mut chunk).ok()? {
                    0 => break,
                    read => sender.send(follower.push(&chunk[..read]).ok()?).ok()?,
                }
            }
            let names = follower.names().clone();
            let others = follower.unknown_fields().to_vec();
            let keyed = follower.keyed();
            let hints = follower.hints();
            let (events, skipped) = follower.finish().ok()?;
            sender.send(events).ok()?;
            Some((names, others, keyed, skipped, hints))
        });
        // An error drops the receiver, which stops the parser thread.
        let paired = events.into_iter().try_for_each(&mut pair);
        reader.join().ok()?.filter(|_| paired.is_some())
    })?;

    let clock = pairs.as_ref().map_or(Clock::Positions, |(_, clock)| *clock);
    // Operations that never completed come last, in invocation order.
    let mut incomplete: Vec<(usize, Operation)> = in_flight.into_iter().collect();
    incomplete.sort_unstable_by_key(|(number, _)| *number);
    for (_, mut operation) in incomplete {
        operation.give_up();
        visit(&mut accumulator, &operation).ok()?;
    }

    (!keyed).then_some((
        StreamedHistory { of: accumulator, name, clock, skipped, others, names },
        hints,
    ))
}
