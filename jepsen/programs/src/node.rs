//! A Maelstrom node's process, with non-blocking, line-based access to its stdin and stdout.
//!
//! # Invariants
//!
//! - The tester never blocks on a node. Input that does not fit into the pipe is buffered, and
//!   output is read only when it is available.
//! - stderr goes to a file or is inherited, so the node cannot block on a pipe that is never read.
//! - The node's process group is killed when the node exits or the [`Node`] is dropped.
//! - A process group is only signalled before its leader is reaped, because the ID may be reused
//!   afterwards.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};

use rustix::io::{ioctl_fionbio, ioctl_fionread};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

use crate::reaper::ReapGuard;

/// The size of one read from stdout.
const CHUNK_BYTES: usize = 64 * 1024;

/// The maximum number of consecutive reads from one node.
const CHUNKS_MAX: usize = 16;

/// The maximum line length in bytes. Bounds memory use if a node never writes a newline.
const LINE_MAX: usize = 64 * 1024 * 1024;

/// A Maelstrom node that can be started, paused, killed and restarted.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) name: String,
    program: PathBuf,
    arguments: Vec<String>,
    /// The file that receives stderr. If `None`, the node inherits the tester's stderr.
    log: Option<PathBuf>,
    running: Option<RunningProcess>,
    /// Whether the node has replied to `init`.
    pub(crate) is_ready: bool,
    pub(crate) is_paused: bool,
    /// Whether the node was started, resumed or sent input since it was last seen idle.
    pub(crate) is_busy: bool,
}

#[derive(Debug)]
struct RunningProcess {
    child: Child,
    stdin: ChildStdin,
    pub(crate) stdout: ChildStdout,
    /// Input that did not fit into the stdin pipe.
    pending_input: Vec<u8>,
    /// Output received since the last newline.
    partial_line: Vec<u8>,
    has_written: bool,
    _reap_guard: ReapGuard,
}

impl Node {
    pub(crate) fn new(
        name: String,
        program: PathBuf,
        arguments: Vec<String>,
        log: Option<PathBuf>,
    ) -> Self {
        Self {
            name,
            program,
            arguments,
            log,
            running: None,
            is_ready: false,
            is_paused: false,
            is_busy: false,
        }
    }

    /// Spawns the node's process.
    ///
    /// # Errors
    /// Returns a description of the problem, for the node's author.
    pub(crate) fn start(&mut self) -> Result<(), String> {
        let log = match &self.log {
            None => Stdio::inherit(),
            Some(path) => {
                let file = OpenOptions::new().create(true).append(true).open(path);
                file.map_err(|error| format!("{}: {error}", path.display()))?.into()
            }
        };

        let mut command = Command::new(&self.program);
        command.args(&self.arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        // Use a new process group, so that signals also reach the children of a wrapper script.
        let mut child = command
            .process_group(0)
            .spawn()
            .map_err(|error| describe_spawn_error(&self.program, &error))?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err("cannot open the node's stdin and stdout".to_owned());
        };
        let nonblocking = ioctl_fionbio(&stdin, true).and_then(|()| ioctl_fionbio(&stdout, true));
        nonblocking.map_err(|error| error.to_string())?;

        let _reap_guard = ReapGuard::new(&child);
        self.running = Some(RunningProcess {
            child,
            stdin,
            stdout,
            pending_input: Vec::new(),
            partial_line: Vec::new(),
            has_written: false,
            _reap_guard,
        });
        self.is_ready = false;
        self.is_paused = false;
        self.is_busy = true;
        Ok(())
    }

