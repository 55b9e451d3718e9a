//! Uses an application as its clients do, for the test of `protect`.

use crate::module::audit::sanitize;
use crate::module::limits::MAX_REDIRECTS;
use crate::module::process::CommandSpec;
use cluster_api::protect::{ClientKind, ClientOutcome, TestClient};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use ureq::Agent;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::tls::{RootCerts, TlsConfig};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};

/// The limit of one run of a command. The locks of the operation are not renewed meanwhile.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit of a request with its redirects. One run makes at most two.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `client` once.
pub fn run_client(client: &TestClient) -> ClientOutcome {
    let result = match &client.kind {
        ClientKind::Command(command) => run_command(command, client.address),
        ClientKind::Url(url) => request_page(url, client.address, Certificate::Verified),
        ClientKind::FoundUrl(url) => request_page(url, client.address, Certificate::Any),
    };
    result.unwrap_or_else(|reason| ClientOutcome::Failure(sanitize(&reason)))
}

fn run_command(command: &str, address: IpAddr) -> Result<ClientOutcome, String> {
    // Every user can read the arguments of a process, and the command may contain a password.
    let mut spec = CommandSpec::new(["/bin/sh", "-c", r#"eval "$UNDERSTUDY_TEST_COMMAND""#]);
    spec.environment = vec![
        ("UNDERSTUDY_TEST_COMMAND".into(), command.into()),
        ("UNDERSTUDY_VIRTUAL_IP".into(), address.to_string()),
    ];

    spec.run(None, COMMAND_TIMEOUT)
        .and_then(|run| run.require_success("the command", COMMAND_TIMEOUT))
        .map(|_| ClientOutcome::Success)
        .map_err(|err| err.to_string())
}

/// The certificates that a request accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Certificate {
    Verified,
    Any,
}

fn request_page(
    url: &str,
    address: IpAddr,
    certificate: Certificate,
) -> Result<ClientOutcome, String> {
    let uri = Uri::try_from(url).map_err(|err| err.to_string())?;
    let request = |max_redirects| {
        let resolver = FixedAddress {
            host: uri.host().unwrap_or_default().to_owned(),
            address,
        };
        let config = build_config(max_redirects, certificate);
        let agent = Agent::with_parts(config, DefaultConnector::new(), resolver);
        agent.get(&uri).call().map(|response| response.status())
    };

    let mut status = request(0).map_err(|err| err.to_string())?;
    if status.is_redirection() {
        status = match request(MAX_REDIRECTS) {
            Ok(last) => last,
            // Another host, such as that of a single sign-on, is not part of the test.
            Err(ureq::Error::HostNotFound) => status,
            Err(err) => return Err(format!("after a redirect: {err}")),
        };
    }
    Ok(ClientOutcome::Status(status.as_u16()))
}

fn build_config(max_redirects: u32, certificate: Certificate) -> Config {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::PlatformVerifier)
        .disable_verification(certificate == Certificate::Any)
        .unversioned_rustls_crypto_provider(provider)
        .build();

    Agent::config_builder()
        .timeout_global(Some(REQUEST_TIMEOUT))
        .http_status_as_error(false)
        .max_redirects(max_redirects)
        .proxy(None)
        .user_agent("understudy-protect")
        .tls_config(tls)
        .build()
}

/// Resolves one host to the virtual IP, and no other. Its DNS record may still name the old server.
#[derive(Debug)]
struct FixedAddress {
    host: String,
    address: IpAddr,
}

impl Resolver for FixedAddress {
    fn resolve(
        &self,
        uri: &Uri,
        _: &Config,
        _: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let host = uri.host().unwrap_or_default();
        if !host.eq_ignore_ascii_case(&self.host) {
            return Err(ureq::Error::HostNotFound);
        }

        let default_port = match uri.scheme_str() {
            Some("https") => 443,
            _ => 80,
        };
        let port = uri.port_u16().unwrap_or(default_port);
        let mut addresses = self.empty();
        addresses.push(SocketAddr::new(self.address, port));
        Ok(addresses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
    use std::net::{Ipv4Addr, TcpListener};

    fn run(kind: ClientKind) -> ClientOutcome {
        let address = Ipv4Addr::LOCALHOST.into();
        run_client(&TestClient { address, kind })
    }

    /// Requests a page of `shop.invalid` from a server that sends the `responses` in turn.
    fn request_from(responses: &[&str]) -> ClientOutcome {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = format!("shop.invalid:{}", listener.local_addr().unwrap().port());
        let serve = || {
            for response in responses {
                let (stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
                assert!(head.contains(&format!("host: {host}")), "{head:?}");
                let end = "Connection: close\r\nContent-Length: 0\r\n\r\n";
                write!(&stream, "HTTP/1.1 {response}\r\n{end}").unwrap();
            }
        };
        std::thread::scope(|threads| {
            threads.spawn(serve);
            run(ClientKind::Url(format!("http://{host}/")))
        })
    }

    #[test]
    fn redirects_are_followed_only_within_the_host() {
        let login = "302 Found\r\nLocation: /login";
        let outcome = request_from(&[login, login, "500 Error"]);
        assert_eq!(outcome, ClientOutcome::Status(500));

        let elsewhere = "302 Found\r\nLocation: http://sso.invalid/";
        assert_eq!(request_from(&[elsewhere; 2]), ClientOutcome::Status(302));
    }

    #[test]
    fn command_gets_the_address_and_is_judged_by_its_exit_code() {
        let run_text = |text: &str| run(ClientKind::Command(text.into()));
        let success = run_text(r#"test "$UNDERSTUDY_VIRTUAL_IP" = 127.0.0.1"#);
        assert_eq!(success, ClientOutcome::Success);

        let ClientOutcome::Failure(reason) = run_text("KEY=zqsecret; echo no rows; exit 4") else {
            panic!("the command has passed");
        };
        assert!(reason.contains("no rows") && !reason.contains("zqsecret"));
    }
}
