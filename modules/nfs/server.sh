# The kernel's NFS server, NFSv4 only: NFSv3 keeps its locks elsewhere. Its helpers are run here and not as the distribution's
# units, because what they remember of clients has to move with the data.
# Reads NFS_DIRECTORY, NFS_STATE, NFS_CLIENTS, NFS_OPTIONS, NFS_FSID, NFS_GRACE, NFS_THREADS.
# shellcheck shell=sh
CHECK_SECONDS=${CHECK_SECONDS:-4}
NFS_CONTROL=${NFS_CONTROL:-/proc/fs/nfsd}
NFS_PIPES=${NFS_PIPES:-/run/rpc_pipefs}
# This file exists while the kernel's NFS server belongs to this module.
# shellcheck disable=SC2034 # used by start and stop
NFS_OURS=$APP_RUN/nfsd

# mounted TYPE FOLDER: the kernel's side of a service.
mounted() {
    mkdir -p "$2" 2> /dev/null
    mountpoint -q "$2" || mount -t "$1" "$1" "$2" || fail "this kernel has no NFS server (mount -t $1): install the distribution's usual kernel"
}

threads() { cat "$NFS_CONTROL/threads" 2> /dev/null || echo 0; }
helpers() {
    launched nfsdcld
    launched mountd
}
# By its address (8.1 is port 2049): otherwise rpcinfo asks rpcbind first, which NFSv4 does without.
answers() { [ "$(threads)" -gt 0 ] && timeout -k 1 "$CHECK_SECONDS" rpcinfo -a 127.0.0.1.8.1 -T tcp 100003 4 > /dev/null 2>&1; }

# exported COMMAND...: once for each client, with its name in the way exportfs wants it.
exported() {
    nfs_done=0
    # A list of words; patterns are for exportfs.
    set -f
    for nfs_client in $NFS_CLIENTS; do
        "$@" "$nfs_client:$NFS_DIRECTORY" || nfs_done=1
    done
    set +f
    return $nfs_done
}

# Prints the PID of nfsdcld until it has read its list and watches for the kernel's pipe. The kernel waits one second for that,
# and then goes on without the list: nobody would get his locks back.
still_reading() {
    nfs_reader=$(launched nfsdcld)
    [ -z "$nfs_reader" ] || grep -qs '^inotify' "/proc/$nfs_reader/fdinfo/"* || say "$nfs_reader"
}

# Both ends of each client's connection, for `tickle` on the other node.
note_connections() {
    nfs_connections=$(ss -Htn state established sport = :2049 | awk '$3 !~ /^127\./ { print $3, $4 }' | sort)
    [ "$nfs_connections" = "$(cat "$NFS_STATE/connections" 2> /dev/null)" ] || say "$nfs_connections" > "$NFS_STATE/connections"
}

# A client whose request had reached the dead host waits in silence, until its lease is due. A stray ACK makes it answer; this
# kernel knows no such connection and resets it, and the client makes a new one. A living connection takes no harm.
# Only when the server listens: who is refused waits 3 s. Python comes with nfs-utils.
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
    except (OSError, ValueError) as why:
        if line.strip():
            print("not told to connect again:", line.strip(), why)
END
}
