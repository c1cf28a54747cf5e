//! Printing that survives a closed pipe.
//!
//! A reader such as `head` may exit early. That must neither cause a panic nor change the exit code,
//! or `sixbells why | head` would report an unhealthy cluster as healthy.

use std::io::{self, BufWriter, Write};

/// Writes `text` to standard output, unless the pipe is closed.
pub(crate) fn print(text: &str) -> io::Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Writes a line to standard error. It ignores errors, because there is nowhere to report them.
pub(crate) fn note(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Lets `write` print stored data of any length. A closed pipe ends it early, without an error.
pub(crate) fn stream(
    write: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut out = BufWriter::new(EscapingStdout { is_closed: false });
    let result = write(&mut out).and_then(|()| Ok(out.flush()?));
    if out.get_ref().is_closed { Ok(()) } else { result }
}

/// Escapes the control characters that JSON allows, with which stored data could control the
/// terminal. Each write must consist of whole characters.
struct EscapingStdout {
    is_closed: bool,
}

impl Write for EscapingStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // In UTF-8, each of those characters starts with one of these bytes.
        let written = if bytes.contains(&0x7f) || bytes.contains(&0xc2) {
            io::stdout().write_all(escape(&String::from_utf8_lossy(bytes)).as_bytes())
        } else {
            io::stdout().write_all(bytes)
        };
        let written = written.and_then(|()| io::stdout().flush());
        self.is_closed = matches!(&written, Err(e) if e.kind() == io::ErrorKind::BrokenPipe);
        written.map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn escape(json: &str) -> String {
    let mut escaped = String::new();
    for letter in json.chars() {
        match letter {
            '\u{7f}'..='\u{9f}' => escaped += &format!("\\u{:04x}", u32::from(letter)),
            _ => escaped.push(letter),
        }
    }
    escaped
}
