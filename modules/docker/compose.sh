# Runs a Compose project instead of a single container. COMPOSE_FILE_OF_MODULE is the Compose file,
# which may be in a replicated directory.
# shellcheck shell=sh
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

# compose_ids [SECONDS]
compose_ids() { timeout -k 1 "${1:-$CHECK_SECONDS}" docker ps --all --quiet --filter "label=com.docker.compose.project=$CONTAINER"; }

compose_is_ready() {
    [ -n "$(compose_ids)" ] || return 1
    for compose_id in $(compose_ids); do
        [ "$(state_of "$compose_id")" = running ] || return 1
        case $(health_of "$compose_id") in "" | healthy) ;; *) return 1 ;; esac
    done
}
compose_running() { compose_ids; }
compose_progress() {
    for compose_id in $(compose_ids); do
        printf '%s %s %s; ' "$compose_id" "$(state_of "$compose_id")" "$(health_of "$compose_id")"
    done
}

start_compose() {
    [ -r "$COMPOSE_FILE_OF_MODULE" ] || fail "cannot read $COMPOSE_FILE_OF_MODULE: correct COMPOSE_FILE_OF_MODULE"
    prepare_run_directory
    check_project_files
    compose up --no-start > /dev/null || fail "docker compose failed to create the containers (see above): check that every image is on this node"
    compose_found=$(compose_ids 20) || fail_engine_unresponsive
    [ -n "$compose_found" ] || fail "Compose created no container for project $CONTAINER: the name (CONTAINER) may contain only lower-case letters, digits, - and _"
    for compose_id in $compose_found; do
        check_mounts "$compose_id"
    done
    summarize_problems
    print_line "starting project $CONTAINER"
    compose start > /dev/null || fail "docker compose could not start the project (see above)"
    wait_ready "project $CONTAINER" compose_is_ready compose_running compose_progress
}

stop_compose() {
    compose_found=$(compose_ids 20) || fail_engine_unresponsive
    if [ -z "$compose_found" ]; then
        print_line "project $CONTAINER is not running"
        return
    fi
    if is_forced_stop; then
        print_line "forcing project $CONTAINER to stop"
        # Bypasses Compose, because its file may be in a directory that is no longer accessible.
        # shellcheck disable=SC2086 # one argument per container ID
        docker kill $compose_found > /dev/null 2>&1 || :
        # shellcheck disable=SC2086 # one argument per container ID
        docker rm --force $compose_found > /dev/null || fail "docker failed to remove the containers: they may still be running"
    elif ! compose_problem=$(check_project_files 2>&1); then
        # A refusal would let the owner of the file prevent a swap.
        warn "stopping project $CONTAINER without Compose: ${compose_problem#ERROR: }"
        # shellcheck disable=SC2086 # one argument per container ID
        docker stop --time "$STOP_SECONDS" $compose_found > /dev/null || fail "docker stop failed (see above)"
        # shellcheck disable=SC2086 # one argument per container ID
        docker rm --force $compose_found > /dev/null || fail "docker failed to remove the containers: they may still be running"
    else
        print_line "stopping project $CONTAINER"
        compose stop --timeout "$STOP_SECONDS" > /dev/null || fail "docker compose stop failed (see above)"
        # Volumes are not removed.
        compose down > /dev/null || fail "docker compose failed to remove the containers: they may still be running"
    fi
    print_line "project $CONTAINER has stopped"
}

check_compose() {
    compose_found=$(compose_ids) || fail "docker did not respond within $CHECK_SECONDS s"
    [ -n "$compose_found" ] || fail "project $CONTAINER has no containers"
    for compose_id in $compose_found; do
        compose_state=$(state_of "$compose_id")
        [ "$compose_state" = running ] || fail "container $compose_id of project $CONTAINER is ${compose_state:-missing}"
        case $(health_of "$compose_id") in unhealthy) fail "container $compose_id of project $CONTAINER is unhealthy" ;; esac
    done
}
