//! An in-memory HTTP service with registers, sets, queues and counters, used as a test target.
//!
//! One instance is linearizable. Several instances do not replicate, so the checker must report
//! them as invalid.
//!
//! `register PORT` serves `GET /health`, and `POST` on `/read`, `/write`, `/cas`, `/push`, `/pop`
//! and `/add` with a body such as `{"key":1,"from":2,"to":3}`. `/pop-surplus` is like `/pop`, but
//! responds with 409 unless the queue has more than six items.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::{Value as Json, json};

type Registers = Arc<Mutex<BTreeMap<String, Json>>>;

fn main() -> std::io::Result<()> {
    let port = std::env::args().nth(1).and_then(|port| port.parse().ok()).unwrap_or(8_080_u16);
    let registers = Registers::default();
    for stream in TcpListener::bind(("127.0.0.1", port))?.incoming().flatten() {
        let registers = registers.clone();
        // Ignore I/O errors, which mean that the client has disconnected.
        std::thread::spawn(move || drop(serve(&stream, &registers)));
    }
    Ok(())
}

fn serve(mut stream: &TcpStream, registers: &Registers) -> std::io::Result<()> {
    let mut request = BufReader::new(stream);
    let mut request_line = String::new();
    let mut length = 0;
    request.read_line(&mut request_line)?;
    loop {
        let mut header = String::new();
        request.read_line(&mut header)?;
        let header = header.trim().to_ascii_lowercase();
        if header.is_empty() {
            break;
        }
        if let Some(value) = header.strip_prefix("content-length:") {
            length = value.trim().parse().unwrap_or(0);
        }
    }
    let mut body = vec![0; length];
    request.read_exact(&mut body)?;
    let body: Json = serde_json::from_slice(&body).unwrap_or_default();
    let mut registers = registers.lock().unwrap_or_else(PoisonError::into_inner);
    let register = registers.entry(body["key"].to_string()).or_default();
    let response = match request_line.split(' ').nth(1).unwrap_or_default() {
        "/read" | "/pop" | "/pop-surplus" if register.is_null() => {
            return write!(stream, "HTTP/1.1 404 Not Found\r\nconnection: close\r\n\r\n");
        }
        "/read" => json!({ "value": register }),
        "/push" => {
            let before = register.as_array().into_iter().flatten();
            *register = before.chain([&body["to"]]).cloned().collect();
            json!({})
        }
        "/pop-surplus" if register.get(6).is_none() => {
            return write!(stream, "HTTP/1.1 409 Conflict\r\nconnection: close\r\n\r\n");
        }
        "/pop" | "/pop-surplus" => {
            let items = register.as_array_mut().filter(|items| !items.is_empty());
            json!({ "value": items.map(|items| items.remove(0)) })
        }
        "/add" => {
            *register = json!(register.as_i64().unwrap_or(0) + body["to"].as_i64().unwrap_or(0));
            json!({ "value": register })
        }
        "/cas" if *register != body["from"] => json!({ "changed": false }),
        "/write" | "/cas" => {
            *register = body["to"].clone();
            json!({ "changed": true })
        }
        _ => json!({ "health": "good" }),
    };
    let text = response.to_string();
    let length = text.len();
    write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{text}")
}
