//! More files are open on the mount than the engine's descriptor limit allows.

use crate::LIMIT;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use tests::lab::run_scenario;
use tests::pair::Pair;

const FILES: usize = 700;

#[test]
fn open_files_may_exceed_engine_descriptor_limit() {
    run_scenario("many-open", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.wrapper = vec!["prlimit".into(), "--nofile=256:256".into()];
        pair.start();
        let path = |n: usize| pair.mount_path().join(format!("file{n}"));
        let open = |n| {
            File::options()
                .read(true)
                .write(true)
                .create_new(true)
                .open(path(n))
                .expect("open")
        };
        let files: Vec<File> = (0..FILES).map(open).collect();
        for (n, file) in files.iter().enumerate() {
            file.write_all_at(format!("first {n}").as_bytes(), 0)
                .expect("write");
        }
        // Unlink every other file. It must remain usable until it is closed.
        (0..FILES)
            .step_by(2)
            .for_each(|n| fs::remove_file(path(n)).expect("remove"));
        for (n, file) in files.iter().enumerate() {
            let text = format!("second {n}");
            file.write_all_at(text.as_bytes(), 100).expect("write");
            let mut read_back = vec![0; text.len()];
            file.read_exact_at(&mut read_back, 100).expect("read");
            assert_eq!(read_back, text.as_bytes(), "file {n}");
        }
        drop(files);
        pair.stop_and_compare();
    });
}
