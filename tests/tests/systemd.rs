//! Tests two servers as an administrator would run them: Debian 12 with systemd and the packaged
//! PostgreSQL, set up with the commands from the README.
//!
//! The servers are upgraded, rebooted and shut down cleanly while a client on a third host writes
//! through the virtual IP. The database must never need crash recovery, and no acknowledged write
//! may be missing, even after the package is removed at the end.
//!
//! `UNDERSTUDY_REBOOTS=20` sets the number of reboots of the primary. The downtime of each is
//! printed.

#[path = "systemd/administrator.rs"]
mod administrator;
#[path = "systemd/ansible.rs"]
mod ansible;
#[path = "systemd/apt.rs"]
mod apt;
#[path = "systemd/arguments.rs"]
mod arguments;
#[path = "systemd/boot_guard.rs"]
mod boot_guard;
#[path = "systemd/catalogue.rs"]
mod catalogue;
#[path = "systemd/coming_from.rs"]
mod coming_from;
#[path = "systemd/confined.rs"]
mod confined;
#[path = "systemd/conflict_instance.rs"]
mod conflict_instance;
#[path = "systemd/console_unit.rs"]
mod console_unit;
#[path = "systemd/hosts.rs"]
mod hosts;
#[path = "systemd/instances.rs"]
mod instances;
#[path = "systemd/launched.rs"]
mod launched;
#[path = "systemd/ports.rs"]
mod ports;
#[path = "systemd/protect.rs"]
mod protect;
#[path = "systemd/pulled_cable.rs"]
mod pulled_cable;
#[path = "systemd/rolling_upgrade.rs"]
mod rolling_upgrade;
#[path = "systemd/routine.rs"]
mod routine;
#[path = "systemd/routine_web.rs"]
mod routine_web;
#[path = "systemd/sandbox.rs"]
mod sandbox;
#[path = "systemd/stale_redis.rs"]
mod stale_redis;
#[path = "systemd/stored_data.rs"]
mod stored_data;
#[path = "systemd/system.rs"]
mod system;
#[path = "systemd/takeover_probes.rs"]
mod takeover_probes;
#[path = "systemd/templates.rs"]
mod templates;
#[path = "systemd/test_clients.rs"]
mod test_clients;
#[path = "systemd/tracing.rs"]
mod tracing;
#[path = "systemd/units.rs"]
mod units;
#[path = "systemd/upgrades.rs"]
mod upgrades;
#[path = "systemd/video.rs"]
mod video;

use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::SlowSuite;
use tests::cluster::client::enter_namespace;
use tests::engine::poll_until_some;
use tests::hosts::{Host, find_only_child_pid, interface_name};
use tests::lab::{Lab, run_scenario, understudy_binary};

/// Timeout for automatic reactions of the machines, allowing for a busy host.
const REACTION_TIMEOUT: Duration = Duration::from_secs(90);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(600);
/// The client's connect timeout. It is short because the virtual IP does not respond while it
/// moves.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// The client's response timeout, allowing for a busy disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);

const SLOW: SlowSuite = SlowSuite {
    name: "systemd beyond the quick start",
    files: &[],
};

#[test]
fn readme_quick_start_cluster_survives_upgrade_and_reboots() {
    run_with_image("systemd-reboots", "base", run_quick_start);
}

#[test]
fn cluster_with_a_tiebreaker_keeps_all_writes_after_a_pulled_cable() {
    run_with_image("systemd-cable", "base", pulled_cable::run_with_tiebreaker);
}

#[test]
fn rolling_upgrade_under_load_loses_no_write() {
    if SLOW.should_run()
        && let Some(release) = testbed::find_released_package()
    {
        let scenario =
            move |lab: &Arc<Lab>, image: &Path| rolling_upgrade::run_scenario(lab, image, &release);
        run_with_timeout("systemd-rolling", "base", 2 * SCENARIO_TIMEOUT, scenario);
    }
}

#[test]
fn everything_that_a_release_has_stored_survives_an_upgrade_with_failovers() {
    if SLOW.should_run()
        && let Some(release) = testbed::find_released_package()
    {
        let scenario =
            move |lab: &Arc<Lab>, image: &Path| stored_data::run_scenario(lab, image, &release);
        run_with_timeout("systemd-stored", "base", 2 * SCENARIO_TIMEOUT, scenario);
    }
}

#[test]
fn witness_replaces_the_tiebreaker_with_two_commands() {
    if SLOW.should_run() {
        run_with_image("systemd-witness", "base", pulled_cable::run_with_witness);
    }
}

#[test]
fn console_setup_converts_running_postgresql_to_module() {
    if SLOW.should_run() {
        run_with_image("systemd-console", "base", run_console_setup);
    }
}

#[test]
fn console_converts_a_detected_service_to_a_module() {
    if SLOW.should_run() {
        run_with_image("systemd-console-unit", "base", console_unit::run_scenario);
    }
}

#[test]
fn postgresql_keeps_the_effects_of_routine_administration() {
    routine::administer(&routine::postgresql::POSTGRESQL);
}

#[test]
fn mariadb_keeps_the_effects_of_routine_administration() {
    routine::administer(&routine::mysql::MARIADB);
}

#[test]
fn mysql_keeps_the_effects_of_routine_administration() {
    routine::administer(&routine::mysql::MYSQL);
}

#[test]
fn firebird_keeps_the_effects_of_routine_administration() {
    routine::administer(&routine::firebird::FIREBIRD);
}

#[test]
fn samba_keeps_the_effects_of_routine_administration() {
    routine::administer(&routine::samba::SAMBA);
}

#[test]
fn hosts_are_compared_and_aligned() {
    run_with_image("systemd-hosts", "base", hosts::run_scenario);
}

#[test]
fn hosts_stay_equal_or_named_through_a_year_of_administration() {
    if SLOW.should_run() {
        let timeout = 3 * SCENARIO_TIMEOUT;
        run_with_timeout("systemd-year", "base", timeout, hosts::year::run_scenario);
    }
}

