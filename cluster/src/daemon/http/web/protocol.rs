//! The messages between the daemon and a web process. `docs/internals/wire.md` describes their
//! order.
//!
//! Both run the same executable, even after an upgrade, so the messages have no version.

use crate::daemon::http::tls::CertificateChoice;
use axum::body::Body;
use axum::http::{Request, header};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// The packet with which a web process confirms its start, and then each connection. Any other
/// packet on its control socket is the text of an error.
pub const ACK: &[u8] = &[0];

/// The non-blocking sockets of one client.
pub struct Connection {
    pub client: OwnedFd,
    /// Carries one [`ConnectionSettings`], [`ParsedRequest`] and [`Reply`], in this order.
    pub channel: OwnedFd,
}

impl Connection {
    pub(super) fn send(&self, control: impl AsFd) -> io::Result<()> {
        let sockets = [self.client.as_fd(), self.channel.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut rights = SendAncillaryBuffer::new(&mut space);
        rights.push(SendAncillaryMessage::ScmRights(&sockets));
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        sendmsg(control, &[IoSlice::new(&[0])], &mut rights, flags)?;
        Ok(())
    }

    pub(super) fn receive(control: impl AsFd) -> io::Result<Connection> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut rights = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT;
        recvmsg(
            control,
            &mut [IoSliceMut::new(&mut [0])],
            &mut rights,
            flags,
        )?;
        if let Some(RecvAncillaryMessage::ScmRights(mut sockets)) = rights.drain().next()
            && let (Some(client), Some(channel)) = (sockets.next(), sockets.next())
        {
            return Ok(Connection { client, channel });
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// How the web process must read a connection.
#[derive(Serialize, Deserialize)]
pub struct ConnectionSettings {
    /// `None` for plain text, which may begin with a PROXY protocol header.
    pub tls: Option<CertificateChoice>,
    /// 0 if the body is to be ignored.
    pub max_body_bytes: usize,
}

/// A client's request. The daemon trusts it no more than the client.
///
/// It has no collections and permits no unknown fields, so decoding it neither recurses nor
/// allocates more than its size.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ParsedRequest {
    pub has_proxy_header: bool,
    pub method: String,
    /// The path and the query.
    pub target: String,
    pub authorization: Option<String>,
    pub body: RawBody,
    pub login: Decoded<Credentials>,
}

/// The body of a request, or `None` if it is incomplete or too large. The daemon may parse it only
/// after it has authenticated the client.
#[derive(Clone, Serialize, Deserialize)]
pub struct RawBody(pub Option<ByteBuf>);

/// The input of a request as the web process has decoded it, or the reason why it is not a `T`.
pub type Decoded<T> = Result<T, String>;

/// A user name with its password, or the token of a login link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// The part after `#` of a link created by `understudy console`. It can be used once.
    pub link: Option<String>,
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub password: String,
}

impl ParsedRequest {
    /// Builds the request for a router, with [`RawBody`] and the [`Decoded`] credentials as its
    /// extensions. Its own body is empty, so that no extractor can parse it by accident.
    pub fn into_http(self) -> io::Result<Request<Body>> {
        let mut request = Request::builder()
            .method(self.method.as_str())
            .uri(self.target)
            .extension(self.body)
            .extension(self.login);
        if let Some(value) = self.authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        request.body(Body::empty()).map_err(io::Error::other)
    }
}

/// The daemon's response.
#[derive(Serialize, Deserialize)]
pub struct Reply {
    pub status: u16,
    pub headers: Vec<(String, ByteBuf)>,
    pub body: ByteBuf,
}

pub(crate) async fn write_message(
    channel: &mut UnixStream,
    message: &impl Serialize,
) -> io::Result<()> {
    let mut frame = vec![0; 4];
    rmp_serde::encode::write_named(&mut frame, message).map_err(io::Error::other)?;
    let length = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    channel.write_all(&frame).await
}

pub(crate) async fn read_message<T: DeserializeOwned>(
    channel: &mut UnixStream,
    max_bytes: usize,
) -> io::Result<T> {
    let length = channel.read_u32().await? as usize;
    if length > max_bytes {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; length];
    channel.read_exact(&mut bytes).await?;
    rmp_serde::from_slice(&bytes).map_err(io::Error::other)
}
