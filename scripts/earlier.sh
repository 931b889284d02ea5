#!/usr/bin/env bash
# Builds the programs of earlier releases from the history of this repository, for the tests of upgrades.
#
#   scripts/earlier.sh COMMIT…    leaves them in target/earlier/COMMIT
#
# Each uses its own Cargo.lock. They share one profile and one build directory, so that common dependencies are compiled once.
# QUORUMFS_PROFILE=sim reuses the optimized dependencies of that profile; the release's own crates are never optimized.
set -euo pipefail
cd "$(dirname "$0")/.."
[ $# -gt 0 ] || { sed -n '2,7s/^# \{0,1\}//p' scripts/earlier.sh >&2; exit 2; }
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# A commit never changes, so its programs are built again only if the way to build them has changed.
profiles=$(sed -n '/^\[profile\.dev\]/,$p' Cargo.toml | grep -v -e '^quorumfs-' -e '^#')
profile=${QUORUMFS_PROFILE:-dev}
key=$({ rustc --version; cat scripts/earlier.sh; echo "$profiles"; } | cksum)

for commit in "$@"; do
  programs=$target/earlier/$commit work=$target/earlier/$commit.work
  [ "$(cat "$programs/key" 2>/dev/null)" != "$key" ] || continue
  rm -rf "$programs" "$work"
  mkdir -p "$work/programs"
  git archive "$commit" | tar -xm -C "$work"
  # A version of its own, so that cargo takes none of its crates for today's.
  sed -i -e '/^\[profile\./,$d' -e "s/^version = \"\(.*\)\"/version = \"\1+$commit\"/" "$work/Cargo.toml"
  echo "$profiles" >>"$work/Cargo.toml"
  # The last table is [profile.sim.package].
  (cd "$work" && cargo metadata --quiet --no-deps --format-version 1) |
    python3 -c 'import json, sys; [print(crate["name"] + ".opt-level = 0") for crate in json.load(sys.stdin)["packages"]]' >"$work/own"
  cat "$work/own" >>"$work/Cargo.toml"
  names=(quorumfs-node quorumfs-mount quorumfs)
  (cd "$work" && CARGO_INCREMENTAL=0 CARGO_BUILD_BUILD_DIR=$target \
    cargo build --quiet --profile "$profile" "${names[@]/#/--bin=}" --target-dir target)
  cp "${names[@]/#/$work/target/${profile/dev/debug}/}" "$work/programs"
  echo "$key" >"$work/programs/key"
  mv "$work/programs" "$programs"
  rm -rf "$work"
done
