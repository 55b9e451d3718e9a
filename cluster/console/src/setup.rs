//! The setup console for a server that has no cluster yet.
//!
//! `understudy console` serves it directly, to the one browser that has its login link, using a
//! temporary key and certificate. When the setup is complete, it releases the port to the daemon.
//! The daemon cannot serve the setup, because it needs a cluster configuration to start.

use crate::api::{Credentials, CurrentUser, LoginResponse, NoParams, SetupComplete};
use crate::assets::add_static_page_routes;
use crate::blocking::run_with_permit;
use crate::login::{self, Authenticator, Session};
use crate::response::HttpFailure;
use crate::router::{ApiRouter, Call};
use crate::session::{SessionAuth, redeem_link, start_session};
use crate::users::{Role, Users};
use crate::{build_openapi_description, certificate, limits};
use axum::http::Method;
use cluster::daemon::auxiliary::AuxiliaryFaults;
use cluster::daemon::http;
use cluster::daemon::http::web::WebProcess;
use cluster::invite::guest::{self, JoinOptions, Joined};
use cluster::invite::host::{Host, InvitationEvent};
use cluster::invite::{self, InvitedAs, tiebreaker};
use cluster::net::SharedKeys;
use cluster_api::setup::{Invitation, Invite, Join, NewCluster, SetupProgress, Step};
use cluster_api::{ConsoleLink, SCHEMA};
use cluster_config::{Ports, Quorum};
use crossbeam::channel::{Sender, bounded};
use fsrepl::engine::options::EngineResult;
use fsrepl_net::connection_limiter::PortSlots;
use fsrepl_net::wire::KeyRing;
use fsrepl_net::wire::keys::Key;
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Semaphore, oneshot};

/// The interval at which a pending invitation is checked for a joining machine and for expiry.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const FAILED_OPERATION: &str = "cannot set up this node";

/// The callback that performs `understudy init`, with the given tiebreaker.
type Init = Box<dyn Fn(NewCluster, Option<IpAddr>) -> EngineResult + Send + Sync>;

pub(crate) struct SetupConsole {
    config: PathBuf,
    run: PathBuf,
    init: Init,
    keys: SharedKeys,
    login: Authenticator,
    began: Instant,
    slots: Arc<PortSlots>,
    permits: Arc<Semaphore>,
    state: Mutex<State>,
    start: Sender<oneshot::Sender<Result<SetupComplete, Failure>>>,
}

struct State {
    progress_report: SetupProgress,
    inviting: Option<(Host, Instant)>,
    joined: Option<Joined>,
}

fn setup_failure(err: impl std::fmt::Display) -> Failure {
    let reason = format!("the web console failed to start ({err})");
    Failure::new(FailureKind::Failed, FAILED_OPERATION, reason, "")
}

fn listen_failure(address: SocketAddr, err: &std::io::Error) -> Failure {
    let hint = if err.kind() == std::io::ErrorKind::AddrInUse {
        "stop the process that uses this port, such as another `understudy console`"
    } else {
        "specify an address of this machine with --address"
    };
    let reason = format!("the web console cannot listen on {address} ({err})");
    Failure::new(FailureKind::Failed, FAILED_OPERATION, reason, hint)
}

fn invalid_input_error(reason: impl Into<String>) -> Failure {
    Failure::new(
        FailureKind::Usage,
        FAILED_OPERATION,
        reason,
        "correct the input; nothing was changed",
    )
}

/// Returns the step at which the setup of this configuration starts or resumes, or `None` if there
/// is nothing to set up.
pub fn detect_setup_step(config: &Path) -> Option<Step> {
    if !config
        .join(cluster_config::load::CLUSTER_FILE)
        .try_exists()
        .ok()?
    {
        return Some(Step::Server);
    }
    cluster_config::load::list_module_names(config)
        .ok()
        .filter(Vec::is_empty)?;
    let single_node = cluster_config::load_cluster(config)
        .ok()
        .filter(|cluster| cluster.nodes.len() == 1 && cluster.ports.console != 0)?;
    Some(match single_node.quorum {
        None | Some(Quorum::Tiebreaker { .. }) => Step::Witness,
        Some(_) => Step::Other,
    })
}

