# Functions shared by the MySQL and MariaDB modules. The module's server.sh sets the program names.
#
# Reads MYSQL_BIN, MYSQL_DATA, MYSQL_CONFIG, MYSQL_USER, MYSQL_SOCKET, MYSQL_LOGIN, MYSQL_UNIT and
# MYSQL_OPTIONS.
# shellcheck shell=sh
MYSQL_BIN=${MYSQL_BIN:-}
MYSQL_USER=${MYSQL_USER:-mysql}
MYSQL_CONFIG=${MYSQL_CONFIG:-}
MYSQL_LOGIN=${MYSQL_LOGIN:-}
MYSQL_UNIT=${MYSQL_UNIT:-auto}
MYSQL_OPTIONS=${MYSQL_OPTIONS:-}
CHECK_SECONDS=${CHECK_SECONDS:-4}
# Also read by wait_ready.
export UNIT_USED=
# MySQL's client reads ~/.mylogin.cnf despite --no-defaults, and it may name another server.
export MYSQL_TEST_LOGIN_FILE=/nonexistent

# in_program_directory COMMAND...: prints the path of the first command that is in MYSQL_BIN; fails
# if none is.
in_program_directory() {
    [ -n "$MYSQL_BIN" ] || return 1
    for first; do
        if [ -x "$MYSQL_BIN/$first" ]; then
            printf '%s\n' "$MYSQL_BIN/$first"
            return
        fi
    done
    return 1
}

# first_of COMMAND...: prints the path of the first command that is installed, searching MYSQL_BIN
# before PATH.
first_of() {
    in_program_directory "$@" && return
    for first; do
        if has_command "$first"; then
            command -v "$first"
            return
        fi
    done
    fail "none of these programs is installed on this node: $*. Install the $PRODUCT server and client"
}

find_server() {
    [ -n "${MYSQL_DATA:-}" ] || fail "MYSQL_DATA is not set: set it to the data directory in [variables] of module.toml"
    [ -n "${MYSQL_SOCKET:-}" ] || fail "MYSQL_SOCKET is not set: set it to the server's socket in [variables] of module.toml"
    my_real_data=$(real_path "$MYSQL_DATA")
    # A forced stop needs only the processes, and the data directory may be inaccessible.
    is_forced_stop || [ -d "$MYSQL_DATA/mysql" ] || fail "$MYSQL_DATA contains no $PRODUCT data (no 'mysql' directory): initialise it, or correct MYSQL_DATA"
    require_user "$MYSQL_USER"
    # The server never falls back to PATH, where the same name may belong to another product or version.
    # shellcheck disable=SC2086
    [ -z "$MYSQL_BIN" ] || in_program_directory $SERVER_PROGRAMS > /dev/null ||
        fail "cannot find $PRODUCT's server ($SERVER_PROGRAMS) in $MYSQL_BIN: install it there, or correct MYSQL_BIN in module.toml (for a new module: --set program_directory=DIR)"
    # These variables are space-separated lists.
    # shellcheck disable=SC2086
    my_server=$(first_of $SERVER_PROGRAMS) || exit 1
    # shellcheck disable=SC2086
    my_client=$(first_of $CLIENT_PROGRAMS) || exit 1
    # shellcheck disable=SC2086
    my_admin=$(first_of $ADMIN_PROGRAMS) || exit 1
    case $MYSQL_UNIT in
        none) ;;
        auto)
            for my_unit in $UNITS; do
                # The distribution's unit serves only the default data directory.
                if [ -z "$UNIT_USED" ] && [ "$MYSQL_DATA" = /var/lib/mysql ] && unit_exists "$my_unit"; then
                    UNIT_USED=$my_unit
                fi
            done
            ;;
        *) use_configured_unit MYSQL_UNIT "$MYSQL_UNIT" ;;
    esac
}

# Prints the server's PIDs. They are found by working directory, so no PID file has to be trusted.
# The server's path is resolved because `mysqld` may be a symlink to MariaDB's executable.
# shellcheck disable=SC2086
processes() { servers_in_directory "$my_real_data" "$MYSQL_USER" $PROCESS_NAMES "$(basename "$(real_path "$my_server")")" | sort -u; }

# Must precede run_client. The clients run as root, and an option file can make them load a plugin.
# An unusable one is ignored, because the server works without it.
check_clients() {
    require_root_controlled "$my_client" "$my_admin"
    if [ -n "$MYSQL_LOGIN" ] && ! is_root_controlled "$MYSQL_LOGIN"; then
        report_refusal "MYSQL_LOGIN is ignored, because $MYSQL_LOGIN is missing, or users other than root can write it. Create it on both nodes, for root only"
        MYSQL_LOGIN=
    fi
}

