//! The helper program that tests run inside a simulated host. The `tests` library implements its
//! subcommands.

use std::process::exit;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if !tests::hand::run_helper_subcommand(&args.iter().map(String::as_str).collect::<Vec<_>>()) {
        eprintln!("hand: `init NAME`, `till|records ADDRESS DIR...`, `act` or `machine`");
        exit(2);
    }
}
