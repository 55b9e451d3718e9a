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

processes() { if [ -n "$UNIT_USED" ]; then unit_processes "$UNIT_USED"; else session_pids sqlservr; fi; }

# Prints the name of the login. Without a login file, a refusal still shows that the server responds.
print_login() {
    mssql_login=$(read_variable "$MSSQL_USER" "$MSSQL_LOGIN" LOGIN 2> /dev/null)
    print_line "${mssql_login:-understudy}"
}

# run_sqlcmd QUERY [OPTION...]: prints each row in one line, with a space between the columns. The
# password is never on a command line.
run_sqlcmd() (
    mssql_query=$1
    shift
    SQLCMDUSER=$(print_login)
    SQLCMDPASSWORD=$(read_variable "$MSSQL_USER" "$MSSQL_LOGIN" PASSWORD 2> /dev/null)
    export SQLCMDUSER SQLCMDPASSWORD="${SQLCMDPASSWORD:-none}"

    # -C trusts the server's certificate. The connection uses this node's loopback interface.
    run_with_timeout "$CHECK_SECONDS" "$MSSQL_USER" "$sqlcmd" -C -S "$MSSQL_ADDRESS" -l "$CHECK_SECONDS" -t "$CHECK_SECONDS" \
        -b -h -1 -W -w 4000 "$@" -Q "SET NOCOUNT ON; $mssql_query" 2>&1
)

# Queries the catalogue. The login's default database may be recovering or offline.
run_query() { run_sqlcmd "$1" -d master; }

# is_upgrading OUTPUT: succeeds if the server refuses logins while it upgrades its system databases.
is_upgrading() {
    case $1 in *"script upgrade mode"*) return 0 ;; esac
    return 1
}

# is_refusal OUTPUT: succeeds if the server has refused the login, or a query for lack of a permission.
is_refusal() {
    # Errors of a login have no number and may be translated, but they quote its name.
    mssql_name=$(print_login)
    case $1 in
        *"Login failed"* | *"'$mssql_name'"* | *"\"$mssql_name\""*) return 0 ;;
    esac
    print_line "$1" | grep -qE '^Msg (229|230|262|297|300|916),'
}

# describe_refusal OUTPUT
describe_refusal() {
    print_line "SQL Server refuses the login in $MSSQL_LOGIN, or its query. Check its permissions, and that the file contains LOGIN=name and PASSWORD=password (mode 0600): $1"
}

# Runs CHECK_QUERY. A refusal is no failure, because a restart would not correct a password.
check_query() {
    mssql_output=$(run_sqlcmd "${CHECK_QUERY:-SELECT 1}")
    case $? in
        0) ;;
        124 | 137) fail "SQL Server did not respond within $CHECK_SECONDS s" ;;
        *)
            is_refusal "$mssql_output" || fail "SQL Server: $mssql_output"
            report_refusal "$(describe_refusal "$mssql_output")"
            ;;
    esac
}

# Prints the databases that are not usable yet, with their states. The two columns have different
# collations, so the server would refuse to concatenate them.
not_online() {
    run_query "SELECT name, state_desc FROM sys.databases WHERE state_desc NOT IN ('ONLINE', 'OFFLINE')"
}

check_files() {
    mssql_files=$(run_query "SELECT physical_name FROM sys.master_files") || {
        ! is_refusal "$mssql_files" || mssql_files=$(describe_refusal "$mssql_files")
        report_unlocated_files "cannot query the locations of the database files: $mssql_files"
        return 0
    }

    # The server hides the rows from a login that lacks the permission, and reports no error. Release
    # 0.1.0 did not ask for that permission, so its lack must not block a switchover.
    if [ -z "$mssql_files" ]; then
        report_refusal "cannot query the locations of the database files, because the login in $MSSQL_LOGIN lacks a permission: in the database master, run GRANT VIEW ANY DEFINITION TO [$(print_login)]"
        return 0
    fi

    print_line "$mssql_files" | sed -n 's/\/[^/]*$//p' | sort -u > "$APP_RUN/places.$$"
    while IFS= read -r mssql_directory; do
        check_replicated "a database file" "$mssql_directory"
    done < "$APP_RUN/places.$$"
    rm -f "$APP_RUN/places.$$"
}

check_settings() {
    if ! mssql_delayed=$(run_query "SELECT name FROM sys.databases WHERE delayed_durability_desc = 'FORCED'") ||
        ! mssql_unverified=$(run_query "SELECT name FROM sys.databases WHERE page_verify_option_desc <> 'CHECKSUM'"); then
        report_unexamined "cannot query the settings of the databases"
        return 0
    fi

    [ -z "$mssql_delayed" ] ||
        report_dangerous_setting "delayed durability of $mssql_delayed" FORCED "the last acknowledged commits are lost in a failover" "run ALTER DATABASE ... SET DELAYED_DURABILITY = DISABLED"
    [ -z "$mssql_unverified" ] || warn "torn pages are not detected in $mssql_unverified: run ALTER DATABASE ... SET PAGE_VERIFY CHECKSUM"
}

# Called by `audit` while the application is running on this node.
audit_application() {
    find_server
    prepare_run_directory
    check_files
    check_settings

    # The key stays there even if MSSQL_DATA is elsewhere.
    check_replicated "the key of encrypted data" /var/opt/mssql/secrets
    audit_check check_query
}
