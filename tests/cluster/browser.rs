//! A headless browser that loads a node's pages and collects their errors. It is driven over a pair of pipes
//! with the Chrome DevTools protocol: JSON messages, each terminated by a zero byte.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_lab::process::Process;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

/// Viewport width, in CSS pixels.
pub const PHONE_WIDTH: u64 = 390;
/// The timeout after which the browser is considered hung.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// Browser events that count as errors.
const ERROR_EVENTS: [&str; 3] =
    ["Runtime.exceptionThrown", "Runtime.consoleAPICalled", "Log.entryAdded"];

pub struct Browser {
    process: Process,
    requests: File,
    responses: Receiver<Value>,
    last_request_id: u64,
    session: Option<String>,
    errors: Vec<Value>,
    profile: TempDir,
}

impl Browser {
    /// Starts a browser with a blank page at phone width.
    pub fn start(chromium: &Path) -> Browser {
        Browser::start_in(chromium, tempfile::tempdir().unwrap())
    }

    /// Like `start`, with a directory that is both its profile and its home.
    pub fn start_in(chromium: &Path, profile: TempDir) -> Browser {
        let pipes = ["questions", "answers"].map(|name| profile.path().join(name));
        let status = std::process::Command::new("mkfifo").args(&pipes).status();
        assert!(status.unwrap().success());
        // Chromium reads from descriptor 3, and writes to 4.
        let mut shell = Command::new("sh");
        shell
            .args(["-c", r#"in=$1 out=$2; shift 2; exec "$@" 3<"$in" 4>"$out""#, "sh"])
            .args(&pipes)
            .arg(chromium)
            .args(["--headless=new", "--no-sandbox", "--disable-gpu"])
            .args([
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-sync",
            ])
            .arg("--remote-debugging-pipe")
            .env("HOME", profile.path())
            .arg(format!("--user-data-dir={}", profile.path().display()));
        let process = Process::start(&mut shell, &profile.path().join("output")).unwrap();
        let requests = File::options().write(true).open(&pipes[0]).unwrap();
        let reader = BufReader::new(File::open(&pipes[1]).unwrap());
        let (sender, responses) = channel();
        std::thread::spawn(move || {
            for message in reader.split(0).map_while(Result::ok) {
                let message = serde_json::from_slice(&message).unwrap();
                if sender.send(message).is_err() {
                    return;
                }
            }
        });
        let mut browser = Browser {
            process,
            requests,
            responses,
            last_request_id: 0,
            session: None,
            errors: Vec::new(),
            profile,
        };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attach_params = json!({"targetId": page["targetId"], "flatten": true});
        let attached = browser.call("Target.attachToTarget", attach_params);
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call(domain, json!({}));
        }
        let phone =
            json!({"width": PHONE_WIDTH, "height": 800, "deviceScaleFactor": 1, "mobile": true});
        browser.call("Emulation.setDeviceMetricsOverride", phone);
        browser
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.last_request_id += 1;
        let mut request =
            json!({"id": self.last_request_id, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            request["sessionId"] = json!(session);
        }
        self.requests.write_all(format!("{request}\0").as_bytes()).unwrap();
        loop {
            let mut message = self.responses.recv_timeout(RESPONSE_TIMEOUT).unwrap();
            if message["id"] == self.last_request_id {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
            if ERROR_EVENTS.iter().any(|name| message["method"] == *name) {
                self.errors.push(message["params"].take());
            }
        }
    }

    /// Navigates to a URL.
    pub fn open(&mut self, address: &str) {
        self.call("Page.navigate", json!({"url": address}));
    }

    /// Follows a link to `#/PAGE` within the open page, and returns once the page has reacted.
    pub fn go(&mut self, page: &str) {
        self.evaluate(&format!(
            "new Promise((done) => {{
                const before = location.hash;
                addEventListener('hashchange', () => done());
                location.hash = '#/' + {page:?};
                if (location.hash === before) done();
            }})"
        ));
    }

    /// Loads the page again, and returns once the old one is gone.
    pub fn reload(&mut self) {
        let address = self.evaluate("location.href");
        self.open("about:blank");
        self.open(address.as_str().unwrap());
    }