#[test]
fn cron_runs_the_jobs_of_a_module_only_on_its_primary() {
    if SLOW.should_run() {
        run_with_image("systemd-cron", "jobs", hosts::jobs::run_cron);
    }
}

#[test]
fn certbot_renews_on_either_node() {
    if SLOW.should_run() {
        run_with_image("systemd-certbot", "jobs", hosts::jobs::renew_certificate);
    }
}

#[test]
fn postgresql_on_a_conflict_copy_does_not_disturb_the_live_one() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-pg-copy",
            "base",
            conflict_instance::inspect_beside_the_live_database,
        );
    }
}

#[test]
fn postgresql_instances_are_independent() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-pg-instances",
            "base",
            instances::protect_postgresql,
        );
    }
}

#[test]
fn umbrella_starts_no_outdated_copy_after_unprotect() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-unprotected",
            "base",
            instances::release_after_unprotect,
        );
    }
}

#[test]
fn umbrella_starts_no_outdated_copy_after_release() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-released",
            "base",
            instances::release_with_the_package,
        );
    }
}

#[test]
fn mariadb_instances_are_independent() {
    if SLOW.should_run() {
        run_with_image("systemd-my-instances", "apps", instances::protect_mariadb);
    }
}

#[test]
fn selinux_keeps_confining_protected_applications() {
    if tests::machines::GUESTS.should_run() {
        run_with_timeout(
            "selinux",
            "confined",
            5 * SCENARIO_TIMEOUT,
            confined::run_with_selinux,
        );
    }
}

#[test]
fn apparmor_keeps_confining_protected_applications() {
    if tests::machines::GUESTS.should_run() {
        run_with_timeout(
            "apparmor",
            "confined",
            5 * SCENARIO_TIMEOUT,
            confined::run_with_apparmor,
        );
    }
}

#[test]
fn launched_server_can_be_restarted_from_outside() {
    if SLOW.should_run() {
        run_with_image("systemd-launched", "base", launched::restart_from_outside);
    }
}

#[test]
fn local_user_cannot_take_the_ports_of_a_stopped_daemon() {
    if SLOW.should_run() {
        run_with_image("systemd-ports", "base", ports::run_scenario);
    }
}

#[test]
fn sandboxes_of_the_packaged_units_take_effect() {
    if SLOW.should_run() {
        run_with_image("systemd-sandbox", "base", sandbox::run_scenario);
    }
}

#[test]
fn directories_are_protected_from_boot() {
    if SLOW.should_run() {
        run_with_image("systemd-boot-guard", "base", boot_guard::run_scenario);
    }
}

#[test]
fn commands_keep_their_dollar_signs_and_have_a_home() {
    if SLOW.should_run() {
        run_with_image("systemd-arguments", "base", arguments::run_scenario);
    }
}

#[test]
fn obstacles_to_the_start_of_a_unit_are_named() {
    if SLOW.should_run() {
        run_with_image("systemd-probes", "base", takeover_probes::run_scenario);
    }
}

#[test]
fn failed_protection_leaves_the_application_running() {
    if SLOW.should_run() {
        run_with_image("systemd-protect", "base", protect::run_scenario);
    }
}

#[test]
fn clients_judge_the_test_of_protect() {
    if SLOW.should_run() {
        run_with_image("systemd-clients", "base", test_clients::run_scenario);
    }
}

#[test]
fn protect_asks_on_a_terminal_and_keeps_private_data_private() {
    if SLOW.should_run() {
        let scenario = protect::protect_private_data_on_a_terminal;
        run_with_image("systemd-protect-private", "base", scenario);
    }
}

#[test]
fn protect_offers_a_volume_for_many_small_files() {
    if SLOW.should_run() {
        let scenario = protect::offer_a_volume_for_small_files;
        run_with_image("systemd-protect-volume", "system", scenario);
    }
}

#[test]
fn protect_can_be_repeated_after_a_power_cut() {
    if SLOW.should_run() {
        let (name, timeout) = ("systemd-protect-cut", 2 * SCENARIO_TIMEOUT);
        run_with_timeout(name, "base", timeout, protect::cut_power_at_each_step);
    }
}

#[test]
fn protect_and_unprotect_survive_the_death_of_their_worker() {
    if SLOW.should_run() {
        let (name, timeout) = ("systemd-protect-killed", 2 * SCENARIO_TIMEOUT);
        run_with_timeout(name, "base", timeout, protect::kill_worker_at_each_step);
    }
}

#[test]
fn ansible_playbook_sets_up_a_cluster_and_then_changes_nothing() {
    if SLOW.should_run() {
        run_with_image("systemd-ansible", "guides", ansible::run_scenario);
    }
}

#[test]
fn ansible_playbook_patches_and_reboots_one_node_at_a_time() {
    if SLOW.should_run() {
        run_with_image("systemd-patch", "guides", ansible::patch_under_load);
    }
}

#[test]
fn video_recording_continues_after_the_loss_of_a_host() {
    if SLOW.should_run() {
        run_with_image("systemd-video", "guides", video::run_scenario);
    }
}

#[test]
fn migrates_from_systemd_unit_keepalived_and_pacemaker() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-coming-from",
            "pacemaker",
            coming_from::run_migrations,
        );
    }
}

#[test]
fn redis_started_on_the_secondary_never_serves_stale_data() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-stale-redis",
            "redis",
            stale_redis::run_stale_redis_scenario,
        );
    }
}

#[test]
fn trace_reports_written_files_until_they_are_handled() {
    if SLOW.should_run() {
        run_with_image("systemd-written", "base", tracing::report_written_files);
    }
}

#[test]
fn trace_pauses_in_a_flood_and_resumes() {
    if SLOW.should_run() {
        run_with_image("systemd-flood", "base", tracing::pause_in_a_flood);
    }
}

#[test]
fn trace_of_the_start_reveals_a_missing_key() {
    if SLOW.should_run() {
        run_with_image("systemd-key", "base", tracing::report_missing_key);
    }
}

#[test]
fn application_of_several_units_is_managed_as_a_whole() {
    if SLOW.should_run() {
        run_with_image("systemd-units", "base", units::run_units_scenario);
    }
}

