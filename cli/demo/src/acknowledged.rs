//! Records the output of the demo's clients and measures their latencies in constant memory. It
//! sees only what the clients see, and knows nothing about the replica.

use super::io_error_mapper;
use fsrepl_types::report::Failure;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Latency histograms by kind of operation.
pub type Latencies = BTreeMap<String, Histogram>;

/// The state derived from the acknowledgements so far.
#[derive(Default)]
struct RecorderState {
    window: Latencies,
    kinds: BTreeMap<String, String>,
    hosts: BTreeMap<String, String>,
    served: ServiceStats,
}

/// The serving host and the longest interruption of service.
#[derive(Clone, Debug, Default)]
pub struct ServiceStats {
    /// The host that sent the last acknowledgement.
    pub host: String,
    /// The number of times that the acknowledging host changed.
    pub host_changes: u64,
    /// The longest time without an acknowledgement since `Recorder::reset_counters`.
    pub gap: Duration,
    /// The number of acknowledgements since `Recorder::reset_counters`.
    pub ack_count: u64,
    last: Option<Instant>,
}

impl ServiceStats {
    fn record_ack(&mut self, now: Instant, host_name: &str) {
        if let Some(last) = self.last {
            self.gap = self.gap.max(now.saturating_duration_since(last));
        }
        self.last = Some(now);
        self.ack_count += 1;
        if self.host != host_name {
            self.host_changes += 1;
            host_name.clone_into(&mut self.host);
        }
    }
}

/// Reads a client's output until it ends and copies it to a file.
pub struct Recorder {
    state: Arc<Mutex<RecorderState>>,
    reader: Option<JoinHandle<io::Result<()>>>,
    total: Latencies,
}

impl Recorder {
    pub fn start(from: impl Read + Send + 'static, output: &Path) -> Result<Recorder, Failure> {
        let file = File::create(output).map_err(io_error_mapper(
            "cannot write the log of acknowledged writes",
        ))?;
        let state = Arc::new(Mutex::new(RecorderState::default()));
        let shared = Arc::clone(&state);
        let reader = std::thread::spawn(move || {
            record_client_output(BufReader::new(from), BufWriter::new(file), &shared)
        });
        Ok(Recorder {
            state,
            reader: Some(reader),
            total: Latencies::new(),
        })
    }

    fn lock_state(&self) -> MutexGuard<'_, RecorderState> {
        lock_ignoring_poison(&self.state)
    }

    /// Returns the latencies since the last call.
    pub fn take_recent_latencies(&mut self) -> Latencies {
        let window = std::mem::take(&mut self.lock_state().window);
        for (kind, latencies) in &window {
            self.total.entry(kind.clone()).or_default().merge(latencies);
        }
        window
    }

    /// Returns the number of acknowledgements up to the last call of `take_recent_latencies`.
    pub fn ack_count(&self) -> u64 {
        self.total.values().map(Histogram::total).sum()
    }

    /// Resets the counters and the longest time without an acknowledgement. An interruption that is
    /// still in progress is measured from its real start.
    pub fn reset_counters(&self) {
        let served = &mut self.lock_state().served;
        (served.gap, served.host_changes, served.ack_count) = (Duration::ZERO, 0, 0);
    }

    /// Returns the service statistics. An interruption that is still in progress counts towards the
    /// longest one.
    pub fn service_stats(&self) -> ServiceStats {
        let mut served = self.lock_state().served.clone();
        if let Some(last) = served.last {
            served.gap = served.gap.max(last.elapsed());
        }
        served
    }

    /// Waits for the client to exit and returns all its latencies.
    pub fn finish(mut self) -> Result<Latencies, Failure> {
        let ended = self.reader.take().map_or(Ok(()), |reader| {
            reader
                .join()
                .unwrap_or_else(|_| Err(io::ErrorKind::Other.into()))
        });
        ended.map_err(io_error_mapper(
            "cannot write the log of acknowledged writes",
        ))?;
        self.take_recent_latencies();
        Ok(self.total)
    }
}

fn lock_ignoring_poison(state: &Mutex<RecorderState>) -> MutexGuard<'_, RecorderState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn record_client_output(
    mut from: impl BufRead,
    mut output: impl Write,
    state: &Mutex<RecorderState>,
) -> io::Result<()> {
    let mut line = String::new();
    while from.read_line(&mut line)? > 0 {
        // Ignore a truncated line.
        if line.ends_with('\n') {
            output.write_all(line.as_bytes())?;
            // An `X` line marks a closed connection. Flush now, because the check for lost data
            // reads the lines of closed connections from the file.
            if line.starts_with('X') {
                output.flush()?;
            }
            record_client_line(&line, Instant::now(), &mut lock_ignoring_poison(state));
        }
        line.clear();
    }
    output.flush()
}

fn record_client_line(line: &str, now: Instant, state: &mut RecorderState) {
    let fields: Vec<&str> = line.split_whitespace().collect();
    match fields[..] {
        ["H", worker, host] => drop(state.hosts.insert(worker.into(), host.into())),
        ["S", worker, _, kind, ..] => match state.kinds.get_mut(worker) {
            Some(state) => kind.clone_into(state),
            None => drop(state.kinds.insert(worker.into(), kind.into())),
        },
        ["A", worker, _, nanoseconds] => {
            if let (Some(kind), Ok(nanoseconds)) = (state.kinds.get(worker), nanoseconds.parse()) {
                state
                    .window
                    .entry(kind.clone())
                    .or_default()
                    .add(nanoseconds);
            }
            state
                .served
                .record_ack(now, state.hosts.get(worker).map_or("", String::as_str));
        }
        _ => {}
    }
}

