//! The console, as people and scripts use it: over TLS, with a login, in a real browser.

use crate::{LIMIT, WORK};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Instant;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::engine::wait_for;
use tests::hosts::Host;
use tests::lab::{scenario, understudy};

/// Words for `curl`, after those that every call has; the status and the answer.
fn curl(host: &Host, words: &[&str]) -> (u16, Value) {
    let output = host
        .command("curl")
        .args(["-sk", "-m", "20", "-w", "\n%{http_code}"])
        .args(words)
        .output()
        .expect("curl runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let (body, status) = text.rsplit_once('\n').expect("a status");
    (
        status.parse().expect("a number"),
        serde_json::from_str(body).unwrap_or(Value::Null),
    )
}

/// A link as root gets it: where the console is, and the word that lets one in.
fn link(site: &Site, which: usize) -> (String, String) {
    let told: Value =
        serde_json::from_str(&site.nodes[which].operate(["--json", "console"])).expect("JSON");
    let url = told["url"].as_str().expect("a link");
    let (base, word) = url.split_once("/#").expect("a word");
    (base.to_owned(), word.to_owned())
}

/// The answer of that node's API to an admin; a POST if there are `words`.
pub fn as_admin(site: &Site, which: usize, path: &str, words: &[&str]) -> Value {
    let (base, word) = link(site, which);
    let (_, root) = curl(
        &site.hub,
        &[
            "-d",
            &json!({ "link": word }).to_string(),
            &format!("{base}/api/v1/login"),
        ],
    );
    let bearer = format!(
        "Authorization: Bearer {}",
        root["token"].as_str().expect("a token")
    );
    curl(
        &site.hub,
        &[&["-H", &bearer, &format!("{base}/api/v1/{path}")], words].concat(),
    )
    .1
}

pub fn make_user(site: &Site, which: usize) {
    as_admin(
        site,
        which,
        "users",
        &["-d", r#"{"name":"vera","password":"long enough"}"#],
    );
}

/// That of [`make_user`].
pub fn wait_user(site: &Site, which: usize) {
    wait_for(WORK, || {
        (as_admin(site, which, "users", &[])["users"][0]["name"] == "vera").then_some(())
    })
    .expect("the node gets the users");
}

#[test]
fn roles_do_what_they_may_and_strangers_learn_nothing() {
    scenario("c-console-roles", LIMIT, |lab| {
        let site = Site::in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let host = &site.nodes[0].host;
        let (base, word) = link(&site, 0);
        let at = |path: &str| format!("{base}/api/v1{path}");
        for path in [
            "/status",
            "/me",
            "/certificate",
            "/events",
            "/users",
            "/support",
            "/templates",
            &format!("/modules/{MODULE}/sides"),
        ] {
            let (status, told) = curl(host, &[&at(path)]);
            assert_eq!(
                (status, told["why"].as_str()),
                (401, Some("nobody is logged in")),
                "{path}"
            );
        }
        assert_eq!(curl(host, &[&at("/openapi.json")]).1["openapi"], "3.1.0");
        let log_in = |at: &str, words: Value| {
            curl(
                host,
                &["-d", &words.to_string(), &format!("{at}/api/v1/login")],
            )
        };
        let (status, root) = log_in(&base, json!({ "link": word }));
        assert_eq!((status, &root["role"]), (200, &json!("admin")), "{root}");
        assert_eq!(
            log_in(&base, json!({ "link": word })).0,
            401,
            "a link is good once"
        );
        let bearer =
            |token: &Value| format!("Authorization: Bearer {}", token.as_str().expect("a token"));
        let admin = bearer(&root["token"]);
        for (name, role) in [("vera", "viewer"), ("otto", "operator")] {
            let (status, told) = curl(
                host,
                &[
                    "-H",
                    &admin,
                    "-d",
                    &json!({ "name": name, "role": role, "password": "long enough" }).to_string(),
                    &at("/users"),
                ],
            );
            assert_eq!((status, &told["unreachable"]), (200, &json!([])), "{told}");
        }
        // Users are known on both nodes, and one node's session on the other one.
        let (other, _) = link(&site, 1);
        let (status, vera) = log_in(&other, json!({ "name": "vera", "password": "long enough" }));
        assert_eq!(status, 200, "{vera}");
        let vera = bearer(&vera["token"]);
        let swap = at(&format!("/modules/{MODULE}/swap"));
        assert_eq!(curl(host, &["-H", &vera, &at("/status")]).0, 200);
        assert_eq!(curl(host, &["-H", &vera, "-d", "{}", &swap]).0, 403);
        let otto = log_in(&base, json!({ "name": "otto", "password": "long enough" })).1;
        let otto = bearer(&otto["token"]);
        assert_eq!(
            curl(
                host,
                &[
                    "-H",
                    &otto,
                    "-d",
                    r#"{"accept":"outdated"}"#,
                    &at(&format!("/modules/{MODULE}/promote"))
                ]
            )
            .0,
            403
        );
        // What is only tried is not done, and who may not see files of the configuration does not.
        assert_eq!(
            curl(
                host,
                &[
                    "-H",
                    &otto,
                    "-d",
                    r#"{"on":false,"dry_run":true}"#,
                    &at(&format!("/modules/{MODULE}/checks"))
                ]
            )
            .0,
            200
        );
        assert_eq!(site.nodes[0].shown()["checks_on"], true);
        assert_eq!(curl(host, &["-H", &otto, &at("/differences")]).0, 403);
        assert_eq!(
            curl(
                host,
                &["-H", &vera, &at(&format!("/modules/{MODULE}/kept"))]
            )
            .1["kept"],
            json!([])
        );
        // A module runs commands as root.
        let create = |who: &str, name: &str, directory: &str| {
            let new = json!({ "name": name, "template": "postgresql", "values": { "data_directory": directory } });
            curl(host, &["-H", who, "-d", &new.to_string(), &at("/modules")]).0
        };
        assert_eq!(
            ["Authorization: none", &vera, &otto].map(|who| create(who, "new", "/srv")),
            [401, 403, 403]
        );
        assert_eq!(curl(host, &["-H", &otto, &at("/templates")]).0, 403);
        let taken = site.nodes[0].data[0].to_str().expect("a text");
        for (name, directory) in [
            ("../new", "/srv"),
            ("new", "/srv\"\nboot = 1"),
            ("new", "/nowhere"),
            ("new", taken),
        ] {
            assert_eq!(create(&admin, name, directory), 400, "{name} {directory}");
        }
        assert!(!host.dir.join("config/modules/new").exists());
        let (status, told) = curl(host, &["-H", &otto, "-d", r#"{"dry_run":true}"#, &swap]);
        assert!(
            status == 200 && told["nodes"][0]["follows"].is_string(),
            "{told}"
        );
        // What was not known was passed over, and the order carried out.
        assert_eq!(
            curl(host, &["-H", &otto, "-d", r#"{"dryrun":true}"#, &swap]).0,
            400
        );
        assert_eq!(curl(host, &["-H", &otto, "-d", "{}", &swap]).0, 200);
        site.wait_roles(1);
        let (_, told) = curl(host, &["-H", &otto, &at("/events?count=300")]);
        let ordered = |event: &Value| {
            event["reason_code"] == "ordered"
                && event["reason"]
                    .as_str()
                    .is_some_and(|why| why.starts_with("otto ordered swap"))
        };
        assert!(
            told["events"]
                .as_array()
                .expect("events")
                .iter()
                .any(ordered),
            "{told}"
        );
    });
}

#[test]
fn a_dry_run_tells_what_both_nodes_will_do() {
    scenario("c-console-chain", LIMIT, |lab| {
        let mut site = Site::prepare(
            lab,
            Setup {
                failback: true,
                times: "settle = \"10m\"",
                ..Setup::default()
            },
        );
        site.nodes.iter_mut().for_each(Node::start_daemon);
        let [a, b] = &site.nodes;
        let order = |words: &str| a.operate(words.split(' ').chain([MODULE]));
        let tells = |words: &str, steps: &[&str]| {
            let mut told = String::new();
            // The nodes hear of each other a moment later.
            let found = wait_for(WORK, || {
                told = a
                    .try_operate(words.split(' ').chain([MODULE, "--dry-run"]))
                    .1;
                steps.iter().all(|step| told.contains(step)).then_some(())
            });
            assert!(found.is_some(), "{words}: {told}");
        };
        tells(
            "promote --accept first",
            &["1. a takes", "2. b gets the data of a"],
        );
        order("promote --accept first");
        site.wait_roles(0);
        tells(
            "swap",
            &[
                "1. a stops the application",
                "2. a gives up",
                "3. b takes",
                "4. a follows b",
                "5. Later the application moves to a",
            ],
        );
        order("swap");
        site.wait_roles(1);
        tells(
            "stop --node b",
            &[
                "3. a takes",
                "4. a serves without a second copy",
                "on b, the service was away for",
            ],
        );
        tells(
            "stop --node a",
            &["1. a stops following", "2. b serves without a second copy"],
        );
        tells(
            "stop",
            &["1. b stops the application", "3. a is stopped as well"],
        );
        order("stop --node a");
        tells(
            "start",
            &[
                "1. b goes on serving",
                "2. a follows b",
                "3. Later the application moves to a",
            ],
        );
        b.wait_state("ALONE", WORK);
        order("stop");
        tells(
            "start",
            &[
                "2. b takes",
                "3. a follows b",
                "4. Later the application moves to a",
            ],
        );
        a.order_here("start");
        tells(
            "promote --node a --accept outdated",
            &["1. a takes", "2. a serves without a second copy until b"],
        );
        order("start");
        site.wait_roles(1);
        order("failover off");
        site.plug(1, false);
        tells(
            "promote --node a",
            &[
                "1. a asks whether it may lead",
                "2. a takes",
                "3. a serves without a second copy until b",
            ],
        );
    });
}

const TAB: char = '\u{e004}';
pub const ENTER: char = '\u{e007}';

/// Debian's Chromium, by its driver.
pub struct Browser<'a> {
    host: &'a Host,
    driver: Child,
    session: String,
}

impl Browser<'_> {
    fn open<'a>(host: &'a Host, url: &str) -> Browser<'a> {
        // A link or a link-local address that came up late made Chromium drop its requests: ERR_NETWORK_CHANGED.
        host.try_run([
            "sh",
            "-c",
            "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6",
        ]);
        wait_for(WORK, || {
            (!host
                .run(["ip", "link", "show", "up"])
                .contains("NO-CARRIER"))
            .then_some(())
        })
        .expect("its links are up");
        let mut command = host.command("chromedriver");
        let driver = command
            .args(["--port=9515", "--log-level=OFF"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("it starts");
        let mut browser = Browser {
            host,
            driver,
            session: String::new(),
        };
        let up = || (curl(host, &["http://127.0.0.1:9515/status"]).0 == 200).then_some(());
        wait_for(WORK, up).expect("the driver answers");
        // Tests run as root, and as root it starts only so.
        let args = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-quic",
            "--disable-background-networking",
            "--no-first-run",
        ];
        let wanted = json!({ "alwaysMatch": { "goog:chromeOptions": { "args": args } } });
        browser.session = browser.ask("", &json!({ "capabilities": wanted }))["sessionId"]
            .as_str()
            .expect("a session")
            .to_owned();
        browser.ask("/url", &json!({ "url": url }));
        browser.accept_certificate();
        browser
    }

    /// On the hub, by a link of that node.
    pub fn as_root(site: &Site, which: usize) -> Browser<'_> {
        let (base, word) = link(site, which);
        Browser::open(&site.hub, &format!("{base}/#{word}"))
    }

    /// To whatever has the focus.
    fn keys(&self, text: &str) {
        let strokes: Vec<Value> = text
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|way| json!({ "type": way, "value": key })))
            .collect();
        self.ask(
            "/actions",
            &json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": strokes }] }),
        );
    }

    /// The text, or the name, of what has the focus.
    fn focused(&self) -> Value {
        self.script("return document.activeElement.name || document.activeElement.innerText")
    }

    fn tab_to(&self, words: &str, then: &str) {
        let found = wait_for(WORK, || {
            self.keys(&TAB.to_string());
            (self.focused() == words).then_some(())
        });
        assert!(
            found.is_some(),
            "no key leads to `{words}`: {}",
            self.text()
        );
        self.keys(&format!("{then}{ENTER}"));
    }

    fn change_user(&self, name: &str) {
        self.tab_to("Log out", "");
        self.tab_to("name", &format!("{name}{TAB}long enough"));
        self.reads(&format!("{name} @"));
    }

    /// By hand, as people do: that holds for this one certificate, and the page has to live with it.
    fn accept_certificate(&self) {
        self.press("//*[@id='details-button']");
        self.press("//*[@id='proceed-link']");
    }

    fn try_ask(&self, path: &str, body: &Value) -> (u16, Value) {
        let session = if self.session.is_empty() {
            String::new()
        } else {
            format!("/{}", self.session)
        };
        // The first request starts Chromium, from a cold disk too: only the scenario's own end bounds that.
        let patience = if session.is_empty() { LIMIT } else { WORK }
            .as_secs()
            .to_string();
        let (status, answer) = curl(
            self.host,
            &[
                "-m",
                &patience,
                "-d",
                &body.to_string(),
                &format!("http://127.0.0.1:9515/session{session}{path}"),
            ],
        );
        (status, answer["value"].clone())
    }

    fn ask(&self, path: &str, body: &Value) -> Value {
        let (status, answer) = self.try_ask(path, body);
        assert_eq!(status, 200, "{path}: {answer}");
        answer
    }

    /// Presses what is there by then.
    pub fn press(&self, xpath: &str) {
        self.act(xpath, "click", &json!({}));
    }

    /// Types into the last field whose label begins so.
    pub fn write(&self, label: &str, text: &str) {
        let field = format!("(//label[starts-with(., '{label}')]/input)[last()]");
        self.act(&field, "clear", &json!({}));
        self.act(&field, "value", &json!({ "text": text }));
    }

    fn script(&self, script: &str) -> Value {
        self.ask("/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// From the API, as whoever is logged in.
    fn get(&self, path: &str) -> Value {
        let headers = "{ authorization: `Bearer ${sessionStorage.token}` }";
        self.script(&format!("return fetch('/api/v1/{path}', {{ headers: {headers} }}).then((answer) => answer.json())"))
    }

    /// Does something in another tab.
    fn beside(&self, url: &str, work: impl FnOnce()) {
        let before = curl(
            self.host,
            &[&format!(
                "http://127.0.0.1:9515/session/{}/window",
                self.session
            )],
        )
        .1;
        self.ask("/window", &self.ask("/window/new", &json!({})));
        self.ask("/url", &json!({ "url": url }));
        self.accept_certificate();
        work();
        self.ask("/window", &json!({ "handle": before["value"] }));
    }

    /// What Chromium gives a screen reader.
    fn accessible(&self) -> Vec<Value> {
        let tree = self.ask(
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

    /// In a live region that a screen reader has.
    fn hears(&self, words: &str) {
        fn below(all: &[Value], node: &Value, words: &str) -> bool {
            node["name"]["value"]
                .as_str()
                .is_some_and(|name| name.contains(words))
                || all
                    .iter()
                    .any(|child| child["parentId"] == node["nodeId"] && below(all, child, words))
        }
        let heard = wait_for(WORK, || {
            let all = self.accessible();
            all.iter()
                .any(|node| node["role"]["value"] == "status" && below(&all, node, words))
                .then_some(())
        });
        assert!(
            heard.is_some(),
            "`{words}` is not announced: {}",
            self.text()
        );
    }

    fn mouse(&self, actions: &Value) {
        self.ask(
            "/actions",
            &json!({ "actions": [{ "type": "pointer", "id": "mouse", "actions": actions }] }),
        );
    }

    /// What can be used has a name, and nothing is wider than a phone. `UNDERSTUDY_PICTURES=DIR` keeps pictures at three widths.
    pub fn fits(&self, name: &str) {
        for node in self.accessible() {
            let used = [
                "button", "link", "textbox", "combobox", "checkbox", "dialog", "heading",
            ]
            .iter()
            .any(|role| node["role"]["value"] == *role);
            assert!(
                !used
                    || node["name"]["value"]
                        .as_str()
                        .is_some_and(|name| !name.is_empty()),
                "{name}: {node}"
            );
        }
        let chromium = |cmd: &str, params: Value| {
            self.ask(
                "/goog/cdp/execute",
                &json!({ "cmd": cmd, "params": params }),
            )
        };
        let pictures = std::env::var("UNDERSTUDY_PICTURES").ok();
        for width in [1280, 768, 360]
            .into_iter()
            .filter(|width| *width == 360 || pictures.is_some())
        {
            chromium(
                "Emulation.setDeviceMetricsOverride",
                json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false }),
            );
            assert_eq!(
                self.script(
                    "const all = document.documentElement; return all.scrollWidth - all.clientWidth"
                ),
                0,
                "{name} at {width}"
            );
            if let Some(folder) = &pictures {
                let coded = self.host.dir.join("picture");
                std::fs::write(
                    &coded,
                    chromium("Page.captureScreenshot", json!({}))["data"]
                        .as_str()
                        .expect("a picture"),
                )
                .expect("written");
                let picture = self
                    .host
                    .try_run(["base64", "-d", &coded.to_string_lossy()])
                    .stdout;
                std::fs::write(format!("{folder}/{name}-{width}.png"), picture).expect("written");
            }
        }
    }

    fn act(&self, xpath: &str, what: &str, with: &Value) {
        let pressed = || {
            let (status, found) =
                self.try_ask("/element", &json!({ "using": "xpath", "value": xpath }));
            let element = found
                .as_object()
                .filter(|_| status == 200)?
                .values()
                .next()?
                .as_str()?;
            (self.try_ask(&format!("/element/{element}/{what}"), with).0 == 200).then_some(())
        };
        assert!(
            wait_for(WORK, pressed).is_some(),
            "{xpath} cannot be pressed: {}",
            self.text()
        );
    }

    fn text(&self) -> String {
        self.script("return document.body.innerText")
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    pub fn reads(&self, words: &str) {
        assert!(
            wait_for(WORK, || self.text().contains(words).then_some(())).is_some(),
            "no `{words}`: {}",
            self.text()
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

/// What somebody does who never saw it: opens the link, reads, looks at what a swap would do, and swaps.
#[test]
fn a_module_is_swapped_in_a_browser() {
    scenario("c-console-browser", LIMIT, |lab| {
        let mut site = Site::in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let (base, word) = link(&site, 0);
        let browser = Browser::open(&site.hub, &format!("{base}/#{word}"));
        browser.reads("has a full copy and takes over if a fails");
        browser.press(&format!("//main//a[text()='{MODULE}']"));
        browser.press("//button[text()='Switch over']");
        browser.reads("Preview");
        assert!(site.nodes[0].state() == "PRIM", "nothing was done yet");
        browser.press("//dialog//button[text()='Switch over']");
        browser.reads("Command accepted.");
        site.wait_roles(1);
        browser.hears("runs on b");
        browser.press("//button[text()='Close']");
        browser.reads("runs on b");
        // News between the two halves of a click.
        browser.press("//a[.='Overview']");
        wait_for(WORK, || (!browser.text().contains("Restart")).then_some(()))
            .expect("the overview comes");
        let link = browser.script("return document.querySelector('main a')");
        browser.mouse(&json!([{ "type": "pointerMove", "origin": link, "x": 0, "y": 0 }, { "type": "pointerDown", "button": 0 }]));
        site.nodes[1].order("failover", json!({ "on": false }));
        browser.hears("warning: ");
        browser.reads("Enable automatic failover");
        assert_eq!(browser.script("return document.activeElement"), link);
        browser.mouse(&json!([{ "type": "pointerUp", "button": 0 }]));
        browser.reads("Restart");
        browser.reads("Enable automatic failover");
        browser.fits("module");
        let (before, pulled) = (browser.text(), Instant::now());
        site.cut_between(0, true);
        wait_for(WORK, || (browser.text() != before).then_some(())).expect("the words change");
        let changed = pulled.elapsed();
        browser.reads("not connected");
        eprintln!(
            "a pulled cable: other words after {changed:.1?}, `not connected` after {:.1?}",
            pulled.elapsed()
        );
        site.nodes[0].power_off();
        browser.reads("a is not responding. Continue on another server: b");
        // It went on saying OK, in green.
        browser.reads("last known, may be outdated");
    });
}

/// At the node that does not serve.
#[test]
fn a_viewer_reads_and_an_operator_swaps_by_keyboard() {
    scenario("c-console-people", LIMIT, |lab| {
        let mut site = Site::prepare(
            lab,
            Setup {
                check: Some("failover"),
                ..Setup::default()
            },
        );
        std::fs::write(site.nodes[1].bare().join("<b>`old\n"), "gives way").expect("written");
        site.nodes.iter_mut().for_each(Node::start_daemon);
        site.nodes[0].operate(["promote", MODULE, "--accept", "first", "--replace", "b"]);
        site.wait_roles(0);
        let browser = Browser::as_root(&site, 1);
        browser.press(&format!("//main//a[.='{MODULE}']"));
        browser.reads("<b>`old?\n9 B");
        browser.fits("kept");
        assert!(site.nodes[0].operate(["kept"]).contains("9 B  <b>`old?\n"));
        browser.press("//a[.='Settings']");
        let daemon: Value =
            serde_json::from_str(&site.nodes[1].operate(["--json", "console"])).expect("JSON");
        browser.reads(daemon["fingerprint"].as_str().expect("a fingerprint"));
        for (name, role) in [("vera", "viewer"), ("otto", "operator")] {
            browser.write("Name", name);
            browser.press(&format!("//option[@value='{role}']"));
            browser.write("Password", &format!("long enough{ENTER}"));
            browser.reads(&format!("Remove: {name}"));
        }
        browser.press("//option[.='de']");
        browser.reads("Entfernen: vera");
        browser.fits("settings");
        browser.press("//option[.='en']");

        browser.change_user("vera");
        browser.tab_to("Overview", "");
        browser.tab_to(MODULE, "");
        browser.reads("well on a: passing");
        browser.press("//*[@class='sides']/section[h3='b'][contains(., 'files: 1,')]");
        assert_eq!(
            browser.script("return document.querySelectorAll('main button').length"),
            0
        );
        browser.fits("viewer");
        std::fs::write(site.nodes[0].seen().join("`older"), "").expect("written");
        for path in [
            "status".to_owned(),
            format!("modules/{MODULE}/kept"),
            format!("modules/{MODULE}/sides"),
        ] {
            let told = browser.get(&path).to_string();
            assert!(
                told.contains("\"files\":") && !told.contains("`old"),
                "names of files are not for viewers: {told}"
            );
        }

        browser.change_user("otto");
        browser.tab_to("Switch over to b", "");
        browser.reads("a follows b");
        browser.tab_to("Cancel", "");
        browser.tab_to(MODULE, "");
        browser.tab_to("Switch over", "");
        browser.reads("a follows b");
        assert!(!browser.text().contains("Promote"));
        assert_eq!(
            browser.focused(),
            format!("Switch over: {MODULE}"),
            "a key that is held orders nothing"
        );
        browser.tab_to("Switch over", "");
        browser.reads("well on b: passing");
        browser.tab_to("Close", "");
        wait_for(WORK, || (browser.focused() == "Switch over").then_some(()))
            .expect("the focus is where it was");
        site.wait_roles(1);

        let dark = json!({ "features": [{ "name": "prefers-color-scheme", "value": "dark" }] });
        browser.ask(
            "/goog/cdp/execute",
            &json!({ "cmd": "Emulation.setEmulatedMedia", "params": dark }),
        );
        browser.press("//a[.='Settings']");
        browser.press("//option[.='de']");
        browser.ask("/back", &json!({}));
        browser.press("//button[.='Umschalten']");
        browser.reads("the service was away for");
        browser.fits("chain");
        browser.press("//button[.='Abbrechen']");
        // Real congestion takes a slow link and a load: here it is put into the daemon's answers.
        browser.script(
            "const parse = JSON.parse, congestion = { bytes: 3 << 20, seconds: 2.5 };
             JSON.parse = (text) => parse(text, (_, on) => (on?.state === 'PRIM' ? { ...on, congestion } : on))",
        );
        // A status comes only when it is another one.
        site.nodes[1].order("failover", json!({ "on": false }));
        browser.reads("Die Replikation staut sich: 3.0 MiB");
        browser.fits("dark");
    });
}

/// `understudy console` on a host that has nothing: its link. It ends with the host.
fn unconfigured(host: &Host, address: &str) -> String {
    let mut command = host.command(understudy());
    for place in ["config", "state", "run"] {
        command.arg(format!("--{place}")).arg(host.dir.join(place));
    }
    let log = std::fs::File::create(
        host.dir
            .with_file_name(format!("{}-console.log", host.name)),
    )
    .expect("a log");
    let mut child = command
        .args(["console", "--address", address])
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .expect("it starts");
    let said = BufReader::new(child.stdout.take().expect("it is piped"));
    std::thread::spawn(move || child.wait());
    said.lines().next().expect("a link").expect("a text")
}

#[test]
fn postgresql_is_protected_in_a_browser_alone() {
    scenario("c-console-set-up", LIMIT, |lab| {
        let data = lab.dir.join("db").display().to_string();
        let fresh_run = |host: &Host| {
            drop(host.run(["mount", "-t", "tmpfs", "-o", "mode=1777", "tmpfs", "/run"]))
        };
        let site = Site::for_template(
            lab,
            Setup {
                witness: false,
                ..Setup::default()
            },
            vec![data.clone().into()],
            Box::new(fresh_run),
        );
        let (hub, [a, b]) = (&site.hub, &site.nodes);
        site.nodes
            .iter()
            .for_each(|node| drop(node.host.run(["chown", "postgres:", &data])));
        let initdb = format!("$(ls /usr/lib/postgresql/*/bin/initdb | tail -1) -N -A trust {data}");
        a.host.run([
            "su",
            "postgres",
            "-c",
            &format!("{initdb} && echo host all all all trust >> {data}/pg_hba.conf"),
        ]);
        let [first, second, third] = [1, 2, 9].map(|host| site.address(host).to_string());
        let url = unconfigured(&a.host, &first);
        let browser = Browser::open(hub, &url);
        browser.write("Cluster name", "shop");

        let (base, word) = url.split_once("/#").expect("a word");
        let at = |path: &str| format!("{base}/api/v1/{path}");
        assert_eq!(
            ["me", "setup"].map(|path| curl(hub, &[&at(path)]).0),
            [401; 2]
        );
        for path in [
            "login",
            "setup/init",
            "setup/invite",
            "setup/join",
            "setup/start",
        ] {
            assert_eq!(
                curl(
                    hub,
                    &["-d", &json!({ "link": word }).to_string(), &at(path)]
                )
                .0,
                401,
                "{path}"
            );
        }

        browser.act("//*[@id='first-name']", "clear", &json!({}));
        browser.act("//*[@id='first-name']", "value", &json!({ "text": "a" }));
        browser.fits("server");
        browser.press("//button[.='Create cluster']");
        browser.reads("causes a split brain");
        for (button, host, address, end) in [
            ("a witness", hub, third, "is the witness"),
            ("the other server", &b.host, second, "now form a cluster"),
        ] {
            browser.press(&format!("//button[.='Invite {button}']"));
            browser.reads("The code is valid");
            browser.fits("invitation");
            let code = browser.script("return document.getElementById('code').innerText");
            browser.beside(&unconfigured(host, &address), || {
                browser.write("Address of the first", &first);
                browser.write("Code", code.as_str().expect("a code"));
                browser.write("Name of this server", &format!("{}{ENTER}", host.name));
                browser.reads(end);
            });
        }
        let mut again = hub.command(understudy());
        let again = again
            .arg("--config")
            .arg(hub.dir.join("config"))
            .arg("--run")
            .arg(hub.dir.join("run"))
            .arg("console")
            .output()
            .expect("it runs");
        assert!(
            String::from_utf8_lossy(&again.stderr).contains("this machine is a witness"),
            "{again:?}"
        );
        browser.reads("will warn once more");
        let daemon: Value = serde_json::from_str(&a.operate(["--json", "console"])).expect("JSON");
        browser.reads(daemon["fingerprint"].as_str().expect("a fingerprint"));
        browser.fits("cluster");
        browser.press("//button[.='Continue']");
        browser.accept_certificate();

        browser.press("//option[.='postgresql']");
        browser.write("Module name", MODULE);
        browser.write("data_directory", &data);
        browser.write("clients", &format!("{}/24", site.address(0)));
        browser.write("address", &format!("192.0.2.1/24{ENTER}"));
        browser.press("//*[@id='found-address']/p[contains(., 'b: no interface')]");
        browser.fits("findings");
        browser.write("address", &format!("{}/24{ENTER}", site.virtual_address()));
        browser.press("//button[.='Create module']");
        browser.press("//button[.='Choose the initial data']");
        browser.reads("b has nothing, and a has files");
        browser.reads("Most recently modified:\n\npg_hba.conf");
        browser.fits("sides");
        browser.press("//button[.='Use the data on a']");
        let confirm = || {
            browser.reads("Preview");
            browser.press("//dialog//button[@class='main']");
            browser.reads("Command accepted.");
            browser.press("//button[.='Close']");
        };
        confirm();
        browser.reads("Test a switchover now");
        let sql = |words| {
            hub.run([
                "psql",
                "-XAtw",
                "-U",
                "postgres",
                "-h",
                &site.virtual_address().to_string(),
                "-c",
                words,
            ])
        };
        sql("CREATE TABLE proof AS SELECT 42");
        browser.press("//button[.='Switch over']");
        confirm();
        browser.reads("has moved from a to b");
        browser.fits("proof");
        // One node's authority is good for the other one: at its address, at one that came after its start, and by its name.
        let authority = hub.dir.join("authority.pem").display().to_string();
        curl(hub, &["-o", &authority, &format!("{base}/authority.pem")]);
        for host in [
            site.address(2).to_string(),
            site.virtual_address().to_string(),
            "b".to_owned(),
        ] {
            let by_name = format!("b:7482:{}", site.address(2));
            hub.run([
                "curl",
                "-fsSm20",
                "--cacert",
                &authority,
                "--resolve",
                &by_name,
                &format!("https://{host}:7482/"),
            ]);
        }
        assert_eq!(sql("TABLE proof"), "42\n");
        assert_eq!(
            b.ask("status", &json!({})).expect("it answers")["quorum"]["kind"],
            "witness"
        );
        assert!(
            a.operate(["log", MODULE])
                .contains("root ordered the module from the template postgresql")
        );
    });
}