    /// Returns the path of the node's stderr log.
    pub(crate) fn log_path(&self) -> Option<&Path> {
        self.log.as_deref()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns the node's stdout, for polling.
    pub(crate) fn stdout(&self) -> Option<&ChildStdout> {
        self.running.as_ref().map(|running| &running.stdout)
    }

    /// Returns whether buffered input is waiting for space in the stdin pipe.
    pub(crate) fn has_pending_input(&self) -> bool {
        self.running.as_ref().is_some_and(|running| !running.pending_input.is_empty())
    }

    /// Sends a line to the node. The line is dropped if the node is not running.
    pub(crate) fn write(&mut self, line: &str) {
        if let Some(running) = &mut self.running {
            running.pending_input.extend_from_slice(line.as_bytes());
            self.is_busy = true;
            self.flush();
        }
    }

    /// Writes as much buffered input as the stdin pipe accepts.
    pub(crate) fn flush(&mut self) {
        let Some(running) = &mut self.running else { return };
        while !running.pending_input.is_empty() {
            match running.stdin.write(&running.pending_input) {
                Ok(count) => drop(running.pending_input.drain(..count)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The node closed stdin or exited. Its exit is detected when stdout closes.
                Err(_closed) => running.pending_input.clear(),
            }
        }
    }

    /// Appends the available complete lines to `lines`. Returns `false` once stdout is closed.
    pub(crate) fn read_lines(&mut self, lines: &mut Vec<String>) -> bool {
        let Some(running) = &mut self.running else { return false };
        let mut chunk = vec![0; CHUNK_BYTES];
        // A node that never stops writing must not keep the tester from reading the others.
        for _ in 0..CHUNKS_MAX {
            match running.stdout.read(&mut chunk) {
                Ok(0) => return false,
                Ok(count) => {
                    running.has_written = true;
                    let mut parts = chunk[..count].split(|byte| *byte == b'\n').peekable();
                    while let Some(part) = parts.next() {
                        running.partial_line.extend_from_slice(part);
                        if parts.peek().is_some() {
                            lines.push(String::from_utf8_lossy(&running.partial_line).into_owned());
                            running.partial_line.clear();
                        }
                    }
                    if running.partial_line.len() > LINE_MAX {
                        lines.push(
                            String::from_utf8_lossy(&running.partial_line[..CHUNK_BYTES])
                                .into_owned(),
                        );
                        running.partial_line.clear();
                    }
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
            }
        }
        true
    }

    /// Returns whether the node has written to stdout since it last started.
    pub(crate) fn has_written(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.has_written)
    }

    /// Returns any output that is not yet terminated by a newline.
    pub(crate) fn partial_line(&self) -> Option<String> {
        let line = &self.running.as_ref()?.partial_line;
        (!line.is_empty()).then(|| String::from_utf8_lossy(line).into_owned())
    }

    /// If the node has exited, kills its process group, reaps it and describes its exit status.
    pub(crate) fn try_reap(&mut self) -> Option<String> {
        if !has_exited(&self.running.as_ref()?.child).ok()? {
            return None;
        }
        self.signal(Signal::KILL);
        let status = self.running.take()?.child.wait().ok()?;
        self.is_ready = false;
        Some(describe_exit(status))
    }

    /// Returns whether the node has consumed all input and is waiting for more. Requires Linux.
    pub(crate) fn is_idle(&self) -> bool {
        let Some(running) = &self.running else { return true };
        if self.is_paused {
            return true;
        }
        let stdin_is_empty = || ioctl_fionread(&running.stdin).is_ok_and(|unread| unread == 0);
        let stdout_is_empty = || ioctl_fionread(&running.stdout).is_ok_and(|unread| unread == 0);
        // Scan twice, because a thread may wake another that the first scan has already passed.
        running.pending_input.is_empty()
            && stdin_is_empty()
            && (0..2).all(|_| is_sleeping(running.child.id()))
            && stdin_is_empty()
            && stdout_is_empty()
    }

    pub(crate) fn pause(&mut self) {
        self.signal(Signal::STOP);
        self.is_paused = true;
    }

    pub(crate) fn resume(&mut self) {
        self.signal(Signal::CONT);
        self.is_paused = false;
        self.is_busy = true;
    }

    /// Kills the node's process group and reaps the node.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
        if let Some(mut running) = self.running.take() {
            // This returns promptly after SIGKILL.
            let _status = running.child.wait();
        }
        self.is_ready = false;
        self.is_paused = false;
    }

    fn signal(&self, signal: Signal) {
        let Some(running) = &self.running else { return };
        let group = i32::try_from(running.child.id()).ok().and_then(Pid::from_raw);
        if let Some(group) = group {
            // Ignore the error if the process group no longer exists.
            let _ignored = kill_process_group(group, signal);
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns whether `child` has exited. Unlike `try_wait`, this does not reap it, so its ID is still
/// safe to signal.
pub(crate) fn has_exited(child: &Child) -> io::Result<bool> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    Ok(waitid(WaitId::Pid(Pid::from_child(child)), options)?.is_some())
}

/// Returns whether no thread of the process or its descendants is runnable or in disk wait.
fn is_sleeping(pid: u32) -> bool {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return true };
    tasks.flatten().all(|task| {
        let stat = fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.trim_start().chars().next());
        let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
        !matches!(state, Some('R' | 'D'))
            && children.split_whitespace().filter_map(|child| child.parse().ok()).all(is_sleeping)
    })
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => "exited".to_owned(),
    }
}

