# Runs a Compose project instead of a single container. COMPOSE_FILE_OF_MODULE is the Compose file,
# which may be in a replicated directory.
#
# Compose finds its containers by labels, which cannot be changed, and removes those that it
# replaces. Their files are therefore kept as an image, instead of as a renamed container.
# shellcheck shell=sh
COMPOSE_LABEL=com.docker.compose
# The IDs of the containers whose services were disabled or undefined at the last start.
COMPOSE_UNUSED=$APP_RUN/unused-containers-1
# The services that were running at the last start or successful check.
COMPOSE_RUNNING=$APP_RUN/running-services-1
# A service that exits with 0 after this time may be a server.
JOB_SECONDS=${JOB_SECONDS:-300}
# The time for saving a container's files after a move, which delays a failover.
SAVE_SECONDS=${SAVE_SECONDS:-30}

compose() {
    set -- --project-name "$CONTAINER" --file "$COMPOSE_FILE_OF_MODULE" "$@"
    if docker compose version > /dev/null 2>&1; then
        docker compose "$@"
    else
        # Debian 12 ships only the older, standalone program.
        require_command docker-compose "install Compose on this node"
        docker-compose "$@"
    fi
}

# Must precede `compose`, which runs as root.
check_project_files() {
    require_root_controlled "$COMPOSE_FILE_OF_MODULE"
    # Compose also reads the .env file in the same directory.
    compose_directory=$(dirname "$COMPOSE_FILE_OF_MODULE")
    only_root_can_write "$compose_directory/" || fail "users other than root can create a .env file in $compose_directory, which controls commands that run as root: move the project to a directory that only root can write"
    if [ -e "$compose_directory/.env" ] || [ -L "$compose_directory/.env" ]; then
        require_root_controlled "$compose_directory/.env"
    fi
}

# list_project OPTION...: prints the IDs of the project's containers.
list_project() { list_containers --all --filter "label=$COMPOSE_LABEL.project=$CONTAINER" "$@"; }

# The same, without the containers of `compose run`.
list_service_containers() { list_project --filter "label=$COMPOSE_LABEL.oneoff=False" "$@"; }

# list_monitored [OPTION...]: prints the containers that the module needs.
list_monitored() {
    monitored_ids=$(list_service_containers "$@") || return
    for monitored_id in $monitored_ids; do
        if ! grep -qsxF -- "$monitored_id" "$COMPOSE_UNUSED" || [ "$(state_of "$monitored_id")" = running ]; then
            print_line "$monitored_id"
        fi
    done
}

list_running_services() {
    timeout -k 1 "$CHECK_SECONDS" docker ps --filter "label=$COMPOSE_LABEL.project=$CONTAINER" \
        --filter "label=$COMPOSE_LABEL.oneoff=False" --format "{{.Label \"$COMPOSE_LABEL.service\"}}"
}

record_running_services() { print_line "$1" > "$COMPOSE_RUNNING" || warn "cannot write $COMPOSE_RUNNING: check the free space"; }

# Succeeds if the Compose file is usable, and disables the service or does not define it.
is_service_unused() {
    if [ -z "${service_hashes:-}" ]; then
        service_hashes=$(check_project_files && compose config --hash '*') || return 1
    fi
    ! print_line "$service_hashes" | cut -d ' ' -f 1 | grep -qxF -- "$1"
}

has_no_replicas() {
    (check_project_files && compose config) | sed -n "/^  $1:/,/^ \{0,2\}[^ ]/p" | grep -qE '^ *(replicas|scale): 0$'
}

# Succeeds if `stop` or `kill` has ended the container. `inspect` omits this flag, and Docker keeps
# only its last 256 events, so it is read from Docker's own record.
was_stopped() {
    hostname_file=$(property_of "$1" '{{.HostnamePath}}' "$CHECK_SECONDS")
    grep -qsF '"HasBeenManuallyStopped":true' "${hostname_file%/*/*}/$1"*/config.v2.json
}

# Succeeds if the container has done its work, as a migration does. Servers can also exit with 0, and
# are recognised by a published port, a restart policy, or having been stopped.
has_completed() {
    case $(property_of "$1" '{{.State.Status}} {{.State.ExitCode}} {{if .HostConfig.PortBindings}}server {{end}}{{.HostConfig.RestartPolicy.Name}}' "$CHECK_SECONDS") in
        "exited 0 " | "exited 0 no" | "exited 0 on-failure") ! was_stopped "$1" ;;
        *) return 1 ;;
    esac
}

