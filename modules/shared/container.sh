# Functions shared by the Podman and Docker modules. A container is reused until its definition
# changes or the module has run on the other node. It is then renamed and replaced.
#
# Reads CONTAINER, IMAGE, CONTAINER_OPTIONS, CONTAINER_COMMAND and CHECK_COMMAND. The module's
# server.sh sets ENGINE, and ENGINE_OPTIONS, which override CONTAINER_OPTIONS.
# shellcheck shell=sh
CONTAINER=${CONTAINER:-$MODULE}
IMAGE=${IMAGE:-}
CONTAINER_OPTIONS=${CONTAINER_OPTIONS:-}
CONTAINER_COMMAND=${CONTAINER_COMMAND:-}
CHECK_COMMAND=${CHECK_COMMAND:-}
CHECK_SECONDS=${CHECK_SECONDS:-4}
STOP_SECONDS=${STOP_SECONDS:-30}
# The time for which a container may be paused, as by `commit`.
PAUSE_SECONDS=${PAUSE_SECONDS:-600}

# The prefix of the labels, which includes the version of their format.
LABEL=understudy.v1
# The time limit for a query outside a health check, and for examining one container's files.
QUERY_SECONDS=20
SCAN_SECONDS=5
# A regular expression for what follows the name of a replaced container.
REPLACED_SUFFIX='-(old|kept)-[0-9a-f]{12}'

# property_of CONTAINER TEMPLATE [SECONDS]: prints the result of a Go template.
property_of() { timeout -k 1 "${3:-$QUERY_SECONDS}" "$ENGINE" inspect --type container --format "$2" "$1"; }

state_of() { property_of "$1" '{{.State.Status}}' "$CHECK_SECONDS" 2> /dev/null; }
health_of() { property_of "$1" '{{if .State.Health}}{{.State.Health.Status}}{{end}}' "$CHECK_SECONDS" 2> /dev/null; }
mounts_of() { property_of "$1" '{{range .Mounts}}{{.Type}} {{.RW}} {{.Source}}{{println}}{{end}}'; }
restart_policy_of() { property_of "$1" '{{.HostConfig.RestartPolicy.Name}}' 2> /dev/null; }
label_of() { property_of "$1" "{{index .Config.Labels \"$2\"}}"; }
name_of() { property_of "$1" '{{.Name}}' | sed 's,^/,,'; }
id_of_image() { timeout -k 1 "$QUERY_SECONDS" "$ENGINE" image inspect --format '{{.Id}}' "$1" 2> /dev/null; }

# list_containers OPTION...: prints the IDs that `ps` selects.
list_containers() { timeout -k 1 "$QUERY_SECONDS" "$ENGINE" ps "$@" --quiet; }

# name_filter SUFFIX: prints the filter for the container's name, followed by a regular expression.
name_filter() { print_line "name=^$(print_line "$CONTAINER" | sed 's/\./\\./g')$1\$"; }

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

# ---- a container's own files ---------------------------------------------------------------------

# list_layer_changes CONTAINER: prints the paths that differ from its image.
list_layer_changes() {
    layer=$(property_of "$1" '{{index .GraphDriver.Data "UpperDir"}}' 2> /dev/null)
    if [ -d "$layer" ]; then
        # overlayfs records a deletion as a character device.
        timeout -k 1 "$SCAN_SECONDS" find "$layer" -ignore_readdir_race -type f,l,c -printf '/%P\n'
        return
    fi

    # Other storage drivers offer only `diff`, which is slower and also lists directories. Those
    # that precede their own entries are omitted.
    layer_changes=$(timeout -k 1 "$SCAN_SECONDS" "$ENGINE" diff "$1") || return
    print_line "$layer_changes" | sed -n '/^C \/[^/]*$/d; s,^[ACD] \(.*\),\1/,p' | LC_ALL=C sort |
        awk 'NR > 1 && index($0, last) != 1 { print last } { last = $0 } END { if (NR) print last }' |
        sed 's,/$,,'
}

