# MySQL and MariaDB: everything their scripts share. The module's own server.sh says how the programs are called.
# Reads MYSQL_BIN, MYSQL_DATA, MYSQL_CONFIG, MYSQL_USER, MYSQL_SOCKET, MYSQL_LOGIN, MYSQL_UNIT, MYSQL_OPTIONS.
# shellcheck shell=sh
MYSQL_BIN=${MYSQL_BIN:-}
MYSQL_USER=${MYSQL_USER:-mysql}
MYSQL_CONFIG=${MYSQL_CONFIG:-}
MYSQL_LOGIN=${MYSQL_LOGIN:-}
MYSQL_UNIT=${MYSQL_UNIT:-auto}
MYSQL_OPTIONS=${MYSQL_OPTIONS:-}
CHECK_SECONDS=${CHECK_SECONDS:-4}
# Read by wait_ready as well.
export UNIT_USED=

# in_program_directory COMMAND...: prints the path of the first command that is in MYSQL_BIN; fails if none is.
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

# first_of COMMAND...: prints the path of the first command that is installed, searching MYSQL_BIN before PATH.
first_of() {
    in_program_directory "$@" && return
    for first; do
        if has "$first"; then
            command -v "$first"
            return
        fi
    done
    fail "none of these programs is on this node: $*. Install $PRODUCT's server and client"
}

find_server() {
    [ -n "${MYSQL_DATA:-}" ] || fail "MYSQL_DATA is not set: name the data directory in [variables] of module.toml"
    [ -n "${MYSQL_SOCKET:-}" ] || fail "MYSQL_SOCKET is not set: name the server's socket in [variables] of module.toml"
    my_real_data=$(real_path "$MYSQL_DATA")
    # A forced stop needs nothing but the processes, and may find the data cut off.
    forced || [ -d "$MYSQL_DATA/mysql" ] || fail "$MYSQL_DATA holds no $PRODUCT data (no folder 'mysql'): create it, or correct MYSQL_DATA"
    must_be_user "$MYSQL_USER"
    # The server never falls back to PATH, where the same name may belong to another product or version.
    # shellcheck disable=SC2086
    [ -z "$MYSQL_BIN" ] || in_program_directory $SERVER_PROGRAMS > /dev/null ||
        fail "cannot find $PRODUCT's server ($SERVER_PROGRAMS) in $MYSQL_BIN: install it there, or correct MYSQL_BIN in module.toml"
    # These are lists of words.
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
                # The unit runs the data directory of its own configuration, which is the usual one.
                if [ -z "$UNIT_USED" ] && [ "$MYSQL_DATA" = /var/lib/mysql ] && unit_is_there "$my_unit"; then
                    UNIT_USED=$my_unit
                fi
            done
            ;;
        *)
            if systemd_runs; then
                unit_is_there "$MYSQL_UNIT" || fail "systemd knows no unit '$MYSQL_UNIT': correct MYSQL_UNIT, or set it to \"auto\" or \"none\""
                UNIT_USED=$MYSQL_UNIT
            fi
            ;;
    esac
}

# MariaDB's program is found by MySQL's name, too, and is what it is. Servers change into their data directory, so that no PID file has to be believed.
# shellcheck disable=SC2086
processes() { working_in "$my_real_data" "$MYSQL_USER" $PROCESS_NAMES "$(basename "$(real_path "$my_server")")" | sort -u; }

# client PROGRAM ARGUMENTS...: as root through the socket, or as MYSQL_LOGIN says (a file with [client] user and password).
client() {
    client_program=$1
    shift
    if [ -n "$MYSQL_LOGIN" ]; then
        limited "$CHECK_SECONDS" root "$client_program" --defaults-file="$MYSQL_LOGIN" --socket="$MYSQL_SOCKET" "$@"
    else
        limited "$CHECK_SECONDS" root "$client_program" --no-defaults --user=root --socket="$MYSQL_SOCKET" "$@"
    fi
}

# Whoever answers at the socket could ask the client for any file that root may read.
ask() { client "$my_client" --local-infile=0 --batch --skip-column-names --connect-timeout="$CHECK_SECONDS" -e "$1"; }

# ---- start -----------------------------------------------------------------------------------------------------------

