#!/bin/sh
# Functions for the scripts of latent faults, which run in the directory of a simulated host.
#
# A script may change only the scenario's files and the host's namespaces. The machine's devices and
# programs are therefore covered with mounts, and never modified.

# Installs the application and a fence agent in OPT, which has other content on each node.
install_programs() {
    mkdir -p opt "$OPT"
    mount --bind opt "$OPT"
    ln -s /bin/sh opt/interpreter
    touch opt/licence opt/password
    cat > opt/server << END
#!$OPT/interpreter
touch $OPT/started
[ -e $OPT/licence ] && exec $HAND "\$@"
END
    cat > opt/fence-agent << END
#!/bin/sh
touch $LAB/fenced
[ -e $OPT/password ] && [ -e $LAB/\$UNDERSTUDY_NODE.off ]
END
    chmod +x opt/server opt/fence-agent
    ln -sf "$OPT/fence-agent" "$LAB/fence-agent"
    sed -i "s|$HAND|$OPT/server|" "$MODULE/module.toml"
    # The status must be readable while the installed program is hidden.
    touch cli
    mount --bind "$PROGRAM" cli
}

# Adds the lines $2 after the line of module.toml that matches $1.
configure() {
    sed -i "/$1/a $2" "$MODULE/module.toml"
}

add_check() {
    printf '%s\n' '[[check]]' "kind = '$1'" "$2" >> "$MODULE/module.toml"
}

# With `sync`, the volume promises every acknowledged write, like a directory.
use_volume() {
    sed -i 's/^..replicate..$/[[volume]]/; s/^directory =/mount =/' "$MODULE/module.toml"
    configure '^mount =' 'name = "data"\nsize = "32MiB"\nmount_options = ["sync"]'
}

# Leaves eth0 to the clients, so that heartbeats do not reveal its faults.
use_client_network() {
    sed -i 's/^addresses = ."[^"]*", /addresses = [/' config/cluster.toml
}

# The script stands for a cloud's API. Its ARP request gives the client the new MAC address.
use_address_script() {
    cat > "$MODULE/move" << END
#!/bin/sh -e
[ "\$1" = add ] || { ip address del $VIP/24 dev eth0 || true; exit; }
[ -e $OPT/password ]
ip address replace $VIP/24 dev eth0
ip neigh flush dev eth0
perl -MIO::Socket::INET -e 'IO::Socket::INET->new(LocalAddr => "$VIP", PeerAddr => "$HUB:9")'
END
    configure '^address =' 'script = "move"'
}

monitor_fence_device() {
    sed -i "/^command =/a monitor = ['/bin/cat', '$OPT/password']" config/cluster.toml
}

use_tmpfs() {
    mount -t tmpfs -o size=24m,nr_inodes=1000,mode=700 tmpfs "$1"
}

# Moves the replica to a file system of its own, which is mounted on `disk`.
use_data_disk() {
    truncate -s 128M disk.img
    mkfs.ext4 -q -m 0 disk.img
    mount --mkdir -o loop disk.img disk
    mkdir disk/data
    umount "$DATA"
    mount --bind disk/data data
    mount --bind disk/data "$DATA"
}

require_own_file_system() {
    [ "$(stat -c %d "$1")" != "$(stat -c %d .)" ]
}

fill() {
    require_own_file_system "$1"
    if head -c 200M /dev/zero > "$1/filler"; then return 1; fi
}

use_all_inodes() {
    require_own_file_system "$1"
    mkdir "$1/filler"
    if seq -f "$1/filler/%g" 1000 | xargs touch; then return 1; fi
}

hide() {
    mount --bind /dev/null "$1"
}

# Covers $2 with a mount of itself that has the option $1.
restrict() {
    mount --bind -o "$1" "$2" "$2"
}

# Covers the file $1 with a copy whose content lies beyond the end of its device.
make_unreadable() {
    mkdir original
    cp "$1" original/file
    mkfs.ext4 -q -d original short.img 4M
    mount --mkdir -o loop,ro short.img short
    # An open descriptor keeps the inode in memory.
    exec 3< short/file
    truncate -s 4K short.img
    losetup --set-capacity "$(losetup --associated short.img --noheadings --output NAME)"
    mount --bind short/file "$1"
}

