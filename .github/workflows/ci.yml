# Runs .ci/run for every pull request, and for release.yml before it publishes.
name: ci

on:
  pull_request:
  # A pull request can use the cache of `main`, but not that of another pull request.
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # scripts/setup installs the packages of Debian. Ubuntu has chromium only as a snap.
      image: rust:1.100-bookworm
      # Tests make network namespaces, mounts and containers. Without an init, the orphans that they kill stay as zombies.
      options: --privileged --init
      # The storage of podman cannot be on the container's overlay.
      volumes: [/var/lib/containers]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The tests of released SDKs come from the commits of their releases.
          fetch-depth: 0
      - uses: ./.github/actions/languages
      # For SeaweedFS.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - name: Keep the compiled RocksDB
        uses: actions/cache@v4
        with:
          path: ~/.cache/holdfast/rocksdb*
          key: rocksdb-${{ hashFiles('Cargo.lock', 'scripts/rocksdb') }}
          restore-keys: rocksdb-
      - name: Lint and test
        run: |
          git config --global --add safe.directory "$PWD"
          .ci/run
