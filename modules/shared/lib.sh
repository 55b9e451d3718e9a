# Functions shared by all module scripts. POSIX sh; include it with `.`.
#
# Every script must:
# - terminate on its own, and be safe to call again in any state;
# - report its actions in plain lines, which go to the module's log;
# - leave no process behind that keeps its output open;
# - change files that outlive a reboot only with `edit_file` or `append_line`;
# - use systemd if it is running, and work without it.
#
# Scripts run as root, but the application does not. Everything that the application's user controls
# is untrusted input: data files, settings, symlinks, PID files, file and process names, and server
# responses. Therefore:
# - Access that user's files with that user's privileges (`run_as`, `read_line_as`, `find_as`,
#   `empty_directory`, `create_directory_for`).
# - Identify a process by its owner and executable (`filter_servers`).
# - As root, write only to root's directories (`prepare_run_directory`), and never follow that
#   user's symlinks (`remove_safely`).
# - Check a configured program or settings file before root uses it (`require_root_controlled`).
# - Parse files instead of sourcing them (`read_variable`).
# shellcheck shell=sh
set -u
# Files created by root must not be writable by other users, regardless of the caller's umask.
umask 022

MODULE=${UNDERSTUDY_MODULE:-module}
# Runtime files of the application. They do not survive a reboot.
APP_RUN=${APP_RUN:-/run/understudy-apps/$MODULE}
APP_LOG=${APP_LOG:-/var/log/understudy-apps/$MODULE.log}
# If `yes`, a dangerous setting or an unreplicated directory prevents the application from starting.
STRICT=${STRICT:-no}
PROBLEMS=0
# Set to `yes` by `audit`, which prints problems as conditions instead of warnings.
AUDITING=no
NEWLINE='
'
# Seconds between polls, and between progress messages.
POLL_INTERVAL=0.2
PROGRESS=${PROGRESS:-5}

print_line() { printf '%s\n' "$*"; }
# Warnings and errors take exactly one line, even if they quote names that contain newlines.
warn() { printf 'WARNING: %s' "$*" | tr '\n' ' ' >&2 && echo >&2; }
fail() {
    printf 'ERROR: %s' "$*" | tr '\n' ' ' >&2
    echo >&2
    exit 1
}

# Like fail, but also ends the script from a command substitution, whose caller would take the empty
# output for a result.
abort_script() {
    (fail "$@")
    kill -s TERM $$
    exit 1
}

# Succeeds if this is a forced stop, which follows a clean stop that timed out.
is_forced_stop() { [ "${UNDERSTUDY_FORCE:-0}" = 1 ]; }

has_command() { command -v "$1" > /dev/null 2>&1; }

# require_command COMMAND HINT
require_command() { has_command "$1" || fail "command '$1' was not found: $2"; }

systemd_is_running() { [ -d /run/systemd/system ] && has_command systemctl; }

now() { date +%s; }

# ---- users ---------------------------------------------------------------------------------------

# export_account USER: replaces the variables of root's account with those of USER, which setpriv
# does not do. Call it in a subshell.
export_account() {
    account_entry=$(getent passwd "$1") || fail "there is no user '$1' on this node: create it on every node"
    account_without_shell=${account_entry%:*}
    export USER="${account_entry%%:*}" LOGNAME="${account_entry%%:*}"
    export HOME="${account_without_shell##*:}" SHELL="${account_entry##*:}"
}

# run_as USER COMMAND...: runs the command as USER, without a login session or an intermediate
# process. The working directory is /, because USER may have no access to the module's directory.
run_as() {
    as_user=$1
    shift
    if [ "$(id -un)" = "$as_user" ]; then
        "$@"
    elif has_command setpriv; then
        (cd / && export_account "$as_user" && exec setpriv --reuid="$as_user" --regid="$(id -g "$as_user")" --init-groups -- "$@")
    elif has_command runuser; then
        (cd / && exec runuser -u "$as_user" -- "$@")
    else
        fail "cannot switch to user '$as_user': neither setpriv nor runuser is installed (install util-linux)"
    fi
}

# run_with_timeout SECONDS USER COMMAND...: runs the command as USER and kills it after SECONDS.
run_with_timeout() {
    limited_seconds=$1
    limited_user=$2
    shift 2
    run_as "$limited_user" timeout -k 1 "$limited_seconds" "$@"
}

require_user() { id -u "$1" > /dev/null 2>&1 || fail "there is no user '$1' on this node: install the application's package on every node"; }

# ---- files that the application's user can write -------------------------------------------------

# read_line_as USER NUMBER FILE: prints one line of FILE. The file is read as USER, so a symlink
# cannot expose other files. Reading stops after 2 s or 4 KiB, because FILE may be a FIFO without a
# writer, or endless.
read_line_as() { run_with_timeout 2 "$1" head -c 4096 -- "$3" 2> /dev/null | sed -n "$2{p;q}"; }

# find_as USER DIRECTORY TEST...: runs find as USER and prints one path per line. Names that contain
# a newline are skipped, because they would be read as two paths.
find_as() {
    found_user=$1
    found_directory=$2
    shift 2
    run_as "$found_user" find "$found_directory" -name "*$NEWLINE*" -prune -o \( "$@" \) -print 2> /dev/null
}

