# shellcheck shell=bash
# Functions shared by tests/run and the scripts in this directory.
#
# tests/run passes its options in the environment:
#   RUNNER_LOGS     directory for logs and results
#   RUNNER_FILTERS  name filters, one per line; empty selects every test
#   RUNNER_JOBS     number of tests that run at a time

# One line per test, with the fields of `record` separated by tabs.
RESULTS=$RUNNER_LOGS/results.tsv

# Appends one result. It is a single short write, so concurrent results do not interleave.
# Arguments: passed|failed|skipped, test name, duration in seconds, [reason], [log file]
record() {
    printf '%s\t%s\t%s\t%s\t%s\n' "$1" "$2" "$3" "${4:-}" "${5:-}" >> "$RESULTS"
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

# Prints the duration and the totals of one test program.
# Arguments: program name, seconds
report_program() {
    local totals
    totals=$(awk -F '\t' -v name="$1" '$2 == name || index($2, name "::") == 1' "$RESULTS" |
        count_results)
    printf '%-20s %7s  (%s)\n' "$1" "$(format_duration "$2")" "$totals" |
        tee -a "$RUNNER_LOGS/programs.txt"
}
