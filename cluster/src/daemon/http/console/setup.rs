//! The console of a server that has no cluster yet. `understudy console` serves it itself, to the one browser that has its link, with a key
//! and a certificate that end with it; then it gives the port to the daemon. Why so: docs/adr/0054.

use super::super::{Gate, limits, server};
use super::requests::{Admits, Call, Requests};
use super::{HttpFailure, certificate, in_turn, let_in, with_page};
use crate::api::console::{Credentials, LoggedIn, Me, Nothing, Started};
use crate::api::setup::{Invitation, Invite, Join, NewCluster, Progress, Step};
use crate::api::{ConsoleLink, SCHEMA};
use crate::config::{self, Ports};
use crate::invite::guest::{self, JoinOptions, Joined};
use crate::invite::host::{Host, InvitationNews};
use crate::invite::{self, InvitedAs};
use crate::login::{self, Login, Role, Users, Who};
use crate::net::Keys;
use axum::http::Method;
use axum_server::tls_rustls::RustlsAcceptor;
use crossbeam::channel::{Sender, bounded};
use fsrepl::node::options::Outcome;
use fsrepl::places::PortSlots;
use fsrepl::report::{Failure, FailureKind};
use fsrepl::wire::{KeyRing, keys::Key};
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Semaphore, oneshot};

/// Between looks at the invitation.
const LOOK: Duration = Duration::from_millis(100);
const WHAT: &str = "cannot set this server up";

/// `understudy init`.
type Init = Box<dyn Fn(NewCluster) -> Outcome + Send + Sync>;

pub(super) struct SetUp {
    config: PathBuf,
    run: PathBuf,
    init: Init,
    keys: Keys,
    login: Login,
    began: Instant,
    places: Arc<PortSlots>,
    turns: Arc<Semaphore>,
    state: Mutex<State>,
    start: Sender<oneshot::Sender<Result<Started, Failure>>>,
}

struct State {
    shown: Progress,
    inviting: Option<(Host, Instant)>,
    joined: Option<Joined>,
}

fn failed(why: impl std::fmt::Display) -> Failure {
    let cure = "name an address of this machine with --address, and see that no other `understudy console` runs";
    Failure::new(FailureKind::Failed, WHAT, why.to_string(), cure)
}

fn unfit(why: impl Into<String>) -> Failure {
    Failure::new(
        FailureKind::Usage,
        WHAT,
        why,
        "correct that; nothing was changed",
    )
}

/// Where the set-up of this configuration begins, or goes on after it was broken off. None: there is nothing to set up.
pub fn next_step(config: &Path) -> Option<Step> {
    if !config.join(config::load::CLUSTER_FILE).try_exists().ok()? {
        return Some(Step::Server);
    }
    config::load::module_names(config)
        .ok()
        .filter(Vec::is_empty)?;
    let alone = config::load_cluster(config)
        .ok()
        .filter(|cluster| cluster.nodes.len() == 1 && cluster.ports.console != 0)?;
    Some(if alone.quorum.is_some() {
        Step::Other
    } else {
        Step::Witness
    })
}