#[test]
fn postgresql_is_upgraded_with_and_without_maintenance() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-upgrade-pg",
            "upgrades",
            upgrades::upgrade_postgresql,
        );
    }
}

#[test]
fn new_program_runs_after_each_style_of_package_script() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-admin-styles",
            "base",
            administrator::upgrade_with_each_script_style,
        );
    }
}

#[test]
fn new_program_runs_after_an_upgrade_of_postgresql() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-admin-pg",
            "base",
            administrator::upgrade_postgresql,
        );
    }
}

#[test]
fn new_program_runs_after_an_upgrade_of_mariadb() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-admin-mariadb",
            "apps",
            administrator::upgrade_mariadb,
        );
    }
}

#[test]
fn jobs_follow_the_primary_and_a_swap_names_other_processes() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-admin-jobs",
            "apps",
            administrator::run_jobs_and_switch_over,
        );
    }
}

#[test]
fn redis_is_upgraded_with_and_without_maintenance() {
    if SLOW.should_run() {
        run_with_image("systemd-upgrade-redis", "upgrades", upgrades::upgrade_redis);
    }
}

#[test]
fn mariadb_template_survives_swap_reboot_and_host_loss() {
    if SLOW.should_run() {
        run_with_image("systemd-mariadb", "templates", templates::fail_over_mariadb);
    }
}

#[test]
fn mariadb_is_protected_after_a_reboot() {
    if SLOW.should_run() {
        let scenario = templates::protect_mariadb_after_reboot;
        run_with_image("systemd-mariadb-reboot", "templates", scenario);
    }
}

#[test]
fn samba_template_survives_swap_reboot_and_host_loss() {
    if SLOW.should_run() {
        run_with_image("systemd-samba", "templates", templates::fail_over_samba);
    }
}

#[test]
fn samba_unit_is_usable_after_the_end_of_its_module() {
    if SLOW.should_run() {
        let scenario = templates::end_protection_of_samba;
        run_with_image("systemd-samba-end", "templates", scenario);
    }
}

#[test]
fn docker_template_survives_swap_reboot_and_host_loss() {
    if SLOW.should_run() {
        run_with_image("systemd-docker", "templates", templates::fail_over_docker);
    }
}

#[test]
fn test_dependency_installer_does_not_enable_or_restart_services() {
    if SLOW.should_run() {
        run_with_image(
            "systemd-apt",
            "base",
            apt::check_test_dependency_installation,
        );
    }
}

/// Runs `body` as a scenario with the given variant of `systemd/image`, or skips the test.
fn run_with_image(name: &str, variant: &str, body: fn(&Arc<Lab>, &Path)) {
    let timeout = SCENARIO_TIMEOUT + REACTION_TIMEOUT * configured_reboot_count();
    run_with_timeout(name, variant, timeout, body);
}

fn run_with_timeout(
    name: &str,
    variant: &str,
    timeout: Duration,
    body: impl FnOnce(&Arc<Lab>, &Path) + Send + 'static,
) {
    testbed::require_root();
    // The tests share one package, and two machines are enough load for two cores.
    let _lock = testbed::acquire_serial_test_lock();
    match prepare_image(variant) {
        Ok(image) => run_scenario(name, timeout, move |lab| body(lab, &image)),
        Err(reason) => testbed::skip(&reason),
    }
}

/// Creates the image unless it exists, checks that it can boot here, and returns its path.
/// The error is the reason for skipping the test.
fn prepare_image(variant: &str) -> Result<PathBuf, String> {
    for tool in ["systemd-nspawn", "debootstrap"] {
        if Command::new(tool).arg("--version").output().is_err() {
            return Err(format!("{tool} is missing; run tests/setup"));
        }
    }
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (tools, scripts) = (
        package.join("../target/tools"),
        package.join("tests/systemd"),
    );
    fs::create_dir_all(&tools).expect("create target/tools");
    let tools = tools.canonicalize().expect("resolve target/tools");
    let image = tools.join(format!("systemd-{variant}"));

    let mut create = Command::new(scripts.join("image"));
    create.arg(&tools).arg(variant);
    let mut boot = Command::new("unshare");
    boot.args(["--net", "--mount", "--pid", "--ipc", "--uts"])
        .args(["--fork", "--kill-child", "--mount-proc"])
        .arg(scripts.join("boot"))
        .arg(&image);
    for (action, mut command) in [
        ("create the Debian 12 image", create),
        ("run systemd-nspawn", boot),
    ] {
        let output = command.output().expect("start the script");
        if !output.status.success() {
            let [stdout, stderr] =
                [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
            eprintln!("{stdout}{stderr}");
            // debootstrap reports errors on standard output.
            let cause = stderr.lines().last().or(stdout.lines().last());
            return Err(format!(
                "failed to {action}: {}",
                cause.unwrap_or("no output")
            ));
        }
    }
    Ok(image)
}

fn configured_reboot_count() -> u32 {
    std::env::var("UNDERSTUDY_REBOOTS").map_or(3, |text| {
        text.parse().expect("UNDERSTUDY_REBOOTS is a number")
    })
}

fn run_quick_start(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up(lab, image, |_| false);
    let witness = pair.boot_machine(lab, 2);
    pair.run_readme_commands(|_| true, Arbiter::Witness(&witness));
    pair.wait_in_sync(0);
    let client = pair.start_client();

    // The package upgrade restarts the daemons under load. The client must not notice.
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run_shell_command("dpkg -i /understudy_*.deb")));
    pair.wait_in_sync(0);
    client.wait_for_more_acks();
    assert_eq!(
        client.stats().disconnects,
        0,
        "the client lost its connection"
    );
    let status = pair.nodes[0].run_shell_command("understudy status pg");
    assert!(
        status.contains("Run `understudy swap pg` to complete the upgrade"),
        "{status}"
    );
    pair.nodes[0].run_shell_command("understudy swap pg");
    pair.wait_in_sync(1);
    let status = pair.nodes[0].run_shell_command("understudy status pg");
    assert!(!status.contains("upgrade"), "{status}");

    let mut primary = 1;
    let mut outages = Vec::new();
    for _ in 0..configured_reboot_count() {
        client.take_longest_gap();
        pair.nodes[primary].reboot();
        primary = 1 - primary;
        pair.wait_in_sync(primary);
        client.wait_for_more_acks();
        outages.push(client.take_longest_gap());
        eprintln!("rebooted: {:.2?} of downtime", outages[outages.len() - 1]);
    }
    outages.sort();
    eprintln!(
        "downtime per reboot: {outages:.2?}, median {:.2?}",
        outages[outages.len() / 2]
    );

    // The primary is shut down cleanly and returns later.
    pair.nodes[primary].run_shell_command("systemctl poweroff");
    pair.nodes[primary].wait_until_powered_off();
    client.wait_for_more_acks();
    pair.nodes[primary].power_on();
    pair.wait_in_sync(1 - primary);

    // Both servers are shut down at once, as when a rack is moved.
    pair.nodes
        .iter()
        .for_each(|node| drop(node.run_shell_command("systemctl poweroff")));
    pair.nodes
        .iter_mut()
        .for_each(Machine::wait_until_powered_off);
    pair.nodes.iter_mut().for_each(Machine::power_on);
    primary = pair.wait_for_in_sync_primary();
    client.wait_for_more_acks();

    pair.nodes.iter().for_each(Machine::assert_clean_logs);
    let acknowledged = client.stop();

    // Uninstall as the manual describes. The database then runs on plain files again.
    let last = &pair.nodes[primary];
    last.run_shell_command("understudy stop pg");
    // The node that joined holds a conflict copy of its original, empty database.
    last.run_shell_command("systemctl stop understudy; understudy release --accept conflicts");
    ports::assert_reserved(last, 7400, true);
    last.run_shell_command("apt remove -y understudy");
    ports::assert_reserved(last, 7400, false);
    last.run_shell_command("systemctl enable --now postgresql");
    let ready = || {
        last.try_run_shell_command("pg_isready")
            .is_some_and(|output| output.status.success())
            .then_some(())
    };
    assert!(
        poll_until_some(REACTION_TIMEOUT, ready).is_some(),
        "the database does not start without understudy"
    );
    last.assert_has_numbers(&acknowledged);
}

