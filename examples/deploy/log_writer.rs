//! A log writer that never blocks its caller.
//!
//! A write to stdout blocks once the pipe is full, for example because the log collector has
//! stalled. That would freeze every thread that logs, including the node's. So lines are queued for
//! a dedicated thread, and are dropped if the queue is full.

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{self, Sender, SyncSender},
    },
    thread,
    time::Duration,
};

const QUEUED_LINES_MAX: usize = 10_000;

/// How long the process waits for its output before it exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

enum Message {
    Line(Vec<u8>),
    /// Requests an acknowledgement once all earlier lines are written.
    Flush(Sender<()>),
}

/// Writes to stdout in the background. Clones share the queue.
#[derive(Clone)]
pub(crate) struct LogWriter {
    queue: SyncSender<Message>,
    dropped_lines: Arc<AtomicU64>,
}

impl LogWriter {
    pub(crate) fn start(mut stdout: impl Write + Send + 'static) -> Self {
        let (queue, messages) = mpsc::sync_channel(QUEUED_LINES_MAX);
        let dropped_lines = Arc::new(AtomicU64::new(0));
        let writer = Self { queue, dropped_lines: dropped_lines.clone() };
        // Write errors are ignored, because there is nowhere to report them.
        thread::spawn(move || {
            for message in messages {
                match message {
                    Message::Line(line) => _ = stdout.write_all(&line),
                    Message::Flush(done) => _ = done.send(()),
                }
                let count = dropped_lines.swap(0, Relaxed);
                if count > 0 {
                    _ = writeln!(stdout, "dropped {count} log lines because stdout was full");
                }
            }
        });
        writer
    }

    /// Prints `error` to stderr, and waits briefly for the queued lines.
    pub(crate) fn finish(self, error: Option<anyhow::Error>) {
        let (done, flushed) = mpsc::channel();
        // Use a thread, because stderr may be the same full pipe.
        thread::spawn(move || {
            if let Some(error) = error {
                _ = writeln!(io::stderr(), "Error: {error:?}");
            }
            _ = self.queue.send(Message::Flush(done));
        });
        _ = flushed.recv_timeout(EXIT_TIMEOUT);
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.queue.try_send(Message::Line(line.to_vec())).is_err() {
            self.dropped_lines.fetch_add(1, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
