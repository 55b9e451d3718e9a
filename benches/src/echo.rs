//! The raw network baseline: the minimum cost of a write that is acknowledged from the other host's
//! memory.
//!
//! The client sends a header and 4 KiB. The server writes them at the same offset of its own file
//! and responds with eight bytes. There is no FUSE, ordering between objects, encryption or
//! bookkeeping.

use crate::hosts::Host;
use crate::process::{Server, Signal};
use anyhow::{Context, Result, ensure};
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The first argument that starts this program as the echo server.
pub const ECHO: &str = "__echo";
/// The port on which the echo server listens.
pub const PORT: u16 = 7499;
const HEADER_LEN: usize = 16;
/// The maximum payload of one message, in bytes.
const MAX_PAYLOAD: usize = 128 * 1024;
const TIMEOUT: Duration = Duration::from_secs(30);

/// The echo server process on the secondary's host.
pub struct EchoServer {
    _server: Server,
}

impl EchoServer {
    /// Starts the server on `host`. It writes to `file`.
    pub fn start(host: &Host, log: PathBuf, file: &Path) -> Result<EchoServer> {
        let exe = std::env::current_exe()?;
        let address = host.socket_addr(PORT).to_string();
        let server = host.run_in_namespace(|| {
            Server::start(
                "the echo server",
                Command::new(exe).arg(ECHO).arg(address).arg(file),
                log,
                Signal::TERM,
            )
        })?;
        server.wait_for_line("ready line", TIMEOUT, |line| line == "ready")?;
        Ok(EchoServer { _server: server })
    }
}

/// A client connection to an echo server.
pub struct EchoClient {
    stream: TcpStream,
    message: Vec<u8>,
}

impl EchoClient {
    /// Connects from `host` to `to`.
    pub fn connect(host: &Host, to: SocketAddr) -> Result<EchoClient> {
        let stream = host.run_in_namespace(|| {
            TcpStream::connect(to).with_context(|| format!("cannot connect to {to}"))
        })?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(EchoClient {
            stream,
            message: Vec::new(),
        })
    }

    /// Writes `data` at `offset` of the server's file and waits for the acknowledgement.
    pub fn write(&mut self, data: &[u8], offset: u64) -> Result<()> {
        ensure!(
            data.len() <= MAX_PAYLOAD,
            "{} bytes exceed the maximum payload of a message",
            data.len()
        );
        self.message.clear();
        self.message.extend_from_slice(&offset.to_le_bytes());
        self.message
            .extend_from_slice(&(data.len() as u64).to_le_bytes());
        self.message.extend_from_slice(data);
        self.stream.write_all(&self.message)?;
        self.stream.read_exact(&mut [0; 8])?;
        Ok(())
    }
}

/// Runs the echo server, with one thread per connection, until the process is terminated.
pub fn run_echo_server(args: &[String]) -> Result<()> {
    let [listen, path] = args else {
        anyhow::bail!("the echo server requires an address and a file")
    };
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    let listener =
        TcpListener::bind(listen).with_context(|| format!("cannot listen on {listen}"))?;
    writeln!(std::io::stdout(), "ready")?;
    for stream in listener.incoming() {
        let (stream, file) = (stream?, file.try_clone()?);
        std::thread::spawn(move || {
            if let Err(error) = serve_connection(stream, &file) {
                eprintln!("echo: {error}");
            }
        });
    }
    Ok(())
}

fn serve_connection(mut stream: TcpStream, file: &File) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut buffer = vec![0; HEADER_LEN + MAX_PAYLOAD];
    loop {
        let mut received = 0;
        let mut expected = HEADER_LEN;
        while received < expected {
            match stream.read(&mut buffer[received..]) {
                Ok(0) => return Ok(()),
                Ok(n) => received += n,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
            if received >= HEADER_LEN {
                expected = HEADER_LEN + usize::try_from(read_u64(&buffer, 8))?;
                ensure!(
                    expected <= buffer.len(),
                    "a message of {expected} bytes is too long"
                );
            }
        }
        file.write_all_at(&buffer[HEADER_LEN..expected], read_u64(&buffer, 0))?;
        stream.write_all(&[1; 8])?;
    }
}

fn read_u64(buffer: &[u8], offset: usize) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&buffer[offset..offset + 8]);
    u64::from_le_bytes(bytes)
}
