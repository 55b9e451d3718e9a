//! The joining machine: it proves that it knows the invitation code, identifies itself, and
//! installs the configuration that it receives.

use super::exchange::{self, ExchangeError};
use super::{
    Code, INVITATION_ENDPOINT, InviteHello, InvitedAs, JoinRequest, JoinResponse, Welcome,
    encode_message, host,
};
use crate::net::secure::{MessageKind, SecureConnection};
use crate::net::{connect_replication, limits};
use cluster_config::load::{CLUSTER_FILE, CONSOLE_AUTHORITY_FILE, CONSOLE_USERS_FILE};
use cluster_config::lookup::may_exist;
use cluster_config::push::{self, PushError};
use fsrepl_net::wire::KeyRing;
use fsrepl_types::report::{Failure, FailureKind, hint_for_io_error};
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The subdirectory of the configuration directory that holds a witness's keys.
pub const WITNESS_KEYS_DIR: &str = "witness";

/// The number of connection attempts when the inviting node does not respond, and the delay between
/// them.
const CONNECT_ATTEMPTS: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// The address of the node on which `understudy invite` is running.
    pub to: SocketAddr,
    /// The code that `understudy invite` printed.
    pub code: Code,
    /// The name of this node. The default is the host name.
    pub name: Option<String>,
    /// This node's addresses, one per network, in the same order as the inviting node's. If empty,
    /// the source addresses of the routes to the inviting node are used.
    pub addresses: Vec<IpAddr>,
    /// The configuration directory to write.
    pub config: PathBuf,
    /// Whether an existing configuration may be replaced.
    pub replace: bool,
}

/// The role that this machine has after joining.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Joined {
    Node {
        cluster: String,
        name: String,
    },
    Witness {
        cluster: String,
        /// The address on which the witness must listen.
        listen: SocketAddr,
        /// The directory that holds the witness's keys.
        keys: PathBuf,
    },
}

fn build_join_failure(
    kind: FailureKind,
    reason: impl std::fmt::Display,
    hint: impl Into<String>,
) -> Failure {
    Failure::new(kind, "cannot join the cluster", reason.to_string(), hint)
}

/// Joins a cluster. Nothing is written until everything has been received and validated.
///
/// # Errors
/// Fails if the host is unreachable or refuses, the code is wrong, this machine already belongs to
/// a cluster, or the files cannot be written.
pub fn join_cluster(options: &JoinOptions) -> Result<Joined, Failure> {
    let (mut secure, hello) = connect_with_invitation_code(options.to, &options.code)?;
    let version_error = |cause: String| {
        build_join_failure(
            FailureKind::Failed,
            format!("cannot decode the inviting node's first message: {cause}"),
            "use the same version of understudy on both machines",
        )
    };
    let host: InviteHello =
        rmp_serde::from_slice(&hello).map_err(|cause| version_error(cause.to_string()))?;
    ensure_no_existing_cluster_files(options, &host)?;
    let request = JoinRequest {
        name: options.name.clone(),
        host: super::host_name(),
        addresses: if options.addresses.is_empty() {
            detect_addresses(&host.networks)?
        } else {
            options.addresses.clone()
        },
    };
    let deadline = Instant::now() + limits::JOIN_TIMEOUT;
    let exchange_error = |cause: ExchangeError| {
        build_join_failure(
            FailureKind::Failed,
            format!(
                "the transfer of the configuration from {} failed: {cause}; nothing was written \
                 on this machine",
                host.node
            ),
            format!("run `understudy invite` on {} for a new code", host.node),
        )
    };
    secure
        .send(MessageKind::Request, 0, &encode_message(&request), deadline)
        .map_err(|cause| exchange_error(cause.into()))?;
    let welcome = match exchange::receive_message(&mut secure, deadline).map_err(exchange_error)? {
        JoinResponse::Welcome(welcome) => welcome,
        JoinResponse::Refused {
            reason: cause,
            hint,
        } => {
            return Err(build_join_failure(
                FailureKind::Refused,
                format!("{} refused this machine: {cause}", host.node),
                hint,
            ));
        }
    };
    let joined = install_received_files(options, &host, &request, welcome)?;
    // Confirm completion to the inviting node. The join has succeeded even if this fails.
    let _ = secure.send(
        MessageKind::Request,
        1,
        &[],
        Instant::now() + limits::PROOF_TIMEOUT,
    );
    Ok(joined)
}