# run_client PROGRAM ARGUMENTS...: connects through the socket as root, or with the credentials in
# the [client] section of the file MYSQL_LOGIN.
run_client() {
    client_program=$1
    shift
    if [ -n "$MYSQL_LOGIN" ]; then
        run_with_timeout "$CHECK_SECONDS" root "$client_program" --defaults-file="$MYSQL_LOGIN" --socket="$MYSQL_SOCKET" "$@"
    else
        run_with_timeout "$CHECK_SECONDS" root "$client_program" --no-defaults --user=root --socket="$MYSQL_SOCKET" "$@"
    fi
}

# LOAD DATA LOCAL is disabled: a malicious server on the socket could request any file that root can
# read. MySQL's client shows the error code of an expired password only if it may connect with one.
run_query() {
    run_client "$my_client" --local-infile=0 --loose-connect-expired-password --batch --skip-column-names \
        --connect-timeout="$CHECK_SECONDS" -e "$1"
}

# ---- start ---------------------------------------------------------------------------------------

# Removes the runtime files of a previous server, which are not replicated. A stale socket or PID
# file does not prevent a start, but it is misleading.
clear_leftovers() {
    run_as "$MYSQL_USER" rm -f -- "$MYSQL_SOCKET" "$MYSQL_SOCKET.lock" "$MYSQL_DATA"/*.pid "$MYSQL_DATA"/*.sock "$MYSQL_DATA"/*.sock.lock "$MYSQL_DATA/ibtmp1"
    empty_directory "$MYSQL_USER" "$MYSQL_DATA/#innodb_temp"
    # Normally created at boot by the distribution's unit, which may not have run.
    create_directory_for "$MYSQL_USER" 755 "$(dirname "$MYSQL_SOCKET")"
    install -d -m 755 -o "$MYSQL_USER" "$APP_RUN/server"
}

# Finds tables outside the data directory before the server starts: symbolic links, and MariaDB's .isl files.
# MySQL has no .isl files; check_directories covers its external tables.
check_data_locations() {
    require_replicated MYSQL_DATA "$MYSQL_DATA"
    find_as "$MYSQL_USER" "$MYSQL_DATA" -type l -o -name '*.isl' > "$APP_RUN/elsewhere.$$"
    while IFS= read -r my_found; do
        if [ -L "$my_found" ]; then
            check_replicated "${my_found#"$MYSQL_DATA"/}" "$(readlink -m "$my_found")"
        else
            check_replicated "the table of ${my_found#"$MYSQL_DATA"/}" "$(read_line_as "$MYSQL_USER" 1 "$my_found")"
        fi
    done < "$APP_RUN/elsewhere.$$"
    rm -f "$APP_RUN/elsewhere.$$"
}

start_process() {
    print_line "starting $PRODUCT on $MYSQL_DATA${UNIT_USED:+ as $UNIT_USED}"
    if [ -n "$UNIT_USED" ]; then
        # A client may just have started the unit through its socket. MariaDB can hang if it gets
        # SIGTERM while it starts, and its unit never sends SIGKILL.
        case $(systemctl is-active "$UNIT_USED" 2> /dev/null || :) in
            inactive | failed) ;;
            *)
                systemctl stop --no-block "$UNIT_USED" 2> /dev/null || :
                systemctl kill --signal=KILL "$UNIT_USED" 2> /dev/null || :
                ;;
        esac
        systemctl stop "$UNIT_USED" 2> /dev/null || :
        start_unit "$UNIT_USED"
        return
    fi
    # Starts as MYSQL_USER, so that files named in the settings are never opened as root.
    # MYSQL_OPTIONS is a space-separated list.
    # shellcheck disable=SC2086
    launch server "$MYSQL_USER" "$my_server" ${MYSQL_CONFIG:+"--defaults-file=$MYSQL_CONFIG"} --user="$MYSQL_USER" --datadir="$MYSQL_DATA" \
        --socket="$MYSQL_SOCKET" --pid-file="$APP_RUN/server/server.pid" $MYSQL_OPTIONS
}

# A refused login also counts as a response. The periodic check reports it.
is_responding() { [ -n "$(processes)" ] && run_client "$my_admin" ping > /dev/null 2>&1; }

running() {
    if [ -n "$UNIT_USED" ]; then
        case $(systemctl is-active "$UNIT_USED" 2> /dev/null || :) in active | activating | reloading) print_line "$UNIT_USED" ;; esac
    else
        pid_of_launched server
    fi
    processes
}

# Prints the server's latest log line, which shows the progress of recovery.
progress() {
    if [ -n "$UNIT_USED" ] && has_command journalctl; then
        my_log_line=$(journalctl -u "$UNIT_USED" -n 1 --no-pager -o cat 2> /dev/null)
    else
        my_log_line=$(tail -n 1 "$APP_LOG" 2> /dev/null)
    fi
    print_line "${my_log_line:-the server is starting}"
}

variable() { printf '%s\n' "$my_variables" | sed -n "s/^$1	//p"; }

# check_variable NAME SAFE-VALUE CONSEQUENCE: ignores variables that the server does not have.
check_variable() {
    checked_value=$(variable "$1")
    case $checked_value in
        "" | "$2") ;;
        *) report_dangerous_setting "$1" "$checked_value" "$3" "set $1 = $2 under [mysqld]" ;;
    esac
}

# Crash recovery reads the binary log to decide which prepared transactions were committed, so the
# other node must find it.
check_binary_log() {
    check_variable sync_binlog 1 "the binary log and the tables disagree after a failover, which breaks replicas and point-in-time recovery"
    my_log=$(variable log_bin_basename)
    my_index=$(variable log_bin_index)
    check_replicated "the binary log" "$(dirname "$my_log")"
    [ "$(dirname "$my_index")" = "$(dirname "$my_log")" ] || check_replicated "the binary log index" "$(dirname "$my_index")"
    my_host=$(variable hostname)
    case ${my_log##*/} in
        "$my_host-bin" | "${my_host%%.*}-bin")
            report_problem "the binary log is named after this host (${my_log##*/}): under another host name the server does not find it," \
                "and crash recovery rolls back acknowledged commits. Set the same name on both nodes, for example log_bin = binlog under [mysqld]"
            ;;
    esac
}

