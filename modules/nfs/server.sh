# Functions for the kernel's NFS server. Only NFSv4 is served, because NFSv3 keeps its lock state
# elsewhere. The helper daemons are started directly instead of through the distribution's units,
# because their client records must move with the data.
# Reads NFS_DIRECTORY, NFS_STATE, NFS_CLIENTS, NFS_OPTIONS, NFS_FSID, NFS_GRACE, NFS_THREADS.
# shellcheck shell=sh
CHECK_SECONDS=${CHECK_SECONDS:-4}
NFS_CONTROL=${NFS_CONTROL:-/proc/fs/nfsd}
NFS_PIPES=${NFS_PIPES:-/run/rpc_pipefs}
# This file exists while the kernel's NFS server belongs to this module.
# shellcheck disable=SC2034 # used by start and stop
NFS_OURS=$APP_RUN/nfsd
NFS_EXPORTS=${NFS_EXPORTS:-/etc/exports}
# The export table as `start` has left it.
NFS_STARTED_TABLE=$APP_RUN/exports

# ensure_mounted TYPE DIRECTORY: mounts one of the kernel's NFS control file systems.
ensure_mounted() {
    mkdir -p "$2" 2> /dev/null
    mountpoint -q "$2" || mount -t "$1" "$1" "$2" || fail "this kernel has no NFS server (mount -t $1): install the distribution's standard kernel"
}

threads() { cat "$NFS_CONTROL/threads" 2> /dev/null || echo 0; }
helpers() {
    pid_of_launched nfsdcld
    pid_of_launched mountd
}
# Uses an explicit address (8.1 is port 2049). Otherwise rpcinfo would query rpcbind, which NFSv4
# does not need.
is_responding() { [ "$(threads)" -gt 0 ] && timeout -k 1 "$CHECK_SECONDS" rpcinfo -a 127.0.0.1.8.1 -T tcp 100003 4 > /dev/null 2>&1; }

# for_each_export COMMAND...: runs the command once per client, appending CLIENT:DIRECTORY.
for_each_export() {
    nfs_status=0
    # Split the list without globbing: its wildcards are meant for exportfs.
    set -f
    for nfs_client in $NFS_CLIENTS; do
        "$@" "$nfs_client:$NFS_DIRECTORY" || nfs_status=1
    done
    set +f
    return $nfs_status
}

# print_export_line CLIENT:DIRECTORY: prints the export as a line of NFS_EXPORTS. The comparison of the
# nodes ignores lines with that comment.
print_export_line() {
    printf '"%s" %s(%s) # understudy\n' "$NFS_DIRECTORY" "${1%":$NFS_DIRECTORY"}" "$NFS_OPTIONS,fsid=$NFS_FSID"
}

# set_export_lines LINES: replaces the module's lines in NFS_EXPORTS. They come first, because exportfs
# ignores later lines for the same client.
set_export_lines() {
    [ "$1" != "$(grep -s '# understudy$' "$NFS_EXPORTS")" ] || return 0
    # shellcheck disable=SC2016 # the inner shell expands the parameter
    edit_file root "$NFS_EXPORTS" sh -c '[ -z "$1" ] || printf "%s\n" "$1"; sed "/# understudy\$/d"' set_export_lines "$1"
}

# Prints the PID of nfsdcld until it has loaded its client records and is watching for the kernel's
# pipe. The kernel waits only one second for nfsdcld and then continues without the records, so no
# client could reclaim its locks.
nfsdcld_loading() {
    nfs_reader=$(pid_of_launched nfsdcld)
    [ -z "$nfs_reader" ] || grep -qs '^inotify' "/proc/$nfs_reader/fdinfo/"* || print_line "$nfs_reader"
}

# Records both endpoints of each client connection, for `tickle` on the other node.
record_connections() {
    nfs_connections=$(ss -Htn state established sport = :2049 | awk '$3 !~ /^127\./ { print $3, $4 }' | sort)
    [ "$nfs_connections" = "$(cat "$NFS_STATE/connections" 2> /dev/null)" ] ||
        edit_file root "$NFS_STATE/connections" printf '%s\n' "$nfs_connections"
}

# Makes the previous server's clients reconnect. A client whose request reached the failed host
# would otherwise wait until its lease renewal. An unexpected ACK makes it reply, this kernel resets
# the unknown connection, and the client reconnects. Live connections are unaffected.
#
# Call this only once the server is listening, because a refused client waits 3 s. Python is a
# dependency of nfs-utils.
tickle() {
    [ -s "$NFS_STATE/connections" ] || return 0
    timeout -k 1 5 python3 -IS - "$NFS_STATE/connections" << 'END'
import socket, struct, sys
for line in open(sys.argv[1]):
    try:
        (server, port), (client, its_port) = (end.rsplit(":", 1) for end in line.split())
        family = socket.AF_INET6 if "[" in server else socket.AF_INET
        server, client = server.strip("[]"), client.strip("[]")
        head = struct.pack("!HHIIBBH", int(port), int(its_port), 0, 0, 5 << 4, 0x10, 1024)
        summed = socket.inet_pton(family, server) + socket.inet_pton(family, client) + struct.pack("!HH", socket.IPPROTO_TCP, 20) + head
        with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
            raw.bind((server, 0))
            raw.sendto(head + struct.pack("!HH", -int.from_bytes(summed, "big") % 0xFFFF, 0), (client, 0))
    except (OSError, ValueError) as err:
        if line.strip():
            print("failed to trigger a reconnect:", line.strip(), err)
END
}

check_settings() {
    require_replicated NFS_DIRECTORY "$NFS_DIRECTORY"
    check_replicated "the list of clients" "$NFS_STATE"
    require_root_controlled "$NFS_STATE"
    case ",$NFS_OPTIONS," in
        *,async,*) report_dangerous_setting async "in NFS_OPTIONS" "writes that were acknowledged as stable are lost in a failover" "use sync" ;;
    esac
}

# Reports exports that `start` has not made, and will therefore not make again.
check_exports() {
    # Earlier versions did not record the table.
    [ -e "$NFS_STARTED_TABLE" ] || return 0
    nfs_table=$(exportfs -s) || fail "cannot list the exports: check 'exportfs -s'"

    nfs_changed=$(print_line "$nfs_table" | grep -vxFf "$NFS_STARTED_TABLE" | sed 's/(.*//' | tr -s ' \t' ' ' | paste -sd ,)
    [ -z "$nfs_changed" ] ||
        report_problem "these exports were added or changed outside the module, and a restart or failover reverts them: $nfs_changed. Set NFS_CLIENTS and NFS_OPTIONS instead"
}

# Called by `audit` while the application is running on this node.
audit_application() {
    check_settings
    check_exports

    if systemd_is_running && [ -n "$(filter_busy_unit nfs-server.service)" ]; then
        report_problem "nfs-server.service is active, and a restart of it makes clients lose their locks. Switch over, and then run on this node: systemctl mask --now nfs-server nfsdcld"
    fi
}
