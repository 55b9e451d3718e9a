//! `understudy demo` runs a two-host cluster with an application on this machine, injects failures,
//! and verifies that no acknowledged write was lost.
//!
//! ```text
//! steps.rs         the scenario
//! environment.rs   setup and teardown
//! hosts.rs         the simulated hosts
//! app.rs           the applications: ledger.rs (built for the demo) and sql.rs (databases)
//! acknowledged.rs  the clients' record of acknowledgements
//! check.rs         independent checkers, with tree.rs
//! show.rs          output
//! ```

mod acknowledged;
mod app;
mod args;
mod check;
mod environment;
mod hosts;
mod ledger;
mod node;
mod show;
mod sql;
mod steps;
mod tree;

use app::{App, Workload};
pub use args::{DemoArgs, DemoPart};
use check::Findings;
use environment::DemoEnv;
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{Failure, FailureKind};
use show::DemoOutput;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::io;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Runs the demo. Everything that it creates is removed when it returns, also after an error,
/// unless `--keep` is given.
pub fn run_demo(args: &DemoArgs, json: bool) -> EngineResult {
    hosts::check_prerequisites()?;
    let app = App::from_arg(args.app);
    app.check_installed()?;
    let mut show = DemoOutput::new(json, app);
    let mut env = DemoEnv::create(args)?;
    let outcome = run_scenario(&mut env, app, args, &mut show);
    show.clear_progress();
    if args.keep {
        env.leave_cluster_running()
            .into_iter()
            .for_each(|line| show.print_line(line));
    } else {
        drop(env);
    }
    if outcome.is_ok() {
        show.print_json_summary();
    }
    outcome
}

fn run_scenario(
    env: &mut DemoEnv,
    app: App,
    args: &DemoArgs,
    show: &mut DemoOutput,
) -> EngineResult {
    let begun = Instant::now();
    steps::print_hosts_and_networks(env, show);
    if app == App::Ledger {
        steps::write_sample_file_tree(env, args.files, show)?;
    }
    app.create_initial_data(env)?;
    env.write_module(&app.render_module_files(&env.paths)?)?;
    steps::start_cluster(env, args.files, show)?;
    show.print_step(
        "application",
        format!(
            "{} with {} clients of {}",
            app.title(),
            app::WORKERS,
            hosts::VIRTUAL_IP
        ),
    );
    if app == App::Ledger {
        steps::measure_unreplicated_latency(env, show)?;
    } else {
        show.print_line("");
        show.print_latency_heading();
    }
    let mut work = Workload::start(env, app)?;
    steps::measure_replicated_latency(env, &mut work, args.seconds, show)?;
    steps::kill_primary_and_check_data(env, &mut work, app, show)?;
    steps::rejoin_node(
        env,
        &mut work,
        0,
        (app == App::Ledger).then_some(args.files),
        show,
    )?;
    steps::switch_over(env, &mut work, 0, show)?;
    steps::partition_nodes(env, &mut work, show)?;
    steps::verify_results(env, work, app, show)?;
    show.add_result("seconds", begun.elapsed().as_secs_f64());
    show.print_conclusion(app, begun.elapsed());
    Ok(())
}

/// Runs a command inside a host and parses its JSON output.
fn run_and_parse_json<T: serde::de::DeserializeOwned>(
    command: &mut Command,
    operation: &'static str,
) -> Result<T, Failure> {
    let output = command.output().map_err(io_error_mapper(operation))?;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stderr = stderr.trim();
        let reason = match stderr.strip_prefix("understudy: ").unwrap_or(stderr) {
            "" => format!("the helper process printed no result ({})", output.status),
            message => message.to_owned(),
        };
        Failure::new(
            FailureKind::Failed,
            operation,
            reason,
            "run the demo again with UNDERSTUDY_LOG=debug",
        )
    })
}

fn ensure_no_data_loss(findings: &Findings) -> EngineResult {
    if findings.all_checks_passed() && findings.acknowledged > 0 {
        return Ok(());
    }
    let reason = match findings.problems.first() {
        Some(problem) => problem.clone(),
        None if findings.acknowledged == 0 => "no operation was acknowledged".into(),
        None => format!("acknowledged operations lost: {}", findings.lost),
    };
    Err(environment::guarantee_violation_error(
        "the data does not match the acknowledged writes",
        reason,
    ))
}

