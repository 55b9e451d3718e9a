# Functions shared by the PostgreSQL scripts.
# Reads PG_DATA, PG_USER, PG_CONFIG, PG_BIN, PG_UNIT, PG_OPTIONS and PG_CLIENTS.
# shellcheck shell=sh
PG_USER=${PG_USER:-postgres}
PG_CONFIG=${PG_CONFIG:-}
PG_BIN=${PG_BIN:-}
PG_UNIT=${PG_UNIT:-auto}
PG_OPTIONS=${PG_OPTIONS:-}
PG_CLIENTS=${PG_CLIENTS:-}
CHECK_SECONDS=${CHECK_SECONDS:-4}
# Also read by wait_ready.
export UNIT_USED=

# Derives the version, programs, configuration file and unit from the data directory.
find_server() {
    [ -n "${PG_DATA:-}" ] || fail "PG_DATA is not set: set it to the data directory in [variables] of module.toml"
    pg_real_data=$(real_path "$PG_DATA")
    # A forced stop needs only the processes, and the data directory may be inaccessible.
    if is_forced_stop && [ -z "$(read_line_as "$PG_USER" 1 "$PG_DATA/PG_VERSION")" ]; then
        find_unit
        return
    fi
    [ -f "$PG_DATA/PG_VERSION" ] || fail "$PG_DATA contains no PostgreSQL data (no PG_VERSION): create it with initdb, or correct PG_DATA"
    require_user "$PG_USER"
    pg_version=$(read_line_as "$PG_USER" 1 "$PG_DATA/PG_VERSION")
    # Validated because the version becomes part of paths and of a unit name.
    case $pg_version in
        "" | *[!0-9.]* | .*) fail "$PG_DATA/PG_VERSION does not contain a valid PostgreSQL version" ;;
    esac
    # On Debian, /var/lib/postgresql/VERSION/CLUSTER is configured in
    # /etc/postgresql/VERSION/CLUSTER and has its own instance unit.
    pg_etc=/etc/postgresql/$pg_version/${PG_DATA##*/}
    if [ "$PG_DATA" = "/var/lib${pg_etc#/etc}" ] && [ -f "$pg_etc/postgresql.conf" ]; then
        [ -n "$PG_CONFIG" ] || PG_CONFIG=$pg_etc/postgresql.conf
    fi
    find_programs
    find_unit
}

find_programs() {
    if [ -z "$PG_BIN" ]; then
        for pg_dir in "/usr/lib/postgresql/$pg_version/bin" "/usr/pgsql-$pg_version/bin" "/usr/lib/postgresql$pg_version/bin"; do
            [ -x "$pg_dir/postgres" ] && PG_BIN=$pg_dir
        done
    fi
    if [ -z "$PG_BIN" ] && has_command postgres; then
        PG_BIN=$(dirname "$(command -v postgres)")
    fi
    [ -x "$PG_BIN/postgres" ] || fail "PostgreSQL $pg_version is not installed on this node: install it, or set PG_BIN to the directory of its programs"
}

find_unit() {
    case $PG_UNIT in
        none) ;;
        auto)
            pg_version=${pg_version:-$(printf '%s' "$PG_DATA" | sed -n 's/.*\/\([0-9][0-9]*\)\/[^/]*$/\1/p')}
            if [ "$PG_DATA" = "/var/lib/postgresql/$pg_version/${PG_DATA##*/}" ]; then
                pg_candidates="postgresql@$pg_version-${PG_DATA##*/}.service"
            elif [ "$PG_DATA" = "/var/lib/pgsql/$pg_version/data" ]; then
                pg_candidates="postgresql-$pg_version.service"
            elif [ "$PG_DATA" = /var/lib/pgsql/data ]; then
                pg_candidates=postgresql.service
            else
                pg_candidates=
            fi
            if unit_exists "$pg_candidates"; then
                UNIT_USED=$pg_candidates
            fi
            ;;
        *) use_configured_unit PG_UNIT "$PG_UNIT" ;;
    esac
}

# setting NAME: prints the value from the configuration files, whether or not the server is running.
setting() {
    # shellcheck disable=SC2086 # the setting is a space-separated list
    run_as "$PG_USER" "$PG_BIN/postgres" -D "$PG_DATA" ${PG_CONFIG:+-c "config_file=$PG_CONFIG"} $PG_OPTIONS -C "$1" 2> /dev/null
}

# pid_file LINE: prints a line of postmaster.pid. Line 1 is the PID, 4 the port, 5 the socket
# directory, 6 the listen address and 8 the state.
pid_file() { read_line_as "$PG_USER" "$1" "$PG_DATA/postmaster.pid"; }

