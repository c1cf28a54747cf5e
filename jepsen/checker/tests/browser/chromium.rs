//! Drives headless Chromium over the DevTools protocol.
//!
//! A [`Tab`] opens a file or URL, sends mouse and keyboard input, and evaluates JavaScript. It
//! records the page's console errors and network requests.
//!
//! All traffic is on loopback: the browser picks a port and prints it to stderr. Waits are for a
//! condition rather than a fixed time, and are bounded by [`TIMEOUT`]. Dropping a tab, even during
//! a panic, kills its browser by process ID and deletes the profile.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use serde_json::{Value as Json, json};
use tempfile::TempDir;
use tungstenite::{Message, WebSocket};

/// Long enough for a busy machine, so that only a hung page times out.
const TIMEOUT: Duration = Duration::from_mins(1);
const EXECUTABLES: [&str; 4] =
    ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];

/// Looks for a Chromium or Chrome executable on `PATH`.
pub(crate) fn find() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let folders: Vec<PathBuf> = std::env::split_paths(&path).collect();
    let candidates =
        EXECUTABLES.iter().flat_map(|name| folders.iter().map(move |folder| folder.join(name)));
    candidates.into_iter().find(|candidate| candidate.is_file())
}

/// A page open in a dedicated browser process.
pub(crate) struct Tab {
    socket: WebSocket<TcpStream>,
    session: Option<String>,
    last_id: u64,
    /// Errors on the page's console, and uncaught exceptions.
    pub(crate) errors: Vec<String>,
    /// The URLs that the page requested.
    pub(crate) requests: Vec<String>,
    // Drop order matters: the process must exit before its profile is deleted.
    _browser: Browser,
    _profile: TempDir,
}

/// The browser process, which is killed on drop.
struct Browser {
    child: Child,
    /// Disconnects once every process that inherited the browser's stderr has exited.
    stderr_closed: Receiver<()>,
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The browser's children exit with it. An error means that it has already exited.
        let _killed = self.child.kill();
        let _reaped = self.child.wait();
        let _closed = self.stderr_closed.recv_timeout(TIMEOUT);
    }
}

impl Tab {
    /// Opens an HTML report and waits until it has rendered.
    pub(crate) fn open(program: &Path, file: &Path, dark: bool) -> Self {
        let drawn = "document.querySelector('#range')?.textContent";
        Self::visit(program, &format!("file://{}", file.display()), drawn, dark)
    }

    /// Opens `url` in a desktop-sized window. Waits until the page has loaded and the JavaScript
    /// expression `drawn` is truthy.
    pub(crate) fn visit(program: &Path, url: &str, drawn: &str, dark: bool) -> Self {
        let profile = tempfile::tempdir().unwrap();
        let (browser, address) = start(program, profile.path());
        let authority = address.strip_prefix("ws://").and_then(|rest| rest.split('/').next());
        let stream = TcpStream::connect(authority.unwrap()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (socket, _response) = tungstenite::client(&address, stream).unwrap();
        let mut tab = Self {
            socket,
            session: None,
            last_id: 0,
            errors: Vec::new(),
            requests: Vec::new(),
            _browser: browser,
            _profile: profile,
        };
        let target = tab.call("Target.createTarget", &json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        let attached = tab.call("Target.attachToTarget", &attach);
        tab.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page.enable", "Runtime.enable", "Log.enable", "Network.enable"] {
            tab.call(domain, &json!({}));
        }
        // Disable animations, so that tests need not wait for them.
        let features = json!([
            { "name": "prefers-reduced-motion", "value": "reduce" },
            { "name": "prefers-color-scheme", "value": if dark { "dark" } else { "light" } },
        ]);
        tab.call("Emulation.setEmulatedMedia", &json!({ "features": features }));
        tab.resize(1440, 1000);
        tab.call("Page.navigate", &json!({ "url": url }));
        tab.wait(&format!("document.readyState === 'complete' && {drawn}"));
        tab
    }

    /// Sets the viewport size, in CSS pixels.
    pub(crate) fn resize(&mut self, width: u32, height: u32) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", &size);
    }

    /// Evaluates a JavaScript expression, awaiting the result if it is a promise.
    pub(crate) fn evaluate(&mut self, expression: &str) -> Json {
        let parameters =
            json!({ "expression": expression, "awaitPromise": true, "returnByValue": true });
        let response = self.call("Runtime.evaluate", &parameters);
        assert!(response["exceptionDetails"].is_null(), "{expression}: {response}");
        response["result"]["value"].clone()
    }

    /// Returns the text of the first element that matches `selector`.
    pub(crate) fn text(&mut self, selector: &str) -> String {
        let value = self.evaluate(&format!("document.querySelector({selector:?}).textContent"));
        value.as_str().unwrap_or_default().to_owned()
    }