/// Connects to the inviting node and proves knowledge of the invitation code.
///
/// A connection that is closed without a response is retried, because the inviting node may have
/// dropped it to make room for other clients. Such an attempt does not count as a guess at the
/// code.
fn connect_with_invitation_code(
    at: SocketAddr,
    code: &Code,
) -> Result<(SecureConnection, Vec<u8>), Failure> {
    let mut tries = 1..CONNECT_ATTEMPTS;
    loop {
        let stream = connect_replication(&[at], INVITATION_ENDPOINT).map_err(|err| {
            let hint = format!(
                "run `understudy invite` on {}, and make sure that its port {} is reachable from \
                 this machine",
                at.ip(),
                at.port()
            );
            build_join_failure(FailureKind::Unreachable, err, hint)
        })?;
        match exchange::authenticate_to_inviting_node(
            stream,
            code,
            Instant::now() + limits::PROOF_TIMEOUT,
        ) {
            Err(err) if is_closed_without_response(&err) && tries.next().is_some() => {
                std::thread::sleep(RETRY_DELAY)
            }
            outcome => return outcome.map_err(|err| join_failure_from_handshake_error(&err, at)),
        }
    }
}

/// Returns true if the inviting node closed the connection without a response.
fn is_closed_without_response(err: &ExchangeError) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(
        err,
        ExchangeError::Io(error)
            if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
    )
}

fn join_failure_from_handshake_error(err: &ExchangeError, at: SocketAddr) -> Failure {
    let retry_hint = format!("run `understudy invite` on {} for a new code", at.ip());
    match err {
        ExchangeError::WrongCode => build_join_failure(
            FailureKind::Refused,
            "the code is wrong, or the connection is being intercepted",
            "check the code; the invitation is closed after a few wrong attempts",
        ),
        ExchangeError::Closed => build_join_failure(FailureKind::Refused, err, retry_hint),
        _ if is_closed_without_response(err) => build_join_failure(
            FailureKind::Refused,
            format!(
                "no invitation is open at {at}: it has ended, or was created on another machine"
            ),
            retry_hint,
        ),
        _ => build_join_failure(FailureKind::Failed, err, retry_hint),
    }
}

/// Checks that this machine has no cluster file or witness key yet, unless it may be replaced. This
/// avoids requesting files that could not be installed.
fn ensure_no_existing_cluster_files(
    options: &JoinOptions,
    host: &InviteHello,
) -> Result<(), Failure> {
    let path = match host.role {
        InvitedAs::Node => options.config.join(CLUSTER_FILE),
        InvitedAs::Witness => options
            .config
            .join(WITNESS_KEYS_DIR)
            .join(format!("{}.key", host.cluster)),
    };
    if options.replace || !may_exist(&path) {
        return Ok(());
    }
    let reason = format!(
        "{} already exists; nothing was changed, and the invitation code is still valid",
        path.display()
    );
    Err(build_join_failure(
        FailureKind::Refused,
        reason,
        "to replace the file, repeat the command with --replace, which backs up the old files",
    ))
}

/// Returns the local source address for each of the inviting node's networks.
fn detect_addresses(networks: &[IpAddr]) -> Result<Vec<IpAddr>, Failure> {
    let found: io::Result<Vec<IpAddr>> = networks
        .iter()
        .map(|to| super::source_address_for(*to))
        .collect();
    let found = found.map_err(|cause| {
        build_join_failure(
            FailureKind::Failed,
            format!(
                "cannot detect this machine's addresses: it has no route to one of the inviting \
                 node's networks ({cause})"
            ),
            "specify this machine's addresses with --address",
        )
    })?;
    match found
        .iter()
        .enumerate()
        .find(|(at, address)| found[..*at].contains(address))
    {
        Some((at, _)) => {
            let cause = format!(
                "each cluster network needs its own local address, but this machine would reach \
                 network {} ({}) from an address that it already uses for another network",
                at + 1,
                networks[at]
            );
            Err(build_join_failure(
                FailureKind::Refused,
                cause,
                "add an address on that network, or specify one address per network with --address",
            ))
        }
        None => Ok(found),
    }
}

