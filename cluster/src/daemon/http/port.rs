//! Accepts connections, passes them to a web process, and answers the requests that it returns.
//!
//! The daemon never reads from a client. It accepts the connection itself, so the web process can
//! forge neither the client's address nor the port.

use super::limits;
use super::supervise::Serving;
use super::tls::CertificateChoice;
use super::web::WebProcess;
use super::web::protocol::{
    Connection, ConnectionSettings, ParsedRequest, Reply, read_message, write_message,
};
use axum::Router;
use axum::body::to_bytes;
use axum::extract::ConnectInfo;
use axum::response::Response;
use fsrepl_net::connection_limiter::{PortSlot, PortSlots};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use rustix::net::{Shutdown, shutdown};
use serde_bytes::ByteBuf;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::time::{sleep, timeout};

/// The protocol below HTTP.
#[derive(Clone)]
pub enum Transport {
    Plain {
        /// The routes of a connection that has a PROXY protocol header. Its peer may be a proxy on
        /// this host, which must not pass the privileges of loopback on to its clients.
        proxied_routes: Router,
    },
    /// TLS, with a function that returns the current certificates.
    Tls(Arc<dyn Fn() -> CertificateChoice + Send + Sync>),
}

/// The settings of one HTTP server.
#[derive(Clone)]
pub struct Port {
    pub process: WebProcess,
    pub slots: Arc<PortSlots>,
    pub transport: Transport,
    /// Handlers can extract the client's `SocketAddr`. See also [`ParsedRequest::into_http`].
    pub routes: Router,
    /// 0 if bodies are ignored.
    pub max_body_bytes: usize,
}

/// A client's socket. Its connection ends on drop, even if the web process keeps it open.
struct DisconnectOnDrop(OwnedFd);

impl Drop for DisconnectOnDrop {
    fn drop(&mut self) {
        // An error only means that the client has disconnected.
        let _ = shutdown(&self.0, Shutdown::Both);
    }
}

impl Port {
    /// Returns the server of `listener`. Dropping it does not close the connections that it has
    /// accepted. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the listener cannot be used.
    pub fn serve(self, listener: std::net::TcpListener) -> io::Result<Serving> {
        listener.set_nonblocking(true)?;
        let (port, listener) = (Arc::new(self), TcpListener::from_std(listener)?);
        Ok(Box::pin(async move {
            loop {
                match listener.accept().await {
                    Ok((client, from)) => _ = port.clone().admit(client, from).await,
                    Err(_) => sleep(limits::ACCEPT_PAUSE).await,
                }
            }
        }))
    }

    /// Begins to serve a client. Returns `None` if its connection was closed instead.
    async fn admit(self: Arc<Port>, client: TcpStream, from: SocketAddr) -> Option<()> {
        let (channel, remote) = UnixStream::pair().ok()?;
        // An eviction shuts the channel down, which ends the task below. The web process might not
        // notice if only the client's socket were shut down.
        let slot = self.slots.acquire(from.ip(), &channel)?;
        let disconnect = DisconnectOnDrop(client.as_fd().try_clone_to_owned().ok()?);
        client.set_nodelay(true).ok()?;
        let connection = Connection {
            client: client.into_std().ok()?.into(),
            channel: remote.into_std().ok()?.into(),
        };
        let permit = self.process.submit(connection).await?;
        tokio::spawn(async move {
            let _held = (permit, disconnect);
            timeout(
                limits::CONNECTION_LIFETIME,
                self.answer(channel, from, slot),
            )
            .await
        });
        Some(())
    }

    async fn answer(
        &self,
        mut channel: UnixStream,
        from: SocketAddr,
        slot: PortSlot,
    ) -> io::Result<()> {
        let settings = ConnectionSettings {
            tls: match &self.transport {
                Transport::Plain { .. } => None,
                Transport::Tls(select_certificates) => Some(select_certificates()),
            },
            max_body_bytes: self.max_body_bytes,
        };
        write_message(&mut channel, &settings).await?;
        // The message of a login contains its input twice: raw and decoded.
        let max_bytes = 2 * (limits::HEAD_BYTES + self.max_body_bytes);
        let request: ParsedRequest = read_message(&mut channel, max_bytes).await?;
        let routes = match &self.transport {
            Transport::Plain { proxied_routes } if request.has_proxy_header => proxied_routes,
            _ => &self.routes,
        };
        let mut request = request.into_http()?;
        request.extensions_mut().insert(ConnectInfo(from));
        let routing = TowerToHyperService::new(routes.clone()).call(request);
        let Ok(response) = tokio::select! {
            response = routing => response,
            // The client has disconnected or was evicted.
            _ = channel.read_u8() => return Ok(()),
        };
        // On a TLS port, a client must authenticate to be protected from eviction.
        if settings.tls.is_none() {
            slot.mark_trusted();
        }
        write_message(&mut channel, &build_reply(response).await?).await?;
        // The slot stays occupied until the response has been sent.
        let _ = channel.read_u8().await;
        Ok(())
    }
}

async fn build_reply(response: Response) -> io::Result<Reply> {
    let (head, body) = response.into_parts();
    let body = to_bytes(body, limits::REPLY_BYTES).await;
    let headers = head.headers.iter();
    Ok(Reply {
        status: head.status.as_u16(),
        headers: headers
            .map(|(name, value)| (name.to_string(), ByteBuf::from(value.as_bytes())))
            .collect(),
        body: ByteBuf::from(body.map_err(io::Error::other)?),
    })
}
