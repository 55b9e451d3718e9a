# What every script of a module shares; POSIX sh, read with `.`.
#
# What must hold: a script ends by itself, says what it does in plain lines (they go to the module's log), leaves no
# process that holds its output open, and can be called again in any state. It needs no systemd, and uses it where it runs.
#
# Scripts are root; the application's user is not. So whatever that user can write is a stranger's word: files of the data,
# settings, links, PID files, names of files and processes, answers. What concerns his files is done with his rights (`as`,
# `line_of`, `found_by`, `empty_directory`, `folder_for`); a process is known by its owner and its program (`servers`); root
# writes only in folders of its own (`own_run`) and follows no link of his (`remove`); files are read, not run (`value_of`).
# shellcheck shell=sh
set -u
# Whatever the caller's is: where root writes, nobody else may.
umask 022

MODULE=${UNDERSTUDY_MODULE:-module}
# Own files of the application's run; nothing in here outlives a reboot.
APP_RUN=${APP_RUN:-/run/understudy-apps/$MODULE}
APP_LOG=${APP_LOG:-/var/log/understudy-apps/$MODULE.log}
# `yes`: a dangerous setting or a directory that is not replicated keeps the application from starting.
STRICT=${STRICT:-no}
PROBLEMS=0
LINE_END='
'
# Seconds between two looks, and between two lines of progress.
LOOK=0.2
PROGRESS=${PROGRESS:-5}

say() { printf '%s\n' "$*"; }
# One line, whatever names are in it.
warn() { printf 'WARNING: %s' "$*" | tr '\n' ' ' >&2 && echo >&2; }
fail() {
    printf 'ERROR: %s' "$*" | tr '\n' ' ' >&2
    echo >&2
    exit 1
}

# True when `stop` is called because the first, clean stop took too long.
forced() { [ "${UNDERSTUDY_FORCE:-0}" = 1 ]; }

has() { command -v "$1" > /dev/null 2>&1; }

# need COMMAND WHAT-TO-DO
need() { has "$1" || fail "the command '$1' is not there: $2"; }

systemd_runs() { [ -d /run/systemd/system ] && has systemctl; }

now() { date +%s; }

# ---- users -----------------------------------------------------------------------------------------------------------

# as USER COMMAND...: becomes the user, without a login session and without leaving a process between. It works in /: the
# module's folder may be closed to him.
as() {
    as_user=$1
    shift
    if [ "$(id -un)" = "$as_user" ]; then
        "$@"
    elif has setpriv; then
        (cd / && exec setpriv --reuid="$as_user" --regid="$(id -g "$as_user")" --init-groups -- "$@")
    elif has runuser; then
        (cd / && exec runuser -u "$as_user" -- "$@")
    else
        fail "cannot become user '$as_user': neither setpriv nor runuser is there (install util-linux)"
    fi
}

# limited SECONDS USER COMMAND...: as the user, killed when it takes longer.
limited() {
    limited_seconds=$1
    limited_user=$2
    shift 2
    as "$limited_user" timeout -k 1 "$limited_seconds" "$@"
}

must_be_user() { id -u "$1" > /dev/null 2>&1 || fail "there is no user '$1' on this node: install the application's package here too"; }

# ---- what the application's user can write ----------------------------------------------------------------------------

# line_of USER NUMBER FILE: one line of his file, read with his rights, so that a link shows nothing that he may not see; for
# two seconds and four kilobytes, since it may be a pipe that nobody writes to, or have no end.
line_of() { limited 2 "$1" head -c 4096 -- "$3" 2> /dev/null | sed -n "$2{p;q}"; }

# found_by USER FOLDER TEST...: what he finds there, one path a line. A name with a line end in it would be read as two.
found_by() {
    found_user=$1
    found_in=$2
    shift 2
    as "$found_user" find "$found_in" -name "*$LINE_END*" -prune -o \( "$@" \) -print 2> /dev/null
}

