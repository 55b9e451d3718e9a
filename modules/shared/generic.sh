# Functions for an arbitrary application: either a systemd unit (APP_UNIT) or a foreground command
# (APP_COMMAND, run as APP_USER).
# shellcheck shell=sh
APP_UNIT=${APP_UNIT:-}
APP_COMMAND=${APP_COMMAND:-}
APP_USER=${APP_USER:-root}
APP_CLEAR=${APP_CLEAR:-}
# Both optional: units that activate APP_UNIT, and a TCP port that is open once the application is
# ready.
APP_TRIGGERS=${APP_TRIGGERS:-}
APP_PORT=${APP_PORT:-}
# Also read by wait_ready.
export UNIT_USED=

find_application() {
    if [ -n "$APP_UNIT" ]; then
        systemd_is_running || fail "APP_UNIT is set to $APP_UNIT, but systemd is not running on this node: set APP_COMMAND instead"
        use_configured_unit APP_UNIT "$APP_UNIT"
    elif [ -n "$APP_COMMAND" ]; then
        require_user "$APP_USER"
    else
        fail "no application is configured: set APP_UNIT or APP_COMMAND in [variables] of module.toml"
    fi
}

# Prints the unit if it is active. Without a unit, prints the PIDs in the application's session,
# including orphans.
processes() {
    if [ -n "$UNIT_USED" ]; then
        case $(systemctl is-active "$UNIT_USED" 2> /dev/null || :) in
            active | activating | reloading | deactivating) print_line "$UNIT_USED" ;;
        esac
    else
        session_pids application
    fi
}

is_running() {
    if [ -n "$UNIT_USED" ]; then
        [ "$(systemctl is-active "$UNIT_USED" 2> /dev/null || :)" = active ]
    else
        [ -n "$(pid_of_launched application)" ]
    fi
}

# Succeeds if the application is running and listens on APP_PORT. Many servers are "active" long
# before they listen.
is_ready() {
    is_running || return 1
    [ -z "$APP_PORT" ] || cat /proc/net/tcp /proc/net/tcp6 2> /dev/null | grep -q ":$(printf %04X "$APP_PORT") [0-9A-F]*:0000 0A "
}

# control_triggers start|stop
control_triggers() {
    for app_trigger in $APP_TRIGGERS; do
        systemctl "$1" "$app_trigger" || warn "systemctl $1 $app_trigger failed: see 'systemctl status $app_trigger'"
    done
}

progress() { print_line "the application is starting${APP_PORT:+ (not listening on port $APP_PORT yet)}"; }

start_application() {
    find_application
    if is_running; then
        print_line "the application is already running"
        return
    fi
    [ -n "$UNIT_USED" ] || kill_and_wait 10 processes || fail "processes of the previous run did not exit after SIGKILL: $(processes | tr '\n' ' ')"
    for app_file in $APP_CLEAR; do
        remove_safely "$app_file"
    done
    if [ -n "$UNIT_USED" ]; then
        # shellcheck disable=SC2086 # the setting is a space-separated list
        disable_units "$UNIT_USED" $APP_TRIGGERS
        control_triggers start
        print_line "starting $UNIT_USED"
        start_unit "$UNIT_USED"
    else
        # The command is shell code, so only a literal program can be checked.
        app_program=${APP_COMMAND%%[[:space:]]*}
        case $app_program in *[\$\`\"\'\\*?~\;\<\>]*) ;; *) check_program_of "$APP_USER" "$app_program" ;; esac
        print_line "starting: $APP_COMMAND"
        launch application "$APP_USER" sh -c "exec $APP_COMMAND"
    fi
    wait_ready "the application" is_ready processes progress
}

# kill_unit_and_wait SECONDS: kills the unit, and again whenever it has been started again. Fails on
# timeout. Each start is killed only once, so that the unit's ExecStopPost= commands can finish.
kill_unit_and_wait() {
    unit_deadline=$(($(now) + $1))
    unit_killed=none
    until none_running processes; do
        [ "$(now)" -lt "$unit_deadline" ] || return 1
        unit_invocation=$(systemctl show --property=InvocationID --value "$UNIT_USED" 2> /dev/null || :)
        if [ "$unit_invocation" = "$unit_killed" ]; then
            sleep "$POLL_INTERVAL"
        else
            stop_unit "$UNIT_USED"
            unit_killed=$unit_invocation
        fi
    done
}

stop_application() {
    find_application
    [ -z "$UNIT_USED" ] || control_triggers stop
    if [ -z "$(processes)" ]; then
        print_line "the application is not running"
        return
    fi
    if is_forced_stop; then print_line "forcing the application to stop"; else print_line "stopping the application"; fi
    if ! is_forced_stop; then
        # shellcheck disable=SC2046 # one argument per process ID
        if [ -n "$UNIT_USED" ]; then stop_unit "$UNIT_USED"; else signal TERM $(processes); fi
        until none_running processes; do
            sleep "$POLL_INTERVAL"
        done
    elif [ -n "$UNIT_USED" ]; then
        kill_unit_and_wait 10 || fail "$UNIT_USED did not stop after SIGKILL: see 'systemctl status $UNIT_USED'"
    else
        kill_and_wait 10 processes || fail "processes did not exit after SIGKILL: $(processes | tr '\n' ' ')"
    fi
    print_line "the application has stopped"
}

# Reports a process that listens on APP_PORT on all addresses, however it was started. It would
# receive the clients of the virtual IP. With socket activation the listener is systemd, so the port
# is no evidence.
probe_port() {
    [ -n "$APP_PORT" ] || return 0
    cat /proc/net/tcp /proc/net/tcp6 2> /dev/null | grep -q " 0*:$(printf %04X "$APP_PORT") 0*:0000 0A " || return 0
    if [ -n "$APP_UNIT" ] && systemd_is_running; then
        case $(systemctl show --property=TriggeredBy --value "$APP_UNIT" 2> /dev/null) in *.socket*) return 0 ;; esac
    fi
    report_running "a process that listens on port $APP_PORT"
}

check_application() {
    find_application
    is_running || fail "the application is not running${UNIT_USED:+ (systemctl status $UNIT_USED)}"
}