# Prints the PID from the PID file if that process is a postgres running in this data directory.
postmaster() {
    pg_pid=$(pid_file 1)
    if is_server "$pg_pid" "$PG_USER" postgres && [ "$(readlink "/proc/$pg_pid/cwd")" = "$pg_real_data" ]; then
        printf '%s\n' "$pg_pid"
    fi
}

# Prints the PIDs of all processes of this server, including those that outlived the postmaster.
processes() { servers_in_directory "$pg_real_data" "$PG_USER" postgres; }

# run_client PROGRAM ARGUMENTS...: runs a client as PG_USER, with that user's password file.
run_client() {
    client_program=$PG_BIN/$1
    shift

    # Use the socket directory, or the listen address if there is no socket.
    query_host=$(pid_file 5)
    query_port=$(pid_file 4)
    [ -n "$query_host" ] || query_host=$(pid_file 6)
    case $query_host in "*" | 0.0.0.0) query_host=127.0.0.1 ;; "::") query_host=::1 ;; esac
    [ -n "$query_port" ] || {
        printf 'the server is not running\n' >&2
        return 1
    }

    # The client's own messages are matched in English.
    run_with_timeout "$CHECK_SECONDS" "$PG_USER" env LANGUAGE=C PGCONNECT_TIMEOUT="$CHECK_SECONDS" PGPASSFILE="$(password_file)" \
        "$client_program" -h "$query_host" -p "$query_port" -d "${PG_DATABASE:-postgres}" "$@"
}

password_file() { print_line "${PGPASSFILE:-$(getent passwd "$PG_USER" | cut -d : -f 6)/.pgpass}"; }

# run_query SQL [VERBOSITY]: runs psql, ignoring any psqlrc file. By default, errors omit the excerpt
# of the statement, which may contain a secret.
run_query() {
    run_client psql -X -q -A -t -w -v ON_ERROR_STOP=1 -v VERBOSITY="${2:-terse}" \
        -c "SET statement_timeout = '${CHECK_SECONDS}s'" -c "$1"
}

# is_refused_login ERROR: succeeds if a connection has failed although the server works. psql does not
# show the error's code, and pg_isready also accepts a server on which every login fails. The server
# may have translated the error, but a refusal names the user, the database or pg_hba.conf.
is_refused_login() {
    case ${1#*failed: } in
        *"timeout expired"* | *global/* | *base/[0-9]* | *pg_tblspc/* | *pg_xact/*) return 1 ;;
        *"no password supplied"* | *"too many clients"* | *"remaining connection slots"*) ;;
        *"$PG_USER"* | *"${PG_DATABASE:-postgres}"* | *pg_hba.conf*) ;;
        # The message about max_connections names nothing, and may be translated too.
        *) [ "$(processes | wc -l)" -gt "$(setting max_connections)" ] || return 1 ;;
    esac
    run_client pg_isready --quiet --timeout="$CHECK_SECONDS"
}

# lacks_privilege SQL: succeeds if the statement fails with the SQLSTATE insufficient_privilege.
lacks_privilege() { run_query "$1" verbose 2>&1 > /dev/null | grep -q ' 42501: '; }

check_sql() {
    pg_query=${CHECK_QUERY:-SELECT 1}
    pg_error=$(run_query "$pg_query" 2>&1 > /dev/null)
    case $? in
        0) return ;;
        124 | 137) fail "PostgreSQL did not respond to the check query within $CHECK_SECONDS s" ;;
        # The connection has failed.
        2)
            if is_refused_login "$pg_error"; then
                report_refused_login "$pg_error"
                return
            fi
            ;;
        *)
            if lacks_privilege "$pg_query"; then
                report_refusal "PostgreSQL refused the query of the check ($pg_error). Grant the privilege to $PG_USER, or change CHECK_QUERY"
                return
            fi
            ;;
    esac
    fail "PostgreSQL: $pg_error"
}

# report_refused_login ERROR
report_refused_login() {
    case $1 in
        *"too many clients"* | *"remaining connection slots"*)
            report_refusal "PostgreSQL has no free connections: raise max_connections or close some connections"
            ;;
        *)
            report_refusal "PostgreSQL refused the login of the check (${1##*failed: }). Allow $PG_USER to log in to ${PG_DATABASE:-postgres} through the socket, or put its password in $(password_file) on both nodes (owner $PG_USER, mode 0600)"
            ;;
    esac
}

# The WAL and tablespaces may be outside the data directory, and the other node needs them too.
check_data_locations() {
    require_replicated PG_DATA "$PG_DATA"
    if [ -L "$PG_DATA/pg_wal" ]; then
        check_replicated "the write-ahead log" "$(readlink -f "$PG_DATA/pg_wal")"
    fi
    for pg_space in "$PG_DATA"/pg_tblspc/*; do
        if [ -L "$pg_space" ]; then
            check_replicated "tablespace ${pg_space##*/}" "$(readlink -m "$pg_space")"
        fi
    done
}