# empty_directory USER PATH: removes what is in it, not itself. Nothing happens unless it is a real directory.
empty_directory() {
    if [ -d "$2" ] && [ ! -L "$2" ]; then
        as "$1" find "$2" -mindepth 1 -delete
    fi
}

# folder_for USER MODE FOLDER: makes a folder for him where it is missing, with his own rights. Only right in /run, where he may
# not and packages do it at boot, root does: FOLDER must be the module's word there, never that of the application's files.
folder_for() {
    [ ! -d "$3" ] || return 0
    case ${3%/} in
        /run/*/* | /var/run/*/*) ;;
        /run/* | /var/run/*)
            install -d -m "$2" -o "$1" -g "$(id -g "$1")" -- "$3"
            return
            ;;
    esac
    as "$1" mkdir -p -m "$2" -- "$3"
}

# claim_folder USER MODE FOLDER: the same in /tmp and its like, where anybody may have put something under that name before.
claim_folder() {
    if [ -e "$3" ] || [ -L "$3" ]; then
        is_folder_of "$1" "$3" || {
            say "removing $3: it belongs to somebody else"
            rm -rf --one-file-system -- "$3"
        }
    fi
    folder_for "$1" "$2" "$3"
    is_folder_of "$1" "$3" || fail "$3 has to be a folder of user '$1', and somebody else keeps making it: find out who (ls -ld $3)"
}

# is_folder_of USER PATH: a real one, his or root's.
is_folder_of() { [ -n "$(find "$2" -maxdepth 0 -type d \( -user "$1" -o -user 0 \) -print 2> /dev/null)" ]; }

# own_run: APP_RUN is there, and root's alone. What is in one that was not could be anybody's, so it goes.
own_run() {
    if [ -L "$APP_RUN" ] || { [ -e "$APP_RUN" ] && ! roots_alone "$APP_RUN"; }; then
        rm -rf -- "$APP_RUN"
    fi
    own_logs=$(dirname "$APP_LOG")
    mkdir -p -- "$APP_RUN" "$own_logs" || fail "cannot make $APP_RUN and $own_logs"
    if [ -L "$APP_LOG" ] || ! roots_alone "$own_logs"; then
        fail "others than root may write in $own_logs, or $APP_LOG is a link: root would write wherever they like. Name a log in a folder of root's as APP_LOG"
    fi
}

# roots_alone PATH...: nobody but root may write there.
roots_alone() { [ -z "$(find "$@" -maxdepth 0 \( ! -user "$(id -u)" -o ! -type l -perm /022 \) -print 2>&1)" ]; }

# must_be_roots FILE: it decides what root runs, so nobody else may write it, or put another in its place.
must_be_roots() {
    for roots_path in "$1" "$(real_path "$1")"; do
        while [ -n "$roots_path" ]; do
            # In /tmp and its like others cannot replace what is root's.
            { [ -d "$roots_path" ] && [ -O "$roots_path" ] && [ -k "$roots_path" ]; } || roots_alone "$roots_path" ||
                fail "$1 decides what root runs, and others than root may write $roots_path: chown root $roots_path; chmod go-w $roots_path"
            roots_path=${roots_path%/*}
        done
    done
}

# remove PATH: with all that is in it, as root, if it lies where its name says: a link on the way may be the application's.
remove() {
    remove_path=${1%/}
    case $remove_path in
        /var/run/*) remove_path=${remove_path#/var} ;;
        /var/lock/*) remove_path=/run${remove_path#/var} ;;
        /*) ;;
        *)
            warn "'$1' is not removed: name it from the root directory on"
            return
            ;;
    esac
    remove_in=${remove_path%/*}
    [ -d "${remove_in:=/}" ] || return 0
    (
        cd -P -- "$remove_in" || exit 0
        # Wherever this is by now, it is what the name was compared with.
        if [ "$(pwd -P)" = "$remove_in" ]; then
            rm -rf -- "./${remove_path##*/}"
        else
            warn "$1 is not removed: a link leads to $(pwd -P). Name the place itself"
        fi
    )
}

