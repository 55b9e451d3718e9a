# shellcheck shell=bash
# Functions shared by tests/run and the scripts in this directory.
#
# tests/run passes its options in the environment:
#   RUNNER_LOGS     directory for logs and results
#   RUNNER_FILTERS  name filters, one per line; empty selects every test

# One line per test, with the fields of `record` separated by tabs.
RESULTS=$RUNNER_LOGS/results.tsv
# One line per test to run: position in the run, name, working directory and test program.
# shellcheck disable=SC2034 # Used by the scripts that include this file.
QUEUE=$RUNNER_LOGS/queue.tsv
# The jobs that run one at a time, after all others.
# shellcheck disable=SC2034 # Used by the scripts that include this file.
EXCLUSIVE_JOBS=$RUNNER_LOGS/exclusive.tsv

# Appends one result. It is a single short write, so concurrent results do not interleave.
# Arguments: passed|failed|skipped, test name, duration in seconds, [reason], [log file], [CPU seconds]
record() {
    printf '%s\t%s\t%s\t%s\t%s\t%s\n' "$1" "$2" "$3" "${4:-}" "${5:-}" "${6:-}" >> "$RESULTS"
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
