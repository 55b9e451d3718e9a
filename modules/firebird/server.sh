# Functions shared by the Firebird (SuperServer) scripts.
# Reads FB_USER, FB_SERVER, FB_DATABASES, FB_PASSWORD_FILE, FB_PORT, FB_UNIT, FB_ALIASES, FB_LOCKS
# and STOP_SECONDS.
# shellcheck shell=sh
FB_USER=${FB_USER:-firebird}
FB_SERVER=${FB_SERVER:-/usr/sbin/firebird}
FB_DATABASES=${FB_DATABASES:-}
FB_PASSWORD_FILE=${FB_PASSWORD_FILE:-/etc/firebird/3.0/SYSDBA.password}
FB_PORT=${FB_PORT:-3050}
FB_UNIT=${FB_UNIT:-auto}
FB_LOCKS=${FB_LOCKS:-/tmp/firebird}
FB_ALIASES=${FB_ALIASES:-/etc/firebird/3.0/databases.conf}
CHECK_SECONDS=${CHECK_SECONDS:-4}
STOP_SECONDS=${STOP_SECONDS:-20}
LOGIN_ERROR="user name and password are not defined"
# Its modification time is that of the last refused login.
REFUSAL_FILE=$APP_RUN/refused-login
# Also read by wait_ready.
export UNIT_USED=

find_server() {
    require_user "$FB_USER"
    [ -x "$FB_SERVER" ] || fail "$FB_SERVER was not found on this node: install Firebird's server (SuperServer), or correct FB_SERVER"
    fb_isql=
    for fb_name in isql-fb /opt/firebird/bin/isql; do
        if [ -z "$fb_isql" ] && has_command "$fb_name"; then fb_isql=$fb_name; fi
    done
    [ -n "$fb_isql" ] || fail "isql-fb is not installed on this node: install Firebird's client programs (Debian: firebird3.0-utils)"
    case $FB_UNIT in
        none) ;;
        auto)
            for fb_unit in firebird3.0.service firebird4.0.service firebird.service firebird-superserver.service; do
                if [ -z "$UNIT_USED" ] && unit_exists "$fb_unit"; then UNIT_USED=$fb_unit; fi
            done
            ;;
        *) use_configured_unit FB_UNIT "$FB_UNIT" ;;
    esac
}

# Prints the PIDs that show that the unit is running, or that of the server started by `launch`.
processes() {
    if [ -n "$UNIT_USED" ]; then unit_processes "$UNIT_USED"; else pid_of_launched firebird; fi
}

# run_isql DATABASE QUERY: connects over TCP, as clients do. Without credentials it uses invalid ones,
# because their refusal still shows that the server responds.
run_isql() (
    ISC_USER=$(read_variable "$FB_USER" "$FB_PASSWORD_FILE" ISC_USER 2> /dev/null)
    ISC_PASSWORD=$(read_variable "$FB_USER" "$FB_PASSWORD_FILE" ISC_PASSWORD 2> /dev/null)
    export ISC_USER="${ISC_USER:-understudy}" ISC_PASSWORD="${ISC_PASSWORD:-unknown}"
    # The client writes to the server's lock directory, so it must not run as root.
    printf 'SET HEADING OFF;\n%s;\n' "$2" | run_with_timeout "$CHECK_SECONDS" "$FB_USER" "$fb_isql" -bail -quiet "localhost/$FB_PORT:$1" 2>&1
)

# run_query DATABASE QUERY: prints the result or the error. A recent refusal of the login is repeated
# without asking the server, which delays its response by 8 s after several failed logins that are
# less than 8 s apart. It would then appear to hang.
run_query() {
    if [ -O "$APP_RUN" ] && [ -n "$(find "$REFUSAL_FILE" -newermt '9 seconds ago' ! -newermt now 2> /dev/null)" ]; then
        print_line "$LOGIN_ERROR"
        return 1
    fi

    query_output=$(run_isql "$1" "$2")
    query_status=$?
    case $query_output in *"$LOGIN_ERROR"*) [ ! -O "$APP_RUN" ] || touch "$REFUSAL_FILE" ;; esac
    print_line "$query_output"
    return "$query_status"
}

# describe_refusal DATABASE ERROR: explains an error with which a working server refuses a client.
# Fails for any other error.
describe_refusal() {
    case $2 in
        *"$LOGIN_ERROR"*) print_line "Firebird refused the login of the check. Put a valid ISC_USER and ISC_PASSWORD in $FB_PASSWORD_FILE on both nodes (mode 0600)" ;;
        *"no permission for"*) print_line "Firebird refused the query of the check in $1. Grant the privilege, or change CHECK_QUERY" ;;
        *"database $1 shutdown"*) print_line "database $1 has been shut down. To end its maintenance, run gfix -online $1" ;;
        *) return 1 ;;
    esac
}

check_sql() {
    [ -n "$(processes)" ] || fail "Firebird is not running"
    for fb_database in $FB_DATABASES; do
        fb_output=$(run_query "$fb_database" "${CHECK_QUERY:-SELECT 1 FROM RDB\$DATABASE}")
        case $? in
            0) continue ;;
            124 | 137) fail "Firebird did not respond for $fb_database within $CHECK_SECONDS s" ;;
        esac
        fb_refusal=$(describe_refusal "$fb_database" "$fb_output") || fail "Firebird, $fb_database: $fb_output"
        report_refusal "$fb_refusal"
    done
}

# shellcheck disable=SC2016 # the names of system tables contain $
forced_writes_query='SELECT MON$FORCED_WRITES FROM MON$DATABASE'
# shellcheck disable=SC2016 # the names of system tables contain $
secondary_files_query='SELECT TRIM(RDB$FILE_NAME) FROM RDB$FILES WHERE RDB$FILE_NAME IS NOT NULL'