# value_of FILE NAME: what a line NAME=value says, its quotes taken off as a shell does. The file is read, not run.
value_of() {
    sed -n "s/^[[:space:]]*$2=\(.*[^[:space:]]\)[[:space:]]*\$/\1/p" "$1" |
        sed -e '$!d' -e "/^'/{s/^'\(.*\)'\$/\1/;b" -e '}' -e '/^"/{s/^"\(.*\)"$/\1/;s/\\\([$`"\\]\)/\1/g;b' -e '}' -e 's/\\\(.\)/\1/g'
}

# ---- processes -------------------------------------------------------------------------------------------------------

# read_stat PID: sets stat_state, stat_session and stat_since (its start time) from /proc/PID/stat. The name in it may hold
# blanks, brackets and line ends, so counting begins behind its end, in the last line.
read_stat() {
    stat_line=
    { while IFS= read -r stat_part; do stat_line=$stat_part; done < "/proc/$1/stat"; } 2> /dev/null
    [ -n "$stat_line" ] || return 1
    # The rest is numbers and one letter: splitting is what is wanted.
    # shellcheck disable=SC2086 # splits the line into its fields
    set -- ${stat_line##*) }
    stat_state=$1
    stat_session=$4
    stat_since=${20}
}

# since PID: its start time, with the number the identity of a process.
since() { read_stat "$1" && printf '%s\n' "$stat_since"; }

# alive PID: it exists and is not a zombie that nobody has collected yet.
alive() { [ -n "${1:-}" ] && read_stat "$1" && lives; }

# lives: the same of what was read last.
lives() { [ "$stat_state" != Z ] && [ "$stat_state" != X ]; }

# linked LINK PROCESSES TEXT...: those of the processes (/proc/PID, a list of words) whose link reads like one of these. find
# compares: a path with a line end in it never becomes a line here.
linked() {
    linked_link=$1
    linked_of=$2
    shift 2
    [ -n "$linked_of" ] || return 0
    for linked_text; do
        set -- "$@" -o -lname "$linked_text"
        shift
    done
    shift
    # shellcheck disable=SC2046,SC2086 # one argument per process directory
    find $(printf "%s/$linked_link " $linked_of) -maxdepth 0 \( "$@" \) -printf '%p\n' 2> /dev/null | while read -r linked_path; do
        printf '%s\n' "${linked_path%/"$linked_link"}"
    done
}

# literally TEXT: as a pattern that only it matches.
literally() { printf '%s\n' "$1" | sed 's/[][*?\]/\\&/g'; }

# programs PROCESSES NAME...: those whose program is a file of one of these names. The process' own name says nothing: everybody
# can call a process what he likes. A program that was replaced by a newer one is still that one.
programs() {
    programs_of=$1
    shift
    for programs_name; do
        set -- "$@" "*/$programs_name" "*/$programs_name (deleted)"
        shift
    done
    linked exe "$programs_of" "$@"
}

# owned PID UID: by that user, or by root, who starts some servers.
owned() {
    { owned_says "$2" < "/proc/$1/status"; } 2> /dev/null
}

owned_says() {
    while read -r owned_key owned_uid _; do
        if [ "$owned_key" = Uid: ]; then
            [ "$owned_uid" = "$1" ] || [ "$owned_uid" = 0 ]
            return
        fi
    done
    return 1
}

# servers PROCESSES USER NAME...: PIDs of those that are his, run one of these programs, and live.
servers() {
    servers_uid=$(id -u "$2" 2> /dev/null) || return 0
    servers_here=
    for servers_proc in $1; do
        # A container has the same paths in a file system of its own; its processes have numbers of their own, too.
        # shellcheck disable=SC3013 # every sh of Linux has -ef
        if [ "$servers_proc/ns/pid" -ef /proc/self/ns/pid ] && owned "${servers_proc#/proc/}" "$servers_uid" && alive "${servers_proc#/proc/}"; then
            servers_here="$servers_here $servers_proc"
        fi
    done
    shift 2
    for servers_proc in $(programs "$servers_here" "$@"); do
        printf '%s\n' "${servers_proc#/proc/}"
    done
}

# is_server PID USER NAME...: the PID may be any text.
is_server() {
    case $1 in "" | *[!0-9]*) return 1 ;; esac
    server_pid=$1
    shift
    [ -n "$(servers "/proc/$server_pid" "$@")" ]
}

