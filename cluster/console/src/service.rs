//! Connects the console to the daemon.

use crate::assets::add_static_page_routes;
use crate::shared::SharedState;
use crate::state::{Console, ConsoleAccess};
use crate::{build_openapi_description, routes, tasks};
use cluster::api::{ConsoleLink, SCHEMA};
use cluster::daemon::auxiliary::Feature;
use cluster::daemon::console::{ConsoleHooks, ConsoleService, DaemonHandle};
use cluster::daemon::http;
use cluster::daemon::http::supervise::{bind_listener, spawn_listener};
use fsrepl_types::report::{Failure, FailureKind};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

/// The web console, to be passed to [`cluster::daemon::run`].
#[derive(Default)]
pub struct WebConsole {
    access: Arc<ConsoleAccess>,
}

impl ConsoleService for WebConsole {
    fn start(&self, daemon: DaemonHandle, addresses: &[SocketAddr]) {
        let faults = daemon.faults().clone();
        let console = tasks::issue_certificate(&daemon)
            .and_then(|certificate| Console::new(daemon, self.access.clone(), certificate));
        let console = match console {
            Ok(console) => console,
            Err(err) => return faults.report(Feature::ConsoleAuthority, "", err),
        };
        let routes = add_static_page_routes(
            routes::build_router(),
            build_openapi_description(),
            console.clone(),
        );
        for &address in addresses {
            let (tls, slots, routes) = (console.tls.clone(), console.slots.clone(), routes.clone());
            let serve = move |listener| http::serve_tls(listener, &tls, &slots, &routes);
            spawn_listener(&faults, Feature::Console, address, bind_listener, serve);
        }
        tokio::spawn(console.clone().listen_on_virtual_addresses(routes));
        tokio::spawn(console.clone().renew_certificate());
        tokio::spawn(console.clone().push_user_accounts_to_peers());
        tokio::spawn(async move { console.feed.run(&console.daemon).await });
    }
}

impl ConsoleHooks for WebConsole {
    fn load_users(&self, config: &Path) {
        if let Err(err) = self.access.shared.users.reload(config) {
            tracing::error!(%err, "failed to load the console's users: keeping the current ones");
        }
        self.access.shared.request_push();
    }

    fn merge_users(&self, config: &Path, text: &str) -> Result<(), Failure> {
        const OPERATION: &str = "cannot store the console's users";
        let received: SharedState = serde_json::from_str(text).map_err(|cause| {
            Failure::new(
                FailureKind::Failed,
                OPERATION,
                format!("the user list received from another node is invalid ({cause})"),
                "check with `understudy status` that all nodes run the same version",
            )
        })?;
        self.access
            .shared
            .merge(config, &received)
            .map_err(|cause| {
                let hint = format!("make sure that {} is writable", config.display());
                Failure::from_io(OPERATION, &cause, &hint)
            })
    }

    fn handle_peer_reachable(&self) {
        self.access.shared.push_now.notify_one();
    }

    fn handle_modules_reloaded(&self) {
        self.access.addresses_changed.notify_one();
    }

    fn create_login_link(&self, address: SocketAddr) -> Option<ConsoleLink> {
        let fingerprint = self.access.fingerprint.lock().clone();
        if fingerprint.is_empty() {
            return None;
        }
        let token = self.access.login.create_login_link_token(self.access.now());
        Some(ConsoleLink {
            schema: SCHEMA,
            url: format!("https://{address}/#{token}"),
            fingerprint,
            authority: format!("https://{address}/authority.pem"),
        })
    }
}
