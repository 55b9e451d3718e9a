//! The tests' hand inside a host: its first process (`init NAME`), or one that does to files what it is told on standard
//! input (`act`, see `model`), the application of a cluster (`till ADDRESS DIR...`), or the first process of a virtual
//! machine (`machine`, see `machines`).

/// Does what `words` say until it ends; false if that is nothing a hand does.
pub fn run(words: &[&str]) -> bool {
    match *words {
        ["init", name] => {
            testbed::host::first_process(name, false).expect("be a host's first process")
        }
        ["till", address, ref roots @ ..] if !roots.is_empty() => {
            crate::cluster::till::serve(roots, address)
        }
        ["records", address, ref roots @ ..] if !roots.is_empty() => {
            crate::fault_injection::server::serve(roots, address)
        }
        ["act"] => crate::model::act::serve(),
        ["machine"] => crate::machines::inside::serve(),
        _ => return false,
    }
    true
}
