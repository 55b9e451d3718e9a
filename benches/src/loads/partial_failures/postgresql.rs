//! The case in which the primary's disk hangs under a module from the `postgresql` template.

use super::{COMMITS_AFTER_GAP, SETUP, mount_new_disk, run_with_frozen_disk};
use crate::loads::failover::LIMIT;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use testbed::net::Namespace;
use testbed::sql::{AS_POSTGRES, PSQL, Shell};
use tests::cluster::Site;
use tests::hosts::Host;
use tests::lab::Lab;
use tests::sql::find_postgresql_program;

/// The time after which the client abandons a transaction and reconnects. It limits the resolution.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the longest gap between commits, and checks that every committed row survives.
pub fn measure_disk_hang(lab: &Arc<Lab>, directory: &Path, warm_up: Duration) -> Duration {
    let mut site = Site::create_without_module(
        lab,
        SETUP,
        vec![directory.to_owned()],
        Box::new(mount_empty_run_dir),
    );
    let disks = site.nodes.each_ref().map(mount_new_disk);
    create_module(&mut site, directory);

    let mut client = SqlClient {
        network: site.open_hub_network(),
        address: site.virtual_address().to_string(),
        shell: None,
        last_id: 0,
        commits: Vec::new(),
    };
    client.query_with_retries(
        "CREATE TABLE IF NOT EXISTS commits (id INT PRIMARY KEY);\n\\echo ok\n",
    );
    let started = Instant::now();
    while started.elapsed() < warm_up {
        client.commit_rows(1);
    }
    let last_before_fault = client.commits.len() - 1;
    run_with_frozen_disk(&site.nodes[0], &disks[0], || {
        client.commit_rows(COMMITS_AFTER_GAP)
    });

    let ids: Vec<String> = client
        .commits
        .iter()
        .map(|(id, _)| id.to_string())
        .collect();
    let count = client.query_with_retries(&format!(
        "SELECT count(*) FROM commits WHERE id = ANY ('{{{}}}');\n",
        ids.join(",")
    ));
    assert_eq!(count, ids.len().to_string(), "committed rows are missing");
    client.commits[last_before_fault..]
        .windows(2)
        .map(|pair| pair[1].1 - pair[0].1)
        .max()
        .expect("rows were committed after the fault")
}

pub fn mount_empty_run_dir(host: &Host) {
    host.run(["mount", "-t", "tmpfs", "-o", "mode=1777", "tmpfs", "/run"]);
}

/// Initialises a database on `a`, and starts the module with `a` as the primary.
pub fn create_module(site: &mut Site, directory: &Path) {
    let path = directory.to_str().expect("the path is valid UTF-8");
    for node in &site.nodes {
        node.host
            .run(["install", "-d", "-m", "700", "-o", "postgres", path]);
    }
    let (host, initdb) = (&site.nodes[0].host, find_postgresql_program("initdb"));
    let arguments = [
        initdb.as_str(),
        "-D",
        path,
        "-A",
        "trust",
        "--no-instructions",
    ];
    host.run(["setpriv"].into_iter().chain(AS_POSTGRES).chain(arguments));
    let rules = host.path_from_test_process(&directory.join("pg_hba.conf"));
    let text = fs::read_to_string(&rules).expect("read pg_hba.conf");
    fs::write(&rules, text + "host all all 10.77.0.0/16 trust\n").expect("write pg_hba.conf");
    let settings = [
        format!("address={}/24", site.virtual_address()),
        "unit=none".to_owned(),
        format!("data_directory={path}"),
        "options=-c listen_addresses=* -c unix_socket_directories=/run -c shared_buffers=64MB"
            .to_owned(),
    ];
    site.create_module_from_template("postgresql", &settings);
}

/// A `psql` session at the virtual IP that reconnects after every failure.
struct SqlClient {
    network: Namespace,
    address: String,
    shell: Option<Shell>,
    last_id: u32,
    /// The ID and the time of each acknowledged row.
    commits: Vec<(u32, Instant)>,
}

impl SqlClient {
    /// Returns the line that `statements` print, or `None` after an error or a timeout.
    fn query(&mut self, statements: &str, timeout: Duration) -> Option<String> {
        let mut shell = self.shell.take().unwrap_or_else(|| self.connect());
        let response = shell.query(statements, timeout);
        if response.is_some() {
            self.shell = Some(shell);
        } else {
            std::thread::sleep(RETRY_DELAY);
        }
        response
    }

    /// Starts `psql` as a direct child, so that dropping the shell kills it.
    fn connect(&self) -> Shell {
        let mut psql = Command::new(find_postgresql_program("psql"));
        psql.args(PSQL)
            .args(["-U", "postgres", "-d", "postgres", "-h"])
            .arg(&self.address);
        self.network
            .run_in_namespace(|| Shell::open(&mut psql))
            .expect("enter the hub's network namespace")
            .expect("start psql")
    }

    fn query_with_retries(&mut self, statements: &str) -> String {
        let started = Instant::now();
        loop {
            if let Some(response) = self.query(statements, LIMIT) {
                return response;
            }
            assert!(started.elapsed() < LIMIT, "the query fails for {LIMIT:?}");
        }
    }

    /// Commits `count` rows. Each attempt has a new ID, because a failed one may have been stored.
    fn commit_rows(&mut self, count: u64) {
        let (started, target) = (Instant::now(), self.commits.len() + count as usize);
        while self.commits.len() < target {
            assert!(started.elapsed() < 2 * LIMIT, "PostgreSQL does not commit");
            self.last_id += 1;
            let id = self.last_id;
            let statements = format!("INSERT INTO commits VALUES ({id});\n\\echo {id}\n");
            if self.query(&statements, COMMIT_TIMEOUT) == Some(id.to_string()) {
                self.commits.push((id, Instant::now()));
            }
        }
    }
}
