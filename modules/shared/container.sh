# Functions shared by the Podman and Docker modules. The container is recreated at each start, from
# an image that both nodes have and from data in replicated directories.
#
# Reads CONTAINER, IMAGE, CONTAINER_OPTIONS, CONTAINER_COMMAND and CHECK_COMMAND. The module's
# server.sh sets ENGINE.
# shellcheck shell=sh
CONTAINER=${CONTAINER:-$MODULE}
IMAGE=${IMAGE:-}
CONTAINER_OPTIONS=${CONTAINER_OPTIONS:-}
CONTAINER_COMMAND=${CONTAINER_COMMAND:-}
CHECK_COMMAND=${CHECK_COMMAND:-}
CHECK_SECONDS=${CHECK_SECONDS:-4}
STOP_SECONDS=${STOP_SECONDS:-30}

# The --format arguments are Go templates.
has_image() { "$ENGINE" image inspect "$1" > /dev/null 2>&1; }
state_of() { timeout -k 1 "$CHECK_SECONDS" "$ENGINE" inspect --type container --format '{{.State.Status}}' "$1" 2> /dev/null; }
health_of() { timeout -k 1 "$CHECK_SECONDS" "$ENGINE" inspect --type container --format '{{if .State.Health}}{{.State.Health.Status}}{{end}}' "$1" 2> /dev/null; }
mounts_of() { "$ENGINE" inspect --type container --format '{{range .Mounts}}{{.Type}} {{.RW}} {{.Source}}{{println}}{{end}}' "$1"; }
restart_policy_of() { "$ENGINE" inspect --type container --format '{{.HostConfig.RestartPolicy.Name}}' "$1" 2> /dev/null; }

find_engine() {
    require_command "$ENGINE" "install $ENGINE on this node"
    [ -n "$IMAGE" ] || fail "IMAGE is not set: set it to the container's image in [variables] of module.toml"
}

# Containers outlive their engine, so an unresponsive engine does not prove that none is running.
fail_engine_unresponsive() { fail "$ENGINE is not responding (see above), but its containers may still be running: check it with '$ENGINE info'"; }

