//! Actions from the reference manuals of MariaDB and MySQL.

use super::{Action, Application, Outcome};

pub const MARIADB: Application = Application {
    image: "templates",
    unit: "mariadb",
    settings: "",
    prelude: PRELUDE,
    install: "configure base 'bind-address = 0.0.0.0' skip-name-resolve
        mv /etc/mysql/conf.d/base.cnf /etc/mysql/mariadb.conf.d/90-base.cnf
        systemctl enable mariadb",
    initialise: CREATE_ADMINISTRATOR,
    rounds: &[SHARED_ACTIONS, MARIADB_ACTIONS, &[SET_ROOT_PASSWORD]],
};

/// conda-forge's server cannot notify systemd, so its unit waits for a response instead.
pub const MYSQL: Application = Application {
    image: "mysql",
    unit: "mysql",
    settings: "",
    prelude: PRELUDE,
    install: "ln -s /opt/mysql/bin/mysql /opt/mysql/bin/mysqldump /usr/local/bin
        mkdir -p /etc/mysql/conf.d; install -d -m 750 -o mysql -g mysql /var/lib/mysql
        printf '%s\\n' '[client]' socket=/run/mysqld/mysqld.sock \
            '[mysqld]' socket=/run/mysqld/mysqld.sock pid-file=/run/mysqld/mysqld.pid \
            datadir=/var/lib/mysql skip-name-resolve mysqlx=OFF innodb-redo-log-capacity=16M \
            '!includedir /etc/mysql/conf.d' > /etc/mysql/my.cnf
        /opt/mysql/bin/mysqld --initialize-insecure --user=mysql
        printf '%s\\n' '[Service]' User=mysql RuntimeDirectory=mysqld Restart=on-failure \
            ExecStart=/opt/mysql/bin/mysqld \
            'ExecStartPost=sh -c \"until /opt/mysql/bin/mysqladmin -s ping; do sleep 1; done\"' \
            '[Install]' WantedBy=multi-user.target > /etc/systemd/system/mysql.service
        systemctl enable mysql",
    initialise: CREATE_ADMINISTRATOR,
    rounds: &[SHARED_ACTIONS, MYSQL_ACTIONS, &[SET_ROOT_PASSWORD]],
};

const PRELUDE: &str = r#"login="--host=$SERVER --user=admin --password=secret"
    sql() { mysql $login --connect-timeout=5 --batch --skip-column-names -e "$1"; }
    # configure NAME LINE...: writes an option file.
    configure() {
        file=/etc/mysql/conf.d/$1.cnf; shift
        printf '%s\n' '[mysqld]' "$@" > $file
    }"#;

const CREATE_ADMINISTRATOR: &str = r#"mysql -e "CREATE USER admin IDENTIFIED BY 'secret';
    GRANT ALL ON *.* TO admin WITH GRANT OPTION""#;

const RAISE_LIMIT: &str = "configure limits 'max_connections = 222'";

