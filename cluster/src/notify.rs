//! Tells people who are not looking, by a command, a webhook and mail. Whoever has something to tell goes on at once. Each way has
//! a thread and a queue of its own, so that one that leads nowhere holds up no other: it is tried again for an hour.

use super::module::limits;
use super::module::output::{OutputSink, say};
use super::module::process::{Plan, Ran, shortened};
use crate::config;
use crate::verdict::Verdict;
use crate::verdict::news::Incident;
use lettre::message::header::ContentType;
use lettre::{Message, SmtpTransport, Transport};
use parking_lot::{Condvar, Mutex};
use serde_json::json;
use std::collections::VecDeque;
use std::ffi::OsString;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};
use ureq::tls::{RootCerts, TlsConfig};

/// What is told.
#[derive(Clone, Debug)]
pub struct Notice {
    pub cluster: String,
    /// Who tells it.
    pub node: String,
    /// Of which module; empty: of none.
    pub module: String,
    /// What happened.
    pub news: Incident,
    /// What the module has come to: what happened, what is lost, what to do.
    pub verdict: Verdict,
}

impl Notice {
    /// By names: what a command has in its environment, and a webhook's text in braces. `text` is last, as it may hold anything.
    fn values(&self) -> [(&'static str, String); 9] {
        let action = if self.verdict.level == crate::verdict::Level::Ok {
            "resolve"
        } else {
            "trigger"
        };
        [
            ("cluster", self.cluster.clone()),
            ("node", self.node.clone()),
            ("module", self.module.clone()),
            ("event", self.news.word().to_owned()),
            ("level", self.verdict.level.word().to_lowercase()),
            ("code", self.verdict.code.clone()),
            ("action", action.to_owned()),
            ("title", self.news.title(&self.module, &self.verdict.code)),
            (
                "text",
                shortened(&self.verdict.to_string(), limits::NOTICE_TEXT),
            ),
        ]
    }

    fn json(&self, time: &str) -> String {
        let mut body = json!({ "schema": 1, "time": time, "verdict": self.verdict });
        self.values()
            .into_iter()
            .for_each(|(name, value)| body[name] = json!(value));
        body.to_string()
    }
}

/// Somebody who is told.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Way {
    Command(Vec<String>),
    Webhook(String, Option<String>),
    Mail(config::Smtp),
}

impl Way {
    fn all(config: &config::Notify) -> Vec<Way> {
        let command = config.command.clone().map(Way::Command);
        let webhook = config
            .webhook
            .clone()
            .map(|url| Way::Webhook(url, config.webhook_body.clone()));
        command
            .into_iter()
            .chain(webhook)
            .chain(config.mail.clone().map(Way::Mail))
            .collect()
    }

    fn name(&self) -> &'static str {
        match self {
            Way::Command(_) => "the notify command",
            Way::Webhook(..) => "the webhook",
            Way::Mail(_) => "mail",
        }
    }

    fn tell(&self, time: &str, notice: &Notice) -> Result<(), String> {
        match self {
            Way::Command(command) => run(command, time, notice),
            Way::Webhook(url, body) => post(url, body.as_deref(), time, notice),
            Way::Mail(mail) => send(mail, notice),
        }
    }
}

/// Tells. Dropping it lets what is under way come to its end and drops the rest.
pub struct Notifier {
    tellers: Mutex<Vec<Arc<Teller>>>,
    log: OutputSink,
}

struct Teller {
    way: Way,
    log: OutputSink,
    queue: Mutex<Queue>,
    news: Condvar,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<(Instant, String, Notice)>,
    dropped: u64,
    end: bool,
}

impl Notifier {
    /// Nobody is told before [`Notifier::configure`].
    pub fn new(log: OutputSink) -> Notifier {
        Notifier {
            tellers: Mutex::default(),
            log,
        }
    }

