name: Cache
description: Keeps the downloaded crates, the debug build and the test tools between runs.
runs:
  using: composite
  steps:
    # The roots of the systemd tests are omitted, because the cache does not preserve owners.
    - uses: actions/cache@v4
      with:
        key: ${{ github.job }}-${{ hashFiles('Cargo.*', '.cargo/*', '.github/in-debian', 'tests/setup') }}
        path: |
          target/cargo-registry
          target/debug/build
          target/tools/.crates.toml
          target/tools/bin
