//! Runs "Recovering on a new machine" in `docs/backup.md`: both nodes are lost during a backup to a
//! third host.

use super::{find_code_block, run, wait_until};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::process::Stdio;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::lab::run_scenario;

const PAGE: &str = include_str!("../../../../docs/backup.md");

/// Returns the manual's code block that contains `text`, adapted to the test cluster.
fn read_block(text: &str) -> String {
    [
        ("/etc/understudy", "$CONFIG"),
        ("/etc/restic", "$LAB/restic"),
        ("/srv/backups", "$LAB/backups"),
        ("/var/tmp/restore", "$LAB/restore"),
        ("modules/db", "modules/ledger"),
        (" db", " ledger"),
    ]
    .iter()
    .fold(find_code_block(PAGE, text), |block, (from, to)| {
        block.replace(from, to)
    })
}

#[test]
fn service_starts_on_a_new_machine_from_the_last_complete_backup() {
    run_scenario("c-disaster", SCENARIO_TIMEOUT * 3, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::DEFAULT);
        let clients = site.start_clients("c-disaster");
        clients.wait_for_acks(200, WORK_TIMEOUT);
        let history = clients.stop();
        let [a, b] = &site.nodes;
        let serve = read_block("rclone serve").replace("$LAB", &lab.dir.display().to_string());
        run(
            a,
            "mkdir backups restic; printf 'db:%s\\n' $(openssl passwd -apr1 access) > \
            restic/htpasswd
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=backup \\
                -addext subjectAltName=IP:10.77.0.9 -keyout restic/server.key -out \
                    restic/server.crt",
        );
        let mut server = site
            .hub
            .command("sh")
            .args(["-c", &format!("exec {}", serve.trim())])
            .stdin(Stdio::null())
            .spawn()
            .expect("start the backup server");
        let environment = read_block("RESTIC_REPOSITORY=")
            .replace("backup.example.com", "10.77.0.9")
            .replace("ACCESS_PASSWORD", "access");
        run(
            a,
            &format!("cat > restic/env <<END\n{environment}\nRESTIC_CACHE_DIR=$LAB/cache\nEND"),
        );
        wait_until(a, &read_block("restic init"));
        // The limit makes the transfer of the large file take 20 s.
        let script = read_block("#!/bin/sh")
            .replace("restic backup", "restic backup --limit-upload 2048")
            .replace("$LAB", &lab.dir.display().to_string());
        let table = read_block("[backup]").replace("30 2 * * *", "*/3 * * * * *");
        run(
            a,
            &format!(
                "cd $CONFIG/modules/ledger; cat > backup <<'END'\n{script}\nEND\nchmod 755 backup
             cat >> module.toml <<'END'\n{table}\nEND\nunderstudy config apply"
            ),
        );
        wait_until(a, "understudy status ledger | grep 'last success'");

        // The nodes cannot delete the history.
        run(
            a,
            "set -a; . restic/env; restic snapshots --json | grep -o '\"short_id\":\"[^\"]*' | \
            cut -d'\"' -f4 > ids
            timeout 3 restic forget --no-lock $(head -n 1 ids) || :; restic ls --no-lock $(head -n \
                1 ids) > /dev/null",
        );

        // Both nodes are lost while a large file is being transferred.
        run(
            a,
            "head -c 40M /dev/urandom > $DATA/.large; mv $DATA/.large $DATA/large",
        );
        wait_until(b, "[ $(du -sm backups | cut -f1) -gt 3 ]");
        site.power_off(1);
        site.power_off(0);

        let mut c = site.start_spare_node("c", 3);
        let init = read_block("understudy init")
            .replace("node3=10.0.0.3", "c=10.77.0.3")
            .replace("node4=10.0.0.4", "d=10.77.0.4");
        run(
            &c,
            &format!(
                "{}\n{init}\n{}\n{}",
                read_block("restic restore"),
                // The lost node had another configuration directory.
                read_block("cp -a").replace("restore$CONFIG", "restore$LAB/b/config"),
                "sed -i 's/^nodes = .*/nodes = [\"c\", \"d\"]/' $CONFIG/modules/ledger/module.toml"
            ),
        );
        c.start_daemon();
        run(
            &c,
            &format!(
                "{} --yes; [ ! -e $DATA/large ]",
                read_block("understudy restore").trim()
            ),
        );
        c.wait_phase("Alone", REACTION_TIMEOUT);
        assert!(c.application_pid().is_some());
        site.nodes[0] = c;
        site.assert_acked_writes_present(0, &history);
        let _ = (server.kill(), server.wait());
    });
}
