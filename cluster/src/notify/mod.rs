//! Sends notifications by command, webhook and mail.
//!
//! Submitting a notification never blocks. Each channel and each mail recipient has its own thread
//! and queue, so a failing one does not delay the others. A failed notification is retried for one
//! hour, unless the server has refused it for good.

mod mail;
mod webhook;

use crate::module::limits;
use crate::module::output::{OutputSink, log_message};
use crate::module::process::{CommandError, CommandSpec, summarize_output};
use crate::redaction::mask;
use cluster_api::health::incidents::{Incident, IncidentKind};
use cluster_api::health::{Condition, ConditionCode, HealthSummary, Level};
use fsrepl::panics::catch_panic;
use fsrepl_types::report::to_single_line;
use parking_lot::{Condvar, Mutex};
use serde_json::json;
use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};
use ureq::http::StatusCode;

/// A notification.
#[derive(Clone, Debug)]
pub struct Notification {
    pub cluster: String,
    /// The node that sends the notification.
    pub node: String,
    pub incident: Incident,
}

impl Notification {
    /// Returns a copy without secrets. Its texts may come from a node that has not masked them.
    fn to_masked(&self) -> Notification {
        let mut masked = self.clone();
        let summary = &mut masked.incident.summary;
        for text in [
            &mut masked.incident.title,
            &mut summary.situation,
            &mut summary.data_loss,
            &mut summary.next_step,
        ] {
            *text = mask(text);
        }
        masked
    }

    /// Returns the named values that a command receives as environment variables and a webhook
    /// template uses as `{name}`.
    fn template_variables(&self) -> [(&'static str, String); 10] {
        let (incident, summary) = (&self.incident, &self.incident.summary);
        let action = if summary.level == Level::Ok {
            "resolve"
        } else {
            "trigger"
        };
        [
            ("cluster", self.cluster.clone()),
            ("node", self.node.clone()),
            ("id", incident.id.clone()),
            ("module", incident.modules.join(",")),
            ("event", <&str>::from(incident.kind).to_owned()),
            ("level", summary.level.to_string().to_lowercase()),
            ("code", summary.code.to_string()),
            ("action", action.to_owned()),
            ("title", to_single_line(&incident.title)),
            (
                "text",
                summarize_output(&summary.to_string(), limits::MAX_NOTIFICATION_TEXT_BYTES),
            ),
        ]
    }

    fn to_json(&self, time: &str, variables: [(&str, String); 10]) -> String {
        let mut body = json!({ "schema": 1, "time": time, "summary": self.incident.summary });
        for (name, value) in variables {
            body[name] = json!(value);
        }
        body.to_string()
    }
}

/// The reason why a channel did not deliver a notification.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Webhook(#[from] ureq::Error),
    #[error("the server redirects the request ({0}); set `webhook` to the final URL")]
    Redirect(StatusCode),
    #[error("the server has refused the request ({0})")]
    HttpStatus(StatusCode),
    /// The server's answer for each recipient that it has not accepted.
    #[error("{}", .0.join("; "))]
    Recipients(Vec<String>),
    #[error("invalid mail address {address}: {source}")]
    MailAddress {
        address: String,
        source: lettre::address::AddressError,
    },
    #[error(transparent)]
    MailMessage(#[from] lettre::error::Error),
    #[error(transparent)]
    Smtp(#[from] lettre::transport::smtp::Error),
    #[error("the mail server has not completed the exchange within {} s", .0.as_secs())]
    MailTimeout(Duration),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("the URL is invalid: {0}")]
    Url(#[from] url::ParseError),
    #[error("internal error; see the daemon's log")]
    Panic,
}

impl DeliveryError {
    /// Returns true if the same notification would be refused again.
    fn is_permanent(&self) -> bool {
        match self {
            DeliveryError::Smtp(err) => mail::refuses_message(err),
            DeliveryError::MailAddress { .. } => true,
            DeliveryError::HttpStatus(status) => webhook::refuses_content(*status),
            _ => false,
        }
    }
}

const MAIL: &str = "mail";

/// A notification channel.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Channel {
    Command(Vec<String>),
    Webhook(String, Option<String>),
    /// One of the recipients.
    Mail(cluster_config::Smtp, String),
}

impl Channel {
    fn from_config(config: &cluster_config::Notify) -> Vec<Channel> {
        let command = config.command.clone().map(Channel::Command);
        let webhook = config
            .webhook
            .clone()
            .map(|url| Channel::Webhook(url, config.webhook_body.clone()));
        let recipients = config.mail.iter().flat_map(|mail| {
            let to_channel = |to: &String| Channel::Mail(mail.clone(), to.clone());
            mail.to.iter().map(to_channel)
        });
        Vec::from_iter(command.into_iter().chain(webhook).chain(recipients))
    }

