//! Executes operations against a node of a network service.
//!
//! [`ServiceClient`] either sends the HTTP requests defined in the service file, or delegates to
//! the user's client program. That program reads one JSON request per line:
//!
//! ```text
//! {"f":"ready"}
//! {"f":"read","key":1}
//! {"f":"write","key":1,"value":2}
//! {"f":"cas","key":1,"from":2,"to":3}
//! {"f":"add","key":1,"value":2}
//! {"f":"enqueue","key":1,"value":2}
//! {"f":"dequeue","key":1}
//! ```
//!
//! It writes one line in response to each:
//!
//! ```text
//! {"type":"ok","value":2}
//! {"type":"fail","error":"read only"}
//! {"type":"info","error":"lost connection"}
//! ```
//!
//! Each HTTP request is sent once, on a new connection. A retry could apply an operation twice.

use std::io::{Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value as Json, json};
use sixbells_checker::history::{Completion, Value};
use ureq::http::{Request, Response};

use super::model::Model;
use super::placeholders::Placeholders;
use super::request::{HttpResponse, RequestSpec, decode_value};
use super::service_file::ServiceFile;
use super::{as_int, process};
use crate::generator::Invocation;
use crate::reaper::ReapGuard;

/// How long the client program may take to start, in milliseconds.
const STARTUP_TIMEOUT_MS: u64 = 20_000;

/// A client of one node.
pub(super) struct ServiceClient<'a> {
    file: &'a ServiceFile,
    placeholders: Placeholders,
    agent: ureq::Agent,
    program: Option<ClientProcess>,
}

/// A running instance of the user's client program. It is killed on drop.
struct ClientProcess {
    child: Child,
    stdin: ChildStdin,
    stdout: ChildStdout,
    reap_guard: Option<ReapGuard>,
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        self.reap_guard = None;
        // Ignore the error if the process has already exited.
        let _ignored = self.child.kill().and_then(|()| self.child.wait());
    }
}

impl<'a> ServiceClient<'a> {
    pub(super) fn new(file: &'a ServiceFile, placeholders: Placeholders) -> Self {
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(Duration::from_millis(file.timeout_ms)))
            .http_status_as_error(false)
            .max_idle_connections(0)
            // The nodes are on loopback, which the environment's proxy cannot reach.
            .proxy(None)
            .build()
            .new_agent();
        Self { file, placeholders, agent, program: None }
    }

    /// Probes the node's readiness.
    ///
    /// # Errors
    /// Returns the reason why the node is not ready.
    pub(super) fn probe_readiness(&mut self) -> Result<(), String> {
        if let Some(ready) = &self.file.ready {
            let response =
                self.send(ready, &self.placeholders).map_err(|error| error.to_string())?;
            return ready.check_ready(&response);
        }
        match self.call_program(&json!({ "f": "ready" })) {
            Completion::Ok(_) => Ok(()),
            Completion::Fail(error) | Completion::Info(error) => Err(error),
        }
    }

    /// Executes an operation, and returns the completion to record in the history.
    pub(super) fn invoke(&mut self, invocation: &Invocation) -> Completion {
        let key = invocation.key.unwrap_or(0);
        let (from, to) = match invocation.argument.as_pair() {
            Some((from, to)) => (as_int(from), as_int(to)),
            None => (None, as_int(&invocation.argument)),
        };
        let outcome = match &self.file.client {
            Some(_) => self.call_program(&match invocation.f {
                "cas" => json!({ "f": "cas", "key": key, "from": from, "to": to }),
                f if to.is_none() => json!({ "f": f, "key": key }),
                f => json!({ "f": f, "key": key, "value": to }),
            }),
            None => self.call_http(invocation.f, key, from, to),
        };

        let capabilities = self.file.capabilities();
        let is_counter_add = invocation.f == "add" && capabilities.model == Model::Counter;
        match outcome {
            Completion::Ok(Value::Nil) if to.is_none() => {
                Completion::Ok(invocation.keyed(capabilities.model.empty_value()))
            }
            Completion::Ok(Value::Nil) if is_counter_add && capabilities.add_returns_total => {
                Completion::Info(
                    "the response has no counter value at the JSON pointer that `value` specifies \
                     in the service file"
                        .to_owned(),
                )
            }
            Completion::Ok(Value::Nil) => Completion::Ok(invocation.value()),
            Completion::Ok(result) if to.is_none() || is_counter_add => {
                Completion::Ok(invocation.keyed(result))
            }
            Completion::Ok(_) => Completion::Ok(invocation.value()),
            // Reads have no side effects, so an unknown outcome can be treated as a failure.
            Completion::Info(error) if invocation.f == "read" => Completion::Fail(error),
            other => other,
        }
    }

    fn call_http(&self, f: &str, key: i64, from: Option<i64>, to: Option<i64>) -> Completion {
        let file = self.file;
        let mut placeholders = self.placeholders.clone();
        let Some(request) = file.request(f) else {
            return Completion::Fail(format!("the service file has no [{f}] section"));
        };
        let arguments = [("key", Some(key)), ("from", from), ("to", to), ("value", to)];
        for (name, number) in arguments {
            let text = number.map_or(String::new(), |number| number.to_string());
            placeholders =
                placeholders.with(name, &text).with(&format!("{name}64"), &STANDARD.encode(text));
        }
        match self.send(request, &placeholders) {
            Ok(response) => request.classify(f, &response, &file.definite),
            Err(ureq::Error::Timeout(_)) => Completion::Info(format!(
                "no response within {} ms (`timeout_ms` in the service file)",
                file.timeout_ms
            )),
            Err(error) => classify_transport_error(&error),
        }
    }

    fn send(
        &self,
        request: &RequestSpec,
        placeholders: &Placeholders,
    ) -> Result<HttpResponse, ureq::Error> {
        let uri = format!(
            "http://127.0.0.1:{}{}",
            placeholders.get(&self.file.ports[0]),
            placeholders.expand(&request.path)
        );
        let body = request.body.as_deref().map(|body| placeholders.expand(body));
        let method =
            request.method.as_deref().unwrap_or(if body.is_some() { "POST" } else { "GET" });
        let builder = Request::builder().method(method).uri(uri);
        // Following a redirect would turn an update into a GET, whose success says nothing about it.
        let follows_redirects = method == "GET" && !request.classifies_redirects();
        let mut response = match body {
            Some(body) => {
                let builder = builder.header("content-type", "application/json");
                self.run(builder.body(body)?, follows_redirects)?
            }
            None => self.run(builder.body(())?, follows_redirects)?,
        };
        Ok(HttpResponse {
            status: response.status().as_u16(),
            body: response.body_mut().read_to_string()?,
        })
    }

    fn run(
        &self,
        request: Request<impl ureq::AsSendBody>,
        follows_redirects: bool,
    ) -> Result<Response<ureq::Body>, ureq::Error> {
        if follows_redirects {
            return self.agent.run(request);
        }
        self.agent.run(self.agent.configure_request(request).max_redirects(0).build())
    }

    /// Sends a request to the client program, starting the program if necessary.
    fn call_program(&mut self, request: &Json) -> Completion {
        let Some(command) = &self.file.client else {
            return Completion::Fail("the service file has no `client`".to_owned());
        };
        if self.program.is_none() {
            let command = self.placeholders.expand_all(command);
            let mut builder = process::build_command(&command, &self.file.dir);
            let child = builder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
            let parts = child.map(|mut child| (child.stdin.take(), child.stdout.take(), child));
            let Ok((Some(stdin), Some(stdout), child)) = parts else {
                return Completion::Fail(format!("cannot start `{}`", command.join(" ")));
            };
            let mut program =
                ClientProcess { reap_guard: Some(ReapGuard::new(&child)), child, stdin, stdout };
            // Startup may exceed the request timeout, so wait for it separately.
            if let ProgramReply::Malformed(output) =
                program.call(&json!({ "f": "ready" }), STARTUP_TIMEOUT_MS)
            {
                return Completion::Fail(describe_malformed_output(&output));
            }
            self.program = Some(program);
        }

        let timeout_ms = self.file.timeout_ms;
        let error = match self.program.as_mut().map(|program| program.call(request, timeout_ms)) {
            Some(ProgramReply::Completed(completion)) => return completion,
            Some(ProgramReply::Malformed(output)) => describe_malformed_output(&output),
            Some(ProgramReply::Missing) | None => {
                format!("the client exited or did not respond within {timeout_ms} ms")
            }
        };
        // Kill the program, or its late response would be matched to the next request.
        self.program = None;
        Completion::Info(error)
    }
}

