//! Mails a notification to one recipient, so that the server's answer concerns only that one.

use super::{DeliveryError, Notification};
use crate::module::hostname::read_hostname;
use crate::module::limits;
use cluster_config::{Smtp, is_valid_hostname};
use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp;
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::response::{Category, Code};
use lettre::{Message, SmtpTransport, Transport};
use parking_lot::Mutex;
use std::sync::mpsc;
use std::time::Duration;

/// Providers limit the connections of an account, so the recipients take turns.
static CONNECTION: Mutex<()> = Mutex::new(());

pub(super) fn send(
    mail: &Smtp,
    recipient: &str,
    time: &str,
    notification: &Notification,
) -> Result<(), DeliveryError> {
    let from = parse_mailbox(&mail.from)?;
    let own_name = choose_own_name(&read_hostname(), from.email.domain());
    let message_id = format!("<{}@{own_name}>", derive_message_key(time, notification));
    let envelope = Envelope::new(
        Some(from.email.clone()),
        vec![parse_mailbox(recipient)?.email],
    )?;

    let mut message = Message::builder()
        .from(from)
        .envelope(envelope)
        .message_id(Some(message_id))
        .header(ContentType::TEXT_PLAIN);
    // An invalid address fails its own delivery above, and must not fail that of the others.
    for to in mail.to.iter().filter_map(|to| to.parse().ok()) {
        message = message.to(to);
    }
    let [.., (_, title), (_, text)] = notification.template_variables();
    let text = format!(
        "{text}\n\n-- \nSent by {} in cluster {}. Run `understudy status` for details.\n",
        notification.node, notification.cluster
    );
    let message = message
        .subject(format!("[{}] {title}", notification.cluster))
        .body(text)?;

    let server = build_transport(&mail.server, &own_name)?;
    send_within(server, message, limits::MAIL_DEADLINE)
}

/// The library limits only each read, and cannot be interrupted. An exchange that overruns is left
/// to its thread, and [`CONNECTION`] keeps further ones from beginning meanwhile.
fn send_within(
    server: SmtpTransport,
    message: Message,
    deadline: Duration,
) -> Result<(), DeliveryError> {
    let (sender, results) = mpsc::sync_channel(1);
    let exchange = move || {
        if let Some(_connection) = CONNECTION.try_lock_for(deadline / 2) {
            let _ = sender.send(server.send(&message));
        }
    };
    let thread = std::thread::Builder::new().name("mail".into());
    thread.spawn(exchange).map_err(DeliveryError::Thread)?;

    let result = results.recv_timeout(deadline);
    result.map_err(|_| DeliveryError::MailTimeout(deadline))??;
    Ok(())
}

/// Returns true if `err` permanently refuses one message. A refused login (53x) affects all of them
/// until it is repaired, so they are kept.
pub(super) fn refuses_message(err: &smtp::Error) -> bool {
    let is_about_login = |code: Code| code.category == Category::Unspecified3;
    err.is_permanent() && !err.status().is_some_and(is_about_login)
}

fn parse_mailbox(text: &str) -> Result<Mailbox, DeliveryError> {
    text.parse().map_err(|source| DeliveryError::MailAddress {
        address: text.to_owned(),
        source,
    })
}

/// Returns a name for the greeting. Strict servers refuse one that is not fully qualified.
fn choose_own_name(hostname: &str, sender_domain: &str) -> String {
    let is_qualified = |name: &&str| name.contains('.') && is_valid_hostname(name);
    let name = [hostname, sender_domain].into_iter().find(is_qualified);
    name.unwrap_or("understudy.invalid").to_owned()
}

/// Returns the same key for every recipient and retry, so that a mailbox can drop a duplicate.
fn derive_message_key(time: &str, notification: &Notification) -> String {
    let content = notification.to_json(time, notification.template_variables());
    blake3::hash(content.as_bytes()).to_hex()[..32].to_owned()
}

fn build_transport(server: &str, own_name: &str) -> Result<SmtpTransport, DeliveryError> {
    // TLS is mandatory: `smtp` uses STARTTLS, and `smtps` uses implicit TLS.
    let url = if server.starts_with("smtp://") {
        format!("{server}?tls=required")
    } else {
        server.to_owned()
    };
    let mut builder = SmtpTransport::from_url(&url)?.timeout(Some(limits::MAIL_TIMEOUT));

    // The library takes the path of the URL as the name.
    let has_path = server.split('/').nth(3).is_some_and(|it| !it.is_empty());
    if !has_path {
        builder = builder.hello_name(ClientId::Domain(own_name.to_owned()));
    }
    Ok(builder.build())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a message to a server that writes `greeting` and then stays silent.
    fn send_to_server(greeting: &'static str, deadline: Duration) -> DeliveryError {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = std::thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            std::io::Write::write_all(&mut client, greeting.as_bytes()).unwrap();
            client
        });
        let transport = SmtpTransport::builder_dangerous("127.0.0.1").port(port);
        let address = parse_mailbox("a@example.org").unwrap();
        let message = Message::builder().from(address.clone()).to(address);
        let message = message.body(String::new()).unwrap();

        let result = send_within(transport.build(), message, deadline);
        drop(server.join().unwrap());
        result.unwrap_err()
    }

    #[test]
    fn only_a_refused_message_is_given_up_and_no_exchange_is_endless() {
        let long = Duration::from_secs(60);
        assert!(send_to_server("550 no\r\n", long).is_permanent());
        assert!(!send_to_server("535 wrong password\r\n", long).is_permanent());
        assert!(!send_to_server("451 later\r\n", long).is_permanent());

        let err = send_to_server("220-wait\r\n", Duration::from_millis(200));
        assert!(matches!(err, DeliveryError::MailTimeout(_)), "{err}");
    }

    #[test]
    fn greeting_is_always_a_qualified_name() {
        for (hostname, domain, expected) in [
            ("db1.example.com", "example.org", "db1.example.com"),
            ("db1", "example.org", "example.org"),
            ("db_1.lan", "example.org", "example.org"),
            ("", "localhost", "understudy.invalid"),
        ] {
            assert_eq!(choose_own_name(hostname, domain), expected);
        }
    }
}