/// Serves it from `step` on, until the browser has been told what came of `start`, which finds all ports free.
///
/// # Errors
/// The port cannot be had, the time is over, or those of `start`.
pub fn serve(
    (config, run): (&Path, &Path),
    address: IpAddr,
    step: Step,
    tell: impl FnOnce(&ConsoleLink),
    init: Init,
    start: impl FnOnce(Option<Joined>) -> Result<Started, Failure>,
) -> Result<Started, Failure> {
    let keys: Keys = KeyRing::new(vec![Key::generate().map_err(failed)?])
        .expect("one key is a ring")
        .into();
    let certificate = certificate::make(
        &keys,
        "set-up",
        &[],
        &invite::this_machine(1),
        &[address.to_string()],
        SystemTime::now(),
    )
    .map_err(failed)?;
    let address = SocketAddr::new(address, Ports::default().console);
    let listener = TcpListener::bind(address).map_err(|why| failed(format!("{address}: {why}")))?;
    let (asking, asked) = bounded(1);
    let console = Arc::new(SetUp {
        config: config.to_owned(),
        run: run.to_owned(),
        init,
        keys,
        login: Login::default(),
        began: Instant::now(),
        places: PortSlots::new(limits::CONSOLE, limits::CONSOLE_EACH),
        turns: Arc::new(Semaphore::new(1)),
        state: Mutex::new(State {
            shown: Progress {
                schema: SCHEMA,
                step,
                ..Progress::default()
            },
            inviting: None,
            joined: None,
        }),
        start: asking,
    });
    let runtime = super::super::runtime().map_err(failed)?;
    let _entered = runtime.enter();
    // These two are described with the daemon's.
    let entry = Requests::default()
        .with(&Method::POST, "/api/v1/login", None, "", log_in)
        .with(&Method::GET, "/api/v1/me", Some(Role::Admin), "", me);
    let service = with_page(requests(entry).routes, console.clone())
        .into_make_service_with_connect_info::<SocketAddr>();
    let tls = RustlsAcceptor::new(certificate.shared().map_err(failed)?)
        .handshake_timeout(limits::HANDSHAKE);
    let gate = Gate {
        places: console.places.clone(),
        by_answer: false,
    };
    let listening = runtime.spawn(
        server(listener, tls.acceptor(gate))
            .map_err(failed)?
            .serve(service),
    );
    let url = format!("https://{address}/#{}", console.login.link(Duration::ZERO));
    tell(&ConsoleLink {
        schema: SCHEMA,
        url,
        fingerprint: certificate.fingerprint(),
        authority: String::new(),
    });
    let browser = loop {
        if let Ok(browser) = asked.recv_timeout(LOOK) {
            break browser;
        }
        if console.began.elapsed() > limits::SET_UP {
            let cure = "say `understudy console` again; if the other server has joined already, `systemctl enable --now understudy` before";
            return Err(Failure::new(
                FailureKind::TimedOut,
                WHAT,
                "it was not finished within an hour",
                cure,
            ));
        }
        console.state.lock().look();
    };
    // Connections stay: the browser learns the next certificate's fingerprint on one that it trusts.
    listening.abort();
    let _ = runtime.block_on(listening);
    let started = start(console.state.lock().joined.take());
    let _ = browser.send(started.clone());
    // Each has its end: `limits::LIFE`.
    while console.places.open() > 0 {
        std::thread::sleep(LOOK);
    }
    started
}

impl State {
    /// Takes in what has happened to the invitation, and ends it in time, whether or not a page asks.
    fn look(&mut self) {
        let Some((host, since)) = &self.inviting else {
            return;
        };
        let shown = &mut self.shown;
        let outcome = host.wait(Duration::ZERO, |news: &InvitationNews| {
            shown.trouble = news.trouble().map(|(_, _, text)| text)
        });
        match outcome {
            Err(failure)
                if failure.kind == FailureKind::TimedOut
                    && since.elapsed() < crate::net::limits::INVITATION =>
            {
                return;
            }
            Err(failure) => shown.trouble = Some(failure.why),
            Ok(newcomer) => {
                tracing::info!(name = newcomer.name, addresses = ?newcomer.addresses, "has joined");
                shown.step = if shown.invitation.as_ref().is_some_and(|open| open.witness) {
                    Step::Other
                } else {
                    Step::Start
                };
            }
        }
        (self.inviting, shown.invitation) = (None, None);
    }
}

impl Admits for SetUp {
    fn who(&self, session: &str) -> Option<Who> {
        login::who(&self.keys, &Users::default(), session, SystemTime::now())
    }

    fn places(&self) -> &Arc<PortSlots> {
        &self.places
    }
}

pub(super) fn requests(before: Requests<SetUp>) -> Requests<SetUp> {
    let admin = Some(Role::Admin);
    before
        .with(
            &Method::GET,
            "/api/v1/setup",
            admin,
            "Before there is a daemon: how far the set-up is",
            progress,
        )
        .with(
            &Method::POST,
            "/api/v1/setup/init",
            admin,
            "Before there is a daemon: makes a cluster of this server",
            init,
        )
        .with(
            &Method::POST,
            "/api/v1/setup/invite",
            admin,
            "Before there is a daemon: invites a machine, and ends the invitation before",
            invite,
        )
        .with(
            &Method::POST,
            "/api/v1/setup/join",
            admin,
            "Before there is a daemon: follows an invitation",
            join,
        )
        .with(
            &Method::POST,
            "/api/v1/setup/start",
            admin,
            "Ends the set-up: starts the daemon, or the witness",
            start,
        )
}