/// Creates the module in the console. The packaged PostgreSQL is running on one server and stopped
/// on the other, where its group initially has a different GID.
fn run_console_setup(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let [first, second] = &pair.nodes;
    let group = second.run_shell_command(
        "systemctl stop postgresql postgresql@15-main; id -g postgres; groupmod -g 4242 postgres",
    );
    // As on a server in use, only the first node listens for clients,
    // and that file is not replicated.
    let listen = "pg_conftool 15 main set listen_addresses";
    first.run_shell_command(&format!(
        "{listen} '*'; systemctl restart postgresql@15-main"
    ));
    // Sends a POST request, or a GET request if `body` is null.
    let call = |path: &str, token: &Value, body: &Value| {
        let (bearer, url) = (
            format!(
                "Authorization: Bearer {}",
                token.as_str().unwrap_or_default()
            ),
            format!("https://10.0.0.1:7482/api/v1/{path}"),
        );
        let text = body.to_string();
        let data = (!body.is_null()).then_some(["-d", text.as_str()]);
        let command = ["curl", "-skm40", "-H", &bearer, &url].into_iter();
        let output = pair.hub.try_run(command.chain(data.into_iter().flatten()));
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()
    };
    let log_in = || {
        let link: Value = serde_json::from_slice(
            &first
                .try_run_shell_command("understudy console --json")?
                .stdout,
        )
        .ok()?;
        call(
            "login",
            &Value::Null,
            &json!({ "link": link["url"].as_str()?.split_once("/#")?.1 }),
        )
        .get("token")
        .cloned()
    };
    let token = poll_until_some(REACTION_TIMEOUT, log_in).expect("a login");
    let mut new = json!({
        "name": "pg",
        "template": "postgresql",
        "values": { "address": "10.0.0.100/24" },
        "dry_run": true,
    });
    let checked = poll_until_some(REACTION_TIMEOUT, || {
        Some(call("modules", &token, &new)).filter(|checked| checked["services"].is_array())
    })
    .expect("both nodes respond");
    let status: Value =
        serde_json::from_str(&first.run_shell_command("understudy status --json")).expect("JSON");
    assert_eq!(
        checked["services"],
        json!([{ "node": status["node"], "unit": "postgresql@15-main.service" }]),
        "{checked}"
    );
    for difference in ["and 4242 on", "/etc/postgresql/15/main/postgresql.conf"] {
        assert!(
            checked["findings"].to_string().contains(difference),
            "{checked}"
        );
    }
    new["dry_run"] = json!(false);
    assert_eq!(call("modules", &token, &new)["hint"], "nothing was changed");
    first.run_shell_command("pg_isready");
    second.run_shell_command(&format!("groupmod -g {} postgres", group.trim()));
    let refused = call("modules", &token, &new).to_string();
    assert!(refused.contains("`understudy protect "), "{refused}");
    first.run_shell_command("pg_isready && systemctl is-enabled postgresql");

    // The form passes a running service to `protect`, which requires equal settings.
    second.run_shell_command(&format!("{listen} '*'"));
    // The start script succeeds before the check fails.
    let undone = first.run_shell_command(
        "! understudy protect postgresql@15-main --yes --set 'check_query=SELECT missing' 2>&1",
    );
    assert!(undone.contains("as before"), "{undone}");
    first.run_shell_command("pg_isready && systemctl is-enabled postgresql");
    let choices = json!({
        "units": [checked["services"][0]["unit"]],
        "name": "pg",
        "peer": second.name,
        "address": checked["values"]["address"],
        "values": checked["values"],
    });
    let planned = call("protection/plan", &token, &choices);
    let has_warning = planned.to_string().contains("causes a split brain");
    assert!(has_warning, "{planned}");
    let started = call("protection", &token, &json!({ "confirm": planned["id"] }));
    assert_eq!(started["module"], "pg", "{started} {planned}");
    let wait_for_task = |expected_state: &str| {
        let task = poll_until_some(10 * REACTION_TIMEOUT, || {
            Some(call("config/task", &token, &Value::Null)["task"].take())
                .filter(|task| task.is_object() && task["state"] != "running")
        });
        let task = task.expect("the change ends");
        assert_eq!(task["state"], expected_state, "{task}");
        task.to_string()
    };
    wait_for_task("done");
    for node in &pair.nodes {
        node.run_shell_command("systemctl is-enabled postgresql");
    }
    pair.wait_in_sync(0);
    second.run_shell_command(&format!("{listen} localhost"));

    let build_edit = |key: &str, value: &str| {
        let digest = call("config?module=pg", &token, &Value::Null)["digest"].take();
        let setting = json!({ "table": "variables", "key": key, "value": value });
        json!({ "module": "pg", "digest": digest, "settings": [setting] })
    };
    let set_variable = |key: &str, value: &str, expected_state: &str| {
        let mut edit = build_edit(key, value);
        edit["confirm"] = call("config", &token, &edit)["id"].take();
        let started = call("config", &token, &edit);
        assert!(started["reason"].is_null(), "{started}");
        wait_for_task(expected_state)
    };
    let set_client_network = |network: &str| drop(set_variable("PG_CLIENTS", network, "done"));

    // The trust rule of the fixture would hide the effect of the client network.
    for node in &pair.nodes {
        node.run_shell_command("sed -i '/ trust$/d' /etc/postgresql/15/main/pg_hba.conf");
    }

    // Setting the client network afterwards makes the second node accept clients as well.
    let file = call("config?module=pg", &token, &Value::Null);
    assert_eq!(file["settings"]["variables"]["PG_CLIENTS"], "", "{file}");
    let refused = call("config", &token, &build_edit("PG_CLIENTS", "10.0.0.0"));
    assert!(refused.to_string().contains("prefix length"), "{refused}");
    set_client_network("10.0.0.0/24");
    pair.wait_in_sync(1);
    second
        .run_shell_command("runuser -u postgres -- psql -c \"CREATE USER shop PASSWORD 'secret'\"");
    let database = "postgresql://shop:secret@10.0.0.100/postgres";
    assert_eq!(
        pair.hub.run(["psql", "-XAtwc", "SELECT 42", database]),
        "42\n"
    );

    // The rule for a previous value is replaced, even one that PostgreSQL cannot load.
    first.run_shell_command(
        "printf 'host all all %s scram-sha-256 # understudy\\n' 10.0.0.0/24 10.0.0.0 \
         >> /etc/postgresql/15/main/pg_hba.conf",
    );
    let expect_rejection = || {
        let login = format!("! psql -XAtwc 'SELECT 42' {database} 2>&1");
        let output = pair.hub.run(["sh", "-c", &login]);
        assert!(output.contains("no pg_hba.conf entry"), "{output}");
    };
    set_client_network("10.9.0.0/24");
    pair.wait_in_sync(0);
    expect_rejection();
    set_client_network("");
    pair.wait_in_sync(1);
    expect_rejection();

    // Values that would bypass the replication or stop the daemon are rolled back.
    for node in &pair.nodes {
        node.run_shell_command("pg_createcluster --start-conf manual 15 other");
    }
    for (key, value, cause) in [
        ("PG_DATA", "/var/lib/postgresql/15/other", "not replicated"),
        ("PG_UNIT", "understudy.service", "unit of understudy itself"),
    ] {
        let task = set_variable(key, value, "failed");
        assert!(task.contains(cause), "{task}");
        let find_primary = || pair.nodes.iter().find(|node| node.is_in_sync_primary());
        poll_until_some(REACTION_TIMEOUT, find_primary).expect("an in-sync primary");
        expect_rejection();
    }
}