# A container can replace a writable path with a symlink, for example to /etc. The next container
# would then mount the link's target.
reject_escaping_mount() {
    directories | while IFS= read -r mount_dir; do
        case $1 in
            "$mount_dir"/*)
                case $(real_path "$1")/ in
                    "$(real_path "$mount_dir")"/*) ;;
                    *) fail "cannot start the container: its mount $1 is a link that leads out of $mount_dir, to $(real_path "$1"). If this is intended, mount the target directly" ;;
                esac
                ;;
        esac
    done || exit 1
}

# Data that the container writes outside the replicated directories is lost in a failover.
check_mounts() {
    mounts_of "$1" > "$APP_RUN/mounts.$$" || fail "$ENGINE failed to list the mounts of container $1"
    while read -r mount_kind mount_writes mount_source; do
        if [ "$mount_kind" = bind ]; then
            reject_escaping_mount "$mount_source"
            warn_if_label_is_fixed "$mount_source"
        fi
        [ "$mount_writes" = true ] || continue
        case $(real_path "${COMPOSE_FILE_OF_MODULE:-/}") in
            "$(real_path "$mount_source")"/*) fail "cannot start container $1: it can write $COMPOSE_FILE_OF_MODULE, which controls commands that run as root. Mount a directory that does not contain this file" ;;
        esac
        case $mount_kind in
            bind) check_replicated "a mount of container $1" "$mount_source" ;;
            volume)
                is_replicated "$mount_source" ||
                    report_unreplicated "$mount_source" "container $1 stores data in a $ENGINE volume ($mount_source), which is not replicated: mount a replicated directory instead (--volume DIRECTORY:PATH)"
                ;;
        esac
    done < "$APP_RUN/mounts.$$"
    rm -f "$APP_RUN/mounts.$$"
    case $(restart_policy_of "$1") in
        "" | no) ;;
        *) report_problem "container $1 has the restart policy '$(restart_policy_of "$1")': $ENGINE would start it on the secondary at boot. Remove --restart, because understudy restarts the container" ;;
    esac
}

start_container() {
    find_engine
    prepare_run_directory
    if [ "$(state_of "$CONTAINER")" = running ]; then
        print_line "container $CONTAINER is already running"
        return
    fi
    if ! has_image "$IMAGE"; then
        "$ENGINE" ps > /dev/null || fail_engine_unresponsive
        fail "image $IMAGE is not on this node: run '$ENGINE pull $IMAGE' or '$ENGINE load'. Images are not replicated, so both nodes need the same one"
    fi
    "$ENGINE" rm --force "$CONTAINER" > /dev/null 2>&1 || :
    # shellcheck disable=SC2086 # the setting is a space-separated list
    "$ENGINE" create --name "$CONTAINER" $CONTAINER_OPTIONS "$IMAGE" $CONTAINER_COMMAND > /dev/null || fail "$ENGINE failed to create container $CONTAINER (see above)"
    check_mounts "$CONTAINER"
    summarize_problems
    print_line "starting container $CONTAINER from $IMAGE"
    # Redirected, so that no background process keeps this script's output open.
    "$ENGINE" start "$CONTAINER" < /dev/null > /dev/null 2> "$APP_RUN/started" || fail "$ENGINE start $CONTAINER: $(cat "$APP_RUN/started")"
    wait_ready "container $CONTAINER" is_responding running progress
}

is_responding() {
    [ "$(state_of "$CONTAINER")" = running ] || return 1
    case $(health_of "$CONTAINER") in "" | healthy) ;; *) return 1 ;; esac
    [ -z "$CHECK_COMMAND" ] || run_check_command
}
running() { case $(state_of "$CONTAINER") in running | created | restarting) print_line "$CONTAINER" ;; esac; }
progress() { print_line "state $(state_of "$CONTAINER"), health $(health_of "$CONTAINER")"; }

# Runs CHECK_COMMAND in the container. It is usually the application's own client.
run_check_command() {
    # shellcheck disable=SC2086 # the setting is a space-separated list
    timeout -k 1 "$CHECK_SECONDS" "$ENGINE" exec "$CONTAINER" $CHECK_COMMAND > /dev/null 2>&1
}

stop_container() {
    find_engine
    stop_found=$(timeout -k 1 20 "$ENGINE" ps --all --quiet --filter "name=^$CONTAINER\$") || fail_engine_unresponsive
    if [ -z "$stop_found" ]; then
        print_line "there is no container $CONTAINER"
        return
    fi
    if is_forced_stop; then
        print_line "forcing container $CONTAINER to stop"
        "$ENGINE" kill "$CONTAINER" > /dev/null 2>&1 || :
    else
        print_line "stopping container $CONTAINER"
        "$ENGINE" stop --time "$STOP_SECONDS" "$CONTAINER" > /dev/null || fail "$ENGINE stop $CONTAINER failed (see above)"
    fi
    # Removing the container prevents a manual start by name. The next `start` recreates it.
    "$ENGINE" rm --force "$CONTAINER" > /dev/null || fail "$ENGINE failed to remove container $CONTAINER: it may still be running"
    print_line "container $CONTAINER has stopped"
}

# probe_containers FILTER: reports the running containers that match. If the engine is not
# installed, nothing is reported, because `start` fails with an explanation.
probe_containers() {
    has_command "$ENGINE" || return 0
    probe_found=$(timeout -k 1 12 "$ENGINE" ps --quiet --filter "$1") || fail_engine_unresponsive
    report_running "${probe_found:+container $CONTAINER}"
}

check_container() {
    find_engine
    check_state=$(state_of "$CONTAINER")
    case $? in 124 | 137) fail "$ENGINE did not respond within $CHECK_SECONDS s" ;; esac
    [ -n "$check_state" ] || timeout -k 1 "$CHECK_SECONDS" "$ENGINE" ps > /dev/null || fail_engine_unresponsive
    [ "$check_state" = running ] || fail "container $CONTAINER is ${check_state:-missing}"
    check_health=$(health_of "$CONTAINER")
    case $check_health in unhealthy) fail "container $CONTAINER is unhealthy according to its health check" ;; esac
    if [ -n "$CHECK_COMMAND" ]; then
        run_check_command || fail "container $CONTAINER: '$CHECK_COMMAND' failed or took longer than $CHECK_SECONDS s"
    fi
}

# Called by `audit` while the application is running on this node.
audit_application() {
    prepare_run_directory
    if [ -z "${COMPOSE_FILE_OF_MODULE:-}" ]; then
        check_mounts "$CONTAINER"
        return
    fi
    audit_found=$(compose_ids) || fail_engine_unresponsive
    for audit_id in $audit_found; do
        check_mounts "$audit_id"
    done
}
