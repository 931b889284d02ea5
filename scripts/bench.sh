#!/usr/bin/env bash
# Benchmarks a release build through the mounts of fresh three-node clusters on this machine.
#
#   scripts/bench.sh [OUT.json] [--rows A,B] [--modes A,B] [--runs N] [--no-counts]   (--help explains them)
#
# All nodes, mounts and the benchmark share this machine, so the results are for comparing builds and do not predict those of
# three machines. Run it on an idle machine, and alternate between the builds that you compare.
# Set QUORUMFS_BIN_DIR to a directory of prebuilt binaries to skip the build.
set -euo pipefail
cd "$(dirname "$0")/.."
[ "$(id -u)" = 0 ] || { echo "bench.sh: mounting and dropping caches need root: sudo scripts/bench.sh" >&2; exit 1; }
for entry in fio:fio git:git python3:python3; do
  command -v "${entry%%:*}" >/dev/null || { apt-get update -qq; apt-get install -y -qq "${entry##*:}"; } >/dev/null
done
programs=${QUORUMFS_BIN_DIR:-${CARGO_TARGET_DIR:-$PWD/target}/release}
[ -n "${QUORUMFS_BIN_DIR:-}" ] || cargo build --release --quiet --workspace --exclude quorumfs-sim --bins
exec python3 -B tests/bench/run --programs "$programs" "$@"
