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
      - run: .github/in-debian .ci/run

  nightly:
    name: ${{ matrix.name }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Full tests
            command: tests/run --full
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
