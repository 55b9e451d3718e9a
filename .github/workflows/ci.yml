# Every job calls a script that developers also run; see CONTRIBUTING.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: Lint and tests
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/cache
      - run: .github/in-debian .ci/run

  full:
    name: Full tests, shard ${{ matrix.shard }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # tests/setup builds the previous release from the history.
          fetch-depth: 0
      - uses: ./.github/actions/cache
      - name: Fetch the records of earlier attempts
        if: github.run_attempt != '1'
        uses: actions/download-artifact@v4
        with:
          pattern: records-*
          merge-multiple: true
          path: target/test-records
      - run: .github/in-debian tests/run --full --resume --shard ${{ matrix.shard }}/${{ strategy.job-total }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: records-${{ matrix.shard }}-${{ github.run_attempt }}
          path: target/test-records
      - name: Keep the inputs that crashed a fuzz target
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-crashes-shard-${{ matrix.shard }}-${{ github.run_attempt }}
          path: target/fuzz/crashes
          if-no-files-found: ignore

  full-status:
    name: Full tests, all shards
    needs: full
    if: ${{ !cancelled() && needs.full.result != 'skipped' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: records-*
          merge-multiple: true
          path: target/test-records
      - run: tests/run --status

  nightly:
    name: ${{ matrix.name }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Fuzzing
            command: tests/fuzz/run 180
          - name: Advisories
            command: tests/lint advisories
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .github/in-debian ${{ matrix.command }}
      - name: Keep the inputs that crashed a fuzz target
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-crashes-${{ strategy.job-index }}
          path: target/fuzz/crashes
          if-no-files-found: ignore
