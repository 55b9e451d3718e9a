# shellcheck shell=bash
# Functions shared by tests/run and the scripts in this directory.
#
# tests/run passes its options in the environment:
#   RUNNER_LOGS     directory for logs and results
#   RUNNER_FILTERS  name filters, one per line; empty selects every test
#   RUNNER_SUBSET   set if a shard or earlier results restrict the run further
#   RUNNER_RECORD   directory for the lasting record of this run; only in the full tier

# One line per test, with the fields of `record` separated by tabs.
RESULTS=$RUNNER_LOGS/results.tsv
# One line per test to run: position in the run, name, working directory and test program.
# shellcheck disable=SC2034 # Used by the scripts that include this file.
QUEUE=$RUNNER_LOGS/queue.tsv
# The jobs that run one at a time, after all others.
# shellcheck disable=SC2034 # Used by the scripts that include this file.
EXCLUSIVE_JOBS=$RUNNER_LOGS/exclusive.tsv
# The names of all tests, whether selected or not.
# shellcheck disable=SC2034 # Used by the scripts that include this file.
INVENTORY=$RUNNER_LOGS/tests.txt

# Appends one result. It is a single short write, so concurrent results do not interleave.
# Arguments: passed|failed|skipped, test name, duration in seconds, [reason], [log file], [CPU seconds]
record() {
    printf '%s\t%s\t%s\t%s\t%s\t%s\n' "$1" "$2" "$3" "${4:-}" "${5:-}" "${6:-}" >> "$RESULTS"
}

# Like `record`, but also adds to the lasting record (records.sh). Problems of one invocation, such as
# a failed download or a mistyped filter, do not belong there.
record_test() {
    local kept_log=''
    record "$@"
    [ -n "${RUNNER_RECORD:-}" ] || return 0
    [ "$1" != failed ] || kept_log=${RUNNER_RECORD##*/}/${2//[:\/]/.}.log
    RESULTS=$RUNNER_RECORD/results.tsv record "${@:1:4}" "$kept_log" "${6:-}"
    [ -z "$kept_log" ] || cp "$5" "$RUNNER_RECORD/../$kept_log"
}

# Sets `result` and `reason` for a test that has ended. Reads $UNDERSTUDY_SKIP_LOG.
# Arguments: exit status, log file, true if libtest ran the test
# shellcheck disable=SC2034 # The caller reads the result.
classify_test() {
    local status=$1 log=$2 is_libtest=$3 skip_kind='' skip_reason=''
    if [ -s "$UNDERSTUDY_SKIP_LOG" ]; then
        IFS=$'\t' read -r skip_kind skip_reason < "$UNDERSTUDY_SKIP_LOG"
    fi

    result=failed reason=''
    if [ "$status" -gt 128 ]; then
        reason="killed by signal $((status - 128))"
    elif [ "$status" = 101 ] && [ "$skip_kind" = unwound ]; then
        # libtest reports the unwinding as a failure. A test that only noted a skip and then failed
        # does not take this branch.
        result=skipped reason=$skip_reason
    elif [ "$status" != 0 ]; then
        reason="exit status $status"
    elif [ -n "$skip_kind" ]; then
        result=skipped reason=$skip_reason
    elif ! $is_libtest || grep -aqF ' 1 passed; 0 failed; 0 ignored;' "$log"; then
        result=passed
    elif grep -aqF ' 0 passed; 0 failed; 1 ignored;' "$log"; then
        reason=$(sed -n 's/^test .* \.\.\. ignored, //p' "$log")
        result=skipped reason="marked #[ignore]: ${reason:-no reason given}"
    else
        reason="exited without reporting a result"
    fi
}

# Debian 13 mounts a tmpfs on /tmp, which lacks operations that some tests need.
keep_temporary_files_on_disk() {
    [ "$(stat --file-system --format=%T /tmp)" != tmpfs ] || export TMPDIR=${TMPDIR:-/var/tmp}
}

# Prints how many tests run at a time: two for each core, because most tests wait more than they
# compute, but at most one for each 2 GB of memory.
default_job_count() {
    awk -v count="$(($(nproc) * 2))" -v limit="$(cat /sys/fs/cgroup/memory.max 2> /dev/null)" '
        $1 == "MemTotal:" {
            bytes = $2 * 1024
            if (limit + 0 > 0 && limit + 0 < bytes) bytes = limit
            if (bytes / 2e9 < count) count = int(bytes / 2e9)
            print (count > 1 ? count : 1)
        }' /proc/meminfo
}

# Copies the test names that match a filter from standard input to standard output.
select_tests() {
    grep -F -e "$RUNNER_FILTERS" || [ $? = 1 ]
}

# Prints the totals of the results on standard input.
count_results() {
    awk -F '\t' '{ count[$1]++ } END {
        printf "%d passed, %d failed, %d skipped\n", count["passed"], count["failed"], count["skipped"]
    }'
}

# Argument: seconds
format_duration() {
    printf '%dm%02ds' "$(($1 / 60))" "$(($1 % 60))"
}

# Prints the totals of each test program, with the sum of the durations of its tests.
report_programs() {
    awk -F '\t' '{
        split($2, name, "::")
        seconds[name[1]] += $3
        count[name[1], $1]++
    } END {
        for (program in seconds)
            printf "%-32s %3dm%02ds  (%d passed, %d failed, %d skipped)\n", program,
                seconds[program] / 60, seconds[program] % 60,
                count[program, "passed"], count[program, "failed"], count[program, "skipped"]
    }' "$RESULTS" | LC_ALL=C sort | tee "$RUNNER_LOGS/programs.txt"
}