# Nothing of this is replicated; a socket or PID file of a server that is gone keeps nobody from starting, but misleads.
clear_leftovers() {
    as "$MYSQL_USER" rm -f -- "$MYSQL_SOCKET" "$MYSQL_SOCKET.lock" "$MYSQL_DATA"/*.pid "$MYSQL_DATA"/*.sock "$MYSQL_DATA"/*.sock.lock "$MYSQL_DATA/ibtmp1"
    empty_directory "$MYSQL_USER" "$MYSQL_DATA/#innodb_temp"
    # Made at boot by the distribution's unit; here nobody may have done it yet.
    folder_for "$MYSQL_USER" 755 "$(dirname "$MYSQL_SOCKET")"
    install -d -m 755 -o "$MYSQL_USER" "$APP_RUN/server"
}

# Finds tables outside the data directory before the server starts: symbolic links, and MariaDB's .isl files.
# MySQL has no .isl files; check_directories covers its external tables.
find_elsewhere() {
    must_be_replicated "the data directory" "$MYSQL_DATA"
    found_by "$MYSQL_USER" "$MYSQL_DATA" -type l -o -name '*.isl' > "$APP_RUN/elsewhere"
    while IFS= read -r my_found; do
        if [ -L "$my_found" ]; then
            must_be_replicated "${my_found#"$MYSQL_DATA"/}" "$(readlink -m "$my_found")"
        else
            must_be_replicated "the table of ${my_found#"$MYSQL_DATA"/}" "$(line_of "$MYSQL_USER" 1 "$my_found")"
        fi
    done < "$APP_RUN/elsewhere"
    rm -f "$APP_RUN/elsewhere"
}

run() {
    say "starting $PRODUCT on $MYSQL_DATA${UNIT_USED:+ as $UNIT_USED}"
    if [ -n "$UNIT_USED" ]; then
        systemctl stop "$UNIT_USED" 2> /dev/null || :
        start_unit "$UNIT_USED"
        return
    fi
    # As the user from the beginning: what its settings name is not opened as root. MYSQL_OPTIONS is a list of words.
    # shellcheck disable=SC2086
    launch server "$MYSQL_USER" "$my_server" ${MYSQL_CONFIG:+"--defaults-file=$MYSQL_CONFIG"} --user="$MYSQL_USER" --datadir="$MYSQL_DATA" \
        --socket="$MYSQL_SOCKET" --pid-file="$APP_RUN/server/server.pid" $MYSQL_OPTIONS
}

# An answer that refuses the login is an answer; the check says more.
answers() { [ -n "$(processes)" ] && client "$my_admin" ping > /dev/null 2>&1; }

running() {
    if [ -n "$UNIT_USED" ]; then
        case $(systemctl is-active "$UNIT_USED" 2> /dev/null || :) in active | activating | reloading) say "$UNIT_USED" ;; esac
    else
        launched server
    fi
    processes
}

# The server's own last word about recovery.
progress() {
    if [ -n "$UNIT_USED" ] && has journalctl; then
        my_word=$(journalctl -u "$UNIT_USED" -n 1 --no-pager -o cat 2> /dev/null)
    else
        my_word=$(tail -n 1 "$APP_LOG" 2> /dev/null)
    fi
    say "${my_word:-the server is starting}"
}

variable() { printf '%s\n' "$my_variables" | sed -n "s/^$1	//p"; }

# weak NAME GOOD CONSEQUENCE: a variable the server does not have is no problem.
weak() {
    weak_value=$(variable "$1")
    case $weak_value in
        "" | "$2") ;;
        *) dangerous "$1" "$weak_value" "$3" "$1 = $2 under [mysqld]" ;;
    esac
}

# Crash recovery reads the binary log to decide which prepared transactions were committed, so the other node must find it.
check_binary_log() {
    weak sync_binlog 1 "the binary log and the tables disagree after a failover, which breaks replicas and point-in-time recovery"
    my_log=$(variable log_bin_basename)
    my_index=$(variable log_bin_index)
    must_be_replicated "the binary log" "$(dirname "$my_log")"
    [ "$(dirname "$my_index")" = "$(dirname "$my_log")" ] || must_be_replicated "the binary log index" "$(dirname "$my_index")"
    my_host=$(variable hostname)
    case ${my_log##*/} in
        "$my_host-bin" | "${my_host%%.*}-bin")
            problem "the binary log is named after this host (${my_log##*/}): under another host name the server does not find it," \
                "and crash recovery rolls back acknowledged commits. Set the same name on both nodes, for example log_bin = binlog under [mysqld]"
            ;;
    esac
}