# Succeeds if Docker's recent events show that the service has exited by itself with 0. They are all
# that remains of a job that finishes and is removed between two checks.
has_service_completed() {
    last_events=$(timeout -k 1 "$CHECK_SECONDS" docker events --since 1 --until "$(date +%s.%N)" \
        --filter "label=$COMPOSE_LABEL.project=$CONTAINER" --filter "label=$COMPOSE_LABEL.oneoff=False" \
        --filter "label=$COMPOSE_LABEL.service=$1" --filter event=start --filter event=kill --filter event=die \
        --format '{{.Action}} {{index .Actor.Attributes "exitCode"}}' | tail -n 2 | xargs)
    [ "${last_events#start }" = "die 0" ]
}

# find_project_problem HEALTH...: prints why the project is not working. A container may also be in
# one of the given states of health.
find_project_problem() {
    project_ids=$(QUERY_SECONDS=$CHECK_SECONDS list_monitored) || {
        print_line "docker did not respond within $CHECK_SECONDS s"
        return
    }
    project_problem="project $CONTAINER has no containers that are running"

    for project_id in $project_ids; do
        project_state=$(state_of "$project_id")
        if [ "$project_state" != running ]; then
            has_completed "$project_id" && continue
            project_service=$(label_of "$project_id" "$COMPOSE_LABEL.service") && is_service_unused "$project_service" && continue
            project_problem="container $project_id of project $CONTAINER is ${project_state:-missing}"
            break
        fi

        project_health=$(health_of "$project_id")
        case " healthy $* " in
            *" ${project_health:-healthy} "*) project_problem= ;;
            *)
                project_problem="container $project_id of project $CONTAINER is $project_health"
                break
                ;;
        esac
    done
    print_line "$project_problem"
}

compose_is_ready() { [ -z "$(find_project_problem)" ]; }
compose_running() { list_service_containers --filter status=running --filter status=restarting; }

# check_ended_service SERVICE: fails if its containers were removed, although it should be running.
check_ended_service() {
    ended_ids=$(QUERY_SECONDS=$CHECK_SECONDS list_monitored --filter "label=$COMPOSE_LABEL.service=$1") || fail_engine_unresponsive
    [ -n "$ended_ids" ] || has_service_completed "$1" || is_service_unused "$1" || has_no_replicas "$1" ||
        fail "service $1 of project $CONTAINER has no container. If that is intended, remove it from $COMPOSE_FILE_OF_MODULE"
}

check_compose() {
    prepare_run_directory
    paused_ids=$(QUERY_SECONDS=$CHECK_SECONDS list_service_containers --filter status=paused) || fail_engine_unresponsive
    tolerate_pause "$paused_ids"

    # This comes first, so that a service that stops during the check stays on record.
    running_services=$(list_running_services) || fail_engine_unresponsive
    compose_problem=$(find_project_problem starting)
    [ -z "$compose_problem" ] || fail "$compose_problem"

    ended_services=$(grep -svxF -e "$running_services" "$COMPOSE_RUNNING" | sort -u)
    for ended_service in $ended_services; do
        check_ended_service "$ended_service"
    done
    record_running_services "$running_services"
}

# ---- audit ---------------------------------------------------------------------------------------

# Prints the settings that both nodes must share, in the format of `audit`.
print_project_settings() {
    if is_replicated "$COMPOSE_FILE_OF_MODULE"; then
        # The secondary cannot read a file in a volume.
        [ -z "${UNDERSTUDY_VOLUMES:-}" ] || return 0
    fi
    if ! project_config=$({ check_project_files && compose config; } 2> /dev/null); then
        print_line "$COMPOSE_FILE_OF_MODULE = not usable"
        return
    fi

    for project_file in "$COMPOSE_FILE_OF_MODULE" "$(dirname "$COMPOSE_FILE_OF_MODULE")/.env"; do
        if [ -f "$project_file" ] && ! is_replicated "$project_file"; then
            printf '%s = %.12s\n' "$project_file" "$(sha256sum < "$project_file")"
        fi
    done
    for project_image in $(print_line "$project_config" | sed -n 's/^    image: //p' | tr -d "\"'" | sort -u); do
        print_line "image $project_image = $(id_of_image "$project_image" || echo none)"
    done
}

# run_seconds_of CONTAINER: prints the duration of its last run.
run_seconds_of() {
    run_times=$(property_of "$1" '{{.State.StartedAt}} {{.State.FinishedAt}}') || return
    run_start=$(date -d "${run_times% *}" +%s) || return
    run_end=$(date -d "${run_times#* }" +%s) || return
    print_line $((run_end - run_start))
}

