//! Clients of a database that note which of their transactions were acknowledged.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use testbed::sql::Shell;

/// The table the clients fill.
pub const TABLE: &str = "CREATE TABLE ledger (client INT NOT NULL, n INT NOT NULL, filler VARCHAR(200), PRIMARY KEY (client, n));";
/// Prints, for every client, how many rows it has and the highest number.
pub const COUNT: &str =
    "SELECT client, COUNT(*), MAX(n) FROM ledger GROUP BY client ORDER BY client;";

/// Clients at work.
pub struct Clients {
    threads: Vec<JoinHandle<u32>>,
    progress: Arc<(Mutex<Progress>, Condvar)>,
    stop: Arc<AtomicBool>,
}

/// What was acknowledged so far.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// By client.
    pub each: Vec<u32>,
    /// The longest time in which nobody was told anything, since the last [`Clients::mark`].
    pub gap: Duration,
    /// The longest that one client waited for one transaction, since then.
    pub wait: Duration,
    latest: Option<Instant>,
}

impl Progress {
    /// Of all clients.
    pub fn all(&self) -> u32 {
        self.each.iter().sum()
    }

    fn note(&mut self, client: u32, asked: Instant) {
        let now = Instant::now();
        self.each[client as usize] += 1;
        self.gap = self
            .gap
            .max(self.latest.map_or(Duration::ZERO, |latest| now - latest));
        self.wait = self.wait.max(now - asked);
        self.latest = Some(now);
    }
}

impl Clients {
    /// Starts `count` clients; `shell` makes an SQL shell that reads statements from standard
    /// input and ends at the first error, and `echo` the statement that prints its argument.
    pub fn start(count: u32, shell: impl Fn() -> Command, echo: fn(u32) -> String) -> Clients {
        let progress = Arc::new((
            Mutex::new(Progress {
                each: vec![0; count as usize],
                ..Progress::default()
            }),
            Condvar::new(),
        ));
        let stop = Arc::new(AtomicBool::new(false));
        let start = |client| {
            let (command, progress, stop) = (shell(), progress.clone(), stop.clone());
            std::thread::spawn(move || work(client, command, echo, &progress, &stop))
        };
        Clients {
            threads: (0..count).map(start).collect(),
            progress,
            stop,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.0.lock().expect("no panic under this lock")
    }

    /// What was acknowledged so far.
    pub fn progress(&self) -> Progress {
        self.lock().clone()
    }

    /// Begins to measure the longest waits anew.
    pub fn mark(&self) {
        let mut progress = self.lock();
        (progress.gap, progress.wait, progress.latest) = (Duration::ZERO, Duration::ZERO, None);
    }

    /// Waits until `n` transactions are acknowledged in all.
    pub fn wait_acknowledged(&self, n: u32, limit: Duration) {
        self.wait(&format!("{n} transactions"), limit, |progress| {
            progress.all() >= n
        });
    }

    /// Waits until each client has `n` more acknowledged: none has lost its connection.
    pub fn wait_each(&self, n: u32, limit: Duration) {
        let before = self.progress().each;
        self.wait(
            &format!("{n} more transactions of each client"),
            limit,
            |progress| {
                progress
                    .each
                    .iter()
                    .zip(&before)
                    .all(|(now, before)| *now >= before + n)
            },
        );
    }

    fn wait(&self, what: &str, limit: Duration, enough: impl Fn(&Progress) -> bool) {
        let end = Instant::now() + limit;
        let mut progress = self.lock();
        while !enough(&progress) {
            let left = end.saturating_duration_since(Instant::now());
            assert!(
                !left.is_zero(),
                "not {what} acknowledged within {limit:?}: {progress:?}"
            );
            progress = self
                .progress
                .1
                .wait_timeout(progress, left)
                .expect("no panic under this lock")
                .0;
        }
    }

    /// The acknowledged transactions of each client, once the database is gone.
    pub fn after_crash(self) -> Vec<u32> {
        self.stop.store(true, Ordering::Relaxed);
        self.after_loss()
    }

    /// The same; they work on until the database has gone.
    pub fn after_loss(self) -> Vec<u32> {
        self.threads
            .into_iter()
            .map(|thread| thread.join().expect("a client does not panic"))
            .collect()
    }
}

/// Inserts rows 1, 2, 3 ... and gives the last that was acknowledged.
fn work(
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
        // The scenario's deadline is the bound.
        if shell.ask(&statements, Duration::MAX) != Some(n.to_string()) {
            break;
        }
        last = n;
        progress
            .0
            .lock()
            .expect("no panic under this lock")
            .note(client, begin);
        progress.1.notify_all();
    }
    shell.close();
    last
}

/// The path of a program of PostgreSQL.
pub fn postgresql_program(name: &str) -> String {
    testbed::sql::postgresql(name).expect("run tests/setup")
}

/// Every acknowledged row is there, and none is missing before the last one.
pub fn must_hold(table: &str, acknowledged: &[u32]) {
    let numbers = |line: &str| {
        line.split(['|', '\t', ' '])
            .filter(|word| !word.is_empty())
            .map(number)
            .collect()
    };
    let rows: Vec<Vec<u32>> = table
        .lines()
        .filter(|line| !line.trim().is_empty())
        .map(numbers)
        .collect();
    for (client, &wanted) in acknowledged.iter().enumerate() {
        let row = rows.iter().find(|row| row[0] as usize == client);
        let (count, highest) = row.map_or((0, 0), |row| (row[1], row[2]));
        assert_eq!(
            count, highest,
            "client {client}: rows are missing in between"
        );
        assert!(
            highest >= wanted,
            "client {client}: {wanted} acknowledged, {highest} found"
        );
    }
    eprintln!("acknowledged {acknowledged:?}, lost 0");
}

fn number(word: &str) -> u32 {
    word.trim()
        .parse()
        .unwrap_or_else(|_| panic!("no number: {word}"))
}
