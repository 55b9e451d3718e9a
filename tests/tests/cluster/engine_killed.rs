//! The primary's engine is killed while its host stays up. The other node must take over.

use crate::common::assert_fails_over;
use tests::cluster::Setup;

#[test]
fn killed_engine_triggers_failover() {
    assert_fails_over("c-engine", Setup::default(), |_, site| {
        site.nodes[0].kill_named_process("engine")
    });
}
