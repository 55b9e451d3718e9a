//! Database clients that record which of their transactions were acknowledged.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::sql::Shell;

/// The statement that creates the table which the clients fill.
pub const CREATE_TABLE: &str = "CREATE TABLE ledger (client INT NOT NULL, n INT NOT NULL, filler \
     VARCHAR(200), PRIMARY KEY (client, n));";
/// A query that returns the row count and the highest row number of each client.
pub const COUNT_ROWS: &str =
    "SELECT client, COUNT(*), MAX(n) FROM ledger GROUP BY client ORDER BY client;";

/// A group of running clients.
pub struct Clients {
    threads: Vec<JoinHandle<u32>>,
    progress: Arc<(Mutex<Progress>, Condvar)>,
    stop: Arc<AtomicBool>,
}

/// The clients' progress.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The number of acknowledged transactions of each client.
    pub per_client: Vec<u32>,
    /// The longest interval without any acknowledgement since the last [`Clients::reset_latency`].
    pub longest_gap: Duration,
    /// The longest latency of a single transaction since the last [`Clients::reset_latency`].
    pub longest_latency: Duration,
    latest: Option<Instant>,
}

impl Progress {
    /// Returns the number of acknowledged transactions of all clients.
    pub fn total_acknowledged(&self) -> u32 {
        self.per_client.iter().sum()
    }

    fn record_ack(&mut self, client: u32, sent_at: Instant) {
        let now = Instant::now();
        self.per_client[client as usize] += 1;
        self.longest_gap = self
            .longest_gap
            .max(self.latest.map_or(Duration::ZERO, |latest| now - latest));
        self.longest_latency = self.longest_latency.max(now - sent_at);
        self.latest = Some(now);
    }
}

impl Clients {
    /// Starts `count` clients. `shell` returns an SQL shell that reads statements from stdin and
    /// exits on the first error. `echo` returns a statement that prints its argument.
    pub fn start(count: u32, shell: impl Fn() -> Command, echo: fn(u32) -> String) -> Clients {
        let progress = Arc::new((
            Mutex::new(Progress {
                per_client: vec![0; count as usize],
                ..Progress::default()
            }),
            Condvar::new(),
        ));
        let stop = Arc::new(AtomicBool::new(false));
        let start = |client| {
            let (command, progress, stop) = (shell(), progress.clone(), stop.clone());
            std::thread::spawn(move || run_client(client, command, echo, &progress, &stop))
        };
        Clients {
            threads: (0..count).map(start).collect(),
            progress,
            stop,
        }
    }

    fn lock_progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.0.lock().expect("the lock is not poisoned")
    }

    /// Returns a copy of the current progress.
    pub fn progress(&self) -> Progress {
        self.lock_progress().clone()
    }

    /// Resets the longest gap and latency.
    pub fn reset_latency(&self) {
        let mut progress = self.lock_progress();
        (
            progress.longest_gap,
            progress.longest_latency,
            progress.latest,
        ) = (Duration::ZERO, Duration::ZERO, None);
    }

    /// Waits until a total of `n` transactions have been acknowledged.
    pub fn wait_for_total_acks(&self, n: u32, limit: Duration) {
        self.wait_until(&format!("{n} transactions"), limit, |progress| {
            progress.total_acknowledged() >= n
        });
    }

    /// Waits until each client has `n` more acknowledged transactions, which shows that none has
    /// lost its connection.
    pub fn wait_for_acks_from_each_client(&self, n: u32, limit: Duration) {
        let before = self.progress().per_client;
        self.wait_until(
            &format!("{n} more transactions of each client"),
            limit,
            |progress| {
                progress
                    .per_client
                    .iter()
                    .zip(&before)
                    .all(|(now, before)| *now >= before + n)
            },
        );
    }

    fn wait_until(
        &self,
        description: &str,
        limit: Duration,
        condition: impl Fn(&Progress) -> bool,
    ) {
        let deadline = Instant::now() + limit;
        let mut progress = self.lock_progress();
        while !condition(&progress) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            assert!(
                !remaining.is_zero(),
                "{description} were not acknowledged within {limit:?}: {progress:?}"
            );
            progress = self
                .progress
                .1
                .wait_timeout(progress, remaining)
                .expect("the lock is not poisoned")
                .0;
        }
    }

    /// Stops the clients and returns the number of acknowledged transactions of each.
    pub fn stop_and_join(self) -> Vec<u32> {
        self.stop.store(true, Ordering::Relaxed);
        self.join()
    }

    /// Waits until every client has lost its connection, and returns the number of acknowledged
    /// transactions of each.
    pub fn join(self) -> Vec<u32> {
        self.threads
            .into_iter()
            .map(|thread| thread.join().expect("a client does not panic"))
            .collect()
    }
}

/// Inserts rows 1, 2, 3 and so on. Returns the number of the last acknowledged row.
fn run_client(
    client: u32,
    mut shell: Command,
    echo: fn(u32) -> String,
    progress: &(Mutex<Progress>, Condvar),
    stop: &AtomicBool,
) -> u32 {
    let mut shell = Shell::open(&mut shell).expect("run a client");
    let mut last = 0;
    while !stop.load(Ordering::Relaxed) {
        let n = last + 1;
        let filler = "x".repeat(n as usize % 200);
        let begin = Instant::now();
        let statements = format!(
            "INSERT INTO ledger VALUES ({client}, {n}, '{filler}');\n{}\n",
            echo(n)
        );
        // The scenario's deadline limits the wait.
        if shell.query(&statements, Duration::MAX) != Some(n.to_string()) {
            break;
        }
        last = n;
        progress
            .0
            .lock()
            .expect("the lock is not poisoned")
            .record_ack(client, begin);
        progress.1.notify_all();
    }
    shell.close();
    last
}

/// Returns the path of a PostgreSQL program.
pub fn find_postgresql_program(name: &str) -> String {
    testbed::sql::find_postgresql_program(name).expect("run tests/setup")
}

/// Asserts that every acknowledged row is present and that there are no gaps. `table` is the output
/// of [`COUNT_ROWS`].
pub fn assert_no_rows_lost(table: &str, acknowledged: &[u32]) {
    let numbers = |line: &str| {
        line.split(['|', '\t', ' '])
            .filter(|word| !word.is_empty())
            .map(parse_number)
            .collect()
    };
    let rows: Vec<Vec<u32>> = table
        .lines()
        .filter(|line| !line.trim().is_empty())
        .map(numbers)
        .collect();
    for (client, &expected) in acknowledged.iter().enumerate() {
        let row = rows.iter().find(|row| row[0] as usize == client);
        let (count, highest) = row.map_or((0, 0), |row| (row[1], row[2]));
        assert_eq!(
            count, highest,
            "client {client}: there are gaps in the row numbers"
        );
        assert!(
            highest >= expected,
            "client {client}: {expected} acknowledged, {highest} found"
        );
    }
    eprintln!("acknowledged {acknowledged:?}, lost 0");
}

fn parse_number(word: &str) -> u32 {
    word.trim()
        .parse()
        .unwrap_or_else(|_| panic!("not a number: {word}"))
}
