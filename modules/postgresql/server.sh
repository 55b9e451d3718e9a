# PostgreSQL: what start, stop and check-sql share. Reads PG_DATA, PG_USER, PG_CONFIG, PG_BIN, PG_UNIT, PG_OPTIONS, PG_CLIENTS.
# shellcheck shell=sh
PG_USER=${PG_USER:-postgres}
PG_CONFIG=${PG_CONFIG:-}
PG_BIN=${PG_BIN:-}
PG_UNIT=${PG_UNIT:-auto}
PG_OPTIONS=${PG_OPTIONS:-}
PG_CLIENTS=${PG_CLIENTS:-}
CHECK_SECONDS=${CHECK_SECONDS:-4}
# Read by wait_ready as well.
export UNIT_USED=

# What follows from the data directory: version, programs, configuration, unit.
find_server() {
    [ -n "${PG_DATA:-}" ] || fail "PG_DATA is not set: name the data directory in [variables] of module.toml"
    pg_real_data=$(real_path "$PG_DATA")
    # A forced stop needs nothing but the processes, and may find the data cut off.
    if forced && [ ! -f "$PG_DATA/PG_VERSION" ]; then
        pg_of_debian=no
        find_unit
        return
    fi
    [ -f "$PG_DATA/PG_VERSION" ] || fail "$PG_DATA holds no PostgreSQL data (no PG_VERSION): create it with initdb, or correct PG_DATA"
    must_be_user "$PG_USER"
    pg_version=$(line_of "$PG_USER" 1 "$PG_DATA/PG_VERSION")
    # It becomes part of paths and of a unit's name.
    case $pg_version in
        "" | *[!0-9.]* | .*) fail "$PG_DATA/PG_VERSION does not name a version of PostgreSQL" ;;
    esac
    # Debian: /var/lib/postgresql/VERSION/CLUSTER belongs to /etc/postgresql/VERSION/CLUSTER and its instance unit.
    pg_cluster=${PG_DATA##*/}
    pg_etc=/etc/postgresql/$pg_version/$pg_cluster
    pg_of_debian=no
    if [ "$PG_DATA" = "/var/lib/postgresql/$pg_version/$pg_cluster" ] && [ -f "$pg_etc/postgresql.conf" ]; then
        pg_of_debian=yes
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
    if [ -z "$PG_BIN" ] && has postgres; then
        PG_BIN=$(dirname "$(command -v postgres)")
    fi
    [ -x "$PG_BIN/postgres" ] || fail "the programs of PostgreSQL $pg_version are not on this node: install them, or name their directory as PG_BIN"
}

find_unit() {
    case $PG_UNIT in
        none) ;;
        auto)
            pg_version=${pg_version:-$(printf '%s' "$PG_DATA" | sed -n 's/.*\/\([0-9][0-9]*\)\/[^/]*$/\1/p')}
            if [ "$pg_of_debian" = yes ] || [ "$PG_DATA" = "/var/lib/postgresql/$pg_version/${PG_DATA##*/}" ]; then
                pg_candidates="postgresql@$pg_version-${PG_DATA##*/}.service"
            elif [ "$PG_DATA" = "/var/lib/pgsql/$pg_version/data" ]; then
                pg_candidates="postgresql-$pg_version.service"
            elif [ "$PG_DATA" = /var/lib/pgsql/data ]; then
                pg_candidates=postgresql.service
            else
                pg_candidates=
            fi
            if unit_is_there "$pg_candidates"; then
                UNIT_USED=$pg_candidates
            fi
            ;;
        *)
            if systemd_runs; then
                unit_is_there "$PG_UNIT" || fail "systemd knows no unit '$PG_UNIT': correct PG_UNIT, or set it to \"auto\" or \"none\""
                UNIT_USED=$PG_UNIT
            fi
            ;;
    esac
}

# setting NAME: as the configuration files say, with the server down or up.
setting() {
    # PG_OPTIONS is a list of words.
    # shellcheck disable=SC2086 # the setting is a list of words
    as "$PG_USER" "$PG_BIN/postgres" -D "$PG_DATA" ${PG_CONFIG:+-c "config_file=$PG_CONFIG"} $PG_OPTIONS -C "$1" 2> /dev/null
}

# pid_file LINE: what the server says of itself: its PID in line 1, port 4, socket directory 5, address 6, state 8.
pid_file() { line_of "$PG_USER" "$1" "$PG_DATA/postmaster.pid"; }

# The postmaster, if the PID file's process is one and works in this directory.
postmaster() {
    pg_pid=$(pid_file 1)
    if is_server "$pg_pid" "$PG_USER" postgres && [ "$(readlink "/proc/$pg_pid/cwd")" = "$pg_real_data" ]; then
        printf '%s\n' "$pg_pid"
    fi
}

# Every process of this server, with a postmaster or without.
processes() { working_in "$pg_real_data" "$PG_USER" postgres; }

# psql as the database's owner: nothing of a user's own configuration counts.
ask() {
    # The socket's directory, or an address when it has no socket.
    ask_host=$(pid_file 5)
    ask_port=$(pid_file 4)
    [ -n "$ask_host" ] || ask_host=$(pid_file 6)
    case $ask_host in "*" | 0.0.0.0) ask_host=127.0.0.1 ;; "::") ask_host=::1 ;; esac
    [ -n "$ask_port" ] || {
        printf 'the server is not running\n' >&2
        return 1
    }
    PGCONNECT_TIMEOUT=$CHECK_SECONDS limited "$CHECK_SECONDS" "$PG_USER" "$PG_BIN/psql" -X -q -A -t -w -v ON_ERROR_STOP=1 \
        -h "$ask_host" -p "$ask_port" -d "${PG_DATABASE:-postgres}" -c "SET statement_timeout = '${CHECK_SECONDS}s'" -c "$1"
}
