//! Actions from the part "Server Administration" of PostgreSQL's manual.

use super::{Action, Application, Outcome};

pub const POSTGRESQL: Application = Application {
    image: "base",
    unit: "postgresql@15-main",
    settings: "",
    prelude: r#"export PGHOST=$SERVER PGUSER=postgres PGCONNECT_TIMEOUT=5
        sql() { for statement; do psql -XAtqw -v ON_ERROR_STOP=1 -c "$statement"; done; }"#,
    install: "sed -i '/ trust$/d' /etc/postgresql/15/main/pg_hba.conf
        echo 'host all all 10.0.0.0/24 trust' >> /etc/postgresql/15/main/pg_hba.conf
        pg_conftool 15 main set listen_addresses '*'",
    initialise: ":",
    rounds: &[ACTIONS, &[REQUIRE_PASSWORD]],
};

const SET_WORK_MEM: &str = "pg_conftool 15 main set work_mem 12MB";
const EDIT_LOGIN_RULES: &str =
    "sed -i '/^local/s/peer$/scram-sha-256/' /etc/postgresql/15/main/pg_hba.conf";

const ACTIONS: &[Action] = &[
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
            systemctl restart $UNIT
            sql "BEGIN; CREATE TABLE pending (); PREPARE TRANSACTION 'order'""#,
        observe: "sql 'SELECT gid FROM pg_prepared_xacts'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "edit postgresql.conf",
        perform: SET_WORK_MEM,
        observe: "sql 'SHOW work_mem'",
        outcome: Outcome::Repeated {
            warnings: &["/etc/postgresql/15/main/postgresql.conf"],
            command: SET_WORK_MEM,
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
        name: "let one user commit without waiting",
        perform: "sql 'ALTER ROLE anna SET synchronous_commit = false'",
        observe: "PGUSER=anna PGDATABASE=shop sql 'SHOW synchronous_commit'",
        outcome: Outcome::Reverted {
            warnings: &["synchronous_commit=false"],
            revert: "sql 'ALTER ROLE anna RESET synchronous_commit'",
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
];

const REQUIRE_PASSWORD: Action = Action {
    name: "require a password for local logins",
    perform: EDIT_LOGIN_RULES,
    observe: r#"sql "SELECT auth_method FROM pg_hba_file_rules WHERE type = 'local'""#,
    outcome: Outcome::Repeated {
        warnings: &["/etc/postgresql/15/main/pg_hba.conf", "refused the login"],
        command: EDIT_LOGIN_RULES,
    },
};
