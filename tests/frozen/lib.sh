# shellcheck shell=bash
# Shared by `record` and `check`. Sourcing this file restarts the script in private namespaces, so that
# its processes and mounts end with it. The script's first argument is the program.
set -Eeuo pipefail
[ $$ = 1 ] || exec unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$@"
export LC_ALL=C NO_COLOR=1 PATH=/run/bin:/usr/sbin:/usr/bin:/sbin:/bin
# shellcheck disable=SC2034 # used by the scripts
here=$(realpath "$(dirname "$0")")

# The fixtures contain paths, so these must be the same on every machine.
program=$(realpath "$1")
mount -t tmpfs none /run
mkdir /run/{bin,work}
touch /run/bin/understudy
mount --bind "$program" /run/bin/understudy
ip link set lo up
report_failure() {
    echo "failed: $1 (called from lines ${BASH_LINENO[*]})"
    tail -n 8 /run/work/*.log
} >&2
trap 'report_failure "$BASH_COMMAND"' ERR
declare -A hosts

# Arguments: command
wait_until() {
    local deadline=$((SECONDS + 90))
    until "$@" > /run/work/condition.log 2>&1; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 0.2
    done
}

# Arguments: node, command
on() { nsenter --target "${hosts[$1]}" --mount --net -- "${@:2}"; }

# Runs the program on a node. Arguments: node, arguments
cli() { on "$1" understudy --config /srv/config --state /srv/state --run /run/work/"$1" "${@:2}"; }

# Arguments: jq filter, command that prints JSON
json_holds() { "${@:2}" | tee /run/work/response.log | jq -e "$1"; }

# Describes a tree with its attributes and content. Arguments: directory
list_tree() (
    cd "$1"
    find . -mindepth 1 -name '.understudy*' -prune -o -printf '%p %y %m %U %G %l\n' \
        -type f -printf '%p %n %s %T@\n' -exec sha256sum {} + \
        -exec getfattr --dump --match=- --encoding=hex {} \; | sort
)

# Prints the path through which this script reaches a node's file. Arguments: node, path
path_on() { echo "/proc/${hosts[$1]}/root$2"; }

# Starts the hosts a and b, with /run/work/NODE.img mounted on /srv, and their daemons and witness.
# Arguments: boot ID, function that is called before the daemons start
start_cluster() {
    local node
    mkdir -p /dev/understudy
    for node in a b; do
        unshare --mount --net sleep infinity &
        hosts[$node]=$!
        wait_until grep -qx sleep "/proc/$!/comm"
        on $node mount -o loop,noatime /run/work/$node.img /srv
        on $node mount -t tmpfs none /dev/understudy
        on $node ip link set lo up
    done
    ip link add eth0 netns "${hosts[a]}" type veth peer eth0 netns "${hosts[b]}"
    on a ip address add 192.0.2.1/24 dev eth0
    on b ip address add 192.0.2.2/24 dev eth0
    on b ip address add 192.0.2.3/24 dev eth0
    for node in a b; do on $node ip link set eth0 up; done
    "$2"
    start_daemons "$1"
}

# Arguments: boot ID
start_daemons() {
    local node
    on b understudy --state /srv/witness witness --listen 192.0.2.3:7409 --keys /srv/witness-keys \
        > /run/work/witness.log 2>&1 &
    for node in a b; do
        UNDERSTUDY_TEST_BOOT_ID=$1-$node cli $node daemon --node $node > /run/work/$node.log 2>&1 &
        wait_until grep -qx ready /run/work/$node.log
    done
}

# Arguments: module
wait_in_sync() {
    wait_until json_holds '[.modules[0].nodes[] | .state + .data] | sort == ["PRIMuptodate", "SECONDuptodate"]' \
        cli a status "$1" --json
}

# Lists the records of the history that have ended, as far as later observations cannot change them.
list_history() {
    cli a log --json -n 1000 |
        jq -c 'select(.ended != null and .kind != "gap") | [.id, .began, .kind, .code, .modules, .user]' | sort
}

# Arguments: path of the API, further arguments of curl
call_console() { on a curl -fsS -m 30 --cacert /run/work/authority.pem "https://192.0.2.1:7482$1" "${@:2}"; }

# Arguments: TCP port
is_listening() { [ -n "$(ss -Hltn "sport = $1")" ]; }
