//! Headless Chromium, driven by WebDriver (<https://www.w3.org/TR/webdriver2/>).
//!
//! The few commands needed are sent directly. The usual crate, fantoccini, is asynchronous and lacks the
//! Chromium-specific commands for phone emulation.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::environment::{tool, wait_until};
use crate::http::Http;
use crate::process::ManagedProcess;
use crate::sandbox::Sandbox;

/// Maximum time to wait for a page to show the expected state.
const PATIENCE: Duration = crate::environment::HANG;
/// The key under which WebDriver returns the id of an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser with one window. Closed when dropped.
#[derive(Debug)]
pub struct Browser {
    driver: Http,
    session: String,
    // Ends the browser too.
    _process: ManagedProcess,
}

impl Browser {
    /// Starts a browser with a 1200 by 900 window, which downloads into the sandbox's `downloads`. Returns
    /// `None` if Chromium is missing and not required.
    pub fn start(sandbox: &Sandbox) -> Option<Browser> {
        // Each test cluster has a CA of its own.
        Browser::with_option(sandbox, "--ignore-certificate-errors")
    }

    /// Starts a browser that verifies certificates, trusts the CA in the file `authority`, and finds
    /// `files.example.org` on this machine.
    pub fn trusting(sandbox: &Sandbox, authority: &Path) -> Option<Browser> {
        let store = sandbox.make_directory(".pki/nssdb");
        let certutil = format!("'{}' -d 'sql:{}'", tool("certutil")?.display(), store.display());
        crate::shell(&format!(
            "{certutil} -N --empty-password; {certutil} -A -t C,, -n public -i '{}'",
            authority.display()
        ));
        Browser::with_option(sandbox, "--host-resolver-rules=MAP files.example.org 127.0.0.1")
    }