/// Returns the README's commands for two servers, each with its node name or `all`.
fn parse_readme_commands() -> Vec<(String, String)> {
    let text = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md"))
        .expect("read the README");
    let part = text
        .split("## Two servers in ten minutes")
        .nth(1)
        .and_then(|part| part.split("```").nth(1))
        .expect("the section has a code block");
    let mut target_node = String::new();
    let mut lines = Vec::new();
    for line in part.lines().filter(|line| !line.is_empty()) {
        match line.strip_prefix("# ") {
            Some(comment) => {
                target_node = comment
                    .split([':', ' '])
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            }
            None => lines.push((target_node.clone(), line.to_owned())),
        }
    }
    assert!(lines.len() >= 6, "{lines:?}");
    lines
}

static PACKAGE: LazyLock<PathBuf> = LazyLock::new(|| {
    std::env::var_os("UNDERSTUDY_DEB").map_or_else(build_debian_package, PathBuf::from)
});

/// Each test is a process of its own, so the package is kept until one of its inputs changes.
fn build_debian_package() -> PathBuf {
    const BUILD_IF_CHANGED: &str = r#"
        inputs=$(find "$0" packaging docs README.md CHANGELOG.md -type f -printf '%p %T@\n')
        stamp=$UNDERSTUDY_PACKAGES/inputs
        [ "$(cat "$stamp")" != "$inputs" ] || exit 0
        rm -f "$stamp"
        packaging/build "$0"
        echo "$inputs" > "$stamp""#;
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("packages");
    let built = Command::new("sh")
        .args(["-ec", BUILD_IF_CHANGED])
        .arg(understudy_binary())
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .env("UNDERSTUDY_PACKAGES", &dir)
        .env("UNDERSTUDY_LEVEL", "0")
        .output()
        .expect("run the build script");
    assert!(
        built.status.success(),
        "{}",
        String::from_utf8_lossy(&built.stderr)
    );
    let files = fs::read_dir(dir)
        .expect("list the packages")
        .flatten()
        .map(|entry| entry.path());
    let is_understudy = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("understudy_"))
    };
    files
        .into_iter()
        .find(is_understudy)
        .expect("a Debian package")
}

/// Both servers and the host that runs the client.
struct Pair {
    hub: Host,
    nodes: [Machine; 2],
}

