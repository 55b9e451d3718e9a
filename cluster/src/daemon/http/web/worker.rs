//! The code of the web process. It has one thread, and its standard input is the control socket.

use super::protocol::{
    ACK, Connection, ConnectionSettings, Credentials, Decoded, ParsedRequest, RawBody, Reply,
    read_message, write_message,
};
use super::{proxy_protocol, sandbox};
use crate::daemon::http::limits;
use axum::body::{Body, to_bytes};
use axum::extract::Query;
use axum::http::{Request, Response, Uri, header};
use axum_server::accept::Accept;
use axum_server::tls_rustls::{RustlsAcceptor, RustlsConfig};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_bytes::ByteBuf;
use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, Interest};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Mutex;
use tokio::time::timeout;

pub(super) const SUBCOMMAND: &str = "web-process";

/// Runs a web process if the arguments request one. Call it before any thread is started.
pub fn run_if_requested() -> Option<ExitCode> {
    if std::env::args_os().nth(1)? != SUBCOMMAND {
        return None;
    }
    // A panic fails only its connection. Its message is omitted, because it may quote a password.
    std::panic::set_hook(Box::new(|panic| {
        if let Some(location) = panic.location() {
            report_error(&format!("panic at {location}; please report this bug"));
        }
    }));
    let Err(err) = run();
    report_error(&err.to_string());
    Some(ExitCode::FAILURE)
}

fn report_error(text: &str) {
    let _ = rustix::io::write(io::stdin(), text.as_bytes());
}

/// Serves connections until the daemon closes the control socket.
fn run() -> io::Result<Infallible> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    // The random number generator opens files when it is first used.
    aws_lc_rs::rand::fill(&mut [0]).map_err(|_| io::Error::other("no source of random numbers"))?;
    let control = io::stdin().as_fd().try_clone_to_owned()?;
    sandbox::confine()?;
    runtime.block_on(async {
        let control = UnixStream::from_std(control.into())?;
        loop {
            rustix::io::write(&control, ACK)?;
            let receive = || Connection::receive(&control);
            spawn_connection(control.async_io(Interest::READABLE, receive).await?);
        }
    })
}

/// Serves a connection in a new task. An error only closes the connection.
pub(super) fn spawn_connection(connection: Connection) {
    let serving = Box::pin(serve_connection(connection));
    tokio::spawn(timeout(limits::CONNECTION_LIFETIME, serving));
}

async fn serve_connection(connection: Connection) -> io::Result<()> {
    let mut client = TcpStream::from_std(connection.client.into())?;
    let mut channel = UnixStream::from_std(connection.channel.into())?;
    let settings: ConnectionSettings = read_message(&mut channel, limits::REPLY_BYTES).await?;
    let mut exchange = Exchange {
        channel: Mutex::new(channel),
        max_body_bytes: settings.max_body_bytes,
        has_proxy_header: false,
    };
    if let Some(certificates) = settings.tls {
        let config = RustlsConfig::from_config(Arc::new(certificates.into_server_config()));
        let acceptor = RustlsAcceptor::new(config).handshake_timeout(limits::HANDSHAKE_TIMEOUT);
        let (client, _) = acceptor.accept(client, ()).await?;
        return exchange.serve(client).await;
    }
    let reading = proxy_protocol::read_preamble(&mut client);
    let preamble = timeout(limits::HEAD_TIMEOUT, reading).await??;
    exchange.has_proxy_header = preamble.has_proxy_header;
    let (reader, writer) = client.into_split();
    let reader = io::Cursor::new(preamble.request_start).chain(reader);
    exchange.serve(tokio::io::join(reader, writer)).await
}

/// The request of one connection, and its response.
struct Exchange {
    channel: Mutex<UnixStream>,
    max_body_bytes: usize,
    has_proxy_header: bool,
}

impl Exchange {
    async fn serve(&self, client: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let service = service_fn(|request| self.forward(request));
        http1::Builder::new()
            // Allow one request per connection, so that no client holds a slot between requests.
            .keep_alive(false)
            .timer(TokioTimer::new())
            .header_read_timeout(limits::HEAD_TIMEOUT)
            .max_buf_size(limits::HEAD_BYTES)
            .serve_connection(TokioIo::new(client), service)
            .await
            .map_err(io::Error::other)
    }

    async fn forward(&self, request: Request<Incoming>) -> io::Result<Response<Body>> {
        let request = self.parse(request).await;
        let mut channel = self.channel.lock().await;
        write_message(&mut channel, &request).await?;
        let reply: Reply = read_message(&mut channel, limits::REPLY_BYTES).await?;
        let mut response = Response::builder().status(reply.status);
        for (name, value) in reply.headers {
            response = response.header(name, value.into_vec());
        }
        let body = Body::from(reply.body.into_vec());
        response.body(body).map_err(io::Error::other)
    }

    async fn parse(&self, request: Request<Incoming>) -> ParsedRequest {
        let (head, body) = request.into_parts();
        let body = match self.max_body_bytes {
            0 => None,
            limit => to_bytes(Body::new(body), limit).await.ok(),
        };
        let target = head.uri.path_and_query();
        let authorization = head.headers.get(header::AUTHORIZATION);
        let login = decode_login(&head.uri, body.as_deref().unwrap_or_default());
        ParsedRequest {
            has_proxy_header: self.has_proxy_header,
            method: head.method.to_string(),
            target: target.map_or("/", |target| target.as_str()).to_owned(),
            authorization: authorization.and_then(|value| Some(value.to_str().ok()?.to_owned())),
            // The reason quotes the input.
            login: login.map_err(|reason| reason.chars().take(limits::WEB_ERROR_BYTES).collect()),
            body: RawBody(body.map(ByteBuf::from)),
        }
    }
}

/// Decodes a request as a login. Only the daemon knows the routes,
/// so this is tried for all of them.
fn decode_login(uri: &Uri, body: &[u8]) -> Decoded<Credentials> {
    let query = Query::<Vec<(String, String)>>::try_from_uri(uri).map_err(|err| err.body_text())?;
    match query.first() {
        Some((name, _)) => Err(format!("unknown query parameter `{name}`")),
        None if body.is_empty() => Ok(Credentials::default()),
        None => serde_json::from_slice(body).map_err(|err| err.to_string()),
    }
}
