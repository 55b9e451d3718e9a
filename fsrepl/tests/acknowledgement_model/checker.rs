//! Runs models and their controls.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Set in the child process that runs a control.
const IS_CONTROL_PROCESS: &str = "UNDERSTUDY_MODEL_CONTROL";

/// Runs `model` under every schedule that loom finds with at most `preemptions` preemptions. The
/// model calls [`loom::explore`] when its setup is complete.
pub fn check(preemptions: usize, model: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(preemptions);
    builder.expect_explicit_explore = true;
    let executions = Arc::new(AtomicUsize::new(0));
    let counter = executions.clone();
    builder.check(move || {
        counter.fetch_add(1, Relaxed);
        crate::sync::reset_clock();
        model();
    });
    let executions = executions.load(Relaxed);
    eprintln!("{executions} executions");
    assert!(executions > 1, "the model has no concurrency to explore");
}

/// Asserts that `control` panics with a message that contains `expected`. `control` must be a
/// closure written directly in a test function.
///
/// The test runs again in a child process. `#[should_panic]` does not work, because loom aborts the
/// process if a model fails while another of its threads waits on a condition variable.
pub fn expect_failure(expected: &str, control: impl FnOnce()) {
    if std::env::var_os(IS_CONTROL_PROCESS).is_some() {
        std::panic::set_hook(Box::new(|panic| {
            eprintln!("{panic}");
            std::process::exit(1);
        }));
        return control();
    }
    let test = std::any::type_name_of_val(&control)
        .split_once("::")
        .and_then(|(_crate, path)| path.strip_suffix("::{{closure}}"))
        .expect("the control should be a closure");
    let output = Command::new(std::env::current_exe().expect("the test should have a path"))
        .args(["--exact", test, "--nocapture"])
        .env(IS_CONTROL_PROCESS, "1")
        .output()
        .expect("the test should start");
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && message.contains(expected),
        "the control did not fail with `{expected}`: {message}"
    );
}
