//! A Prometheus server on the hub, configured by the commands and the file in the manual.

use crate::WORK_TIMEOUT;
use crate::console::run_curl;
use serde_json::Value;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;
use tests::engine::poll_until_some;
use tests::hosts::Host;

const MANUAL: &str = include_str!("../../../../docs/monitoring.md");
const ADDRESS: &str = "127.0.0.1:9090";

pub struct Prometheus<'a> {
    hub: &'a Host,
    log: PathBuf,
    /// The process that entered the hub. The server itself ends with that host.
    launcher: Child,
}

impl Drop for Prometheus<'_> {
    fn drop(&mut self) {
        let _ = self.launcher.kill();
        let _ = self.launcher.wait();
    }
}

/// Returns the concatenated code blocks of the manual that are marked as `language`.
fn extract_code(language: &str) -> String {
    // The blocks are indented, because they belong to the items of a list.
    let text = MANUAL.replace("\n   ", "\n");
    let start = format!("```{language}\n");
    let blocks = text.split(&start).skip(1);
    blocks.filter_map(|rest| rest.split("```").next()).collect()
}

impl<'a> Prometheus<'a> {
    /// Starts a server on `hub` that scrapes the consoles at `nodes`.
    pub fn set_up_as_documented(
        hub: &'a Host,
        nodes: [Ipv4Addr; 2],
        rules: &str,
        password: &str,
    ) -> Prometheus<'a> {
        let dir = hub.dir.join("prometheus");
        fs::create_dir(&dir).expect("create the directory");
        let adapt = |language| {
            extract_code(language)
                .replace("/etc/prometheus", dir.to_str().expect("valid UTF-8"))
                .replace("10.0.0.1:", &format!("{}:", nodes[0]))
                .replace("10.0.0.2:", &format!("{}:", nodes[1]))
                .replace("PASSWORD", password)
        };
        hub.run(["bash", "-euo", "pipefail", "-c", &adapt("sh")]);
        fs::write(dir.join("understudy-alerts.yml"), rules).expect("write the rules");
        let intervals = "global: { scrape_interval: 2s, evaluation_interval: 1s }\n";
        let config = dir.join("prometheus.yml");
        fs::write(&config, intervals.to_owned() + &adapt("yaml")).expect("write the file");
        let log = dir.join("log");
        let launcher = hub
            .command("prometheus")
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.tsdb.path={}/data", dir.display()))
            .arg(format!("--web.listen-address={ADDRESS}"))
            .stderr(File::create(&log).expect("create the log"))
            .spawn()
            .expect("start Prometheus");
        Prometheus { hub, log, launcher }
    }

    fn query(&self, expression: &str) -> Value {
        let url = format!("http://{ADDRESS}/api/v1/query");
        run_curl(
            self.hub,
            &["--data-urlencode", &format!("query={expression}"), &url],
        )
        .1
    }

    /// Waits until `expression` returns at least one series.
    pub fn wait_for(&self, expression: &str) {
        let poll = || {
            let has_result = self.query(expression)["data"]["result"][0].is_object();
            if !has_result {
                // The result changes only with a scrape or an evaluation.
                std::thread::sleep(Duration::from_millis(300));
            }
            has_result.then_some(())
        };
        assert!(
            poll_until_some(2 * WORK_TIMEOUT, poll).is_some(),
            "`{expression}` returned {}\n{}\n{}",
            self.query(expression),
            self.query(
                "{__name__=~'up|ALERTS|understudy_module_health_info|understudy_condition'}"
            ),
            fs::read_to_string(&self.log).unwrap_or_default()
        );
    }

    /// Waits until the alert `Understudy{name}` is pending or firing.
    pub fn wait_for_alert(&self, name: &str) {
        self.wait_for(&format!("ALERTS{{alertname='Understudy{name}'}}"));
    }
}
