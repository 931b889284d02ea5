# Builds binaries and Debian packages. For a version tag, it also attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    # Each architecture builds natively, because packaging runs the binaries to generate the man pages.
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # Binaries built on Debian 12 run with glibc 2.36 or newer.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the binaries and packages
        run: |
          rustup override set "$RUST_VERSION"
          apt-get update -qq
          cargo fetch --locked
          scripts/package.sh
      - name: Collect the files
        run: |
          version=$(target/dist/quorumfs --version | cut -d ' ' -f 2)
          name=quorumfs-$version-linux-$(uname -m)
          mkdir dist "$name"
          install --strip target/dist/quorumfs target/dist/quorumfs-node target/dist/quorumfs-mount "$name"
          cp -r --parents LICENSE ./*.md node/docs "$name"
          tar czf "dist/$name.tar.gz" "$name"
          cp target/debian/*.deb dist
      - uses: actions/upload-artifact@v5
        with:
          name: linux-${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum -- *.tar.gz *.deb >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
