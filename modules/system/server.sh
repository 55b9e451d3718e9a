# Finds, enters, checks and stops the system.
#
# The system's users control its symbolic links, so only programs inside it may access its files.
# shellcheck shell=sh
SYSTEM_UNIT=$(launched_unit system)
CHECK_SECONDS=${CHECK_SECONDS:-8}
# Exists while the start has booted nothing, because the server has yet to move in.
IDLE_FILE=$APP_RUN/idle
# The daemon compares these accounts with those of both nodes.
ACCOUNTS_FILE=$APP_RUN/system-passwd
SYSTEM_PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
MAX_ACCOUNTS_BYTES=4194304

find_runtime() {
    systemd_is_running || fail "systemd is not running on this node, and a system needs it"
    require_command systemd-nspawn "install systemd-container"
    [ -z "${UNDERSTUDY_HOSTNAME:-}" ] || fail "a system has a host name of its own: remove 'hostname' from module.toml, and edit /etc/hostname in the system"
}

list_busy_unit() { filter_busy_unit "$SYSTEM_UNIT"; }

# Prints the PID of the system's systemd, or nothing while it has none.
find_init() {
    init_parent=$(pid_of_launched system)
    [ -n "$init_parent" ] || return 0
    grep -lsx "PPid:[[:space:]]*$init_parent" /proc/[0-9]*/status | while IFS=/ read -r _ _ init_pid _; do
        # Before it executes systemd, the process still has the node's files. That creates its
        # socket only after it has set the host name.
        if grep -qsx systemd "/proc/$init_pid/comm" && [ -S "/proc/$init_pid/root/run/systemd/private" ]; then
            print_line "$init_pid"
        fi
    done
}

# exec_inside PID COMMAND...: replaces the shell with COMMAND in the system whose systemd is PID.
#
# A shell forks in place of nsenter, which would stop itself when a shutdown stops its child, and
# thereby keep the system from ending. The trap leaves keyboard signals to the command.
exec_inside() {
    inside_pid=$1
    shift
    unset DBUS_SESSION_BUS_ADDRESS OLDPWD SSH_AUTH_SOCK TMPDIR XDG_RUNTIME_DIR
    # shellcheck disable=SC2016 # the inner shell expands the parameters
    HOME=/root PATH=$SYSTEM_PATH exec setpriv --bounding-set=-net_admin,-sys_module,-sys_rawio,-sys_time \
        nsenter --target "$inside_pid" --mount --uts --ipc --pid --cgroup --root --wd --no-fork -- \
        /bin/sh -c 'trap : INT QUIT; (exec "$@"); exit' understudy "$@"
}

# run_inside SECONDS COMMAND...: runs COMMAND in the system, with a time limit.
run_inside() (
    inside_init=$(find_init)
    [ -n "$inside_init" ] || return 1
    exec_inside "$inside_init" timeout -k 1 "$@" < /dev/null
)

enter_as_administrator() {
    entered_init=$(find_init)
    [ -n "$entered_init" ] || fail "the system is not running, or is rebooting: see 'understudy status $MODULE'"
    unset UNDERSTUDY_MODULE UNDERSTUDY_TEMPLATE_DIR
    if [ $# = 0 ]; then
        # A moved server and its node have the same host name. Debian's prompt shows this variable.
        export debian_chroot="$MODULE"
        # shellcheck disable=SC2016 # the inner shell expands the variable
        set -- sh -c 'cd; SHELL=$(getent passwd 0 | cut -d : -f 7); exec "${SHELL:-/bin/sh}" -l'
    fi
    exec_inside "$entered_init" "$@"
}

check_system() {
    [ ! -e "$IDLE_FILE" ] || exit 0
    [ -n "$(pid_of_launched system)" ] || [ -n "$(list_busy_unit)" ] ||
        fail "the system is not running: see $APP_LOG"
}

# Prints the units that have failed or are waiting for a restart, on one line.
list_failed_units() {
    failed_listing=$(run_inside "$CHECK_SECONDS" systemctl list-units --state=failed,auto-restart --plain --no-legend --full) || return 1
    print_line "$failed_listing" | cut -d ' ' -f 1 | paste -s -d ' ' -
}

check_services() {
    [ ! -e "$IDLE_FILE" ] || fail "the server has not moved in: if 'understudy protect --system' has ended, repeat it"
    system_state=$(run_inside "$CHECK_SECONDS" systemctl is-system-running)
    case $system_state in
        initializing | maintenance | starting | stopping) fail "the system's state is '$system_state': see 'understudy exec $MODULE systemctl list-jobs'" ;;
    esac

    failed_units=$(list_failed_units) || fail "the system's systemd does not respond"
    [ -z "$failed_units" ] || fail "failed in the system: $failed_units (see 'understudy exec $MODULE systemctl --failed')"
}

stop_system() {
    rm -f -- "$IDLE_FILE" "$ACCOUNTS_FILE"
    systemd_is_running || return 0
    if is_forced_stop; then
        stop_unit "$SYSTEM_UNIT"
        wait_for_exit 8 list_busy_unit || fail "the system has not ended after SIGKILL: see 'systemctl status $SYSTEM_UNIT'"
        return
    fi

    # `systemctl stop` would deadlock while the node shuts down. The request is repeated, because a
    # system that is just booting or rebooting misses it. The module's stop_timeout limits the wait.
    stop_rounds=0
    while [ -n "$(list_busy_unit)" ]; do
        # shellcheck disable=SC2046 # there may be no PID
        [ $((stop_rounds % 20)) != 0 ] || signal RTMIN+4 $(find_init)
        stop_rounds=$((stop_rounds + 1))
        sleep 0.05
    done
    print_line "the system has stopped"
}

# Called by `audit` while the module is running on this node.
audit_application() {
    [ ! -e "$IDLE_FILE" ] || return 0
    # During a reboot, the last list stays valid.
    if run_inside "$CHECK_SECONDS" head -c "$MAX_ACCOUNTS_BYTES" /etc/passwd > "$ACCOUNTS_FILE.$$"; then
        mv -f -- "$ACCOUNTS_FILE.$$" "$ACCOUNTS_FILE"
    else
        rm -f -- "$ACCOUNTS_FILE.$$"
        [ -e "$ACCOUNTS_FILE" ] || fail "cannot read the accounts of the system"
    fi
}
