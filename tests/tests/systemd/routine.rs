//! Performs routine actions from a vendor's administration guide on a protected application, and on
//! a single server as the control. After a restart, a switchover and a failover, the application's
//! own client must see what it sees on the restarted control, unless the status has named the
//! difference beforehand.

use super::{Machine, Pair, REACTION_TIMEOUT};
use std::path::Path;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

const VIRTUAL_IP: &str = "10.0.0.100";
const CONTROL_ADDRESS: &str = "10.0.0.3";

/// The shell commands of one application. In all of them, `$SERVER` is the address of the server.
struct Application {
    module: &'static str,
    /// Precedes each command.
    prelude: &'static str,
    /// Admits the client to the control.
    prepare_control: &'static str,
    restart_control: &'static str,
    actions: &'static [Action],
}

struct Action {
    name: &'static str,
    /// Runs on the server.
    perform: &'static str,
    /// Runs on the client, and prints the effect.
    observe: &'static str,
    outcome: Outcome,
}

enum Outcome {
    /// The effect moves with the module.
    Replicated,
    /// The status contains these texts, and the administrator repeats the action on the secondary.
    Repeated { warnings: &'static [&'static str] },
    /// The status contains these texts, and the administrator reverts the action.
    Reverted {
        warnings: &'static [&'static str],
        revert: &'static str,
    },
}

/// The actions are from the part "Server Administration" of PostgreSQL's manual.
const POSTGRESQL: Application = Application {
    module: "pg",
    prelude: r#"export PGHOST=$SERVER PGUSER=postgres PGCONNECT_TIMEOUT=5
        sql() { for statement; do psql -XAtqw -v ON_ERROR_STOP=1 -c "$statement"; done; }"#,
    prepare_control: "echo 'host all all 10.0.0.0/24 trust' >> /etc/postgresql/15/main/pg_hba.conf
        pg_conftool 15 main set listen_addresses '*'",
    restart_control: "systemctl restart postgresql@15-main",
    actions: &[
        Action {
            name: "create a role and its database",
            perform: "createuser --createdb anna; createdb --owner anna shop",
            observe: r#"sql "SELECT datdba::regrole FROM pg_database WHERE datname = 'shop'""#,
            outcome: Outcome::Replicated,
        },
        Action {
            name: "preload an extension with ALTER SYSTEM",
            perform: "sql 'ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements' \
                'CREATE EXTENSION pg_stat_statements'",
            observe: "sql 'SELECT count(*) >= 0 FROM pg_stat_statements'",
            outcome: Outcome::Replicated,
        },
        Action {
            name: "rewrite a table and its index",
            perform: "sql 'CREATE TABLE items AS SELECT generate_series(1, 5000) AS n' \
                'CREATE INDEX ON items (n)' 'DELETE FROM items WHERE n % 2 = 0' \
                'VACUUM FULL items' 'REINDEX TABLE CONCURRENTLY items'",
            observe: "sql 'SELECT sum(n) FROM items' 'SELECT n FROM items WHERE n = 77'",
            outcome: Outcome::Replicated,
        },
        Action {
            name: "restore a dump",
            perform: "createdb copy; pg_dump --format custom --table items | pg_restore -d copy",
            observe: "PGDATABASE=copy sql 'SELECT sum(n) FROM items'",
            outcome: Outcome::Replicated,
        },
        Action {
            name: "take a base backup with a replication slot",
            perform: "runuser -u postgres -- pg_basebackup -h /run/postgresql --checkpoint fast \
                --create-slot --slot standby -D /var/lib/postgresql/standby",
            observe: "sql 'SELECT slot_name, restart_lsn IS NULL FROM pg_replication_slots'",
            outcome: Outcome::Replicated,
        },
        Action {
            name: "leave a transaction prepared across a restart by systemd",
            perform: r#"sql 'ALTER SYSTEM SET max_prepared_transactions = 5'
                systemctl restart postgresql@15-main
                sql "BEGIN; CREATE TABLE pending (); PREPARE TRANSACTION 'order'""#,
            observe: "sql 'SELECT gid FROM pg_prepared_xacts'",
            outcome: Outcome::Replicated,
        },
        Action {
            name: "edit postgresql.conf",
            perform: "pg_conftool 15 main set work_mem 12MB",
            observe: "sql 'SHOW work_mem'",
            outcome: Outcome::Repeated {
                warnings: &["/etc/postgresql/15/main/postgresql.conf"],
            },
        },
        Action {
            name: "create a tablespace",
            perform: r#"install -d -o postgres /srv/space
                sql "CREATE TABLESPACE space LOCATION '/srv/space'""#,
            observe: "sql 'SELECT spcname FROM pg_tablespace ORDER BY 1'",
            outcome: Outcome::Reverted {
                warnings: &["/srv/space"],
                revert: "sql 'DROP TABLESPACE space'",
            },
        },
        Action {
            name: "trade durability for speed",
            perform: "sql 'ALTER SYSTEM SET full_page_writes = off'",
            observe: "sql 'SHOW full_page_writes'",
            outcome: Outcome::Reverted {
                warnings: &["full_page_writes = off"],
                revert: "sql 'ALTER SYSTEM RESET full_page_writes' 'SELECT pg_reload_conf()'",
            },
        },
        Action {
            name: "require a password for local logins",
            perform: "sed -i '/^local/s/peer$/scram-sha-256/' /etc/postgresql/15/main/pg_hba.conf",
            observe: r#"sql "SELECT auth_method FROM pg_hba_file_rules WHERE type = 'local'""#,
            outcome: Outcome::Repeated {
                warnings: &["/etc/postgresql/15/main/pg_hba.conf", "refused the login"],
            },
        },
    ],
};