    /// Who is told from now on. What waits for somebody who stays is told.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn configure(&self, config: &config::Notify) -> io::Result<()> {
        let mut tellers = self.tellers.lock();
        let ways = Way::all(config);
        tellers.retain(|teller| ways.contains(&teller.way) || teller.end());
        for way in ways {
            if tellers.iter().any(|teller| teller.way == way) {
                continue;
            }
            let teller = Arc::new(Teller {
                way,
                log: self.log.clone(),
                queue: Mutex::default(),
                news: Condvar::new(),
            });
            let worker = teller.clone();
            thread::Builder::new()
                .name("notify".to_owned())
                .spawn(move || worker.run())?;
            tellers.push(teller);
        }
        Ok(())
    }

    /// Somebody is told at all.
    pub fn is_configured(&self) -> bool {
        !self.tellers.lock().is_empty()
    }

    /// Lets it be told, sooner or later.
    pub fn tell(&self, notice: &Notice) {
        let time = now();
        for teller in self.tellers.lock().iter() {
            let mut queue = teller.queue.lock();
            if queue.waiting.len() == limits::NOTICES {
                queue.waiting.pop_front();
                queue.dropped += 1;
            }
            queue
                .waiting
                .push_back((Instant::now(), time.clone(), notice.clone()));
            drop(queue);
            teller.news.notify_one();
        }
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        for teller in self.tellers.lock().iter() {
            teller.end();
        }
    }
}

/// Tells everybody now, once; what came of it, by who is told.
pub fn test(
    config: &config::Notify,
    cluster: &str,
    node: &str,
) -> Vec<(&'static str, Result<(), String>)> {
    let what = format!(
        "This is a test: {node} of the cluster {cluster} tells you here when a module moves, is unprotected, is down, and when that is over."
    );
    let verdict = Verdict {
        level: crate::verdict::Level::Ok,
        code: "test".into(),
        what,
        lost: String::new(),
        todo: String::new(),
    };
    let notice = Notice {
        cluster: cluster.into(),
        node: node.into(),
        module: String::new(),
        news: Incident::Test,
        verdict,
    };
    Way::all(config)
        .iter()
        .map(|way| (way.name(), way.tell(&now(), &notice)))
        .collect()
}

fn now() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

impl Teller {
    /// Always false: it does not stay.
    fn end(&self) -> bool {
        self.queue.lock().end = true;
        self.news.notify_one();
        false
    }

    fn run(&self) {
        while let Some((since, time, notice)) = self.next() {
            let mut pause = limits::NOTIFY_AGAIN;
            let name = self.way.name();
            while let Err(why) = self.way.tell(&time, &notice) {
                if since.elapsed() + pause > limits::NOTIFY_FOR {
                    say(
                        &self.log,
                        format!("{name} failed for too long, the notice is given up: {why}"),
                    );
                    break;
                }
                if pause == limits::NOTIFY_AGAIN {
                    say(
                        &self.log,
                        format!("{name} failed, and is tried again for an hour: {why}"),
                    );
                }
                if self.ends_within(pause) {
                    return;
                }
                pause = (pause * 2).min(limits::NOTIFY_PAUSE);
            }
        }
    }

    fn next(&self) -> Option<(Instant, String, Notice)> {
        let mut queue = self.queue.lock();
        loop {
            if queue.end {
                return None;
            }
            let dropped = std::mem::take(&mut queue.dropped);
            if dropped > 0 {
                say(
                    &self.log,
                    format!(
                        "{dropped} notices are dropped: {} is too slow, or fails",
                        self.way.name()
                    ),
                );
            }
            if let Some(first) = queue.waiting.pop_front() {
                return Some(first);
            }
            self.news.wait(&mut queue);
        }
    }

    fn ends_within(&self, pause: Duration) -> bool {
        let until = Instant::now() + pause;
        let mut queue = self.queue.lock();
        while !queue.end && !self.news.wait_until(&mut queue, until).timed_out() {}
        queue.end
    }
}

fn run(command: &[String], time: &str, notice: &Notice) -> Result<(), String> {
    let mut environment: Vec<(String, String)> = notice
        .values()
        .into_iter()
        .map(|(name, value)| (format!("UNDERSTUDY_{}", name.to_uppercase()), value))
        .collect();
    environment.push(("UNDERSTUDY_TIME".to_owned(), time.to_owned()));
    let plan = Plan {
        command: command.iter().map(OsString::from).collect(),
        environment,
        folder: "/".into(),
    };
    let Ran { ended, output } =
        plan.run(Some(notice.json(time).as_bytes()), limits::NOTIFY_COMMAND)?;
    match ended {
        Some(end) if end.well() => Ok(()),
        Some(end) => Err(format!(
            "{} {end}: {}",
            plan.name(),
            shortened(&output, limits::SHOWN)
        )),
        None => Err(format!(
            "{} hung for {} and was killed",
            plan.name(),
            humantime::format_duration(limits::NOTIFY_COMMAND)
        )),
    }
}

