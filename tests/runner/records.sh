# shellcheck shell=bash
# The records of the full tier, which outlast a run. $RECORDS is the directory of one
# version of the code:
#   tests.txt          the names of all its tests
#   RUN/results.tsv    the results of one run, beside the logs of its failures
# No run changes the results of another, so copying merges the records of several machines.

# Prints the names of the source files, each terminated by NUL.
list_source_files() {
    # A source archive has no repository, and git refuses one that belongs to another user.
    { [ -e .git ] && git ls-files -z --cached --others --exclude-standard 2> /dev/null; } ||
        find . \( -path ./target -o -path ./.git \) -prune -o ! -type d -printf '%P\0'
}

# Prints a digest of the source files, except documentation, benchmark results and logs, and of the
# variables that change what the tests do.
identify_code() {
    local file files=()
    {
        while IFS= read -r -d '' file; do
            case $file in *.md | docs/pictures/* | docs/book.toml | *.log | nohup.out) continue ;; esac
            case $file in benches/results/*) continue ;; esac
            # Failing tests write these, and a new digest would take the failure off the record.
            case $file in *.snap.new | *.pending-snap | *proptest-regressions* | *.profraw) continue ;; esac
            [ ! -f "$file" ] || files+=("$file")
            [ ! -x "$file" ] || echo "executable $file"
        done < <(list_source_files | LC_ALL=C sort -zu)
        sha256sum -- "${files[@]}" ${UNDERSTUDY_BIN:+"$UNDERSTUDY_BIN"}
        env | sed -nE '/^UNDERSTUDY_(TIER|KEEP|TEST_DIR|TEST_TIMEOUT)=/d
            /^(UNDERSTUDY_|INSTA_|PROPTEST_|LOOM_|CARGO_PROFILE_|RUSTFLAGS=)/p' | LC_ALL=C sort
    } | sha256sum | cut -c -16
}

# Prints the results of all runs, oldest first.
read_records() {
    local file
    for file in "$RECORDS"/*/results.tsv; do
        # Unlike cat, awk terminates a line that a crash has cut short.
        [ ! -e "$file" ] || awk 1 "$file"
    done
}

# Prints every failure and the missing tests, and fails if there are any. A skipped test is missing,
# unless it is marked #[ignore].
report_records() {
    echo "Records of the full tier for this code: $RECORDS"
    if [ ! -s "$RECORDS/tests.txt" ]; then
        echo "No test has run; start with tests/run --full"
        return 1
    fi
    local missing=$RECORDS/missing.txt
    # The records usually belong to root.
    [ -w "$RECORDS" ] || missing=/dev/null
    : > "$missing"
    read_records | MISSING=$missing awk -F '\t' -v max_listed=20 '
        NR == FNR { names[++total] = $0; next }
        $1 == "passed" { has_passed[$2] = 1 }
        $1 == "skipped" { skip_reason[$2] = $4 }
        $1 == "failed" {
            if (!($2 in failures)) failed_names[++failed] = $2
            failures[$2] = failures[$2] "\n        " $4 ($5 ? "; log: " $5 : "")
        }
        END {
            if (failed) print "Failures on record:"
            for (i = 1; i <= failed; i++) {
                name = failed_names[i]
                print "    " name (name in has_passed ? " (passed in another run)" : "") failures[name]
            }
            for (i = 1; i <= total; i++) {
                name = names[i]
                if (name in failures) continue
                if (name in has_passed) passed++
                else if (index(skip_reason[name], "marked #[ignore]") == 1) ignored++
                else {
                    line = name ": " (skip_reason[name] ? skip_reason[name] : "not run")
                    print line > ENVIRON["MISSING"]
                    if (!missing++) print "Missing (continue with tests/run --full --resume):"
                    if (missing <= max_listed) print "    " line
                }
            }
            if (missing > max_listed) print "    and " (missing - max_listed) " more; see missing.txt"
            printf "On record: %d passed, %d failed, %d ignored, %d missing\n", passed, failed, ignored, missing
            exit (failed + missing > 0)
        }' "$RECORDS/tests.txt" -
}
