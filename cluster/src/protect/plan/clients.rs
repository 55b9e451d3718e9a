//! Chooses the clients that judge the test of `protect`.

use super::{Options, Refusal};
use crate::protect::facts::{Facts, Reach};
use cluster_api::protect::{ClientKind, ProtectionPlan, TestClient};
use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeSet;
use ureq::http::Uri;

/// The ports that speak HTTP by convention. No other is tried, because a server of another
/// protocol may store or print the request.
const HTTP_PORTS: &[u16] = &[80, 3000, 8000, 8008, 8080, 8081, 8888];
const HTTPS_PORTS: &[u16] = &[443, 8443];

/// Returns the TCP ports that the application has open on all addresses.
pub(super) fn list_open_ports(facts: &Facts) -> BTreeSet<u16> {
    let open = facts.ports.iter().filter(|port| port.reach == Reach::All);
    open.map(|port| port.number).collect()
}

/// Adds the operator's clients to `plan`, or else those for the HTTP ports among `open_ports`.
pub fn add_clients(
    plan: &mut ProtectionPlan,
    open_ports: &BTreeSet<u16>,
    options: &Options,
) -> Result<(), Refusal> {
    let mut kinds = list_chosen_clients(options)?;
    let Some(address) = find_virtual_ip(options) else {
        return match kinds.is_empty() {
            true => Ok(()),
            false => Err(Refusal::ClientWithoutAddress),
        };
    };

    if kinds.is_empty() && !options.skips_test {
        let urls = list_probable_urls(open_ports, address);
        plan.notes.push(describe_default_test(&urls));
        kinds = urls.into_iter().map(ClientKind::FoundUrl).collect();
    }
    plan.task.clients = Vec::from_iter(kinds.into_iter().map(|kind| TestClient { address, kind }));
    Ok(())
}

fn find_virtual_ip(options: &Options) -> Option<IpAddr> {
    let text = options.address.as_ref().or(options.values.get("address"))?;
    text.split('/').next()?.trim().parse().ok()
}

fn list_chosen_clients(options: &Options) -> Result<Vec<ClientKind>, Refusal> {
    let mut kinds = Vec::new();
    if let Some(text) = &options.test_url {
        let uri = Uri::try_from(text.trim()).map_err(|_| Refusal::InvalidTestUrl)?;
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        if !is_http || uri.host().is_none_or(str::is_empty) {
            return Err(Refusal::InvalidTestUrl);
        }
        kinds.push(ClientKind::Url(uri.to_string()));
    }

    if let Some(command) = &options.test_command {
        // The shell would report a success.
        if command.trim().is_empty() {
            return Err(Refusal::EmptyTestCommand);
        }
        kinds.push(ClientKind::Command(command.clone()));
    }
    Ok(kinds)
}

fn list_probable_urls(open_ports: &BTreeSet<u16>, address: IpAddr) -> Vec<String> {
    let mut urls = Vec::new();
    for &number in open_ports {
        let server = SocketAddr::new(address, number);
        if HTTP_PORTS.contains(&number) {
            urls.push(format!("http://{server}/"));
        } else if HTTPS_PORTS.contains(&number) {
            urls.push(format!("https://{server}/"));
        }
    }
    urls
}

fn describe_default_test(urls: &[String]) -> String {
    if urls.is_empty() {
        return "The test shows only that the application starts on each node. To let a client \
                judge it, add --test-url or --test-command."
            .into();
    }
    format!(
        "The test requests {} from each node, and compares the status codes.",
        urls.join(" and ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protect::facts::Port;

    fn choose(options: &Options) -> Result<Vec<ClientKind>, Refusal> {
        let ports = [
            (80, Reach::All),
            (443, Reach::All),
            (8080, Reach::Loopback),
            (9100, Reach::All),
        ];
        let ports = ports.map(|(number, reach)| Port {
            number,
            unit: "shop.service".into(),
            is_on_loopback: true,
            reach,
        });
        let facts = Facts {
            ports: ports.into(),
            ..Facts::default()
        };
        let mut plan = ProtectionPlan::default();
        add_clients(&mut plan, &list_open_ports(&facts), options)?;
        Ok(plan.task.clients.into_iter().map(|one| one.kind).collect())
    }

    fn make_options() -> Options {
        Options {
            address: Some("fd00::100/64".into()),
            ..Options::default()
        }
    }

    #[test]
    fn only_conventional_ports_get_a_request_unasked() {
        let urls = ["http://[fd00::100]:80/", "https://[fd00::100]:443/"];
        let expected = urls.map(|url| ClientKind::FoundUrl(url.into()));
        assert_eq!(choose(&make_options()).unwrap(), expected);
    }

    #[test]
    fn client_that_could_prove_nothing_is_refused() {
        let mut options = make_options();
        for url in ["", "shop", "/health", "shop:80", "ftp://shop", "http://a b"] {
            options.test_url = Some(url.into());
            assert_eq!(choose(&options), Err(Refusal::InvalidTestUrl), "{url}");
        }

        options.test_url = Some(" HTTP://shop/a?b\r\n".into());
        let expected = [ClientKind::Url("http://shop/a?b".into())];
        assert_eq!(choose(&options).unwrap(), expected);

        options.address = None;
        assert_eq!(choose(&options), Err(Refusal::ClientWithoutAddress));
        options.test_command = Some(" ".into());
        assert_eq!(choose(&options), Err(Refusal::EmptyTestCommand));
    }
}
