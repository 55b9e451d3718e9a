//! Models of the overlapping flushes of one file.

use crate::checker::{check, expect_failure};
use crate::flush_state::{FlushErrors, FlushHistory, FlushKind};
use crate::sync::{AtomicBool, AtomicU64, Mutex};
use rustix::io::Errno;
use std::sync::atomic::Ordering::SeqCst;

/// Runs `run` with the arguments 0 and 1 concurrently.
fn run_in_two_threads(run: impl Fn(u64) + 'static) {
    let run = std::rc::Rc::new(run);
    let other = run.clone();
    loom::explore();
    let thread = loom::thread::spawn(move || other(0));
    run(1);
    thread.join().expect("the thread should not panic");
}

/// The data of one writer is lost. The descriptor reports that once, to either writer.
fn model_lost_write(takes_ticket_first: bool) {
    check(3, move || {
        let (errors, has_error) = (FlushErrors::default(), AtomicBool::new(false));
        run_in_two_threads(move |writer| {
            let early = takes_ticket_first.then(|| errors.take_ticket());
            has_error.fetch_or(writer == 0, SeqCst);
            let ticket = early.unwrap_or_else(|| errors.take_ticket());
            let take_error = || {
                (!has_error.swap(false, SeqCst))
                    .then_some(())
                    .ok_or(Errno::IO)
            };
            let result = errors.check(ticket, take_error);
            assert!(writer != 0 || result.is_err(), "a lost write succeeded");
        });
    });
}

#[test]
fn writeback_error_reaches_the_writer_whichever_flush_takes_it() {
    model_lost_write(true);
}

#[test]
fn control_ticket_is_taken_after_the_write() {
    expect_failure("a lost write succeeded", || model_lost_write(false));
}

/// Regression test: a write that was flushed in a volume took the error of an earlier, cached one.
#[test]
fn fsync_reports_an_error_that_a_synchronous_write_has_taken() {
    model_error_taken_by_another_request(false);
}

#[test]
fn fsync_reports_an_error_that_a_read_has_taken() {
    model_error_taken_by_another_request(true);
}

/// Regression test: a read skipped its check during a flush, and could return a lost page.
#[test]
fn read_takes_an_error_during_a_flush() {
    check(3, || {
        let errors = FlushErrors::default();
        let ticket = errors.take_ticket();
        run_in_two_threads(move |thread| {
            if thread == 0 {
                errors.poll(|| Err(Errno::IO));
                assert!(errors.has_failed_since(ticket));
            } else {
                let _ = errors.check(ticket, || Ok(()));
            }
        });
    });
}

fn model_error_taken_by_another_request(is_read: bool) {
    check(3, move || {
        let (errors, has_error) = (FlushErrors::default(), AtomicBool::new(true));
        run_in_two_threads(move |thread| {
            let take_error = || {
                (!has_error.swap(false, SeqCst))
                    .then_some(())
                    .ok_or(Errno::IO)
            };
            if thread == 0 && is_read {
                return errors.poll(take_error);
            }
            if thread == 0 {
                let _ = errors.check(errors.take_ticket(), take_error);
                return;
            }
            for expected in [Err(Errno::IO), Ok(())] {
                let ticket = errors.take_ticket_for_earlier_writes();
                assert_eq!(errors.check(ticket, take_error), expected);
                errors.mark_reported();
            }
        });
    });
}

/// A file whose changes are the bits of a word.
#[derive(Default)]
struct File {
    /// The object's lock.
    change_count: Mutex<u64>,
    history: Mutex<FlushHistory>,
    written: AtomicU64,
    acknowledged: AtomicU64,
    stable: AtomicU64,
    /// For the control: a flush of a range is recorded like one of the whole file.
    overstates_flushes: bool,
}

impl File {
    fn write(&self, is_synchronous: bool) {
        let mut count = self.change_count.lock();
        *count += 1;
        let change = *count;
        self.written.fetch_or(1 << change, SeqCst);
        let is_range = is_synchronous.then(|| self.history.lock().record_synchronous_write(change));
        drop(count);
        if let Some(is_range) = is_range {
            let flushed = if is_range || self.overstates_flushes {
                1 << change
            } else {
                self.written.load(SeqCst)
            };
            self.stable.fetch_or(flushed, SeqCst);
            if !is_range {
                self.history.lock().record_flush(change, FlushKind::Data);
            }
        }
        self.acknowledged.fetch_or(1 << change, SeqCst);
    }

    /// Checks the case in which an `fdatasync` flushes nothing.
    fn check_omitted_flush(&self) {
        let promised = self.acknowledged.load(SeqCst);
        let count = self.change_count.lock();
        if self.history.lock().is_durable(*count, FlushKind::Data) {
            let missing = promised & !self.stable.load(SeqCst);
            assert_eq!(missing, 0, "a necessary flush was omitted");
        }
    }
}

fn model_omitted_flush(overstates_flushes: bool) {
    check(3, move || {
        let file = File {
            overstates_flushes,
            ..File::default()
        };
        run_in_two_threads(move |writer| {
            file.write(writer == 0);
            file.write(true);
            file.check_omitted_flush();
        });
    });
}

#[test]
fn flush_is_omitted_only_if_all_acknowledged_writes_are_stable() {
    model_omitted_flush(false);
}

#[test]
fn control_range_flush_counts_as_a_flush_of_the_file() {
    expect_failure("a necessary flush was omitted", || {
        model_omitted_flush(true)
    });
}