# edit_file USER FILE COMMAND...: replaces FILE with the output of COMMAND, which reads the old
# content on its standard input. A missing file is created. After a failure or a power cut, FILE has
# either the old or the new content; after success, the new content is on disk.
#
# Every step runs as USER, so a symlink gives that user no additional access. Pass `root` only for a
# path that root alone controls. ACLs and extended attributes are copied. The edit fails if it would
# change the owner, the mode, the SELinux label, or a group that affects access.
edit_file() {
    edit_user=$1
    shift
    # shellcheck disable=SC2016 # the inner shell expands the parameters
    run_as "$edit_user" sh -euc '
        refuse() {
            printf "cannot edit %s as user %s: %s\n" "$file" "$(id -un)" "$1" >&2
            exit 1
        }
        describe_access() {
            stat -c "%u %a %C" -- "$1" 2> /dev/null || :
            case $(stat -c %a -- "$1") in *00 | *44) ;; *) stat -c %g -- "$1" ;; esac
        }
        file=$(readlink -m -- "$1")
        shift
        directory=${file%/*}/
        prefix=$directory.${file##*/}.understudy-
        # Remove the leftovers of an interrupted edit.
        rm -f -- "$prefix"??????
        new=$(mktemp -- "${prefix}XXXXXX") || refuse "no file can be created in its directory"
        trap "rm -f -- \"\$new\"" EXIT
        if [ -e "$file" ]; then
            [ -f "$file" ] && [ -w "$file" ] || refuse "it is not a writable regular file"
            cp --attributes-only --preserve=all -- "$file" "$new"
            [ "$(describe_access "$new")" = "$(describe_access "$file")" ] ||
                refuse "its owner, group, mode or label would change"
            "$@" < "$file" > "$new"
        else
            # The test also fails for a file that exists, but whose attributes are unreadable.
            names=$(ls -f -- "$directory") || refuse "its directory is unreadable"
            ! printf "%s\n" "$names" | grep -qxF -- "${file##*/}" || refuse "it is unreadable"
            "$@" < /dev/null > "$new"
        fi
        sync -- "$new"
        mv -fT -- "$new" "$file"
        sync -- "$directory"
    ' edit_file "$@"
}

# append_line USER FILE LINE: appends LINE with `edit_file`. FILE may lack a final newline.
append_line() {
    # shellcheck disable=SC2016 # the inner shell expands the parameter
    edit_file "$1" "$2" sh -c 'sed "\$a\\" && printf "%s\n" "$1"' append_line "$3"
}

# empty_directory USER PATH: removes the contents of PATH as USER. Does nothing if PATH is a symlink
# or not a directory.
empty_directory() {
    if [ -d "$2" ] && [ ! -L "$2" ]; then
        run_as "$1" find "$2" -mindepth 1 -delete
    fi
}

# create_directory_for USER MODE DIRECTORY: creates a missing directory as USER. A direct child of
# /run is created by root instead, as packages do at boot, because USER cannot write there. Such a
# path must come from the module's configuration, never from the application's files.
create_directory_for() {
    [ ! -d "$3" ] || return 0
    case ${3%/} in
        /run/*/* | /var/run/*/*) ;;
        /run/* | /var/run/*)
            install -d -m "$2" -o "$1" -g "$(id -g "$1")" -- "$3"
            return
            ;;
    esac
    run_as "$1" mkdir -p -m "$2" -- "$3"
}

# set_aside PATH REASON: moves PATH, which the module has not created, into a new directory next to it.
set_aside() {
    aside_directory=$(mktemp -d -- "${1%/}.kept-XXXXXX") || fail "cannot create a directory next to $1 (see above), which must be moved because $2: rename or remove it"
    mv -- "${1%/}" "$aside_directory/" || fail "cannot move $1 (see above), which is necessary because $2: rename or remove it"
    print_line "moved $1 into $aside_directory, because $2"
}

# claim_directory USER MODE DIRECTORY: like create_directory_for, but for world-writable locations
# such as /tmp, where another user may have taken the name.
claim_directory() {
    if [ -e "$3" ] || [ -L "$3" ]; then
        is_directory_of "$1" "$3" || set_aside "$3" "it is not a directory owned by '$1' or root"
    fi
    create_directory_for "$1" "$2" "$3"
    is_directory_of "$1" "$3" || fail "$3 must be a directory owned by user '$1', but another user keeps recreating it: check its owner (ls -ld $3)"
}

# is_directory_of USER PATH: succeeds if PATH is a directory, not a symlink, owned by USER or root.
is_directory_of() { [ -n "$(find "$2" -maxdepth 0 -type d \( -user "$1" -o -user 0 \) -print 2> /dev/null)" ]; }

# Ensures that APP_RUN exists and that only root can write to it and to the log directory. An
# APP_RUN that other users could write is set aside first, because its contents are untrusted.
prepare_run_directory() {
    if [ -L "$APP_RUN" ] || { [ -e "$APP_RUN" ] && ! only_root_can_write "$APP_RUN"; }; then
        set_aside "$APP_RUN" "users other than root can change it" >&2
    fi
    log_directory=$(dirname "$APP_LOG")
    mkdir -p -- "$APP_RUN" "$log_directory" || fail "cannot create $APP_RUN and $log_directory"
    require_root_controlled "$APP_RUN"
    if [ -L "$APP_LOG" ] || ! only_root_can_write "$log_directory"; then
        fail "unsafe log file: users other than root can write to $log_directory, or $APP_LOG is a symlink. Set APP_LOG to a file in a directory that only root can write"
    fi
}

# only_root_can_write PATH...: succeeds if no other user can write to any of the paths.
only_root_can_write() { [ -z "$(find "$@" -maxdepth 0 \( ! -user "$(id -u)" -o ! -type l -perm /022 \) -print 2>&1)" ]; }

# find_uncontrolled PATH: prints the first object on the way to PATH that is missing or that a user
# other than root can change, including symlinks and their targets. If nothing is printed, only root
# can change the result, so PATH can safely be used afterwards.
find_uncontrolled() (
    case $1 in /*) rest=$1/ ;; *) rest=$PWD/$1/ ;; esac
    resolved=
    links=0
    set -- /
    while [ -n "$rest" ]; do
        name=${rest%%/*}
        rest=${rest#*/}
        [ -n "$name" ] || continue
        set -- "$@" "$resolved/$name"
        if [ -L "$resolved/$name" ] && [ "$links" -lt 40 ]; then
            links=$((links + 1))
            rest=$(readlink -n -- "$resolved/$name" && echo /)$rest
            case $rest in /*) resolved= ;; esac
        else
            resolved=$resolved/$name
        fi
    done
    # In a sticky directory such as /tmp, other users cannot replace root's files. The mode of PATH
    # itself is checked below.
    found=$(find "$@" -maxdepth 0 \( ! -user 0 ! -user "$(id -u)" -o -type d -perm /022 ! -perm -1000 \) -print -quit 2> /dev/null) ||
        found=${found:-$resolved}
    if [ -z "$found" ]; then
        case $(LC_ALL=C ls -ldn -- "${resolved:-/}" 2> /dev/null) in
            [-d]????-??-*) ;;
            # Some installers make programs writable for root's group. An ACL would add a `+`.
            -rwxrwx?-?[\ .]*) [ "$(stat -c %g -- "$resolved")" = 0 ] || found=$resolved ;;
            *) found=${resolved:-/} ;;
        esac
    fi
    printf '%s' "$found"
)

# is_root_controlled PATH: succeeds if PATH is a regular file or a directory that only root can
# modify or replace. Otherwise, `uncontrolled` is the object at fault.
is_root_controlled() { uncontrolled=$(find_uncontrolled "$1") && [ -z "$uncontrolled" ]; }

# require_root_controlled PATH...: fails unless is_root_controlled accepts each path. Use it for
# programs that run as root, and for the files that control them.
require_root_controlled() {
    for trusted_path; do
        [ -f "$trusted_path" ] || [ -d "$trusted_path" ] || fail "cannot use $trusted_path: it is missing, or neither a regular file nor a directory. Create it, or correct module.toml"
        is_root_controlled "$trusted_path" ||
            fail "$trusted_path controls commands that run as root, but users other than root can write $uncontrolled. Move it to a directory of root, or run: chown -h root $uncontrolled; chmod go-w $uncontrolled"
    done
}

# read_file_for USER FILE: prints up to 1 MiB of FILE. Unless only root controls FILE, it is read as
# USER, with a time limit.
read_file_for() {
    if is_root_controlled "$2"; then
        head -c 1048576 -- "$2"
    else
        run_with_timeout 5 "$1" head -c 1048576 -- "$2"
    fi
}

# remove_safely PATH: removes PATH recursively as root, unless a parent directory is a symlink,
# which the application's user may have created.
remove_safely() {
    remove_path=${1%/}
    case $remove_path in
        /var/run/*) remove_path=${remove_path#/var} ;;
        /var/lock/*) remove_path=/run${remove_path#/var} ;;
        /*) ;;
        *)
            warn "'$1' was not removed: the path must be absolute"
            return
            ;;
    esac
    remove_parent=${remove_path%/*}
    [ -d "${remove_parent:=/}" ] || return 0
    (
        cd -P -- "$remove_parent" || exit 0
        # The check and the removal both use the working directory, so a rename between them is
        # harmless.
        if [ "$(pwd -P)" = "$remove_parent" ]; then
            rm -rf -- "./${remove_path##*/}"
        else
            warn "$1 was not removed: a link leads to $(pwd -P). Specify the real path"
        fi
    )
}

