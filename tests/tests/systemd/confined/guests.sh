# Functions for a cluster of two guests. They need a private network namespace, and the variables
# that confined.rs sets.
# shellcheck shell=bash

MANUAL=${BASH_SOURCE[0]%/*}/../../../../docs/host-changes.md

# on NODE COMMAND: runs a command as an administrator who has logged in to node 1 or 2.
on() {
    echo "[$SECONDS s] node$1: $2" >&2
    ssh -F none -i "$IMAGE/root/.ssh/id_ed25519" -o BatchMode=yes -o LogLevel=ERROR -o ConnectTimeout=30 \
        -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
        -o ControlMaster=auto -o ControlPath="$WORK/ssh$1" -o ControlPersist=yes \
        "root@10.0.0.$1" "set -e; cd /; $2" < /dev/null
}

on_both() {
    on 2 "$1" &
    on 1 "$1"
    wait $!
}

# Repeats a command until it succeeds.
eventually() {
    local deadline=$((SECONDS + 600))
    until "$@" > /dev/null 2>&1 || [ $SECONDS -gt $deadline ]; do sleep 2; done
    "$@"
}

# expect PATTERN COMMAND...: the command must succeed, and print a match.
expect() {
    local output
    output=$("${@:2}") && [[ $output =~ $1 ]] && return
    echo "expected $1 from ${*:2}, but got: $output" >&2
    return 1
}

# Prints the block of commands in the manual that contains the argument.
quote_manual() {
    awk -v RS='```' -v text="$1" 'NR % 2 == 0 && index($0, text) { print; found = 1 }
        END { if (!found) print "false" }' "$MANUAL"
}

report_failure() {
    [ $? = 0 ] || on_both 'journalctl -n 40 -g "avc|DENIED" || :; journalctl -n 60; understudy status'
}

# boot_guests KERNEL_ARGUMENTS
boot_guests() {
    local node
    ip link add br0 address 02:00:00:00:00:09 up type bridge forward_delay 0
    ip address add 10.0.0.9/24 dev br0
    # With -icount, a busy guest's clock counts instructions, so its timeouts do not depend on the host's speed.
    # An idle guest's clock follows real time. At 4 ns for each instruction, a busy peer does not fall far behind.
    for node in 1 2; do
        ip tuntap add "tap$node" mode tap
        ip link set "tap$node" mtu 9000 master br0 up
        "$QEMU" -M q35 -accel tcg -icount shift=2 -cpu max,-erms,-fsrm,-la57,-smap -m 2G -nodefaults -display none \
            -serial "file:$WORK/node$node.log" -kernel "$KERNEL" -initrd "$INITRAMFS" \
            -append "console=ttyS0 quiet no_timer_check mitigations=off cryptomgr.notests norandmaps \
                systemd.getty_auto=no systemd.mask=getty.target systemd.mask=user@0.service \
                systemd.mask=postgresql@15-main.service \
                net.ifnames=0 address=10.0.0.$node/24 systemd.hostname=node$node $1" \
            -drive "if=virtio,format=raw,snapshot=on,file=$IMAGE/disk.img" \
            -drive "if=virtio,format=raw,readonly=on,file=$PACKAGE" \
            -netdev "tap,id=net,ifname=tap$node,script=no,downscript=no" \
            -device "virtio-net-pci,netdev=net,mac=02:00:00:00:00:0$node" &
    done
    for node in 1 2; do
        eventually on $node 'systemctl is-active multi-user.target'
    done
}

create_cluster() {
    # With these, `systemctl disable` reloads systemd three times, which times out under emulation.
    on_both 'rm /etc/init.d/apache2 /etc/init.d/postgresql'
    on_both "head -c $(stat -c %s "$PACKAGE") /dev/vdb > /tmp/understudy.deb; dpkg -i /tmp/understudy.deb"
    on 1 'understudy init --name demo --address 10.0.0.1'
    on 1 "sed -i -e '/^profile/d' -e '1i profile = \"virtual\"' /etc/understudy/cluster.toml"
    on 1 "printf '[times]\ndegrade = \"30s\"\npromote = \"35s\"\n' >> /etc/understudy/cluster.toml"
    on 1 "printf '[quorum]\nkind = \"none\"\n' >> /etc/understudy/cluster.toml"
    on 1 'understudy invite' > "$WORK/invitation" &
    on 2 "echo $(eventually grep -Eow '[0-9]{4}-[0-9]{4}' "$WORK/invitation") | understudy join 10.0.0.1"
    wait $!
    on_both 'systemctl is-active understudy understudy.socket understudy-ports'
}

# wait_in_sync NODE MODULE: waits until the node is a primary whose peer could take over.
wait_in_sync() { eventually expect '"now": *true' on "$1" "understudy wait $2 --state PRIM; understudy status $2 --json"; }

# fetch HOST PATH: prints the body and the status of a web page.
fetch() { curl --noproxy '*' -sm 60 -w ' %{http_code}' "http://10.0.0.$1/$2"; }

create_site() {
    on 1 'echo public > /var/www/html/public; echo secret > /var/www/html/secret'
}

# The policy alone keeps the web server of the given host from reading the second file.
check_site() {
    eventually expect '^public. 200$' fetch "$1" public
    expect ' 403$' fetch "$1" secret
}

# back_up_and_restore MODULE DAMAGE: backs up on node 1, runs DAMAGE on the primary, and restores.
back_up_and_restore() {
    wait_in_sync 2 "$1"
    on 1 "rm -rf /var/tmp/restore; mkdir /var/tmp/restore
        understudy backup $1 -- sh -c 'tar --selinux -cf /var/tmp/backup.tar \$UNDERSTUDY_BACKUP_PATHS'
        tar --selinux -xf /var/tmp/backup.tar -C /var/tmp/restore"
    on 2 "$2"
    on 1 "understudy restore $1 --from /var/tmp/restore --yes"
}