const SHARED_ACTIONS: &[Action] = &[
    Action {
        name: "create a database and its user",
        perform: "sql 'CREATE DATABASE shop; CREATE USER anna; GRANT SELECT ON shop.* TO anna'",
        observe: "sql 'SHOW GRANTS FOR anna'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "rebuild a table and its index",
        perform:
            "sql 'USE shop; CREATE TABLE items (n INT); INSERT INTO items VALUES (1), (2), (4);
            ALTER TABLE items ADD INDEX by_number (n); DELETE FROM items WHERE n = 2;
            OPTIMIZE TABLE items'",
        observe: "sql 'SELECT sum(n) FROM shop.items FORCE INDEX (by_number)'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "restore a dump",
        perform: "sql 'CREATE DATABASE copy'
            mysqldump $login --single-transaction shop | mysql $login copy",
        observe: "sql 'SELECT sum(n) FROM copy.items'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "drop an old partition",
        perform: "sql 'USE shop; CREATE TABLE sales (year INT) PARTITION BY RANGE (year)
                (PARTITION past VALUES LESS THAN (2020), PARTITION recent VALUES LESS THAN (2040));
            INSERT INTO sales VALUES (2010), (2030); ALTER TABLE sales DROP PARTITION past'",
        observe: "sql 'SELECT year FROM shop.sales'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "leave a transaction prepared across a restart by systemd",
        perform: r#"sql "CREATE TABLE shop.pending (n INT); XA START 'order';
                INSERT INTO shop.pending VALUES (1); XA END 'order'; XA PREPARE 'order'"
            systemctl restart $UNIT"#,
        observe: "sql 'XA RECOVER'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "edit an option file",
        perform: RAISE_LIMIT,
        observe: "sql 'SELECT @@max_connections'",
        outcome: Outcome::Repeated {
            warnings: &["/etc/mysql/conf.d/limits.cnf"],
            command: RAISE_LIMIT,
        },
    },
    Action {
        name: "keep the binary log on another disk",
        perform: "install -d -o mysql /srv/binlog; configure log 'log_bin = /srv/binlog/bin'",
        observe: "sql 'SELECT @@log_bin_basename'",
        outcome: Outcome::Reverted {
            warnings: &["the binary log is in /srv/binlog"],
            revert: "rm /etc/mysql/conf.d/log.cnf; systemctl restart $UNIT",
        },
    },
];

const MARIADB_ACTIONS: &[Action] = &[
    Action {
        name: "install a plugin",
        perform: r#"sql "INSTALL SONAME 'metadata_lock_info'""#,
        observe: "sql 'SELECT count(*) >= 0 FROM information_schema.metadata_lock_info'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "create a table on another disk",
        perform: r#"install -d -o mysql /srv/tables
            sql "CREATE TABLE shop.large (n INT) DATA DIRECTORY = '/srv/tables'""#,
        observe: "sql 'SHOW TABLES FROM shop'",
        outcome: Outcome::Reverted {
            warnings: &["/srv/tables/shop/large.ibd"],
            revert: "sql 'DROP TABLE shop.large'",
        },
    },
];

const MYSQL_ACTIONS: &[Action] = &[
    Action {
        name: "persist a setting",
        perform: "sql 'SET PERSIST long_query_time = 3'",
        observe: "sql 'SELECT @@long_query_time'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "encrypt a table",
        perform: r#"install -d -o mysql /var/lib/mysql-keyring
            echo '{"components": "file://component_keyring_file"}' > /opt/mysql/bin/mysqld.my
            echo '{"path": "/var/lib/mysql-keyring/keys", "read_only": false}' \
                > /opt/mysql/lib/plugin/component_keyring_file.cnf
            systemctl restart $UNIT
            sql "CREATE TABLE shop.cards (n INT) ENCRYPTION = 'Y'""#,
        observe: "sql 'SHOW TABLES FROM shop'",
        outcome: Outcome::Reverted {
            warnings: &["the keyring is in /var/lib/mysql-keyring"],
            revert: "sql 'DROP TABLE shop.cards'; rm /opt/mysql/bin/mysqld.my
                systemctl restart $UNIT",
        },
    },
    Action {
        name: "make the server a replica",
        perform: r#"sql "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = 1""#,
        observe: "sql 'SELECT count(*) FROM mysql.slave_master_info'",
        outcome: Outcome::Reverted {
            warnings: &["the relay log is named after this host"],
            revert: "sql 'STOP REPLICA; RESET REPLICA ALL'",
        },
    },
];

const SET_ROOT_PASSWORD: Action = Action {
    name: "require a password for root",
    perform: r#"sql "ALTER USER root@localhost IDENTIFIED BY 'secret'""#,
    observe: r#"sql "SELECT length(authentication_string) FROM mysql.user WHERE user = 'root'""#,
    outcome: Outcome::Tolerated {
        warnings: &["refused the login"],
    },
};