/// Explains why `program` could not be spawned, with a hint for common mistakes in scripts.
fn describe_spawn_error(program: &Path, error: &io::Error) -> String {
    let mut head = [0; 256];
    let read = File::open(program).and_then(|mut file| file.read(&mut head)).unwrap_or(0);
    let first_line =
        String::from_utf8_lossy(&head[..read]).lines().next().unwrap_or_default().to_owned();
    let name = program.display();
    match (error.kind(), first_line.strip_prefix("#!")) {
        (ErrorKind::NotFound, Some(interpreter)) => format!(
            "cannot start {name}: the interpreter in `#!{interpreter}` was not found{}",
            if interpreter.ends_with('\r') { " (the file has Windows line endings)" } else { "" }
        ),
        (ErrorKind::NotFound, None) => format!("program not found: {name}"),
        (ErrorKind::PermissionDenied, _) => {
            format!("{name} is not executable: run chmod +x {name}")
        }
        // ENOEXEC
        _ if error.raw_os_error() == Some(8) => {
            format!(
                "cannot execute {name}: a script needs a shebang line such as `#!/usr/bin/env \
                 python3`"
            )
        }
        _ => format!("cannot start {name}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    fn wait_until(mut condition: impl FnMut() -> bool) {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < Duration::from_mins(1), "timed out");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn spawn_script(script: &str) -> Node {
        let arguments = vec!["-c".to_owned(), script.to_owned()];
        let mut node = Node::new("n1".to_owned(), "/bin/sh".into(), arguments, None);
        node.start().unwrap();
        node
    }

    #[test]
    fn node_exchanges_lines_and_becomes_idle() {
        let mut node = spawn_script("while read -r line; do echo \"got $line\"; done");
        node.write("one\ntwo\n");
        let mut lines = Vec::new();
        wait_until(|| node.read_lines(&mut lines) && lines.len() == 2);
        assert_eq!(lines, ["got one", "got two"]);
        wait_until(|| node.is_idle());
        node.kill();
        assert!(!node.is_running());
    }

    /// A node that never reads its stdin must not block the tester.
    #[test]
    fn unread_input_is_buffered() {
        let mut node = spawn_script("sleep 60");
        node.write(&"x".repeat(1_000_000));
        assert!(node.has_pending_input() && !node.is_idle());
    }

    #[test]
    fn exits_and_spawn_failures_are_explained() {
        let mut node = spawn_script("exit 3");
        let mut exit = None;
        wait_until(|| {
            exit = node.try_reap();
            exit.is_some()
        });
        assert_eq!(exit.unwrap(), "exited with code 3");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node");
        let start = || {
            let mut node = Node::new("n1".to_owned(), path.clone(), Vec::new(), None);
            node.start().unwrap_err()
        };
        assert!(start().contains("program not found"));
        fs::write(&path, "#!/no/such/python\n").unwrap();
        assert!(start().contains("chmod +x"), "{}", start());
        let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&path, executable).unwrap();
        assert!(start().contains("`#!/no/such/python`"), "{}", start());
    }

    /// A node that exits on its own must not leave orphaned processes behind.
    #[test]
    fn children_are_killed_when_node_exits() {
        let mut node = spawn_script("sleep 90 & exit 3");
        // The child inherits stdout, so EOF shows that it has exited too.
        let mut output = File::from(rustix::io::dup(node.stdout().unwrap()).unwrap());
        wait_until(|| node.try_reap().is_some());
        wait_until(|| matches!(output.read(&mut [0]), Ok(0)));
    }
}
