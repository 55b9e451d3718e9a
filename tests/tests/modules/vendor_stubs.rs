//! Helpers for the tests of `k3s`, `oracle` and `sqlserver`, whose programs cannot run here.

use crate::generic::{SYSTEMCTL, install_fake_systemd};
use crate::rig::Rig;
use std::fs;

/// Extends the `systemctl` stub by the properties of a unit that has last changed its state at the
/// time in the file `changed`, after the number of automatic restarts in `restarts`.
const STATE_PROPERTIES: &str = r#"
case $* in
    *StateChangeTimestamp*)
        echo "NRestarts=$(cat "$STAND_IN/restarts")"
        echo "ActiveState=$(cat "$STAND_IN/unit-state")"
        echo "StateChangeTimestamp=$(date -d "$(cat "$STAND_IN/changed")" '+%a %F %T %Z')"
        exit ;;
esac
"#;

/// Writes a file that the stubs read.
pub fn set_stub_state(rig: &Rig<'_>, name: &str, content: &str) {
    fs::write(rig.stub_state_dir().join(name), content).unwrap();
}

pub fn clear_stub_state(rig: &Rig<'_>, name: &str) {
    fs::remove_file(rig.stub_state_dir().join(name)).unwrap();
}

/// Installs a systemd with one unit, which runs `script`.
pub fn install_unit(rig: &Rig<'_>, unit: &str, script: &str) {
    install_fake_systemd(rig, &[(unit, script)]);
    rig.install_stub("systemctl", &format!("{STATE_PROPERTIES}{SYSTEMCTL}"));
}

/// Asserts that `check` tolerates a server that does not respond only while someone else restarts
/// its unit. The module must have been started, and the server must have ended since.
pub fn assert_only_outside_restart_is_tolerated(rig: &Rig<'_>, check: &str) {
    let record = format!("{}/start-time", crate::rig::RUN_DIR);
    let backdate = "[ -s $0 ] && date -d \"$1\" +%s > $0";

    for (started, changed, state, restarts, is_tolerated) in [
        ("1 hour ago", "now", "active", "0", true),
        ("1 hour ago", "now", "deactivating", "0", true),
        ("1 hour ago", "now", "inactive", "0", false),
        ("1 hour ago", "now", "active", "1", false),
        ("1 hour ago", "3 minutes ago", "active", "0", false),
        ("now", "1 minute ago", "active", "0", false),
    ] {
        rig.host.run(["sh", "-c", backdate, &record, started]);
        set_stub_state(rig, "changed", changed);
        set_stub_state(rig, "unit-state", state);
        set_stub_state(rig, "restarts", restarts);

        let result = rig.run_script(check);
        assert_eq!(
            result.success, is_tolerated,
            "{state} since {changed} after {restarts} restarts: {}",
            result.text
        );
    }
}
