//! A mock of a node's admin server. It serves the three files of the status page, and a `/why?json`
//! response that the test controls.
//!
//! It sends the same content security policy as a real node, so a page that violates the policy
//! fails here too.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use serde_json::Value as Json;

const CONTENT_SECURITY_POLICY: &str =
    "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:";

/// How the server handles a request for `/why?json`.
pub(crate) enum Behavior {
    Respond(Json),
    /// Closes the connection without responding.
    Disconnect,
    /// Keeps the connection open and never responds.
    Hang,
    /// Stops accepting connections.
    Shutdown,
}

struct State {
    behavior: Behavior,
    /// The paths requested since the behavior was last set.
    requested_paths: Vec<String>,
}

/// An HTTP server on an ephemeral loopback port, which stops when it is dropped.
pub(crate) struct MockNode {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    server: Option<JoinHandle<()>>,
}

impl MockNode {
    pub(crate) fn start(response: Json) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = State { behavior: Behavior::Respond(response), requested_paths: Vec::new() };
        let state = Arc::new(Mutex::new(state));
        let shared = Arc::clone(&state);
        let server = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if matches!(lock(&shared).behavior, Behavior::Shutdown) {
                    return;
                }
                // Use a thread per connection, because browsers open connections that they never
                // use.
                let (stream, shared) = (stream.unwrap(), Arc::clone(&shared));
                std::thread::spawn(move || serve(&stream, &shared));
            }
        });
        Self { address, state, server: Some(server) }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/", self.address)
    }

    /// Sets the behavior for future requests, and clears the recorded paths.
    pub(crate) fn set_behavior(&self, behavior: Behavior) {
        *lock(&self.state) = State { behavior, requested_paths: Vec::new() };
    }

    /// Returns the paths requested since the behavior was last set.
    pub(crate) fn requested_paths(&self) -> Vec<String> {
        lock(&self.state).requested_paths.clone()
    }
}

impl Drop for MockNode {
    fn drop(&mut self) {
        self.set_behavior(Behavior::Shutdown);
        // Connect once to wake the accept loop, so that it notices the shutdown.
        let _wakeup = TcpStream::connect(self.address);
        let _joined = self.server.take().map(JoinHandle::join);
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Handles one request. I/O errors are ignored, because the browser may disconnect at any time.
fn serve(stream: &TcpStream, state: &Mutex<State>) {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let Some(request) = lines.next() else { return };
    let path = request.split(' ').nth(1).unwrap_or_default().to_owned();
    lines.take_while(|line| !line.is_empty()).for_each(drop);
    let (content_type, body) = match path.as_str() {
        "/" => {
            ("text/html; charset=utf-8", include_str!("../../src/node/admin/page.html").to_owned())
        }
        "/page.css" => ("text/css", include_str!("../../src/node/admin/page.css").to_owned()),
        "/page.js" => ("text/javascript", include_str!("../../src/node/admin/page.js").to_owned()),
        _ => ("application/json", String::new()),
    };
    let body = {
        let mut state = lock(state);
        state.requested_paths.push(path.clone());
        match &state.behavior {
            _ if !body.is_empty() => body,
            Behavior::Respond(response) if path == "/why?json" => response.to_string(),
            Behavior::Hang => {
                drop(state);
                // Block until the browser closes the connection.
                let _closed = { stream }.read(&mut [0]);
                return;
            }
            _ => return,
        }
    };
    let head = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: {content_type}\r\ncontent-length: {}\r\ncontent-security-policy: {CONTENT_SECURITY_POLICY}\r\n\
         x-content-type-options: nosniff\r\nconnection: close\r\n\r\n",
        body.len()
    );
    let _written = { stream }.write_all((head + &body).as_bytes());
}