fn install_received_files(
    options: &JoinOptions,
    host: &InviteHello,
    request: &JoinRequest,
    welcome: Welcome,
) -> Result<Joined, Failure> {
    let failed = |cause: String, hint: &str| {
        let separator = if hint.is_empty() { "" } else { ", then " };
        build_join_failure(
            FailureKind::Failed,
            format!("{cause}; the existing configuration is unchanged"),
            format!(
                "{hint}{separator}run `understudy invite` on {} for a new code",
                host.node
            ),
        )
    };
    let writable_hint = format!("make sure that {} is writable", options.config.display());
    let write_failed = |directory: &Path, err: io::Error| {
        failed(
            format!(
                "cannot install the received files in {}: {err}",
                directory.display()
            ),
            hint_for_io_error(&err, &writable_hint),
        )
    };
    match host.role {
        InvitedAs::Node => {
            let was_empty = !options.config.join(CLUSTER_FILE).exists();
            DirBuilder::new()
                .mode(0o755)
                .recursive(true)
                .create(&options.config)
                .map_err(|err| write_failed(&options.config, err))?;
            push::install_config_with_keys(&options.config, &welcome.files, &welcome.keys)
                .map_err(|err| {
                    let hint = match &err {
                        PushError::Io { source, .. } => hint_for_io_error(source, &writable_hint),
                        PushError::Invalid(_) => {
                            "use the same version of understudy on both machines"
                        }
                        PushError::Refused { .. } => "",
                    };
                    failed(err.to_string(), hint)
                })?;
            remove_previous_console_state(&options.config, &welcome)?;
            if was_empty {
                // There was no previous configuration, so remove the backup directory if it is
                // empty.
                let _ = options.config.file_name().map(|name| {
                    fs::remove_dir(
                        options
                            .config
                            .with_file_name(format!("{}.previous", name.display())),
                    )
                });
            }
            Ok(Joined::Node {
                cluster: host.cluster.clone(),
                name: welcome.name,
            })
        }
        InvitedAs::Witness => {
            let keys = options.config.join(WITNESS_KEYS_DIR);
            for key in &welcome.keys {
                install_witness_key(&keys, &host.cluster, &key.bytes)
                    .map_err(|err| write_failed(&keys, err))?;
            }
            let address = request.addresses.first().copied().ok_or_else(|| {
                failed(
                    "no IP address was found for the witness to listen on".into(),
                    "choose one to pass with --address",
                )
            })?;
            Ok(Joined::Witness {
                cluster: host.cluster.clone(),
                listen: SocketAddr::new(address, host::WITNESS_PORT),
                keys,
            })
        }
    }
}

/// Removes the console's users and authority key of a previous cluster, which would otherwise be
/// merged into this one. The other nodes send the current ones.
fn remove_previous_console_state(config: &Path, welcome: &Welcome) -> Result<(), Failure> {
    for name in [CONSOLE_USERS_FILE, CONSOLE_AUTHORITY_FILE] {
        let file = config.join(name);
        if !welcome.keys.iter().any(|key| key.path == name)
            && let Err(err) = fs::remove_file(&file)
            && err.kind() != ErrorKind::NotFound
        {
            let reason = format!("cannot remove {}: {err}", file.display());
            let hint = "remove that file, then start the daemon";
            return Err(build_join_failure(FailureKind::Failed, reason, hint));
        }
    }
    Ok(())
}

/// Installs a witness key. The file gets its final name only once it is complete and valid.
fn install_witness_key(keys: &Path, cluster: &str, bytes: &[u8]) -> io::Result<()> {
    if !cluster_config::is_valid_name(cluster) {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("the inviting node sent the invalid cluster name {cluster:?}"),
        ));
    }
    DirBuilder::new().mode(0o700).recursive(true).create(keys)?;
    let next = keys.join(format!(".{cluster}.next"));
    fsrepl::os::durable::replace_file(&next, bytes)?;
    if let Err(err) = KeyRing::load(&next) {
        let _ = fs::remove_file(&next);
        return Err(io::Error::new(ErrorKind::InvalidData, err.to_string()));
    }
    let path = keys.join(format!("{cluster}.key"));
    if path.try_exists()? {
        // Hide the backup, or the witness would load it as another cluster's key.
        fs::rename(&path, keys.join(format!(".{cluster}.key.previous")))?;
    }
    fs::rename(&next, &path)
}