/// The result of a request to the client program.
enum ProgramReply {
    Completed(Completion),
    /// The start of an output that is not a valid response.
    Malformed(String),
    /// The program exited or timed out.
    Missing,
}

impl ClientProcess {
    /// Sends a request and waits for the response.
    fn call(&mut self, request: &Json, timeout_ms: u64) -> ProgramReply {
        let Some(line) = self.exchange(request, timeout_ms) else { return ProgramReply::Missing };
        match parse_completion(&line) {
            Some(completion) => ProgramReply::Completed(completion),
            None => {
                let output = String::from_utf8_lossy(&line);
                ProgramReply::Malformed(output.trim().chars().take(200).collect())
            }
        }
    }

    /// Writes one line and reads one. Returns `None` on a timeout or I/O error.
    fn exchange(&mut self, request: &Json, timeout_ms: u64) -> Option<Vec<u8>> {
        writeln!(self.stdin, "{request}").ok()?;
        let deadline = Instant::now() + Duration::from_millis(timeout_ms);
        let mut line = Vec::new();
        let mut chunk = [0; 4096];
        while !line.contains(&b'\n') {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let remaining = Timespec {
                tv_sec: i64::try_from(remaining.as_secs()).ok()?,
                tv_nsec: i64::from(remaining.subsec_nanos()),
            };
            let ready =
                poll(&mut [PollFd::new(&self.stdout, PollFlags::IN)], Some(&remaining)).ok()?;
            let count = if ready == 0 { 0 } else { self.stdout.read(&mut chunk).ok()? };
            line.extend_from_slice(&chunk[..count]);
            if count == 0 {
                return None;
            }
        }
        Some(line)
    }
}

fn describe_malformed_output(output: &str) -> String {
    format!("the client wrote {output:?}; expected one JSON line such as {{\"type\":\"ok\"}}")
}

/// Parses the client program's response. Returns `None` unless it is exactly one valid object.
fn parse_completion(line: &[u8]) -> Option<Completion> {
    let response: Json = serde_json::from_slice(line).ok()?;
    let error = || response["error"].as_str().map_or_else(|| response.to_string(), str::to_owned);
    match response["type"].as_str()? {
        "ok" => Some(Completion::Ok(decode_value(&response["value"], false))),
        "fail" => Some(Completion::Fail(error())),
        _ => Some(Completion::Info(error())),
    }
}

/// Classifies a transport error. Only a failure to connect proves that the request was not sent.
fn classify_transport_error(error: &ureq::Error) -> Completion {
    let is_refused = matches!(error, ureq::Error::Io(error) if error.kind() == std::io::ErrorKind::ConnectionRefused);
    if is_refused || matches!(error, ureq::Error::ConnectionFailed) {
        Completion::Fail(error.to_string())
    } else {
        Completion::Info(error.to_string())
    }
}
