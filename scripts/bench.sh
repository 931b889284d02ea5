#!/usr/bin/env bash
# Measures fresh clusters of three nodes on this machine, release build, through their mounts.
#
#   scripts/bench.sh [OUT.json] [--rows A,B] [--modes A,B] [--runs N] [--no-counts]   (--help explains them)
#
# All copies, all programs and the benchmark share this machine: the figures compare builds that were measured in the
# same way; three machines would give other figures. Run it on an idle machine. To compare two builds, let them take
# turns; QUORUMFS_BIN_DIR names the folder of programs that are built already.
set -euo pipefail
cd "$(dirname "$0")/.."
[ "$(id -u)" = 0 ] || { echo "bench.sh: mounting and dropping caches need root: sudo scripts/bench.sh" >&2; exit 1; }
for entry in fio:fio git:git python3:python3; do
  command -v "${entry%%:*}" >/dev/null || { apt-get update -qq; apt-get install -y -qq "${entry##*:}"; } >/dev/null
done
programs=${QUORUMFS_BIN_DIR:-${CARGO_TARGET_DIR:-$PWD/target}/release}
[ -n "${QUORUMFS_BIN_DIR:-}" ] || cargo build --release --quiet --workspace --exclude quorumfs-sim --bins
exec python3 -B tests/bench/run --programs "$programs" "$@"
