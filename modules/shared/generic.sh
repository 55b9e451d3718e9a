# Functions for an arbitrary foreground command (APP_COMMAND, run as APP_USER).
# shellcheck shell=sh
APP_COMMAND=${APP_COMMAND:-}
APP_USER=${APP_USER:-root}
APP_CLEAR=${APP_CLEAR:-}
# Optional: a TCP port that is open once the application is ready.
APP_PORT=${APP_PORT:-}

find_application() {
    [ -n "$APP_COMMAND" ] || fail "no application is configured: in module.toml, set APP_COMMAND in [variables], or replace the scripts in [application] with 'units'"
    require_user "$APP_USER"
}

# Prints the PIDs in the application's session, including orphans.
processes() { session_pids application; }

is_running() { [ -n "$(pid_of_launched application)" ]; }

# Succeeds if the application is running and listens on APP_PORT. Many servers run long before
# they listen.
is_ready() {
    is_running || return 1
    [ -z "$APP_PORT" ] || cat /proc/net/tcp /proc/net/tcp6 2> /dev/null | grep -q ":$(printf %04X "$APP_PORT") [0-9A-F]*:0000 0A "
}

progress() { print_line "the application is starting${APP_PORT:+ (not listening on port $APP_PORT yet)}"; }

start_application() {
    find_application
    if is_running; then
        print_line "the application is already running"
        return
    fi
    kill_and_wait 10 processes || fail "processes of the previous run did not exit after SIGKILL: $(processes | tr '\n' ' ')"
    for app_file in $APP_CLEAR; do
        remove_safely "$app_file"
    done
    # The command is shell code, so only a literal program can be checked.
    app_program=${APP_COMMAND%%[[:space:]]*}
    app_script="exec $APP_COMMAND"
    case $app_program in
        # The application must replace the shell, or it would not receive the signal to stop.
        cd | export | set | ulimit | umask | .)
            app_script=$APP_COMMAND
            case $APP_COMMAND in
                *[\;\&[:space:]]exec[[:space:]]*) ;;
                *) fail "APP_COMMAND consists of several commands: put 'exec' before the application, as in: cd /srv/app && exec ./server" ;;
            esac
            ;;
        [A-Za-z_]*=*) app_script="exec env $APP_COMMAND" ;;
        *[\$\`\"\'\\*?~\;\<\>]*) ;;
        *) check_program_of "$APP_USER" "$app_program" ;;
    esac
    print_line "starting the application"
    launch application "$APP_USER" sh -c "$app_script"
    wait_ready "the application" is_ready processes progress
}

stop_application() {
    find_application
    if has_launched_stopped application processes; then
        print_line "the application is not running"
        return
    fi
    if is_forced_stop; then print_line "forcing the application to stop"; else print_line "stopping the application"; fi
    if ! is_forced_stop; then
        stop_launched application TERM processes processes
    else
        cancel_restart application
        kill_and_wait 10 processes || fail "processes did not exit after SIGKILL: $(processes | tr '\n' ' ')"
    fi
    print_line "the application has stopped"
}

# Reports a process that listens on APP_PORT on all addresses, however it was started. It would
# receive the clients of the virtual IP.
probe_port() {
    [ -n "$APP_PORT" ] || return 0
    cat /proc/net/tcp /proc/net/tcp6 2> /dev/null | grep -q " 0*:$(printf %04X "$APP_PORT") 0*:0000 0A " || return 0
    report_running "a process that listens on port $APP_PORT"
}

# Reports a missing program. The command is shell code, so only a literal path can be checked.
probe_program() {
    app_program=${APP_COMMAND%%[[:space:]]*}
    case $app_program in "" | [!/]* | *[!A-Za-z0-9/._+-]*) return 0 ;; esac
    if [ -f "$app_program" ] && [ -x "$app_program" ]; then return 0; fi
    is_replicated "$app_program" || report_obstacle "$app_program is missing or not executable"
}

check_application() {
    find_application
    is_running || fail "the application is not running"
}
