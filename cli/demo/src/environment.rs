//! The demo's environment: all hosts, processes and files that it creates and must remove at the
//! end.

use super::node::{DemoPaths, MODULE, Node};
use super::{Interrupt, hosts, io_error_mapper};
use crate::args::DemoArgs;
use cluster_config::templates::RenderedFile;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use testbed::host::Host;

/// The address on which the witness listens.
const WITNESS_ADDRESS: &str = "10.99.2.9:7409";

/// The hosts and files of the demo. The field order matters, because the hosts must be dropped
/// before the files.
pub struct DemoEnv {
    pub nodes: [Node; 2],
    /// The host with the bridges, the witness and the clients.
    pub outside: Host,
    witness: Option<Child>,
    pub paths: DemoPaths,
    pub interrupt: Interrupt,
    work_dir: tempfile::TempDir,
}

impl DemoEnv {
    pub fn create(args: &DemoArgs) -> Result<DemoEnv, Failure> {
        let interrupt = Interrupt::install_signal_handlers()?;
        let exe = std::env::current_exe()
            .map_err(io_error_mapper("cannot find the understudy executable"))?;
        // `/tmp` is a tmpfs on many systems, and the data should be on a disk.
        let base =
            std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
        let work_dir = tempfile::Builder::new()
            .prefix("understudy-demo-")
            .tempdir_in(&base)
            .map_err(|err| {
                let operation = format!("cannot create a work directory in {}", base.display());
                Failure::from_io(operation, &err, "set TMPDIR to a writable directory")
            })?;
        let disk = work_dir.path().join("disk");
        let data = disk.join("data");
        let paths = DemoPaths {
            exe,
            config: work_dir.path().join("config"),
            disk,
            data,
            files: args.files,
            keep: args.keep,
        };
        // The database user must be able to traverse the work directory to reach its data.
        let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(work_dir.path(), permissions).map_err(io_error_mapper(
            "cannot set the permissions of the work directory",
        ))?;
        for directory in [&paths.config, &paths.disk, &work_dir.path().join("keys")] {
            fs::create_dir_all(directory)
                .map_err(io_error_mapper("cannot create the demo's directories"))?;
        }
        let outside = hosts::start_host("outside", &paths.exe, args.keep)?;
        hosts::create_bridges(&outside)?;
        let first = Node::create(work_dir.path().join("node1"), 0, &paths, &outside)?;
        let second = Node::create(work_dir.path().join("node2"), 1, &paths, &outside)?;
        let mut env = DemoEnv {
            nodes: [first, second],
            outside,
            witness: None,
            paths,
            interrupt,
            work_dir,
        };
        env.write_cluster_config(&args.profile)?;
        env.start_witness()?;
        Ok(env)
    }

    fn write_cluster_config(&self, profile: &str) -> EngineResult {
        for name in ["cluster.key", "witness.key"] {
            fsrepl_net::wire::KeyRing::generate_file(&self.paths.config.join(name)).map_err(
                |err| {
                    Failure::new(
                        FailureKind::Failed,
                        "cannot create a key file",
                        err.to_string(),
                        "",
                    )
                },
            )?;
        }
        let to_failure = io_error_mapper("cannot write the demo's configuration");
        fs::copy(
            self.paths.config.join("witness.key"),
            self.path("keys").join("demo.key"),
        )
        .map_err(to_failure)?;
        fs::write(
            self.paths.config.join("cluster.toml"),
            render_cluster_toml(profile),
        )
        .map_err(to_failure)
    }

