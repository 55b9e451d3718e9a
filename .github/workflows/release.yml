# Builds the files of a release. A maintainer signs and publishes them; see docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    name: Release files
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - env:
          NAME: ${{ vars.DEBFULLNAME }}
          EMAIL: ${{ vars.DEBEMAIL }}
        run: |
          .github/in-debian env DEBFULLNAME="${NAME:?}" DEBEMAIL="${EMAIL:?}" sh -ec '
            apt-get update -q
            apt-get install -yq dpkg-dev rpm lowdown
            packaging/release --tag "$0"' "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: understudy-${{ github.ref_name }}
          path: target/dist
          if-no-files-found: error