/// The arbiter that [`Pair::run_readme_commands`] sets up.
#[derive(Clone, Copy)]
enum Arbiter<'a> {
    /// A witness on this machine, as in the README.
    Witness(&'a Machine),
    Tiebreaker,
    /// `kind = "none"`, with which the pair fails over by itself without a third machine.
    None,
}

const APPEND_NO_QUORUM: &str =
    " && printf '[quorum]\\nkind = \"none\"\\n' >> /etc/understudy/cluster.toml";

impl Pair {
    fn set_up_without_module(lab: &Arc<Lab>, image: &Path) -> Pair {
        Pair::set_up(lab, image, |line| {
            ["apt ", " init ", " invite", " join "]
                .iter()
                .any(|word| line.contains(word))
        })
    }

    /// Sets up the pair by following the README, running only the commands that `wanted` accepts.
    /// It has the quorum `none` instead of the witness.
    fn set_up(lab: &Arc<Lab>, image: &Path, wanted: fn(&str) -> bool) -> Pair {
        let hub = lab.start_host("hub");
        hub.run([
            "ip",
            "link",
            "add",
            "br0",
            "type",
            "bridge",
            "forward_delay",
            "0",
        ]);
        // A bridge otherwise takes the address of a port, which disappears with a lost host.
        hub.run(["ip", "link", "set", "br0", "address", "02:00:00:00:00:09"]);
        hub.run(["ip", "address", "add", "10.0.0.9/24", "dev", "br0"]);
        hub.run(["ip", "link", "set", "br0", "up"]);
        let nodes = [0, 1].map(|index| Machine::connect(lab, &hub, image, index));
        let mut pair = Pair { hub, nodes };
        pair.nodes.iter_mut().for_each(Machine::power_on);
        for node in &pair.nodes {
            node.wait_until_booted();
            // The test client does not support passwords.
            node.run_shell_command(
                "rules=/etc/postgresql/15/main/pg_hba.conf
                 [ ! -e $rules ] || sed -i '1i host all all 10.0.0.0/24 trust' $rules",
            );
        }
        pair.run_readme_commands(wanted, Arbiter::None);
        pair
    }

    fn run_readme_commands(&self, wanted: fn(&str) -> bool, arbiter: Arbiter<'_>) {
        let witness = match arbiter {
            Arbiter::Witness(machine) => Some(machine),
            Arbiter::None | Arbiter::Tiebreaker => None,
        };
        let is_wanted =
            |line: &str| wanted(line) && (witness.is_some() || !line.contains("--witness"));

        let mut code = String::new();
        for (target_node, line) in parse_readme_commands()
            .into_iter()
            .filter(|(_, line)| is_wanted(line))
        {
            for node in self
                .nodes
                .iter()
                .chain(witness)
                .filter(|node| target_node == "all" || target_node == node.name)
            {
                if let Some(name) = line.strip_prefix("apt install ./") {
                    node.copy_to_root(&PACKAGE, name);
                }
                if let Some(options) = line.strip_prefix("understudy invite") {
                    code = node.start_invitation(options);
                    continue;
                }

                let suffix = match (line.split(' ').nth(1), arbiter) {
                    (Some("protect"), _) => " --yes",
                    (Some("init"), Arbiter::Tiebreaker) => " --tiebreaker",
                    (Some("init"), Arbiter::None) => APPEND_NO_QUORUM,
                    _ => "",
                };
                if line.starts_with("understudy join ") {
                    node.run_shell_command(&format!("echo {code} | {line}"));
                    self.nodes[0].wait_for_invite_exit();
                } else {
                    node.run_shell_command(&format!("{line}{suffix}"));
                }
            }
        }
    }

    /// Boots node `index` after [`Machine::cut_power`], on a new host with the same disk.
    fn restore_power(&mut self, lab: &Arc<Lab>, index: usize) {
        self.nodes[index] = self.boot_machine(lab, index);
    }

    /// Boots a machine on the pair's network. Indexes 2 and 3 are outside the pair.
    fn boot_machine(&self, lab: &Arc<Lab>, index: usize) -> Machine {
        let mut machine = Machine::connect(lab, &self.hub, &self.nodes[0].image, index);
        machine.power_on();
        machine.wait_until_booted();
        machine
    }

    /// Boots a third machine, and makes it the witness.
    fn add_witness(&self, lab: &Arc<Lab>) -> Machine {
        let witness = self.boot_machine(lab, 2);
        witness.copy_to_root(&PACKAGE, "understudy.deb");
        witness.run_shell_command("apt install ./understudy.deb");
        let code = self.nodes[0].start_invitation("--witness");
        witness.run_shell_command(&format!("echo {code} | understudy join 10.0.0.1"));
        self.nodes[0].wait_for_invite_exit();
        witness
    }

    /// Creates the client's table, and returns once the client is writing.
    fn start_client(&self) -> Client {
        self.nodes[0]
            .run_shell_command("psql -h 10.0.0.100 -U postgres -c 'CREATE TABLE numbers (n INT)'");
        let client = Client::start(&self.hub);
        client.wait_for_more_acks();
        client
    }

    /// Waits until node `primary` is serving and the other node could take over.
    fn wait_in_sync(&self, primary: usize) {
        let node = &self.nodes[primary];
        let in_sync = || node.is_in_sync_primary().then_some(());
        assert!(
            poll_until_some(REACTION_TIMEOUT, in_sync).is_some(),
            "{} is not an in-sync primary:\n{}",
            node.name,
            node.run_shell_command("understudy status; journalctl -n 60 -u understudy")
        );
    }

    fn wait_for_in_sync_primary(&self) -> usize {
        let find_primary = || self.nodes.iter().position(Machine::is_in_sync_primary);
        poll_until_some(REACTION_TIMEOUT, find_primary).unwrap_or_else(|| {
            panic!(
                "no node is an in-sync primary:\n{}",
                self.nodes[0]
                    .run_shell_command("understudy status; journalctl -n 60 -u understudy")
            )
        })
    }
}