# list_written_files CONTAINER: prints the files that it has written or deleted outside its mounts.
# An incomplete list ends with the line `failed`.
list_written_files() {
    if ! layer_mounts=$(property_of "$1" '{{range .Mounts}}{{println .Destination}}{{end}}'); then
        print_line failed
        return
    fi

    # The engine itself creates the mount points and these files. A timeout may cut a line short.
    { list_layer_changes "$1" || print_line "${NEWLINE}failed"; } | grep -avxF -e "$layer_mounts" -e '' |
        grep -avxE '/etc/(hostname|hosts|mtab|resolv\.conf)|(/usr)?/sbin/docker-init'
}

# find_own_data CONTAINER: prints up to three of its written files, except logs, locks, temporary
# files and those in `local_paths`. Fails if the files cannot be listed.
find_own_data() {
    list_written_files "$1" | awk '
        function is_local(path,    count, paths, i) {
            count = split(ENVIRON["UNDERSTUDY_LOCAL_PATHS"], paths, ":")
            for (i = 1; i <= count; i++) {
                sub(/\/?$/, "/", paths[i])
                if (index(path "/", paths[i]) == 1) return 1
            }
            return 0
        }
        function is_transient(path) {
            if (path ~ /(^\/var\/|\/\.)cache\/(apk|apt|debconf|dnf|fontconfig|ldconfig|man|nginx|yum)\//) return 1
            if (path ~ /\.(db|rdb|sqlite3?)$/) return 0
            return path ~ /^\/(run|tmp|var\/(lock|run|tmp))\// ||
                path ~ /^\/var\/log\/(.*\/)?[^\/]*(log|err|out|messages|tmp)[^\/]*$/ ||
                path ~ /\/__pycache__\// ||
                path ~ /\.(lock|log|log\.[0-9].*|pid|sock|tmp)$/ ||
                path ~ /\/\.[a-z]*_history$/
        }
        $0 == "failed" { exit 1 }
        is_local($0) || is_transient($0) { next }
        { printf "%s%s", (found ? ", " : ""), $0 }
        ++found == 3 { exit }
    '
}

# Such files do not follow the module. They block nothing, because many images write some.
report_own_data() {
    if ! own_data=$(find_own_data "$1"); then
        report_unexamined "cannot list the files that container $(name_of "$1") has written within $SCAN_SECONDS s: check them with '$ENGINE diff'"
    elif [ -n "$own_data" ]; then
        report_condition stray_writes "container $(name_of "$1") has changed files outside its mounts, which are not replicated. Mount a replicated directory there, or list their paths in local_paths. Examples: $own_data"
    fi
}

# ---- changed settings ----------------------------------------------------------------------------

# settings_of CONTAINER: prints what `update` and `network connect` can change without a new container.
settings_of() {
    # shellcheck disable=SC2016 # the variables belong to the Go template
    property_of "$1" '{{with .HostConfig}}{{.Memory}} {{.MemoryReservation}} {{.MemorySwap}} {{.NanoCpus}} {{.CpuShares}} {{.CpuQuota}} {{.CpusetCpus}} {{.PidsLimit}}{{end}}{{range $name, $_ := .NetworkSettings.Networks}} {{$name}}{{end}}'
}

# record_settings ID: records the settings in `settings_file`, unless the container has a record.
record_settings() {
    settings_file=$APP_RUN/settings-1-$1
    [ ! -s "$settings_file" ] || return 0
    recorded_settings=$(settings_of "$1") && print_line "$recorded_settings" > "$settings_file"
}

report_changed_settings() {
    if ! record_settings "$1" || ! current_settings=$(settings_of "$1"); then
        report_unexamined "cannot read the settings of container $1: check them with '$ENGINE inspect'"
    elif [ "$current_settings" != "$(cat "$settings_file")" ]; then
        report_condition drift "the resource limits or networks of container $(name_of "$1") were changed with $ENGINE, so a new container would lack the change. Make it in ${COMPOSE_FILE_OF_MODULE:-CONTAINER_OPTIONS}, and restart the module"
    fi
}

# ---- start ---------------------------------------------------------------------------------------

# Prints a digest of everything that requires a new container when it changes.
print_definition_digest() {
    {
        printf '%s\n' "$image_id" "$CONTAINER_OPTIONS" "$CONTAINER_COMMAND" "${UNDERSTUDY_BECAME_SECONDARY_AT:-}"

        # The engine reads the files and variables that these options name only at the creation.
        previous_word=
        for word in $CONTAINER_OPTIONS; do
            case "$previous_word $word" in
                "--env-file "* | *" --env-file="*) cat -- "${word#--env-file=}" 2>&1 ;;
                "--env "* | "-e "* | *" --env="*) printenv -- "${word#--env=}" ;;
            esac
            previous_word=$word
        done
    } | sha256sum | cut -d ' ' -f 1
}

