# Functions shared by the nginx and Apache modules. The module's server.sh sets the program names
# and GRACEFUL_SIGNAL, and defines test_configuration and launch_server.
# shellcheck shell=sh
WEB_CONFIG=${WEB_CONFIG:-}
WEB_UNIT=${WEB_UNIT:-auto}
WEB_PID_FILE=${WEB_PID_FILE:-}
CHECK_SECONDS=${CHECK_SECONDS:-4}
CHECK_URL=${CHECK_URL:-http://127.0.0.1/}
# Also read by wait_ready.
export UNIT_USED=

find_server() {
    has_command "$PROGRAM" || fail "$PRODUCT is not installed on this node: install it"
    case $WEB_UNIT in
        none) ;;
        auto)
            for web_unit in $UNITS; do
                # The distribution's unit serves only the default configuration.
                if [ -z "$UNIT_USED" ] && [ -z "$WEB_CONFIG" ] && unit_exists "$web_unit"; then UNIT_USED=$web_unit; fi
            done
            ;;
        *) use_configured_unit WEB_UNIT "$WEB_UNIT" ;;
    esac
}

# Prints the PIDs of the master and its workers. Workers outlive a killed master and keep its
# sockets open.
processes() {
    if [ -n "$UNIT_USED" ]; then
        unit_processes "$UNIT_USED"
        return
    fi
    # shellcheck disable=SC2086 # the setting is a space-separated list
    session_pids web $PROCESS_NAMES
}

# Prints the PID of the master, among those of its workers if systemd cannot tell them apart.
master() { if [ -n "$UNIT_USED" ]; then unit_processes "$UNIT_USED"; else pid_of_launched web; fi; }

# request_url URL: succeeds on any HTTP response other than 5xx. It also succeeds if TLS rejects
# either side, or if the server closes the connection instead. `web_refusal` is then the cause.
request_url() {
    web_refusal=
    if has_command curl; then
        request_with_curl "$1"
    elif has_command wget; then
        request_with_wget "$1"
    else
        fail "neither curl nor wget is installed on this node: install one, or use a check of kind \"http\""
    fi
    [ -z "$web_refusal" ] || return 0
    case ${web_code:-000} in 000 | 5*) return 1 ;; esac
}

request_with_curl() {
    web_code=
    web_output=$(LC_ALL=C curl --silent --show-error --output /dev/null --max-time "$CHECK_SECONDS" --write-out '%{http_code}' "$1" 2>&1)
    case $?:$web_output in
        0:*) web_code=${web_output##*"$NEWLINE"} ;;
        # The server's certificate is not trusted, or the server has sent a TLS alert. Or it has closed
        # the connection, as nginx's `return 444` does for unknown host names.
        51:* | 60:* | *" alert "* | 52:* | 56:*"reset by peer"*) web_refusal=$(print_line "$web_output" | grep -o 'curl: .*' | head -n 1) ;;
    esac
}

request_with_wget() {
    web_output=$(LC_ALL=C wget --server-response --tries=1 --timeout="$CHECK_SECONDS" -O /dev/null "$1" 2>&1)
    case $?:$web_output in
        5:*) web_refusal="the server's certificate is not trusted" ;;
        4:*"No data received"* | 4:*"reset by peer"*) web_refusal="the server has closed the connection" ;;
    esac
    web_code=$(print_line "$web_output" | sed -n 's/^ *HTTP[^ ]* \([0-9]*\).*/\1/p' | tail -n 1)
}

warn_of_refusal() {
    [ -z "$web_refusal" ] || report_refusal "$PRODUCT responds, but refuses the request of the check ($web_refusal). Admit that request, or change CHECK_URL"
}

is_responding() { [ -n "$(master)" ] && request_url "$CHECK_URL"; }
running() {
    if [ -n "$UNIT_USED" ]; then
        case $(systemctl is-active "$UNIT_USED" 2> /dev/null || :) in active | activating | reloading) print_line "$UNIT_USED" ;; esac
    fi
    master
}
progress() { print_line "no response from $CHECK_URL yet"; }

start_server() {
    find_server
    # shellcheck disable=SC2086 # the setting is a space-separated list
    case $UNIT_USED in *@*) disable_units "$UNIT_USED" ;; *) disable_units $UNITS ;; esac
    [ -z "$WEB_CONFIG" ] || require_root_controlled "$WEB_CONFIG"
    test_configuration || fail "$PRODUCT does not accept its configuration (see above) and was not started: correct the configuration"
    if [ -n "$(master)" ]; then
        print_line "$PRODUCT is already running"
    else
        # shellcheck disable=SC2046 # one argument per process ID
        signal KILL $(processes)
        [ -z "$WEB_PID_FILE" ] || remove_safely "$WEB_PID_FILE"
        print_line "starting $PRODUCT${UNIT_USED:+ as $UNIT_USED}"
        if [ -n "$UNIT_USED" ]; then start_unit "$UNIT_USED"; else launch_server; fi
    fi
    wait_ready "$PRODUCT" is_responding running progress
    warn_of_refusal
}

stop_server() {
    find_server
    if has_launched_stopped web processes; then
        [ -z "$UNIT_USED" ] || stop_unit "$UNIT_USED"
        print_line "$PRODUCT is not running"
        exit 0
    fi
    if is_forced_stop; then
        print_line "forcing $PRODUCT to stop"
        cancel_restart web
        [ -z "$UNIT_USED" ] || stop_unit "$UNIT_USED"
        kill_and_wait 10 processes || fail "processes did not exit after SIGKILL: $(processes | tr '\n' ' ')"
    else
        print_line "stopping $PRODUCT after the requests in progress"
        if [ -n "$UNIT_USED" ]; then stop_unit "$UNIT_USED"; else stop_launched web "$GRACEFUL_SIGNAL" master processes; fi
        until none_running processes; do
            sleep "$POLL_INTERVAL"
        done
    fi
    print_line "$PRODUCT has stopped"
}

check_http() {
    request_url "$CHECK_URL" || fail "$PRODUCT: the request for $CHECK_URL failed (HTTP status: ${web_code:-none}, timeout: $CHECK_SECONDS s)"
    warn_of_refusal
}

# Called by `audit` while the server is running on this node.
audit_application() { audit_check check_http; }
