#!/usr/bin/env bash
# Fuzzes the parsers with libFuzzer (tests/fuzz). Needs a C++ compiler; installs cargo-fuzz.
#
#   scripts/fuzz.sh [SECONDS [TARGET…]]    runs each target for SECONDS (default 600), with at most 1 GiB of memory
#
# The corpus and the inputs that fail are in target/fuzz/runs/TARGET. To reproduce a failure, pass its file to the target's binary.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:-600}
[[ $seconds =~ ^[1-9][0-9]*$ ]] || { sed -n '2,6s/^# \{0,1\}//p' scripts/fuzz.sh >&2; exit 2; }
names=("${@:2}")
[ ${#names[@]} -gt 0 ] || mapfile -t names < <(basename -s .rs tests/fuzz/targets/src/bin/*.rs)
for name in "${names[@]}"; do
  [ -e "tests/fuzz/targets/src/bin/$name.rs" ] || { echo "fuzz.sh: there is no target '$name' in tests/fuzz/targets/src/bin" >&2; exit 2; }
done
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export PATH=$PATH:$target/tools/bin
command -v cargo-fuzz >/dev/null || cargo install --quiet --locked --debug --root "$target/tools" cargo-fuzz

# Use the workspace's dependency versions. Sanitizers are off: they need nightly Rust, and the parsers have no unsafe code.
cp Cargo.lock tests/fuzz/targets
host=$(rustc --print host-tuple)
cargo fuzz build --fuzz-dir tests/fuzz/targets --target "$host" --target-dir "$target/fuzz" --sanitizer none --codegen-units 16

status=0
for name in "${names[@]}"; do
  mkdir -p "$target/fuzz/runs/$name/corpus"
  cd "$target/fuzz/runs/$name"
  # That target drops the privileges of root.
  [ "$name $(id -u)" != "tar_intake 0" ] || chown -R 65534 .
  if QUORUMFS_FUZZ_CORPUS=corpus "$target/fuzz/$host/release/$name" -max_total_time="$seconds" -rss_limit_mb=1024 -timeout=60 \
    -max_len=16384 corpus >log 2>&1; then
    echo "$name: $(tail -n 1 log)"
  else
    echo "$name FAILED; see $PWD/log"
    status=1
  fi
done
exit "$status"
