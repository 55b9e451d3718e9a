//! Tests that the NVRAM and TPM state follow a guest that has them in libvirt's default places.

use super::{Guest, LIBVIRT, LIMIT, create_module, create_rig, create_site};
use crate::WAIT_TIMEOUT;
use crate::rig::Rig;
use tests::lab::run_scenario;

const ADD_UEFI: &str = r#"sed -i "s|<os>|<os firmware='efi'>|; s|>16<|>128<|" domain.xml"#;

pub(super) const ADD_TPM: &str = r#"
tpm="<tpm model='tpm-tis'><backend type='emulator' version='2.0'/></tpm>"
sed -i "s|</devices>|$tpm&|" domain.xml
"#;

/// Lets libvirt create the state, and writes `$marker` to the last byte of the NVRAM, which the
/// firmware uses only when it compacts its variables.
const CREATE_STATE: &str = r"
virsh define domain.xml
virsh start tiny --paused
virsh destroy tiny
nvram=/var/lib/libvirt/qemu/nvram/tiny_VARS.fd
printf $marker | dd of=$nvram bs=1 seek=$(($(stat -c %s $nvram) - 1)) conv=notrunc
";

const LOCATE_DEFAULT_STATE: &str = "
nvram=/var/lib/libvirt/qemu/nvram/tiny_VARS.fd
tpm=$(echo /var/lib/libvirt/swtpm/*-5a3c6b1f2e01)
";

const LOCATE_STATE_IN_USE: &str = r"
nvram=$(virsh dumpxml tiny | sed -n 's|.*<nvram[^>]*>\(.*\)</nvram>|\1|p')
tpm=$(echo /var/lib/libvirt/swtpm/*-5a3c6b1f2e01)
";

const LOCATE_KEPT_STATE: &str = "
nvram=/var/lib/libvirt/qemu/nvram/tiny_VARS.fd
tpm=$(echo /var/lib/libvirt/swtpm/*.kept-*/*)
";

/// Prints the marker in `$nvram`, and the times at which the certificates in `$tpm` were issued.
const PRINT_IDENTITY: &str = r"
tail -c 1 $nvram
LC_ALL=C grep -aoP 'swtpm-localca0.{17}' $tpm/tpm2/tpm2-00.permall > /run/certificates
cksum < /run/certificates
";

/// The `start` script of 0.1.0 did no more than this.
const START_AS_0_1_0: &str = "virsh define domain.xml; virsh start tiny";

/// Gives the guest its own NVRAM and TPM state on its host, and returns their identity.
fn create_state(guest: &Guest<'_>) -> String {
    let marker = &guest.host.name;
    guest.run(&format!("marker={marker}\n{CREATE_STATE}"));
    guest.run(&format!("{LOCATE_DEFAULT_STATE}{PRINT_IDENTITY}"))
}

fn read_identity(guest: &Guest<'_>) -> String {
    guest.run(&format!("{LOCATE_STATE_IN_USE}{PRINT_IDENTITY}"))
}

/// Like `read_identity`, for a guest without NVRAM.
pub(super) fn read_tpm_identity(guest: &Guest<'_>) -> String {
    guest.run(&format!(
        "{LOCATE_STATE_IN_USE}nvram=/dev/null{PRINT_IDENTITY}"
    ))
}

/// A node on which release 0.1.0 has run the guest.
struct UpgradedNode<'a> {
    rig: Rig<'a>,
    guest: Guest<'a>,
    /// The identity of this node's own NVRAM and TPM state.
    identity: String,
}

impl UpgradedNode<'_> {
    /// Asserts that the guest has the state of `owner`, and powers it off without saving anything.
    #[track_caller]
    fn assert_state_and_crash(&self, owner: &UpgradedNode<'_>) {
        assert_eq!(read_identity(&self.guest), owner.identity);
        self.rig.force_stop().assert_success();
    }

    #[track_caller]
    fn assert_own_state_is_kept(&self) {
        let script = format!("{LOCATE_KEPT_STATE}{PRINT_IDENTITY}");
        assert_eq!(self.guest.run(&script), self.identity);
    }
}

