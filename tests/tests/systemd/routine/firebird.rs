//! Actions from Firebird's Quick Start Guide and the manuals of its tools.

use super::{Action, Application, Outcome};

pub const FIREBIRD: Application = Application {
    image: "firebird",
    unit: "firebird3.0",
    settings: "--set databases=/var/lib/firebird/3.0/data/shop.fdb",
    prelude: r#". /etc/firebird/3.0/SYSDBA.password; export ISC_USER ISC_PASSWORD
        data=/var/lib/firebird/3.0/data; shop=$SERVER:$data/shop.fdb; copy=$SERVER:$data/copy.fdb
        sql() { echo "SET HEADING OFF; $2; COMMIT;" | isql-fb -bail -quiet $1; }
        # print_header DATABASE FIELD
        print_header() {
            fbsvcmgr $SERVER:service_mgr user $ISC_USER password $ISC_PASSWORD \
                action_db_stats dbname ${1#*:} sts_hdr_pages | grep "$2"
        }
        store_password() {
            sed -i 's/^ISC_PASSWORD=.*/ISC_PASSWORD=changed/' /etc/firebird/3.0/SYSDBA.password
        }"#,
    install: "sed -i '/^RemoteBindAddress/d' /etc/firebird/3.0/firebird.conf
        systemctl enable firebird3.0",
    initialise: r#"echo "CREATE DATABASE 'localhost:$data/shop.fdb'; CREATE TABLE items (n INT);
        COMMIT; INSERT INTO items VALUES (7); COMMIT;" | isql-fb -bail -quiet"#,
    rounds: &[ACTIONS, &[SHUT_DOWN]],
};

const ADD_ALIAS: &str = r#"echo "store = $data/shop.fdb" >> /etc/firebird/3.0/databases.conf"#;

const ACTIONS: &[Action] = &[
    Action {
        name: "create a user and grant a privilege",
        perform: r#"sql $shop "CREATE USER anna PASSWORD 'secret'; GRANT SELECT ON items TO anna""#,
        observe: "ISC_USER=anna ISC_PASSWORD=secret; sql $shop 'SELECT n FROM items'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "restore a backup",
        perform: "gbak -backup $shop stdout | gbak -create stdin $copy",
        observe: "sql $copy 'SELECT min(n) FROM items'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "write while a database is locked for a physical backup",
        perform: "sql $copy 'ALTER DATABASE BEGIN BACKUP; COMMIT; INSERT INTO items VALUES (8)'",
        observe: "sql $copy 'SELECT max(n), max(mon$backup_state) FROM items, mon$database'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "sweep, and change the interval of sweeps",
        perform: "gfix -sweep $shop; gfix -housekeeping 5000 $shop",
        observe: "sql $shop 'SELECT mon$sweep_interval FROM mon$database'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "enlarge the cache, and restart with systemd",
        perform: "gfix -buffers 3000 $shop; systemctl restart $UNIT
            timeout 60 sh -c \"until isql-fb -bail -quiet $shop < /dev/null; do sleep 1; done\"",
        observe: "print_header $shop 'Page buffers'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "add an alias",
        perform: ADD_ALIAS,
        observe: "sql $SERVER:store 'SELECT n FROM items'",
        outcome: Outcome::Repeated {
            warnings: &["/etc/firebird/3.0/databases.conf"],
            command: ADD_ALIAS,
        },
    },
    Action {
        name: "create a shadow on another disk",
        perform: r#"install -d -o firebird /srv/shadow
            sql $shop "CREATE SHADOW 1 '/srv/shadow/shop.shd'""#,
        observe: "sql $shop 'SELECT count(*) FROM rdb$files'",
        outcome: Outcome::Reverted {
            warnings: &["is in /srv/shadow"],
            revert: "sql $shop 'DROP SHADOW 1'",
        },
    },
    Action {
        name: "trade durability for speed",
        perform: "gfix -write async $shop",
        observe: "sql $shop 'SELECT mon$forced_writes FROM mon$database'",
        outcome: Outcome::Reverted {
            warnings: &["forced writes of"],
            revert: "gfix -write sync $shop",
        },
    },
    Action {
        name: "change the password of SYSDBA",
        perform: r#"sql $shop "ALTER USER sysdba PASSWORD 'changed'"; store_password"#,
        observe: "ISC_PASSWORD=changed; sql $shop 'SELECT current_user FROM rdb$database'",
        outcome: Outcome::Repeated {
            warnings: &["/etc/firebird/3.0/SYSDBA.password"],
            command: "store_password",
        },
    },
];

const SHUT_DOWN: Action = Action {
    name: "shut a database down for maintenance",
    perform: "gfix -shut full -force 0 $shop",
    observe: "print_header $shop Attributes",
    outcome: Outcome::Reverted {
        warnings: &["has been shut down"],
        revert: "gfix -online $shop",
    },
};
