//! The probes of a takeover that need systemd.

use super::Pair;
use super::coming_from::INSTALL;
use super::protect::wait_for_status;
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

const CONFIGURE: &str = r#"touch /opt/settings; mkdir -p /etc/understudy/modules/shop
sed -i '/^User=/i EnvironmentFile=/opt/settings' /etc/systemd/system/shop.service
systemctl daemon-reload
cat > /etc/understudy/modules/shop/module.toml <<'END'
schema = 1
kind = "mirror"
nodes = ["node1", "node2"]
hostname = "shop"
[[replicate]]
directory = "/srv/shop"
[[virtual_ip]]
address = "10.0.0.100/24"
[application]
units = ["shop.service"]
END
understudy reload"#;

/// The index of a node, a fault, its repair, and the causes that the status must name.
const FAULTS: [(usize, &str, &str, &[&str]); 3] = [
    // The primary reads the start record in each round only during the first minute.
    (
        0,
        "mount --bind /dev/null /run/understudy/shop.app.json
        mount --bind /bin/false /bin/systemctl",
        "umount --lazy /run/understudy/shop.app.json /bin/systemctl",
        &["cannot examine the units", "cannot list its ports"],
    ),
    (
        1,
        "usermod -l other shop; rm /opt/settings",
        "usermod -l shop other; touch /opt/settings",
        &["user shop", "/opt/settings"],
    ),
    (
        1,
        "mount --bind -o ro /run/systemd/system /run/systemd/system",
        "umount --lazy /run/systemd/system",
        &["cannot write to /run/systemd/system"],
    ),
];

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command(&format!("{INSTALL}; {CONFIGURE}"));
    }
    let primary = &pair.nodes[0];
    primary.run_shell_command("understudy promote shop --accept first");
    wait_for_status(primary, "OK [in_sync]");
    for (node, fault, repair, causes) in FAULTS {
        pair.nodes[node].run_shell_command(fault);
        for cause in causes {
            wait_for_status(primary, cause);
        }
        pair.nodes[node].run_shell_command(repair);
        wait_for_status(primary, "OK [in_sync]");
    }
}
