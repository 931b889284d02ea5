#!/usr/bin/env bash
# Runs the tests. Needs root, because they mount filesystems. Installs any missing packages.
#
#   scripts/test.sh                    builds everything once, runs the unit tests, a few cluster tests and 30 simulation runs
#   scripts/test.sh all                adds lints, documentation, all cluster tests, conformance suites and 1,000 simulation runs
#   scripts/test.sh rest               only the steps that `all` adds to `scripts/test.sh` without arguments
#   scripts/test.sh soak [MINUTES]     repeats the tests and the simulation with new seeds for MINUTES (default 60)
#   scripts/test.sh sim [COUNT]        simulation runs with new seeds, until one fails or COUNT have passed
#   scripts/test.sh quick              lints, documentation, unit tests
#   scripts/test.sh cluster [FILTER]   all cluster tests, or those whose names contain FILTER
#
# QUORUMFS_TEST_SCALE=1 runs the heavy tests at full size (4 GiB, 100,000 entries); the default is a quarter.
# QUORUMFS_TEST_SIM_RUNS=N sets the number of simulation runs in `all` and `rest`.
# The logs of a failed test are kept in target/test-logs.
set -euo pipefail
cd "$(dirname "$0")/.."
part=${1:-first}
# `storms` and QUORUMFS_TEST_STORMS are the names that earlier releases used.
[ "$part" != storms ] || part=sim
case $part in first | all | rest | soak | sim | quick | cluster) ;; *) sed -n '2,14s/^# \{0,1\}//p' scripts/test.sh >&2; exit 2 ;; esac
[[ $part != soak || ${2:-60} =~ ^[1-9][0-9]*$ ]] || { echo "test.sh: '$2' is not a number of minutes; try: scripts/test.sh soak 60" >&2; exit 2; }
[[ $part != sim || ${2:-1} =~ ^[1-9][0-9]*$ ]] || { echo "test.sh: '$2' is not a number of runs; try: scripts/test.sh sim 1000" >&2; exit 2; }
new_seed() { od -An -N4 -tu4 /dev/urandom | tr -d ' '; }
[ "$part" != sim ] ||
  exec cargo run --profile sim --bin quorumfs-sim -- --seed "$(new_seed)" --count "${2:-1000000000}" --max-failures 1
[ "$(id -u)" = 0 ] || { echo "test.sh: the tests mount, which needs root: sudo scripts/test.sh $*" >&2; exit 1; }
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
# Keep the user's QuorumFS settings from affecting the tests.
for name in $(compgen -e QUORUMFS_); do case $name in QUORUMFS_TEST_*) ;; *) unset "$name" ;; esac; done
export PATH=$PATH:$target/tools/bin
# The cluster tests that run by default: REST, two mounts, a leader that is killed, all nodes killed, one wiped.
first_clusters='test(=rest::rest_any_node_takes_what_any_node_serves)
  or test(=p5_coherence::p5_what_one_mount_did_the_other_sees_at_once)
  or test(=p5_creations::p5_of_two_mounts_that_create_one_file_one_succeeds_while_leaders_are_killed)
  or test(=p1_durability::p1_kill_of_every_process_at_once_loses_nothing_acknowledged)
  or test(=p7_membership::p7_a_wiped_node_comes_back_by_itself_and_is_whole_again)'
first_runs=30
scenarios='test(/^scenarios::/)'
units="not (binary(cluster) or $scenarios)"

step() { printf '\n=== %s (%s)\n' "$*" "$(date +%T)"; }