    /// Writes the module's configuration directory.
    pub fn write_module(&self, files: &[RenderedFile]) -> EngineResult {
        let directory = self.paths.config.join("modules").join(MODULE);
        let to_failure = io_error_mapper("cannot write the demo's module");
        fs::create_dir_all(&directory).map_err(to_failure)?;
        for file in files {
            let path = directory.join(&file.path);
            fs::write(&path, &file.bytes).map_err(to_failure)?;
            let mode = if file.executable { 0o755 } else { 0o644 };
            fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(mode))
                .map_err(to_failure)?;
        }
        Ok(())
    }

    /// Returns the module's exclude patterns.
    pub fn read_exclude_patterns(&self) -> Result<Vec<String>, Failure> {
        let file = self
            .paths
            .config
            .join("modules")
            .join(MODULE)
            .join("module.toml");
        let text =
            fs::read_to_string(file).map_err(io_error_mapper("cannot read the demo's module"))?;
        let module: toml::Table = text.parse().map_err(|cause| {
            io_error_mapper("cannot read the demo's module")(std::io::Error::other(cause))
        })?;
        let patterns = module
            .get("replicate")
            .and_then(|all| all.get(0))
            .and_then(|table| table.get("exclude"))
            .and_then(|list| list.as_array());
        Ok(patterns
            .into_iter()
            .flatten()
            .filter_map(|pattern| pattern.as_str().map(str::to_owned))
            .collect())
    }

    fn start_witness(&mut self) -> EngineResult {
        let to_failure = io_error_mapper("cannot start the witness");
        let log = fs::File::create(self.path("witness.log")).map_err(to_failure)?;
        let mut command = hosts::command_in_host(&self.outside, &self.paths.exe);
        command
            .arg("--state")
            .arg(self.path("witness"))
            .args(["witness", "--listen", WITNESS_ADDRESS, "--keys"])
            .arg(self.path("keys"));
        self.witness = Some(
            command
                .stdout(Stdio::null())
                .stderr(log)
                .spawn()
                .map_err(to_failure)?,
        );
        Ok(())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.work_dir.path().join(name)
    }

    /// Returns a command that runs a `demo-part` subcommand in `host`.
    pub fn build_demo_subprocess_command(&self, host: &Host, part: &str) -> Command {
        let mut command = hosts::command_in_host(host, &self.paths.exe);
        command.args(["demo-part", part]);
        command
    }

    /// Leaves everything running, and returns instructions for inspecting and removing it.
    pub fn leave_cluster_running(mut self) -> Vec<String> {
        let work_dir = self.work_dir.path().display().to_string();
        let exe = self.paths.exe.display().to_string();
        let mut lines = vec![
            "\nThe demo's hosts are still running on this machine. To inspect them:".to_owned(),
        ];
        for node in &self.nodes {
            let pid = node.host.pid();
            lines.push(format!(
                "  {}     nsenter -t {pid} -a sh             data: {}",
                node.name(),
                self.paths.data.display()
            ));
            lines.push(format!(
                "            log {work_dir}/{}/daemon.log, run directory {}",
                node.name(),
                node.run_dir().display()
            ));
        }
        lines.push(format!(
            "  outside   nsenter -t {} -a sh             witness, clients, switches",
            self.outside.pid()
        ));
        lines.push(format!(
            "  config    {}   program {exe}",
            self.paths.config.display()
        ));
        let pids: Vec<String> = [&self.nodes[0].host, &self.nodes[1].host, &self.outside]
            .iter()
            .map(|host| host.pid().to_string())
            .collect();
        lines.push(format!(
            "To remove everything:  kill -9 {}; sleep 2; rm -r {work_dir}",
            pids.join(" ")
        ));
        self.nodes
            .iter_mut()
            .for_each(|node| node.host.keep_running_after_drop());
        self.outside.keep_running_after_drop();
        self.work_dir.disable_cleanup(true);
        lines
    }
}

impl Drop for DemoEnv {
    fn drop(&mut self) {
        // With `--keep`, the witness keeps running, because dropping a `Child` does not kill it.
        if let Some(witness) = self.witness.as_mut().filter(|_| !self.paths.keep) {
            let _ = witness.kill();
            let _ = witness.wait();
        }
    }
}

fn render_cluster_toml(profile: &str) -> String {
    let node = |number: usize| {
        let (first, second) = (
            hosts::node_address(0, number),
            hosts::node_address(1, number),
        );
        format!(
            "[[node]]\nname = \"node{}\"\naddresses = [\"{first}\", \"{second}\"]\n\n",
            number + 1
        )
    };
    let quorum = format!(
        "[quorum]\n\
         kind = \"witness\"\n\
         address = \"{WITNESS_ADDRESS}\"\n\
         key_file = \"witness.key\"\n"
    );
    format!(
        "schema = 1\n\
         name = \"demo\"\n\
         key_file = \"cluster.key\"\n\
         profile = \"{profile}\"\n\
         \n\
         {}{}{quorum}",
        node(0),
        node(1)
    )
}

/// Returns the error for a violated guarantee.
pub fn guarantee_violation_error(summary: &str, cause: impl Into<String>) -> Failure {
    Failure::new(
        FailureKind::Failed,
        summary,
        cause,
        "this is a bug, please report it; `understudy demo --keep` preserves everything for \
         inspection",
    )
}
