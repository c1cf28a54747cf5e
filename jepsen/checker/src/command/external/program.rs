//! Runs the program of an external model, and exchanges lines with it.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

/// The maximum length of a reply, in case a program prints without end.
const REPLY_BYTES_MAX: u64 = 64 << 20;

/// How often, and at which interval, to look for the exit status after the output has ended.
const EXIT_POLLS: u32 = 100;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A running program, which is killed when this is dropped. Its standard error is ours.
pub(super) struct Program {
    child: Child,
    requests: Sender<String>,
    replies: Receiver<io::Result<String>>,
}

impl Program {
    /// Starts `command`. No shell is involved, so that killing the child stops the model itself.
    pub(super) fn start(command: &str) -> Result<Self, String> {
        let words = split_words(command)?;
        let [program, arguments @ ..] = &words[..] else { return Err("is empty".to_owned()) };
        let mut child = Command::new(program)
            .args(arguments)
            // Python would otherwise keep its replies in a buffer, and appear to hang.
            .env("PYTHONUNBUFFERED", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| describe_start_failure(program, &error))?;
        let mut input = child.stdin.take().expect("standard input is piped");
        let mut output = BufReader::new(child.stdout.take().expect("standard output is piped"));

        // Pipes have no timeouts, so another thread blocks on them.
        let (requests, pending) = mpsc::channel::<String>();
        let (answered, replies) = mpsc::channel();
        thread::spawn(move || {
            for request in pending {
                if answered.send(exchange(&mut input, &mut output, &request)).is_err() {
                    return;
                }
            }
        });
        Ok(Self { child, requests, replies })
    }

    /// Sends one line and returns the reply. An error is a phrase whose subject is the program.
    pub(super) fn ask(&mut self, request: &str, timeout: Duration) -> Result<String, String> {
        // If the thread has ended, receiving fails too.
        let _ = self.requests.send(format!("{request}\n"));
        match self.replies.recv_timeout(timeout) {
            Ok(Ok(reply)) if !reply.is_empty() => Ok(reply),
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                Err("printed something that is not UTF-8".to_owned())
            }
            Err(RecvTimeoutError::Timeout) => Err(format!(
                "did not reply within {} s (it must print one line for each request, and flush it)",
                timeout.as_secs()
            )),
            Ok(_) | Err(RecvTimeoutError::Disconnected) => Err(self.describe_exit()),
        }
    }

    fn describe_exit(&mut self) -> String {
        for _ in 0..EXIT_POLLS {
            if let Ok(Some(status)) = self.child.try_wait() {
                return format!("ended without a reply ({status})");
            }
            thread::sleep(EXIT_POLL_INTERVAL);
        }
        "closed its standard input or output".to_owned()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // Both fail only if the program has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Explains why `program` did not start. The system's error can mislead: it reports a script as
/// missing if its interpreter is.
fn describe_start_failure(program: &str, error: &io::Error) -> String {
    let path = Path::new(program);
    let is_script = path.is_file() && path.components().count() > 1;
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied if is_script => {
            "make it executable with `chmod +x`, or name its interpreter, as in `python3 model.py`"
        }
        _ if is_script => {
            "the file exists, so check that it starts with a `#!` line that names an installed \
             interpreter and does not end in CRLF"
        }
        io::ErrorKind::NotFound if path.is_file() => "write `./` before a file in this directory",
        io::ErrorKind::NotFound => {
            "the first word must be a program, as no shell interprets `cd`, `~` or `NAME=value`"
        }
        _ => return format!("cannot be started: {error}"),
    };
    format!("cannot be started: {error}. Hint: {advice}")
}

/// Writes a request and reads one line, which is empty at the end of the output.
fn exchange(
    input: &mut ChildStdin,
    output: &mut BufReader<ChildStdout>,
    request: &str,
) -> io::Result<String> {
    input.write_all(request.as_bytes())?;
    let mut reply = String::new();
    output.take(REPLY_BYTES_MAX).read_line(&mut reply)?;
    Ok(reply)
}

/// Splits a command at whitespace outside quotes, unless all of it is the path of a file.
/// Backslashes are ordinary characters, because Windows paths contain them.
fn split_words(command: &str) -> Result<Vec<String>, String> {
    let path = Path::new(command);
    if path.is_file() {
        // A bare file name would be looked up in `PATH`.
        return Ok(vec![Path::new(".").join(path).display().to_string()]);
    }

    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut open_quote = None;
    for symbol in command.chars() {
        match open_quote {
            Some(quote) if symbol == quote => open_quote = None,
            None if symbol == '\'' || symbol == '"' => {
                open_quote = Some(symbol);
                word.get_or_insert_default();
            }
            None if symbol.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(symbol),
        }
    }
    if open_quote.is_some() {
        return Err("has a quote that is not closed".to_owned());
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_split_at_whitespace_outside_quotes() {
        let words = split_words(r#" python3  "my models\q.py" --name='a "b"' '' "#).unwrap();
        assert_eq!(words, ["python3", r"my models\q.py", r#"--name=a "b""#, ""]);
        assert!(split_words("python3 'model.py").is_err());
    }

    #[test]
    fn failure_to_start_comes_with_advice() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        for (program, kind, advice) in [
            (file, io::ErrorKind::PermissionDenied, "chmod +x"),
            (file, io::ErrorKind::NotFound, "CRLF"),
            (file, io::ErrorKind::Other, "`#!` line"),
            ("Cargo.toml", io::ErrorKind::NotFound, "write `./`"),
            ("DEBUG=1", io::ErrorKind::NotFound, "no shell"),
        ] {
            let message = describe_start_failure(program, &kind.into());
            assert!(message.contains(advice), "{message}");
        }
    }
}