# audit_project ID...: reports what the health check cannot judge, and what the next start would undo.
audit_project() {
    extra_replica=
    for project_id; do
        if has_completed "$project_id"; then
            run_seconds=$(run_seconds_of "$project_id") || fail_engine_unresponsive
            [ "$run_seconds" -lt "$JOB_SECONDS" ] ||
                report_unexamined "container $(name_of "$project_id") has exited with 0 after $run_seconds s, and is not restarted. If it is a server, start it. If it is a job, raise JOB_SECONDS in [variables]"
        fi

        replica_number=$(label_of "$project_id" "$COMPOSE_LABEL.container-number") || fail_engine_unresponsive
        [ "${replica_number:-1}" = 1 ] || extra_replica=$project_id
    done
    [ -n "$extra_replica" ] || return 0

    check_project_files
    project_config=$(compose config) || fail "docker compose does not accept $COMPOSE_FILE_OF_MODULE: correct the file"
    print_line "$project_config" | grep -qE '^ *(replicas|scale):' ||
        report_condition drift "container $(name_of "$extra_replica") was added with --scale, which the next start undoes. Set the number of replicas in $COMPOSE_FILE_OF_MODULE"
}

# ---- replacing containers ------------------------------------------------------------------------

# Sets `used_ids` to the containers of the services in $service_hashes, and records the others.
classify_containers() {
    classified_ids=$(list_service_containers) || fail_engine_unresponsive
    used_ids=
    : > "$COMPOSE_UNUSED"
    for classified_id in $classified_ids; do
        classified_service=$(label_of "$classified_id" "$COMPOSE_LABEL.service") || fail_engine_unresponsive
        if is_service_unused "$classified_service"; then
            print_line "$classified_id" >> "$COMPOSE_UNUSED"
        else
            used_ids="$used_ids $classified_id"
        fi
    done
}

# Succeeds if the module has run on the other node since the container was created.
predates_move() {
    [ -n "${UNDERSTUDY_BECAME_SECONDARY_AT:-}" ] || return 1
    moved_ms=$(date -d "$UNDERSTUDY_BECAME_SECONDARY_AT" +%s%3N)
    created_ms=$(creation_time_of "$1") || fail_engine_unresponsive
    # After the clock has been set back, every new container would seem to be older.
    [ "$created_ms" -lt "$moved_ms" ] && [ "$moved_ms" -le "$(date +%s%3N)" ]
}

# Succeeds if Compose has no reason to replace the container, or to remove it as a surplus replica.
is_up_to_date() {
    current_facts=$(property_of "$1" "{{\$labels := .Config.Labels}}{{index \$labels \"$COMPOSE_LABEL.service\"}} {{index \$labels \"$COMPOSE_LABEL.config-hash\"}} {{index \$labels \"$COMPOSE_LABEL.container-number\"}} {{.Image}} {{.Config.Image}}") || return
    read -r current_service current_hash current_number current_image_id current_image << END
$current_facts
END
    print_line "$service_hashes" | grep -qxF -- "$current_service $current_hash" &&
        [ "$current_number" = 1 ] &&
        [ "$(id_of_image "$current_image")" = "$current_image_id" ]
}

# Converts a name into a component of an image's name.
to_image_name() { printf %s "$1" | tr '[:upper:]' '[:lower:]' | tr -cs 'a-z0-9' - | sed 's/^-//; s/-$//'; }
print_saved_prefix() { print_line "understudy-old/$(to_image_name "$CONTAINER")"; }

# save_container ID [SECONDS]: saves the container as an image, unless it has written nothing.
save_container() {
    [ -n "$(list_written_files "$1" | head -n 1)" ] || return 0
    saved_name=$(name_of "$1")
    saved_name=${saved_name:-$1}
    if saved_data=$(find_own_data "$1") && [ -z "$saved_data" ]; then has_data=no; else has_data=yes; fi

    # With the project's label, a container from that image would count as part of the project.
    timeout -k 1 "${2:-0}" docker commit --change "LABEL $COMPOSE_LABEL.project=\"\" $LABEL.data=$has_data" \
        "$1" "$(print_saved_prefix)/$(to_image_name "$saved_name"):$1" > /dev/null
}

# save_containers [SECONDS]: saves all used containers. SECONDS limits the time for each.
save_containers() {
    for used_id in $used_ids; do
        save_container "$used_id" "$@" || return
    done
}

# list_saved_images [OPTION...]: prints the project's saved images, the newest first.
list_saved_images() { timeout -k 1 "$QUERY_SECONDS" docker images --format '{{.Repository}}:{{.Tag}}' "$@" "$(print_saved_prefix)/*"; }

# Removes the images of containers that were not replaced after all. Of the others, it keeps for each
# name the last one, those with data, and the first one, whose container may be older than the module.
remove_saved_images() {
    remaining_ids=$(list_project) || return
    saved_images=$(list_saved_images) || return

    replaced_images=
    for saved_image in $saved_images; do
        if print_line "$remaining_ids" | grep -qxF -- "${saved_image#*:}"; then
            docker rmi "$saved_image" > /dev/null || return
        elif print_line "${saved_image#*:}" | grep -qxE '[0-9a-f]{12}'; then
            replaced_images=$replaced_images$saved_image$NEWLINE
        fi
    done
    [ -n "$replaced_images" ] || return 0

    data_images=$(list_saved_images --filter "label=$LABEL.data=yes") || return
    for saved_repository in $(printf %s "$replaced_images" | cut -d : -f 1 | sort -u); do
        saved_versions=$(printf %s "$replaced_images" | grep "^$saved_repository:")
        print_line "the files of a replaced container are kept in the image $(print_line "$saved_versions" | head -n 1)"

        for saved_image in $(print_line "$saved_versions" | sed '1d;$d' | grep -vxF -- "$data_images"); do
            print_line "removing the old image $saved_image"
            docker rmi "$saved_image" > /dev/null || return
        done
    done
}