    fn name(&self) -> &'static str {
        match self {
            Channel::Command(_) => "the notify command",
            Channel::Webhook(..) => "the webhook",
            Channel::Mail(..) => MAIL,
        }
    }

    fn deliver(&self, time: &str, notification: &Notification) -> Result<(), DeliveryError> {
        // A response from a remote server must not be able to terminate the daemon.
        catch_panic(|| match self {
            Channel::Command(command) => run_notify_command(command, time, notification),
            Channel::Webhook(url, body) => webhook::post(url, body.as_deref(), time, notification),
            Channel::Mail(mail, to) => mail::send(mail, to, time, notification),
        })
        .unwrap_or(Err(DeliveryError::Panic))
    }
}

/// Delivers notifications in the background. Dropping it lets a delivery in progress finish and
/// discards the queued ones.
pub struct Notifier {
    workers: Mutex<Vec<Arc<NotifyWorker>>>,
    log: OutputSink,
}

struct NotifyWorker {
    channel: Channel,
    log: OutputSink,
    queue: Mutex<Queue>,
    wakeup: Condvar,
}

#[derive(Default)]
struct Queue {
    pending: VecDeque<(Instant, String, Notification)>,
    dropped: u64,
    /// The outcome of the last attempt, unless that has succeeded.
    setback: Option<Setback>,
    is_stopped: bool,
}

#[derive(Clone, Copy)]
enum Setback {
    Retrying,
    Discarded { at: Instant },
}

impl Notifier {
    /// Creates a notifier without channels; see [`Notifier::configure_channels`].
    pub fn new(log: OutputSink) -> Notifier {
        Notifier {
            workers: Mutex::default(),
            log,
        }
    }

    /// Sets the channels. Channels that are unchanged keep their queued notifications.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn configure_channels(&self, config: &cluster_config::Notify) -> io::Result<()> {
        let mut workers = self.workers.lock();
        let channels = Channel::from_config(config);
        workers.retain(|worker| channels.contains(&worker.channel) || worker.stop());
        for channel in channels {
            if workers.iter().any(|worker| worker.channel == channel) {
                continue;
            }
            let worker = Arc::new(NotifyWorker {
                channel,
                log: self.log.clone(),
                queue: Mutex::default(),
                wakeup: Condvar::new(),
            });
            let thread_worker = worker.clone();
            thread::Builder::new()
                .name("notify".to_owned())
                .spawn(move || thread_worker.run_delivery_loop())?;
            workers.push(worker);
        }
        Ok(())
    }

    /// Returns true if at least one channel is configured.
    pub fn is_configured(&self) -> bool {
        !self.workers.lock().is_empty()
    }

    /// Returns a condition for each channel that is retrying a notification, or has recently
    /// discarded its last one. The cause is omitted, because it may contain credentials or an
    /// address.
    pub fn list_conditions(&self, node: &str) -> Vec<Condition> {
        let mut conditions = BTreeMap::new();
        for worker in self.workers.lock().iter() {
            let outcome = match worker.queue.lock().setback {
                Some(Setback::Retrying) => "is being retried",
                Some(Setback::Discarded { at }) if at.elapsed() < limits::NOTIFY_LOSS_WARNING => {
                    "was discarded"
                }
                _ => continue,
            };
            let channel = worker.channel.name();
            let text = format!("A notification via {channel} has failed on {node} and {outcome}.");
            let condition = Condition::new(ConditionCode::NotifyFailed, "", node, text);
            conditions.insert(channel, condition.with_item(channel));
        }
        conditions.into_values().collect()
    }

    /// Queues a notification on every channel. A full queue drops its oldest entry.
    pub fn queue_notification(&self, notification: &Notification) {
        let time = now_rfc3339();
        let notification = notification.to_masked();
        for worker in self.workers.lock().iter() {
            let mut queue = worker.queue.lock();
            if queue.pending.len() == limits::NOTIFY_QUEUE_CAPACITY {
                queue.pending.pop_front();
                queue.dropped += 1;
            }
            queue
                .pending
                .push_back((Instant::now(), time.clone(), notification.clone()));
            drop(queue);
            worker.wakeup.notify_one();
        }
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        for worker in self.workers.lock().iter() {
            worker.stop();
        }
    }
}

