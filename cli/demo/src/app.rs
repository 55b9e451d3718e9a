//! The applications that the demo can run, each with its module, its clients and its data check.

use super::acknowledged::{self, Latencies, Recorder, ServiceStats};
use super::check::{self, Findings};
use super::environment::DemoEnv;
use super::node::{CHECK_LOGS_HINT, DemoPaths, read_last_log_line};
use super::sql::{self, Database};
use super::{hosts, io_error_mapper, run_and_parse_json};
use crate::args::DemoApp;
use cluster_config::templates::{self, RenderedFile, Values};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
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
            App::Sql(database) => database.title(),
        }
    }

    /// Returns the plural noun that the output uses for this application's acknowledged writes,
    /// such as "transactions".
    pub fn plural_noun_for_writes(self) -> &'static str {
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
            App::Sql(database) => database.check_installed(),
        }
    }

    /// Creates the data that must exist before the module's first start.
    pub fn create_initial_data(self, env: &DemoEnv) -> EngineResult {
        match self {
            App::Ledger => Ok(()),
            App::Sql(database) => sql::create_database(env, database),
        }
    }

    /// Returns the files of the module's directory.
    pub fn render_module_files(self, paths: &DemoPaths) -> Result<Vec<RenderedFile>, Failure> {
        match self {
            App::Ledger => Ok(vec![RenderedFile {
                path: "module.toml".into(),
                bytes: render_ledger_module(paths).into_bytes(),
                executable: false,
                access: None,
            }]),
            App::Sql(database) => render_database_module(database, paths),
        }
    }

    /// Returns the command that runs the clients on the client host.
    fn build_client_command(self, env: &DemoEnv) -> Command {
        let workers = WORKERS.to_string();
        match self {
            App::Ledger => {
                let mut command = env.build_demo_subprocess_command(&env.outside, "client");
                command.args([
                    &format!("{}:{LEDGER_PORT}", hosts::VIRTUAL_IP),
                    "--workers",
                    &workers,
                ]);
                command
            }
            App::Sql(database) => {
                let mut command = env.build_demo_subprocess_command(&env.outside, "sql-client");
                command.args([
                    database.name(),
                    &format!("{}:{}", hosts::VIRTUAL_IP, database.port()),
                    "--workers",
                    &workers,
                ]);
                command
            }
        }
    }

    /// Checks that node `index` has every write that was acknowledged on a client connection that
    /// has since closed.
    pub fn check_acknowledged_data(self, env: &DemoEnv, index: usize) -> Result<Findings, Failure> {
        let cannot = io_error_mapper("cannot read the log of acknowledged writes");
        let record = fs::read_to_string(env.path("record")).map_err(cannot)?;
        let closed_record = env.path("record.over");
        fs::write(
            &closed_record,
            acknowledged::select_acks_of_closed_connections(&record),
        )
        .map_err(cannot)?;
        match self {
            App::Ledger => {
                let mut command =
                    env.build_demo_subprocess_command(&env.nodes[index].host, "check");
                command
                    .arg(env.paths.data.join("ledger"))
                    .arg("--acknowledged")
                    .arg(&closed_record);
                run_and_parse_json(&mut command, "the check for lost writes did not complete")
            }
            App::Sql(database) => {
                let table_rows = sql::read_rows(env, database)?;
                let mut findings = Findings::default();
                check::check_table_rows_against_acks(
                    &acknowledged::select_acks_of_closed_connections(&record),
                    &table_rows,
                    &mut findings,
                )
                .map_err(io_error_mapper(
                    "cannot parse the log of acknowledged writes",
                ))?;
                Ok(findings)
            }
        }
    }
}

fn render_ledger_module(paths: &DemoPaths) -> String {
    let listen = format!("{}:{LEDGER_PORT}", hosts::VIRTUAL_IP);
    let ledger = paths.data.join("ledger");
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
        paths.data,
        hosts::VIRTUAL_IP,
        paths.exe,
        ledger
    )
}

/// Renders the product's template from `modules/`, as `understudy module create` does.
fn render_database_module(
    database: Database,
    paths: &DemoPaths,
) -> Result<Vec<RenderedFile>, Failure> {
    let cannot = |cause: String| {
        Failure::new(
            FailureKind::Failed,
            "cannot create the module",
            cause,
            "this is a bug; please report it",
        )
    };
    let template =
        templates::find_template(database.name()).map_err(|cause| cannot(cause.to_string()))?;
    let mut values: Values = database.template_values(paths);
    values.insert("address".into(), format!("{}/24", hosts::VIRTUAL_IP));
    let mut files =
        templates::render_template(template, &values).map_err(|cause| cannot(cause.to_string()))?;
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
    pub fn start(env: &DemoEnv, app: App) -> Result<Workload, Failure> {
        let cannot = io_error_mapper("cannot start the application's clients");
        let log = File::create(env.path("clients.log")).map_err(cannot)?;
        let mut command = app.build_client_command(env);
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
            recorder: Recorder::start(out, &env.path("record"))?,
        })
    }

    /// Waits until `condition` holds for the service statistics.
    pub fn wait_until(
        &mut self,
        operation: &str,
        env: &DemoEnv,
        condition: impl Fn(&ServiceStats) -> bool,
    ) -> Result<ServiceStats, Failure> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            env.interrupt.fail_if_interrupted()?;
            let served = self.recorder.service_stats();
            if condition(&served) {
                return Ok(served);
            }
            let ended = self.process.try_wait().is_ok_and(|ended| ended.is_some());
            if ended || Instant::now() > deadline {
                let state = |index: usize| env.nodes[index].query_module_status().local.reason;
                let cause = if ended {
                    read_last_log_line(&env.path("clients.log"))
                } else {
                    format!("node1: {}; node2: {}", state(0), state(1))
                };
                return Err(Failure::new(
                    FailureKind::TimedOut,
                    operation,
                    cause,
                    CHECK_LOGS_HINT,
                ));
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