# Succeeds if this module has created the container. `commit` copies labels into an image, so the
# label also names the image for which it is valid.
is_own_container() { [ "$(property_of "$1" "{{index .Config.Labels \"$LABEL.owner\"}} {{.Image}}" | sed 's/ \(.*\) \1$//')" = "$MODULE" ]; }

# is_reusable ID: succeeds if the container is intact, and has the current definition.
is_reusable() {
    reuse_facts=$(property_of "$1" "{{.State.Status}} {{index .Config.Labels \"$LABEL.definition\"}} {{.Image}}") || fail_engine_unresponsive
    case ${reuse_facts%% *} in dead | removing | stopping | unknown) return 1 ;; esac
    [ "${reuse_facts#* }" = "$definition $image_id" ]
}

create_container() (
    # A pattern is meant for the container, and must not match files of this host.
    set -f
    # shellcheck disable=SC2086 # the settings are space-separated lists
    "$ENGINE" create --label "$LABEL.owner=$MODULE $image_id" --label "$LABEL.definition=$definition" \
        --name "$CONTAINER" $CONTAINER_OPTIONS $ENGINE_OPTIONS "$IMAGE" $CONTAINER_COMMAND > /dev/null
)

# Quotes do not group words in these settings. Removing them would alter existing passwords.
report_quotes() {
    case "$CONTAINER_OPTIONS $CONTAINER_COMMAND" in
        *[=\ ][\"\']*) report_condition drift "CONTAINER_OPTIONS or CONTAINER_COMMAND contains quotes, which reach the container as part of the value. Remove them, and put values with spaces into an --env-file" ;;
    esac
}

# replace_container ID: renames the existing container, and creates a new one.
replace_container() {
    if is_own_container "$1"; then
        old_name=$CONTAINER-old-$1
    else
        old_name=$CONTAINER-kept-$1
    fi
    stop_containers "$1"
    "$ENGINE" rename "$1" "$old_name" || fail "$ENGINE failed to rename container $CONTAINER (see above): rename it, or remove it if you do not need its files"

    if ! create_container; then
        # The old container is reused if the administrator undoes a mistake in the options.
        "$ENGINE" rename "$1" "$CONTAINER" || warn "the previous container keeps the name $old_name"
        fail "$ENGINE failed to create container $CONTAINER (see above)"
    fi

    # Docker applies this policy at boot unless the container was running when it was stopped.
    [ "$(restart_policy_of "$1")" != unless-stopped ] || set_restart_policy "$1" no
    print_line "created a new container; the previous one is kept as $old_name"
}

# Removes the module's replaced containers, except the last one and those that have data.
remove_old_containers() {
    old_ids=$(list_containers --all --filter "$(name_filter '-old-[0-9a-f]{12}')") || return
    [ "$(print_line "$old_ids" | wc -l)" -gt 1 ] || return 0

    dated_ids=
    for old_id in $old_ids; do
        dated_ids="$dated_ids$(creation_time_of "$old_id") $old_id$NEWLINE" || return
    done
    old_ids=$(printf %s "$dated_ids" | sort -rn | cut -d ' ' -f 2)

    keeps_one=no
    for old_id in $old_ids; do
        is_own_container "$old_id" || continue
        old_data=$(find_own_data "$old_id") || return
        if [ -z "$old_data" ] && [ "$keeps_one" = yes ]; then
            print_line "removing the old container $(name_of "$old_id")"
            "$ENGINE" rm "$old_id" > /dev/null || return
        fi
        keeps_one=yes
    done
}

# creation_time_of CONTAINER: prints the time in milliseconds since the epoch.
creation_time_of() { created_at=$(property_of "$1" '{{json .Created}}') && date -d "$(print_line "$created_at" | tr -d '"')" +%s%3N; }

# Succeeds if Podman has missed the container's exit, because its monitor was killed too.
has_unnoticed_exit() {
    [ "$ENGINE" = podman ] || return 1
    # shellcheck disable=SC2046 # one argument per field
    set -- $(property_of "$CONTAINER" '{{.State.Status}} {{.State.Pid}} {{.State.ConmonPid}}' "$CHECK_SECONDS" 2> /dev/null)
    case ${1:-} in running | stopping) ;; *) return 1 ;; esac
    ! is_alive "$2" && ! is_alive "$3"
}

# Writes the exit status for the killed monitor. No command of Podman 4.3 makes such a container usable.
record_exit() {
    exited_id=$(property_of "$CONTAINER" '{{.Id}}') || fail_engine_unresponsive
    printf 137 > "/run/libpod/exits/$exited_id" || warn "cannot tell podman that container $CONTAINER has exited"
}

start_container() {
    find_engine
    prepare_run_directory
    if has_unnoticed_exit; then
        record_exit
    fi
    if [ "$(state_of "$CONTAINER")" = running ]; then
        print_line "container $CONTAINER is already running"
        return
    fi

    existing_id=$(list_containers --all --filter "$(name_filter '')") || fail_engine_unresponsive
    image_id=$(id_of_image "$IMAGE") ||
        fail "image $IMAGE is not on this node: run '$ENGINE pull $IMAGE' or '$ENGINE load'. Images are not replicated, so both nodes need the same one"
    definition=$(print_definition_digest)
    # It only warns, even with STRICT.
    (report_quotes)

    if [ -z "$existing_id" ]; then
        create_container || fail "$ENGINE failed to create container $CONTAINER (see above)"
    elif ! is_reusable "$existing_id"; then
        replace_container "$existing_id"
    fi
    check_mounts "$CONTAINER"
    summarize_problems

    print_line "starting container $CONTAINER from $IMAGE"
    # Redirected, so that no background process keeps this script's output open.
    "$ENGINE" start "$CONTAINER" < /dev/null > /dev/null 2> "$APP_RUN/started" || fail "$ENGINE start $CONTAINER: $(cat "$APP_RUN/started")"
    wait_ready "container $CONTAINER" is_responding running progress

    # The audit repeats this if it fails.
    started_id=$(list_containers --all --filter "$(name_filter '')") && record_settings "$started_id"
    remove_old_containers || warn "failed to remove the older containers $CONTAINER-old-*: remove those that you do not need with '$ENGINE rm'"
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

# ---- stop ----------------------------------------------------------------------------------------

# set_restart_policy ID POLICY
set_restart_policy() {
    if timeout -k 1 "$QUERY_SECONDS" "$ENGINE" update --restart "$2" "$1" > /dev/null 2>&1; then
        print_line "changed the restart policy of container $(name_of "$1") to '$2', so that it does not start at boot"
    else
        warn "$ENGINE cannot change the restart policy of container $(name_of "$1"), so it may start at boot: copy the files that you need, and remove it"
    fi
}

# Keeps the engine from starting a stopped container at boot, when this node may be the secondary.
disable_start_at_boot() {
    case $(restart_policy_of "$1") in
        always) set_restart_policy "$1" unless-stopped ;;
        # Docker applies this policy at boot if the last exit status was not 0.
        on-failure) set_restart_policy "$1" no ;;
    esac
}

# list_unstopped ID...: prints the containers that still have processes.
list_unstopped() {
    for unstopped_id; do
        case $(state_of "$unstopped_id") in
            running | paused | restarting) print_line "$unstopped_id" ;;
            # Podman keeps this state after an interrupted stop.
            stopping) ! is_alive "$(property_of "$unstopped_id" '{{.State.Pid}}')" || print_line "$unstopped_id" ;;
            # It was removed because of --rm, or the engine does not respond.
            "")
                if ! unstopped_found=$(list_containers --filter "id=$unstopped_id") || [ -n "$unstopped_found" ]; then
                    print_line "$unstopped_id"
                fi
                ;;
        esac
    done
}