# Prints the directory in /proc of the daemon's thread that probes the takeover.
find_probe_thread() {
    thread=$(grep -lx takeover-probe "/proc/$DAEMON"/task/*/comm || true)
    dirname "${thread:?}"
}

# Reverts `hide`, `restrict`, `make_unreadable` and `keep_devices`.
uncover() {
    umount --lazy "$1"
}

# Covers /dev with a directory that has only the basic devices and the named ones.
keep_devices() {
    mount --mkdir -t tmpfs -o mode=755 tmpfs devices
    for name in null zero urandom stdin "$@"; do cp -a "/dev/$name" devices; done
    mount --bind devices /dev
}

# Starts a process that listens on the application's port, at the address $1 or at all.
occupy_port() {
    # shellcheck disable=SC2016 # Perl's variables
    perl -MIO::Socket::INET -e '
        $socket = IO::Socket::INET->new(LocalAddr => "$ARGV[0]:$ENV{PORT}", Listen => 99) or die;
        if ($child = fork) { print $child } else { sleep }' "${1:-0.0.0.0}" > occupant 2>&1
}

# Drops the incoming packets on eth0 that match an expression of nftables.
block() {
    nft "table netdev latent {
        chain in { type filter hook ingress device eth0 priority 0; $* drop; }
    }"
}

unblock() {
    nft delete table netdev latent
}

# Gives the connections to the hub's TCP port $1 a round trip of $2 seconds. Not every kernel has
# netem, so they are redirected to a relay, which also waits for the time of the TCP handshake.
add_delay() {
    # shellcheck disable=SC2016 # Perl's variables
    perl -MIO::Socket::INET -MIO::Select -e '
        ($port, $round_trip) = @ARGV;
        $SIG{CHLD} = "IGNORE";
        $relay = IO::Socket::INET->new(LocalAddr => "$ENV{HUB}:7999", Listen => 99) or die;
        if ($child = fork) { print $child; exit }
        do { $near = $relay->accept or die } while fork;

        select undef, undef, undef, $round_trip;
        $far = IO::Socket::INET->new("$ENV{HUB}:$port") or exit;
        ($from, $to) = fork ? ($near, $far) : ($far, $near);
        while (IO::Select->new($from)->can_read) {
            select undef, undef, undef, $round_trip / 2;
            sysread $from, $data, 65536 or last;
            syswrite $to, $data;
        }
        shutdown $to, 1' "$1" "$2" > relay 2>&1
    nft "table ip latent {
        chain in { type nat hook prerouting priority -100; tcp dport $1 redirect to :7999; }
    }"
}

remove_delay() {
    nft delete table ip latent
    kill "$(cat relay)"
}

# Copies the replica to a new disk, and mounts that over its parent.
mount_new_disk() {
    truncate -s 64M new.img
    mkfs.ext4 -q new.img
    mount --mkdir -o loop new.img new
    # Files may disappear during the copy.
    cp -a "$DATA" new || [ -e new/data/.understudy/identity ]
    mount --bind new "$LAB/srv"
}

understudy() {
    ./cli --config config --state state --run run "$@"
}

# Prints a path of the volume's image that leads around its write protection.
find_image() {
    [ -d bypass ] || mount --mkdir --bind state bypass
    find bypass -name image -type f
}

# Replaces the file $1 with the output of a command, until `restore`.
replace() {
    file=$1
    shift
    cp -a "$file" original
    "$@" > replacement
    chmod +x replacement
    mv replacement "$file"
}

restore() {
    mv original "$1"
}

# Prints a program for SPARC, whose number is 2.
print_foreign_program() {
    head -c 18 /bin/true
    printf '\2\0'
    tail -c +21 /bin/true
}

# Makes the application find its programs only in a directory that its own PATH names.
use_own_path() {
    mkdir opt/bin
    ln -s /bin/sh /bin/touch opt/bin
    sed -i '1c #!/usr/bin/env sh' opt/server
    printf '%s\n' '[variables]' "PATH = '$OPT/bin'" >> "$MODULE/module.toml"
}

# Sets the daemon's soft limit $1 to $2.
limit() {
    prlimit --pid "$DAEMON" "--$1" --raw --noheadings --output SOFT > limit
    prlimit --pid "$DAEMON" "--$1=$2:"
}

unlimit() {
    prlimit --pid "$DAEMON" "--$1=$(cat limit):"
}

etcd_admin() {
    etcdctl --endpoints "https://$HUB:2379" --cacert ca.pem --cert valid.pem --key key.pem "$@"
}

# Writes until etcd exceeds its quota and raises the alarm.
fill_etcd() {
    for _ in $(seq 20); do
        head -c 1000000 /dev/zero | etcd_admin put filler || break
    done
    etcd_admin alarm list | grep NOSPACE
}

free_etcd() {
    revision=$(etcd_admin del filler -w fields | sed -n 's/^"Revision" : //p')
    etcd_admin compact --physical "$revision"
    etcd_admin defrag --command-timeout 30s
    etcd_admin alarm disarm
}
