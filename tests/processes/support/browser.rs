//! Drives a headless Chromium over the DevTools protocol.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;
use tungstenite::stream::MaybeTlsStream;
use tungstenite::{Message, WebSocket};

use crate::support::TIMEOUT;

const BROWSERS: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];

/// A browser process with a temporary profile. Killed on drop.
pub struct Browser {
    child: Child,
    socket: WebSocket<MaybeTlsStream<std::net::TcpStream>>,
    last_id: u64,
    /// Exceptions and error logs from all pages.
    pub errors: Vec<String>,
    _profile: TempDir,
}

/// A page in the browser.
#[derive(Debug, Clone)]
pub struct Page(String);

fn find() -> Option<PathBuf> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths).flat_map(|path| BROWSERS.map(|name| path.join(name))).find(|path| path.is_file())
}

impl Browser {
    /// Starts a headless browser. Panics if none is installed.
    pub fn start() -> Self {
        let browser = find().expect("no browser found: install Chromium, or use tests/interop/run");
        let profile = tempfile::Builder::new().prefix("restante-browser-").tempdir().expect("a temporary directory");
        let mut child = Command::new(browser)
            .args(["--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"])
            .args(["--disable-background-networking", "--disable-component-update", "--disable-sync"])
            .args(["--hide-scrollbars", "--remote-debugging-port=0", "about:blank"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the browser runs");
        let mut message = BufReader::new(child.stderr.take().expect("it is piped")).lines();
        let address = loop {
            let line = message.next().expect("the DevTools address").expect("read succeeds");
            if let Some(address) = line.strip_prefix("DevTools listening on ") {
                break address.trim().to_owned();
            }
        };
        // Keep draining stderr, or the browser blocks on a full pipe.
        std::thread::spawn(move || message.for_each(drop));
        let (socket, _) = tungstenite::connect(&address).expect("a DevTools connection");
        if let MaybeTlsStream::Plain(stream) = socket.get_ref() {
            stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        }
        Self { child, socket, last_id: 0, errors: Vec::new(), _profile: profile }
    }

    /// Calls a DevTools method and returns its result.
    #[track_caller]
    fn call(&mut self, page: Option<&Page>, method: &str, parameters: Value) -> Value {
        self.last_id += 1;
        let mut request = json!({ "id": self.last_id, "method": method, "params": parameters });
        if let Some(Page(session)) = page {
            request["sessionId"] = session.as_str().into();
        }
        self.socket.send(Message::text(request.to_string())).expect("a running browser");
        loop {
            let text = match self.socket.read().expect("the browser answers") {
                Message::Text(text) => text,
                _ => continue,
            };
            let message: Value = serde_json::from_str(&text).expect("JSON");
            self.record_errors(&message);
            if message["id"] == self.last_id {
                assert!(message["error"].is_null(), "{method}: {}", message["error"]);
                return message["result"].clone();
            }
        }
    }

    fn record_errors(&mut self, message: &Value) {
        let parameters = &message["params"];
        match message["method"].as_str() {
            Some("Runtime.exceptionThrown") => self.errors.push(parameters["exceptionDetails"].to_string()),
            Some("Runtime.consoleAPICalled") if parameters["type"] == "error" => {
                self.errors.push(parameters["args"].to_string());
            }
            // Network errors are expected while a server is down.
            Some("Log.entryAdded")
                if parameters["entry"]["level"] == "error" && parameters["entry"]["source"] != "network" =>
            {
                self.errors.push(parameters["entry"].to_string());
            }
            _ => {}
        }
    }

    /// Opens `url` in an isolated browser context.
    pub fn open(&mut self, url: &str, (width, height): (u32, u32), dark: bool) -> Page {
        let context = self.call(None, "Target.createBrowserContext", json!({}))["browserContextId"].clone();
        let target = json!({ "url": "about:blank", "browserContextId": context });
        let target = self.call(None, "Target.createTarget", target)["targetId"].clone();
        let attached = self.call(None, "Target.attachToTarget", json!({ "targetId": target, "flatten": true }));
        let page = Page(attached["sessionId"].as_str().expect("a session").to_owned());
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            self.call(Some(&page), domain, json!({}));
        }
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call(Some(&page), "Emulation.setDeviceMetricsOverride", size);
        let scheme = if dark { "dark" } else { "light" };
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call(Some(&page), "Emulation.setEmulatedMedia", media);
        // Tests switch between pages, and each must behave as if it had the focus.
        self.call(Some(&page), "Emulation.setFocusEmulationEnabled", json!({ "enabled": true }));
        self.call(Some(&page), "Page.navigate", json!({ "url": url }));
        page
    }

    /// Evaluates a JavaScript expression, awaiting it if it is a promise.
    #[track_caller]
    pub fn evaluate(&mut self, page: &Page, expression: &str) -> Value {
        let parameters = json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let result = self.call(Some(page), "Runtime.evaluate", parameters);
        assert!(result["exceptionDetails"].is_null(), "{expression}: {}", result["exceptionDetails"]);
        result["result"]["value"].clone()
    }

    /// Waits until an expression is true.
    #[track_caller]
    pub fn wait(&mut self, page: &Page, what: &str, expression: &str) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // The expression may throw while the page is still loading.
            let asked = format!("(() => {{ try {{ return Boolean({expression}) }} catch {{ return false }} }})()");
            if self.evaluate(page, &asked) == true {
                return;
            }
            if Instant::now() > deadline {
                let text = self.evaluate(page, "document.body.innerText");
                panic!(
                    "timed out after {TIMEOUT:?} waiting for {what}; errors: {:?}; page text:\n{text:#}",
                    self.errors
                );
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Focuses a field and replaces its text.
    #[track_caller]
    pub fn type_into(&mut self, page: &Page, selector: &str, text: &str) {
        let found = self.evaluate(
            page,
            &format!("(() => {{ const f = document.querySelector('{selector}'); f?.focus(); f?.select?.(); return Boolean(f) }})()"),
        );
        assert_eq!(found, true, "there is no {selector}");
        self.call(Some(page), "Input.insertText", json!({ "text": text }));
    }

    /// Presses a key.
    pub fn press(&mut self, page: &Page, key: &str) {
        let code = match key {
            "Enter" => 13,
            "Tab" => 9,
            _ => 0,
        };
        let text = if key == "Enter" { "\r" } else { "" };
        for kind in ["keyDown", "keyUp"] {
            let parameters =
                json!({ "type": kind, "key": key, "code": key, "windowsVirtualKeyCode": code, "text": text });
            self.call(Some(page), "Input.dispatchKeyEvent", parameters);
        }
    }

    /// Saves a PNG of the viewport, or of the whole page.
    pub fn screenshot(&mut self, page: &Page, whole: bool, file: &Path) {
        use base64::Engine as _;
        let parameters = json!({ "format": "png", "captureBeyondViewport": whole });
        let mut parameters = parameters;
        if whole {
            let height = self.evaluate(page, "document.documentElement.scrollHeight");
            let width = self.evaluate(page, "innerWidth");
            parameters["clip"] = json!({ "x": 0, "y": 0, "width": width, "height": height, "scale": 1 });
        }
        let picture = self.call(Some(page), "Page.captureScreenshot", parameters);
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(picture["data"].as_str().expect("a picture"))
            .expect("base64");
        std::fs::write(file, bytes).expect("it can be written");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
