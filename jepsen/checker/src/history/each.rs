//! Reads a history operation by operation, as they end.
//!
//! Owns [`each`]. In: a file or its bytes, and a closure that takes operations. Out: what the closure made of them, and what was left out.
//! Memory holds what is in flight, not what happened: a history of a million transactions has more values than fit into it.
//!
//! Invariants
//! - What is taken is the operations of [`Operations`], each once.
//! - Input that is faulty or rare (an array of events, a packed file) is read again by the reader of whole files, which words the errors.
//!   The closure then starts over, with a fresh state from `begin`.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::thread;

use super::batch::TimeField;
use super::follow::Follower;
use super::input::{Format, InputError, Operations};
use super::names::ProcessNames;
use super::pairing::{Clock, Operation, Paired, Pairing};
use super::skipped::Skipped;
use super::{Event, Process, SmolStr};
use crate::OpError;
use crate::collection::Map;

/// How much is read at once.
const PIECE_BYTES: usize = 1 << 20;

/// How many pieces are read ahead.
const AHEAD: usize = 4;

/// Where a history is.
#[derive(Clone, Copy, Debug)]
pub enum Place<'a> {
    /// In this file.
    File(&'a Path),
    /// Here. The name is what messages call it.
    Bytes(&'a str, &'a [u8]),
}

/// What was read.
#[derive(Debug)]
pub struct Taken<T> {
    /// What the taker made of it.
    pub of: T,
    /// What messages call the history.
    pub name: String,
    /// The clock of its times.
    pub clock: Clock,
    /// What was left out.
    pub skipped: Skipped,
    /// The names of the fields that were skipped.
    pub others: Vec<SmolStr>,
    /// The processes that have names instead of numbers.
    pub names: ProcessNames,
}

/// Gives each operation to `take`. What it returns as an error is one about the operation.
pub fn each<T>(
    place: Place<'_>,
    format: Format,
    time_field: &TimeField,
    begin: impl Fn() -> T,
    mut take: impl FnMut(&mut T, &Operation) -> Result<(), OpError>,
) -> Result<Taken<T>, InputError> {
    if let Some(taken) = followed(place, format, time_field, &begin, &mut take) {
        return Ok(taken);
    }
    let read = match place {
        Place::File(path) => Operations::read_with(path, format, time_field)?,
        Place::Bytes(name, bytes) => Operations::from_bytes_with(name, bytes, format, time_field)?,
    };
    let mut of = begin();
    for operation in &read.operations {
        take(&mut of, operation).map_err(|error| read.error_at(error.index, error.reason))?;
    }
    let Operations { name, clock, skipped, others, names, .. } = read;
    Ok(Taken { of, name, clock, skipped, others, names })
}

/// `None` if anything is amiss.
fn followed<T>(
    place: Place<'_>,
    format: Format,
    time_field: &TimeField,
    begin: &impl Fn() -> T,
    take: &mut impl FnMut(&mut T, &Operation) -> Result<(), OpError>,
) -> Option<Taken<T>> {
    let (name, mut source): (String, Box<dyn Read + Send + '_>) = match place {
        Place::File(path) => (path.display().to_string(), Box::new(File::open(path).ok()?)),
        Place::Bytes(name, bytes) => (name.to_owned(), Box::new(bytes)),
    };
    let mut follower = Follower::new(&name, format).with_times_in(time_field.clone());
    let (mut of, mut pairs) = (begin(), None);
    let mut open: Map<usize, Operation> = Map::default();
    let mut invocations = 0;
    let mut pair = |events: Vec<Event>| {
        for event in events.into_iter().filter(|event| event.process != Process::Nemesis) {
            let clock = Clock::of(std::slice::from_ref(&event));
            let pairing = &mut pairs.get_or_insert_with(|| (Pairing::new(clock), clock)).0;
            match pairing.push(event).ok()? {
                Paired::Nemesis(_) => {}
                Paired::Invoked(operation) => {
                    open.insert(invocations, operation);
                    invocations += 1;
                }
                Paired::Ended(number, ending) => {
                    let mut operation = open.remove(&number)?;
                    operation.end(ending);
                    take(&mut of, &operation).ok()?;
                }
            }
        }
        Some(())
    };
    // One thread reads, and this one takes what it has read.
    let (sender, events) = sync_channel::<Vec<Event>>(AHEAD);
    let (names, others, keyed, skipped) = thread::scope(|scope| {
        let reader = scope.spawn(move || {
            let mut piece = vec![0; PIECE_BYTES];
            loop {
                match source.read(&mut piece).ok()? {
                    0 => break,
                    read => sender.send(follower.push(&piece[..read]).ok()?).ok()?,
                }
            }
            let (names, others) = (follower.names().clone(), follower.others().to_vec());
            let keyed = follower.keyed();
            let (events, skipped) = follower.finish().ok()?;
            sender.send(events).ok()?;
            Some((names, others, keyed, skipped))
        });
        // Dropped when something is amiss, which ends the other thread.
        let paired = events.into_iter().try_for_each(&mut pair);
        reader.join().ok()?.filter(|_| paired.is_some())
    })?;
    let clock = pairs.as_ref().map_or(Clock::Positions, |(_, clock)| *clock);
    let mut left: Vec<(usize, Operation)> = open.into_iter().collect();
    left.sort_unstable_by_key(|(number, _)| *number);
    for (_, mut operation) in left {
        operation.give_up();
        take(&mut of, &operation).ok()?;
    }
    (!keyed).then_some(Taken { of, name, clock, skipped, others, names })
}