# stop_containers ID...: stops the containers, or kills them in a forced stop. None is removed.
stop_containers() {
    stopping_ids=$*
    forget_pause
    # shellcheck disable=SC2046 # one argument per container ID
    set -- $(list_unstopped "$@")
    if [ $# -gt 0 ]; then
        # Podman does not stop a paused container.
        for paused_id; do
            [ "$(state_of "$paused_id")" != paused ] || "$ENGINE" unpause "$paused_id" > /dev/null
        done

        if is_forced_stop; then
            "$ENGINE" kill "$@" > /dev/null 2>&1 || :
            # Docker would restart a container that is waiting for its restart policy.
            "$ENGINE" stop --time 0 "$@" > /dev/null 2>&1 || :
        else
            "$ENGINE" stop --time "$STOP_SECONDS" "$@" > /dev/null || fail "$ENGINE stop failed (see above)"
        fi
        wait_for_exit 5 list_unstopped "$@" || fail "$ENGINE failed to stop a container, which may still be running: check it with '$ENGINE ps'"
    fi

    for stopped_id in $stopping_ids; do
        disable_start_at_boot "$stopped_id"
    done
}

# Prints the running containers that this module has created, even if they have been renamed.
list_own_running() {
    labelled_ids=$(list_containers --filter "label=$LABEL.owner") || return
    for labelled_id in $labelled_ids; do
        ! is_own_container "$labelled_id" || print_line "$labelled_id"
    done
}

stop_container() {
    find_engine
    stop_found=$(list_containers --all --filter "$(name_filter '')") || fail_engine_unresponsive
    # A replaced container that somebody has started uses the same data.
    stop_replaced=$(list_containers --filter "$(name_filter "$REPLACED_SUFFIX")") || fail_engine_unresponsive
    stop_own=$(list_own_running) || fail_engine_unresponsive
    if [ -z "$stop_found$stop_replaced$stop_own" ]; then
        print_line "there is no container $CONTAINER"
        return
    fi

    if is_forced_stop; then print_line "forcing container $CONTAINER to stop"; else print_line "stopping container $CONTAINER"; fi
    # shellcheck disable=SC2046,SC2086 # one argument per container ID
    stop_containers $(printf '%s\n' $stop_found $stop_replaced $stop_own | sort -u)
    print_line "container $CONTAINER has stopped"
}

# ---- probe, check and audit ----------------------------------------------------------------------

# probe_containers FILTER: reports the running containers that match. If the engine is not
# installed, nothing is reported, because `start` fails with an explanation.
probe_containers() {
    has_command "$ENGINE" || return 0
    probe_found=$(timeout -k 1 12 "$ENGINE" ps --quiet --filter "$1") || fail_engine_unresponsive
    report_running "${probe_found:+container $CONTAINER}"
}

probe_container() {
    probe_containers "$(name_filter "($REPLACED_SUFFIX)?")"
    has_command "$ENGINE" && [ -z "$probe_found" ] || return 0
    probe_own=$(list_own_running) || fail_engine_unresponsive
    report_running "${probe_own:+a renamed container of $CONTAINER}"
}

# tolerate_pause IDS: ends a check with success while the containers IDS are paused for a limited time.
tolerate_pause() {
    if [ -z "$1" ]; then
        forget_pause
    elif [ "$(measure_pause)" -lt "$PAUSE_SECONDS" ]; then
        warn "a container of $CONTAINER is paused"
        exit 0
    fi
}

check_container() {
    find_engine
    check_state=$(state_of "$CONTAINER")
    case $? in 124 | 137) fail "$ENGINE did not respond within $CHECK_SECONDS s" ;; esac
    [ -n "$check_state" ] || timeout -k 1 "$CHECK_SECONDS" "$ENGINE" ps > /dev/null || fail_engine_unresponsive
    tolerate_pause "$([ "$check_state" != paused ] || print_line "$CONTAINER")"
    [ "$check_state" = running ] || fail "container $CONTAINER is ${check_state:-missing}"
    ! has_unnoticed_exit || fail "container $CONTAINER has exited, although podman lists it as running"
    check_health=$(health_of "$CONTAINER")
    case $check_health in unhealthy) fail "container $CONTAINER is unhealthy according to its health check" ;; esac
    if [ -n "$CHECK_COMMAND" ]; then
        run_check_command || fail "container $CONTAINER: '$CHECK_COMMAND' failed or took longer than $CHECK_SECONDS s"
    fi
}

