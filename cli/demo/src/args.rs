//! The command-line arguments of the demo and its helper processes.

use clap::{Args, Subcommand};
use std::net::SocketAddr;
use std::path::PathBuf;

/// The application that the demo runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DemoApp {
    Ledger,
    Postgresql,
    Mariadb,
}

#[derive(Clone, Debug, Args)]
pub struct DemoArgs {
    /// Application to run: the built-in ledger, or a database server installed on this machine
    #[arg(long, value_enum, value_name = "APP", default_value_t = DemoApp::Ledger)]
    pub app: DemoApp,
    /// Failure detection profile; use `virtual` on a heavily loaded machine
    #[arg(
        long,
        value_name = "PROFILE",
        default_value = "lan",
        value_parser = ["fast", "lan", "virtual", "wan"]
    )]
    pub profile: String,
    /// Leave the demo running, and print how to explore and remove it
    #[arg(long)]
    pub keep: bool,
    /// Number of files in the replicated tree
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100_000,
        value_parser = clap::value_parser!(u32).range(1..=5_000_000)
    )]
    pub files: u32,
    /// Number of seconds for which the application runs before its host is killed
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5,
        value_parser = clap::value_parser!(u64).range(1..=300)
    )]
    pub seconds: u64,
}

/// The helper processes of the demo. Each is this binary, started inside one of the hosts.
#[derive(Clone, Debug, Subcommand)]
pub enum DemoPart {
    /// Run the init process of a host
    Host {
        /// Name of the host
        name: String,
        /// Keep running after the demo exits
        #[arg(long)]
        keep: bool,
    },
    /// Run the ledger application as a network service
    Serve {
        /// Data directory
        dir: PathBuf,
        /// Address on which to listen for clients
        #[arg(long)]
        listen: SocketAddr,
    },
    /// Run clients of the ledger application, and print acknowledgements on standard output
    Client {
        /// Address of the application
        to: SocketAddr,
        /// Number of concurrent clients
        #[arg(long)]
        workers: u32,
    },
    /// Run database clients, and print acknowledgements on standard output
    SqlClient {
        /// Database product
        product: String,
        /// Address of the database server
        to: SocketAddr,
        /// Number of concurrent clients
        #[arg(long)]
        workers: u32,
    },
    /// Print one line for each entry of a tree
    List {
        /// Root of the tree
        dir: PathBuf,
    },
    /// Compare a tree with the digests of the files that were written
    CheckTree {
        /// Root of the tree
        dir: PathBuf,
        /// File that lists the path and digest of every file
        #[arg(long)]
        manifest: PathBuf,
    },
    /// Run the ledger application, and print acknowledgements on standard output
    Ledger {
        /// Data directory
        dir: PathBuf,
        /// Exit after this number of seconds
        #[arg(long)]
        seconds: u64,
        /// Number of concurrent writers
        #[arg(long)]
        workers: u32,
    },
    /// Create a tree with many files
    Tree {
        /// Root of the tree
        dir: PathBuf,
        /// Number of files
        #[arg(long)]
        files: u32,
        /// File to which the path and digest of every file are written
        #[arg(long)]
        manifest: PathBuf,
    },
    /// Compare a ledger with the acknowledged transactions
    Check {
        /// Data directory of the ledger
        dir: PathBuf,
        /// File with the acknowledgements that the clients recorded
        #[arg(long)]
        acknowledged: PathBuf,
    },
}
