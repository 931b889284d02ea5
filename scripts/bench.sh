#!/usr/bin/env bash
# Benchmarks the build of the packages through the mounts of fresh three-node clusters on this machine.
#
#   scripts/bench.sh [OUT.json] [--rows A,B] [--modes A,B] [--runs N] [--no-counts]   (--help explains them)
#   scripts/bench.sh report [--only NAME...] [--max-minutes N] [--smoke] [--render]
#
# `report` also measures MooseFS and CephFS, and writes the results into node/docs/benchmarks.md and README.md.
# Its parts `hard-disk` and `samba` compare with ext4 instead.
#
# All nodes, mounts and the benchmark share this machine, so the results are for comparing builds and do not predict those of
# three machines. Run it on an idle machine, and alternate between the builds that you compare.
# Set QUORUMFS_BIN_DIR to a directory of prebuilt binaries to skip the build.
set -euo pipefail
cd "$(dirname "$0")/.."
driver=tests/bench/run
packages=(fio:fio git:git python3:python3)
if [ "${1:-}" = report ]; then
  shift
  driver=tests/bench/report.py
  packages+=(tc:iproute2)
  # These options measure nothing, so they need neither root nor a build.
  case " $* " in *" --render "* | *" --help "* | *" -h "*) exec python3 -B "$driver" "$@" ;; esac
fi
[ "$(id -u)" = 0 ] || { echo "bench.sh: mounting and dropping caches need root: sudo scripts/bench.sh" >&2; exit 1; }
for entry in "${packages[@]}"; do
  command -v "${entry%%:*}" >/dev/null || { apt-get update -qq; apt-get install -y -qq "${entry##*:}"; } >/dev/null
done
programs=${QUORUMFS_BIN_DIR:-${CARGO_TARGET_DIR:-$PWD/target}/dist}
[ -n "${QUORUMFS_BIN_DIR:-}" ] || cargo build --profile dist --locked --features quorumfs-proto/sha256-lanes
exec python3 -B "$driver" --programs "$programs" "$@"