/// The URL is in no message: it often is the secret.
fn post(url: &str, template: Option<&str>, time: &str, notice: &Notice) -> Result<(), String> {
    let is_json =
        template.is_none_or(|template| serde_json::from_str::<serde_json::Value>(template).is_ok());
    let body = template.map_or_else(
        || notice.json(time),
        |template| fill(template, is_json, notice),
    );
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::PlatformVerifier)
        .unversioned_rustls_crypto_provider(provider)
        .build();
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(limits::WEBHOOK))
        .user_agent("understudy")
        .tls_config(tls)
        .build();
    let kind = if is_json {
        "application/json"
    } else {
        "text/plain; charset=utf-8"
    };
    let answer = ureq::Agent::new_with_config(config)
        .post(url)
        .header("Content-Type", kind)
        .send(body.as_bytes());
    answer.map(drop).map_err(|error| error.to_string())
}

/// Values for their names in braces; within JSON they stay the text that they are in.
fn fill(template: &str, is_json: bool, notice: &Notice) -> String {
    notice
        .values()
        .into_iter()
        .fold(template.to_owned(), |text, (name, value)| {
            let quoted = json!(value).to_string();
            let value = if is_json {
                &quoted[1..quoted.len() - 1]
            } else {
                &value
            };
            text.replace(&format!("{{{name}}}"), value)
        })
}

