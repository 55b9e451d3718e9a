//! Benchmarks understudy against a plain directory, a computed lower bound and comparable products;
//! see README.md.

mod charts;
mod disks;
mod echo;
mod gluster;
mod hosts;
mod loads;
mod mysql;
mod options;
mod postgres;
mod process;
mod report;
mod rig;
mod sandbox;
mod stats;

use anyhow::{Context, Result, bail};
use clap::Parser;
use loads::Load;
use options::Options;
use rig::RunSettings;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

fn main() -> ExitCode {
    match dispatch_subcommand() {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("benches: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Dispatches on the first argument. This executable is also the sandboxed process that measures,
/// the echo server, and the helper inside simulated hosts.
fn dispatch_subcommand() -> Result<u8> {
    let args: Vec<String> = std::env::args().collect();
    match args.get(1).map(String::as_str) {
        Some(echo::ECHO) => echo::run_echo_server(&args[2..]).map(|()| 0),
        // Subcommands for the simulated hosts of cluster benchmarks, implemented by the `tests`
        // library.
        Some("init" | "till" | "machine" | "slow-disk") => {
            tests::hand::run_helper_subcommand(
                &args[1..].iter().map(String::as_str).collect::<Vec<_>>(),
            );
            Ok(0)
        }
        Some(sandbox::INNER) => {
            let data = args
                .get(2)
                .context("the inner process requires a data directory")?;
            let options = Options::parse_from(args.iter().take(1).chain(args.iter().skip(3)));
            run_in_sandbox(Path::new(data), options)
        }
        _ => launch_sandbox(Options::parse()),
    }
}

fn launch_sandbox(options: Options) -> Result<u8> {
    if options.names.iter().any(|name| name == "list") {
        return list_benchmarks().map(|()| 0);
    }
    if options.names == ["charts"] {
        return charts::write_charts().map(|()| 0);
    }
    let loads = select_benchmarks(&options.names)?;
    let needs_engine = loads
        .iter()
        .filter(|(_, load)| {
            !load.required_resources().no_engines || load.required_resources().daemons
        })
        .any(|(_, load)| {
            load.supported_configs()
                .iter()
                .any(|config| config.needs_engine() && options.includes_config(*config))
        });
    let binary = understudy_binary_path(&options)?;
    if needs_engine && !binary.exists() {
        bail!(
            "{} does not exist; run `cargo build --release`, or exclude its columns with --columns",
            binary.display()
        );
    }
    let dir = match &options.dir {
        Some(dir) => dir.clone(),
        None => resolve_relative_to_exe("../bench-data")?,
    };
    sandbox::run_in_namespaces(&dir, &std::path::absolute(binary)?)
}

fn run_in_sandbox(data: &Path, mut options: Options) -> Result<u8> {
    options.json = options.json.map(std::path::absolute).transpose()?;
    options.cache = options.cache.map(std::path::absolute).transpose()?;
    let binary = std::path::absolute(understudy_binary_path(&options)?)?;
    if options.points.is_some() {
        options.before = Some(binary.clone());
    }
    let exe = std::env::current_exe()?;
    let mut needed = vec![binary.as_path(), exe.as_path()];
    needed.extend(options.json.as_deref());
    needed.extend(options.cache.as_deref());
    needed.extend(options.before.as_deref());
    let base = sandbox::init_sandboxed_process(data, &needed)?;
    let machine = report::Machine::new(); // Count the CPUs before the affinity is restricted.
    let _regime_guard = sandbox::apply_cpu_tuning_mode(options.regime)?;
    run_selected_benchmarks(
        &machine,
        &RunSettings {
            base,
            options,
            binary,
        },
    )
}

fn run_selected_benchmarks(machine: &report::Machine, settings: &RunSettings) -> Result<u8> {
    report::write_stdout(&machine.format_heading(settings))?;
    let mut benches = Vec::new();
    let mut code = 0;
    for (name, mut load) in select_benchmarks(&settings.options.names)? {
        if report::select_configs(load.as_ref(), settings).is_empty() {
            eprintln!("{name}: skipped, because it has none of the selected columns");
            continue;
        }
        match report::measure_benchmark(name, load.as_mut(), settings) {
            Ok(series) => {
                report::write_stdout(&report::format_table(
                    name,
                    load.as_ref(),
                    &series,
                    settings,
                ))?;
                benches.push(report::benchmark_to_json(
                    name,
                    load.as_ref(),
                    &series,
                    settings,
                ));
            }
            Err(error) => {
                eprintln!("benches: {error:#}");
                code = 1;
            }
        }
    }
    if let Some(path) = &settings.options.json {
        let text = serde_json::to_string_pretty(&machine.results_to_json(settings, benches))?;
        std::fs::write(path, text + "\n")
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(code)
}

/// Returns the benchmarks selected by `names`, in the order in which `all_benchmarks` lists them.
fn select_benchmarks(names: &[String]) -> Result<Vec<(&'static str, Box<dyn Load>)>> {
    let loads = loads::all_benchmarks();
    let selects = |name: &str, candidate: &str| {
        name == candidate || name == "all" || (name == "disk" && candidate.starts_with("disk-"))
    };
    for name in names {
        if !loads.iter().any(|(candidate, _)| selects(name, candidate)) {
            bail!("unknown benchmark `{name}`; `list` shows the available ones");
        }
    }
    let is_selected = |candidate: &str| names.iter().any(|name| selects(name, candidate));
    Ok(loads
        .into_iter()
        .filter(|(candidate, _)| is_selected(candidate))
        .collect())
}

fn list_benchmarks() -> Result<()> {
    loads::all_benchmarks().iter().try_for_each(|(name, load)| {
        report::write_stdout(&format!("{name:<20} {}\n", load.description()))
    })
}

fn understudy_binary_path(options: &Options) -> Result<PathBuf> {
    options
        .binary
        .clone()
        .map_or_else(|| resolve_relative_to_exe("understudy"), Ok)
}

/// Resolves `path` relative to the directory of this executable.
fn resolve_relative_to_exe(path: &str) -> Result<PathBuf> {
    let exe = std::env::current_exe()?;
    Ok(exe
        .parent()
        .context("the executable's path has no parent directory")?
        .join(path))
}
