//! Excluded files are renamed to replicated names while the secondary disconnects and returns.
//! Every acknowledged rename must be replicated.

use crate::LIMIT;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tests::cluster::client::enter_namespace;
use tests::engine::EngineBuilder;
use tests::lab::run_scenario;
use tests::pair::{PORT, Pair};

/// Saves a file as editors and databases do, by writing a temporary file and renaming it over the
/// old one.
fn save_via_rename(root: &Path, text: &str) {
    fs::write(root.join("x.tmp"), text).expect("write the temporary file");
    fs::rename(root.join("x.tmp"), root.join("x")).expect("rename over the old file");
}

#[test]
fn rename_from_excluded_name_is_replicated_before_reply() {
    run_scenario("excluded-names", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .args(["--exclude", "/**/*.tmp", "--exclude", "/cache/**"])
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let (root, replica) = (pair.mount_path(), pair.replica_path());
        for n in 0..100 {
            let text = format!("saved {n}");
            save_via_rename(&root, &text);
            assert_eq!(
                fs::read_to_string(replica.join("x")).expect("read the replica"),
                text
            );
        }
        // The secondary dies and returns while files are being saved.
        let finished = AtomicBool::new(false);
        std::thread::scope(|threads| {
            let saving = threads.spawn(|| {
                let mut n = 0;
                while !finished.load(SeqCst) {
                    n += 1;
                    save_via_rename(&root, &format!("saved meanwhile {n}"));
                }
                n
            });
            pair.kill_secondary_and_wait_degraded();
            pair.restart_secondary();
            finished.store(true, SeqCst);
            let text = format!("saved meanwhile {}", saving.join().expect("no save fails"));
            assert_eq!(
                fs::read_to_string(replica.join("x")).expect("read the replica"),
                text
            );
        });
        // Renaming a whole directory triggers a resync, which transfers its files.
        fs::create_dir_all(root.join("cache/deep")).expect("mkdir");
        fs::write(root.join("cache/deep/file"), "content").expect("write");
        let mark = pair.primary().event_count();
        fs::rename(root.join("cache"), root.join("data")).expect("rename");
        pair.wait_degraded_since(mark);
        pair.wait_in_sync();
        assert_eq!(
            fs::read_to_string(replica.join("data/deep/file")).expect("the file was replicated"),
            "content"
        );
        pair.stop_and_compare();
    });
}

/// Starts a relay to the secondary that delays its responses, and returns the relay's address.
pub fn start_slow_relay(pair: &Pair, delay_ms: u64) -> String {
    let (listen, to) = ("127.0.0.1:7500", pair.link.second_host_socket_addr(PORT));
    let namespace = format!("/proc/{}/ns/net", pair.a.init_pid());
    let forward = |mut from: &TcpStream, mut to: &TcpStream, delay_ms| {
        let mut buffer = vec![0; 1 << 20];
        to.set_nodelay(true).expect("set TCP_NODELAY");
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            std::thread::sleep(Duration::from_millis(delay_ms));
            let _ = to.write_all(&buffer[..length]);
        }
        let _ = to.shutdown(Shutdown::Both);
    };
    std::thread::spawn(move || {
        enter_namespace(&namespace).expect("enter the primary's network");
        let listener = TcpListener::bind(listen).expect("listen");
        while let Ok((near, _)) = listener.accept() {
            if let Ok(far) = TcpStream::connect(to) {
                let ends = Arc::new((near, far));
                let same_ends = ends.clone();
                std::thread::spawn(move || forward(&ends.0, &ends.1, 0));
                std::thread::spawn(move || forward(&same_ends.1, &same_ends.0, delay_ms));
            }
        }
    });
    listen.to_owned()
}

/// Regression test: each delivery added work to the resync, which therefore never ended.
#[test]
fn resync_ends_during_continuous_mail_delivery() {
    run_scenario("busy-spool", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        let command = EngineBuilder::new(&pair.a, "mount", &pair.dir_a)
            .args(["--to", &start_slow_relay(&pair, 50), "--name", "pair"])
            .args(["--exclude", "/**/*.tmp", "--key"]);
        pair.primary = Some(command.args([&pair.key]).spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.kill_secondary_and_wait_degraded();
        let finished = &AtomicBool::new(false);
        std::thread::scope(|threads| {
            for user in 0..4 {
                let spool = pair.mount_path().join(user.to_string());
                fs::create_dir(&spool).expect("mkdir");
                threads.spawn(move || {
                    while !finished.load(SeqCst) {
                        save_via_rename(&spool, "mail");
                        fs::hard_link(spool.join("x"), spool.join("new")).expect("link");
                        fs::remove_file(spool.join("new")).expect("unlink");
                        std::thread::sleep(Duration::from_millis(2));
                    }
                });
            }
            pair.restart_secondary();
            finished.store(true, SeqCst);
        });
        pair.stop_and_compare();
    });
}