# Reports the replaced containers that use the data, that would at the next boot, or that have own files.
report_replaced_containers() {
    replaced_ids=$(list_containers --all --filter "$(name_filter "$REPLACED_SUFFIX")") || fail_engine_unresponsive
    for replaced_id in $replaced_ids; do
        replaced_facts=$(property_of "$replaced_id" '{{.State.Status}} {{.HostConfig.RestartPolicy.Name}}') || fail_engine_unresponsive
        case $replaced_facts in
            running\ *) report_problem "the replaced container $(name_of "$replaced_id") is running, and may write the same data: stop it with '$ENGINE stop'" ;;
            *\ always) report_problem "the replaced container $(name_of "$replaced_id") has the restart policy 'always', so it may start at boot: copy the files that you need, and remove it" ;;
        esac

        replaced_name=$(name_of "$replaced_id")
        if [ "$replaced_name" = "$CONTAINER-old-$replaced_id" ] && replaced_data=$(find_own_data "$replaced_id") && [ -n "$replaced_data" ]; then
            report_condition stray_writes "the replaced container $replaced_name has files that the current one lacks. Copy those that you need with '$ENGINE cp', and remove it. Examples: $replaced_data"
        fi
    done
}

# Called by `audit` while the application is running on this node.
audit_application() {
    prepare_run_directory
    if [ -n "${COMPOSE_FILE_OF_MODULE:-}" ]; then
        audit_found=$(list_monitored) || fail_engine_unresponsive
        # shellcheck disable=SC2086 # one argument per container ID
        audit_project $audit_found
    else
        audit_found=$(list_containers --all --filter "$(name_filter '')") || fail_engine_unresponsive
        [ -n "$audit_found" ] || fail "cannot examine container $CONTAINER: it is missing"
        report_replaced_containers
        report_quotes
    fi

    for audit_id in $audit_found; do
        check_mounts "$(name_of "$audit_id")"
        [ "$(state_of "$audit_id")" != paused ] ||
            report_unexamined "container $(name_of "$audit_id") is paused, and is restarted after $PAUSE_SECONDS s: resume it with '$ENGINE unpause'"
        report_own_data "$audit_id"
        report_changed_settings "$audit_id"
    done
}