/// Serves the setup console from `step` until the browser has received the result of `start`, the
/// callback that starts the daemon or the witness. The setup has released all its ports when
/// `start` is called.
///
/// # Errors
/// Fails if the port cannot be bound, if the setup times out, or if `start` fails.
pub fn serve_setup_console(
    (config, run): (&Path, &Path),
    address: IpAddr,
    step: Step,
    on_link: impl FnOnce(&ConsoleLink),
    init: Init,
    start: impl FnOnce(Option<Joined>) -> Result<SetupComplete, Failure>,
) -> Result<SetupComplete, Failure> {
    let keys: SharedKeys = KeyRing::new(vec![Key::generate().map_err(setup_failure)?])
        .expect("creating a key ring from one newly generated key should succeed")
        .into();
    let node = invite::default_name_for_local_node(1);
    let temporary = certificate::issue(None, &node, vec![address.to_string()]);
    let certificates = Arc::new(certificate::CertificateStore::default());
    certificates.issued.write().node = Some(temporary.map_err(setup_failure)?);
    let address = SocketAddr::new(address, Ports::default().console);
    let listener = TcpListener::bind(address).map_err(|err| listen_failure(address, &err))?;
    let resumed = cluster_config::load_cluster(config).ok();
    let (start_sender, input) = bounded(1);
    let console = Arc::new(SetupConsole {
        config: config.to_owned(),
        run: run.to_owned(),
        init,
        keys,
        login: Authenticator::default(),
        began: Instant::now(),
        slots: PortSlots::new(limits::CONSOLE_CONNECTIONS, limits::CONSOLE_PER_CLIENT),
        permits: Arc::new(Semaphore::new(1)),
        state: Mutex::new(State {
            progress_report: SetupProgress {
                schema: SCHEMA,
                step,
                tiebreaker: resumed.and_then(|cluster| cluster.tiebreaker()),
                ..SetupProgress::default()
            },
            inviting: None,
            joined: None,
        }),
        start: start_sender,
    });
    let runtime = http::build_runtime().map_err(setup_failure)?;
    let _entered = runtime.enter();
    // These two routes need no OpenAPI summary, because the daemon's API already documents them.
    let entry = ApiRouter::default()
        .add_route(&Method::POST, "/api/v1/login", None, "", log_in)
        .add_route(
            &Method::GET,
            "/api/v1/me",
            Some(Role::Admin),
            "",
            get_current_user,
        );
    let routes = add_static_page_routes(
        add_setup_routes(entry).routes,
        build_openapi_description(),
        console.clone(),
    );
    // There is no status yet, so faults are only logged.
    let faults = AuxiliaryFaults::default();
    let port = http::Port {
        process: WebProcess::start("setup", limits::CONSOLE_CONNECTIONS, &faults),
        slots: console.slots.clone(),
        transport: certificates.build_transport(None),
        routes,
        max_body_bytes: limits::MAX_BODY_BYTES,
    };
    let listening = runtime.spawn(port.serve(listener).map_err(setup_failure)?);
    let url = format!(
        "https://{address}/#{}",
        console.login.create_login_link_token(Duration::ZERO)
    );
    on_link(&ConsoleLink {
        schema: SCHEMA,
        url,
        fingerprint: certificates.fingerprint().unwrap_or_default(),
        authority: String::new(),
        authority_fingerprint: String::new(),
        custom_certificate: false,
    });
    let browser = loop {
        if let Ok(browser) = input.recv_timeout(POLL_INTERVAL) {
            break browser;
        }
        if console.began.elapsed() > limits::SETUP_TIMEOUT {
            let hint = "run `understudy console` again; if the other server has already joined, \
                 run `systemctl enable --now understudy` first";
            return Err(Failure::new(
                FailureKind::TimedOut,
                FAILED_OPERATION,
                "the setup was not completed within one hour",
                hint,
            ));
        }
        console.state.lock().process_invitation_events();
    };
    // Stop listening to free the port. Existing connections stay open, so the browser learns the
    // fingerprint of the daemon's certificate over a connection that it already trusts.
    listening.abort();
    let _ = runtime.block_on(listening);
    let started = start(console.state.lock().joined.take());
    let _ = browser.send(started.clone());
    // Every connection ends within `http::limits::CONNECTION_LIFETIME`.
    while console.slots.open_count() > 0 {
        std::thread::sleep(POLL_INTERVAL);
    }
    started
}

