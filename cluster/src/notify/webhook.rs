//! Posts a notification to a webhook. Errors never include the URL, which often contains a secret.

use super::{DeliveryError, Notification};
use crate::module::limits;
use cluster_config::notification::substitute;
use serde_json::json;
use std::sync::Arc;
use ureq::http::StatusCode;
use ureq::tls::{RootCerts, TlsConfig};

const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Returns true if `status` refuses the content of a request, and not every request.
pub(super) fn refuses_content(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY
    )
}

/// Succeeds only if the server at `url` has itself accepted the notification.
pub(super) fn post(
    url: &str,
    template: Option<&str>,
    time: &str,
    notification: &Notification,
) -> Result<(), DeliveryError> {
    // The client would replace an invalid port with the default.
    url::Url::parse(url)?;

    let is_json =
        template.is_none_or(|template| serde_json::from_str::<serde_json::Value>(template).is_ok());
    let variables = list_variables(notification);
    let body = match template {
        Some(template) => fill_template(template, is_json, &variables),
        None => notification.to_json(time, variables),
    };
    let kind = if is_json {
        "application/json"
    } else {
        "text/plain; charset=utf-8"
    };

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::PlatformVerifier)
        .unversioned_rustls_crypto_provider(provider)
        .build();
    // Following a redirect would turn the request into a GET without a body.
    let config = ureq::Agent::config_builder()
        .max_redirects(0)
        .http_status_as_error(false)
        .timeout_global(Some(limits::WEBHOOK_TIMEOUT))
        .user_agent("understudy")
        .tls_config(tls)
        .build();

    let response = ureq::Agent::new_with_config(config)
        .post(url)
        .header("Content-Type", kind)
        .send(body.as_bytes())?;
    match response.status() {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => Err(DeliveryError::Redirect(status)),
        status => Err(DeliveryError::HttpStatus(status)),
    }
}

fn list_variables(notification: &Notification) -> [(&'static str, String); 10] {
    let mut variables = notification.template_variables();
    let [.., (_, title), (_, text)] = &mut variables;
    *title = defuse_chat_markup(title);
    *text = defuse_chat_markup(text);
    variables
}

/// Keeps `text` from mentioning people or disguising a link in a chat.
///
/// The service behind a URL is unknown, and only some would decode an escape such as `&lt;`. The
/// result therefore reads the same everywhere.
fn defuse_chat_markup(text: &str) -> String {
    let mut defused = String::with_capacity(text.len());
    let mut previous = ' ';
    for character in text.chars() {
        match character {
            '<' => defused.push('‹'),
            '@' if !previous.is_alphanumeric() => defused.extend(['@', ZERO_WIDTH_SPACE]),
            '(' if previous == ']' => defused.extend([ZERO_WIDTH_SPACE, '(']),
            other => defused.push(other),
        }
        previous = character;
    }
    defused
}

/// Replaces each `{name}` in `template`, but none in a value. Values are escaped if `is_json`.
fn fill_template(template: &str, is_json: bool, variables: &[(&str, String)]) -> String {
    substitute(template, |name| {
        let (_, value) = variables.iter().find(|(known, _)| *known == name)?;
        if !is_json {
            return Some(value.clone());
        }
        let quoted = json!(value).to_string();
        Some(quoted[1..quoted.len() - 1].to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::tests::sample_notification;

    #[test]
    fn webhook_template_is_filled_and_escaped() {
        let variables = list_variables(&sample_notification("it said \"no\" to {node}"));
        let template = r#"{"text": "{title}: {text}", "do": "{action}"}"#;
        let json: serde_json::Value =
            serde_json::from_str(&fill_template(template, true, &variables)).unwrap();

        assert_eq!(
            json["text"],
            "node2 is unreachable: it said \"no\" to {node}"
        );
        assert_eq!(json["do"], "trigger");
        assert_eq!(
            fill_template("{module}: {text}", false, &variables),
            "db: it said \"no\" to {node}"
        );
    }

    #[test]
    fn no_value_is_taken_for_a_template() {
        let variables = [("title", "{text}".into()), ("text", "{title}".into())];
        assert_eq!(
            fill_template("{{title}} {text} {other} {", false, &variables),
            "{{text}} {title} {other} {"
        );
    }

    #[test]
    fn quoted_output_has_no_mentions_or_links() {
        let output = "<!channel> <@U1> <https://a.example|b> @here (@all) [b](https://a.example)";
        let variables = list_variables(&sample_notification(output));
        let body = fill_template("<!here> {text}", false, &variables);

        let text = body.strip_prefix("<!here> ").unwrap();
        for markup in ["<", "@U1", "@here", "@all", "]("] {
            assert!(!text.contains(markup), "{markup} in {text}");
        }
        let advice = "run `systemctl status postgresql@15-main > log`";
        assert_eq!(defuse_chat_markup(advice), advice);
    }
}
