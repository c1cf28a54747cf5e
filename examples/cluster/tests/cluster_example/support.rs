//! Runs the example as a child process, on ports and in a directory that no other test uses.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

/// Long enough to detect only a hang.
const TIMEOUT: Duration = Duration::from_mins(2);

/// Held while probing ports or spawning, because a new process briefly inherits every socket.
static SOCKETS: Mutex<()> = Mutex::new(());

/// Returns the path of the example, which Cargo builds along with the tests.
pub(crate) fn example() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let examples = test.ancestors().map(|dir| dir.join("examples")).find(|dir| dir.is_dir());
    examples.unwrap().join("cluster")
}

/// Nine free ports and a directory.
pub(crate) struct Sandbox {
    pub(crate) port: u16,
    dir: tempfile::TempDir,
    /// The port below `port`, which keeps other tests out of the block.
    _reservation: TcpListener,
}

impl Sandbox {
    /// Takes ports below those of the library's tests, the test kit and the kernel.
    pub(crate) fn new() -> Self {
        let _guard = SOCKETS.lock().unwrap();
        for port in (3_001..4_000).step_by(10) {
            if let Ok(_reservation) = listen(port - 1)
                && (port..port + 9).all(|port| listen(port).is_ok())
            {
                return Self { port, dir: tempfile::tempdir().unwrap(), _reservation };
            }
        }
        panic!("all blocks of test ports are in use");
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs the example with `arguments`.
    pub(crate) fn run(&self, arguments: &str) -> Process {
        let mut command = Command::new(example());
        command.args(arguments.split_whitespace()).env("SIXBELLS_LOG", "off");
        self.spawn(command)
    }

    /// Runs the three-node cluster with `arguments`.
    pub(crate) fn cluster(&self, arguments: &str) -> Process {
        self.run(&format!("--port {} {arguments}", self.port))
    }

    /// Runs the demo with the default log filter. Returns its success and output.
    pub(crate) fn demo(&self, mode: &str) -> (bool, String) {
        let mut command = Command::new(example());
        command.args(["--port", &self.port.to_string(), "--mode", mode, "--dir", "data", "--demo"]);
        command.env_remove("SIXBELLS_LOG");
        self.spawn(command).finish()
    }

    /// Runs the cluster with a standard output that nobody reads. Returns its success and errors.
    pub(crate) fn cluster_with_closed_stdout(&self) -> (bool, String) {
        let mut command = Command::new(example());
        command.args(["--port", &self.port.to_string()]).env("TMPDIR", self.dir());
        command.env("SIXBELLS_LOG", "off").stdin(Stdio::piped()).stderr(Stdio::piped());
        let child = {
            let _guard = SOCKETS.lock().unwrap();
            let (_, closed) = io::pipe().unwrap();
            command.stdout(closed).spawn().unwrap()
        };
        let output = child.wait_with_output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    }

    /// Runs node 1 as a cluster of its own, which is enough to test the HTTP API.
    pub(crate) fn single_node(&self, mode: &str) -> Process {
        let [rpc, http, admin] = [0, 3, 6].map(|offset| self.addr(offset));
        let node = self.run(&format!(
            "node --id 1 --cluster example --dir data/1 --mode {mode} --peer 1={rpc} \
             --http {http} --admin {admin}"
        ));

        let started = Instant::now();
        while TcpStream::connect(&http).is_err() {
            assert!(started.elapsed() < TIMEOUT, "the node does not listen on {http}");
            thread::sleep(Duration::from_millis(20));
        }
        node
    }

    pub(crate) fn spawn(&self, mut command: Command) -> Process {
        let (reader, writer) = io::pipe().unwrap();
        command.current_dir(self.dir()).env("TMPDIR", self.dir());
        command.env("RUST_BACKTRACE", "0");
        command.stdin(Stdio::piped()).stdout(writer.try_clone().unwrap()).stderr(writer);
        let child = {
            let _guard = SOCKETS.lock().unwrap();
            command.spawn()
        };

        let (sender, lines) = mpsc::channel();
        let mut output = BufReader::new(reader).lines().map_while(Result::ok);
        thread::spawn(move || output.try_for_each(|line| sender.send(line)));
        Process { child: child.unwrap(), lines, output: String::new() }
    }

    pub(crate) fn addr(&self, offset: u16) -> String {
        format!("127.0.0.1:{}", self.port + offset)
    }

    /// Sends a request such as `GET /status` to node 1, as curl would. Returns the status and body.
    pub(crate) fn http(&self, request: &str, body: &str) -> (u16, String) {
        let (status, _, body) = self.http_accepting("*/*", request, body);
        (status, body)
    }

    /// Returns the status, head and body of the response.
    pub(crate) fn http_accepting(
        &self,
        accept: &str,
        request: &str,
        body: &str,
    ) -> (u16, String, String) {
        let mut stream = TcpStream::connect(self.addr(3)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let headers = format!("Accept: {accept}\r\nContent-Length: {}", body.len());
        stream
            .write_all(format!("{request} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())
            .unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, head.to_owned(), body.to_owned())
    }
}

pub(crate) fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind(("127.0.0.1", port))
}

/// A running program, which is killed when dropped.
pub(crate) struct Process {
    child: Child,
    /// The lines of stdout and stderr. The channel closes once the nodes have exited too.
    lines: mpsc::Receiver<String>,
    output: String,
}

impl Process {
    /// Waits for a line that contains `text`. Returns all output so far.
    pub(crate) fn wait_for(&mut self, text: &str) -> String {
        while !self.output.contains(text) {
            assert!(self.read_line(), "the output ended without {text:?}:\n{}", self.output);
        }
        self.output.clone()
    }

    /// Waits until the program and its nodes have exited. Returns its success and output.
    pub(crate) fn finish(&mut self) -> (bool, String) {
        while self.read_line() {}
        (self.child.wait().unwrap().success(), self.output.clone())
    }

    /// Kills only the program itself, and waits for its nodes to exit.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.finish();
    }

    pub(crate) fn type_in(&mut self, text: &str) {
        self.child.stdin.as_ref().unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Returns false at the end of the output.
    fn read_line(&mut self) -> bool {
        match self.lines.recv_timeout(TIMEOUT) {
            Ok(line) => self.output.extend([&line, "\n"]),
            Err(mpsc::RecvTimeoutError::Disconnected) => return false,
            Err(mpsc::RecvTimeoutError::Timeout) => panic!("no progress after:\n{}", self.output),
        }
        true
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Errors are ignored, because a second panic would abort all tests.
        self.child.kill().ok();
        self.child.wait().ok();
        while self.lines.recv_timeout(TIMEOUT).is_ok() {}
    }
}