# read_variable USER FILE NAME: prints the value of the last NAME=value line, with shell quoting
# removed. The file is read with `read_file_for` and parsed, not executed.
read_variable() {
    read_file_for "$1" "$2" | sed -n "s/^[[:space:]]*$3=\(.*[^[:space:]]\)[[:space:]]*\$/\1/p" |
        sed -e '$!d' -e "/^'/{s/^'\(.*\)'\$/\1/;b" -e '}' -e '/^"/{s/^"\(.*\)"$/\1/;s/\\\([$`"\\]\)/\1/g;b' -e '}' -e 's/\\\(.\)/\1/g'
}

# ---- processes -----------------------------------------------------------------------------------

# read_stat PID: sets stat_state, stat_session and stat_start_time from /proc/PID/stat. The process
# name may contain spaces, parentheses and newlines, so fields are counted from the end of the name,
# in the last line.
read_stat() {
    stat_line=
    { while IFS= read -r stat_part; do stat_line=$stat_part; done < "/proc/$1/stat"; } 2> /dev/null
    [ -n "$stat_line" ] || return 1
    # The remaining fields are numbers and one letter, so word splitting is safe.
    # shellcheck disable=SC2086 # splits the line into its fields
    set -- ${stat_line##*) }
    stat_state=$1
    stat_session=$4
    stat_start_time=${20}
}

# process_start_time PID: prints the start time. Together with the PID, it identifies a process.
process_start_time() { read_stat "$1" && printf '%s\n' "$stat_start_time"; }

# is_alive PID: succeeds if the process exists and is not a zombie.
is_alive() { [ -n "${1:-}" ] && read_stat "$1" && stat_is_alive; }

# Like is_alive, for the process most recently read by read_stat.
stat_is_alive() { [ "$stat_state" != Z ] && [ "$stat_state" != X ]; }

# filter_by_link LINK PROCESSES PATTERN...: prints the processes (a list of /proc/PID paths) whose
# LINK target matches a pattern. find does the matching, so a target that contains a newline is
# never parsed as lines.
filter_by_link() {
    linked_link=$1
    linked_processes=$2
    shift 2
    [ -n "$linked_processes" ] || return 0
    for linked_pattern; do
        set -- "$@" -o -lname "$linked_pattern"
        shift
    done
    shift
    # shellcheck disable=SC2046,SC2086 # one argument per process directory
    find $(printf "%s/$linked_link " $linked_processes) -maxdepth 0 \( "$@" \) -printf '%p\n' 2> /dev/null | while read -r linked_path; do
        printf '%s\n' "${linked_path%/"$linked_link"}"
    done
}

# escape_pattern TEXT: prints a glob pattern that matches only TEXT.
escape_pattern() { printf '%s\n' "$1" | sed 's/[][*?\]/\\&/g'; }

# filter_by_program PROCESSES NAME...: prints the processes whose executable has one of the names,
# even if an upgrade has replaced the file. The process name is not used, because any user can set
# it.
filter_by_program() {
    programs_processes=$1
    shift
    for programs_name; do
        set -- "$@" "*/$programs_name" "*/$programs_name (deleted)"
        shift
    done
    filter_by_link exe "$programs_processes" "$@"
}

# is_owned_by PID UID: succeeds if the process belongs to UID or to root, which starts some servers.
is_owned_by() {
    { status_has_owner "$2" < "/proc/$1/status"; } 2> /dev/null
}

status_has_owner() {
    while read -r owned_key owned_uid _; do
        if [ "$owned_key" = Uid: ]; then
            [ "$owned_uid" = "$1" ] || [ "$owned_uid" = 0 ]
            return
        fi
    done
    return 1
}

# filter_servers PROCESSES USER NAME...: prints the PIDs of the live processes that belong to USER
# (or root) and run one of the named programs.
filter_servers() {
    servers_uid=$(id -u "$2" 2> /dev/null) || return 0
    servers_found=
    for servers_proc in $1; do
        # Skip other PID namespaces: a container can use the same paths in its own file system.
        # shellcheck disable=SC3013 # every Linux sh supports -ef
        if [ "$servers_proc/ns/pid" -ef /proc/self/ns/pid ] && is_owned_by "${servers_proc#/proc/}" "$servers_uid" && is_alive "${servers_proc#/proc/}"; then
            servers_found="$servers_found $servers_proc"
        fi
    done
    shift 2
    for servers_proc in $(filter_by_program "$servers_found" "$@"); do
        printf '%s\n' "${servers_proc#/proc/}"
    done
}

# is_server PID USER NAME...: applies filter_servers to one PID, which may be untrusted text.
is_server() {
    case $1 in "" | *[!0-9]*) return 1 ;; esac
    server_pid=$1
    shift
    [ -n "$(filter_servers "/proc/$server_pid" "$@")" ]
}

