# Functions for a virtual machine on replicated disk images: either a libvirt guest (KVM_XML) or a
# plain QEMU process (KVM_ARGUMENTS).
# Reads KVM_GUEST, KVM_XML, KVM_ARGUMENTS, KVM_QEMU, KVM_AGENT, KVM_PAUSE_SECONDS.
# shellcheck shell=sh
KVM_GUEST=${KVM_GUEST:-$MODULE}
KVM_XML=${KVM_XML:-}
KVM_ARGUMENTS=${KVM_ARGUMENTS:-}
KVM_QEMU=${KVM_QEMU:-qemu-system-x86_64}
KVM_AGENT=${KVM_AGENT:-no}
CHECK_SECONDS=${CHECK_SECONDS:-4}
MONITOR=$APP_RUN/monitor
AGENT=$APP_RUN/agent
# The time for which libvirt may pause the guest to copy its memory.
KVM_PAUSE_SECONDS=${KVM_PAUSE_SECONDS:-1800}

if [ -n "$KVM_XML" ]; then BACKEND=libvirt; else BACKEND=qemu; fi

# shellcheck source=modules/kvm/state.sh
. "${UNDERSTUDY_TEMPLATE_DIR:-$(dirname "$0")}/state.sh"
# shellcheck source=modules/kvm/definition.sh
. "${UNDERSTUDY_TEMPLATE_DIR:-$(dirname "$0")}/definition.sh"
# shellcheck source=modules/kvm/firmware.sh
. "${UNDERSTUDY_TEMPLATE_DIR:-$(dirname "$0")}/firmware.sh"
# shellcheck source=modules/kvm/snapshots.sh
. "${UNDERSTUDY_TEMPLATE_DIR:-$(dirname "$0")}/snapshots.sh"
# shellcheck source=modules/kvm/overlays.sh
. "${UNDERSTUDY_TEMPLATE_DIR:-$(dirname "$0")}/overlays.sh"

find_guest() {
    if [ "$BACKEND" = libvirt ]; then
        require_command virsh "install libvirt (Debian: libvirt-daemon-system, libvirt-clients), or describe the guest in KVM_ARGUMENTS"
    else
        [ -n "$KVM_ARGUMENTS" ] || fail "no guest is configured: set KVM_XML to a libvirt domain file, or KVM_ARGUMENTS to a file of QEMU arguments"
        require_command "$KVM_QEMU" "install QEMU (Debian: qemu-system-x86), or correct KVM_QEMU"
    fi
    require_command flock "install util-linux"
}

# Runs virsh with a pipe as its output and error, because SELinux may silently keep it from writing to a file.
run_virsh() {
    virsh_status=0
    virsh_output=$(virsh --quiet "$@" 2>&1) || virsh_status=$?
    if [ "$virsh_status" != 0 ]; then
        print_line "$virsh_output" >&2
    elif [ -n "$virsh_output" ]; then
        print_line "$virsh_output"
    fi
    return "$virsh_status"
}
virsh_quick() { timeout -k 1 "$CHECK_SECONDS" virsh --quiet "$@"; }
# libvirt translates state names, so the locale is fixed.
domain_state() { LC_ALL=C virsh_quick domstate "$KVM_GUEST" 2> /dev/null | head -n 1; }

# exchange_json PIPE TOKEN LINE...: writes lines of JSON and prints the response that contains
# TOKEN. Time and memory are limited, because QEMU can hang and a guest can send an endless line.
# The lock keeps concurrent callers from reading each other's responses.
exchange_json() {
    exchange_pipe=$1
    exchange_token=$2
    shift 2
    # shellcheck disable=SC2016 # the inner shell expands the parameters
    printf '%s\n' "$@" | timeout -k 1 "$CHECK_SECONDS" flock "$exchange_pipe.lock" sh -c 'ulimit -v 262144; cat > "$1.in" && grep -m 1 -F -- "$2" "$1.out"' exchange_json "$exchange_pipe" "$exchange_token"
}

# qmp COMMAND: the monitor requires qmp_capabilities once, and repeating it is harmless.
qmp() {
    qmp_token=$MODULE-$$-$(date +%N)
    exchange_json "$MONITOR" "\"$qmp_token\"" '{"execute": "qmp_capabilities"}' "{\"execute\": \"$1\", \"id\": \"$qmp_token\"}"
}

agent_responds() {
    if [ "$BACKEND" = libvirt ]; then
        virsh_quick qemu-agent-command "$KVM_GUEST" --timeout "$CHECK_SECONDS" '{"execute": "guest-ping"}' > /dev/null 2>&1
    else
        # A unique ID keeps a late response to an earlier, timed-out request from matching this one.
        agent_token=$(($$ * 1000 + $(date +%s) % 1000))
        exchange_json "$AGENT" "$agent_token" "{\"execute\": \"guest-sync\", \"arguments\": {\"id\": $agent_token}}" > /dev/null 2>&1
    fi
}

# Prints the guest's PID or libvirt state, or nothing if the guest is off.
processes() {
    if [ "$BACKEND" = qemu ]; then
        pid_of_launched guest
        return
    fi
    case $(domain_state) in
        "" | "shut off" | "no state") ;;
        *) print_line "$(domain_state)" ;;
    esac
}

