# Boots the system, unless it is incomplete.
# shellcheck shell=sh
BOOT_SECONDS=${BOOT_SECONDS:-120}
# The files of `understudy protect --system`; see cluster/ops/src/protect/system/record.rs.
MOVE_RECORD=/var/lib/understudy-server/$MODULE
TRIAL_FILE=/run/understudy-server/$MODULE.trial
# The exit status with which systemd-nspawn reports a reboot.
REBOOT_STATUS=133

start_system() {
    find_runtime
    require_replicated SYSTEM_DIRECTORY "${STORAGE:-/}"
    # The system has set-ID programs and devices, and the node's users may have its IDs.
    { chown 0:0 -- "$STORAGE" && chmod 700 -- "$STORAGE"; } || fail "cannot make $STORAGE private"
    prepare_run_directory
    rm -f -- "$IDLE_FILE"

    if [ -e "$COMPLETE_FILE" ]; then
        [ -d "$ROOT" ] || fail "$ROOT is missing: restore a backup with 'understudy restore $MODULE'"
    elif [ "$SOURCE" != none ]; then
        create_system
    elif [ -e "$MOVE_RECORD.moved" ] && [ -d "$ROOT" ]; then
        mark_complete
    elif [ -e "$TRIAL_FILE" ]; then
        try_moved_server
        return
    elif [ -e "$MOVE_RECORD.moving" ]; then
        print_line "the system is not booted, because the server has yet to move in"
        : > "$IDLE_FILE"
        return
    else
        fail "$STORAGE holds no complete system: repeat 'understudy protect --system' on the server that was being moved, or restore a backup"
    fi
    # That record would permit the deletion of this system.
    rm -f -- "$MOVE_RECORD.moving"
    boot_system
}

boot_system() {
    [ -n "$(list_busy_unit)" ] || launch_system
    forward_ssh

    boot_started=$(now)
    wait_ready "the system" has_booted list_busy_unit list_jobs
}

launch_system() {
    write_drop_ins
    # A machine's name must be a valid host name.
    machine=$(printf 'understudy-%.50s' "$MODULE" | tr '_.' '-')
    # From version 255, a killed systemd-nspawn leaves a mount that fails the next start.
    leftover=/run/systemd/nspawn/unix-export/$machine
    if mountpoint -q -- "$leftover"; then umount --lazy -- "$leftover"; fi

    hook_options=$(prepare_package_hook) || exit
    case ${NODE_RESOLVER:-yes} in yes) resolver=replace-host ;; *) resolver=off ;; esac

    # Without that variable, /tmp would be a tmpfs. The network cannot be reconfigured, because a
    # system that shares it does not get CAP_NET_ADMIN.
    # shellcheck disable=SC2034 # read by launch
    LAUNCH_PROPERTIES="Delegate=yes TasksMax=infinity RestartForceExitStatus=$REBOOT_STATUS SuccessExitStatus=$REBOOT_STATUS"
    # shellcheck disable=SC2086 # there may be no option, and none has a space
    launch system root env SYSTEMD_NSPAWN_TMPFS_TMP=0 systemd-nspawn --boot --directory="$ROOT" \
        --machine="$machine" --quiet --register=no --keep-unit --settings=no --console=read-only \
        --link-journal=no --resolv-conf="$resolver" --timezone=off --capability=CAP_IPC_LOCK \
        --tmpfs=/dev/shm:mode=1777,nosuid,nodev --bind-ro="$DROP_INS:/run/systemd/system.attached" $hook_options
}

has_booted() {
    case $(run_inside "$PROGRESS" systemctl is-system-running --wait 2> /dev/null) in
        running | degraded) return 0 ;;
        maintenance) fail "the system has entered its emergency mode: see $APP_LOG" ;;
    esac
    [ $(($(now) - boot_started)) -ge "$BOOT_SECONDS" ] || return 1

    # One slow unit must not keep the others from their clients.
    slow_units=$(list_jobs) || fail "the system has not booted within $BOOT_SECONDS s: see $APP_LOG"
    warn "the system is still booting after $BOOT_SECONDS s: $slow_units"
}

list_jobs() {
    job_listing=$(run_inside "$CHECK_SECONDS" systemctl list-jobs --no-legend --full) || return 1
    print_line "$job_listing" | awk '$4 == "running" { printf "%s ", $2 }'
}

# Boots the copy of a server, and fails unless it runs the units that TRIAL_FILE lists.
try_moved_server() {
    prepare_root "$ROOT"
    boot_system

    while IFS= read -r wanted_unit; do
        is_active "$wanted_unit" || adopt_unit "$wanted_unit" || reject_unit "$wanted_unit"
    done < "$TRIAL_FILE"

    failed_units=$(list_failed_units) || fail "the system's systemd does not respond"
    [ -z "$failed_units" ] || reject_unit "${failed_units%% *}"
}

is_active() { run_inside "$CHECK_SECONDS" systemctl is-active --quiet -- "$1"; }

# Starts a unit that ran only because someone had started it, now and at every boot.
adopt_unit() {
    run_inside "$CHECK_SECONDS" systemctl add-wants --quiet -- multi-user.target "$1" &&
        run_inside "$BOOT_SECONDS" systemctl start -- "$1" &&
        is_active "$1"
}

reject_unit() {
    run_inside "$CHECK_SECONDS" journalctl --quiet --no-pager --output=cat --lines=15 --unit="$1" >&2
    fail "$1 does not start in the system: 'understudy log $MODULE' has its output. Repair it, or leave it on the node with --keep $1"
}
