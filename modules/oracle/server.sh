# Functions shared by the Oracle Database scripts: a single instance on replicated files.
# Reads ORACLE_SID, ORACLE_HOME, ORACLE_USER, ORACLE_BASE, ORACLE_LISTENER, ORACLE_UNITS, ORACLE_PDBS.
# shellcheck shell=sh
ORACLE_USER=${ORACLE_USER:-oracle}
ORACLE_LISTENER=${ORACLE_LISTENER:-LISTENER}
ORACLE_UNITS=${ORACLE_UNITS:-}
ORACLE_PDBS=${ORACLE_PDBS-all}
ORATAB=${ORATAB:-/etc/oratab}
CHECK_SECONDS=${CHECK_SECONDS:-9}

find_server() {
    [ -n "${ORACLE_SID:-}" ] || fail "ORACLE_SID is not set in [variables] of module.toml"
    [ -n "${ORACLE_HOME:-}" ] || fail "ORACLE_HOME is not set in [variables] of module.toml"
    require_user "$ORACLE_USER"
    [ -x "$ORACLE_HOME/bin/sqlplus" ] || fail "$ORACLE_HOME/bin/sqlplus was not found on this node: install the same Oracle home here, or correct ORACLE_HOME"
    export ORACLE_SID ORACLE_HOME
    # The scripts match English messages.
    export NLS_LANG=AMERICAN_AMERICA.AL32UTF8
}

# sql SECONDS: runs the statements on standard input as SYSDBA, and fails on any Oracle error.
sql() {
    sql_seconds=$1
    {
        printf 'WHENEVER SQLERROR EXIT FAILURE\nWHENEVER OSERROR EXIT FAILURE\nSET HEADING OFF FEEDBACK OFF PAGESIZE 0 LINESIZE 4000 TRIMSPOOL ON\n'
        # The site's glogin.sql may have changed the output, and `&` in a query is no variable.
        printf 'SET TIMING OFF TAB OFF DEFINE OFF\n'
        cat
        printf '\nEXIT\n'
    } | run_with_timeout "$sql_seconds" "$ORACLE_USER" "$ORACLE_HOME/bin/sqlplus" -S -L / as sysdba
}

# Precedes STARTUP and SHUTDOWN, which also print errors when they succeed.
# shellcheck disable=SC2034 # read by start and stop
IGNORE_ERRORS="WHENEVER SQLERROR CONTINUE$NEWLINE"

run_query() { printf '%s;\n' "$1" | sql "$CHECK_SECONDS"; }

# Prints the PIDs of the instance's background processes, such as `ora_pmon_SID`. PMON runs as long as
# the instance does. The executable must be `oracle`, or `oracleO`, to which `relink` renames a running
# one. Only the command line has the exact SID; the process name is truncated and in lower case.
processes() {
    for ora_pid in $(filter_servers "$(echo /proc/[0-9]*)" "$ORACLE_USER" oracle oracleO); do
        ora_name=$({ head -c 100 "/proc/$ora_pid/cmdline" | tr '\0' ' '; } 2> /dev/null)
        # The free editions use other prefixes.
        case ${ora_name%% *} in
            ora_????_"$ORACLE_SID" | xe_????_"$ORACLE_SID" | db_????_"$ORACLE_SID") printf '%s\n' "$ora_pid" ;;
        esac
    done
}

# Prints STARTED, MOUNTED or OPEN, or else an error.
# shellcheck disable=SC2016 # the dollar sign is part of an SQL name
query_status() { run_query 'SELECT status FROM v$instance' 2>&1; }

is_open() { query_status | grep -q '^OPEN'; }

# is_refusal OUTPUT: succeeds if a running instance has refused the login or a privilege. The causes
# are authentication, the limits of sessions and processes, and an audit file that cannot be written.
# A local login can also be refused without any instance.
is_refusal() {
    print_line "$1" | grep -qE 'ORA-(01017|01031|00018|00020|09817|09925)' && [ -n "$(processes)" ]
}

# describe_refusal OUTPUT
describe_refusal() { print_line "$ORACLE_SID refuses the login or the query of user $ORACLE_USER. Test it with 'sqlplus / as sysdba': $1"; }

