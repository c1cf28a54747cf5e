//! Differential tests of the history parsers.
//!
//! The reference parsers build each EDN form or JSON object in full before converting it to an
//! event. They are slow but simple, and every faster path must agree with them, including on
//! errors.

use rand::RngExt;
use rand::rngs::SmallRng;

use super::generate::{Quirk, corrupt, quirky_edn, quirky_jsonl, random_events};
use super::{SEQUENTIAL, comparable_parts, for_each_seed, history, operations, parallel_config};
use crate::history::events::batch::{Batch, TimeField};
use crate::history::events::parse_error::ParseError;
use crate::history::formats::edn::EdnReader;
use crate::history::formats::jsonl::skip_truncated_object;
use crate::history::formats::syntax::Syntax;
use crate::history::formats::{jepsen, jsonl};
use crate::history::input::follow::Follower;
use crate::history::input::merge::ChunkMerger;
use crate::history::input::splitter::ChunkSplitter;
use crate::history::input::{file, parallel};
use crate::history::{Event, Format, History, InputError, Operation, Skipped};

fn serialize(events: &[Event], format: Format) -> String {
    let mut text = Vec::new();
    file::write(&mut text, events, format).unwrap();
    String::from_utf8(text).unwrap()
}

#[test]
fn all_formats_round_trip() {
    for_each_seed(15, 60, |rng| {
        let events = random_events(rng, 40);
        for format in [Format::Edn, Format::Jsonl] {
            let text = serialize(&events, format);
            for (read_format, config) in
                [(format, SEQUENTIAL), (Format::Auto, parallel_config(200))]
            {
                let read = history(text.as_bytes(), read_format, config).unwrap();
                assert_eq!(read.events, events, "{text}");
                assert_eq!(read.skipped.unknown_keys, 0);
            }
            let crlf = text.replace('\n', "\r\n");
            let with_bom = format!("\u{feff}{}", crlf.trim_end());
            assert_eq!(
                history(with_bom.as_bytes(), Format::Auto, SEQUENTIAL).unwrap().events,
                events
            );
        }
    });
}

/// The events and skip counts from a reference parser, or its error message.
type ReferenceResult = Result<(Vec<Event>, Skipped), String>;

/// The reference parser for EDN, which builds every map.
fn reference_edn(text: &str) -> ReferenceResult {
    let mut batch = Batch::default();
    let parsed = (|| {
        let mut reader = EdnReader::new(text);
        let closing = reader.enter_sequence()?;
        loop {
            let _ = reader.skip_whitespace(0);
            let start = reader.position();
            let form = if closing.is_some() { reader.next_item() } else { reader.next_form() };
            if matches!(&form, Err(error) if error.unfinished)
                && closing.is_none()
                && !batch.events.is_empty()
                && !text[start..].contains('\n')
            {
                batch.skipped.other_lines += 1;
                break;
            }
            let Some((line, form)) = form? else { break };
            let put = jepsen::parse_event(form).and_then(|event| batch.push_parsed(line, event));
            put.map_err(|reason| ParseError { line, reason })?;
        }
        match closing.map(|_| reader.next_form()).transpose()?.flatten() {
            Some((line, _)) => {
                let collection = if closing == Some(b')') { "list" } else { "vector" };
                let reason = format!("unexpected data after the {collection} of events");
                Err(ParseError { line, reason })
            }
            None => Ok(()),
        }
    })();
    merge_batch(batch, parsed)
}

fn reference_json(text: &str) -> ReferenceResult {
    let mut batch = Batch::default();
    let whitespace_len =
        |rest: &str| rest.len() - rest.trim_start_matches([' ', '\n', '\r', '\t', ',']).len();
    let parsed = (|| {
        let mut offset = whitespace_len(text);
        loop {
            offset += whitespace_len(&text[offset..]);
            let line = 1 + text[..offset].matches('\n').count();
            let error_at_line = |reason| ParseError { line, reason };
            let mut objects = serde_json::Deserializer::from_str(&text[offset..]).into_iter();
            let Some(json) = objects.next() else { return Ok(()) };
            let column = offset - text[..offset].rfind('\n').map_or(0, |end| end + 1);
            let next = skip_truncated_object(&text[offset..], !batch.events.is_empty());
            if let (Err(_), Some(next)) = (&json, next) {
                batch.skipped.other_lines += 1;
                offset += next;
                continue;
            }
            let json = json
                .map_err(|error| error_at_line(jsonl::format_syntax_error(&error, line, column)))?;
            let object = &text[offset..offset + objects.byte_offset()];
            let put =
                jsonl::parse_event(json, object).and_then(|event| batch.push_parsed(line, event));
            put.map_err(error_at_line)?;
            offset += object.len();
        }
    })();
    merge_batch(batch, parsed)
}

fn merge_batch(mut batch: Batch, parsed: Result<(), ParseError>) -> ReferenceResult {
    let joined = ChunkMerger::default().merge(&mut batch).and(parsed);
    joined.map_err(|ParseError { line, reason }| format!("line {line}: {reason}"))?;
    Ok((batch.events, batch.skipped))
}

