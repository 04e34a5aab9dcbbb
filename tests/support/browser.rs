//! Helpers for tests of the dashboard. They start `skiffctl dashboard`, and control a headless
//! Chromium with the DevTools protocol over a pipe.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, Uid};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{eventually, scaled, skiffctl};

const LIMIT: Duration = Duration::from_secs(60);

/// Chromium's command-line flags. They keep Chromium from contacting any host except the loopback
/// address.
const CHROMIUM_FLAGS: [&str; 10] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
];

/// A process that runs in the background. The process and its children are killed when this value
/// is dropped.
pub struct Background {
    process: Child,
    records_rx: Receiver<String>,
}

impl Background {
    /// Starts a process. Its standard output is split into records at each `separator` byte.
    pub fn start(mut command: Command, separator: u8) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut process = command.spawn().expect("the program starts");
        let output = BufReader::new(process.stdout.take().expect("it is piped"));
        let (records_tx, records_rx) = mpsc::channel();
        std::thread::spawn(move || {
            let mut records = output.split(separator).map_while(Result::ok);
            records.try_for_each(|record| {
                records_tx.send(String::from_utf8_lossy(&record).into_owned())
            })
        });
        Self { process, records_rx }
    }

    /// Waits for the next record of the process's output, and returns it.
    #[track_caller]
    pub fn read(&self) -> String {
        self.records_rx
            .recv_timeout(scaled(LIMIT))
            .expect("the program is installed and prints more")
    }

    /// Sends SIGTERM to the process, and waits until the process has exited.
    pub fn stop(mut self) {
        kill(Pid::from_raw(self.pid().cast_signed()), Signal::SIGTERM)
            .expect("it can be signalled");
        eventually("its end", LIMIT, || {
            self.process.try_wait().expect("it is a child").ok_or_else(|| "it runs".to_owned())
        });
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // Errors are ignored, because the process may have exited already.
        let _ = killpg(Pid::from_raw(self.pid().cast_signed()), Signal::SIGKILL);
        let _ = self.process.wait();
    }
}

/// Starts `skiffctl dashboard`, and returns the process and the dashboard's URL.
pub fn dashboard(kubeconfig: &Path, flags: &[&str]) -> (Background, String) {
    let relay =
        Background::start(skiffctl(kubeconfig, &[&["dashboard", "--url"], flags].concat()), b'\n');
    let url = relay.read();
    (relay, url)
}

/// A headless Chromium browser with one tab.
pub struct Browser {
    chromium: Background,
    session: Option<Value>,
    _profile: TempDir,
}

impl Browser {
    /// Starts `chromium` from `PATH` and loads a page.
    pub fn open(url: &str) -> Self {
        let profile = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new("sh");
        // Chromium expects the DevTools pipe at file descriptors 3 and 4.
        command.args(["-c", "exec chromium \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1", "sh"]);
        command.args(CHROMIUM_FLAGS).args(Uid::effective().is_root().then_some("--no-sandbox"));
        command.arg(format!("--user-data-dir={}", profile.path().display())).arg("about:blank");
        command.env("TMPDIR", profile.path());
        let mut browser =
            Self { chromium: Background::start(command, 0), session: None, _profile: profile };
        let tab = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attached = browser
            .call("Target.attachToTarget", json!({"targetId": tab["targetId"], "flatten": true}));
        browser.session = Some(attached["sessionId"].clone());
        for domain in ["Runtime", "Log", "Page"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        browser.resize(1400, 900);
        browser.call("Page.navigate", json!({"url": url}));
        browser
    }

    /// Calls a method of the DevTools protocol, and returns its result. Panics if the page has
    /// thrown an exception or violated its Content Security Policy since the last call.
    #[track_caller]
    pub fn call(&mut self, method: &str, params: Value) -> Value {
        let mut request = json!({"id": 1, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        let pipe = self.chromium.process.stdin.as_mut().expect("it is piped");
        pipe.write_all(format!("{request}\0").as_bytes()).expect("Chromium runs");
        loop {
            let mut message: Value = serde_json::from_str(&self.chromium.read()).expect("JSON");
            assert!(message["method"] != "Runtime.exceptionThrown", "{message:#}");
            assert!(message["params"]["entry"]["source"] != "security", "{message:#}");
            if message["id"] == 1 {
                return message["result"].take();
            }
        }
    }

    /// Evaluates a JavaScript expression in the page and returns its value, or null if the
    /// evaluation fails.
    #[track_caller]
    pub fn eval(&mut self, expression: &str) -> Value {
        let params = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        self.call("Runtime.evaluate", params)["result"]["value"].clone()
    }

    /// Waits until a JavaScript expression is true.
    #[track_caller]
    pub fn until(&mut self, expression: &str) {
        eventually(expression, LIMIT, || match self.eval(expression) {
            Value::Bool(true) => Ok(()),
            _ => Err(self.eval("document.body.innerText").to_string()),
        });
    }

    /// Waits until an element that matches the CSS selector contains `text`.
    #[track_caller]
    pub fn see(&mut self, selector: &str, text: &str) {
        self.until(&format!(
            "[...document.querySelectorAll({selector:?})].some(one => (one.textContent || \
             one.value || '').includes({text:?}))"
        ));
    }

    /// Waits for an element and clicks it.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        self.until(&format!("document.querySelector({selector:?}).click(), true"));
    }

    /// Waits for an input field, and replaces its content with `text`.
    #[track_caller]
    pub fn fill(&mut self, selector: &str, text: &str) {
        self.until(&format!(
            "{{ const field = document.querySelector({selector:?}); field.focus(); \
             field.select(); true }}"
        ));
        self.call("Input.insertText", json!({"text": text}));
    }

    /// Presses a key, such as `Enter`.
    pub fn press(&mut self, key: &str) {
        let text = if key == "Enter" { "\r" } else { "" };
        self.call("Input.dispatchKeyEvent", json!({"type": "keyDown", "key": key, "text": text}));
        self.call("Input.dispatchKeyEvent", json!({"type": "keyUp", "key": key}));
    }

    /// Sets the size of the window.
    pub fn resize(&mut self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
    }
}