# check_directory NAME PATH: a relative path starts at the data directory, and an empty one is the
# data directory.
check_directory() {
    case $2 in
        "") ;;
        /*) check_replicated "$1" "$2" ;;
        *) check_replicated "$1" "$MYSQL_DATA/$2" ;;
    esac
}

check_directories() {
    for my_name in innodb_data_home_dir innodb_log_group_home_dir innodb_undo_directory innodb_doublewrite_dir; do
        check_directory "$my_name" "$(variable "$my_name")"
    done
    # MySQL creates tablespaces only in the directories above and in this list, which is separated
    # by semicolons.
    my_list="$(variable innodb_directories);"
    while [ -n "$my_list" ]; do
        check_directory "an entry of innodb_directories" "${my_list%%;*}"
        my_list=${my_list#*;}
    done
}

# The `clients` check connects without logging in. The server counts that as a connection error, and
# would block both nodes' addresses after max_connect_errors checks: about 8 minutes by default.
allow_port_checks() {
    [ "$(variable skip_networking)" = OFF ] && [ "$(variable skip_name_resolve)" = OFF ] &&
        [ "$(variable host_cache_size)" != 0 ] || return 0
    my_limit=$(variable max_connect_errors)
    [ "${#my_limit}" -lt 10 ] || return 0
    # Any value other than the default was chosen by the administrator.
    if [ "$my_limit" = 100 ] && run_query "SET GLOBAL max_connect_errors = 4294967295"; then
        print_line "raised max_connect_errors, so that port checks do not make $PRODUCT block the nodes' addresses"
    else
        warn "$PRODUCT will block the nodes' addresses after $my_limit port checks. Set max_connect_errors = 4294967295 or skip_name_resolve under [mysqld]"
    fi
}

# FUSE blocks the writes to a file during its flush, so MySQL's log writer thread would wait for a
# flush after each write. MariaDB and MySQL before 8.0.22 do not have the variable.
disable_log_writer_threads() {
    [ "$(variable innodb_log_writer_threads)" = ON ] || return 0
    # This table is available even with performance_schema = OFF.
    if my_source=$(run_query "SELECT variable_source FROM performance_schema.variables_info
        WHERE variable_name = 'innodb_log_writer_threads'"); then
        # Any other source is an option or a statement of the administrator.
        [ "$my_source" = COMPILED ] || return 0
        if run_query "SET GLOBAL innodb_log_writer_threads = OFF"; then
            print_line "set innodb_log_writer_threads = OFF, so that concurrent commits share a flush"
            return 0
        fi
    fi
    warn "cannot turn innodb_log_writer_threads off, so commits may be slow. Set it to OFF under [mysqld]"
}

check_settings() {
    my_variables=$(run_query "SHOW GLOBAL VARIABLES; SHOW GLOBAL STATUS LIKE 'Innodb_redo_log_enabled'") || {
        report_unexamined "cannot query the settings of $PRODUCT, so durability was not checked. Allow root to log in through the socket, or set MYSQL_LOGIN to an option file with user and password"
        return 0
    }
    # The audit repeats these two, because systemd can restart the server without `start`.
    allow_port_checks
    disable_log_writer_threads
    check_variable innodb_flush_log_at_trx_commit 1 "the last acknowledged commits are lost in a failover"
    # In MySQL, DETECT_AND_RECOVER is another name for ON.
    [ "$(variable innodb_doublewrite)" = DETECT_AND_RECOVER ] ||
        check_variable innodb_doublewrite ON "a page torn by a crash or a failover cannot be repaired"
    case $(variable innodb_flush_method) in
        nosync | littlesync) report_dangerous_setting innodb_flush_method "$(variable innodb_flush_method)" "nothing is ever flushed to disk" "set innodb_flush_method = fsync or O_DIRECT under [mysqld]" ;;
        O_DIRECT_NO_FSYNC) report_dangerous_setting innodb_flush_method O_DIRECT_NO_FSYNC "in a replicated directory, direct writes are durable only after fsync" "set innodb_flush_method = fsync or O_DIRECT under [mysqld]" ;;
    esac
    [ "$(variable Innodb_redo_log_enabled)" != OFF ] ||
        report_problem "the redo log is disabled: the server cannot start after a crash or a failover. Run ALTER INSTANCE ENABLE INNODB REDO_LOG"
    [ "$(variable log_bin)" != ON ] || check_binary_log
    check_directories
    [ "$(readlink -m "$(variable datadir)")" = "$my_real_data" ] ||
        report_problem "the server uses the data directory $(variable datadir), but MYSQL_DATA is $MYSQL_DATA: make them match"
    my_fragile=$(run_query "SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables WHERE engine IN ('MyISAM', 'MEMORY')
        AND table_schema NOT IN ('mysql', 'information_schema', 'performance_schema', 'sys') LIMIT 5" | tr '\n' ' ')
    [ -z "$my_fragile" ] || warn "the storage engine of these tables is not crash-safe: $my_fragile; convert them with ALTER TABLE ... ENGINE = InnoDB"
}

start_server() {
    find_server
    check_clients
    # shellcheck disable=SC2086
    if [ -n "$UNIT_USED" ] || [ "$MYSQL_DATA" = /var/lib/mysql ]; then disable_units ${UNIT_USED:-$UNITS}; fi
    # The server would inherit a socket unit's listener instead of creating the socket file that
    # clear_leftovers removes, and no local client could connect.
    [ -z "$UNIT_USED" ] || disable_sockets_of "$UNIT_USED"
    if [ -z "$(processes)" ]; then
        prepare_run_directory
        clear_leftovers
        check_data_locations
        summarize_problems
        start_process
    else
        print_line "$PRODUCT is already running"
    fi
    wait_ready "$PRODUCT" is_responding running progress
    # Reset the count: the earlier problems have already been summarised.
    PROBLEMS=0
    check_settings
    if [ "$PROBLEMS" -gt 0 ] && [ "$STRICT" = yes ]; then
        stop_server
    fi
    summarize_problems
}

# ---- stop, check ---------------------------------------------------------------------------------

stop_server() {
    if [ -n "$UNIT_USED" ]; then
        stop_unit "$UNIT_USED"
        # mysqld_safe may have started the server outside its unit.
        # shellcheck disable=SC2046
        is_forced_stop || signal TERM $(processes)
    elif is_forced_stop; then
        cancel_restart server
        # shellcheck disable=SC2046
        signal KILL $(processes)
    else
        # SIGTERM is a normal shutdown. If it exceeds stop_timeout, the daemon forces the stop.
        stop_launched server TERM processes processes
    fi
    if is_forced_stop; then
        wait_for_exit 3 processes || kill_and_wait 10 processes || fail "processes did not exit after SIGKILL: $(processes | tr '\n' ' '); they are probably blocked on an unresponsive disk"
    fi
    until none_running processes; do
        sleep "$POLL_INTERVAL"
    done
}

stop_and_report() {
    find_server
    # Otherwise the next client would start the server again.
    [ -z "$UNIT_USED" ] || disable_sockets_of "$UNIT_USED"
    if has_launched_stopped server processes; then
        [ -z "$UNIT_USED" ] || stop_unit "$UNIT_USED"
        print_line "$PRODUCT is not running on $MYSQL_DATA"
        exit 0
    fi
    if is_forced_stop; then print_line "forcing $PRODUCT to stop"; else print_line "stopping $PRODUCT"; fi
    stop_server
    print_line "$PRODUCT has stopped"
}

# print_error_code LINE: prints the server's code in an error of the client. MariaDB's client wraps an
# error that precedes the TLS handshake in its own error 2002.
print_error_code() {
    print_line "$1" | sed -n 's/^ERROR 2002 .*: \([0-9]*\) - .*/\1/p; s/^ERROR \([0-9]*\).*/\1/p'
}