fn format_error(InputError { line, reason, .. }: InputError) -> String {
    assert!(line > 0 && !reason.is_empty(), "line {line}: {reason:?}");
    format!("line {line}: {reason}")
}

/// Asserts that the reference, sequential, parallel and incremental parsers agree on `text`.
fn assert_parsers_agree(rng: &mut SmallRng, text: &str, format: Format) {
    let bytes = text.as_bytes();
    let sequential = history(bytes, format, SEQUENTIAL).map_err(format_error);
    // The reference parser reads JSON Lines, and has no result for a JSON array.
    if format != Format::Jsonl || !text.trim_start().starts_with('[') {
        let reference = match format {
            Format::Jsonl => reference_json(text),
            _ => reference_edn(text),
        };
        match (&sequential, reference) {
            (Ok(sequential), Ok((events, skipped))) => {
                assert_eq!(sequential.events, events, "{text}");
                assert_eq!(sequential.skipped.unknown_keys, skipped.unknown_keys, "{text}");
                assert_eq!(sequential.skipped.early_times, skipped.early_times, "{text}");
                assert_eq!(sequential.skipped.other_processes, skipped.other_processes, "{text}");
            }
            (Err(error), Err(reference)) => assert_eq!(*error, reference, "{text}"),
            (sequential, reference) => panic!("{sequential:?}, but {reference:?}: {text}"),
        }
    }
    let config = parallel_config(rng.random_range(20..400));
    let chunked = history(bytes, format, config).map_err(format_error);
    assert_eq!(chunked.map(comparable_parts), sequential.clone().map(comparable_parts), "{text}");
    let paired = |sequential: &History| sequential.operations().map_err(format_error);
    let direct = operations(bytes, format, config).map_err(format_error);
    let direct = direct.map(|direct| (direct.clock, direct.operations));
    assert_eq!(direct, sequential.as_ref().map_err(String::clone).and_then(paired), "{text}");
    // Events in one vector or array cannot be followed.
    if Syntax::detect(text, format).closing_bracket(text).is_some() {
        return;
    }
    let followed = parse_incrementally(rng, bytes, format).map_err(format_error);
    assert_eq!(
        followed,
        sequential.map(|sequential| (sequential.events, sequential.skipped)),
        "{text}"
    );
}

/// Feeds `text` to a [`Follower`] in chunks of random size.
fn parse_incrementally(
    rng: &mut SmallRng,
    mut text: &[u8],
    format: Format,
) -> Result<(Vec<Event>, Skipped), InputError> {
    let mut follower = Follower::new("h", format);
    let mut events = Vec::new();
    while !text.is_empty() {
        let (chunk, rest) = text.split_at(rng.random_range(1..=text.len().min(300)));
        events.extend(follower.push(chunk)?);
        assert_eq!(follower.position(), events.len());
        text = rest;
    }
    let (last, skipped) = follower.finish()?;
    events.extend(last);
    Ok((events, skipped))
}

#[test]
fn regular_input_needs_no_sequential_fallback() {
    for_each_seed(15, 60, |rng| {
        let events = random_events(rng, 40);
        let lines = serialize(&events, Format::Edn);
        let vector = format!(" [{}]\n\n; that was it", lines.trim_end());
        let list = format!("({lines})\n");
        let line = format!("[{}]", lines.replace('\n', " "));
        let close = [None, Some(b']'), Some(b')'), Some(b']')];
        for (text, closing) in [&lines, &vector, &list, &line].into_iter().zip(close) {
            // Newlines in strings are escaped, so no chunk boundary falls inside a string.
            let config = parallel_config(rng.random_range(1..2000));
            let mut read = Vec::new();
            let mut sink = |batch: &mut Batch| {
                read.append(&mut batch.events);
                true
            };
            let parser = Syntax::Edn.parser();
            let merged = parallel::read(
                text.as_bytes(),
                closing,
                ChunkSplitter::detect(text),
                parser,
                config,
                &TimeField::Unsaid,
                &mut sink,
            );
            assert!(merged.is_some(), "{text}");
            assert_eq!(read, events);
            // The parse must fail if the caller was wrong about the enclosing vector.
            let mut sink = |_: &mut Batch| true;
            let wrong = closing.map_or(Some(b']'), |_| None);
            let merged = parallel::read(
                text.as_bytes(),
                wrong,
                ChunkSplitter::detect(text),
                parser,
                config,
                &TimeField::Unsaid,
                &mut sink,
            );
            assert!(merged.is_none());
        }
    });
}