fn send(mail: &config::Smtp, notice: &Notice) -> Result<(), String> {
    let mailbox = |text: &String| {
        text.parse()
            .map_err(|error| format!("{text} is no address of mail: {error}"))
    };
    let mut message = Message::builder()
        .from(mailbox(&mail.from)?)
        .header(ContentType::TEXT_PLAIN);
    for to in &mail.to {
        message = message.to(mailbox(to)?);
    }
    let [.., (_, title), (_, text)] = notice.values();
    let text = format!(
        "{text}\n\n-- \n{} of the cluster {}; `understudy status` says more\n",
        notice.node, notice.cluster
    );
    let message = message
        .subject(format!("[{}] {title}", notice.cluster))
        .body(text)
        .map_err(|error| error.to_string())?;
    // Never without TLS: `smtp` begins it by STARTTLS, `smtps` with the connection.
    let url = if mail.server.starts_with("smtp://") {
        format!("{}?tls=required", mail.server)
    } else {
        mail.server.clone()
    };
    let server = SmtpTransport::from_url(&url)
        .map_err(|error| error.to_string())?
        .timeout(Some(limits::MAIL))
        .build();
    server
        .send(&message)
        .map(drop)
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::super::module::output::OutputLine;
    use super::*;
    use crate::verdict::Level;
    use std::fs;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::path::Path;

    fn notice(what: &str) -> Notice {
        let verdict = Verdict {
            level: Level::Warning,
            code: "peer_silent".into(),
            what: what.into(),
            lost: String::new(),
            todo: String::new(),
        };
        Notice {
            cluster: "demo".into(),
            node: "node1".into(),
            module: "db".into(),
            news: Incident::Unprotected,
            verdict,
        }
    }

    fn log() -> (OutputSink, Arc<Mutex<Vec<String>>>) {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let kept = lines.clone();
        (
            Arc::new(move |line: OutputLine| kept.lock().push(line.text)),
            lines,
        )
    }

    fn notifier(config: &config::Notify) -> (Notifier, Arc<Mutex<Vec<String>>>) {
        let (log, lines) = log();
        let notifier = Notifier::new(log);
        notifier.configure(config).unwrap();
        (notifier, lines)
    }

    fn wait_for(what: &str, holds: impl Fn() -> bool) {
        let end = Instant::now() + Duration::from_secs(60);
        while !holds() {
            assert!(Instant::now() < end, "{what} did not happen");
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn shell(script: String) -> config::Notify {
        config::Notify {
            command: Some(vec!["sh".into(), "-c".into(), script]),
            ..config::Notify::default()
        }
    }

    fn lines_of(path: &Path) -> usize {
        fs::read_to_string(path).unwrap_or_default().lines().count()
    }

    /// One request, answered with this status.
    fn answer(listener: &TcpListener, status: &str) -> String {
        let (mut client, _): (TcpStream, _) = listener.accept().unwrap();
        let mut seen = String::new();
        while !seen.ends_with('}') {
            let mut chunk = [0; 4096];
            let read = client.read(&mut chunk).unwrap();
            assert_ne!(read, 0, "{seen}");
            seen.push_str(&String::from_utf8_lossy(&chunk[..read]));
        }
        write!(
            client,
            "HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        seen
    }

    #[test]
    fn a_command_gets_the_notice_both_ways() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("told");
        let script = format!(
            "{{ cat; echo; echo $UNDERSTUDY_MODULE $UNDERSTUDY_EVENT $UNDERSTUDY_TEXT; }} > {}",
            path.display()
        );
        let (notifier, _) = notifier(&shell(script));
        notifier.tell(&notice("node2 is silent."));
        wait_for("the command", || lines_of(&path) == 2);
        let told = fs::read_to_string(&path).unwrap();
        let (json, words) = told.split_once('\n').unwrap();
        let json: serde_json::Value = serde_json::from_str(json).unwrap();
        assert_eq!(
            (&json["schema"], &json["level"], &json["verdict"]["code"]),
            (&1.into(), &"warning".into(), &"peer_silent".into())
        );
        assert!(humantime::parse_rfc3339(json["time"].as_str().unwrap()).is_ok());
        assert_eq!(words.trim(), "db unprotected node2 is silent.");
    }

    #[test]
    fn what_cannot_be_kept_up_with_is_dropped_and_said() {
        let temp = tempfile::tempdir().unwrap();
        let (path, go) = (temp.path().join("told"), temp.path().join("go"));
        let script = format!(
            "echo $UNDERSTUDY_TEXT >> {0}; while [ ! -e {1} ]; do sleep 0.05; done",
            path.display(),
            go.display()
        );
        let (notifier, lines) = notifier(&shell(script));
        notifier.tell(&notice("first"));
        wait_for("the first", || lines_of(&path) == 1);
        (0..limits::NOTICES + 3).for_each(|number| notifier.tell(&notice(&number.to_string())));
        fs::write(go, "").unwrap();
        wait_for("the others", || lines_of(&path) == limits::NOTICES + 1);
        let told = fs::read_to_string(&path).unwrap();
        assert_eq!(told.lines().nth(1), Some("3"));
        assert!(
            lines
                .lock()
                .iter()
                .any(|line| line.starts_with("3 notices are dropped"))
        );
    }

    #[test]
    fn who_fails_is_tried_again_and_holds_up_no_other() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("told");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/secret", listener.local_addr().unwrap());
        let config = config::Notify {
            webhook: Some(url),
            ..shell(format!("echo told > {}", path.display()))
        };
        let (notifier, lines) = notifier(&config);
        notifier.tell(&notice("once"));
        let first = answer(&listener, "503 Later");
        wait_for("the command", || lines_of(&path) == 1);
        assert_eq!(answer(&listener, "204 Fine"), first);
        assert!(
            first.starts_with("POST /secret")
                && first
                    .to_lowercase()
                    .contains("content-type: application/json")
        );
        let lines = lines.lock();
        assert!(
            lines.len() == 1 && lines[0].contains("tried again") && !lines[0].contains("secret"),
            "{lines:?}"
        );
    }

    #[test]
    fn what_a_webhook_gets_can_be_said() {
        let notice = notice("it said \"no\" to {node}");
        let json: serde_json::Value = serde_json::from_str(&fill(
            r#"{"text": "{title}: {text}", "do": "{action}"}"#,
            true,
            &notice,
        ))
        .unwrap();
        assert_eq!(
            json["text"],
            "db runs, but no other node could take over: it said \"no\" to {node}"
        );
        assert_eq!(json["do"], "trigger");
        assert_eq!(
            fill("{module}: {text}", false, &notice),
            "db: it said \"no\" to {node}"
        );
    }

    #[test]
    fn without_anybody_to_tell_nothing_waits() {
        let (notifier, _) = notifier(&shell("true".into()));
        assert!(notifier.is_configured());
        notifier.configure(&config::Notify::default()).unwrap();
        assert!(!notifier.is_configured());
        notifier.tell(&notice("nobody hears it"));
    }
}
