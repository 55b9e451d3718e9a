//! Tests that the status is OK only while writes are known to work.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use tests::cluster::{Setup, Site};
use tests::lab::run_scenario;

fn wait_for_health_code_on_both_nodes(site: &Site, code: &str) {
    for node in &site.nodes {
        node.wait_for_status(code, WORK_TIMEOUT, |status| {
            status["summary"]["code"] == code
        });
    }
}

fn assert_warning_without_failover(site: &Site) {
    for node in &site.nodes {
        let (code, output) = node.try_run_cli(["status", "--check"]);
        assert_eq!(code, Some(1), "{output}");
    }
    assert_eq!(site.nodes[0].module_status()["phase"], "Prim");
}

/// Regression test: the status was OK while every write of the application failed.
#[test]
fn full_primary_disk_is_not_ok_until_space_is_freed() {
    run_scenario("c-evidence-full", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            small_disk: Some((0, 96)),
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let path = site.nodes[0].mounted_dir().join("filler");
        let mut filler = File::create(&path).expect("create the filler");
        let mut block = vec![7; 1 << 20];
        while !block.is_empty() {
            if let Err(err) = filler.write_all(&block) {
                assert_eq!(err.kind(), ErrorKind::StorageFull, "{err}");
                block.truncate(block.len() / 2);
            }
        }
        drop(filler);
        wait_for_health_code_on_both_nodes(&site, "disk_full");
        assert_warning_without_failover(&site);

        fs::remove_file(&path).expect("remove the filler");
        wait_for_health_code_on_both_nodes(&site, "in_sync");
    });
}

/// Regression test: any user could make the status report a full disk with one large attribute.
#[test]
fn oversized_extended_attribute_is_not_a_full_disk() {
    run_scenario("c-evidence-xattr", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            small_disk: Some((0, 96)),
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let path = site.nodes[0].mounted_dir().join("attributes");
        fs::write(&path, "").expect("create a file");
        let result = setxattr(&path, "user.large", &[7; 8192], XattrFlags::empty());
        assert_eq!(result, Err(Errno::NOSPC));
        let health = site.nodes[0]
            .query_engine("health")
            .expect("query the engine");
        assert_eq!(health["writes"]["is_full"], false, "{health}");
    });
}

#[test]
fn idle_module_is_ok_only_while_its_invisible_probes_are_flushed() {
    run_scenario("c-evidence-idle", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let [a, b] = &site.nodes;
        wait_for_health_code_on_both_nodes(&site, "in_sync");
        let observe = || {
            let root = fs::metadata(a.mounted_dir()).expect("stat the directory");
            let entries = fs::read_dir(a.mounted_dir()).expect("list the directory");
            (root.mtime(), root.mtime_nsec(), entries.count())
        };
        let count_dirty_regions = || {
            let estimate = a.query_engine("estimate").expect("query the engine");
            estimate["marks"].as_u64().expect("a number")
        };
        let (before, dirty_before) = (observe(), count_dirty_regions());

        // This blocks the flushes that arrive through the stream, but not the disk probes.
        let name = b.data[0].file_name().expect("a name").to_string_lossy();
        let hold = b.path_of_file_that_blocks_flushes(&name);
        fs::write(&hold, "").expect("hold the flushes");
        wait_for_health_code_on_both_nodes(&site, "writes_stalled");
        assert_warning_without_failover(&site);
        assert!(a.module_status()["flush_age_seconds"].is_f64());

        fs::remove_file(&hold).expect("release the flushes");
        wait_for_health_code_on_both_nodes(&site, "in_sync");
        assert_eq!(observe(), before);
        // A checkpoint may have cleared regions in the meantime.
        assert!(count_dirty_regions() <= dirty_before);
    });
}
