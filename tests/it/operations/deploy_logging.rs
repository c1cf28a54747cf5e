//! Tests that the log writer of `examples/deploy` does not block when its pipe is full.

#[path = "../../../examples/deploy/log_writer.rs"]
mod log_writer;

use std::io::{self, Write};

use self::log_writer::LogWriter;

#[test]
fn full_pipe_drops_and_counts_lines() {
    const LINES: usize = 30_000;
    let (reader, pipe) = io::pipe().unwrap();
    let mut log = LogWriter::start(pipe);
    let line = format!("{}\n", "x".repeat(99));
    for _ in 0..LINES {
        log.write_all(line.as_bytes()).unwrap();
    }
    log.finish(None);

    let output = io::read_to_string(reader).unwrap();
    let notices = output.lines().filter_map(|text| text.strip_prefix("dropped ")?.split_once(' '));
    let dropped: usize = notices.map(|(count, _)| count.parse::<usize>().unwrap()).sum();
    assert!(dropped > 0);
    assert_eq!(output.lines().filter(|text| text.starts_with('x')).count() + dropped, LINES);
}
