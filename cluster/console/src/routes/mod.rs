//! The routes of the daemon's console, and the roles that they require.

mod access;
mod audit;
mod config;
mod diagnostics;
mod metrics;
mod modules;
mod nodes;
mod rewind;
mod storage;

use crate::router::{ApiRouter, Call};
use crate::state::Console;
use crate::users::Role;
use axum::Router;
use axum::http::Method;
use axum::routing::get;
use std::sync::Arc;

type ConsoleCall<P, T> = Call<P, T, Console>;

/// Returns the routes of the console port, except for the static files.
pub fn build_router() -> Router<Arc<Console>> {
    build_api_routes()
        .routes
        .route("/authority.pem", get(access::get_authority_certificate))
        .route("/metrics", get(metrics::get_metrics))
}

/// Declares the console's API.
pub fn build_api_routes() -> ApiRouter<Console> {
    let (viewer, operator, admin) = (Some(Role::Viewer), Some(Role::Operator), Some(Role::Admin));
    ApiRouter::default()
        .add_route(
            &Method::POST,
            "/api/v1/login",
            None,
            "Returns a session token for a name and password, or for a login link",
            access::log_in,
        )
        .add_route(
            &Method::POST,
            "/api/v1/logout",
            viewer,
            "Revokes the request's session token on all nodes",
            access::log_out,
        )
        .add_route(
            &Method::POST,
            "/api/v1/metrics-token",
            viewer,
            "Returns the current user's permanent token for `/metrics`",
            metrics::get_metrics_token,
        )
        .add_route(
            &Method::GET,
            "/api/v1/me",
            viewer,
            "Returns the current user and the console URLs of all nodes",
            access::get_current_user,
        )
        .add_route(
            &Method::GET,
            "/api/v1/certificate",
            viewer,
            "Returns the fingerprint of this node's certificate",
            access::get_certificate_fingerprint,
        )
        .add_route(
            &Method::GET,
            "/api/v1/status",
            viewer,
            "Returns the cluster status as soon as its version number differs from `after`",
            diagnostics::poll_status,
        )
        .add_route(
            &Method::GET,
            "/api/v1/events",
            viewer,
            "Returns the events of all nodes, oldest first",
            diagnostics::list_events,
        )
        .add_route(
            &Method::GET,
            "/api/v1/timeline",
            viewer,
            "Returns the cluster's history, oldest first, as `understudy log` does",
            diagnostics::get_timeline,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/first-start",
            viewer,
            "Describes each node's data before the first start",
            modules::describe_existing_data_on_each_node,
        )
        .add_route(
            &Method::POST,
            "/api/v1/modules/{module}/{verb}",
            operator,
            "Runs a module command; `promote` requires the admin role",
            modules::run_module_command,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/conflicts",
            viewer,
            "Lists the conflict copies on all nodes",
            modules::list_conflict_copies,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/lag",
            viewer,
            "Returns the replication lag: acknowledged writes that are still in flight",
            modules::get_replication_lag,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/history",
            viewer,
            "Returns the last hour of a mirror's replication, and its free space on both nodes",
            modules::get_history,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/lookup",
            viewer,
            "Returns the farm server to which a client is assigned",
            modules::find_server_assigned_to_client,
        )
        .add_route(
            &Method::GET,
            "/api/v1/templates",
            admin,
            "Lists the module templates and their parameters",
            modules::list_templates,
        )
        .add_route(
            &Method::POST,
            "/api/v1/modules",
            admin,
            "Validates a module from a template on all nodes, and creates it",
            modules::create_module,
        )
        .add_route(
            &Method::GET,
            "/api/v1/applications",
            admin,
            "Lists the applications on this node that a module could protect",
            config::list_applications,
        )
        .add_route(
            &Method::POST,
            "/api/v1/protection/plan",
            admin,
            "Inspects an application under systemd, and returns the plan for protecting it",
            config::plan_protection,
        )
        .add_route(
            &Method::POST,
            "/api/v1/protection",
            admin,
            "Begins to perform that plan; `GET /config/task` shows the progress",
            config::start_protection,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/volumes",
            viewer,
            "Lists the block volumes",
            storage::list_volumes,
        )
        .add_route(
            &Method::DELETE,
            "/api/v1/modules/{module}/conflicts",
            admin,
            "Permanently deletes a conflict copy",
            storage::remove_conflict_copy,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/points",
            viewer,
            "Lists the recovery points on all nodes",
            rewind::list_points,
        )
        .add_route(
            &Method::POST,
            "/api/v1/modules/{module}/rewind",
            admin,
            "Begins to return the data to a recovery point, or only returns the plan",
            rewind::rewind,
        )
        .add_route(
            &Method::GET,
            "/api/v1/modules/{module}/rewind",
            admin,
            "Returns the progress of a rewind",
            rewind::get_progress,
        )
        .add_route(
            &Method::POST,
            "/api/v1/nodes/{node}/maintenance",
            operator,
            "Begins or ends the maintenance of a node",
            nodes::switch_maintenance,
        )
        .add_route(
            &Method::POST,
            "/api/v1/acknowledgements",
            operator,
            "Acknowledges warnings, or withdraws their acknowledgement",
            nodes::acknowledge_warnings,
        )
        .add_route(
            &Method::POST,
            "/api/v1/cancellations",
            operator,
            "Asks an operation to end at its next safe point",
            nodes::cancel_operation,
        )
        // The configuration names commands that run as root, so only administrators may change it.
        .add_route(
            &Method::GET,
            "/api/v1/config",
            admin,
            "Returns the settings in `cluster.toml` or a `module.toml`, without secrets",
            config::get_file,
        )
        .add_route(
            &Method::POST,
            "/api/v1/config",
            admin,
            "Plans a change of a configuration file; with `confirm`, also starts to apply it",
            config::change_file,
        )
        .add_route(
            &Method::GET,
            "/api/v1/config/task",
            admin,
            "Returns the progress of the latest configuration change started on this node",
            config::get_task,
        )
        // Only administrators may see the differences, because configuration files contain secrets.
        .add_route(
            &Method::GET,
            "/api/v1/differences",
            admin,
            "Returns the differences between the nodes' configurations",
            diagnostics::get_config_differences,
        )
        .add_route(
            &Method::GET,
            "/api/v1/users",
            admin,
            "Lists the console's users",
            access::list_users,
        )
        .add_route(
            &Method::POST,
            "/api/v1/users",
            admin,
            "Adds or updates a user",
            access::add_or_update_user,
        )
        .add_route(
            &Method::DELETE,
            "/api/v1/users/{name}",
            admin,
            "Removes a user",
            access::remove_user,
        )
        .add_route(
            &Method::POST,
            "/api/v1/notices",
            operator,
            "Sends a test notification on all channels",
            diagnostics::send_test_notifications,
        )
        .add_route(
            &Method::GET,
            "/api/v1/support",
            admin,
            "Returns the support bundles of all nodes",
            diagnostics::collect_support_bundles,
        )
}