/// Runs one of the demo's helper processes inside a host.
pub fn run_helper_process(part: &DemoPart) -> EngineResult {
    let print = |value: serde_json::Value| {
        cli_terminal::print_line(&value.to_string());
        Ok(())
    };
    match part {
        DemoPart::Host { name, keep } => hosts::run_init_process(name, *keep),
        DemoPart::Serve { dir, listen } => ledger::run_server(dir, *listen),
        DemoPart::Client { to, workers } => ledger::run_client(*to, *workers),
        DemoPart::SqlClient {
            product,
            to,
            workers,
        } => match sql::Database::from_name(product) {
            Some(product) => sql::run_clients(product, *to, *workers),
            None => Err(io_error_mapper("cannot start the SQL client")(
                io::ErrorKind::InvalidInput.into(),
            )),
        },
        DemoPart::Ledger {
            dir,
            seconds,
            workers,
        } => {
            let until = ledger::StopCondition::Time(Instant::now() + Duration::from_secs(*seconds));
            ledger::run_write_workers(dir, *workers, until, io::stdout())
                .map_err(io_error_mapper("the ledger application failed"))
        }
        DemoPart::Tree {
            dir,
            files,
            manifest,
        } => print(serde_json::json!(tree::generate_tree(
            dir, *files, manifest
        )?)),
        DemoPart::Check { dir, acknowledged } => {
            let mut findings = Findings::default();
            check::check_files_contain_acked_writes(dir, acknowledged, &mut findings).map_err(
                io_error_mapper("cannot read the ledger files or the acknowledgement log"),
            )?;
            print(serde_json::json!(findings))
        }
        DemoPart::CheckTree { dir, manifest } => {
            let mut findings = Findings::default();
            check::compare_tree_with_manifest(dir, manifest, &mut findings).map_err(
                io_error_mapper("cannot read the sample files or their checksums"),
            )?;
            print(serde_json::json!(findings))
        }
        DemoPart::List { dir } => {
            let mut out = io::BufWriter::new(io::stdout().lock());
            let written =
                tree::write_tree_listing(dir, &mut out).and_then(|_| io::Write::flush(&mut out));
            written.map_err(io_error_mapper("cannot list the replicated files"))
        }
    }
}

/// Handles interruption by a signal, so that the demo cleans up before it exits.
struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    fn install_signal_handlers() -> Result<Interrupt, Failure> {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&flag))
                .map_err(io_error_mapper("cannot install signal handlers"))?;
        }
        Ok(Interrupt(flag))
    }

    fn fail_if_interrupted(&self) -> EngineResult {
        if self.0.load(Ordering::Relaxed) {
            let reason = "it received a signal";
            return Err(Failure::new(
                FailureKind::Failed,
                "the demo was interrupted",
                reason,
                "everything that it created was removed, unless --keep was given",
            ));
        }
        Ok(())
    }

    fn sleep(&self, time: Duration) -> EngineResult {
        self.sleep_until(Instant::now() + time)
    }

    fn sleep_until(&self, end: Instant) -> EngineResult {
        while let Some(remaining) = end
            .checked_duration_since(Instant::now())
            .filter(|remaining| !remaining.is_zero())
        {
            self.fail_if_interrupted()?;
            std::thread::sleep(remaining.min(Duration::from_millis(50)));
        }
        self.fail_if_interrupted()
    }
}

/// Runs `work` on `threads` threads, passing each its index.
fn run_parallel<T: Send>(
    threads: u32,
    work: impl Fn(u32) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    let work = &work;
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads)
            .map(|id| scope.spawn(move || work(id)))
            .collect();
        running
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(io::ErrorKind::Other.into()))
            })
            .collect()
    })
}

/// Returns the results of `work` for `0..count` in order, computed on all cores.
fn map_on_all_cores<T: Send>(
    count: usize,
    work: impl Fn(usize) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let shares: Vec<Vec<_>> = run_parallel(
        std::thread::available_parallelism().map_or(2, |n| n.get() as u32),
        |_| {
            let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
                .take_while(|&index| index < count);
            taken.map(|index| Ok((index, work(index)?))).collect()
        },
    )?;
    let mut all: Vec<_> = shares.into_iter().flatten().collect();
    all.sort_unstable_by_key(|(index, _)| *index);
    Ok(all.into_iter().map(|(_, done)| done).collect())
}

/// Returns a function that converts an I/O error of the host machine to a failure.
fn io_error_mapper(operation: &'static str) -> impl Fn(io::Error) -> Failure + Copy {
    move |error| Failure::from_io(operation, &error, "")
}
