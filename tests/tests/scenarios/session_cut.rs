//! A session that ends while it begins is no reason to compare everything.

use crate::LIMIT;
use std::fs;
use tests::engine::{PATIENCE, Said};
use tests::lab::scenario;
use tests::pair::Pair;

/// The primary noted the number of a session only when both connections were there: one that ended between them left the
/// number on the secondary's disk alone, which is the mark of a disk that was put back.
#[test]
fn a_primary_that_dies_between_its_two_connections_compares_what_changed() {
    scenario("session-cut", LIMIT, |lab| {
        let mut pair = Pair::in_sync(lab);
        fs::write(pair.mounted().join("file"), "content").expect("write");
        pair.primary.take().expect("it runs").kill();
        pair.primary = Some(
            pair.mount()
                .env("UNDERSTUDY_TEST_FAIL", "session-noted:1")
                .spawn(),
        );
        pair.primary
            .as_mut()
            .expect("it was started")
            .wait_exit(PATIENCE);
        pair.primary = Some(pair.mount().spawn());
        pair.primary().wait_ready();
        pair.primary().wait_since(
            0,
            "a resync of what changed",
            PATIENCE,
            |said| matches!(said, Said::State { reason, .. } if reason.contains("what changed is compared")),
        );
        pair.wait_in_sync();
        pair.finish();
    });
}
