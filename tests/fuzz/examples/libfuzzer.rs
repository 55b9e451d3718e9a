//! The libFuzzer executable that `tests/fuzz/run` builds and starts.
//!
//! `FUZZ_TARGET` names the target. Without it, the program writes the seeds of every target to
//! `$FUZZ_CORPUS/TARGET/`, prints a line `TARGET NEEDS_ROOT` for each, and exits.
#![no_main]

use fuzz::Target;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::{env, fs};

static TARGET: OnceLock<&Target> = OnceLock::new();

libfuzzer_sys::fuzz_target!(init: select_target(), |input: &[u8]| {
    TARGET.get().expect("a target was selected").run_input(input);
});

fn select_target() {
    // The panic hook of libfuzzer-sys aborts immediately. That would report panics that the product
    // catches on purpose as crashes, and a thread in a chroot could not save the input. Without the
    // hook, a panic unwinds to libfuzzer-sys, which aborts there.
    drop(std::panic::take_hook());
    let Ok(name) = env::var("FUZZ_TARGET") else {
        write_seed_corpus().expect("write the seeds");
        std::process::exit(0);
    };
    let target = fuzz::all_targets().find(|target| target.name == name);
    TARGET.get_or_init(|| target.expect("FUZZ_TARGET names a target"));
}

fn write_seed_corpus() -> io::Result<()> {
    let corpus = PathBuf::from(env::var_os("FUZZ_CORPUS").expect("FUZZ_CORPUS is set"));
    for target in fuzz::all_targets() {
        let dir = corpus.join(target.name);
        fs::create_dir_all(&dir)?;
        for (index, seed) in (target.seeds)().iter().enumerate() {
            fs::write(dir.join(format!("seed-{index}")), seed)?;
        }
        writeln!(io::stdout(), "{} {}", target.name, target.needs_root)?;
    }
    Ok(())
}