    fn with_option(sandbox: &Sandbox, option: &str) -> Option<Browser> {
        let chromium = tool("chromium")?;
        let chromedriver = tool("chromedriver")?;
        let address = sandbox.address();
        let (_, port) = address.rsplit_once(':').expect("an address has a port");
        let mut command = Command::new(chromedriver);
        command
            .arg(format!("--port={port}"))
            .env("HOME", sandbox.folder())
            .env("TMPDIR", sandbox.folder());
        let process = ManagedProcess::start("chromedriver", command, &sandbox.log_path("chromedriver"));
        let driver = Http::new(&address);
        wait_until("chromedriver answers", PATIENCE, || {
            driver.try_get("/status").ok()
        });
        let profile = sandbox.make_directory("browser");
        let arguments = [
            "--headless",
            // Tests run as root, where Chromium does not start with its sandbox.
            "--no-sandbox",
            "--disable-gpu",
            "--disable-quic",
            option,
            "--no-proxy-server",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--window-size=1200,900",
            &format!("--user-data-dir={}", profile.display()),
        ];
        let preferences = json!({"download.default_directory": sandbox.make_directory("downloads")});
        let options = json!({"binary": chromium, "args": arguments, "prefs": preferences});
        let wanted = json!({"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}});
        let made = send(
            &driver,
            "/session",
            &json!({"capabilities": {"alwaysMatch": wanted}}),
        );
        let session = made["sessionId"].as_str().expect("a session has an id");
        Some(Browser {
            session: format!("/session/{session}"),
            driver,
            _process: process,
        })
    }

    #[track_caller]
    fn command(&self, command: &str, body: &Value) -> Value {
        send(&self.driver, &format!("{}/{command}", self.session), body)
    }

    /// Sends a command of the Chrome DevTools protocol.
    #[track_caller]
    fn chromium(&self, command: &str, parameters: &Value) -> Value {
        let command = json!({"cmd": command, "params": parameters});
        self.command("goog/cdp/execute", &command)
    }

    /// Opens a page.
    #[track_caller]
    pub fn open(&self, url: &str) {
        self.command("url", &json!({"url": url}));
    }

    /// Returns the addresses in the history of the tab.
    pub fn history(&self) -> String {
        let history = self.chromium("Page.getNavigationHistory", &json!({}));
        let entries = history["entries"].as_array().expect("a list").iter();
        entries.map(|entry| entry["url"].to_string()).collect()
    }

    /// Opens the list of visited pages, and returns its addresses once they include `expected`.
    pub fn visited(&self, expected: &str) -> String {
        const LINKS: &str = "const links = root => [...root.querySelectorAll('*')].flatMap(
            element => element.shadowRoot ? links(element.shadowRoot) : element.href ?? []);
            return links(document)";
        self.open("chrome://history");
        wait_until("the visit is listed", PATIENCE, || {
            Some(self.script(LINKS).to_string()).filter(|links| links.contains(expected))
        })
    }

    /// Shows pages as on a phone of 390 by 844 pixels.
    pub fn be_a_phone(&self) {
        let screen = json!({"width": 390, "height": 844, "deviceScaleFactor": 2, "mobile": true});
        self.chromium("Emulation.setDeviceMetricsOverride", &screen);
    }

    /// Emulates a preference for the dark colour scheme.
    pub fn prefer_dark(&self) {
        let dark = json!({"name": "prefers-color-scheme", "value": "dark"});
        self.chromium("Emulation.setEmulatedMedia", &json!({"features": [dark]}));
    }

    /// Limits the upload bandwidth; `None` removes the limit.
    pub fn limit_upload(&self, bytes_per_s: Option<u32>) {
        let upload = bytes_per_s.map_or(-1, i64::from);
        let network =
            json!({"offline": false, "latency": 0, "downloadThroughput": -1, "uploadThroughput": upload});
        self.chromium("Network.enable", &json!({}));
        self.chromium("Network.emulateNetworkConditions", &network);
    }

    /// Runs a script in the page, and returns its result.
    #[track_caller]
    pub fn script(&self, script: &str) -> Value {
        self.command("execute/sync", &json!({"script": script, "args": []}))
    }

    /// Waits until the page shows `text`.
    #[track_caller]
    pub fn wait_text(&self, text: &str) {
        self.wait_texts(text, true);
    }

    /// Waits until the page does not show `text`.
    #[track_caller]
    pub fn wait_no_text(&self, text: &str) {
        self.wait_texts(text, false);
    }

    #[track_caller]
    fn wait_texts(&self, text: &str, is_there: bool) {
        let started = std::time::Instant::now();
        while self.text().contains(text) != is_there {
            let verb = if is_there { "shows" } else { "stops showing" };
            assert!(
                started.elapsed() < PATIENCE,
                "the page never {verb} {text:?}:\n{}",
                self.text()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// The text of the page, as it is shown.
    pub fn text(&self) -> String {
        let text = self.script("return document.body.innerText");
        text.as_str().unwrap_or_default().to_string()
    }

    /// Waits for an element, named by an XPath expression.
    #[track_caller]
    fn element(&self, path: &str) -> String {
        let wanted = json!({"using": "xpath", "value": path});
        let found = wait_until(&format!("the page has {path}"), PATIENCE, || {
            let found = self.command("elements", &wanted);
            found[0][ELEMENT].as_str().map(str::to_string)
        });
        format!("element/{found}")
    }

    /// Waits until an item of a list contains `text`.
    #[track_caller]
    pub fn wait_item(&self, text: &str) {
        self.element(&format!("//li[contains(., \"{text}\")]"));
    }

    /// Clicks the button, link or checkbox with this text or label. Fails if another element covers it.
    #[track_caller]
    pub fn click(&self, name: &str) {
        let is_named = format!("normalize-space()=\"{name}\" or @aria-label=\"{name}\"");
        // Take the last match, because a dialog follows the content that it covers.
        let path = format!("(//*[self::button or self::a or self::input][{is_named}])[last()]");
        self.command(&format!("{}/click", self.element(&path)), &json!({}));
    }

    /// Replaces the text of the field with this label or name. For a file input, `text` has one path per
    /// line.
    #[track_caller]
    pub fn fill(&self, field: &str, text: &str) {
        let path = format!(
            "(//input[@aria-label=\"{field}\" or @name=\"{field}\" or @type=\"{field}\" or ../span=\"{field}\"])[last()]"
        );
        let element = self.element(&path);
        if !["file", "folder"].contains(&field) {
            self.command(&format!("{element}/clear"), &json!({}));
        }
        self.command(&format!("{element}/value"), &json!({"text": text}));
    }

    /// Waits until the page needs no horizontal scrolling.
    #[track_caller]
    pub fn wait_fits(&self) {
        let width = "const page = document.documentElement; return page.scrollWidth - page.clientWidth";
        wait_until("all fits in the window", PATIENCE, || {
            (self.script(width) == json!(0)).then_some(())
        });
    }

    /// Panics if a script failed or the content security policy was violated.
    #[track_caller]
    pub fn assert_no_errors(&self) {
        let entries = self.command("se/log", &json!({"type": "browser"}));
        let entries = entries.as_array().expect("a list").iter();
        let errors: Vec<&Value> = entries
            // Failed requests are expected; the page reports them itself.
            .filter(|entry| entry["level"] == "SEVERE" && entry["source"] != "network")
            .collect();
        assert!(errors.is_empty(), "{errors:#?}");
    }

    /// Keeps a picture of the whole page as `NAME.png` in the directory that `QUORUMFS_TEST_SCREENSHOTS`
    /// names, if it is set.
    pub fn picture(&self, name: &str) {
        let Some(folder) = std::env::var_os("QUORUMFS_TEST_SCREENSHOTS") else {
            return;
        };
        let size = "const page = document.documentElement; return [page.clientWidth, page.scrollHeight]";
        let size = self.script(size);
        let clip = json!({"x": 0, "y": 0, "width": size[0], "height": size[1], "scale": 1});
        let wanted = json!({"captureBeyondViewport": true, "clip": clip});
        let picture = self.chromium("Page.captureScreenshot", &wanted);
        let picture = picture["data"].as_str().expect("a picture in base64");
        let file = Path::new(&folder).join(format!("{name}.png"));
        let picture = BASE64_STANDARD.decode(picture).expect("base64");
        std::fs::write(file, picture).expect("write a picture");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Closes the window, and with it the browser.
        if !std::thread::panicking() {
            self.driver.delete(&self.session);
        }
    }
}

#[track_caller]
fn send(driver: &Http, path: &str, body: &Value) -> Value {
    let reply = driver.post_with(path, &[("content-type", "application/json")], body.to_string());
    let mut answer: Value = reply.json();
    assert_eq!(reply.status, 200, "{path} {body}: {answer:#}");
    answer["value"].take()
}