# working_in DIRECTORY USER NAME...: PIDs of his servers whose working directory it is. Servers that change into their data
# directory are found by it whatever became of their PID file, their parent and their socket.
working_in() {
    working_there=$(linked cwd "$(echo /proc/[0-9]*)" "$(literally "$1")")
    shift
    servers "$working_there" "$@"
}

# read_launched NAME: sets launched_pid and launched_since as `launch` noted them. Where others could write, nothing is noted.
read_launched() {
    [ -O "$APP_RUN" ] || return 1
    { read -r launched_pid launched_since < "$APP_RUN/$1.pid"; } 2> /dev/null
}

# in_session_of NAME [PROGRAM...]: PIDs (of these programs, or all) in the session that `launch NAME` made. Workers are found by
# it when their master was killed.
in_session_of() {
    read_launched "$1" || return 0
    # The number was given to another process: nobody of that session is left.
    if alive "$launched_pid" && [ "$stat_since" != "$launched_since" ]; then
        return 0
    fi
    shift
    session_found=
    for session_proc in /proc/[0-9]*; do
        if read_stat "${session_proc#/proc/}" && [ "$stat_session" = "$launched_pid" ] && lives; then
            session_found="$session_found $session_proc"
        fi
    done
    if [ $# -gt 0 ]; then
        session_found=$(programs "$session_found" "$@")
    fi
    for session_proc in $session_found; do
        printf '%s\n' "${session_proc#/proc/}"
    done
}

# real_path PATH: with symbolic links followed. A replicated directory whose file system was cut off answers nothing, and a
# forced stop has to find its processes all the same.
real_path() { readlink -m -- "$1" 2> /dev/null || printf '%s\n' "$1"; }

# signal SIGNAL PID...: a process that has ended already is no error.
signal() {
    signal_name=$1
    shift
    for signal_pid; do
        kill -s "$signal_name" "$signal_pid" 2> /dev/null || :
    done
}

# nobody COMMAND...: the command, which prints PIDs, prints none. It is asked twice: a process may be born behind one look, by a
# parent that had ended when the look came to it.
nobody() { [ -z "$("$@")" ] && [ -z "$("$@")" ]; }

# ended_within SECONDS COMMAND...: true as soon as there is nobody left of whom the command prints PIDs.
ended_within() {
    ended_end=$(($(now) + $1))
    shift
    until nobody "$@"; do
        [ "$(now)" -lt "$ended_end" ] || return 1
        sleep "$LOOK"
    done
}

# killed_within SECONDS COMMAND...: SIGKILL to all of whom the command prints PIDs, and to those born meanwhile, until nobody is
# left.
killed_within() {
    killed_end=$(($(now) + $1))
    shift
    until nobody "$@"; do
        [ "$(now)" -lt "$killed_end" ] || return 1
        # shellcheck disable=SC2046 # one argument per process ID
        signal KILL $("$@")
        sleep "$LOOK"
    done
}

# launch NAME USER COMMAND...: starts a server in the background, in a session of its own and, where systemd runs, in a
# control group of its own (in the caller's it would end with the caller). USER `root`: the server changes its user itself.
launch() {
    launch_name=$1
    launch_user=$2
    shift 2
    own_run
    if [ -e "$APP_LOG" ] && [ "$(stat -c %s "$APP_LOG")" -gt 67108864 ]; then
        mv -f "$APP_LOG" "$APP_LOG.1"
    fi
    if systemd_runs && has systemd-run; then
        launch_unit=understudy-app-$MODULE-$launch_name.service
        systemctl reset-failed "$launch_unit" 2> /dev/null || :
        # When the machine goes down, systemd stops it after understudy, which has stopped it in order by then.
        systemd-run --quiet --collect --unit="$launch_unit" --uid="$launch_user" --property=KillMode=mixed \
            --slice=understudy-applications.slice --property=Before=understudy.service \
            --property="StandardOutput=append:$APP_LOG" --property="StandardError=append:$APP_LOG" "$@" ||
            fail "systemd-run did not start $1"
        launch_pid=$(systemctl show --property=MainPID --value "$launch_unit")
    else
        # The shell becomes the user and then the server: its PID stays.
        (
            exec < /dev/null >> "$APP_LOG" 2>&1
            if [ "$(id -un)" = "$launch_user" ]; then
                exec setsid "$@"
            elif has setpriv; then
                exec setsid setpriv --reuid="$launch_user" --regid="$(id -g "$launch_user")" --init-groups -- "$@"
            fi
            exec setsid runuser -u "$launch_user" -- "$@"
        ) &
        launch_pid=$!
    fi
    printf '%s %s\n' "$launch_pid" "$(since "$launch_pid")" > "$APP_RUN/$launch_name.pid"
}

# launched NAME: prints the PID of what `launch` started if it still lives; a PID that was given to another process since
# is recognised by its start time.
launched() {
    read_launched "$1" || return 0
    if alive "$launched_pid" && [ "$stat_since" = "$launched_since" ]; then
        printf '%s\n' "$launched_pid"
    fi
}

# log_tail: the last lines the server wrote, for a failure's report.
log_tail() {
    if [ -n "${1:-}" ] && has journalctl; then
        journalctl -u "$1" -n 15 --no-pager -o cat 2> /dev/null || :
    fi
    [ -r "$APP_LOG" ] && tail -n 15 "$APP_LOG"
    return 0
}

# wait_ready WHAT IS-READY IS-RUNNING PROGRESS: until the command IS-READY succeeds; fails at once when IS-RUNNING prints
# nothing any more. There is no limit here: recovery takes what it takes, and the module's start_timeout is the limit.
wait_ready() {
    wait_since=$(now)
    wait_last=$wait_since
    wait_dead=0
    until "$2"; do
        # Between the start and the first look a server may be in the middle of becoming itself: two looks in a row count.
        if [ -z "$("$3")" ]; then
            wait_dead=$((wait_dead + 1))
            if [ "$wait_dead" -ge 5 ]; then
                log_tail "${UNIT_USED:-}" >&2
                fail "$1 ended while it was starting: its last lines are above (log: $APP_LOG)"
            fi
        else
            wait_dead=0
        fi
        if [ $(($(now) - wait_last)) -ge "$PROGRESS" ]; then
            wait_last=$(now)
            say "$1 is not ready yet after $((wait_last - wait_since)) s: $("$4")"
        fi
        sleep "$LOOK"
    done
    say "$1 is ready after $(($(now) - wait_since)) s"
}

# ---- systemd ---------------------------------------------------------------------------------------------------------

# own_units UNIT...: nobody but understudy may start the application; says how to undo it.
own_units() {
    systemd_runs || return 0
    for own_unit; do
        case $(systemctl is-enabled "$own_unit" 2> /dev/null || :) in
            enabled)
                if systemctl disable "$own_unit" > /dev/null 2>&1; then
                    say "disabled $own_unit, so that only understudy starts it; to undo: systemctl enable $own_unit"
                else
                    warn "could not disable $own_unit: it may start on the secondary at boot; run: systemctl disable $own_unit"
                fi
                ;;
        esac
    done
}