/// Sends a test notification on every channel, synchronously and without retries. Returns each
/// channel's name and result.
pub fn send_test_notification(
    config: &cluster_config::Notify,
    cluster: &str,
    node: &str,
) -> Vec<(&'static str, Result<(), DeliveryError>)> {
    let summary = format!(
        "This is a test notification from {node} in cluster {cluster}. You will be notified here \
         when a module moves to another node, and when a problem begins or ends."
    );
    let health = HealthSummary {
        level: Level::Ok,
        code: fsrepl_types::report::OpenEnum::from_name("test"),
        situation: summary,
        data_loss: String::new(),
        next_step: String::new(),
    };
    let notification = Notification {
        cluster: cluster.into(),
        node: node.into(),
        incident: Incident {
            kind: IncidentKind::Test,
            id: "test".into(),
            modules: Vec::new(),
            title: "test notification from understudy".into(),
            summary: health,
        },
    };

    let time = now_rfc3339();
    let mut results = Vec::new();
    let mut refusals = Vec::new();
    for channel in Channel::from_config(config) {
        let result = channel.deliver(&time, &notification);
        match (&channel, result) {
            (Channel::Mail(..), Ok(())) => {}
            (Channel::Mail(_, to), Err(DeliveryError::Smtp(err))) if err.status().is_some() => {
                refusals.push(format!("not sent to {to}: {err}"));
            }
            (Channel::Mail(_, to), Err(DeliveryError::MailAddress { address, source }))
                if address == *to =>
            {
                refusals.push(format!("not sent to {to}: {source}"));
            }
            // Without an answer, the further recipients would only wait as long.
            (Channel::Mail(..), Err(err)) => {
                refusals.push(err.to_string());
                break;
            }
            (_, result) => results.push((channel.name(), result)),
        }
    }

    if config.mail.as_ref().is_some_and(|mail| mail.to.is_empty()) {
        refusals.push("`mail_to` has no recipient".to_owned());
    }
    if !refusals.is_empty() {
        results.push((MAIL, Err(DeliveryError::Recipients(refusals))));
    } else if config.mail.is_some() {
        results.push((MAIL, Ok(())));
    }
    results
}

fn now_rfc3339() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

impl NotifyWorker {
    /// Stops the worker. Always returns false, so that a `retain` closure can stop and remove a
    /// worker in one call.
    fn stop(&self) -> bool {
        self.queue.lock().is_stopped = true;
        self.wakeup.notify_one();
        false
    }

    fn run_delivery_loop(&self) {
        while let Some((since, time, notification)) = self.wait_for_notification() {
            let setback = self.deliver_with_retries(since, &time, &notification);
            self.queue.lock().setback = setback;
        }
    }

    /// Returns `None` once the notification, which was queued at `since`, has been accepted.
    fn deliver_with_retries(
        &self,
        since: Instant,
        time: &str,
        notification: &Notification,
    ) -> Option<Setback> {
        let mut backoff = limits::NOTIFY_RETRY_MIN;
        let name = self.channel.name();
        loop {
            let err = self.channel.deliver(time, notification).err()?;
            if err.is_permanent() || since.elapsed() + backoff > limits::NOTIFY_RETRY_WINDOW {
                let text = format!("discarded a notification that was not sent via {name}: {err}");
                log_message(&self.log, text);
                return Some(Setback::Discarded { at: Instant::now() });
            }

            if backoff == limits::NOTIFY_RETRY_MIN {
                let text = format!(
                    "sending a notification via {name} failed and will be retried for one hour: \
                     {err}"
                );
                log_message(&self.log, text);
            }
            self.queue.lock().setback = Some(Setback::Retrying);
            if self.wait_for_stop(backoff) {
                return Some(Setback::Retrying);
            }
            backoff = (backoff * 2).min(limits::NOTIFY_RETRY_MAX);
        }
    }

    fn wait_for_notification(&self) -> Option<(Instant, String, Notification)> {
        let mut queue = self.queue.lock();
        loop {
            if queue.is_stopped {
                return None;
            }
            let dropped = std::mem::take(&mut queue.dropped);
            if dropped > 0 {
                log_message(
                    &self.log,
                    format!(
                        "notifications were dropped ({dropped} in total) because {} is too slow \
                         or is failing",
                        self.channel.name()
                    ),
                );
            }
            if let Some(first) = queue.pending.pop_front() {
                return Some(first);
            }
            self.wakeup.wait(&mut queue);
        }
    }

