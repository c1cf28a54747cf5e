//! One request and its answer.
//!
//! Owns [`Client`]. In: an operation on a register. Out: how it ended. It speaks HTTP as the file says, or asks a program of the user, which reads and writes lines of
//! JSON:
//!
//! ```text
//!   {"f":"ready"}   {"f":"read","key":1}   {"f":"write","key":1,"value":2}   {"f":"cas","key":1,"from":2,"to":3}
//!   {"type":"ok","value":2}   {"type":"fail","error":"read only"}   {"type":"info","error":"lost connection"}
//! ```
//!
//! Invariant: a request is sent once, on a connection of its own.

use std::io::{Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value as Json, json};
use sixbells_checker::history::{Completion, Value};

use super::file::{File, Request};
use super::words::Words;
use super::{number, process};
use crate::generator::Invocation;

/// How long a program of the user may take to begin.
const START_MS: u64 = 20_000;

/// See the module.
pub(super) struct Client<'a> {
    file: &'a File,
    words: Words,
    agent: ureq::Agent,
    program: Option<Program>,
}

struct Program {
    child: Child,
    stdin: ChildStdin,
    stdout: ChildStdout,
}

impl Drop for Program {
    fn drop(&mut self) {
        // A client that has ended needs no signal.
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

impl<'a> Client<'a> {
    pub(super) fn new(file: &'a File, words: Words) -> Self {
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(Duration::from_millis(file.timeout_ms)))
            .http_status_as_error(false)
            .max_idle_connections(0)
            .build()
            .new_agent();
        Self { file, words, agent, program: None }
    }

    /// # Errors
    /// Why the node is not ready.
    pub(super) fn is_ready(&mut self) -> Result<(), String> {
        if let Some(ready) = &self.file.ready {
            let answer = self.send(ready, &self.words).map_err(|error| error.to_string())?;
            return match answer.1.contains(ready.has.as_deref().unwrap_or_default()) && answer.0 {
                true => Ok(()),
                false => Err(format!(
                    "its answer lacks `{}`: {}",
                    ready.has.as_deref().unwrap_or_default(),
                    answer.1
                )),
            };
        }
        match self.by_program(&json!({ "f": "ready" })) {
            Completion::Ok(_) => Ok(()),
            Completion::Fail(error) | Completion::Info(error) => Err(error),
        }
    }

    pub(super) fn ask(&mut self, asked: &Invocation) -> Completion {
        let key = asked.key.unwrap_or(0);
        let (from, to) = match asked.argument.as_pair() {
            Some((from, to)) => (number(from), number(to)),
            None => (None, number(&asked.argument)),
        };
        let ended = match &self.file.client {
            Some(_) => self.by_program(&match asked.f {
                "read" => json!({ "f": "read", "key": key }),
                "write" => json!({ "f": "write", "key": key, "value": to }),
                f => json!({ "f": f, "key": key, "from": from, "to": to }),
            }),
            None => self.over_http(asked.f, key, from, to),
        };
        match ended {
            Completion::Ok(read) if asked.f == "read" => Completion::Ok(asked.keyed(read)),
            Completion::Ok(_) => Completion::Ok(asked.value()),
            // A read that got no answer has changed nothing.
            Completion::Info(error) if asked.f == "read" => Completion::Fail(error),
            other => other,
        }
    }

    fn over_http(&self, f: &str, key: i64, from: Option<i64>, to: Option<i64>) -> Completion {
        let (file, mut words) = (self.file, self.words.clone());
        let Some(request) = file.request(f) else {
            return Completion::Fail(format!("the file has no [{f}]"));
        };
        let texts = [("key", Some(key)), ("from", from), ("to", to), ("value", to)];
        for (name, number) in texts {
            let text = number.map_or(String::new(), |number| number.to_string());
            words = words.with(name, &text).with(&format!("{name}64"), &STANDARD.encode(text));
        }
        let (is_ok, text) = match self.send(request, &words) {
            Ok(answer) => answer,
            Err(error) => return lost(&error),
        };
        let is_definite = file.definite.iter().any(|definite| text.contains(definite));
        let error = || text.chars().take(200).collect::<String>();
        match request.has.as_deref().is_none_or(|has| text.contains(has)) {
            _ if !is_ok && is_definite => Completion::Fail(error()),
            _ if !is_ok => Completion::Info(error()),
            false if f == "cas" => Completion::Fail("it held something else".to_owned()),
            false => Completion::Info(error()),
            true if f == "read" => match request.read(&text) {
                Ok(value) => Completion::Ok(value),
                Err(why) => Completion::Fail(why),
            },
            true => Completion::Ok(Value::Nil),
        }
    }

    /// Whether the status was good, and the text.
    fn send(&self, request: &Request, words: &Words) -> Result<(bool, String), ureq::Error> {
        let uri = format!(
            "http://127.0.0.1:{}{}",
            words.get(&self.file.ports[0]),
            words.fill(&request.path)
        );
        let body = request.body.as_deref().map(|body| words.fill(body));
        let method =
            request.method.as_deref().unwrap_or(if body.is_some() { "POST" } else { "GET" });
        let asked = ureq::http::Request::builder().method(method).uri(uri);
        let mut answer = match body {
            Some(body) => {
                self.agent.run(asked.header("content-type", "application/json").body(body)?)?
            }
            None => self.agent.run(asked.body(())?)?,
        };
        Ok((answer.status().is_success(), answer.body_mut().read_to_string()?))
    }

    /// Asks the program, and starts it if it does not run.
    fn by_program(&mut self, asked: &Json) -> Completion {
        let Some(command) = &self.file.client else {
            return Completion::Fail("there is no client".to_owned());
        };
        if self.program.is_none() {
            let command = self.words.fill_all(command);
            let mut prepared = process::prepared(&command, &self.file.folder);
            let child = prepared.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
            let parts = child.map(|mut child| (child.stdin.take(), child.stdout.take(), child));
            let Ok((Some(stdin), Some(stdout), child)) = parts else {
                return Completion::Fail(format!("`{}` cannot be started", command.join(" ")));
            };
            let mut program = Program { child, stdin, stdout };
            // It may take longer to begin than to answer.
            let _begun = program.ask(&json!({ "f": "ready" }), START_MS);
            self.program = Some(program);
        }
        match self.program.as_mut().and_then(|program| program.ask(asked, self.file.timeout_ms)) {
            Some(ended) => ended,
            None => {
                // What it may still say would be taken for the next answer.
                self.program = None;
                Completion::Info("the client gave no answer".to_owned())
            }
        }
    }
}

impl Program {
    fn ask(&mut self, asked: &Json, timeout_ms: u64) -> Option<Completion> {
        writeln!(self.stdin, "{asked}").ok()?;
        let end = Instant::now() + Duration::from_millis(timeout_ms);
        let (mut line, mut piece) = (Vec::new(), [0; 4096]);
        while !line.contains(&b'\n') {
            let wait = end.saturating_duration_since(Instant::now());
            let wait = Timespec {
                tv_sec: i64::try_from(wait.as_secs()).ok()?,
                tv_nsec: i64::from(wait.subsec_nanos()),
            };
            let ready = poll(&mut [PollFd::new(&self.stdout, PollFlags::IN)], Some(&wait)).ok()?;
            let count = if ready == 0 { 0 } else { self.stdout.read(&mut piece).ok()? };
            line.extend_from_slice(&piece[..count]);
            if count == 0 {
                return None;
            }
        }
        // Two lines are no answer to one request.
        let line = line.strip_suffix(b"\n").filter(|line| !line.contains(&b'\n'))?;
        let told: Json = serde_json::from_slice(line).ok()?;
        let error = || told["error"].as_str().unwrap_or_default().to_owned();
        match told["type"].as_str()? {
            "ok" => Some(Completion::Ok(crate::message::value(&told["value"]))),
            "fail" => Some(Completion::Fail(error())),
            _ => Some(Completion::Info(error())),
        }
    }
}

/// Only who was refused knows that nothing was sent.
fn lost(error: &ureq::Error) -> Completion {
    let is_refused = matches!(error, ureq::Error::Io(error) if error.kind() == std::io::ErrorKind::ConnectionRefused);
    match is_refused || matches!(error, ureq::Error::ConnectionFailed) {
        true => Completion::Fail(error.to_string()),
        false => Completion::Info(error.to_string()),
    }
}