# unit_is_there UNIT
unit_is_there() { systemd_runs && [ -n "$1" ] && systemctl cat "$1" > /dev/null 2>&1; }

# unit_pid UNIT: its main process, nothing when there is none.
unit_pid() {
    unit_main=$(systemctl show --property=MainPID --value "$1" 2> /dev/null || :)
    [ "${unit_main:-0}" = 0 ] || printf '%s\n' "$unit_main"
}

# start_unit UNIT: asks for it and does not wait, so that progress can be told.
start_unit() {
    systemctl reset-failed "$1" 2> /dev/null || :
    systemctl start --no-block "$1" || fail "systemctl start $1 failed: systemctl status $1 says why"
}

# stop_unit UNIT: a clean stop, or with force a kill after which systemd does not start it again by itself.
stop_unit() {
    if forced; then
        systemctl kill --signal=KILL "$1" 2> /dev/null || :
        systemctl stop --no-block "$1" 2> /dev/null || :
    else
        systemctl stop "$1" || fail "systemctl stop $1 failed: systemctl status $1 says why"
    fi
}

# ---- probe -----------------------------------------------------------------------------------------------------------

# A mirror's `probe` script must report every instance that its `start` script would accept as already running. The daemon
# kills such instances before it mounts the replicated directories.

# report_units UNIT...: reports the systemd units that belong to the application.
report_units() { for report_unit; do say "unit $report_unit"; done; }