impl State {
    /// Processes the invitation's events and expires it on time, whether or not a page is polling.
    fn process_invitation_events(&mut self) {
        let Some((host, since)) = &self.inviting else {
            return;
        };
        let progress_report = &mut self.progress_report;
        let outcome = host.wait_for_join(Duration::ZERO, |event: &InvitationEvent| {
            progress_report.error = event.failed_attempt_details().map(|(_, _, text)| text)
        });
        match outcome {
            Err(failure)
                if failure.kind == FailureKind::TimedOut
                    && since.elapsed() < cluster::net::limits::INVITATION_LIFETIME =>
            {
                return;
            }
            Err(failure) => progress_report.error = Some(failure.reason),
            Ok(newcomer) => {
                tracing::info!(
                    name = newcomer.name,
                    addresses = newcomer
                        .addresses
                        .iter()
                        .map(ToString::to_string)
                        .collect::<Vec<_>>()
                        .join(", "),
                    "a machine has joined"
                );
                progress_report.warning = None;
                progress_report.step = if progress_report
                    .invitation
                    .as_ref()
                    .is_some_and(|open| open.witness)
                {
                    Step::Other
                } else {
                    Step::Start
                };
            }
        }
        (self.inviting, progress_report.invitation) = (None, None);
    }
}

impl SessionAuth for SetupConsole {
    fn authenticate(&self, session: &str) -> Option<Session> {
        login::verify_session(&self.keys, &Users::default(), session, SystemTime::now())
    }

    fn connection_slots(&self) -> &Arc<PortSlots> {
        &self.slots
    }
}

pub(crate) fn add_setup_routes(before: ApiRouter<SetupConsole>) -> ApiRouter<SetupConsole> {
    let admin = Some(Role::Admin);
    before
        .add_route(
            &Method::GET,
            "/api/v1/setup",
            admin,
            "Setup, without a daemon: returns the progress",
            get_setup_progress,
        )
        .add_route(
            &Method::POST,
            "/api/v1/setup/init",
            admin,
            "Setup, without a daemon: creates a cluster on this server",
            create_cluster,
        )
        .add_route(
            &Method::POST,
            "/api/v1/setup/invite",
            admin,
            "Setup, without a daemon: invites a machine, cancelling any previous invitation",
            create_invitation,
        )
        .add_route(
            &Method::POST,
            "/api/v1/setup/join",
            admin,
            "Setup, without a daemon: joins a cluster with an invitation",
            join_existing_cluster,
        )
        .add_route(
            &Method::POST,
            "/api/v1/setup/start",
            admin,
            "Completes the setup and starts the daemon or the witness",
            finish_setup_and_start_daemon,
        )
}

type SetupCall<T> = Call<NoParams, T, SetupConsole>;

async fn log_in(
    Call {
        console,
        from,
        input,
        ..
    }: SetupCall<Credentials>,
) -> Result<LoginResponse, HttpFailure> {
    let token = input.link.unwrap_or_default();
    let found = redeem_link(&console.login, &token, from, console.began.elapsed());
    start_session(found, from, &console.keys, &Users::default())
}

async fn get_current_user(
    Call { principal, .. }: SetupCall<NoParams>,
) -> Result<CurrentUser, HttpFailure> {
    Ok(CurrentUser {
        schema: SCHEMA,
        who: principal,
        node: invite::default_name_for_local_node(1),
        consoles: Vec::new(),
    })
}

async fn get_setup_progress(
    Call { console, .. }: SetupCall<NoParams>,
) -> Result<SetupProgress, HttpFailure> {
    run_with_permit(&console.permits.clone(), move || {
        console.state.lock().progress_report.clone()
    })
    .await
}