    fn wait_for_stop(&self, backoff: Duration) -> bool {
        let until = Instant::now() + backoff;
        let mut queue = self.queue.lock();
        while !queue.is_stopped && !self.wakeup.wait_until(&mut queue, until).timed_out() {}
        queue.is_stopped
    }
}

fn run_notify_command(
    command: &[String],
    time: &str,
    notification: &Notification,
) -> Result<(), DeliveryError> {
    let mut environment: Vec<(String, String)> = notification
        .template_variables()
        .into_iter()
        .map(|(name, value)| (format!("UNDERSTUDY_{}", name.to_uppercase()), value))
        .collect();
    environment.push(("UNDERSTUDY_TIME".to_owned(), time.to_owned()));
    let spec = CommandSpec {
        command: command.iter().map(OsString::from).collect(),
        environment,
        working_dir: "/".into(),
    };
    let timeout = limits::NOTIFY_COMMAND_TIMEOUT;
    let input = notification.to_json(time, notification.template_variables());
    spec.run(Some(input.as_bytes()), timeout)?
        .require_success(&spec.program_name(), timeout)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::module::output::OutputLine;
    use std::fs;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::path::Path;

    pub(super) fn sample_notification(situation: &str) -> Notification {
        let health = HealthSummary {
            level: Level::Warning,
            code: ConditionCode::NodeUnreachable.into(),
            situation: situation.into(),
            data_loss: String::new(),
            next_step: String::new(),
        };
        Notification {
            cluster: "demo".into(),
            node: "node1".into(),
            incident: Incident {
                kind: IncidentKind::Unprotected,
                id: "node_unreachable/node2".into(),
                modules: vec!["db".into()],
                title: "node2 is unreachable".into(),
                summary: health,
            },
        }
    }

    fn capture_log() -> (OutputSink, Arc<Mutex<Vec<String>>>) {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let captured = lines.clone();
        (
            Arc::new(move |line: OutputLine| captured.lock().push(line.text)),
            lines,
        )
    }

    fn create_notifier(config: &cluster_config::Notify) -> (Notifier, Arc<Mutex<Vec<String>>>) {
        let (log, lines) = capture_log();
        let notifier = Notifier::new(log);
        notifier.configure_channels(config).unwrap();
        (notifier, lines)
    }

    fn wait_for(description: &str, condition: impl Fn() -> bool) {
        let end = Instant::now() + Duration::from_secs(60);
        while !condition() {
            assert!(Instant::now() < end, "{description} did not happen");
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn notify_config_with_shell_command(script: String) -> cluster_config::Notify {
        cluster_config::Notify {
            command: Some(vec!["sh".into(), "-c".into(), script]),
            ..cluster_config::Notify::default()
        }
    }

    fn count_lines(path: &Path) -> usize {
        fs::read_to_string(path).unwrap_or_default().lines().count()
    }

    /// Serves one HTTP request with `status` and returns the request.
    fn serve_request(listener: &TcpListener, status: &str) -> String {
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
    fn command_receives_notification_on_stdin_and_in_environment() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("told");
        let script = format!(
            "{{ cat; echo; echo $UNDERSTUDY_MODULE $UNDERSTUDY_EVENT $UNDERSTUDY_TEXT; }} > {}",
            path.display()
        );
        let (notifier, _) = create_notifier(&notify_config_with_shell_command(script));
        notifier.queue_notification(&sample_notification("node2 is silent."));
        wait_for("the command", || count_lines(&path) == 2);
        let output = fs::read_to_string(&path).unwrap();
        let (json, env_line) = output.split_once('\n').unwrap();
        let json: serde_json::Value = serde_json::from_str(json).unwrap();
        assert_eq!(
            (&json["schema"], &json["level"], &json["summary"]["code"]),
            (&1.into(), &"warning".into(), &"node_unreachable".into())
        );
        assert!(humantime::parse_rfc3339(json["time"].as_str().unwrap()).is_ok());
        assert_eq!(env_line.trim(), "db unprotected node2 is silent.");
    }

    #[test]
    fn queue_overflow_drops_oldest_and_is_logged() {
        let temp = tempfile::tempdir().unwrap();
        let (path, go) = (temp.path().join("told"), temp.path().join("go"));
        let script = format!(
            "echo $UNDERSTUDY_TEXT >> {0}; while [ ! -e {1} ]; do sleep 0.05; done",
            path.display(),
            go.display()
        );
        let (notifier, lines) = create_notifier(&notify_config_with_shell_command(script));
        notifier.queue_notification(&sample_notification("first"));
        wait_for("the first", || count_lines(&path) == 1);
        (0..limits::NOTIFY_QUEUE_CAPACITY + 3).for_each(|number| {
            notifier.queue_notification(&sample_notification(&number.to_string()))
        });
        fs::write(go, "").unwrap();
        wait_for("the others", || {
            count_lines(&path) == limits::NOTIFY_QUEUE_CAPACITY + 1
        });
        let output = fs::read_to_string(&path).unwrap();
        assert_eq!(output.lines().nth(1), Some("3"));
        assert!(
            lines
                .lock()
                .iter()
                .any(|line| line.starts_with("notifications were dropped (3 in total)"))
        );
    }

    #[test]
    fn failing_channel_is_retried_without_blocking_others() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("told");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/secret", listener.local_addr().unwrap());
        let config = cluster_config::Notify {
            webhook: Some(url),
            ..notify_config_with_shell_command(format!("echo told > {}", path.display()))
        };
        let (notifier, lines) = create_notifier(&config);
        notifier.queue_notification(&sample_notification("once"));
        let first = serve_request(&listener, "503 Later");
        wait_for("the command", || count_lines(&path) == 1);
        assert_eq!(serve_request(&listener, "204 Fine"), first);
        assert!(
            first.starts_with("POST /secret")
                && first
                    .to_lowercase()
                    .contains("content-type: application/json")
        );
        let lines = lines.lock();
        assert!(
            lines.len() == 1
                && lines[0].contains("will be retried")
                && !lines[0].contains("secret"),
            "{lines:?}"
        );
    }

    fn listen_for_webhook() -> (TcpListener, cluster_config::Notify) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let config = cluster_config::Notify {
            webhook: Some(format!("http://{}/hook", listener.local_addr().unwrap())),
            ..cluster_config::Notify::default()
        };
        (listener, config)
    }

    #[test]
    fn only_a_success_of_the_webhook_itself_counts_as_sent() {
        for code in [200, 202, 204, 301, 302, 303, 304, 307, 308, 400, 404, 500] {
            let (listener, config) = listen_for_webhook();
            let results = thread::scope(|scope| {
                let status = format!("{code} Answer\r\nLocation: /elsewhere");
                let listener = &listener;
                scope.spawn(move || serve_request(listener, &status));
                send_test_notification(&config, "demo", "node1")
            });

            match &results[0].1 {
                Ok(()) => assert!(code < 300, "{code}"),
                Err(err) => assert!(code >= 300 && err.to_string().contains(&code.to_string())),
            }
            listener.set_nonblocking(true).unwrap();
            assert!(listener.accept().is_err(), "{code} was followed");
        }
    }

    #[test]
    fn refused_notification_is_reported_and_holds_back_no_later_one() {
        let (listener, config) = listen_for_webhook();
        let (notifier, _) = create_notifier(&config);
        let conditions = || format!("{:?}", notifier.list_conditions("node1"));

        notifier.queue_notification(&sample_notification("first"));
        serve_request(&listener, "400 Invalid");
        wait_for("the warning", || conditions().contains("was discarded"));

        notifier.queue_notification(&sample_notification("second"));
        assert!(serve_request(&listener, "204 Fine").contains("second"));
        wait_for("its end", || conditions() == "[]");
    }

    #[test]
    fn every_variable_is_known_to_the_check_of_a_webhook_body() {
        let names = sample_notification("")
            .template_variables()
            .map(|(name, _)| name);
        assert_eq!(names, cluster_config::notification::VARIABLES);
    }

    #[test]
    fn invalid_port_and_missing_recipient_do_not_count_as_sent() {
        let config = cluster_config::Notify {
            webhook: Some("http://127.0.0.1:80800/".into()),
            mail: Some(cluster_config::Smtp {
                server: "smtps://localhost".into(),
                from: "a@example.org".into(),
                to: Vec::new(),
            }),
            ..cluster_config::Notify::default()
        };
        let results = send_test_notification(&config, "shop", "a");
        assert!(matches!(results[0].1, Err(DeliveryError::Url(_))));
        assert!(matches!(results[1].1, Err(DeliveryError::Recipients(_))));
    }

    #[test]
    fn notify_without_channels_does_nothing() {
        let (notifier, _) = create_notifier(&notify_config_with_shell_command("true".into()));
        assert!(notifier.is_configured());
        notifier
            .configure_channels(&cluster_config::Notify::default())
            .unwrap();
        assert!(!notifier.is_configured());
        notifier.queue_notification(&sample_notification("no channel is configured"));
    }
}