fn run_with_upgraded_nodes(name: &str, body: fn(&UpgradedNode<'_>, &UpgradedNode<'_>)) {
    if !LIBVIRT.should_run() {
        return;
    }
    run_scenario(name, LIMIT, move |lab| {
        let data = lab.dir.join("data");
        let hosts = ["a", "b"].map(|name| lab.start_host(name));
        let [first, second] = [0, 1].map(|index| {
            let (mut rig, guest) = create_rig(&hosts[index], &data);
            rig.set_variable("UNDERSTUDY_PEER", &hosts[1 - index].name);
            rig.set_variable("UNDERSTUDY_ACTION", "failover");
            rig.set_variable("STRICT", "yes");
            if index == 0 {
                guest.install();
                guest.run(ADD_UEFI);
                guest.run(ADD_TPM);
            }

            let identity = create_state(&guest);
            UpgradedNode {
                rig,
                guest,
                identity,
            }
        });

        assert_ne!(first.identity[1..], second.identity[1..]);
        body(&first, &second);
    });
}

#[test]
fn state_of_the_running_guest_is_used_after_an_upgrade() {
    run_with_upgraded_nodes("libvirt-upgraded", |first, second| {
        first.guest.run(START_AS_0_1_0);
        first
            .guest
            .run("virsh snapshot-create-as tiny update --disk-only");
        first.rig.run_script("check-guest").assert_success();
        first
            .rig
            .run_script("audit")
            .assert_contains("only copied periodically");
        first.assert_state_and_crash(first);

        for node in [second, first] {
            node.rig.run_script("start").assert_success();
            node.rig
                .run_script("audit")
                .assert_success()
                .assert_does_not_contain("condition");
            assert_eq!(node.guest.run("virsh snapshot-list tiny --name"), "update");
            node.assert_state_and_crash(first);
            node.assert_own_state_is_kept();
        }
    });
}

#[test]
fn takeover_from_0_1_0_does_not_displace_the_state_of_that_node() {
    run_with_upgraded_nodes("libvirt-takeover", |first, second| {
        second.rig.run_script("start").assert_success();
        second.rig.run_script("check-guest").assert_success();
        second
            .rig
            .run_script("audit")
            .assert_contains("condition unreplicated_data")
            .assert_contains("last used that of a, which was never replicated");
        second.assert_state_and_crash(second);

        first.rig.run_script("start").assert_success();
        first.assert_state_and_crash(first);

        // Nor does a node that is upgraded while it runs the guest with its own TPM state.
        second.guest.run(START_AS_0_1_0);
        second.rig.run_script("check-guest").assert_success();
        second
            .rig
            .run_script("audit")
            .assert_contains("its next start will use the replicated");
        second.rig.force_stop().assert_success();

        second.rig.run_script("start").assert_success();
        second.assert_state_and_crash(first);
        second.assert_own_state_is_kept();
    });
}

#[test]
fn nvram_and_tpm_state_survive_a_failover() {
    if !LIBVIRT.should_run() {
        return;
    }
    run_scenario("libvirt-firmware", LIMIT, |lab| {
        let data = lab.dir.join("data");
        let mut site = create_site(lab, &data);
        let guest = Guest::new(&site.nodes[0].host, &data);
        guest.install();
        guest.run(ADD_UEFI);
        guest.run(ADD_TPM);
        let identity = create_state(&guest);

        create_module(&mut site, &data);
        for primary in [0, 1] {
            site.power_off(primary);
            let successor = &site.nodes[1 - primary];
            successor.wait_phase("Alone", WAIT_TIMEOUT);

            let guest = Guest::new(&successor.host, &data);
            assert_eq!(guest.run("virsh domstate tiny"), "running");
            assert_eq!(read_identity(&guest), identity);

            site.power_on(primary);
            site.wait_in_sync_with_primary(1 - primary);
        }
    });
}
