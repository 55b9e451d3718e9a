//! The `understudy` command: reads its arguments, runs one command, ends with the contract's exit code.

mod args;
mod commands;
mod demo;
mod engine;
mod node;
mod output;
mod render;
mod replica;
mod stream;

use clap::Parser;
use cluster::api::status as model;
use std::process::ExitCode;

fn main() -> ExitCode {
    fsrepl::panics::end_the_process();
    if let Some(code) = fsrepl::node::writeback::helper::run_if_requested() {
        return code;
    }
    let ended = match args::Cli::try_parse() {
        Ok(cli) => {
            stream::start();
            commands::run(&cli)
        }
        Err(error) => output::explain(&error).map(|()| ExitCode::SUCCESS),
    };
    match ended {
        Ok(code) => code,
        Err(failure) => {
            output::complain(&failure);
            ExitCode::from(failure.kind.exit_code())
        }
    }
}