check_directory() {
    pg_configured=$(setting data_directory) || {
        pg_error=$(run_as "$PG_USER" "$PG_BIN/postgres" -D "$PG_DATA" ${PG_CONFIG:+-c "config_file=$PG_CONFIG"} -C data_directory 2>&1)
        fail "the PostgreSQL configuration is invalid: $pg_error"
    }
    [ "$(readlink -m "$pg_configured")" = "$pg_real_data" ] ||
        fail "the configuration sets the data directory to $pg_configured, but PG_DATA is $PG_DATA: make them match"
}

check_settings() {
    [ "$(setting fsync)" = on ] ||
        report_dangerous_setting fsync off "commits are acknowledged before they reach a disk, so a power cut can destroy the database" "set fsync = on in postgresql.conf, or with ALTER SYSTEM if that has set it"
    [ "$(setting full_page_writes)" = on ] ||
        report_dangerous_setting full_page_writes off "a page torn by a crash or a failover cannot be repaired" "set full_page_writes = on in postgresql.conf, or with ALTER SYSTEM if that has set it"
    if [ "$(setting synchronous_commit)" = off ]; then
        report_dangerous_setting synchronous_commit off "the last acknowledged commits are lost in a failover" "set synchronous_commit = on in postgresql.conf, or with ALTER SYSTEM if that has set it"
    fi
    summarize_problems
}

# Per-user and per-database settings can only be read from a running server.
check_settings_of_users() {
    pg_rows=$(run_query "SELECT coalesce(d.datname, '(every database)') || ', ' || coalesce(r.rolname, '(every user)') || ': ' || c
        FROM pg_db_role_setting s CROSS JOIN unnest(s.setconfig) c
        LEFT JOIN pg_database d ON d.oid = s.setdatabase LEFT JOIN pg_roles r ON r.oid = s.setrole
        WHERE lower(c) IN ('synchronous_commit=off', 'synchronous_commit=false', 'synchronous_commit=no', 'synchronous_commit=0')" 2> /dev/null) || {
        report_unexamined "cannot query the settings of the users and databases. Allow $PG_USER to log in through the socket"
        return 0
    }
    [ -z "$pg_rows" ] || report_problem "DANGEROUS SETTING of a user or database (its last acknowledged commits are lost in a failover): $pg_rows"
}

# Called by `audit` while the application is running on this node.
audit_application() {
    find_server
    check_data_locations
    check_directory
    check_settings
    check_settings_of_users
    audit_check check_sql
}

# Debian's instance is the one that matches the unit, or else the data directory, or the only one.
detect_instance() {
    detect_running_server
    PG_USER=${key_user:-postgres}
    for pg_etc in /etc/postgresql/*/*; do
        pg_unit=postgresql@$(print_line "${pg_etc#/etc/*/}" | tr / -)
        pg_data=$(read_variable "$PG_USER" "$pg_etc/postgresql.conf" 'data_directory *' 2> /dev/null | cut -d "'" -f 2)
        case ${key_unit:-auto} in
            "$pg_unit" | "$pg_unit.service") ;;
            auto) [ "${key_data_directory:-$pg_data}" = "${pg_data:-none}" ] || continue ;;
            *) continue ;;
        esac
        [ $# = 0 ] || fail "found several instances, such as $1 and $pg_unit: choose one with --set unit=UNIT"
        set -- "$pg_unit" "$pg_etc" "$pg_data"
    done
    if [ $# != 0 ]; then
        report_value unit "$1.service"
        report_value config_directory "$2"
        [ "$3" != "/var/lib${2#/etc}" ] || report_value data_directory "$3"
        [ -n "${key_data_directory:-}" ] || fail "$1 has its data in a custom place: name it with --set data_directory=DIR"
    fi
    PG_DATA=${key_data_directory:-} PG_CONFIG=${key_config_directory:+$key_config_directory/postgresql.conf} PG_OPTIONS=${key_options:-}
    [ -f "$PG_DATA/PG_VERSION" ] && (find_server 2> /dev/null) || return 0
    find_server
    report_value version "$pg_version"
    report_value port "$(setting port)"
}