# servers_in_directory DIRECTORY USER NAME...: prints the PIDs of USER's servers with that working
# directory. This finds a server that runs in its data directory even if its PID file, parent and
# socket are gone.
servers_in_directory() {
    working_processes=$(filter_by_link cwd "$(echo /proc/[0-9]*)" "$(escape_pattern "$1")")
    shift
    filter_servers "$working_processes" "$@"
}

# launched_unit NAME: prints the name of the transient unit that `launch NAME` uses under systemd.
launched_unit() { print_line "understudy-app-$MODULE-$1.service"; }

# query_main_pid UNIT: prints its main PID, or 0. systemd drops queries while it executes itself again,
# as it does in a package upgrade.
query_main_pid() {
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        systemctl show --property=MainPID --value "$1" 2> /dev/null && return
        sleep 0.3
    done
    systemctl show --property=MainPID --value "$1"
}

# read_launched NAME: sets launched_pid and launched_start_time for the server of `launch NAME`. That
# is the main process of its unit, which anyone may have restarted, or else the recorded process,
# which may have exited. Fails if there is neither.
read_launched() {
    launched_pid=0
    if systemd_is_running; then
        launched_pid=$(query_main_pid "$(launched_unit "$1")") ||
            abort_script "cannot ask systemd about $(launched_unit "$1"): check 'systemctl status'"
    fi
    if [ "${launched_pid:-0}" != 0 ]; then
        launched_start_time=$(process_start_time "$launched_pid")
        return
    fi

    # A directory of another user proves nothing.
    [ -O "$APP_RUN" ] || return 1
    { read -r launched_pid launched_start_time < "$APP_RUN/$1.pid"; } 2> /dev/null || return 1
    # Earlier versions recorded 0 for a unit that had exited at once.
    [ "${launched_pid:-0}" != 0 ]
}

