//! The applications that the demo can run, each with its module, its clients and its data check.

use super::acknowledged::{self, Latencies, Recorder, ServiceStats};
use super::check::{self, Findings};
use super::environment::DemoEnv;
use super::node::{DemoPaths, last_log_line};
use super::sql::{self, Database};
use super::{failed, hosts, run_for_json};
use crate::args::DemoApp;
use cluster::templates::{self, RenderedFile, Values};
use fsrepl::node::options::EngineResult;
use fsrepl::report::{Failure, FailureKind};
use std::fs::{self, File};
use std::io;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

/// The number of concurrent clients.
pub const WORKERS: u32 = 4;
/// The port of the ledger application.
const LEDGER_PORT: u16 = 7000;

/// A demo application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum App {
    Ledger,
    Sql(Database),
}

impl App {
    pub fn from_arg(arg: DemoApp) -> App {
        match arg {
            DemoApp::Ledger => App::Ledger,
            DemoApp::Postgresql => App::Sql(Database::Postgresql),
            DemoApp::Mariadb => App::Sql(Database::Mariadb),
        }
    }

    /// Returns the display name.
    pub fn title(self) -> &'static str {
        match self {
            App::Ledger => "a ledger application",
            App::Sql(product) => product.title(),
        }
    }

    /// Returns the name of the acknowledged units of work, in the plural.
    pub fn unit(self) -> &'static str {
        if self == App::Ledger {
            "operations"
        } else {
            "transactions"
        }
    }

    /// Checks that the application's programs are installed.
    pub fn check_installed(self) -> EngineResult {
        match self {
            App::Ledger => Ok(()),
            App::Sql(product) => product.check_installed(),
        }
    }

    /// Creates the data that must exist before the module's first start.
    pub fn prepare(self, stage: &DemoEnv) -> EngineResult {
        match self {
            App::Ledger => Ok(()),
            App::Sql(product) => sql::create_database(stage, product),
        }
    }

    /// Returns the files of the module's directory.
    pub fn module_files(self, places: &DemoPaths) -> Result<Vec<RenderedFile>, Failure> {
        match self {
            App::Ledger => Ok(vec![RenderedFile {
                path: "module.toml".into(),
                bytes: ledger_module(places).into_bytes(),
                executable: false,
            }]),
            App::Sql(product) => render(product, places),
        }
    }

    /// Returns the command that runs the clients on the client host.
    fn client(self, stage: &DemoEnv) -> Command {
        let workers = WORKERS.to_string();
        match self {
            App::Ledger => {
                let mut command = stage.part_command(&stage.outside, "client");
                command.args([
                    &format!("{}:{LEDGER_PORT}", hosts::VIRTUAL_IP),
                    "--workers",
                    &workers,
                ]);
                command
            }
            App::Sql(product) => {
                let mut command = stage.part_command(&stage.outside, "sql-client");
                command.args([
                    product.name(),
                    &format!("{}:{}", hosts::VIRTUAL_IP, product.port()),
                    "--workers",
                    &workers,
                ]);
                command
            }
        }
    }

    /// Compares the data on node `index` with everything acknowledged on closed connections.
    pub fn check_data(self, stage: &DemoEnv, index: usize) -> Result<Findings, Failure> {
        let cannot = failed("cannot read the record of acknowledgements");
        let record = fs::read_to_string(stage.path("record")).map_err(cannot)?;
        let closed_record = stage.path("record.over");
        fs::write(&closed_record, acknowledged::closed_connections(&record)).map_err(cannot)?;
        match self {
            App::Ledger => {
                let mut command = stage.part_command(&stage.nodes[index].host, "check");
                command
                    .arg(stage.paths.data.join("ledger"))
                    .arg("--acknowledged")
                    .arg(&closed_record);
                run_for_json(&mut command, "cannot read the replica")
            }
            App::Sql(product) => {
                let table_rows = sql::read_rows(stage, product)?;
                let mut findings = Findings::default();
                check::check_rows(
                    &acknowledged::closed_connections(&record),
                    &table_rows,
                    &mut findings,
                )
                .map_err(failed("cannot parse the record of acknowledgements"))?;
                Ok(findings)
            }
        }
    }
}