#[test]
fn records_are_read_alike_in_chunks_and_as_a_whole() {
    for_each_seed(30, 500, |rng| {
        let mut text = "client,f,key,value,start_ms,end_ms,type,note\n".to_owned();
        let mut json = String::new();
        let origin = rng.random_range(-100..100);
        for step in (0..40).rev() {
            let client = ["a", "b", "3", "nemesis"][rng.random_range(0..4)];
            let outcome = ["ok", "fail", "info"][rng.random_range(0..3)];
            let fraction = if rng.random_bool(0.02) { ".5" } else { "" };
            let call = origin + 10 * step;
            let end = format!("{}{fraction}", call + rng.random_range(1..8));
            text += &format!("{client},put,k,{step},{call},{end},{outcome},{step}\n");
            json += &format!(
                r#"{{"client":"{client}","f":"put","key":"k","value":{step},"start_ms":{call},
                    "end_ms":{end},"type":"{outcome}","note":{step}}}"#
            );
        }

        let chunked = parallel_config(rng.random_range(100..500));
        for text in [text.as_bytes(), json.as_bytes()] {
            let [whole, parts] = [SEQUENTIAL, chunked].map(|config| {
                let history = history(text, Format::Auto, config).unwrap();
                let fields: Vec<_> =
                    (0..history.events.len()).map(|at| history.fields(at).to_vec()).collect();
                let paired = operations(text, Format::Auto, config).unwrap();
                let metadata =
                    (paired.hints, paired.keyed, paired.names, paired.others, paired.skipped);
                (comparable_parts(history), fields, paired.operations, metadata)
            });
            assert_eq!(whole, parts);
        }
    });
}

#[test]
fn parallel_parse_fails_on_unbalanced_vector() {
    let event = "{:process 0, :type :invoke, :f :read}\n";
    let blanks = " ".repeat(20);
    let read = |text: &str, in_vector: bool| {
        let mut sink = |_: &mut Batch| true;
        let closing = in_vector.then_some(b']');
        parallel::read(
            text.as_bytes(),
            closing,
            ChunkSplitter::detect(text),
            Syntax::Edn.parser(),
            parallel_config(10),
            &TimeField::Unsaid,
            &mut sink,
        )
        .is_some()
    };
    assert!(read(&format!("[{event}{event}]\n\n; the end\n"), true));
    for (text, in_vector) in [
        // The vector is closed twice, never closed, closed too early, or unexpected.
        (format!("[{event}]{blanks}\n{blanks}]\n"), true),
        (format!("[{event}{event}"), true),
        (format!("[{event}]\n{event}"), true),
        (format!("[{event}{event}"), false),
    ] {
        assert!(!read(&text, in_vector), "{text}");
    }
}

#[test]
fn parsers_agree_on_valid_input() {
    for_each_seed(8, 120, |rng| {
        let events = random_events(rng, 40);
        let text = quirky_edn(rng, &events, Quirk::None);
        let strip = |event: &Event| Event { index: 0, ..event.clone() };
        let read = history(text.as_bytes(), Format::Auto, SEQUENTIAL).unwrap().events;
        let same = read.iter().map(strip).eq(events.iter().map(strip));
        assert!(same, "{text}");
        assert_parsers_agree(rng, &text, Format::Edn);
        assert_parsers_agree(rng, &serialize(&events, Format::Jsonl), Format::Jsonl);
        for quirk in Quirk::ALL {
            let text = quirky_edn(rng, &events, quirk);
            assert_parsers_agree(rng, &text, Format::Edn);
            let text = quirky_jsonl(rng, &events, quirk);
            assert_parsers_agree(rng, &text, Format::Jsonl);
        }
    });
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn parsers_agree_on_corrupt_input() {
    for_each_seed(125, 500, |rng| {
        let events = random_events(rng, 12);
        let quirk = Quirk::random(rng);
        let texts = [
            (quirky_edn(rng, &events, quirk), Format::Edn),
            (quirky_jsonl(rng, &events, quirk), Format::Jsonl),
            (serialize(&events, Format::Edn), Format::Edn),
            (serialize(&events, Format::Jsonl), Format::Jsonl),
        ];
        for (text, format) in texts {
            let mut bytes = text.into_bytes();
            corrupt(rng, &mut bytes);
            match String::from_utf8(bytes) {
                Ok(text) => assert_parsers_agree(rng, &text, format),
                Err(error) => {
                    let bytes = error.into_bytes();
                    let reason = history(&bytes, format, parallel_config(100))
                        .map_err(format_error)
                        .unwrap_err();
                    assert!(reason.contains("the input is not valid UTF-8"), "{reason}");
                    // The incremental parser may report an earlier error than the invalid UTF-8.
                    parse_incrementally(rng, &bytes, format).map_err(format_error).unwrap_err();
                }
            }
        }
    });
}

#[test]
fn corrupt_log_parses_consistently_in_every_format() {
    for_each_seed(125, 500, |rng| {
        let log = "INFO jepsen.util - 0\t:invoke\t:read\tnil\nINFO jepsen.util - 0\t:ok\t:read\t[1 \"a\"]\n";
        let mut bytes = log.repeat(3).into_bytes();
        corrupt(rng, &mut bytes);
        corrupt(rng, &mut bytes);
        for format in [Format::Auto, Format::Edn, Format::Jsonl, Format::Log] {
            let sequential = operations(&bytes, format, SEQUENTIAL).map_err(format_error);
            let chunked = operations(&bytes, format, parallel_config(50)).map_err(format_error);
            let operations = |read: Result<_, String>| -> Result<Vec<Operation>, String> {
                read.map(|read: crate::history::Operations| read.operations)
            };
            assert_eq!(operations(sequential), operations(chunked));
        }
    });
}