# Installs missing commands; each is given with its Debian package, as COMMAND:PACKAGE.
install_missing() {
  local missing=() entry
  for entry in "$@"; do
    command -v "${entry%%:*}" >/dev/null || missing+=("${entry##*:}")
  done
  [ ${#missing[@]} = 0 ] && return
  command -v apt-get >/dev/null || { echo "test.sh: install these packages first: ${missing[*]}" >&2; exit 1; }
  step "installing ${missing[*]}"
  { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${missing[@]}"; } >/dev/null
}

# Installs the tools that every test run needs.
install_runner() {
  install_missing cc:gcc curl:curl rsync:rsync setfattr:attr setfacl:acl strace:strace python3:python3 tc:iproute2 \
    mkfs.btrfs:btrfs-progs mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs
  cargo nextest --version >/dev/null 2>&1 && return
  step "installing cargo-nextest"
  mkdir -p "$target/tools/bin"
  # Use the official binaries (https://nexte.st/docs/installation/pre-built-binaries), or build from source.
  curl -fsSL --max-time 120 "https://get.nexte.st/0.9/linux$([ "$(uname -m)" = x86_64 ] || echo -arm)" 2>/dev/null |
    tar xz -C "$target/tools/bin" 2>/dev/null ||
    cargo install --quiet --locked --debug --root "$target/tools" cargo-nextest
}

# Installs the tools that only some cluster tests need: applications, clients and conformance suites.
install_tools() {
  install_missing tar:tar bsdtar:libarchive-tools cmp:diffutils setpriv:util-linux chronyd:chrony faketime:faketime litmus:litmus ip:iproute2 \
    mount.davfs:davfs2 rclone:rclone fusermount3:fuse3 cadaver:cadaver gio:libglib2.0-bin dbus-run-session:dbus-daemon \
    /usr/libexec/gvfsd-dav:gvfs-backends restic:restic borg:borgbackup podman:podman \
    chromium:chromium chromedriver:chromium-driver
  [ -e /usr/share/zoneinfo/Asia/Kolkata ] || install_missing /usr/share/zoneinfo/Asia/Kolkata:tzdata
  if [ ! -d /usr/lib/postgresql ]; then
    # Install only the binaries. Without a default database, no service starts.
    mkdir -p /etc/postgresql-common
    [ -e /etc/postgresql-common/createcluster.conf ] ||
      echo "create_main_cluster = false" >/etc/postgresql-common/createcluster.conf
    step "installing postgresql"
    apt-get update -qq >/dev/null
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq -o Dpkg::Options::=--force-confold postgresql >/dev/null
  fi
  if ! command -v promtool >/dev/null; then
    step "installing promtool"
    # Extract only the binary from Debian's package, so that no service is started.
    (mkdir -p "$target/tools/bin" && cd "$target/tools" &&
      { apt-get download -qq prometheus >/dev/null 2>&1 || { apt-get update -qq && apt-get download -qq prometheus; } >/dev/null; } &&
      dpkg-deb --fsys-tarfile prometheus_*.deb | tar x --strip-components=3 -C bin ./usr/bin/promtool && rm prometheus_*.deb)
  fi
  if ! command -v schemathesis >/dev/null; then
    step "installing schemathesis"
    python3 -c 'import ensurepip' 2>/dev/null || apt-get install -y -qq python3-venv >/dev/null
    python3 -m venv "$target/tools/python"
    "$target/tools/python/bin/pip" install --quiet --disable-pip-version-check schemathesis==4.32.5
    mkdir -p "$target/tools/bin"
    ln -sf ../python/bin/schemathesis "$target/tools/bin/schemathesis"
  fi
  local pinned=tests/s3-clients/requirements.txt clients=$target/tools/s3-clients
  if ! cmp -s "$pinned" "$clients/installed"; then
    step "installing S3 clients"
    python3 -c 'import ensurepip' 2>/dev/null || apt-get install -y -qq python3-venv >/dev/null
    python3 -m venv "$clients"
    "$clients/bin/pip" install --quiet --disable-pip-version-check --no-compile -r "$pinned"
    mkdir -p "$target/tools/bin"
    ln -sf ../s3-clients/bin/aws "$target/tools/bin/pinned-aws"
    cp "$pinned" "$clients/installed"
  fi
  local tool
  for tool in pjdfstest fsx; do
    command -v "$tool" >/dev/null && continue
    step "installing $tool"
    # Debian does not package these. They mostly wait for the filesystem, so a quick debug build is enough.
    CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --locked --debug --root "$target/tools" "$tool"
  done
  export QUORUMFS_TEST_TOOLS=required
}

lints() {
  step "cargo fmt"; cargo fmt --all --check
  step "cargo clippy"; cargo clippy --quiet --workspace --all-targets -- -D warnings
  step "shell, Python and JavaScript"
  install_missing shellcheck:shellcheck npm:npm
  python3 -c 'import ensurepip' 2>/dev/null || { apt-get update -qq && apt-get install -y -qq python3-venv; } >/dev/null
  scripts/lint.sh
  step "cargo deny"
  if cargo deny --version >/dev/null 2>&1; then
    # Advisories are skipped: they need the network, and a new one says nothing about this change.
    cargo deny --log-level error check --hide-inclusion-graph bans licenses sources
  else
    echo "skipped; install it with \`cargo install --locked cargo-deny\`"
  fi
  step "cargo doc"; RUSTDOCFLAGS="-D warnings" cargo doc --quiet --workspace --no-deps --document-private-items
}

# Builds the binaries and the tests. Neither command selects packages, because a different selection would make Cargo
# recompile the shared dependencies.
build() {
  step "building the binaries"; cargo build --quiet --bins
  step "building the tests"; cargo nextest run --cargo-quiet --no-run
  export QUORUMFS_BIN_DIR=$target/debug
}

# Builds optimized binaries. The cluster tests and the simulation save many times the cost of this build.
optimized_build=(cargo build --quiet --profile sim --bins)
optimize() {
  step "building the optimized binaries"; "${optimized_build[@]}"
  export QUORUMFS_BIN_DIR=$target/sim
}

# Starts the optimized build in the background at low priority. `optimize` waits for it and reports its errors.
optimize_meanwhile() {
  nice -n 19 "${optimized_build[@]}" >/dev/null 2>&1 &
  optimizing=$!
  trap 'kill "$optimizing" 2>/dev/null || true' EXIT
}

# Builds the earlier releases that the upgrade tests start from.
releases=(1281b58 383fea2 b44cbbd) left_out='none()'
build_earlier() {
  step "building earlier releases"
  if git cat-file -e "${releases[0]}"; then
    scripts/earlier.sh "${releases[@]}"
  else
    echo "NOT TESTED: upgrades. They need the history of the repository (git fetch --unshallow)"
    left_out='test(/^upgrades::/)'
  fi
}

# Runs the tests that the filter $1 selects. Cluster tests limit their own concurrency (tests/src/sandbox.rs).
run() { step "$2"; cargo nextest run --cargo-quiet --test-threads 6 -E "($1) and not $left_out"; }

# Runs the randomized simulation (tests/sim).
simulate() { step "simulation runs: $*"; "$QUORUMFS_BIN_DIR/quorumfs-sim" "$@"; }

# Runs the scripted simulation scenarios in an optimized build.
scenarios() { step "simulated scenarios"; cargo nextest run --cargo-quiet --cargo-profile sim --bin quorumfs-sim -E "$scenarios"; }

first() {
  build
  run "$units or ($first_clusters)" "unit tests and a few cluster tests"
}
# $1 is the number of simulation seeds that have already been run.
rest() {
  local count=${QUORUMFS_TEST_SIM_RUNS:-${QUORUMFS_TEST_STORMS:-$((1000 - $1))}}
  optimize
  # The simulation runs at low priority beside the other steps, because its results do not depend on real time.
  nice -n 19 "$QUORUMFS_BIN_DIR/quorumfs-sim" --seed $(($1 + 1)) --count "$count" >"$target/sim.log" 2>&1 &
  simulating=$!
  trap 'kill "$simulating" 2>/dev/null || true; cat "$target/sim.log"' EXIT
  lints
  install_tools
  build_earlier
  run "binary(cluster) and not ($first_clusters)" "all other cluster tests"
  scenarios
  step "lease model and import cycles"
  cargo nextest run --cargo-quiet -p quorumfs-leases-model -p quorumfs-structure
  simulate --count 5 --twice
  simulate --hardware --count 3 --twice
  simulate --hardware --count $((count / 6 + 1))
  step "simulation runs: waiting for the rest of $count"
  local status=0
  wait "$simulating" || status=$?
  trap - EXIT
  cat "$target/sim.log"
  return "$status"
}

install_runner
case $part in
  first) first; simulate --count "$first_runs" ;;
  all) optimize_meanwhile; first; rest 0 ;;
  rest) rest "$first_runs" ;;
  quick) lints; build; run "$units" "unit tests" ;;
  cluster) install_tools; build; [ $# -gt 1 ] || optimize; build_earlier; run "binary(cluster)${2:+ and test($2)}" "cluster tests" ;;
  soak)
    install_tools
    build
    optimize
    build_earlier
    end=$((SECONDS + 60 * ${2:-60}))
    while [ $SECONDS -lt $end ]; do
      seed=$(new_seed)
      export QUORUMFS_TEST_SEED=$seed PROPTEST_RNG_SEED=$seed
      run "not $scenarios" "all tests with QUORUMFS_TEST_SEED=$seed PROPTEST_RNG_SEED=$seed"
      scenarios
      simulate --seed "$seed" --count 1000
      simulate --hardware --seed "$seed" --count 1000
    done
    ;;
esac
step "all passed"
