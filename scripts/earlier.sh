#!/usr/bin/env bash
# Builds the programs of earlier releases from the history of this repository, for the tests of upgrades.
#
#   scripts/earlier.sh COMMIT…    leaves them in target/earlier/COMMIT
#
# They are built with today's profile and beside today's build, so that most of their dependencies are compiled already.
set -euo pipefail
cd "$(dirname "$0")/.."
[ $# -gt 0 ] || { sed -n '2,6s/^# \{0,1\}//p' scripts/earlier.sh >&2; exit 2; }
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
for commit in "$@"; do
  programs=$target/earlier/$commit work=$target/earlier/$commit.work
  [ -d "$programs" ] && continue
  rm -rf "$work"
  mkdir -p "$work/programs"
  git archive "$commit" | tar -xm -C "$work"
  # A version of its own, so that cargo takes none of its crates for today's.
  sed -i -e '/^\[profile\./,$d' -e "s/^version = \"\(.*\)\"/version = \"\1+$commit\"/" "$work/Cargo.toml"
  sed -n '/^\[profile\./,$p' Cargo.toml | grep -v '^quorumfs-' >>"$work/Cargo.toml"
  (cd "$work" && CARGO_INCREMENTAL=0 CARGO_BUILD_BUILD_DIR=$target cargo build --quiet --workspace --bins --target-dir target)
  cp "$work"/target/debug/quorumfs-{node,mount} "$work/programs"
  mv "$work/programs" "$programs"
  rm -rf "$work"
done
