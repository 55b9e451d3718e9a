# Functions shared by the scripts for SQL Server on Linux: a single instance on replicated files.
# Reads MSSQL_DATA, MSSQL_USER, MSSQL_LOGIN, MSSQL_UNIT, MSSQL_SERVER, MSSQL_ADDRESS.
# shellcheck shell=sh
MSSQL_DATA=${MSSQL_DATA:-/var/opt/mssql}
MSSQL_USER=${MSSQL_USER:-mssql}
MSSQL_LOGIN=${MSSQL_LOGIN:-/etc/understudy/mssql.login}
MSSQL_UNIT=${MSSQL_UNIT:-auto}
MSSQL_SERVER=${MSSQL_SERVER:-/opt/mssql/bin/sqlservr}
MSSQL_ADDRESS=${MSSQL_ADDRESS:-127.0.0.1,1433}
CHECK_SECONDS=${CHECK_SECONDS:-4}
# Also read by wait_ready.
export UNIT_USED=

find_server() {
    require_user "$MSSQL_USER"
    [ -x "$MSSQL_SERVER" ] || fail "$MSSQL_SERVER was not found on this node: install the package mssql-server, or correct MSSQL_SERVER"
    sqlcmd=
    for sqlcmd_found in sqlcmd /opt/mssql-tools18/bin/sqlcmd /opt/mssql-tools/bin/sqlcmd; do
        if [ -z "$sqlcmd" ] && has_command "$sqlcmd_found"; then sqlcmd=$sqlcmd_found; fi
    done
    [ -n "$sqlcmd" ] || fail "sqlcmd is not installed on this node: install the package mssql-tools18"
    case $MSSQL_UNIT in
        none) ;;
        auto) if unit_exists mssql-server.service; then UNIT_USED=mssql-server.service; fi ;;
        *) use_configured_unit MSSQL_UNIT "$MSSQL_UNIT" ;;
    esac
}

processes() { if [ -n "$UNIT_USED" ]; then unit_pid "$UNIT_USED"; else session_pids sqlservr; fi; }

# The login file contains LOGIN=... and PASSWORD=..., so the password is never on a command line. Without
# that file, the refusal of the login still shows that the server responds.
run_query() {
    (
        SQLCMDUSER=$(read_variable "$MSSQL_USER" "$MSSQL_LOGIN" LOGIN 2> /dev/null)
        SQLCMDPASSWORD=$(read_variable "$MSSQL_USER" "$MSSQL_LOGIN" PASSWORD 2> /dev/null)
        export SQLCMDUSER="${SQLCMDUSER:-understudy}" SQLCMDPASSWORD="${SQLCMDPASSWORD:-none}"
        # -C trusts the server's certificate. The connection uses this node's loopback interface.
        run_with_timeout "$CHECK_SECONDS" "$MSSQL_USER" "$sqlcmd" -C -S "$MSSQL_ADDRESS" -l "$CHECK_SECONDS" -t "$CHECK_SECONDS" -b -h -1 -W -Q "SET NOCOUNT ON; $1" 2>&1
    )
}

# is_login_refused OUTPUT: succeeds if the server is ready, but does not accept the login. It also refuses
# logins while it upgrades its system databases.
is_login_refused() {
    case $1 in
        *"script upgrade mode"*) return 1 ;;
        *"Login failed for user"*) return 0 ;;
    esac
    return 1
}

describe_refused_login() { print_line "SQL Server refuses the login in $MSSQL_LOGIN, which must contain LOGIN=name and PASSWORD=password (mode 0600)"; }

# Prints the databases that are not usable yet, with their states.
not_online() {
    run_query "SELECT name + ' ' + state_desc FROM sys.databases WHERE state_desc NOT IN ('ONLINE', 'OFFLINE')"
}

check_files() {
    run_query "SELECT physical_name FROM sys.master_files" > "$APP_RUN/files.$$" || {
        start_error=$(cat "$APP_RUN/files.$$")
        rm -f "$APP_RUN/files.$$"
        ! is_login_refused "$start_error" || start_error=$(describe_refused_login)
        report_unlocated_files "cannot query the locations of the database files: $start_error"
        return 0
    }
    sed -n 's/\/[^/]*$//p' "$APP_RUN/files.$$" | sort -u > "$APP_RUN/places.$$"
    while IFS= read -r start_directory; do
        check_replicated "a database file" "$start_directory"
    done < "$APP_RUN/places.$$"
    rm -f "$APP_RUN/files.$$" "$APP_RUN/places.$$"
}

check_settings() {
    start_delayed=$(run_query "SELECT name FROM sys.databases WHERE delayed_durability_desc = 'FORCED'") || {
        report_unexamined "cannot query the settings of the databases"
        return 0
    }
    start_delayed=$(printf '%s' "$start_delayed" | tr '\n' ' ')
    [ -z "${start_delayed% }" ] ||
        report_dangerous_setting "delayed durability of ${start_delayed% }" FORCED "the last acknowledged commits are lost in a failover" "run ALTER DATABASE ... SET DELAYED_DURABILITY = DISABLED"
    start_unverified=$(run_query "SELECT name FROM sys.databases WHERE page_verify_option_desc <> 'CHECKSUM'" | tr '\n' ' ')
    [ -z "${start_unverified% }" ] || warn "torn pages are not detected in ${start_unverified% }: run ALTER DATABASE ... SET PAGE_VERIFY CHECKSUM"
}

# Called by `audit` while the application is running on this node.
audit_application() {
    find_server
    prepare_run_directory
    check_files
    check_settings
}