fn ledger_module(places: &DemoPaths) -> String {
    let listen = format!("{}:{LEDGER_PORT}", hosts::VIRTUAL_IP);
    let ledger = places.data.join("ledger");
    format!(
        "schema = 1\n\
         kind = \"mirror\"\n\
         nodes = [\"node1\", \"node2\"]\n\
         \n\
         [[replicate]]\n\
         directory = {:?}\n\
         \n\
         [[virtual_ip]]\n\
         address = \"{}/24\"\n\
         \n\
         [application]\n\
         run = [{:?}, \"demo-part\", \"serve\", {:?}, \"--listen\", \"{listen}\"]\n\
         stop_timeout = \"5s\"\n",
        places.data,
        hosts::VIRTUAL_IP,
        places.exe,
        ledger
    )
}

/// Renders the product's template from `modules/`, as `understudy module create` does.
fn render(product: Database, places: &DemoPaths) -> Result<Vec<RenderedFile>, Failure> {
    let cannot = |cause: String| {
        Failure::new(
            FailureKind::Failed,
            "cannot create the module",
            cause,
            "this is a bug; please report it",
        )
    };
    let template = templates::find(product.name()).map_err(|cause| cannot(cause.to_string()))?;
    let mut values: Values = product.template_values(places);
    values.insert("address".into(), format!("{}/24", hosts::VIRTUAL_IP));
    let mut files =
        templates::render(template, &values).map_err(|cause| cannot(cause.to_string()))?;
    for file in files.iter_mut().filter(|file| file.path == "module.toml") {
        // The machine's log directory is shared by all hosts of the demo, so log elsewhere.
        file.bytes
            .extend_from_slice(b"APP_LOG = \"/run/understudy-apps/server.log\"\n");
    }
    Ok(files)
}

/// The maximum time that a step waits for a condition.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The application's clients, which run until the end of the demo.
pub struct Workload {
    process: Child,
    /// The clients exit when this is closed.
    input: Option<ChildStdin>,
    pub recorder: Recorder,
}

impl Workload {
    pub fn start(stage: &DemoEnv, app: App) -> Result<Workload, Failure> {
        let cannot = failed("cannot start the application's clients");
        let log = File::create(stage.path("clients.log")).map_err(cannot)?;
        let mut command = app.client(stage);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .map_err(cannot)?;
        let out = process
            .stdout
            .take()
            .ok_or_else(|| cannot(io::ErrorKind::BrokenPipe.into()))?;
        let input = process.stdin.take();
        Ok(Workload {
            process,
            input,
            recorder: Recorder::start(out, &stage.path("record"))?,
        })
    }

    /// Waits until `condition` holds for the service statistics.
    pub fn wait_until(
        &mut self,
        operation: &str,
        stage: &DemoEnv,
        condition: impl Fn(&ServiceStats) -> bool,
    ) -> Result<ServiceStats, Failure> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            stage.interrupt.check()?;
            let served = self.recorder.service_stats();
            if condition(&served) {
                return Ok(served);
            }
            let ended = self.process.try_wait().is_ok_and(|ended| ended.is_some());
            if ended || Instant::now() > deadline {
                let state = |index: usize| stage.nodes[index].status().local.reason;
                let cause = if ended {
                    last_log_line(&stage.path("clients.log"))
                } else {
                    format!("node1: {}; node2: {}", state(0), state(1))
                };
                let hint = "run it again with --keep, and check the logs that it lists";
                return Err(Failure::new(FailureKind::TimedOut, operation, cause, hint));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stops the clients after their last response and returns their latencies.
    pub fn stop(mut self) -> Result<Latencies, Failure> {
        drop(self.input.take());
        let latencies = self.recorder.finish();
        let _ = self.process.wait();
        latencies
    }
}
