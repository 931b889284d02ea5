name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests install Debian packages, and need root for FUSE, loop devices and network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - name: Prepare Git and the toolchain
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          echo "RUSTUP_TOOLCHAIN=$RUST_VERSION" >>"$GITHUB_ENV"
          rustup component add --toolchain "$RUST_VERSION" clippy rustfmt
      # .ci/run detects whatever is stale, so any earlier cache will do. A new one is saved only when dependencies or tools change.
      - uses: actions/cache@v4
        with:
          path: |
            /var/cache/quorumfs-ci
            /usr/local/cargo/registry
          key: ci-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml', 'scripts/*.sh') }}
          restore-keys: ci-
      - run: .ci/run
      - uses: actions/upload-artifact@v5
        if: failure()
        with:
          name: test-logs
          path: /var/cache/quorumfs-ci/*/test-logs
          if-no-files-found: ignore
