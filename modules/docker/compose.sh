# Runs a Compose project instead of a single container. COMPOSE_FILE_OF_MODULE is the Compose file,
# which may be in a replicated directory.
#
# Compose finds its containers by labels, which cannot be changed, and removes those that it
# replaces. Their files are therefore kept as an image, instead of as a renamed container.
# shellcheck shell=sh
COMPOSE_LABEL=com.docker.compose
# The IDs of the containers whose services were disabled or undefined at the last start.
COMPOSE_UNUSED=$APP_RUN/unused-containers-1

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

# Prints the containers that the module needs.
list_monitored() {
    monitored_ids=$(list_service_containers) || return
    for monitored_id in $monitored_ids; do
        if ! grep -qsxF -- "$monitored_id" "$COMPOSE_UNUSED" || [ "$(state_of "$monitored_id")" = running ]; then
            print_line "$monitored_id"
        fi
    done
}

# Succeeds if the container has done its work, as a migration does. Servers also exit with 0 when
# they are stopped, and are recognised by a published port or a restart policy.
has_completed() {
    case $(property_of "$1" '{{.State.Status}} {{.State.ExitCode}} {{if .HostConfig.PortBindings}}server {{end}}{{.HostConfig.RestartPolicy.Name}}' "$CHECK_SECONDS") in
        "exited 0 " | "exited 0 no" | "exited 0 on-failure") return 0 ;;
    esac
    return 1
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

check_compose() {
    compose_problem=$(find_project_problem starting)
    [ -z "$compose_problem" ] || fail "$compose_problem"
}

# ---- replacing containers ------------------------------------------------------------------------

# Sets `used_ids` to the containers of the services in $service_hashes, and records the others.
classify_containers() {
    classified_ids=$(list_service_containers) || fail_engine_unresponsive
    used_ids=
    : > "$COMPOSE_UNUSED"
    for classified_id in $classified_ids; do
        classified_service=$(label_of "$classified_id" "$COMPOSE_LABEL.service") || fail_engine_unresponsive
        if print_line "$service_hashes" | cut -d ' ' -f 1 | grep -qxF -- "$classified_service"; then
            used_ids="$used_ids $classified_id"
        else
            print_line "$classified_id" >> "$COMPOSE_UNUSED"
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

# Saves the container as an image, unless it is known to have no data of its own.
save_own_data() {
    saved_data=$(find_own_data "$1") && [ -z "$saved_data" ] && return
    saved_name=$(name_of "$1")
    saved_image=$(print_saved_prefix)/$(to_image_name "$saved_name"):$1
    # With the project's label, a container from that image would count as part of the project.
    docker commit --change "LABEL $COMPOSE_LABEL.project=\"\"" "$1" "$saved_image" > /dev/null ||
        fail "docker failed to save the files of container $saved_name before replacing it (see above): free some space, or remove the container if you do not need its files"
}

# Removes the images of containers that were not replaced after all. Of the others, it keeps the last
# one of each name, and the first one, whose container may be older than the module.
remove_saved_images() {
    remaining_ids=$(list_project) || return
    # The newest image comes first.
    saved_images=$(timeout -k 1 "$QUERY_SECONDS" docker images --format '{{.Repository}}:{{.Tag}}' "$(print_saved_prefix)/*") || return

    replaced_images=
    for saved_image in $saved_images; do
        if print_line "$remaining_ids" | grep -qxF -- "${saved_image#*:}"; then
            docker rmi "$saved_image" > /dev/null || return
        elif print_line "${saved_image#*:}" | grep -qxE '[0-9a-f]{12}'; then
            replaced_images=$replaced_images$saved_image$NEWLINE
        fi
    done

    for saved_repository in $(printf %s "$replaced_images" | cut -d : -f 1 | sort -u); do
        saved_versions=$(printf %s "$replaced_images" | grep "^$saved_repository:")
        print_line "the files of a replaced container are kept in the image $(print_line "$saved_versions" | head -n 1)"
        print_line "$saved_versions" | sed '1d;$d' | xargs -r docker rmi > /dev/null || return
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

    recreation=--no-recreate
    for used_id in $used_ids; do
        if predates_move "$used_id"; then
            recreation=--force-recreate
            break
        fi
        is_up_to_date "$used_id" || recreation=
    done

    # Compose may also replace the containers that depend on an outdated one.
    if [ "$recreation" != --no-recreate ]; then
        for used_id in $used_ids; do
            save_own_data "$used_id"
        done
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