/// Filters `record`, the clients' log of acknowledged operations, to the lines of workers whose
/// connection has closed. Those workers add no further lines.
pub fn select_acks_of_closed_connections(record: &str) -> String {
    let complete_lines = record.rfind('\n').map_or("", |end| &record[..=end]);
    let worker = |line: &'_ str| {
        line.split(' ')
            .nth(1)
            .map(|word| word.trim_end().to_owned())
    };
    let ended: std::collections::BTreeSet<_> = complete_lines
        .lines()
        .filter(|line| line.starts_with("X "))
        .filter_map(worker)
        .collect();
    let kept = complete_lines
        .lines()
        .filter(|line| worker(line).is_some_and(|id| ended.contains(&id)));
    kept.flat_map(|line| [line, "\n"]).collect()
}

/// The number of buckets per power of two, which gives a precision of about 3 %.
const BUCKETS_PER_OCTAVE: u32 = 32;
const BUCKETS: usize = (64 * BUCKETS_PER_OCTAVE) as usize;

/// A histogram of latencies.
#[derive(Clone)]
pub struct Histogram {
    counts: Vec<u64>,
    total: u64,
}

impl Default for Histogram {
    fn default() -> Self {
        Histogram {
            counts: vec![0; BUCKETS],
            total: 0,
        }
    }
}

impl Histogram {
    pub fn add(&mut self, nanoseconds: u64) {
        self.counts[histogram_bucket_index(nanoseconds)] += 1;
        self.total += 1;
    }

    pub fn merge(&mut self, other: &Histogram) {
        self.counts
            .iter_mut()
            .zip(&other.counts)
            .for_each(|(count, more)| *count += more);
        self.total += other.total;
    }

    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns a quantile in microseconds, or `None` if the histogram is empty.
    pub fn quantile(&self, fraction: f64) -> Option<f64> {
        let wanted = ((self.total as f64 * fraction).ceil() as u64).max(1);
        let mut seen = 0;
        let found = self.counts.iter().position(|count| {
            seen += count;
            seen >= wanted
        })?;
        Some(histogram_bucket_lower_bound(found) as f64 / 1000.0)
    }
}

fn histogram_bucket_index(value: u64) -> usize {
    if value < u64::from(BUCKETS_PER_OCTAVE) {
        return value as usize;
    }
    let shift = value.ilog2() - BUCKETS_PER_OCTAVE.ilog2();
    (shift * BUCKETS_PER_OCTAVE) as usize + (value >> shift) as usize
}

fn histogram_bucket_lower_bound(bucket: usize) -> u64 {
    let bucket = bucket as u64;
    let steps = u64::from(BUCKETS_PER_OCTAVE);
    if bucket < 2 * steps {
        return bucket;
    }
    let shift = bucket / steps - 1;
    (bucket - shift * steps) << shift
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_acks_of_closed_connections_are_selected() {
        let record = "H 0 node1\n\
             S 0 0 slot 0 1 x\n\
             H 1 node1\n\
             A 0 0 5\n\
             S 1 0 slot 0 1 y\n\
             S 0 1 slot 0 1 z\n\
             X 0\n\
             A 1 0 7\n\
             X 1";
        assert_eq!(
            select_acks_of_closed_connections(record),
            "H 0 node1\nS 0 0 slot 0 1 x\nA 0 0 5\nS 0 1 slot 0 1 z\nX 0\n"
        );
    }

    #[test]
    fn recorder_counts_failovers_and_measures_outage_duration() {
        let (mut state, begin) = (RecorderState::default(), Instant::now());
        let at = |ms| begin + Duration::from_millis(ms);
        for (line, ms) in [
            ("H 0 node1", 0),
            ("S 0 0 slot 0 1 x", 0),
            ("A 0 0 5", 10),
            ("A 0 1 5", 30),
            ("H 1 node2", 900),
            ("S 1 0 append 0 1 x", 900),
            ("A 1 0 5", 930),
            ("A 1 1 5", 940),
        ] {
            record_client_line(line, at(ms), &mut state);
        }
        let served = &state.served;
        assert_eq!(
            (
                served.host.as_str(),
                served.host_changes,
                served.gap,
                served.ack_count
            ),
            ("node2", 2, Duration::from_millis(900), 4)
        );
        assert_eq!(
            (state.window["slot"].total(), state.window["append"].total()),
            (2, 2)
        );
    }

    #[test]
    fn histogram_rounding_error_is_within_three_percent() {
        for value in
            (0..63).flat_map(|bit| [1_u64 << bit, (1 << bit) + (1 << bit) / 3, (2 << bit) - 1])
        {
            let low = histogram_bucket_lower_bound(histogram_bucket_index(value));
            assert!(low <= value && value - low <= value / 32, "{value} {low}");
        }
        assert!(histogram_bucket_index(u64::MAX) < BUCKETS);
    }

    #[test]
    fn median_is_correct_and_survives_merging() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        (1..=1000).for_each(|n| histogram.add(n * 1000));
        let half = histogram.quantile(0.5).expect("values");
        assert!((484.0..=500.0).contains(&half), "{half}");
        let mut twice = histogram.clone();
        twice.merge(&histogram);
        assert_eq!((twice.total(), twice.quantile(0.5)), (2000, Some(half)));
    }
}