    /// Polls `condition` once per frame until it is truthy, and returns its value.
    pub(crate) fn wait(&mut self, condition: &str) -> Json {
        let timeout_ms = TIMEOUT.as_millis() / 2;
        self.evaluate(&format!(
            "new Promise((yes, no) => {{
                const end = performance.now() + {timeout_ms};
                const look = () => {{
                    const value = {condition};
                    if (value) yes(value);
                    else if (performance.now() > end) no(new Error('timed out'));
                    else requestAnimationFrame(look);
                }};
                look();
            }})"
        ))
    }

    /// Waits until pending changes have been painted.
    pub(crate) fn wait_for_repaint(&mut self) {
        self.evaluate(
            "new Promise((yes) => requestAnimationFrame(() => requestAnimationFrame(yes)))",
        );
    }

    /// Clicks the centre of the first element that matches `selector`.
    pub(crate) fn click(&mut self, selector: &str) {
        let point = self.evaluate(&format!(
            "(() => {{
                const found = document.querySelector({selector:?});
                found.scrollIntoView({{ block: 'center' }});
                const box = found.getBoundingClientRect();
                return [box.x + box.width / 2, box.y + box.height / 2];
            }})()"
        ));
        self.click_at(point[0].as_f64().unwrap(), point[1].as_f64().unwrap());
    }

    /// Clicks at the given viewport coordinates.
    pub(crate) fn click_at(&mut self, x: f64, y: f64) {
        for kind in ["mouseMoved", "mousePressed", "mouseReleased"] {
            let button = if kind == "mouseMoved" { "none" } else { "left" };
            let event = json!({ "type": kind, "x": x, "y": y, "button": button, "clickCount": 1 });
            self.call("Input.dispatchMouseEvent", &event);
        }
        self.wait_for_repaint();
    }

    /// Presses and releases the named key. The prefix `Shift+` adds the Shift modifier.
    pub(crate) fn press(&mut self, name: &str) {
        let (shift, key) = match name.strip_prefix("Shift+") {
            Some(key) => (8, key),
            None => (0, name),
        };
        let code = match key {
            "Tab" => 9,
            "Enter" => 13,
            "Escape" => 27,
            "ArrowLeft" => 37,
            "ArrowUp" => 38,
            "ArrowRight" => 39,
            "ArrowDown" => 40,
            _ => 0,
        };
        let text = match key {
            "Enter" => "\r",
            key if key.chars().count() == 1 => key,
            _ => "",
        };
        let down = if text.is_empty() { "rawKeyDown" } else { "keyDown" };
        for kind in [down, "keyUp"] {
            let text = if kind == "keyUp" { "" } else { text };
            let event = json!({
                "type": kind, "key": key, "text": text, "modifiers": shift,
                "windowsVirtualKeyCode": code,
            });
            self.call("Input.dispatchKeyEvent", &event);
        }
        self.wait_for_repaint();
    }

    /// Types `text` into the focused element.
    pub(crate) fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", &json!({ "text": text }));
    }

    /// Calls a DevTools method and returns its result, handling any events that arrive first.
    pub(crate) fn call(&mut self, method: &str, parameters: &Json) -> Json {
        self.last_id += 1;
        let id = self.last_id;
        let mut message = json!({ "id": id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            message["sessionId"] = session.clone().into();
        }
        self.socket.send(Message::text(message.to_string())).unwrap();
        loop {
            let message = self.socket.read().unwrap_or_else(|error| panic!("{method}: {error}"));
            let Ok(text) = message.to_text() else { continue };
            let Ok(json) = serde_json::from_str::<Json>(text) else { continue };
            if json["id"] == id {
                assert!(json["error"].is_null(), "{method}: {}", json["error"]);
                return json["result"].clone();
            }
            self.on_event(&json);
        }
    }

    /// Records a DevTools event if it is a network request or an error.
    fn on_event(&mut self, event: &Json) {
        let parameters = &event["params"];
        let error = match event["method"].as_str().unwrap_or_default() {
            "Network.requestWillBeSent" => {
                let url = parameters["request"]["url"].as_str().unwrap_or_default();
                return self.requests.push(url.to_owned());
            }
            "Runtime.exceptionThrown" => true,
            "Runtime.consoleAPICalled" => parameters["type"] == "error",
            "Log.entryAdded" => parameters["entry"]["level"] == "error",
            _ => false,
        };
        if error {
            self.errors.push(parameters.to_string());
        }
    }
}

/// Launches the browser and returns it with its DevTools WebSocket URL.
fn start(program: &Path, profile: &Path) -> (Browser, String) {
    let mut command = Command::new(program);
    command
        .args(["--headless", "--remote-debugging-port=0", "--no-first-run"])
        .args(["--disable-background-networking", "--disable-component-update", "--disable-sync"])
        .args(["--disable-breakpad", "--disable-dev-shm-usage", "--disable-gpu"])
        // The sandbox is unavailable to root in a container, and we only load our own pages.
        .arg("--no-sandbox")
        .arg(format!("--user-data-dir={}", profile.display()))
        .arg("about:blank");
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut child = child.unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let (closed_tx, stderr_closed) = channel();
    let browser = Browser { child, stderr_closed };
    let announced = lines.by_ref().find_map(|line| {
        Some(line.ok()?.strip_prefix("DevTools listening on ")?.trim().to_owned())
    });
    let address = announced.expect("the browser prints its DevTools URL");
    // Drains the browser's standard error, so that a full pipe cannot block the browser.
    std::thread::spawn(move || {
        lines.for_each(drop);
        drop(closed_tx);
    });
    (browser, address)
}
