//! Clients of the web console: a real browser, and `curl` for the API.

use crate::cluster::Site;
use crate::engine::poll_until_some;
use crate::hosts::Host;
use serde_json::{Value, json};
use std::process::{Child, Stdio};
use std::time::Duration;

/// The time within which the page must react.
const WORK_TIMEOUT: Duration = Duration::from_secs(40);
/// The time limit for the start of the browser, and for a change of the configuration.
const SLOW_TIMEOUT: Duration = Duration::from_secs(150);

/// Runs `curl` with the common options and `arguments`. Returns the HTTP status and the JSON body.
pub fn run_curl(host: &Host, arguments: &[&str]) -> (u16, Value) {
    let output = host
        .command("curl")
        .args(["-sk", "-m", "20", "-w", "\n%{http_code}"])
        .args(arguments)
        .output()
        .expect("run curl");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let (body, status) = text
        .rsplit_once('\n')
        .expect("the output ends with the status");
    (
        status.parse().expect("the status is a number"),
        serde_json::from_str(body).unwrap_or(Value::Null),
    )
}

/// Creates a login link as root. Returns the console's base URL and the one-time token.
pub fn create_login_link(site: &Site, node_index: usize) -> (String, String) {
    let response: Value =
        serde_json::from_str(&site.nodes[node_index].run_cli(["--json", "console"])).expect("JSON");
    let url = response["url"]
        .as_str()
        .expect("the output contains a link");
    let (base, token_from_link) = url.split_once("/#").expect("the link contains a token");
    (base.to_owned(), token_from_link.to_owned())
}

pub const TAB: char = '\u{e004}';
pub const ENTER: char = '\u{e007}';

/// Debian's Chromium, controlled through WebDriver.
pub struct Browser<'a> {
    host: &'a Host,
    driver: Child,
    session: String,
}

