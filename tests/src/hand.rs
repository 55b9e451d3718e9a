//! The `hand` helper program, which the tests run inside hosts. Its modes are:
//!
//! - `init NAME`: the init process of a host
//! - `act`: performs the file operations that it reads from stdin (see `model`)
//! - `till ADDRESS DIR...` and `records ADDRESS DIR...`: applications for cluster tests
//! - `farm-server`: the application of a farm (see `farm_faults`)
//! - `write DIR CELL`: writes one cell of the durability matrix (see `durability`)
//! - `machine`: the init process of a virtual machine (see `machines`)
//! - `slow-disk BYTES`: the server of a simulated disk (see `slow_disk`)

/// Runs the mode that `args` selects. Returns false if the arguments are invalid.
pub fn run_helper_subcommand(args: &[&str]) -> bool {
    match *args {
        ["init", name] => {
            testbed::host::run_init(name, false).expect("run the host's init process")
        }
        ["till", address, ref roots @ ..] if !roots.is_empty() => {
            crate::cluster::ledger_server::serve_ledger_clients(roots, address)
        }
        ["records", address, ref roots @ ..] if !roots.is_empty() => {
            crate::fault_injection::server::serve_clients(roots, address)
        }
        ["farm-server"] => crate::farm_faults::server::serve_clients(),
        ["act"] => crate::model::actor::serve_operations(),
        ["write", dir, cell] => {
            let cell = serde_json::from_str(cell).expect("decode the cell");
            crate::durability::submit::serve_writes(dir.as_ref(), cell).expect("write")
        }
        ["machine"] => crate::machines::guest_agent::serve_commands(),
        ["slow-disk", bytes] => {
            let bytes = bytes.parse().expect("parse the size");
            crate::slow_disk::serve_disk(bytes).expect("serve the disk")
        }
        _ => return false,
    }
    true
}
