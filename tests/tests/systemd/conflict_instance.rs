//! Starts PostgreSQL on an exported conflict copy, as "Recovering data" in the manual describes.

use super::Pair;
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;
use tests::manual::list_code_blocks;

const FIND_COPY: &str =
    r#"id=$(understudy conflicts pg --json | grep -oP '"id": *"\K[^"]*' | head -n 1)"#;
const QUERY_COPY: &str = "runuser -u postgres -- psql -h /tmp -p 5499 -Atc";
const PRINT_LIVE_PID: &str = "cat /run/postgresql/15-main.pid";

/// Regression test: the instance took over the PID file of the live one, and deleted it.
pub fn inspect_beside_the_live_database(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up(lab, image, |_| true);
    let two = &pair.nodes[1];
    pair.wait_in_sync(0);
    two.run_shell_command("understudy swap pg");
    two.run_shell_command("psql -U postgres -h 10.0.0.100 -c 'CREATE TABLE orders ()'");
    let live_pid = two.run_shell_command(PRINT_LIVE_PID);

    let commands = list_code_blocks(include_str!("../../../docs/recovery.md"), "Recovering data");
    let export = commands[0].replace("db export ID", "pg export $id");
    two.run_shell_command(&format!("{FIND_COPY}\n{export}"));
    // A copy of a production database has its settings, and must not write to its archive.
    two.run_shell_command("echo 'archive_mode = on' >> /srv/old/postgresql.auto.conf");
    let start = commands[1];
    two.run_shell_command(&format!("systemd-run --unit old --uid postgres {start}"));

    two.wait_for_shell_command(&format!("{QUERY_COPY} 'SELECT 1'"));
    let query = "SELECT to_regclass('orders') IS NULL, current_setting('archive_mode'), \
                 current_setting('max_logical_replication_workers')";
    let answer = two.run_shell_command(&format!("{QUERY_COPY} \"{query}\""));
    assert_eq!(answer.trim(), "t|off|0");

    two.run_shell_command("systemctl stop old");
    assert_eq!(two.run_shell_command(PRINT_LIVE_PID), live_pid);

    let refusal = two.run_shell_command("! understudy unprotect pg --dry-run 2>&1");
    assert!(refusal.contains("and remove them"), "{refusal}");
    two.run_shell_command(&format!("{FIND_COPY}\nunderstudy conflicts pg remove $id"));
    two.run_shell_command("understudy unprotect pg --dry-run");
}
