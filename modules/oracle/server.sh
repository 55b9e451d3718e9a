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