# Succeeds if the guest's CPU is running, and stores the guest's state in guest_state.
guest_is_running() {
    if [ "$BACKEND" = libvirt ]; then
        guest_state=$(domain_state)
        [ "$guest_state" = running ] || [ "$guest_state" = idle ]
    else
        [ -n "$(pid_of_launched guest)" ] || {
            guest_state="off"
            return 1
        }
        guest_state=$(qmp query-status) || {
            guest_state="unresponsive: QEMU did not respond within $CHECK_SECONDS s"
            return 1
        }
        guest_state=$(printf '%s' "$guest_state" | sed -n 's/.*"status": *"\([a-z-]*\)".*/\1/p')
        [ "$guest_state" = running ]
    fi
}

# Succeeds while libvirt has paused the guest to copy its memory, as for a snapshot. That can take
# minutes, and libvirt resumes the guest afterwards.
is_paused_by_job() {
    [ "$BACKEND" = libvirt ] || return 1
    case $(LC_ALL=C virsh_quick domstate "$KVM_GUEST" --reason 2> /dev/null | head -n 1) in
        "paused (saving)" | "paused (creating snapshot)" | "paused (dumping)" | "paused (migrating)") return 0 ;;
        *) return 1 ;;
    esac
}

unsafe() { report_dangerous_setting "$1" unsafe "the guest's flushes are ignored, so a crash or a failover can destroy its file systems" "set cache='none' or cache='writeback'"; }

check_arguments() {
    [ -r "$KVM_ARGUMENTS" ] || fail "cannot read $KVM_ARGUMENTS: it must be a file in a replicated directory, with one QEMU argument per line"
    require_root_controlled "$KVM_ARGUMENTS"
    ! grep -q 'cache=unsafe' "$KVM_ARGUMENTS" || unsafe "cache of a disk in $KVM_ARGUMENTS"
    ! grep -qx -e '-snapshot' "$KVM_ARGUMENTS" || report_dangerous_setting -snapshot given "all writes of the guest are discarded" "remove -snapshot from $KVM_ARGUMENTS"
    tr ',' '\n' < "$KVM_ARGUMENTS" | sed -n -e 's/^file=//p' -e 's/^filename=//p' > "$APP_RUN/disks.$$"
    while IFS= read -r disk_source; do
        check_replicated "disk $disk_source" "$(dirname "$disk_source")"
    done < "$APP_RUN/disks.$$"
    rm -f "$APP_RUN/disks.$$"
}

# list_disks [--inactive]: prints the kind, device, target and source of each disk.
list_disks() {
    (export LC_ALL=C; run_virsh domblklist "$KVM_GUEST" --details "$@") || fail "libvirt cannot list the disks of $KVM_GUEST"
}

check_domain() {
    # A disk may be attached only until the next boot, or only from then on.
    domain_disks=$(list_disks && list_disks --inactive) || exit 1
    print_line "$domain_disks" | awk '{ line = $0; $1 = $1 } !seen[$0]++ { print line }' > "$APP_RUN/disks.$$"
    while read -r disk_kind disk_device _ disk_source; do
        if [ "$disk_device" = disk ] && [ "$disk_source" != - ]; then
            case $disk_kind in
                file)
                    check_replicated "disk $disk_source" "$(dirname "$disk_source")"
                    warn_if_label_is_fixed "$disk_source"
                    ;;
                *) report_unreplicated "$disk_source" "disk $disk_source of $KVM_GUEST is a $disk_kind, not a file in a replicated directory: it is not replicated" ;;
            esac
        fi
    done < "$APP_RUN/disks.$$"
    run_virsh dumpxml "$KVM_GUEST" > "$APP_RUN/domain.$$"

    # A block commit writes to a backing file. Only a running guest lists all of them. Most never
    # change, so they must not prevent a start under STRICT.
    if [ "$AUDITING" = yes ]; then
        sed -n '/<backingStore type=/,/<\/disk>/p' "$APP_RUN/domain.$$" | list_source_files > "$APP_RUN/disks.$$"
        while IFS= read -r backing_file; do
            check_replicated "the backing file $backing_file" "$(dirname "$backing_file")"
        done < "$APP_RUN/disks.$$"
    fi

    domain_nvram=$(locate_nvram "$APP_RUN/domain.$$")
    # `audit_definition` has better advice for a file that is on its way into STATE.
    if [ -n "$domain_nvram" ] && [ ! -e "$STATE/${domain_nvram##*/}.origin" ]; then
        check_replicated "the NVRAM file" "$(dirname "$domain_nvram")"
    fi
    ! grep -q "cache=['\"]unsafe" "$APP_RUN/domain.$$" || unsafe "cache of a disk of $KVM_GUEST"
    [ "$AUDITING" = no ] || audit_definition "$APP_RUN/domain.$$"
    rm -f "$APP_RUN/disks.$$" "$APP_RUN/domain.$$"
}

# Called by `audit` while the application is running on this node.
audit_application() {
    find_guest
    prepare_run_directory
    if [ "$BACKEND" = libvirt ]; then check_domain; else check_arguments; fi
}