check_sql() {
    check_clients
    my_query=${CHECK_QUERY:-SELECT 1}
    my_output=$(run_query "$my_query" 2>&1)
    case $? in
        0) exit 0 ;;
        124 | 137) fail "$PRODUCT did not respond to the check query within $CHECK_SECONDS s" ;;
    esac

    my_error=$(print_line "$my_output" | grep '^ERROR' | tail -n 1)
    case $(print_error_code "$my_error") in
        # The limits of the server, and those of the account.
        1040 | 1203 | 1226)
            report_refusal "$PRODUCT has no free connections ($my_error): raise the limit, or close some connections"
            ;;
        # Wrong credentials, a refused host or method of authentication, an expired password, a locked
        # account, and MySQL's offline mode.
        1045 | 1698 | 1129 | 1130 | 1251 | 1524 | 1820 | 1862 | 3118 | 3955 | 4150 | 4151 | 3032)
            report_refusal "$PRODUCT refused the login of the check ($my_error). Set MYSQL_LOGIN to an option file that both nodes have, with a valid user and password"
            ;;
        # No privilege for a database, table, column, operation or routine, or for `init_connect`.
        1044 | 1142 | 1143 | 1184 | 1227 | 1370)
            report_refusal "$PRODUCT refused the query of the check ($my_error). Grant the privilege, or change CHECK_QUERY"
            ;;
        *) fail "$PRODUCT: $my_output" ;;
    esac
}