/// A server: a systemd-nspawn container on a test host.
struct Machine {
    name: &'static str,
    image: PathBuf,
    host: Host,
    container: Option<Child>,
}

impl Machine {
    /// Creates the host of node `index` and connects it to the hub. The machine is still off.
    fn connect(lab: &Arc<Lab>, hub: &Host, image: &Path, index: usize) -> Machine {
        let (name, address) = [
            ("node1", "10.0.0.1/24"),
            ("node2", "10.0.0.2/24"),
            ("node3", "10.0.0.3/24"),
            ("node4", "10.0.0.4/24"),
        ][index];
        let host = lab.start_host(name);
        let [port, interface] = lab.create_veth_pair(hub, &host).map(interface_name);
        hub.run(["ip", "link", "set", &port, "master", "br0", "up"]);
        host.run(["ip", "address", "add", address, "dev", &interface]);
        host.run(["ip", "link", "set", &interface, "up"]);
        Machine {
            name,
            image: image.to_owned(),
            host,
            container: None,
        }
    }

    /// Kills the machine together with its host, so that its addresses disappear too.
    fn cut_power(&mut self) {
        // Otherwise the kernel would close the connections of the killed processes.
        self.host.set_link_up(0, false);
        self.host.power_off();
        let mut container = self.container.take().expect("the machine is powered on");
        container.wait().expect("wait for the machine");
    }

