//! Tests of pairing: incomplete operations, the choice of clock, and malformed histories.

use std::assert_matches;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

fn event(time: u64, process: u64, event_type: EventType, f: &str) -> Event {
    let event = Event::new(Process::Client(process), event_type, f, Value::Nil);
    Event { time: Some(time), ..event }
}

#[test]
fn incomplete_operation_has_unknown_outcome() {
    let events = [event(1, 0, EventType::Invoke, "write")];
    let (clock, operations) = pair(&events).unwrap();
    assert_eq!(clock, Clock::Nanoseconds);
    assert_eq!(operations[0].outcome, Outcome::Info);
    assert_eq!(operations[0].returned, None);
}

/// An event without a timestamp cannot be ordered among events that have one.
#[test]
fn uses_positions_only_if_no_event_has_a_timestamp() {
    let mut events =
        [event(700, 0, EventType::Invoke, "write"), event(900, 0, EventType::Ok, "write")];
    events[1].time = None;
    let error = pair(&events).unwrap_err();
    assert_eq!((error.position, error.reason.contains("others have none")), (1, true));
    events[0].time = None;
    let (clock, operations) = pair(&events).unwrap();
    assert_eq!(clock, Clock::Positions);
    assert_eq!((operations[0].invoked, operations[0].returned), (0, Some(1)));
}

#[test]
fn rejects_malformed_history_at_offending_event() {
    use EventType::{Info, Invoke, Ok};
    let cases = [
        (vec![event(1, 0, Ok, "read")], 0, "never invoked"),
        (vec![event(1, 0, Invoke, "read"), event(2, 0, Invoke, "read")], 1, "in flight"),
        (vec![event(1, 0, Invoke, "read"), event(2, 0, Ok, "write")], 1, "completed write"),
        (vec![event(3, 0, Invoke, "read"), event(2, 0, Ok, "read")], 1, "before it invoked"),
        (
            vec![event(1, 0, Invoke, "r"), event(2, 0, Info, "r"), event(3, 0, Invoke, "r")],
            2,
            "after an :info",
        ),
        (
            vec![event(1, 0, Invoke, "r"), event(9, 0, Ok, "r"), event(8, 0, Invoke, "r")],
            2,
            "before its previous operation returned",
        ),
    ];
    for (events, position, reason) in cases {
        let error = pair(&events).unwrap_err();
        assert_eq!(error.position, position);
        assert!(error.reason.contains(reason), "{}", error.reason);
    }
}

/// Concatenated per-client files must give the operations of the interleaved history.
#[test]
fn timestamps_order_concatenated_files() {
    let seeds = match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => vec![seed.parse().expect("SIXBELLS_SEED is a number")],
        Err(_) => (0..300).collect(),
    };
    for seed in seeds {
        println!("replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --lib pairing");
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut by_process: Vec<Vec<Event>> = vec![Vec::new(); 4];
        let mut events = Vec::new();
        for time in 0..40 {
            let process = rng.random_range(0..by_process.len());
            let process_events = &mut by_process[process];
            let event_type = [EventType::Invoke, EventType::Ok][process_events.len() % 2];
            let event = event(time * 10, process as u64, event_type, "read");
            process_events.push(event.clone());
            events.push(event);
        }
        let without_index = |events: &[Event]| {
            let (_, mut operations) = pair(events).unwrap();
            operations.iter_mut().for_each(|operation| operation.index = 0);
            operations
        };
        assert_eq!(without_index(&by_process.concat()), without_index(&events));
    }
}

#[test]
fn pairs_events_incrementally() {
    use EventType::{Fail, Info, Invoke, Ok};
    let mut pairing = Pairing::new(Clock::Nanoseconds);
    let mut push = |event| pairing.push(event).map(|paired| (paired, pairing.in_flight()));
    let (invoked, in_flight) = push(event(1, 0, Invoke, "write")).unwrap();
    assert_matches!(invoked, Paired::Invoked(operation) if operation.returned.is_none());
    assert_eq!(in_flight, 1);
    let nemesis = Event { process: Process::Nemesis, ..event(2, 0, Info, "kill") };
    assert_matches!(push(nemesis).unwrap(), (Paired::Nemesis(_), 1));
    push(event(3, 1, Invoke, "read")).unwrap();
    for (time, process, event_type, number, outcome) in
        [(4, 1, Ok, 1, Outcome::Ok), (5, 0, Fail, 0, Outcome::Fail)]
    {
        let f = if process == 0 { "write" } else { "read" };
        let (ended, _) = push(event(time, process, event_type, f)).unwrap();
        let Paired::Ended(index, completion) = ended else { panic!("{ended:?}") };
        assert_eq!((index, completion.outcome, completion.time), (number, outcome, time));
    }
    let untimed = Event { time: None, ..event(0, 0, Invoke, "read") };
    let error = push(untimed).unwrap_err();
    assert_eq!(error.position, 5);
    assert!(error.reason.contains("has no time"), "{}", error.reason);
}
