//! Helpers for a test cluster with many modules.

use super::client::Clients;
use super::ledger_server::read_all_registers;
use super::setup::{module_address, module_directories, module_name, module_port};
use super::site::{REACTION_TIMEOUT, Site};
use crate::ledger::{OpHistory, check_final_state};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

impl Site {
    /// Performs the first start of all modules, with `a` as the primary.
    pub fn perform_first_start_of_all_modules(&mut self, limit: Duration) {
        self.nodes.iter_mut().for_each(super::Node::start_daemon);
        for module in (0..self.setup.modules).map(module_name) {
            for index in 0..2 {
                self.request_or_panic(
                    index,
                    "start",
                    &json!({ "module": module, "node": self.nodes[index].name }),
                );
            }
            self.request_or_panic(
                0,
                "promote",
                &json!({ "module": module, "node": "a", "accept": "first" }),
            );
        }
        self.wait_for_all_module_statuses("able to fail over", limit, |module_status| {
            module_status["can_fail_over"]["now"] == true
        });
    }

    /// Starts both daemons concurrently.
    pub fn start_daemons(&mut self) {
        let [a, b] = &mut self.nodes;
        std::thread::scope(|scope| {
            scope.spawn(|| a.start_daemon());
            scope.spawn(|| b.start_daemon());
        });
    }

    fn request_or_panic(&self, index: usize, verb: &str, args: &Value) {
        self.nodes[index]
            .send_daemon_request(verb, args)
            .unwrap_or_else(|err| panic!("{}: {verb}: {err}", self.nodes[index].name));
    }

    /// Waits until every module has a primary whose status satisfies `predicate`. Returns the
    /// elapsed time.
    pub fn wait_for_all_module_statuses(
        &self,
        description: &str,
        limit: Duration,
        predicate: impl Fn(&Value) -> bool,
    ) -> Duration {
        let started = Instant::now();
        let list_primaries = |node: &super::Node| {
            let status = node.send_daemon_request("status", &json!({}));
            let modules = status.unwrap_or_default()["modules"].as_array().cloned();
            let is_primary =
                |module: &Value| matches!(module["state"].as_str(), Some("PRIM" | "ALONE"));
            modules.into_iter().flatten().filter(is_primary)
        };
        loop {
            let primaries = self.nodes.iter().flat_map(list_primaries);
            let (done, others): (Vec<_>, Vec<_>) = primaries.partition(&predicate);
            if done.len() == self.setup.modules {
                return started.elapsed();
            }
            assert!(
                started.elapsed() < limit,
                "only {} of {} modules are {description} after {limit:?}; other primaries: {}",
                done.len(),
                self.setup.modules,
                Value::from_iter(others.iter().map(|module| module["can_fail_over"].clone()))
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Starts one client thread on the hub that uses the virtual address of module `number`.
    pub fn start_module_clients(
        &self,
        number: usize,
        timeout: Duration,
        think_time: Duration,
    ) -> Clients {
        let to = SocketAddr::from((
            module_address(self.virtual_address(), number),
            module_port(number),
        ));
        Clients::start_with_timing(
            self.hub.init_pid(),
            to,
            (timeout, think_time),
            0,
            1,
            crate::rng::choose_and_print_seed(&module_name(number)),
        )
    }

    /// Asserts that the directories on node `index`, which must be serving, contain every write
    /// that module `number` acknowledged.
    pub fn assert_module_has_acked_writes(&self, index: usize, number: usize, history: &OpHistory) {
        let roots = module_directories(&self.setup, &self.nodes[index].mounted_dirs(), number);
        let result = check_final_state(history, &read_all_registers(&roots, 1));
        assert!(
            result.acknowledged > 0,
            "{}: nothing was acknowledged",
            module_name(number)
        );
        result.assert_no_problems();
    }

    /// Waits until node `index` is the primary of all modules and all of them can fail over.
    pub fn wait_until_primary_of_all_modules(&self, index: usize) {
        self.wait_for_all_module_statuses("back in sync", REACTION_TIMEOUT * 3, |module_status| {
            module_status["can_fail_over"]["now"] == true
                && module_status["node"] == self.nodes[index].name
        });
    }
}