# session_pids NAME [PROGRAM...]: prints the PIDs in the session created by `launch NAME`,
# optionally only those that run one of the programs. This finds workers whose master was killed.
# The launched process is included even if it has not created its session yet.
session_pids() {
    read_launched "$1" || return 0
    # If the PID has been reused, the session has no members left.
    if is_alive "$launched_pid" && [ "$stat_start_time" != "$launched_start_time" ]; then
        return 0
    fi
    shift
    session_found=
    for session_proc in /proc/[0-9]*; do
        read_stat "${session_proc#/proc/}" || continue
        stat_is_alive || continue
        if [ "$stat_session" = "$launched_pid" ] || [ "$session_proc" = "/proc/$launched_pid" ]; then
            session_found="$session_found $session_proc"
        fi
    done
    if [ $# -gt 0 ]; then
        session_found=$(filter_by_program "$session_found" "$@")
    fi
    for session_proc in $session_found; do
        printf '%s\n' "${session_proc#/proc/}"
    done
}

# real_path PATH: resolves symlinks, or prints PATH unchanged if that fails. Every access to a
# fenced replicated directory fails, but a forced stop must still find the processes.
real_path() { readlink -m -- "$1" 2> /dev/null || printf '%s\n' "$1"; }

# signal SIGNAL PID...: sends the signal, ignoring processes that have already exited. SIGCONT
# follows, because a stopped process would not handle the signal.
signal() {
    signal_name=$1
    shift
    for signal_pid; do
        kill -s "$signal_name" "$signal_pid" 2> /dev/null || :
        [ "$signal_name" = KILL ] || kill -s CONT "$signal_pid" 2> /dev/null || :
    done
}

# none_running COMMAND...: succeeds if the command prints no PIDs. It runs twice, because one scan
# can miss both a newly forked child and the parent that exits right afterwards.
none_running() { [ -z "$("$@")" ] && [ -z "$("$@")" ]; }

# wait_for_exit SECONDS COMMAND...: waits until the command prints no PIDs. Fails on timeout.
wait_for_exit() {
    exit_deadline=$(($(now) + $1))
    shift
    until none_running "$@"; do
        [ "$(now)" -lt "$exit_deadline" ] || return 1
        sleep "$POLL_INTERVAL"
    done
}

# kill_and_wait SECONDS COMMAND...: sends SIGKILL to the PIDs that the command prints, repeating
# until it prints none. Fails on timeout.
kill_and_wait() {
    kill_deadline=$(($(now) + $1))
    shift
    until none_running "$@"; do
        [ "$(now)" -lt "$kill_deadline" ] || return 1
        # shellcheck disable=SC2046 # one argument per process ID
        signal KILL $("$@")
        sleep "$POLL_INTERVAL"
    done
}

# check_program_of USER PROGRAM: fails if USER is root and another user controls PROGRAM. A name
# without a directory is found through root's PATH, which is trusted.
check_program_of() {
    case $2 in */*) [ "$(id -u "$1")" != 0 ] || require_root_controlled "$2" ;; esac
}

# print_exec_script WORD...: prints a shell script that executes the command.
print_exec_script() {
    printf exec
    for exec_word; do
        printf " '"
        printf %s "$exec_word" | sed "s/'/'\\\\''/g"
        printf "'"
    done
    printf '\n'
}

# launch NAME USER COMMAND...: starts a server in the background in a new session. Under systemd it
# also gets its own control group, so that it is not terminated with the caller. Pass `root` as USER
# if the server drops privileges itself. Set LAUNCH_STOP_SIGNAL if systemd must not stop it with TERM,
# and LAUNCH_PROPERTIES to further space-separated settings of its unit.
launch() {
    launch_name=$1
    launch_user=$2
    shift 2
    check_program_of "$launch_user" "$1"
    prepare_run_directory
    if [ -e "$APP_LOG" ] && [ "$(stat -c %s "$APP_LOG")" -gt 67108864 ]; then
        mv -f "$APP_LOG" "$APP_LOG.1"
    fi
    # A server may log passwords and queries. Earlier versions let all users read these files.
    (umask 077 && : >> "$APP_LOG") || fail "cannot create the log file $APP_LOG"
    find "$APP_LOG" "$APP_LOG.1" -maxdepth 0 -type f -perm -o=r -exec chmod go= {} + 2> /dev/null || :
    # A new unit would not have the module's host name.
    if systemd_is_running && has_command systemd-run && [ -z "${UNDERSTUDY_HOSTNAME:-}" ]; then
        launch_unit=$(launched_unit "$launch_name")
        rm -f -- "$APP_RUN/$launch_name.pid"
        # The unit outlives its main process while systemd kills the others.
        wait_for_exit 10 filter_busy_unit "$launch_unit" || fail "$launch_unit has not stopped: see 'systemctl status $launch_unit'"
        systemctl reset-failed "$launch_unit" 2> /dev/null || :
        # systemd expands variables in a command, and alters other characters when it is reloaded.
        case $* in
            *[!A-Za-z0-9\ ,./:=@_+-]*)
                launch_script=$APP_RUN/$launch_name.command
                { print_exec_script "$@" > "$launch_script" && chmod 644 "$launch_script"; } || fail "cannot write $launch_script: check the free space"
                set -- /bin/sh "$launch_script"
                ;;
        esac
        for launch_property in ${LAUNCH_PROPERTIES:-}; do set -- "--property=$launch_property" "$@"; done
        # At shutdown, systemd stops this unit after understudy, which has already stopped the
        # server cleanly.
        systemd-run --quiet --collect --unit="$launch_unit" --uid="$launch_user" --property=KillMode=mixed \
            --property="KillSignal=SIG${LAUNCH_STOP_SIGNAL:-TERM}" \
            --slice=understudy-applications.slice --property=Before=understudy.service \
            --property="StandardOutput=append:$APP_LOG" --property="StandardError=append:$APP_LOG" "$@" ||
            fail "systemd-run failed to start $launch_unit"
        record_start
    else
        # Each step uses exec, so the server keeps the subshell's PID.
        (
            exec < /dev/null >> "$APP_LOG" 2>&1
            if [ "$(id -un)" = "$launch_user" ]; then
                exec setsid "$@"
            elif has_command setpriv; then
                export_account "$launch_user"
                exec setsid setpriv --reuid="$launch_user" --regid="$(id -g "$launch_user")" --init-groups -- "$@"
            fi
            exec setsid runuser -u "$launch_user" -- "$@"
        ) &
        launch_pid=$!
        printf '%s %s\n' "$launch_pid" "$(process_start_time "$launch_pid")" > "$APP_RUN/$launch_name.pid"
    fi
}

# pid_of_launched NAME: prints the PID of the process started by `launch NAME` if it is still alive.
# PID reuse is detected by the start time.
pid_of_launched() {
    read_launched "$1" || return 0
    if is_alive "$launched_pid" && [ "$stat_start_time" = "$launched_start_time" ]; then
        printf '%s\n' "$launched_pid"
    fi
}

# has_launched_stopped NAME PROCESSES: succeeds if the command prints no PIDs, and systemd is not about to start
# the server of `launch NAME` again.
has_launched_stopped() { ! unit_has_job "$(launched_unit "$1")" && [ -z "$(pid_of_launched "$1")" ] && none_running "$2"; }

# cancel_restart NAME: keeps systemd from starting the server of `launch NAME` again, after a stop
# that does not use `stop_launched`.
cancel_restart() {
    unit_has_job "$(launched_unit "$1")" || return 0
    systemctl stop --no-block "$(launched_unit "$1")" || fail "cannot cancel the restart of $(launched_unit "$1"): stop it with systemctl"
}

# stop_launched NAME SIGNAL TARGETS PROCESSES: sends the signal to the PIDs that the command TARGETS
# prints, and waits until PROCESSES prints none. If systemd was restarting the server, the new one is
# signalled too. The module's stop_timeout limits the wait.
#
# `systemctl stop` would deadlock at shutdown, when the unit stops only after understudy.
stop_launched() {
    stopped_pid=$(pid_of_launched "$1")
    # shellcheck disable=SC2046 # one argument per process ID
    signal "$2" $("$3")

    until has_launched_stopped "$1" "$4"; do
        sleep "$POLL_INTERVAL"
        current_pid=$(pid_of_launched "$1")
        if [ -n "$current_pid" ] && [ "$current_pid" != "$stopped_pid" ]; then
            stopped_pid=$current_pid
            signal "$2" "$current_pid"
        fi
    done
}

# log_tail [UNIT]: prints the server's last log lines, for an error report.
log_tail() {
    if [ -n "${1:-}" ] && has_command journalctl; then
        journalctl -u "$1" -n 15 --no-pager -o cat 2> /dev/null || :
    fi
    [ -r "$APP_LOG" ] && tail -n 15 "$APP_LOG"
    return 0
}

# wait_ready LABEL IS-READY IS-RUNNING PROGRESS: waits until the command IS-READY succeeds, and
# fails if IS-RUNNING stops printing anything. Recovery can take arbitrarily long, so the only time
# limit is the module's start_timeout.
wait_ready() {
    wait_started=$(now)
    wait_last=$wait_started
    wait_misses=0
    wait_rounds=0
    until "$2"; do
        # Clients of a virtual IP wait for the result, so a quick start is tested more often.
        wait_pause=$POLL_INTERVAL
        wait_rounds=$((wait_rounds + 1))
        if [ -n "${UNDERSTUDY_VIRTUAL_IPS:-}" ] && [ $(($(now) - wait_started)) -lt 3 ]; then
            wait_pause=0.02
            if [ $((wait_rounds % 10)) -ne 0 ]; then
                sleep "$wait_pause"
                continue
            fi
        fi
        # A server can be briefly undetectable while it starts, so fail only after five consecutive
        # misses.
        if [ -z "$("$3")" ] && ! unit_has_job "${UNIT_USED:-}"; then
            wait_misses=$((wait_misses + 1))
            if [ "$wait_misses" -ge 5 ]; then
                log_tail "${UNIT_USED:-}" >&2
                if [ -n "${UNIT_USED:-}" ]; then wait_log="journalctl -u $UNIT_USED"; else wait_log=$APP_LOG; fi
                fail "$1 exited during startup: its last log lines are above (see $wait_log)"
            fi
        else
            wait_misses=0
        fi
        if [ $(($(now) - wait_last)) -ge "$PROGRESS" ]; then
            wait_last=$(now)
            print_line "$1 is not ready yet after $((wait_last - wait_started)) s: $("$4")"
        fi
        sleep "$wait_pause"
    done
    # The daemon holds new connections until this file exists, or else until the script exits.
    [ -z "${UNDERSTUDY_READY_FILE:-}" ] || true 2> /dev/null > "$UNDERSTUDY_READY_FILE" || :
    print_line "$1 is ready after $(($(now) - wait_started)) s"
}

# ---- systemd -------------------------------------------------------------------------------------

# disable_units UNIT...: disables the units so that only understudy starts the application, and logs
# how to undo this.
disable_units() {
    systemd_is_running || return 0
    for disable_unit; do
        case $(systemctl is-enabled "$disable_unit" 2> /dev/null || :) in
            enabled)
                if systemctl disable "$disable_unit" > /dev/null 2>&1; then
                    # systemctl does not flush, so a power cut could enable the unit again.
                    find /etc/systemd/system -maxdepth 1 -type d -exec sync -- {} + 2> /dev/null || :
                    print_line "disabled $disable_unit, so that only understudy starts it; to undo: systemctl enable $disable_unit"
                else
                    warn "could not disable $disable_unit: it may start on the secondary at boot; run: systemctl disable $disable_unit"
                fi
                ;;
        esac
    done
}

# unit_exists UNIT: succeeds if systemd has the unit.
unit_exists() {
    systemd_is_running && [ -n "$1" ] && systemctl cat "$1" > /dev/null 2>&1
}

# use_configured_unit VARIABLE UNIT: sets UNIT_USED, unless systemd is not running. Fails if the unit
# is missing, or is the daemon's, which the scripts would otherwise stop.
use_configured_unit() {
    [ "${2%.service}" != understudy ] || fail "$2 is the unit of understudy itself: name the application's unit in $1"
    systemd_is_running || return 0
    unit_exists "$2" || fail "systemd unit '$2' was not found on this node: install the application, or correct $1"
    UNIT_USED=$2
}

# unit_has_job UNIT: succeeds while systemd has yet to complete a start or restart of the unit, which
# may wait for other units.
unit_has_job() {
    [ -n "$1" ] && systemd_is_running && systemctl list-jobs --no-legend -- "$1" 2> /dev/null | grep -qE ' (re)?start '
}

# filter_busy_unit UNIT: prints the unit unless it has stopped completely.
filter_busy_unit() {
    case $(systemctl is-active "$1" 2> /dev/null) in active | activating | deactivating | reloading) print_line "$1" ;; esac
}

# Records that `start` has succeeded, so that later changes of the unit have another cause. Call it
# if systemd completes the start of the unit before the server responds.
record_start() { prepare_run_directory && now > "$APP_RUN/start-time"; }

# is_being_restarted UNIT: succeeds while systemd restarts the unit on request, unless one step of
# that has taken RESTART_SECONDS. After `record_start`, the server's own start is a further step. A
# restart after a crash does not count.
is_being_restarted() {
    systemd_is_running || return 1
    # With a job, any change of the unit counts. Without one, only a change after our own start does.
    restart_after=0
    unit_has_job "$1" || restart_after=$(cat "$APP_RUN/start-time" 2> /dev/null) || return 1

    restart_state=$(LC_ALL=C TZ=UTC systemctl show --property=ActiveState,NRestarts,StateChangeTimestamp "$1") || return 1
    if [ "$restart_after" = 0 ]; then
        # A requested restart resets the number of crashes only after it has stopped the unit.
        print_line "$restart_state" | grep -qx -e ActiveState=deactivating -e NRestarts=0 || return 1
    else
        print_line "$restart_state" | grep -qxE 'ActiveState=(deactivating|activating|active)' || return 1
        print_line "$restart_state" | grep -qx NRestarts=0 || return 1
    fi

    restart_step=$(print_line "$restart_state" | sed -n 's/^StateChangeTimestamp=//p')
    [ -n "$restart_step" ] || return 1
    restart_step=$(date -d "$restart_step" +%s) || return 1
    [ "$restart_step" -gt "$restart_after" ] && [ $(($(now) - restart_step)) -lt "${RESTART_SECONDS:-120}" ]
}

# run_check NAME FUNCTION: runs a health check of UNIT_USED, or else of the server of `launch NAME`.
# A failure is ignored during a restart from outside, such as that of a package upgrade.
run_check() {
    check_output=$("$2" 2>&1)
    check_status=$?

    check_unit=${UNIT_USED:-$(launched_unit "$1")}
    if [ "$check_status" != 0 ] && is_being_restarted "$check_unit"; then
        warn "systemd is restarting $check_unit"
        return 0
    fi
    [ -z "$check_output" ] || print_line "$check_output" >&2
    return "$check_status"
}

# Prints the seconds since a check first found the application paused by one of its own tools.
measure_pause() {
    prepare_run_directory
    [ -s "$APP_RUN/paused-since" ] || now > "$APP_RUN/paused-since"
    print_line $(($(now) - $(cat "$APP_RUN/paused-since")))
}

forget_pause() { rm -f -- "$APP_RUN/paused-since"; }

# unit_pid UNIT: prints the unit's main PID, or nothing if it has none. A running unit may have none,
# so use `unit_processes` to find out whether it runs.
unit_pid() {
    unit_main=$(systemctl show --property=MainPID --value "$1" 2> /dev/null || :)
    [ "${unit_main:-0}" = 0 ] || printf '%s\n' "$unit_main"
}

# unit_processes UNIT: prints the unit's main PID, or all its PIDs if it runs without one. systemd has to
# guess the main process of a forking service that has no PIDFile=, and fails if Apache pipes a log.
unit_processes() {
    unit_pid "$1" | grep . && return

    # In the other states, the unit has only helpers such as ExecStartPre=, or leftovers.
    case $(systemctl show --property=SubState --value "$1" 2> /dev/null) in
        running | exited | reload* | stop | stop-sig*) ;;
        *) return 0 ;;
    esac
    unit_cgroup=$(systemctl show --property=ControlGroup --value "$1" 2> /dev/null || :)
    [ -n "${unit_cgroup#/}" ] || return 0

    # The second directory is that of cgroup v1. A process of another PID namespace is listed as 0.
    find "/sys/fs/cgroup$unit_cgroup" "/sys/fs/cgroup/systemd$unit_cgroup" -name cgroup.procs -exec cat {} + 2> /dev/null |
        sed '/^0$/d'
}

# disable_sockets_of UNIT: stops and disables the socket units that start UNIT for a client.
disable_sockets_of() {
    for socket_unit in $(systemctl show --property=TriggeredBy --value "$1" 2> /dev/null); do
        case $socket_unit in
            *.socket)
                # During a shutdown, this job waits for understudy to stop, so waiting for it would
                # deadlock. Once the job is queued, no client can start UNIT, and systemd completes
                # the job before it starts UNIT.
                systemctl stop --no-block "$socket_unit" ||
                    warn "could not stop $socket_unit: a client may start $1; run: systemctl stop $socket_unit"
                is_forced_stop || disable_units "$socket_unit"
                ;;
        esac
    done
}

# start_unit UNIT: starts the unit without waiting, so that the caller can report progress.
start_unit() {
    systemctl reset-failed "$1" 2> /dev/null || :
    systemctl start --no-block "$1" || fail "systemctl start $1 failed: see 'systemctl status $1'"
}

# stop_unit UNIT: stops the unit cleanly. A forced stop kills it and prevents systemd from
# restarting it.
stop_unit() {
    if is_forced_stop; then
        systemctl kill --signal=KILL "$1" 2> /dev/null || :
        systemctl stop --no-block "$1" 2> /dev/null || :
    else
        # systemd resumes stopped processes only after ExecStop=, which may wait for them.
        systemctl kill --signal=CONT "$1" 2> /dev/null || :
        systemctl stop "$1" || fail "systemctl stop $1 failed: see 'systemctl status $1'"
    fi
}

# report_value KEY VALUE: gives a key of a new module this value, unless $key_KEY already has one.
report_value() { [ -z "$2" ] || eval "[ -n \"\${key_$1:-}\" ] || { key_$1=\$2; printf '$1=%s\\0' \"\$2\"; }"; }

# list_listeners t|x: prints the TCP or Unix addresses on which $server_pid listens.
list_listeners() { ss -Hlnp"$1" | sed -n "/,pid=$server_pid,/s/^.*LISTEN *[0-9]* *[0-9]* *\([^ ]*\).*/\1/p"; }

# find_server_pid UNIT: sets server_pid to the unit's only or main process, or else to the first one
# that listens. Fails if there is none.
find_server_pid() {
    server_pids=$(unit_processes "$1")
    [ -n "$server_pids" ] || return 1
    require_command ss "install iproute2"

    for server_pid in $server_pids; do
        if [ "$server_pid" = "$server_pids" ] || [ -n "$(list_listeners t)$(list_listeners x)" ]; then return 0; fi
    done
    return 1
}

# Reports the user, port and working directory of the server of $key_unit; fails if there is none.
# That user can choose the directory, so it must be in a tree that root has given to the user.
detect_running_server() {
    find_server_pid "${key_unit:-auto}" || return 1
    server_user=$(stat -c %U "/proc/$server_pid") server_data=$(readlink "/proc/$server_pid/cwd")
    server_tree=$(find_uncontrolled "$server_data")
    [ -n "${key_data_directory:-}" ] || { [ "$(stat -c %U -- "$server_tree" "$server_data" 2>&1 | uniq)" = "$server_user" ] && only_root_can_write "${server_tree%/*}/"; } ||
        fail "$key_unit runs in a directory that root has not assigned to $server_user: name its data with --set data_directory=DIR"
    report_value user "$server_user"
    report_value data_directory "$server_data"
    report_value port "$(list_listeners t | sed 's/.*://' | sort -n | head -n 1)"
}

# ---- probe ---------------------------------------------------------------------------------------

# A mirror's `probe` script must report every instance that its `start` script would accept as
# already running. The daemon kills such instances before it mounts the replicated directories.

# report_units UNIT...: reports the systemd units that belong to the application.
report_units() { for report_unit; do print_line "unit $report_unit"; done; }

# report_running TEXT: reports a running instance, unless TEXT is empty. The daemon reads only 2
# KiB, so the line is short.
report_running() { [ -z "$1" ] || print_line "running $(printf '%s' "$1" | tr '\n' ' ' | cut -c 1-100)"; }

# report_obstacle TEXT: reports why the application could not start here, unless TEXT is empty.
report_obstacle() { [ -z "$1" ] || print_line "obstacle $(printf '%s' "$1" | tr '\n' ' ' | cut -c 1-300)"; }

# probe_with FIND LIST: FIND locates the application and may set UNIT_USED; LIST prints its running
# instances. If FIND fails, so would `start`, which is reported as an obstacle.
probe_with() {
    (
        "$1" > /dev/null 2>&1
        [ -z "${UNIT_USED:-}" ] || report_units "$UNIT_USED"
        report_running "$("$2")"
    ) && return
    # Except in a forced stop, FIND may need the data, which a secondary cannot see in a volume.
    is_forced_stop || [ -z "${UNDERSTUDY_VOLUMES:-}" ] || return 0
    report_obstacle "$("$1" 2>&1 | sed -n 's/^ERROR: //p')"
}

# ---- directories ---------------------------------------------------------------------------------

# Prints the replicated directories, one per line. A name that contains a colon is split.
directories() { printf '%s\n' "${UNDERSTUDY_DIRECTORIES:-}" | tr ':' '\n'; }

# is_replicated PATH: succeeds if PATH, with symlinks resolved, is in a replicated directory.
is_replicated() {
    replicated_path=$(real_path "$1")
    # Search the unsplit list first, which also finds a directory whose name contains a colon.
    replicated_ancestor=$replicated_path/
    while [ "$replicated_ancestor" != "${replicated_ancestor%/*}" ]; do
        replicated_ancestor=${replicated_ancestor%/*}
        case :${UNDERSTUDY_DIRECTORIES:-}: in *:"${replicated_ancestor:-/}":*) return 0 ;; esac
    done
    directories | {
        while IFS= read -r replicated_dir; do
            [ -n "$replicated_dir" ] || continue
            replicated_dir=$(real_path "$replicated_dir")
            case $replicated_path/ in
                "$replicated_dir"/*) exit 0 ;;
            esac
        done
        exit 1
    }
}

# is_declared_local PATH: succeeds if PATH, with or without resolving symlinks, is in `local_paths`.
is_declared_local() {
    for local_path in "$1/" "$(real_path "$1")/"; do
        case $local_path in */../*) continue ;; esac
        while [ "$local_path" != "${local_path%/*}" ]; do
            local_path=${local_path%/*}
            case :${UNDERSTUDY_LOCAL_PATHS:-}: in *:"${local_path:-/}":* | *:"${local_path:-/}/":*) return 0 ;; esac
        done
    done
    return 1
}

# check_replicated DESCRIPTION PATH: reports a problem if PATH is not replicated.
check_replicated() {
    is_replicated "$2" ||
        report_unreplicated "$2" "$1 is in $2, which is not replicated, so a failover leaves it behind. It needs a [[replicate]] table with directory = \"$2\""
}

# warn_if_label_is_fixed PATH: warns if PATH cannot be given the SELinux label of a container or guest.
warn_if_label_is_fixed() {
    if [ "$AUDITING" = no ] && grep -qs 1 /sys/fs/selinux/enforce && stat -f -c %T "$1" | grep -q '^fuse'; then
        warn "$1 is in a replicated directory, so its SELinux label cannot be changed. If access is denied, move the directory into a volume with 'understudy volume create --from'"
    fi
}

# require_replicated VARIABLE PATH: fails if PATH, the application's main data, is not replicated.
# Regardless of STRICT, such a module would protect nothing while its status is OK.
require_replicated() {
    is_replicated "$2" || fail "application not started: $1 places its data in $2, which is not replicated, so a failover would lose it. Correct $1, or add a [[replicate]] table with directory = \"$2\" to the module"
}

# report_condition CODE TEXT: warns about a condition that can lose data, and counts it.
report_condition() {
    if [ "$AUDITING" = yes ]; then
        printf 'condition %s %s' "$1" "$2" | tr '\n' ' ' && echo
    else
        warn "$2"
    fi
    PROBLEMS=$((PROBLEMS + 1))
}

# report_unreplicated PATH TEXT: reports data in PATH, unless the module declares it as local.
report_unreplicated() { is_declared_local "$1" || report_condition unreplicated_data "$2"; }

# report_unexamined TEXT: reports that the settings could not be examined, which `audit` must not
# mistake for a good result.
report_unexamined() {
    if [ "$AUDITING" = yes ]; then report_condition status_unknown "$1"; else warn "$1"; fi
}

# report_unlocated_files TEXT: the same for the locations of the data. It fails the audit, so that
# earlier conditions remain and a switchover needs confirmation.
report_unlocated_files() {
    if [ "$AUDITING" = yes ]; then fail "$1"; else warn "$1"; fi
}

# report_refusal TEXT: reports that the server has refused the login or the query of a check. The
# check must then pass: the server is alive, and neither a restart nor a move would admit it.
report_refusal() { report_unexamined "$1"; }

# audit_check FUNCTION: runs a check during the audit, so that its refusals appear in the status.
# Its failure is left to the check itself.
audit_check() { ("$1") 2> /dev/null || :; }

# report_problem TEXT: reports a setting that can lose data.
report_problem() { report_condition unsafe_setting "$*"; }

# report_dangerous_setting SETTING VALUE CONSEQUENCE FIX
report_dangerous_setting() { report_problem "DANGEROUS SETTING $1 = $2: $3. To fix this, $4"; }

# Summarises the reported problems. With STRICT = yes, any problem fails the start.
summarize_problems() {
    [ "$AUDITING" = no ] || return 0
    if [ "$PROBLEMS" -gt 0 ] && [ "$STRICT" = yes ]; then
        fail "application not started: STRICT = \"yes\", and the warnings above report settings that can lose data ($PROBLEMS in total). Fix them, or set STRICT = \"no\" in [variables]"
    fi
    [ "$PROBLEMS" -eq 0 ] || warn "the settings reported above ($PROBLEMS in total) can lose data in a failover; continuing because STRICT = \"no\""
}