# report_running TEXT: reports a running instance, unless TEXT is empty. The daemon reads only 2 KiB, so the line is short.
report_running() { [ -z "$1" ] || say "running $(printf '%s' "$1" | tr '\n' ' ' | cut -c 1-100)"; }

# probe_with FIND LIST: FIND locates the application and may set UNIT_USED; LIST prints its running instances. If FIND fails,
# nothing is reported, because `start` fails in the same way and explains why.
probe_with() {
    (
        "$1" > /dev/null 2>&1
        [ -z "${UNIT_USED:-}" ] || report_units "$UNIT_USED"
        report_running "$("$2")"
    ) || :
}

# ---- directories -----------------------------------------------------------------------------------------------------

# The replicated directories, one a line (they come separated by colons or newlines).
directories() {
    case ${UNDERSTUDY_DIRECTORIES:-} in
        *"
"*) printf '%s\n' "$UNDERSTUDY_DIRECTORIES" ;;
        *) printf '%s\n' "${UNDERSTUDY_DIRECTORIES:-}" | tr ':' '\n' ;;
    esac
}

# replicated PATH: it lies in a replicated directory, with symbolic links followed.
replicated() {
    replicated_path=$(real_path "$1")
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

# must_be_replicated WHAT PATH: names it when the other node would not have it.
must_be_replicated() {
    if ! replicated "$2"; then
        problem "$1 is in $2, which is not replicated: after a failover it is missing. Add a [[replicate]] table with directory = \"$2\" to the module"
    fi
}

# problem TEXT: something that loses data; counted.
problem() {
    warn "$*"
    PROBLEMS=$((PROBLEMS + 1))
}

# dangerous SETTING VALUE CONSEQUENCE CURE
dangerous() { problem "DANGEROUS SETTING $1 = $2: $3. Set $4"; }

# end_of_problems: with STRICT = yes a problem keeps the application from starting.
end_of_problems() {
    if [ "$PROBLEMS" -gt 0 ] && [ "$STRICT" = yes ]; then
        fail "$PROBLEMS problem(s) named above, and STRICT = \"yes\": not started. Cure them, or set STRICT = \"no\" in [variables]"
    fi
    [ "$PROBLEMS" -eq 0 ] || warn "$PROBLEMS problem(s) named above can lose data in a failover; the application runs all the same (STRICT = \"no\")"
}