    /// Evaluates a JavaScript expression in the page, and waits for it if it is a promise.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let params = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        self.call("Runtime.evaluate", params)["result"]["value"].take()
    }

    /// The visible text of the page.
    pub fn text(&mut self) -> String {
        self.evaluate("document.body?.innerText").as_str().unwrap_or_default().to_owned()
    }

    /// The text of each element that matches a CSS selector.
    pub fn texts(&mut self, selector: &str) -> Vec<String> {
        self.properties(selector, "textContent")
    }

    /// A property, whose value is a string, of each element that matches a CSS selector.
    pub fn properties(&mut self, selector: &str, name: &str) -> Vec<String> {
        let all = format!("[...document.querySelectorAll({selector:?})].map((it) => it.{name})");
        serde_json::from_value(self.evaluate(&all)).unwrap_or_default()
    }

    /// Waits until a condition holds.
    pub fn wait_until(&mut self, what: &str, mut condition: impl FnMut(&mut Browser) -> bool) {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while !condition(self) {
            if Instant::now() > deadline {
                let text = self.text();
                panic!("no {what} in: {text:.4000}\n{:?}", self.errors);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the page contains the given text.
    pub fn wait_for_text(&mut self, expected: &str) {
        self.wait_until(&format!("`{expected}`"), |browser| browser.text().contains(expected));
    }

    /// Focuses the first enabled button or link with this text. An open dialog takes precedence.
    fn focus(&mut self, label: &str) {
        let script = format!(
            "[...(document.querySelector('dialog[open]') ?? document).querySelectorAll('button, a')]\
             .find((one) => one.textContent.includes({label:?}) && one.checkVisibility() && !one.ariaDisabled).focus() ?? true"
        );
        self.wait_until(&format!("button `{label}`"), |browser| browser.evaluate(&script) == true);
    }

    /// Replaces the text of the field that matches a CSS selector, as by typing.
    pub fn fill(&mut self, selector: &str, text: &str) {
        let script = format!(
            "((field) => (field.focus(), field.select(), true))(document.querySelector({selector:?}))"
        );
        self.wait_until(selector, |browser| browser.evaluate(&script) == true);
        self.call("Input.insertText", json!({"text": text}));
    }

    /// Presses the button `Download`, and returns the contents of the file, which must have this name.
    pub fn download(&mut self, name: &str) -> Vec<u8> {
        let dir = tempfile::tempdir_in(self.profile.path()).unwrap();
        let behavior = json!({"behavior": "allow", "downloadPath": dir.path()});
        self.call("Browser.setDownloadBehavior", behavior);
        self.press("Download");
        // Until the download ends, there is a temporary file too.
        let file = dir.path().join(name);
        let is_alone = || std::fs::read_dir(dir.path()).unwrap().count() == 1;
        self.wait_until("download", |_| file.exists() && is_alone());
        std::fs::read(file).unwrap()
    }

    /// Activates the first enabled button or link with this text, by keyboard. An open dialog takes precedence.
    pub fn press(&mut self, label: &str) {
        self.focus(label);
        for kind in ["keyDown", "keyUp"] {
            let enter =
                json!({"type": kind, "key": "Enter", "windowsVirtualKeyCode": 13, "text": "\r"});
            self.call("Input.dispatchKeyEvent", enter);
        }
    }

    /// Switches to a desktop window.
    pub fn widen(&mut self) {
        let desktop =
            json!({"width": 1160, "height": 880, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", desktop);
    }

    /// Clicks with the mouse in the middle of the element with this `aria-label`.
    pub fn click(&mut self, label: &str) {
        self.click_on(&format!("document.querySelector('[aria-label={label:?}]')"), 1);
    }

    /// Like `press`, with a double click of the mouse.
    pub fn double_click(&mut self, label: &str) {
        self.focus(label);
        self.click_on("document.activeElement", 2);
    }

    fn click_on(&mut self, element: &str, clicks: u64) {
        let point = self.evaluate(&format!(
            "(({{x, y, width, height}}) => [x + width / 2, y + height / 2])({element}.getBoundingClientRect())"
        ));
        for count in 1..=clicks {
            for kind in ["mousePressed", "mouseReleased"] {
                let event = json!({"type": kind, "x": point[0], "y": point[1], "button": "left", "clickCount": count});
                self.call("Input.dispatchMouseEvent", event);
            }
        }
    }

    /// Saves a screenshot as `target/tmp/console/NAME.png`.
    pub fn screenshot(&mut self, name: &str) {
        let screenshot = self.call("Page.captureScreenshot", json!({}));
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("console");
        std::fs::create_dir_all(&dir).unwrap();
        let bytes = STANDARD.decode(screenshot["data"].as_str().unwrap()).unwrap();
        std::fs::write(dir.join(format!("{name}.png")), bytes).unwrap();
    }

    /// Returns script errors and failed resource loads.
    pub fn errors(&self) -> &[Value] {
        &self.errors
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Unless it hangs, the browser then exits with all its child processes.
        let _ = self.requests.write_all(b"{\"id\":0,\"method\":\"Browser.close\"}\0");
        self.process.reap(EXIT_TIMEOUT);
    }
}