type Asked<T> = Call<Nothing, T, SetUp>;

async fn log_in(
    Call {
        console,
        from,
        asked,
        ..
    }: Asked<Credentials>,
) -> Result<LoggedIn, HttpFailure> {
    let found = asked
        .link
        .and_then(|word| console.login.by_link(&word, console.began.elapsed()));
    let_in(found, from, &console.keys, &Users::default())
}

async fn me(Call { who, .. }: Asked<Nothing>) -> Result<Me, HttpFailure> {
    Ok(Me {
        schema: SCHEMA,
        who,
        node: invite::this_machine(1),
        consoles: Vec::new(),
    })
}

async fn progress(Call { console, .. }: Asked<Nothing>) -> Result<Progress, HttpFailure> {
    in_turn(&console.turns.clone(), move || {
        console.state.lock().shown.clone()
    })
    .await
}

/// One at a time, and only at one of these steps.
async fn order<T: Send + 'static>(
    Call {
        console,
        from,
        asked,
        ..
    }: Asked<T>,
    verb: &'static str,
    steps: &'static [Step],
    work: impl FnOnce(&SetUp, &mut State, T) -> Outcome + Send + 'static,
) -> Result<Progress, HttpFailure> {
    tracing::info!(%from, verb, "ordered at the console");
    let turns = console.turns.clone();
    let done = in_turn(&turns, move || {
        let mut state = console.state.lock();
        state.look();
        if !steps.contains(&state.shown.step) {
            return Err(Failure::new(
                FailureKind::Refused,
                format!("cannot {verb}"),
                "the set-up is at another step",
                "load the page again",
            ));
        }
        work(&console, &mut state, asked).map(|()| state.shown.clone())
    });
    Ok(done.await??)
}

async fn init(call: Asked<NewCluster>) -> Result<Progress, HttpFailure> {
    order(call, "init", &[Step::Server], |console, state, new| {
        // It could not be corrected in a browser.
        if let Some(address) = new.addresses.iter().find(|&&address| {
            address.is_loopback()
                || address.is_unspecified()
                || address.is_multicast()
                || TcpListener::bind((address, 0)).is_err()
        }) {
            return Err(unfit(format!(
                "{address} is no address of this server that another one could reach"
            )));
        }
        (console.init)(new).map(|()| state.shown.step = Step::Witness)
    })
    .await
}

async fn invite(call: Asked<Invite>) -> Result<Progress, HttpFailure> {
    order(
        call,
        "invite",
        &[Step::Witness, Step::Other],
        |console, state, Invite { witness }| {
            // The one before has the port.
            (state.inviting, state.shown.invitation, state.shown.trouble) = (None, None, None);
            let host = Host::open(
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
            state.shown.invitation = Some(Invitation {
                witness,
                to: host.address_in_words(),
                code: host.code().to_string(),
            });
            state.inviting = Some((host, Instant::now()));
            Ok(())
        },
    )
    .await
}

async fn join(call: Asked<Join>) -> Result<Progress, HttpFailure> {
    order(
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
            if name.as_ref().is_some_and(|name| !config::is_name(name)) {
                return Err(unfit(
                    "a server's name has letters, digits, `.`, `_` and `-`",
                ));
            }
            let (to, code) = (
                invite::host_at(&to).map_err(unfit)?,
                code.parse().map_err(unfit)?,
            );
            state.joined = Some(guest::join(&JoinOptions {
                to,
                code,
                name,
                addresses: Vec::new(),
                config: console.config.clone(),
                replace: false,
            })?);
            state.shown.step = Step::Start;
            Ok(())
        },
    )
    .await
}

async fn start(call: Asked<Nothing>) -> Result<Started, HttpFailure> {
    let twice = || {
        Failure::new(
            FailureKind::Refused,
            "cannot start",
            "that was ordered before",
            "see what `understudy console` has printed",
        )
    };
    let (browser, told) = oneshot::channel();
    order(call, "start", &[Step::Start], move |console, _, _| {
        console.start.try_send(browser).map_err(|_| twice())
    })
    .await?;
    Ok(told.await.map_err(|_| twice())??)
}