    fn power_on(&mut self) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.host.dir.with_file_name(format!("{}.log", self.name)));
        let log = log.expect("open the machine's log");
        let mut boot = self
            .host
            .command(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd/boot"));
        boot.arg(&self.image)
            .arg(&self.host.dir)
            .arg(self.name)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("share the log"))
            .stderr(log);
        self.container = Some(boot.spawn().expect("run nsenter"));
    }

    fn wait_until_booted(&self) {
        let up = || {
            self.try_run_shell_command("systemctl is-system-running")
                .is_some_and(|output| output.status.success())
                .then_some(())
        };
        assert!(
            poll_until_some(REACTION_TIMEOUT, up).is_some(),
            "{} did not boot",
            self.name
        );
    }

    fn wait_until_powered_off(&mut self) {
        let mut container = self.container.take().expect("the machine is powered on");
        let off = poll_until_some(REACTION_TIMEOUT, || {
            container.try_wait().expect("wait for the machine")
        });
        assert!(
            off.is_some_and(|status| status.success()),
            "{} did not power off: {off:?}",
            self.name
        );
    }

    fn reboot(&self) {
        let before = self.init_pid();
        self.run_shell_command("systemctl reboot");
        let new_init = || self.init_pid().filter(|first| Some(*first) != before);
        assert!(
            poll_until_some(REACTION_TIMEOUT, new_init).is_some(),
            "{} did not reboot",
            self.name
        );
        self.wait_until_booted();
    }

    /// Returns the PID of the machine's systemd, as seen by the test process.
    fn init_pid(&self) -> Option<i32> {
        let (nspawn, _) = self.host.processes().into_iter().find(|(_, line)| {
            line.starts_with("systemd-nspawn") && line.contains("--machine=node")
        })?;
        find_only_child_pid(nspawn as u32)
    }

    /// Runs a shell command in the machine. Returns `None` if the machine is off.
    fn try_run_shell_command(&self, line: &str) -> Option<Output> {
        let mut command = Command::new("nsenter");
        command.args([
            "-t",
            &self.init_pid()?.to_string(),
            "-m",
            "-u",
            "-i",
            "-n",
            "-p",
            "-C",
            "-r",
            "-w",
            "--no-fork",
        ]);
        command.args([
            "env",
            "-i",
            "HOME=/root",
            "LC_ALL=C.UTF-8",
            "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        ]);
        // A shell forks in place of nsenter, which stops itself when its child is stopped. A reboot
        // stops all processes, and would then wait forever for nsenter to reap that child.
        Some(
            command
                .args(["sh", "-c", r#"sh -c "$0"; exit"#, line])
                .stdin(Stdio::null())
                .output()
                .expect("run nsenter"),
        )
    }

    fn run_shell_command(&self, line: &str) -> String {
        let output = self
            .try_run_shell_command(line)
            .unwrap_or_else(|| panic!("{} is off", self.name));
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "{}: {line}: {}\n{stdout}{}",
            self.name,
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        stdout
    }

    /// Repeats a shell command until it succeeds, and returns its output.
    fn wait_for_shell_command(&self, line: &str) -> String {
        let try_once = || {
            self.try_run_shell_command(line)
                .filter(|output| output.status.success())
                .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        };
        poll_until_some(REACTION_TIMEOUT, try_once).unwrap_or_else(|| {
            eprintln!(
                "{}",
                self.run_shell_command("understudy status; journalctl -n 30")
            );
            self.run_shell_command(line)
        })
    }

    /// Copies a file into the machine's root directory, in which shell commands start.
    fn copy_to_root(&self, source: &Path, name: &str) {
        let target = self.host.dir.join("root").join(name);
        fs::copy(source, self.host.path_from_test_process(&target)).expect("copy the file");
    }

    /// Runs `understudy invite` and returns the code with which another machine can join the
    /// cluster.
    fn start_invitation(&self, options: &str) -> String {
        self.run_shell_command(&format!(
            ": > /run/invite; \
             (understudy invite {options}; echo ended with $?) >> /run/invite 2>&1 &"
        ));
        let code = || {
            let found = self.run_shell_command("grep -Eow '[0-9]{4}-[0-9]{4}' /run/invite || true");
            found.lines().next().map(str::to_owned)
        };
        poll_until_some(REACTION_TIMEOUT, code)
            .unwrap_or_else(|| panic!("no code: {}", self.run_shell_command("cat /run/invite")))
    }

    /// Waits for `invite` to exit, as an operator would. It starts the daemon only after the other
    /// machine has joined.
    fn wait_for_invite_exit(&self) {
        let output = || self.run_shell_command("cat /run/invite");
        assert!(
            poll_until_some(REACTION_TIMEOUT, || output()
                .contains("ended with 0")
                .then_some(()))
            .is_some(),
            "{}",
            output()
        );
    }

    fn is_in_sync_primary(&self) -> bool {
        let status = self
            .try_run_shell_command("understudy status --json")
            .filter(|output| output.status.success());
        let status = status
            .and_then(|output| serde_json::from_slice::<Value>(&output.stdout).ok())
            .unwrap_or_default();
        let module = &status["modules"][0];
        module["state"] == "PRIM"
            && module["readiness"] == "ready"
            && module["can_fail_over"]["now"] == true
    }

    /// Asserts that this machine's database has everything that was acknowledged to a [`Client`].
    fn assert_has_numbers(&self, acknowledged: &[u32]) {
        let found = self.run_shell_command("su postgres -c \"psql -Atc 'SELECT n FROM numbers'\"");
        let found: BTreeSet<u32> = found
            .lines()
            .map(|line| line.parse().expect("a number"))
            .collect();
        let missing = acknowledged
            .iter()
            .filter(|number| !found.contains(number))
            .count();
        assert_eq!(missing, 0, "of {} acknowledged numbers", acknowledged.len());
    }

    /// Asserts that the journal and the database log show no forced stop or crash recovery.
    fn assert_clean_logs(&self) {
        let bad = [
            "left-over process",
            "destructive",
            r"systemd\[[0-9]+\]: .*timed out",
            "systemctl.* timed out",
            "Connection timed out",
            "SIGKILL",
            "killing it",
            "killing the remaining",
        ]
        .join("|");
        // The daemon's requests may time out while its peer reboots. A timeout in any other program
        // fails the test.
        let journal = self.run_shell_command(&format!(
            "journalctl --no-pager | grep -E '{bad}' || :; journalctl --no-pager | grep -v \
             understudy | grep 'timed out' || :"
        ));
        let database = self.run_shell_command(
            "grep -E 'interrupted|not properly shut down' /var/log/postgresql/*.log || :",
        );
        assert!(
            journal.is_empty() && database.is_empty(),
            "{}:\n{journal}{database}",
            self.name
        );
    }
}

/// Inserts consecutive numbers through the virtual IP and records the acknowledged ones.
struct Client {
    stats: Arc<Mutex<ClientStats>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct ClientStats {
    acknowledged: Vec<u32>,
    latest: Option<Instant>,
    /// The longest time without an acknowledgement since the last `take_longest_gap`.
    gap: Duration,
    disconnects: u32,
}

impl Client {
    fn start(hub: &Host) -> Client {
        let (stats, stop, network) = (
            Arc::default(),
            Arc::default(),
            format!("/proc/{}/ns/net", hub.init_pid()),
        );
        let (shared_stats, stopped): (Arc<Mutex<ClientStats>>, Arc<AtomicBool>) =
            (Arc::clone(&stats), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            enter_namespace(&network).expect("enter the network of a host");
            insert_numbers_until_stopped(&shared_stats, &stopped);
        });
        Client {
            stats,
            stop,
            thread,
        }
    }

    fn stats(&self) -> MutexGuard<'_, ClientStats> {
        self.stats.lock().expect("the lock is not poisoned")
    }

    fn wait_for_more_acks(&self) {
        let before = self.stats().acknowledged.len();
        let more = || (self.stats().acknowledged.len() > before + 20).then_some(());
        assert!(
            poll_until_some(REACTION_TIMEOUT, more).is_some(),
            "no writes are being acknowledged"
        );
    }

    fn take_longest_gap(&self) -> Duration {
        std::mem::take(&mut self.stats().gap)
    }

    fn stop(self) -> Vec<u32> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the client does not panic");
        std::mem::take(
            &mut self
                .stats
                .lock()
                .expect("the lock is not poisoned")
                .acknowledged,
        )
    }
}

fn insert_numbers_until_stopped(stats: &Mutex<ClientStats>, stop: &AtomicBool) {
    let mut connection = None;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let write = |mut database: Database| {
            database
                .execute(&format!("INSERT INTO numbers VALUES ({number})"))
                .map(|()| database)
        };
        let before = connection.is_some();
        connection = connection
            .take()
            .map_or_else(Database::connect, Ok)
            .and_then(write)
            .ok();
        let (mut stats, now) = (
            stats.lock().expect("the lock is not poisoned"),
            Instant::now(),
        );
        if connection.is_none() {
            stats.disconnects += u32::from(before);
            drop(stats);
            std::thread::sleep(Duration::from_millis(10));
            continue;
        }
        stats.gap = stats
            .gap
            .max(stats.latest.map_or(Duration::ZERO, |latest| now - latest));
        stats.latest = Some(now);
        stats.acknowledged.push(number);
        drop(stats);
        // Leave CPU time for the machines.
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A minimal PostgreSQL client. The standard clients have a minimum connect timeout of two seconds.
struct Database(TcpStream);

impl Database {
    fn connect() -> io::Result<Database> {
        let stream =
            TcpStream::connect_timeout(&SocketAddr::from((ADDRESS, 5432)), CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let mut database = Database(stream);
        let startup = b"\0\x03\0\0user\0postgres\0database\0postgres\0\0";
        database.send_message_and_read_responses(&[], startup)?;
        Ok(database)
    }

    fn execute(&mut self, statement: &str) -> io::Result<()> {
        self.send_message_and_read_responses(b"Q", format!("{statement}\0").as_bytes())
    }

    /// Sends one message and reads responses until ReadyForQuery.
    fn send_message_and_read_responses(&mut self, kind: &[u8], body: &[u8]) -> io::Result<()> {
        let length = (body.len() as u32 + 4).to_be_bytes();
        self.0.write_all(&[kind, &length, body].concat())?;
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head)?;
            let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
            let mut rest = vec![0; length - 4];
            self.0.read_exact(&mut rest)?;
            match head[0] {
                b'E' => {
                    return Err(io::Error::other(
                        String::from_utf8_lossy(&rest).into_owned(),
                    ));
                }
                b'Z' => return Ok(()),
                _ => {}
            }
        }
    }
}