# Prints the aliases file without comments.
read_aliases() { [ ! -r "$FB_ALIASES" ] || read_file_for "$FB_USER" "$FB_ALIASES" | sed -E 's/[[:space:]]*(#.*)?$//'; }

# Prints the paths in the output of `read_aliases`. Those that start with a macro such as $(dir_secDb)
# are Firebird's own and are skipped.
extract_paths() { sed -En 's/^[^=]+=[[:space:]]*"?(\/[^"]*)"?$/\1/p'; }

# Checks the databases in FB_DATABASES and in the aliases file.
check_data_locations() {
    for fb_database in $FB_DATABASES; do
        require_replicated FB_DATABASES "$(dirname "$fb_database")"
        [ -f "$fb_database" ] || fail "there is no database $fb_database: create it, or correct FB_DATABASES"
    done
    read_aliases | extract_paths > "$APP_RUN/aliases.$$"
    while IFS= read -r fb_database; do
        check_replicated "database $fb_database" "$(dirname "$fb_database")"
    done < "$APP_RUN/aliases.$$"
    rm -f "$APP_RUN/aliases.$$"
}

report_buffered_writes() {
    report_dangerous_setting "forced writes of $1" off "commits are acknowledged before they reach a disk, so a crash can destroy the database" "run gfix -write sync $1"
}

check_database() {
    if ! fb_output=$(run_query "$1" "$forced_writes_query"); then
        report_unexamined "$(describe_refusal "$1" "$fb_output" || print_line "cannot query the settings of $1: $fb_output")"
        return 0
    fi
    [ "$(print_line "$fb_output" | tr -d ' \n')" != 0 ] || report_buffered_writes "$1"

    fb_more=$(run_query "$1" "$secondary_files_query" | grep '/' || :)
    for fb_file in $fb_more; do
        check_replicated "file $fb_file of $1" "$(dirname "$fb_file")"
    done
}

check_settings() { for fb_database in $FB_DATABASES; do check_database "$fb_database"; done; }

# check_header DATABASE: like check_database, but without a login. The header does not show shadows.
check_header() {
    fb_gstat=$(command -v fbstat || print_line /opt/firebird/bin/gstat)
    if ! fb_header=$(run_with_timeout "$CHECK_SECONDS" "$FB_USER" "$fb_gstat" -header "$1" 2>&1 < /dev/null); then
        report_unexamined "cannot read the header of $1 with $fb_gstat: $fb_header"
        return 0
    fi

    # A secondary file has no attributes of its own.
    print_line "$fb_header" | grep -qx '	Sequence number	*0' || return 0
    print_line "$fb_header" | grep -qE '^	Attributes.*(force write|read only|active shadow)' || report_buffered_writes "$1"
    if print_line "$fb_header" | grep -q '^	Continuation file'; then
        report_unexamined "$1 has secondary files, which may not be replicated. To have them checked, add it to FB_DATABASES"
    fi
}

# filter_databases EXCLUDED: prints the real paths of the replicated files among its input, except for
# the lines of EXCLUDED.
filter_databases() {
    while IFS= read -r fb_database; do
        if [ -f "$fb_database" ] && is_replicated "$fb_database"; then real_path "$fb_database"; fi
    done | sort -u | grep -vxF -e "$1"
}

# A login is tried only for an alias without a block of settings, which may name other users or forbid
# TCP. A file without an alias may be a backup, which a login would change.
check_unlisted_databases() {
    fb_listed=$(for fb_database in $FB_DATABASES; do real_path "$fb_database"; done)
    fb_aliased=$(read_aliases | sed -z 's/[^\n]*[[:space:]]*{[^}]*}//g' | extract_paths | filter_databases "$fb_listed")
    print_line "$fb_aliased" | while IFS= read -r fb_database; do
        [ -z "$fb_database" ] || check_database "$fb_database"
    done

    {
        read_aliases | extract_paths
        directories | while IFS= read -r fb_directory; do find_as "$FB_USER" "$(real_path "$fb_directory")" -iname '*.fdb'; done
    } | filter_databases "$fb_listed$NEWLINE$fb_aliased" | while IFS= read -r fb_database; do
        check_header "$fb_database"
    done
}

# Called by `audit` while the application is running on this node.
audit_application() {
    find_server
    prepare_run_directory
    check_data_locations
    check_settings
    check_unlisted_databases
    audit_check check_sql
}

detect_instance() {
    fb_version=$(print_line "${key_unit:-auto}" | sed 's/^auto$/*/; s/^firebird//; s/\.service$//')
    # shellcheck disable=SC2086 # the version may be a pattern
    set -- /etc/firebird/$fb_version/SYSDBA.password
    [ $# = 1 ] || fail "found several versions in /etc/firebird: choose one with --set unit=firebirdVERSION.service"
    [ -n "$fb_version" ] && [ -d "${1%/*}" ] || return 0
    fb_etc=${1%/*} fb_version=$(basename "${1%/*}")
    report_value unit "firebird$fb_version.service"
    report_value data_directory "/var/lib/firebird/$fb_version/data"
    report_value security_directory "/var/lib/firebird/$fb_version/system"
    report_value security_database "security${fb_version%.*}.fdb"
    report_value config_directory "$fb_etc"
    report_value password_file "$1"
    report_value port "$(sed -n 's/^ *RemoteServicePort *= *\([0-9]*\).*/\1/p' "$fb_etc/service-port.conf" "$fb_etc/firebird.conf" 2> /dev/null | tail -n 1)"
}
