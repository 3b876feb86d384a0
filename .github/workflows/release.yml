# A tag such as v0.3.0 becomes a release with the files of `make dist`, for x86-64 and arm64, if .ci/run passes.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  check:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    container:
      # A program that is built on a later system needs a later glibc.
      image: rust:1.100-bookworm
      # For podman, whose storage cannot be on the container's overlay.
      options: --privileged
      volumes: [/var/lib/containers]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "::error::$GITHUB_REF_NAME is not the version in Cargo.toml"; exit 1; }
      - uses: ./.github/actions/languages
      - uses: azure/setup-helm@v4
      - name: Build
        run: |
          git config --global --add safe.directory "$PWD"
          make dist
      - name: Start a store from the wheels
        run: |
          python3 -m venv target/wheels
          target/wheels/bin/pip install pytest target/dist/*.whl
          target/wheels/bin/python -c 'from holdfast_client.testing import dev_store
          with dev_store() as address: print(address)'
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.arch }}
          path: target/dist
          if-no-files-found: error

  publish:
    needs: [check, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
      # Both builds have the chart and the SDKs. Those of x86-64 are kept.
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          mkdir release
          for arch in aarch64 x86_64; do
            (cd "$arch" && sha256sum --check SHA256SUMS && cp holdfast* ../release)
          done
          cd release
          sha256sum holdfast* >SHA256SUMS
          sources=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag --title "Holdfast ${GITHUB_REF_NAME#v}" \
            --notes "[Changes]($sources/docs/CHANGELOG.md), [how to install]($sources/docs/guides/install.md)"