# MySQL creates its master keys in this file, so encrypted tables are unreadable without it. The
# variables belong to the keyring plugins, and the table to the components that have replaced them.
check_keyring() {
    for my_name in keyring_file_data keyring_encrypted_file_data; do
        check_directory "the keyring" "$(variable "$my_name")"
    done

    if ! my_keyring=$(run_query "SELECT status_value FROM performance_schema.keyring_component_status WHERE status_key = 'Data_file'" 2>&1); then
        # The table is missing before MySQL 8.0.24.
        print_line "$my_keyring" | grep -q '^ERROR 1146 ' ||
            report_unexamined "cannot query the location of the keyring. Grant SELECT on performance_schema.keyring_component_status to the user in MYSQL_LOGIN"
        return 0
    fi
    my_keyring=$(print_line "$my_keyring" | grep '^/') || return 0
    check_replicated "the keyring" "$my_keyring"
}

# Like the binary log, a replica's relay log needs the same name on both nodes.
check_relay_log() {
    my_log=$(variable relay_log_basename)
    my_host=$(variable hostname)
    case ${my_log##*/} in "$my_host-relay-bin" | "${my_host%%.*}-relay-bin") ;; *) return 0 ;; esac
    # The index also remains on a former replica.
    [ -e "$my_log.index" ] || return 0
    # MySQL shows its default as a value, and MariaDB does not.
    if [ -n "$(variable relay_log)" ]; then
        [ "$PRODUCT" = MySQL ] || return 0
        my_source=$(run_query "SELECT variable_source FROM performance_schema.variables_info WHERE variable_name = 'relay_log'") || my_source=COMPILED
        [ "$my_source" = COMPILED ] || return 0
    fi

    if ! my_replica=$(run_query "SHOW REPLICA STATUS"); then
        report_unexamined "cannot query whether $PRODUCT is a replica. Allow the user in MYSQL_LOGIN to run SHOW REPLICA STATUS"
    elif [ -n "$my_replica" ]; then
        report_problem "the relay log is named after this host: under another host name the server does not find it," \
            "and stops replicating. Set relay_log = ${my_log##*/} under [mysqld] on both nodes"
    fi
}

# Called by `audit` while the application is running on this node.
audit_application() {
    find_server
    check_clients
    check_data_locations
    check_settings
    # These two never prevent a start.
    [ -z "$(variable keyring_operations)" ] || check_keyring
    check_relay_log
    audit_check check_sql
}

detect_instance() {
    ! detect_running_server || report_value socket "$(list_listeners x | grep ^/ | grep -v mysqlx | head -n 1)"
}