pub fn administer_postgresql(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up(lab, image, |_| true);
    administer(lab, &mut pair, &POSTGRESQL);
}

fn administer(lab: &Arc<Lab>, pair: &mut Pair, application: &Application) {
    let module = application.module;
    let [one, two] = &pair.nodes;
    pair.wait_in_sync(0);

    let control = pair.boot_machine(lab, 2);
    application.run(&control, CONTROL_ADDRESS, application.prepare_control);
    application.run(&control, CONTROL_ADDRESS, application.restart_control);

    for action in application.actions {
        application.run(&control, CONTROL_ADDRESS, action.perform);
        application.run(one, VIRTUAL_IP, action.perform);
    }
    application.run(&control, CONTROL_ADDRESS, application.restart_control);
    one.run_shell_command(&format!("understudy restart {module}"));
    application.compare_with_control(pair, "a restart");

    for action in application.actions {
        match action.outcome {
            Outcome::Replicated => {}
            Outcome::Repeated { warnings } => {
                wait_for_warnings(one, warnings);
                application.run(two, VIRTUAL_IP, action.perform);
            }
            Outcome::Reverted { warnings, revert } => {
                wait_for_warnings(one, warnings);
                application.run(&control, CONTROL_ADDRESS, revert);
                application.run(one, VIRTUAL_IP, revert);
            }
        }
    }

    pair.wait_in_sync(0);
    one.run_shell_command(&format!("understudy swap {module}"));
    pair.wait_in_sync(1);
    application.compare_with_control(pair, "a switchover");

    pair.nodes[1].cut_power();
    application.compare_with_control(pair, "a failover");
}

fn wait_for_warnings(primary: &Machine, warnings: &[&str]) {
    for warning in warnings {
        primary.wait_for_shell_command(&format!("understudy status --json | grep -F '{warning}'"));
    }
}

impl Application {
    fn build_script(&self, server: &str, command: &str) -> String {
        format!("set -e; SERVER={server}\n{}\n{command}", self.prelude)
    }

    fn run(&self, machine: &Machine, server: &str, command: &str) {
        machine.run_shell_command(&self.build_script(server, command));
    }

    fn compare_with_control(&self, pair: &Pair, event: &str) {
        for action in self.actions {
            let script = self.build_script(CONTROL_ADDRESS, action.observe);
            let expected = pair.hub.run(["sh", "-c", &script]);
            assert_ne!(expected, "", "{}: the control shows nothing", action.name);

            // The server may still be starting, but its first answer counts.
            let script = self.build_script(VIRTUAL_IP, action.observe);
            let found = poll_until_some(REACTION_TIMEOUT, || {
                let output = pair.hub.try_run(["sh", "-c", &script]);
                let text = String::from_utf8_lossy(&output.stdout).into_owned();
                output.status.success().then_some(text)
            });
            assert_eq!(found, Some(expected), "{}, after {event}", action.name);
        }
    }
}
