//! The latent faults, in the order of the steps that they obstruct. Each is also a test.

use super::rig::{
    Arbiter, Fault, Place, restart_daemon, restart_daemon_denying, restart_daemon_without,
    restart_etcd, restart_witness,
};
use super::round::assert_promise_holds;
use rustix::thread::CapabilitySet;
use tests::cluster::Site;

macro_rules! faults {
    ($($name:ident { $($field:ident: $value:expr,)* })*) => {
        pub const FAULTS: &[Fault] = &[$(
            Fault { name: stringify!($name), $($field: $value,)* ..Fault::NONE },
        )*];
        $(
            #[test]
            fn $name() {
                assert_promise_holds(vec![find_fault(stringify!($name))]);
            }
        )*
    };
}

pub fn find_fault(name: &str) -> Fault {
    let found = FAULTS.iter().find(|fault| fault.name == name);
    *found.expect("the fault exists")
}

faults! {
    // Recording the intent to start a generation.
    identity_immutable {
        inject: "chattr +i $META/identity",
        repair: "chattr -i $META/identity",
        causes: &["identity", "metadata"],
    }
    identity_damaged {
        inject: "cp $META/identity saved; echo x 1<> $META/identity",
        repair: "[ $(head -c 1 $META/identity) != x ] || cp saved $META/identity",
        causes: &["identity", "metadata"],
    }
    metadata_writable_by_others {
        inject: "chmod 777 $META",
        repair: "chmod 700 $META",
        causes: &["other than root"],
    }
    data_disk_full {
        prepare: "use_data_disk",
        inject: "fill disk",
        repair: "rm disk/filler",
        causes: &["full", "no space", "free"],
    }

    // Obtaining the generation from a witness.
    witness_stopped {
        place: Place::Hub,
        after_inject: Site::kill_witness,
        after_repair: Site::start_witness,
        causes: &["witness"],
    }
    witness_read_only {
        place: Place::Hub,
        inject: "restrict ro state",
        repair: "uncover state",
        causes: &["read-only"],
    }
    witness_full {
        place: Place::Hub,
        prepare: "use_tmpfs state",
        inject: "fill state",
        repair: "rm state/filler",
        causes: &["full", "no space"],
    }
    witness_blocked {
        inject: "block tcp sport 7409",
        repair: "unblock",
        causes: &["witness"],
    }
    witness_key_missing {
        inject: "hide $WITNESS_KEY",
        repair: "uncover $WITNESS_KEY",
        causes: &["witness.1.key"],
    }
    // Without a cause, the status must be OK, and the failover must work.
    witness_distant {
        place: Place::Hub,
        has_default_timings: true,
        inject: "add_delay 7409 0.4",
        after_inject: restart_witness,
    }
    witness_slow {
        place: Place::Hub,
        inject: "add_delay 7409 1.2",
        after_inject: restart_witness,
        repair: "remove_delay",
        after_repair: restart_witness,
        causes: &["witness"],
    }
    witness_too_slow {
        place: Place::Hub,
        inject: "add_delay 7409 2.5",
        after_inject: restart_witness,
        repair: "remove_delay",
        after_repair: restart_witness,
        causes: &["witness"],
    }

    // Obtaining it from etcd.
    etcd_out_of_space {
        place: Place::Hub,
        arbiter: Arbiter::Etcd,
        inject: "fill_etcd",
        repair: "free_etcd",
        causes: &["space"],
    }
    etcd_certificate_expired {
        place: Place::Hub,
        after_inject: restart_etcd,
        arbiter: Arbiter::Etcd,
        inject: "cp expired.pem client.pem",
        repair: "cp valid.pem client.pem",
        causes: &["expired"],
    }
    etcd_blocked {
        arbiter: Arbiter::Etcd,
        inject: "block tcp sport 2379",
        repair: "unblock",
        causes: &["etcd"],
    }
    etcd_distant {
        place: Place::Hub,
        arbiter: Arbiter::Etcd,
        inject: "add_delay 2379 0.4",
        after_inject: restart_etcd,
    }
    etcd_key_missing {
        arbiter: Arbiter::Etcd,
        inject: "hide $LAB/hub/key.pem",
        repair: "uncover $LAB/hub/key.pem",
        causes: &["key.pem"],
    }

    // Obtaining it from a tiebreaker, or by fencing.
    tiebreaker_blocked {
        arbiter: Arbiter::Tiebreaker,
        inject: "block ip saddr $HUB ip protocol icmp",
        repair: "unblock",
        causes: &["tiebreaker"],
    }
    fence_agent_missing {
        arbiter: Arbiter::Fence,
        inject: "mv opt/fence-agent .",
        repair: "mv fence-agent opt",
        causes: &["fence-agent"],
    }
    fence_agent_with_dos_line_endings {
        arbiter: Arbiter::Fence,
        inject: r"replace opt/fence-agent sed 's/$/\r/' original",
        repair: "restore opt/fence-agent",
        causes: &["fence-agent"],
    }
    monitored_fence_password_expired {
        arbiter: Arbiter::Fence,
        prepare: "monitor_fence_device",
        inject: "mv opt/password .",
        repair: "mv password opt",
        causes: &["opt/password"],
    }
    fence_password_expired {
        unchecked: Some("fence device cuts the power"),
        arbiter: Arbiter::Fence,
        inject: "rm opt/password",
    }

    // Starting the engine of a primary.
    required_path_missing {
        prepare: "touch opt/marker; [ $NODE = b ] || ln -s $OPT/marker data/required; \
            configure ^directory 'require = [\"required\"]'",
        inject: "mv opt/marker .",
        repair: "mv marker opt",
        causes: &["required"],
    }
    engine_program_missing {
        inject: "hide $PROGRAM",
        repair: "uncover $PROGRAM",
        causes: &["$program"],
    }
    cluster_key_missing {
        inject: "hide $CLUSTER_KEY",
        repair: "uncover $CLUSTER_KEY",
        causes: &["cluster.1.key"],
    }
    run_directory_read_only {
        inject: "restrict ro run",
        repair: "uncover run",
        causes: &["read-only"],
    }
    control_socket_missing {
        inject: "mv run/ledger.sock .",
        repair: "mv ledger.sock run",
        causes: &["control socket"],
    }
    run_directory_without_inodes {
        prepare: "use_tmpfs run",
        inject: "use_all_inodes run",
        repair: "rm -r run/filler",
        causes: &["inodes", "no space"],
    }
    state_directory_read_only {
        inject: "restrict ro state",
        repair: "uncover state",
        causes: &["read-only"],
    }
    registry_damaged {
        inject: "cp -a state/replicas .; truncate -s 9 state/replicas/*.json",
        repair: "cp replicas/* state/replicas",
        causes: &["state/replicas"],
    }
    descriptors_exhausted {
        inject: "limit nofile 16",
        repair: "unlimit nofile",
        causes: &["open files", "descriptor"],
    }
    stack_limited {
        inject: "limit stack 20000",
        repair: "unlimit stack",
        causes: &["cannot start an engine"],
    }
    file_size_limited {
        has_volume: true,
        inject: "limit fsize 1000000",
        repair: "unlimit fsize",
        causes: &["file size"],
    }

    // Mounting a directory.
    fuse_device_missing {
        inject: "keep_devices loop-control",
        repair: "uncover /dev",
        causes: &["/dev/fuse"],
    }
    fuse_device_forbidden {
        inject: "restrict nodev /dev/fuse",
        repair: "uncover /dev/fuse",
        causes: &["/dev/fuse"],
    }
    directory_hidden {
        is_quick: true,
        inject: "mount -t tmpfs -o ro,mode=755 tmpfs $LAB/srv",
        repair: "uncover $LAB/srv",
        causes: &["srv/data"],
    }
    new_disk_mounted_over_data {
        inject: "mount_new_disk",
        repair: "uncover $LAB/srv",
        causes: &["srv/data"],
    }
    new_disk_adopted {
        inject: "mount_new_disk",
        repair: "understudy stop ledger --node b; understudy start ledger --node b",
        causes: &["srv/data"],
    }
    mount_call_forbidden {
        after_inject: |site| restart_daemon_denying(site, libc::SYS_mount),
        after_repair: restart_daemon,
        causes: &["cannot mount"],
    }
    mount_cloning_forbidden {
        after_inject: |site| restart_daemon_denying(site, libc::SYS_open_tree),
        after_repair: restart_daemon,
        causes: &["mount"],
    }
    file_handles_forbidden {
        after_inject: |site| restart_daemon_denying(site, libc::SYS_open_by_handle_at),
        after_repair: restart_daemon,
        causes: &["cannot mount"],
    }
    directory_in_use {
        inject: "(cd $DATA; exec sleep 999) > /dev/null 2>&1 & echo $! > reader",
        repair: "kill $(cat reader)",
        causes: &["sleep"],
    }

    // Attaching and mounting a volume.
    loop_control_forbidden {
        has_volume: true,
        inject: "restrict nodev /dev/loop-control",
        repair: "uncover /dev/loop-control",
        causes: &["loop"],
    }
    loop_devices_do_not_appear {
        has_volume: true,
        inject: "keep_devices loop-control fuse understudy",
        repair: "uncover /dev",
        causes: &["devtmpfs"],
    }
    device_nodes_forbidden {
        has_volume: true,
        after_inject: |site| restart_daemon_without(site, CapabilitySet::MKNOD),
        after_repair: restart_daemon,
        causes: &["device node"],
    }
    image_writable_by_others {
        has_volume: true,
        inject: "chmod o+w $(find_image)",
        repair: "chmod o-w $(find_image)",
        causes: &["other than root"],
    }
    image_append_only {
        has_volume: true,
        inject: "chattr +a $(find_image)",
        repair: "chattr -a $(find_image)",
        causes: &["image"],
    }
    device_directory_read_only {
        has_volume: true,
        inject: "restrict ro /dev/understudy",
        repair: "uncover /dev/understudy",
        causes: &["/dev/understudy"],
    }
    e2fsck_missing {
        has_volume: true,
        inject: "hide /sbin/e2fsck",
        repair: "uncover /sbin/e2fsck",
        causes: &["e2fs"],
    }
    mount_program_missing {
        has_volume: true,
        inject: "hide /bin/mount",
        repair: "uncover /bin/mount",
        causes: &["mount is not installed"],
    }
    mount_point_missing {
        has_volume: true,
        inject: "mount -t tmpfs -o ro,mode=755 tmpfs $LAB/srv",
        repair: "uncover $LAB/srv",
        causes: &["srv"],
    }

    // Adding the virtual IP.
    interface_renamed {
        networks: 2,
        arbiter: Arbiter::Fence,
        prepare: "use_client_network; configure ^address 'interface = \"eth0\"'",
        inject: "ip link set eth0 down; ip link set eth0 name other up",
        repair: "ip link set other down; ip link set other name eth0 up",
        causes: &["eth0"],
    }
    subnet_missing {
        networks: 2,
        arbiter: Arbiter::Fence,
        prepare: "use_client_network",
        inject: "ip address flush dev eth0",
        repair: "ip address add ${VIP%.*}.2/24 dev eth0",
        causes: &["subnet", "interface", "client network"],
    }
    client_network_silent {
        networks: 2,
        arbiter: Arbiter::Fence,
        prepare: "use_client_network",
        inject: "block",
        repair: "unblock",
        causes: &["eth0", "client network", "ping"],
    }
    address_changes_forbidden {
        after_inject: |site| restart_daemon_without(site, CapabilitySet::NET_ADMIN),
        after_repair: restart_daemon,
        causes: &["cannot add the virtual ip"],
    }
    announcements_forbidden {
        after_inject: |site| restart_daemon_without(site, CapabilitySet::NET_RAW),
        after_repair: restart_daemon,
        causes: &["cap_net_raw"],
    }
    address_script_not_executable {
        prepare: "use_address_script",
        inject: "chmod -x $MODULE/move",
        repair: "chmod +x $MODULE/move",
        causes: &["/move", "`move`", "\"move\""],
    }
    address_password_expired {
        unchecked: Some("address script"),
        prepare: "use_address_script",
        inject: "rm opt/password",
    }

    // Starting the application, and serving clients.
    application_missing {
        inject: "mv opt/server .",
        repair: "mv server opt",
        causes: &["opt/server"],
    }
    application_on_noexec_mount {
        inject: "restrict noexec $OPT",
        repair: "uncover $OPT",
        causes: &["opt/server"],
    }
    application_unreadable {
        inject: "make_unreadable $OPT/server",
        repair: "uncover $OPT/server",
        causes: &["opt/server"],
    }
    interpreter_missing {
        inject: "mv opt/interpreter .",
        repair: "mv interpreter opt",
        causes: &["interpreter"],
    }
    interpreter_missing_from_own_path {
        prepare: "use_own_path",
        inject: "mv opt/bin/sh .",
        repair: "mv sh opt/bin",
        causes: &["interpreter"],
    }
    application_with_dos_line_endings {
        inject: r"replace opt/server sed 's/$/\r/' original",
        repair: "restore opt/server",
        causes: &["opt/server"],
    }
    application_for_another_architecture {
        inject: "replace opt/server print_foreign_program",
        repair: "restore opt/server",
        causes: &["opt/server"],
    }
    application_without_dynamic_linker {
        inject: "replace opt/server sed s/ld-linux/ld-other/ /bin/true",
        repair: "restore opt/server",
        causes: &["opt/server"],
    }
    application_open_for_writing {
        inject: "sleep 999 >> opt/server 2>&1 & echo $! > writer",
        repair: "kill $(cat writer)",
        causes: &["opt/server"],
    }
    host_name_forbidden {
        prepare: "configure ^nodes 'hostname = \"shop\"'",
        after_inject: |site| restart_daemon_denying(site, libc::SYS_sethostname),
        after_repair: restart_daemon,
        causes: &["host name"],
    }
    check_script_missing {
        prepare: "add_check script 'script = \"well\"'",
        inject: "mv $MODULE/well .",
        repair: "mv well $MODULE",
        causes: &["well"],
    }
    port_occupied {
        is_quick: true,
        prepare: "add_check tcp port=$PORT",
        inject: "occupy_port",
        repair: "kill $(cat occupant)",
        causes: &["7001"],
    }
    port_without_check_occupied {
        inject: "occupy_port",
        repair: "kill $(cat occupant)",
        causes: &["7001"],
    }
    port_with_neighbour_occupied {
        prepare: "sed -i s/0.0.0.0:$PORT/$VIP:$PORT/ $MODULE/module.toml; \
            [ $NODE = b ] || occupy_port 127.0.0.53",
        inject: "occupy_port",
        repair: "kill $(cat occupant)",
        causes: &["7001"],
    }
    port_occupied_without_visible_process {
        inject: "occupy_port; mount -t tmpfs tmpfs /proc/$(cat occupant)",
        repair: "uncover /proc/$(cat occupant); kill $(cat occupant)",
        causes: &["7001"],
    }
    port_occupied_without_socket_table {
        inject: "mount -t tmpfs tmpfs $(find_probe_thread)/net; occupy_port",
        repair: "uncover $(find_probe_thread)/net; kill $(cat occupant)",
        causes: &["net/tcp"],
    }
    port_blocked {
        unchecked: Some("firewall"),
        inject: "block tcp dport $PORT",
    }
    application_licence_expired {
        unchecked: Some("application starts"),
        inject: "rm opt/licence",
    }

    // Continuing alone.
    alone_identity_immutable {
        place: Place::Primary,
        victim: 1,
        inject: "chattr +i $META/identity",
        repair: "chattr -i $META/identity",
        causes: &["identity", "metadata"],
    }
    alone_witness_read_only {
        place: Place::Hub,
        victim: 1,
        inject: "restrict ro state",
        repair: "uncover state",
        causes: &["read-only"],
    }
    alone_witness_distant {
        place: Place::Hub,
        victim: 1,
        has_default_timings: true,
        inject: "add_delay 7409 0.4",
        after_inject: restart_witness,
    }
    alone_witness_blocked {
        place: Place::Primary,
        victim: 1,
        inject: "block tcp sport 7409",
        repair: "unblock",
        causes: &["witness"],
    }
    alone_engine_specification_missing {
        place: Place::Primary,
        victim: 1,
        inject: "mv run/ledger.engine.json .",
        repair: "mv ledger.engine.json run",
        causes: &["engine.json"],
    }
    alone_fence_agent_not_executable {
        place: Place::Primary,
        victim: 1,
        arbiter: Arbiter::Fence,
        inject: "chmod -x opt/fence-agent",
        repair: "chmod +x opt/fence-agent",
        causes: &["fence-agent"],
    }
}
