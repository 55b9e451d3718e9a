# Functions shared by the Oracle Database scripts: a single instance on replicated files.
# Reads ORACLE_SID, ORACLE_HOME, ORACLE_USER, ORACLE_BASE, ORACLE_LISTENER, ORACLE_UNITS.
# shellcheck shell=sh
ORACLE_USER=${ORACLE_USER:-oracle}
ORACLE_LISTENER=${ORACLE_LISTENER:-LISTENER}
ORACLE_UNITS=${ORACLE_UNITS:-}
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
        cat
        printf '\nEXIT\n'
    } | run_with_timeout "$sql_seconds" "$ORACLE_USER" "$ORACLE_HOME/bin/sqlplus" -S -L / as sysdba
}

run_query() { printf '%s;\n' "$1" | sql "$CHECK_SECONDS"; }

# Prints the PIDs of the instance's background processes, which are named after the SID. PMON runs
# as long as the instance does. The executable must be `oracle`, or `oracleO`, to which `relink`
# renames a running one.
processes() {
    for ora_pid in $(filter_servers "$(echo /proc/[0-9]*)" "$ORACLE_USER" oracle oracleO); do
        ora_name=
        { IFS= read -r ora_name < "/proc/$ora_pid/comm"; } 2> /dev/null || continue
        case $ora_name in ora_?*_?*) ;; *) continue ;; esac
        # The kernel truncates process names to 15 characters.
        if [ "${ora_name#ora_*_}" != "$ORACLE_SID" ]; then
            [ ${#ora_name} -eq 15 ] || continue
            case $ORACLE_SID in "${ora_name#ora_*_}"*) ;; *) continue ;; esac
        fi
        printf '%s\n' "$ora_pid"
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
    run_query 'SELECT name FROM v$datafile UNION SELECT name FROM v$tempfile UNION SELECT name FROM v$controlfile UNION SELECT member FROM v$logfile' > "$APP_RUN/files.$$" 2>&1 || {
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
}
