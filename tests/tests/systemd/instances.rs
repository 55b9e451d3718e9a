//! Protects single instances of an application. The others neither affect them nor are affected.

use super::{Machine, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

const PRINT_INVOCATIONS: &str = "systemctl show -p InvocationID";
const LIST_LINKS: &str = "ls /etc/systemd/system/multi-user.target.wants";

fn assert_refused(node: &Machine, arguments: &str, expected: &str) {
    let output = node.run_shell_command(&format!("! understudy {arguments} 2>&1"));
    assert!(output.contains(expected), "{output}");
}

/// Regression test: `protect postgresql` adopted Debian's umbrella unit, and with it every cluster.
pub fn protect_postgresql(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up(lab, image, |_| true);
    let [one, two] = &pair.nodes;
    let links = one.run_shell_command(LIST_LINKS);
    let [main, shop] = ["10.0.0.100", "10.0.0.101 -p 5444"]
        .map(|server| format!("PGCONNECT_TIMEOUT=2 psql -U postgres -h {server} -c"));
    two.run_shell_command(&format!("{main} 'CREATE TABLE orders ()'"));
    let production = format!("{PRINT_INVOCATIONS} postgresql@15-main");
    let before = one.run_shell_command(&production);

    one.run_shell_command("pg_createcluster 15 scratch -p 5440 --start");
    two.run_shell_command("pg_createcluster 15 scratch -p 5441 --start");
    for node in &pair.nodes {
        let instances = "postgresql@15-main.service, postgresql@15-scratch.service";
        assert_refused(node, "protect postgresql --yes", instances);
        node.run_shell_command(
            "pg_createcluster 15 shop -d /srv/shop -p 5444 -o listen_addresses='*' --start &&
            echo 'host all all 10.0.0.0/24 trust' >> /etc/postgresql/15/shop/pg_hba.conf",
        );
    }
    let both = "protect postgresql@15-shop postgresql@15-scratch --yes";
    assert_refused(one, both, "only one of");
    assert_refused(one, "module create db --from postgresql", "--set unit=");
    one.run_shell_command(
        "understudy module create db --from postgresql --set data_directory=/srv/shop --dry-run |
            grep 'PG_UNIT = .postgresql@15-shop.service'",
    );
    // The service's user could have chosen this directory by itself.
    one.run_shell_command("pg_createcluster 15 stray -d /var/tmp/stray --start");
    let stray = "protect postgresql@15-stray --yes";
    assert_refused(one, stray, "--set data_directory=");
    one.run_shell_command("pg_dropcluster --stop 15 stray && systemctl stop postgresql@15-scratch");

    one.run_shell_command("understudy protect postgresql@15-shop --address 10.0.0.101 --yes");
    two.run_shell_command(&format!("{shop} 'CREATE TABLE items ()'"));
    assert_eq!(one.run_shell_command(&production), before);

    // The reboot also requires that no unit has failed.
    two.reboot();
    two.run_shell_command("pg_isready -p 5441 && ! pg_isready -p 5432 && ! pg_isready -p 5444");
    two.run_shell_command(
        "echo broken >> /etc/postgresql/15/scratch/postgresql.conf
        ! systemctl restart postgresql@15-scratch",
    );
    for node in &pair.nodes {
        node.wait_for_shell_command("understudy status --check");
    }
    pair.nodes[0].cut_power();
    pair.nodes[1].wait_for_shell_command(&format!("{main} 'TABLE orders' && {shop} 'TABLE items'"));

    pair.restore_power(lab, 0);
    pair.wait_in_sync(1);
    let one = &pair.nodes[0];
    one.run_shell_command("pg_isready -p 5440 && ! pg_isready -p 5432 && ! pg_isready -p 5444");
    one.run_shell_command("understudy swap pg && understudy unprotect pg --yes");
    assert_eq!(one.run_shell_command(LIST_LINKS), links);
    one.reboot();
    one.run_shell_command("psql -U postgres -h 10.0.0.1 -c 'TABLE orders' && pg_isready -p 5440");
}

/// Regression test: at the next boot, the umbrella started the instance on the outdated copy.
pub fn release_after_unprotect(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up(lab, image, |_| true);
    let [one, two] = &pair.nodes;
    pair.wait_in_sync(0);
    one.run_shell_command("understudy unprotect pg --yes");
    two.run_shell_command("understudy release pg --accept conflicts");
    assert_only_the_last_primary_starts(&pair);
}

/// The same for `release` alone, which the removal of the package runs.
pub fn release_with_the_package(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up(lab, image, |_| true);
    pair.wait_in_sync(0);
    pair.nodes[0].run_shell_command("understudy stop pg");
    for node in &pair.nodes {
        node.run_shell_command(
            "systemctl stop understudy && understudy release --accept conflicts &&
            apt remove -y understudy",
        );
    }
    assert_only_the_last_primary_starts(&pair);
}

fn assert_only_the_last_primary_starts(pair: &Pair) {
    let [one, two] = &pair.nodes;
    one.reboot();
    one.run_shell_command("pg_isready");
    two.reboot();
    two.run_shell_command("! pg_isready");

    two.run_shell_command("systemctl enable postgresql@15-main");
    two.reboot();
    two.run_shell_command("pg_isready");
}

/// Regression test: the module of `mariadb@shop` had the data and socket of `mariadb.service`.
pub fn protect_mariadb(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    let bystander = format!(
        "mariadb-admin ping && systemctl is-enabled mariadb && {PRINT_INVOCATIONS} mariadb"
    );
    let before = pair.nodes.each_ref().map(|node| {
        node.run_shell_command(
            "set -e; install -d -o mysql -g mysql /srv/shop
            printf '%s\\n' '[mysqld.shop]' datadir=/srv/shop port=3307 bind-address=0.0.0.0 \
                socket=/run/mysqld/shop.sock pid-file=/run/mysqld/shop.pid skip-name-resolve \
                > /etc/mysql/mariadb.conf.d/90-shop.cnf
            systemctl enable --now mariadb; systemctl enable --now mariadb@shop",
        );
        node.run_shell_command(&bystander)
    });
    pair.nodes[0].run_shell_command(
        "set -e; mariadb -S /run/mysqld/shop.sock \
            -e 'CREATE DATABASE shop; CREATE USER anna; GRANT ALL ON shop.* TO anna'
        understudy protect mariadb@shop --name shop --address 10.0.0.100 --no-test --yes
        understudy swap shop
        mariadb -h 10.0.0.100 -P 3307 -u anna shop -e 'SELECT 1'",
    );
    pair.nodes[0].wait_for_shell_command("understudy status --check");
    for (node, before) in pair.nodes.iter().zip(before) {
        assert_eq!(node.run_shell_command(&bystander), before);
    }
}