# create_project [OPTION]: creates the networks, volumes and containers, and starts nothing.
create_project() {
    case $(compose version --short) in
        1.*)
            # Each call takes about a second. In this version, the hash also covers the replicas.
            if [ "$*" = --no-recreate ] && [ "$(print_line "$used_ids" | wc -w)" = "$(print_line "$service_hashes" | wc -l)" ]; then
                return
            fi

            # Its `up --no-start` waits for ever for a condition in `depends_on`, and its `create`
            # omits networks and volumes. The first service depends on no other.
            compose up --no-start --no-deps --no-recreate "${service_hashes%% *}" && compose --log-level ERROR create "$@"
            ;;
        *) compose up --no-start "$@" ;;
    esac
}

# Creates the missing containers, and replaces the outdated ones.
update_containers() {
    service_hashes=$(compose config --hash '*') || fail "docker compose does not accept $COMPOSE_FILE_OF_MODULE (see above): correct the file"
    classify_containers

    has_moved=no
    has_changed=no
    for used_id in $used_ids; do
        ! predates_move "$used_id" || has_moved=yes
        is_up_to_date "$used_id" || has_changed=yes
    done

    # All containers are saved, because Compose also replaces those that depend on an outdated one.
    recreation=--no-recreate
    if [ "$has_changed" = yes ]; then
        save_containers || fail "docker failed to save the files of container $saved_name before replacing it (see above): free some space, or remove the container if you do not need its files"
        if [ "$has_moved" = yes ]; then recreation=--force-recreate; else recreation=; fi
    elif [ "$has_moved" = yes ]; then
        # A large log file must not prevent a failover.
        if save_containers "$SAVE_SECONDS"; then
            recreation=--force-recreate
        else
            warn "docker failed to save the files of container $saved_name within $SAVE_SECONDS s, so the existing containers are reused. To replace them, run 'docker compose up -d --force-recreate', which deletes their own files"
        fi
    fi
    create_project ${recreation:+"$recreation"} > /dev/null || fail "docker compose failed to create the containers (see above): check that every image is on this node"
    classify_containers
}

# ---- start and stop ------------------------------------------------------------------------------

start_compose() {
    [ -r "$COMPOSE_FILE_OF_MODULE" ] || fail "cannot read $COMPOSE_FILE_OF_MODULE: correct COMPOSE_FILE_OF_MODULE"
    prepare_run_directory
    check_project_files
    update_containers
    [ -n "$used_ids" ] || fail "Compose created no container for project $CONTAINER: the name (CONTAINER) may contain only lower-case letters, digits, - and _"
    for used_id in $used_ids; do
        check_mounts "$used_id"
    done
    summarize_problems

    print_line "starting project $CONTAINER"
    compose start > /dev/null || fail "docker compose could not start the project (see above)"
    wait_ready "project $CONTAINER" compose_is_ready compose_running find_project_problem
    record_running_services "$(list_running_services)"

    # The audit repeats this if it fails.
    for used_id in $used_ids; do
        record_settings "$used_id"
    done
    remove_saved_images || warn "failed to remove the older images $(print_saved_prefix)/*: remove those that you do not need with 'docker rmi'"
}

stop_compose() {
    compose_found=$(list_project) || fail_engine_unresponsive
    # shellcheck disable=SC2086 # one argument per container ID
    set -- $compose_found

    if [ -z "$(list_unstopped "$@")" ]; then
        print_line "project $CONTAINER is not running"
    elif is_forced_stop; then
        # Bypasses Compose, because its file may be in a directory that is no longer accessible.
        print_line "forcing project $CONTAINER to stop"
    elif ! compose_problem=$(check_project_files 2>&1); then
        # A refusal would let the owner of the file prevent a swap.
        warn "stopping project $CONTAINER without Compose: ${compose_problem#ERROR: }"
    else
        print_line "stopping project $CONTAINER"
        compose stop --timeout "$STOP_SECONDS" > /dev/null || warn "docker compose stop failed (see above), so the services are stopped in any order"
    fi

    # Compose omits the containers of `compose run`, and those of disabled or undefined services.
    stop_containers "$@"
    print_line "project $CONTAINER has stopped"
}