impl Browser<'_> {
    pub fn open<'a>(host: &'a Host, url: &str) -> Browser<'a> {
        // A link or a link-local address that comes up late makes Chromium drop its requests with
        // ERR_NETWORK_CHANGED.
        host.try_run([
            "sh",
            "-c",
            "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6",
        ]);
        poll_until_some(WORK_TIMEOUT, || {
            (!host
                .run(["ip", "link", "show", "up"])
                .contains("NO-CARRIER"))
            .then_some(())
        })
        .expect("the host's links are up");
        let mut command = host.command("chromedriver");
        let driver = command
            .args(["--port=9515", "--log-level=OFF"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("start the process");
        let mut browser = Browser {
            host,
            driver,
            session: String::new(),
        };
        let up = || (run_curl(host, &["http://127.0.0.1:9515/status"]).0 == 200).then_some(());
        poll_until_some(WORK_TIMEOUT, up).expect("chromedriver responds");
        // Tests run as root, where Chromium starts only with `--no-sandbox`.
        let args = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-quic",
            "--disable-background-networking",
            "--no-first-run",
        ];
        let capabilities = json!({ "alwaysMatch": { "goog:chromeOptions": { "args": args } } });
        browser.session =
            browser.call_webdriver("", &json!({ "capabilities": capabilities }))["sessionId"]
                .as_str()
                .expect("the response contains a session ID")
                .to_owned();
        browser.call_webdriver("/url", &json!({ "url": url }));
        browser.accept_certificate();
        browser
    }

    /// Opens a browser on the hub, logged in with a login link that root created on the given node.
    pub fn open_as_root(site: &Site, node_index: usize) -> Browser<'_> {
        let (base, token_from_link) = create_login_link(site, node_index);
        Browser::open(&site.hub, &format!("{base}/#{token_from_link}"))
    }

    /// Sends key presses to the focused element.
    pub fn send_keys(&self, text: &str) {
        let strokes: Vec<Value> = text
            .chars()
            .flat_map(|key| {
                ["keyDown", "keyUp"].map(|key_action| json!({ "type": key_action, "value": key }))
            })
            .collect();
        self.call_webdriver(
            "/actions",
            &json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": strokes }] }),
        );
    }

    /// Returns the name or text of the focused element.
    pub fn focused_element_label(&self) -> Value {
        self.execute_script(
            "return document.activeElement.name || document.activeElement.innerText",
        )
    }

    pub fn tab_to_and_press_enter(&self, text: &str, then: &str) {
        let found = poll_until_some(WORK_TIMEOUT, || {
            self.send_keys(&TAB.to_string());
            (self.focused_element_label() == text).then_some(())
        });
        assert!(
            found.is_some(),
            "`{text}` is not reachable by keyboard: {}",
            self.page_text()
        );
        self.send_keys(&format!("{then}{ENTER}"));
    }

    pub fn log_in_as_other_user(&self, name: &str) {
        self.tab_to_and_press_enter("Log out", "");
        self.tab_to_and_press_enter("name", &format!("{name}{TAB}long enough"));
        self.expect_text(&format!("{name} @"));
    }

    /// Accepts the certificate warning as a user would. The exception covers only this certificate,
    /// and the page must work with that.
    pub fn accept_certificate(&self) {
        self.click("//*[@id='details-button']");
        self.click("//*[@id='proceed-link']");
    }

    fn try_call_webdriver(&self, path: &str, body: &Value) -> (u16, Value) {
        let session = if self.session.is_empty() {
            String::new()
        } else {
            format!("/{}", self.session)
        };
        // The first request starts Chromium, possibly from a cold disk.
        let timeout = if session.is_empty() {
            SLOW_TIMEOUT
        } else {
            WORK_TIMEOUT
        }
        .as_secs()
        .to_string();
        let (status, body_json) = run_curl(
            self.host,
            &[
                "-m",
                &timeout,
                "-d",
                &body.to_string(),
                &format!("http://127.0.0.1:9515/session{session}{path}"),
            ],
        );
        (status, body_json["value"].clone())
    }

    pub fn call_webdriver(&self, path: &str, body: &Value) -> Value {
        let (status, body_json) = self.try_call_webdriver(path, body);
        assert_eq!(status, 200, "{path}: {body_json}");
        body_json
    }

    /// Clicks the element as soon as it exists.
    ///
    /// WebDriver presses where the element was a moment ago, and reports success even if a banner
    /// has moved it since. Such a click is suppressed and repeated. A click that the page loses
    /// after a correct press is not repeated, because that is a defect of the page.
    pub fn click(&self, xpath: &str) {
        const WATCH_PRESS: &str = "
            const [xpath] = arguments;
            const press = window.press = { watch: new AbortController(), hasMissed: false };
            const options = { capture: true, signal: press.watch.signal };
            addEventListener('pointerdown', ({ target }) => {
                const element = document.evaluate(
                    xpath, document, null, XPathResult.FIRST_ORDERED_NODE_TYPE).singleNodeValue;
                press.hasMissed = !(element?.closest('select') ?? element)?.contains(target);
            }, options);
            addEventListener('click', (event) => {
                if (!press.hasMissed) return;
                event.preventDefault();
                event.stopImmediatePropagation();
            }, options);";
        // The variable is missing if the click has loaded another document.
        const END_WATCH: &str = "window.press?.watch.abort(); return window.press?.hasMissed";
        let try_click = || {
            let watch = json!({ "script": WATCH_PRESS, "args": [xpath] });
            self.call_webdriver("/execute/sync", &watch);
            self.act_on_element(xpath, "click", &json!({}));
            let has_missed = self.execute_script(END_WATCH) == true;
            if has_missed {
                eprintln!("{xpath} moved before it was pressed");
            }
            (!has_missed).then_some(())
        };
        assert!(
            poll_until_some(WORK_TIMEOUT, try_click).is_some(),
            "every click missed {xpath}: {}",
            self.page_text()
        );
    }

    /// Types into the last field whose label begins with `label`.
    pub fn fill_field(&self, label: &str, text: &str) {
        let field = format!("(//label[starts-with(., '{label}')]/input)[last()]");
        self.act_on_element(&field, "clear", &json!({}));
        self.act_on_element(&field, "value", &json!({ "text": text }));
    }

    pub fn execute_script(&self, script: &str) -> Value {
        self.call_webdriver("/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Calls the API from the page, as the logged-in user.
    pub fn fetch_api(&self, path: &str) -> Value {
        let headers = "{ authorization: `Bearer ${sessionStorage.token}` }";
        self.execute_script(&format!(
            "return fetch('/api/v1/{path}', {{ headers: {headers} }}).then((answer) => \
             answer.json())"
        ))
    }

    /// Opens `url` in another tab, runs `work`, and returns to the original tab.
    pub fn run_in_new_tab(&self, url: &str, work: impl FnOnce()) {
        let before = run_curl(
            self.host,
            &[&format!(
                "http://127.0.0.1:9515/session/{}/window",
                self.session
            )],
        )
        .1;
        self.call_webdriver("/window", &self.call_webdriver("/window/new", &json!({})));
        self.call_webdriver("/url", &json!({ "url": url }));
        self.accept_certificate();
        work();
        self.call_webdriver("/window", &json!({ "handle": before["value"] }));
    }

    /// Returns the accessibility tree that Chromium exposes to a screen reader.
    fn read_accessibility_tree(&self) -> Vec<Value> {
        let tree = self.call_webdriver(
            "/goog/cdp/execute",
            &json!({ "cmd": "Accessibility.getFullAXTree", "params": {} }),
        );
        tree["nodes"]
            .as_array()
            .expect("nodes")
            .iter()
            .filter(|node| node["ignored"] == false)
            .cloned()
            .collect()
    }

    /// Waits until `expected` appears in a live region, where a screen reader would announce it.
    pub fn expect_screen_reader_announcement(&self, expected: &str) {
        fn subtree_contains(nodes: &[Value], node: &Value, expected: &str) -> bool {
            node["name"]["value"]
                .as_str()
                .is_some_and(|name| name.contains(expected))
                || nodes.iter().any(|child| {
                    child["parentId"] == node["nodeId"] && subtree_contains(nodes, child, expected)
                })
        }
        let announced = poll_until_some(WORK_TIMEOUT, || {
            let nodes = self.read_accessibility_tree();
            nodes
                .iter()
                .any(|node| {
                    node["role"]["value"] == "status" && subtree_contains(&nodes, node, expected)
                })
                .then_some(())
        });
        assert!(
            announced.is_some(),
            "`{expected}` is not announced: {}",
            self.page_text()
        );
    }

    pub fn send_mouse_actions(&self, actions: &Value) {
        self.call_webdriver(
            "/actions",
            &json!({ "actions": [{ "type": "pointer", "id": "mouse", "actions": actions }] }),
        );
    }

    /// Asserts that every interactive element has an accessible name and that the page fits a
    /// phone's width. With `UNDERSTUDY_PICTURES=DIR`, also saves screenshots at two widths.
    pub fn assert_accessible_and_fits_phone(&self, name: &str) {
        for node in self.read_accessibility_tree() {
            let is_interactive = [
                "button", "link", "textbox", "combobox", "checkbox", "dialog", "heading",
            ]
            .iter()
            .any(|role| node["role"]["value"] == *role);
            assert!(
                !is_interactive
                    || node["name"]["value"]
                        .as_str()
                        .is_some_and(|name| !name.is_empty()),
                "{name}: {node}"
            );
        }
        let chromium = |cmd: &str, params: Value| {
            self.call_webdriver(
                "/goog/cdp/execute",
                &json!({ "cmd": cmd, "params": params }),
            )
        };
        let pictures = std::env::var("UNDERSTUDY_PICTURES").ok();
        for width in [1280, 360]
            .into_iter()
            .filter(|width| *width == 360 || pictures.is_some())
        {
            chromium(
                "Emulation.setDeviceMetricsOverride",
                json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false }),
            );
            if pictures.is_some() {
                let height = self.execute_script("return document.documentElement.scrollHeight");
                chromium(
                    "Emulation.setDeviceMetricsOverride",
                    json!({
                        "width": width,
                        "height": height,
                        "deviceScaleFactor": 1,
                        "mobile": false,
                    }),
                );
            }
            assert_eq!(
                self.execute_script(
                    "const all = document.documentElement; return all.scrollWidth - \
                     all.clientWidth"
                ),
                0,
                "{name} at {width}"
            );
            self.save_picture(&format!("{name}-{width}"));
        }
    }

    /// Asserts that the page down to the element `last_id` fits on a screen of 1440 by 900 pixels.
    pub fn assert_fits_screen(&self, name: &str, last_id: &str) {
        let params =
            json!({ "width": 1440, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        self.call_webdriver(
            "/goog/cdp/execute",
            &json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": params }),
        );
        self.save_picture(&format!("{name}-1440"));
        let bottom = self.execute_script(&format!(
            "return document.getElementById('{last_id}').getBoundingClientRect().bottom"
        ));
        assert!(
            bottom.as_f64().is_some_and(|bottom| bottom <= 900.0),
            "{name}: {bottom}"
        );
    }

    /// Saves a screenshot if `UNDERSTUDY_PICTURES` names a directory.
    fn save_picture(&self, name: &str) {
        let Ok(dir) = std::env::var("UNDERSTUDY_PICTURES") else {
            return;
        };
        let response = self.call_webdriver(
            "/goog/cdp/execute",
            &json!({ "cmd": "Page.captureScreenshot", "params": {} }),
        );
        let encoded = self.host.dir.join("picture");
        std::fs::write(&encoded, response["data"].as_str().expect("a screenshot"))
            .expect("written");
        let picture = self
            .host
            .try_run(["base64", "-d", &encoded.to_string_lossy()])
            .stdout;
        std::fs::write(format!("{dir}/{name}.png"), picture).expect("written");
    }

    pub fn act_on_element(&self, xpath: &str, action: &str, parameters: &Value) {
        let pressed = || {
            let (status, found) =
                self.try_call_webdriver("/element", &json!({ "using": "xpath", "value": xpath }));
            let element = found
                .as_object()
                .filter(|_| status == 200)?
                .values()
                .next()?
                .as_str()?;
            (self
                .try_call_webdriver(&format!("/element/{element}/{action}"), parameters)
                .0
                == 200)
                .then_some(())
        };
        assert!(
            poll_until_some(WORK_TIMEOUT, pressed).is_some(),
            "cannot interact with {xpath}: {}",
            self.page_text()
        );
    }

    pub fn page_text(&self) -> String {
        self.execute_script("return document.body.innerText")
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    /// Waits until an element exists.
    pub fn expect_element(&self, xpath: &str) {
        self.wait_for_presence(xpath, true, WORK_TIMEOUT);
    }

    /// Waits until no such element exists.
    pub fn expect_no_element(&self, xpath: &str) {
        self.wait_for_presence(xpath, false, WORK_TIMEOUT);
    }

    /// Waits until a configuration change has succeeded. It restarts each daemon in turn.
    pub fn expect_applied_change(&self) {
        let done = "//*[@id='config-task']//span[.='Done']";
        self.wait_for_presence(done, true, SLOW_TIMEOUT);
    }

    /// Waits until a configuration change has failed.
    pub fn expect_failed_change(&self) {
        let failed = "//*[@id='config-task']//span[.='Failed']";
        self.wait_for_presence(failed, true, SLOW_TIMEOUT);
    }

    fn wait_for_presence(&self, xpath: &str, is_expected: bool, timeout: Duration) {
        let query = json!({ "using": "xpath", "value": xpath });
        let is_present = || self.call_webdriver("/elements", &query) != json!([]);
        let reached = poll_until_some(timeout, || (is_present() == is_expected).then_some(()));
        assert!(
            reached.is_some(),
            "presence of {xpath} is not {is_expected}: {}",
            self.page_text()
        );
    }

    /// Confirms the dialog with the button `label`, and waits until it has closed.
    pub fn confirm(&self, label: &str) {
        self.click(&format!("//dialog//button[@id='confirm'][.='{label}']"));
        self.expect_no_element("//dialog[@open]");
    }

    pub fn expect_text(&self, text: &str) {
        assert!(
            poll_until_some(WORK_TIMEOUT, || self
                .page_text()
                .contains(text)
                .then_some(()))
            .is_some(),
            "the page does not show `{text}`: {}",
            self.page_text()
        );
    }
}

impl Drop for Browser<'_> {
    fn drop(&mut self) {
        self.host
            .command("curl")
            .args([
                "-s",
                "-X",
                "DELETE",
                &format!("http://127.0.0.1:9515/session/{}", self.session),
            ])
            .output()
            .ok();
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
