//! Tests that the NVRAM and TPM state follow a guest that has them in libvirt's default places.

use super::{Guest, LIBVIRT, create_module, create_site};
use crate::{LIMIT, WAIT_TIMEOUT};
use tests::lab::run_scenario;

/// Adds UEFI and a TPM, lets libvirt create their state, and marks the last bytes of the NVRAM,
/// which the firmware uses only when it compacts its variables.
const PREPARE: &str = r#"
sed -i -e "s|<os>|<os firmware='efi'>|; s|>16<|>128<|" \
    -e "s|</devices>|<tpm model='tpm-tis'><backend type='emulator' version='2.0'/></tpm>&|" \
    domain.xml
virsh define domain.xml
virsh start tiny --paused
virsh destroy tiny
nvram=/var/lib/libvirt/qemu/nvram/tiny_VARS.fd
printf marker | dd of=$nvram bs=1 seek=$(($(stat -c %s $nvram) - 6)) conv=notrunc
"#;

const READ_NVRAM_MARKER: &str =
    r#"tail -c 6 "$(virsh dumpxml tiny | sed -n 's|.*<nvram[^>]*>\(.*\)</nvram>|\1|p')""#;

/// Prints the times at which the certificates of the TPM were issued, together with its keys.
const READ_TPM_IDENTITY: &str = r"
LC_ALL=C grep -aoP 'swtpm-localca0.{17}' \
    /var/lib/libvirt/swtpm/*01/tpm2/tpm2-00.permall | od -An -tx1
";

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
        guest.run(PREPARE);
        let identity = guest.run(READ_TPM_IDENTITY);
        assert_ne!(identity, "");

        create_module(&mut site, &data);
        for primary in [0, 1] {
            site.power_off(primary);
            let successor = &site.nodes[1 - primary];
            successor.wait_phase("Alone", WAIT_TIMEOUT);

            let guest = Guest::new(&successor.host, &data);
            assert_eq!(guest.run("virsh domstate tiny"), "running");
            assert_eq!(guest.run(READ_NVRAM_MARKER), "marker");
            assert_eq!(guest.run(READ_TPM_IDENTITY), identity);

            site.power_on(primary);
            site.wait_in_sync_with_primary(1 - primary);
        }
    });
}