# check_directory NAME PATH: a relative path starts at the data directory, and an empty one is the data directory.
check_directory() {
    case $2 in
        "") ;;
        /*) must_be_replicated "$1" "$2" ;;
        *) must_be_replicated "$1" "$MYSQL_DATA/$2" ;;
    esac
}

check_directories() {
    for my_name in innodb_data_home_dir innodb_log_group_home_dir innodb_undo_directory innodb_doublewrite_dir; do
        check_directory "$my_name" "$(variable "$my_name")"
    done
    # MySQL creates tablespaces only in the directories above and in this list, which is separated by semicolons.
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
    if [ "$my_limit" = 100 ] && ask "SET GLOBAL max_connect_errors = 4294967295"; then
        say "raised max_connect_errors, so that port checks do not make $PRODUCT block the nodes' addresses"
    else
        warn "$PRODUCT will block the nodes' addresses after $my_limit port checks. Set max_connect_errors = 4294967295 or skip_name_resolve under [mysqld]"
    fi
}

check_settings() {
    my_variables=$(ask "SHOW GLOBAL VARIABLES; SHOW GLOBAL STATUS LIKE 'Innodb_redo_log_enabled'") || {
        warn "cannot ask $PRODUCT for its settings: durability is not checked. Allow root to log in through the socket, or name a file with user and password as MYSQL_LOGIN"
        return
    }
    allow_port_checks
    weak innodb_flush_log_at_trx_commit 1 "the last acknowledged commits are lost in a failover"
    # In MySQL, DETECT_AND_RECOVER is another name for ON.
    [ "$(variable innodb_doublewrite)" = DETECT_AND_RECOVER ] ||
        weak innodb_doublewrite ON "a page torn by a crash or a failover cannot be repaired"
    case $(variable innodb_flush_method) in
        nosync | littlesync) dangerous innodb_flush_method "$(variable innodb_flush_method)" "nothing is ever flushed to disk" "innodb_flush_method = fsync or O_DIRECT under [mysqld]" ;;
        O_DIRECT_NO_FSYNC) dangerous innodb_flush_method O_DIRECT_NO_FSYNC "in a replicated directory, direct writes are durable only after fsync" "innodb_flush_method = fsync or O_DIRECT under [mysqld]" ;;
    esac
    [ "$(variable Innodb_redo_log_enabled)" != OFF ] ||
        problem "the redo log is disabled: the server cannot start after a crash or a failover. Run ALTER INSTANCE ENABLE INNODB REDO_LOG"
    [ "$(variable log_bin)" != ON ] || check_binary_log
    check_directories
    [ "$(readlink -m "$(variable datadir)")" = "$my_real_data" ] ||
        problem "the server uses the data directory $(variable datadir), the module $MYSQL_DATA: make them the same"
    my_fragile=$(ask "SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables WHERE engine IN ('MyISAM', 'MEMORY')
        AND table_schema NOT IN ('mysql', 'information_schema', 'performance_schema', 'sys') LIMIT 5" | tr '\n' ' ')
    [ -z "$my_fragile" ] || warn "these tables do not survive a crash whole, because of their engine: $my_fragile; ALTER TABLE ... ENGINE = InnoDB"
}

start_server() {
    find_server
    # shellcheck disable=SC2086
    own_units $UNITS
    if [ -z "$(processes)" ]; then
        own_run
        clear_leftovers
        find_elsewhere
        end_of_problems
        run
    else
        say "$PRODUCT is running already"
    fi
    wait_ready "$PRODUCT" answers running progress
    # Counted anew: what was found before has been told.
    PROBLEMS=0
    check_settings
    if [ "$PROBLEMS" -gt 0 ] && [ "$STRICT" = yes ]; then
        stop_server
    fi
    end_of_problems
}

# ---- stop, check -----------------------------------------------------------------------------------------------------

stop_server() {
    if [ -n "$UNIT_USED" ]; then
        stop_unit "$UNIT_USED"
    elif forced; then
        # shellcheck disable=SC2046
        signal KILL $(processes)
    else
        # SIGTERM is a normal shutdown. There is no limit here: stop_timeout is the limit, then force follows.
        # shellcheck disable=SC2046
        signal TERM $(processes)
    fi
    if forced; then
        ended_within 3 processes || killed_within 10 processes || fail "processes do not end even by SIGKILL: $(processes | tr '\n' ' '); they wait for a disk that does not answer"
    fi
    until nobody processes; do
        sleep "$LOOK"
    done
}

stop_and_tell() {
    find_server
    if [ -z "$(processes)" ]; then
        [ -z "$UNIT_USED" ] || stop_unit "$UNIT_USED"
        say "$PRODUCT does not run on $MYSQL_DATA"
        exit 0
    fi
    if forced; then say "forcing $PRODUCT to end"; else say "stopping $PRODUCT"; fi
    stop_server
    say "$PRODUCT has stopped"
}

check_sql() {
    find_server
    my_query=${CHECK_QUERY:-SELECT 1}
    my_said=$(ask "$my_query" 2>&1)
    case $? in
        0) exit 0 ;;
        124 | 137) fail "$PRODUCT did not answer '$my_query' within $CHECK_SECONDS s" ;;
    esac
    case $my_said in
        # It lives and is full; a restart would throw everybody out.
        *"Too many connections"*)
            warn "$PRODUCT has no free connection: raise max_connections or close some"
            exit 0
            ;;
        # The server is alive. Neither a restart nor a failover would change the password.
        *"ERROR 1045"* | *"ERROR 1698"*)
            warn "$PRODUCT refused the login, so '$my_query' was not run. Set MYSQL_LOGIN to an option file with user and password"
            exit 0
            ;;
    esac
    fail "$PRODUCT: $my_said"
}