/// Runs a setup command. Commands are serialised and are accepted only in one of `steps`.
async fn run_setup_command<T: Send + 'static>(
    Call {
        console,
        from,
        input,
        ..
    }: SetupCall<T>,
    verb: &'static str,
    steps: &'static [Step],
    work: impl FnOnce(&SetupConsole, &mut State, T) -> EngineResult + Send + 'static,
) -> Result<SetupProgress, HttpFailure> {
    tracing::info!(%from, verb, "received a setup command from the web console");
    let permits = console.permits.clone();
    let done = run_with_permit(&permits, move || {
        let mut state = console.state.lock();
        state.process_invitation_events();
        if !steps.contains(&state.progress_report.step) {
            return Err(Failure::new(
                FailureKind::Refused,
                format!("cannot perform the setup action `{verb}`"),
                "this action is not available at the current step of the setup",
                "reload the page",
            ));
        }
        work(&console, &mut state, input).map(|()| state.progress_report.clone())
    });
    Ok(done.await??)
}

async fn create_cluster(call: SetupCall<NewCluster>) -> Result<SetupProgress, HttpFailure> {
    run_setup_command(call, "init", &[Step::Server], |console, state, new| {
        // Validate now, because a wrong address could not be corrected from the browser later.
        if let Some(address) = new.addresses.iter().find(|&&address| {
            address.is_loopback()
                || address.is_unspecified()
                || address.is_multicast()
                || TcpListener::bind((address, 0)).is_err()
        }) {
            return Err(invalid_input_error(format!(
                "{address} is not an address of this node that other nodes can reach"
            )));
        }
        let address = if new.tiebreaker {
            Some(tiebreaker::detect(&new.addresses).map_err(Failure::from)?)
        } else {
            None
        };
        (console.init)(new, address)?;
        state.progress_report.step = Step::Witness;
        state.progress_report.tiebreaker = address;
        Ok(())
    })
    .await
}

async fn create_invitation(call: SetupCall<Invite>) -> Result<SetupProgress, HttpFailure> {
    run_setup_command(
        call,
        "invite",
        &[Step::Witness, Step::Other],
        |console, state, Invite { witness }| {
            // Close the previous invitation first, because it listens on the port that the new one
            // needs.
            (
                state.inviting,
                state.progress_report.invitation,
                state.progress_report.error,
            ) = (None, None, None);
            let host = Host::open_invitation(
                &console.config,
                &console.run,
                if witness {
                    InvitedAs::Witness
                } else {
                    InvitedAs::Node
                },
                None,
                false,
            )?;
            state.progress_report.invitation = Some(Invitation {
                witness,
                to: host.display_address(),
                code: host.invitation_code().to_string(),
            });
            state.inviting = Some((host, Instant::now()));
            Ok(())
        },
    )
    .await
}

async fn join_existing_cluster(call: SetupCall<Join>) -> Result<SetupProgress, HttpFailure> {
    run_setup_command(
        call,
        "join",
        &[Step::Server],
        |console,
         state,
         Join {
             to,
             code,
             node: name,
         }| {
            if name
                .as_ref()
                .is_some_and(|name| !cluster_config::is_valid_name(name))
            {
                return Err(invalid_input_error(
                    "a node name may contain only letters, digits, `.`, `_` and `-`",
                ));
            }
            let invalid = |err: invite::JoinInputError| invalid_input_error(err.to_string());
            let (to, code) = (
                invite::parse_inviting_node_address(&to).map_err(invalid)?,
                code.parse().map_err(invalid)?,
            );
            state.joined = Some(guest::join_cluster(&JoinOptions {
                to,
                code,
                name,
                addresses: Vec::new(),
                config: console.config.clone(),
                replace: false,
            })?);
            if matches!(state.joined, Some(Joined::Node { .. })) {
                state.progress_report.warning = tiebreaker::find_problem(&console.config);
            }
            state.progress_report.step = Step::Start;
            Ok(())
        },
    )
    .await
}

async fn finish_setup_and_start_daemon(
    call: SetupCall<NoParams>,
) -> Result<SetupComplete, HttpFailure> {
    let already_started = || {
        Failure::new(
            FailureKind::Refused,
            "cannot complete the setup",
            "another request is already completing it",
            "wait until the daemon or witness has started; if it fails to, `understudy console` \
             prints the error",
        )
    };
    let (browser, result_receiver) = oneshot::channel();
    run_setup_command(call, "start", &[Step::Start], move |console, _, _| {
        console
            .start
            .try_send(browser)
            .map_err(|_| already_started())
    })
    .await?;
    Ok(result_receiver.await.map_err(|_| already_started())??)
}