# Runs CHECK_QUERY. A refusal is no failure, because the instance could not be started again without
# the login.
check_query() {
    ora_result=$(run_query "${CHECK_QUERY:-SELECT open_mode FROM v\$database}" 2>&1)
    case $? in
        0) ;;
        124 | 137) fail "$ORACLE_SID did not respond within $CHECK_SECONDS s" ;;
        *)
            is_refusal "$ora_result" || fail "$ORACLE_SID: $ora_result"
            report_refusal "$(describe_refusal "$ora_result")"
            return 0
            ;;
    esac

    [ -z "${CHECK_QUERY:-}" ] || return 0
    case $ora_result in
        *"READ WRITE"*) ;;
        *) fail "$ORACLE_SID is open as '$(printf '%s' "$ora_result" | tr -d '\n')', not READ WRITE" ;;
    esac
}

# Succeeds if a data file is in backup mode. The database must be mounted or open.
# shellcheck disable=SC2016 # the dollar sign is part of an SQL name
is_in_backup_mode() { run_query 'SELECT DISTINCT status FROM v$backup' 2> /dev/null | grep -q '^ACTIVE'; }

# Prints those of the pluggable databases in ORACLE_PDBS that are not open. A database that is not a
# container has none.
list_closed_pdbs() {
    ora_closed=$(run_query "SELECT name FROM v\$pdbs WHERE open_mode = 'MOUNTED'" 2>&1) || {
        # Releases before 12c have no such view.
        case $ora_closed in *ORA-00942*) return 0 ;; esac
        print_line "$ora_closed" | tr '\n' ' '
        return 1
    }
    ora_wanted=$(print_line " $ORACLE_PDBS " | tr '[:lower:]' '[:upper:]')
    # The names are used in statements, so only plain identifiers are accepted.
    print_line "$ora_closed" | grep -xE '[A-Za-z0-9_$#]+' | while IFS= read -r ora_pdb; do
        case $ora_wanted in " ALL " | *" $ora_pdb "*) print_line "$ora_pdb" ;; esac
    done
}

# At boot, dbstart starts the instances marked Y in oratab.
check_oratab() {
    [ -r "$ORATAB" ] || return 0
    ! read_file_for "$ORACLE_USER" "$ORATAB" | grep -q "^$ORACLE_SID:.*:Y" ||
        report_problem "$ORATAB starts $ORACLE_SID at boot, on the secondary as well: change the Y at the end of its line to N"
}

# shellcheck disable=SC2016 # the dollar sign is part of an SQL name
check_files() {
    ora_query='SELECT name FROM v$datafile UNION SELECT name FROM v$tempfile UNION SELECT name FROM v$controlfile UNION SELECT member FROM v$logfile'
    # Without its flashback logs, the other node cannot open the database. They need not prevent a start here.
    [ "$AUDITING" = no ] || ora_query=$ora_query' UNION SELECT name FROM v$flashback_database_logfile'

    run_query "$ora_query" > "$APP_RUN/files.$$" 2>&1 || {
        ora_error=$(tr '\n' ' ' < "$APP_RUN/files.$$")
        rm -f "$APP_RUN/files.$$"
        report_unlocated_files "cannot query the locations of the database files: $ora_error"
        return 0
    }
    sed -n 's/[[:space:]]*$//; s/\/[^/]*$//p' "$APP_RUN/files.$$" | sort -u > "$APP_RUN/places.$$"
    while IFS= read -r ora_directory; do
        check_replicated "a database file" "$ora_directory"
    done < "$APP_RUN/places.$$"
    rm -f "$APP_RUN/files.$$" "$APP_RUN/places.$$"
}

check_settings() {
    ora_settings=$(run_query "SELECT name || '=' || UPPER(value) FROM v\$parameter WHERE name IN ('commit_wait', 'commit_write', 'db_block_checksum')" 2> /dev/null) || {
        report_unexamined "cannot query the settings of the database"
        return 0
    }
    case $ora_settings in
        *commit_wait=NOWAIT* | *commit_write=*NOWAIT*) report_dangerous_setting "commit_wait / commit_write" NOWAIT "the last acknowledged commits are lost in a failover" "run ALTER SYSTEM RESET commit_wait; ALTER SYSTEM RESET commit_write" ;;
    esac
    case $ora_settings in
        *db_block_checksum=FALSE* | *db_block_checksum=OFF*) warn "db_block_checksum is off, so torn blocks are not detected: run ALTER SYSTEM SET db_block_checksum = TYPICAL" ;;
    esac
}

# Called by `audit` while the application is running on this node.
audit_application() {
    find_server
    prepare_run_directory
    check_oratab
    check_files
    check_settings
    audit_check check_query
}
