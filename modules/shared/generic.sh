# Any application: a unit of systemd (APP_UNIT), or a command that stays in the foreground (APP_COMMAND, as APP_USER).
# shellcheck shell=sh
APP_UNIT=${APP_UNIT:-}
APP_COMMAND=${APP_COMMAND:-}
APP_USER=${APP_USER:-root}
APP_CLEAR=${APP_CLEAR:-}
# Units that start APP_UNIT by themselves, and a TCP port that is open once the application works; both may be missing.
APP_TRIGGERS=${APP_TRIGGERS:-}
APP_PORT=${APP_PORT:-}
# Read by wait_ready as well.
export UNIT_USED=

find_application() {
    if [ -n "$APP_UNIT" ]; then
        systemd_runs || fail "the module names the unit $APP_UNIT, and systemd does not run here: name a command as APP_COMMAND instead"
        unit_is_there "$APP_UNIT" || fail "systemd knows no unit '$APP_UNIT' on this node: install the application, or correct APP_UNIT"
        UNIT_USED=$APP_UNIT
    elif [ -n "$APP_COMMAND" ]; then
        must_be_user "$APP_USER"
    else
        fail "nothing to start: name a unit as APP_UNIT, or a command as APP_COMMAND, in [variables] of module.toml"
    fi
}

# Everything in the session of what was launched, children that a dead parent has left included.
processes() {
    if [ -n "$UNIT_USED" ]; then
        case $(systemctl is-active "$UNIT_USED" 2> /dev/null || :) in
            active | activating | reloading | deactivating) say "$UNIT_USED" ;;
        esac
    else
        in_session_of application
    fi
}

runs() {
    if [ -n "$UNIT_USED" ]; then
        [ "$(systemctl is-active "$UNIT_USED" 2> /dev/null || :)" = active ]
    else
        [ -n "$(launched application)" ]
    fi
}

# works: it runs, and listens where its clients expect it. Many a server is "active" long before.
works() {
    runs || return 1
    [ -z "$APP_PORT" ] || cat /proc/net/tcp /proc/net/tcp6 2> /dev/null | grep -q ":$(printf %04X "$APP_PORT") [0-9A-F]*:0000 0A "
}

# triggers start|stop
triggers() {
    for app_trigger in $APP_TRIGGERS; do
        systemctl "$1" "$app_trigger" || warn "systemctl $1 $app_trigger failed: systemctl status $app_trigger says why"
    done
}

progress() { say "the application is starting${APP_PORT:+ (it does not listen on port $APP_PORT yet)}"; }

start_application() {
    find_application
    if runs; then
        say "the application is running already"
        return
    fi
    [ -n "$UNIT_USED" ] || killed_within 10 processes || fail "what is left of the last run does not end even by SIGKILL: $(processes | tr '\n' ' ')"
    for app_file in $APP_CLEAR; do
        remove "$app_file"
    done
    if [ -n "$UNIT_USED" ]; then
        # shellcheck disable=SC2086 # the setting is a list of words
        own_units "$UNIT_USED" $APP_TRIGGERS
        triggers start
        say "starting $UNIT_USED"
        start_unit "$UNIT_USED"
    else
        say "starting: $APP_COMMAND"
        launch application "$APP_USER" sh -c "exec $APP_COMMAND"
    fi
    wait_ready "the application" works processes progress
}

stop_application() {
    find_application
    [ -z "$UNIT_USED" ] || triggers stop
    if [ -z "$(processes)" ]; then
        say "the application does not run"
        return
    fi
    if forced; then say "forcing the application to end"; else say "stopping the application"; fi
    if [ -n "$UNIT_USED" ]; then
        stop_unit "$UNIT_USED"
    elif ! forced; then
        # shellcheck disable=SC2046 # one argument per process ID
        signal TERM $(processes)
    fi
    if forced; then
        killed_within 10 processes || fail "processes do not end even by SIGKILL: $(processes | tr '\n' ' ')"
    fi
    until nobody processes; do
        sleep "$LOOK"
    done
    say "the application has stopped"
}

# Reports a process that listens on APP_PORT on all addresses, however it was started. It would receive the clients of the
# virtual address. With socket activation the listener is systemd, so the port is no evidence.
probe_port() {
    [ -n "$APP_PORT" ] || return 0
    cat /proc/net/tcp /proc/net/tcp6 2> /dev/null | grep -q " 0*:$(printf %04X "$APP_PORT") 0*:0000 0A " || return 0
    if [ -n "$APP_UNIT" ] && systemd_runs; then
        case $(systemctl show --property=TriggeredBy --value "$APP_UNIT" 2> /dev/null) in *.socket*) return 0 ;; esac
    fi
    report_running "a process that listens on port $APP_PORT"
}

check_application() {
    find_application
    runs || fail "the application does not run${UNIT_USED:+ (systemctl status $UNIT_USED)}"
}
