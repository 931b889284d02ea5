#!/usr/bin/env bash
# Runs the tests. Needs root, because they mount filesystems. Installs any missing packages.
#
#   scripts/test.sh                    builds everything once, runs most unit tests, a few cluster tests and 3 simulation runs
#   scripts/test.sh all                optimizes the build, and adds lints, the other tests and 1,000 simulation runs
#   scripts/test.sh style              the checks of `all` that take seconds: formatting, scripts, import cycles, licences
#   scripts/test.sh rest               only the steps that `all` adds to `scripts/test.sh` without arguments
#   scripts/test.sh soak [MINUTES]     builds, then runs all tests once and the judges on new seeds for MINUTES (default 60); resumable
#   scripts/test.sh sim [COUNT]        simulation runs with new seeds, until one fails or COUNT have passed
#   scripts/test.sh quick              lints, documentation, unit tests
#   scripts/test.sh cluster [FILTER]   all cluster tests, or those whose names contain FILTER
#
# QUORUMFS_TEST_SCALE=1 runs the heavy tests at full size (4 GiB, 100,000 entries); the default is a quarter.
# QUORUMFS_TEST_SIM_RUNS=N sets the number of simulation runs in `all` and `rest`.
# `all` and `rest` run one heavy variant of each group in .config/rotation.txt; QUORUMFS_TEST_ROTATION=all runs them all.
# The logs of a failed test are kept in target/test-logs.
set -euo pipefail
cd "$(dirname "$0")/.."
part=${1:-first}
case $part in first | all | style | rest | soak | sim | quick | cluster) ;; *) sed -n '2,16s/^# \{0,1\}//p' scripts/test.sh >&2; exit 2 ;; esac
[[ $part != soak || ${2:-60} =~ ^[1-9][0-9]*$ ]] || { echo "test.sh: '$2' is not a number of minutes; try: scripts/test.sh soak 60" >&2; exit 2; }
[[ $part != sim || ${2:-1} =~ ^[1-9][0-9]*$ ]] || { echo "test.sh: '$2' is not a number of runs; try: scripts/test.sh sim 1000" >&2; exit 2; }
# Every build selects these packages, whose dependencies have the same features as in a plain `cargo build`. Another selection
# would compile them again. The aliases `cargo tests` and `cargo scenarios` make the same choice.
packages=(--workspace --exclude quorumfs-bench --exclude quorumfs-leases-model --exclude quorumfs-structure)
new_seed() { od -An -N4 -tu4 /dev/urandom | tr -d ' '; }
[ "$part" != sim ] ||
  exec cargo run --profile sim "${packages[@]}" --bin quorumfs-sim -- --seed "$(new_seed)" --count "${2:-1000000000}" --max-failures 1
[ "$(id -u)" = 0 ] || { echo "test.sh: the tests mount, which needs root: sudo scripts/test.sh $*" >&2; exit 1; }
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
# Keep the user's QuorumFS settings from affecting the tests.
for name in $(compgen -e QUORUMFS_); do case $name in QUORUMFS_TEST_*) ;; *) unset "$name" ;; esac; done
export PATH=$PATH:$target/tools/bin
export QUORUMFS_TEST_WRAPPER=${RUSTC_WRAPPER:-} RUSTC_WRAPPER=$PWD/scripts/rustc-for-tests.sh
# The Cargo profile of the programs and the tests. The cluster tests and the simulation save many times the cost of `sim`.
profile=dev
# The cluster tests that run by default: REST, two mounts, a leader that is killed, all nodes killed, one wiped.
first_clusters='test(=http::rest::rest_upload_is_served_by_every_node)
  or test(=mount::coherence::p5_other_mount_sees_changes_immediately)
  or test(=mount::creations::p5_exclusive_create_survives_leader_kills)
  or test(=durability::acknowledged::p1_kill_of_every_process_at_once_loses_nothing_acknowledged)
  or test(=failover::membership::p7_wiped_node_rejoins_and_recovers)'
units='not binary(cluster)'
# Stress tests and long random histories, which take most of the CPU time of the unit tests. `rest` runs them.
long_units='(package(quorumfs-mount) and test(/^fuse::tests::(append|names|programs|sizes|two_mounts)::/))
  or (package(quorumfs-metadata) and test(/^tests::(against_model|compaction|damage|key_listing|omissions|quotas|retained|scopes|snapshots)::/))
  or (package(quorumfs-fs) and test(/^(tests::(changes|leased|random)|write::buffer)::/))
  or (package(quorumfs-consensus) and test(/^tests::(cluster::slow|log_files|log_model|storage_suite)::/))
  or (package(quorumfs-content) and test(/^tests::(disk_full|filesystems|model)::/))
  or (package(quorumfs-planner) and test(/^balance::/))
  or (package(quorumfs-node-gateway) and test(/^(files::walk|tests::(downloads|slow_clients|webdav))::/))
  or package(quorumfs-blocks) or package(quorumfs-fuzz) or binary(shaped_link)'
first_tests="($units and not ($long_units)) or $first_clusters"

# Runs the command $2… as the step $1. The table at the end has its time on the clock and its CPU time, in seconds.
step() {
  printf '\n=== %s (%s)\n' "$1" "$(date +%T)"
  # A subshell has no other children, so the background jobs are not counted.
  (
    began=$SECONDS shell=$BASHPID
    "${@:2}"
    printf '%6d %6d  %s\n' $((SECONDS - began)) "$(children_cpu_s "$shell")" "$1" >>"$timings"
  )
}
# Returns the seconds for which the machine's cores have worked, and those for which they have been idle.
machine_s() { awk -v hz="$(getconf CLK_TCK)" '$1 == "cpu" { print int(($2 + $3 + $4 + $7 + $8) / hz), int(($5 + $6) / hz) }' /proc/stat; }
read -r busy_before idle_before < <(machine_s)
print_timings() {
  local busy idle
  read -r busy idle < <(machine_s)
  busy=$((busy - busy_before)) idle=$((idle - idle_before))
  printf '\n%6s %6s\n' clock CPU
  cat "$timings"
  printf '%6d %6d  the whole machine, %d %% busy\n' $SECONDS $busy $((100 * busy / (busy + idle + 1)))
}
children_cpu_s() { sed 's/.*) //' "/proc/$1/stat" | awk -v hz="$(getconf CLK_TCK)" '{ print int(($14 + $15) / hz) }'; }

# Installs missing commands; each is given with its Debian package, as COMMAND:PACKAGE.
install_missing() {
  local missing=() entry
  for entry in "$@"; do
    command -v "${entry%%:*}" >/dev/null || missing+=("${entry##*:}")
  done
  [ ${#missing[@]} = 0 ] && return
  command -v apt-get >/dev/null || { echo "test.sh: install these packages first: ${missing[*]}" >&2; exit 1; }
  step "installing ${missing[*]}" apt_install "${missing[@]}"
}
apt_install() { { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "$@"; } >/dev/null; }
install_venv() { python3 -c 'import ensurepip' 2>/dev/null || apt_install python3-venv; }

# Installs the tool $1 with the command $3…, unless the version $2 is in target/tools already.
install_version() {
  [ "$(cat "$target/tools/$1.version" 2>/dev/null)" != "$2" ] || return 0
  mkdir -p "$target/tools/bin"
  rm -f "$target/tools/$1.version"
  step "installing $1" "${@:3}"
  echo "$2" >"$target/tools/$1.version"
}

# Installs the requirements $4… into the environment $1, and puts its command $2 into the PATH as $3.
pip_install() {
  install_venv
  python3 -m venv --clear "$target/tools/$1"
  "$target/tools/$1/bin/pip" install --quiet --disable-pip-version-check --no-compile "${@:4}"
  ln -sf "../$1/bin/$2" "$target/tools/bin/$3"
}

# Installs the tools that every test run needs.
install_runner() {
  install_missing cc:gcc curl:curl unzip:unzip rsync:rsync setfattr:attr setfacl:acl strace:strace python3:python3 tc:iproute2 \
    mkfs.btrfs:btrfs-progs mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs
  cargo nextest --version >/dev/null 2>&1 && return
  echo "installing cargo-nextest"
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
    /usr/libexec/gvfsd-dav:gvfs-backends restic:restic borg:borgbackup podman:podman crun:crun busybox:busybox-static \
    chromium:chromium chromedriver:chromium-driver certutil:libnss3-tools sqlite3:sqlite3 redis-cli:redis-tools fio:fio qemu-img:qemu-utils
  install_missing /lib/systemd/systemd:systemd dnsmasq:dnsmasq-base adduser:adduser \
    ntfs-3g:ntfs-3g mkfs.exfat:exfatprogs mount.exfat-fuse:exfat-fuse sshfs:sshfs /usr/lib/openssh/sftp-server:openssh-sftp-server
  { command -v go && command -v javac; } >/dev/null ||
    step "installing Go and Java" apt_install --no-install-recommends golang-go default-jdk-headless
  command -v linux.uml >/dev/null || step "installing user-mode-linux" apt_install --no-install-recommends user-mode-linux
  if ! command -v nginx >/dev/null; then
    install_missing nginx:nginx
    # The package starts a web server, but the tests run their own.
    systemctl disable --now nginx >/dev/null 2>&1 || true
  fi
  install_missing wget:wget javac:default-jdk-headless
  { [ -e /usr/share/java/okhttp.jar ] && /usr/bin/python3 -c 'import requests'; } 2>/dev/null ||
    step "installing OkHttp and requests" apt_install libokhttp-java python3-requests
  # Other packages create this file's directory too.
  [ -e /usr/share/debhelper/autoscripts/postinst-systemd-enable ] || ! command -v apt-get >/dev/null ||
    step "installing libdebhelper-perl" apt_install libdebhelper-perl
  [ -e /usr/share/zoneinfo/Asia/Kolkata ] || install_missing /usr/share/zoneinfo/Asia/Kolkata:tzdata
  if [ ! -d /usr/lib/postgresql ]; then
    # Install only the binaries. Without a default database, no service starts.
    mkdir -p /etc/postgresql-common
    [ -e /etc/postgresql-common/createcluster.conf ] ||
      echo "create_main_cluster = false" >/etc/postgresql-common/createcluster.conf
    step "installing postgresql" apt_install -o Dpkg::Options::=--force-confold postgresql
  fi
  if ! command -v smbd >/dev/null; then
    # The test runs its own server. Masked services start neither now nor at boot.
    mkdir -p /etc/systemd/system
    ln -sf /dev/null /etc/systemd/system/smbd.service
    ln -sf /dev/null /etc/systemd/system/nmbd.service
    ln -sf /dev/null /etc/systemd/system/samba-ad-dc.service
    step "installing samba" apt_install --no-install-recommends samba samba-vfs-modules
  fi
  install_missing smbclient:smbclient
  { command -v ffmpeg && command -v git-annex; } >/dev/null ||
    step "installing ffmpeg and git-annex" apt_install --no-install-recommends ffmpeg git-annex
  if ! command -v promtool >/dev/null; then
    echo "installing promtool"
    # Extract only the binary from Debian's package, so that no service is started.
    (mkdir -p "$target/tools/bin" && cd "$target/tools" &&
      { apt-get download -qq prometheus >/dev/null 2>&1 || { apt-get update -qq && apt-get download -qq prometheus; } >/dev/null; } &&
      dpkg-deb --fsys-tarfile prometheus_*.deb | tar x --strip-components=3 -C bin ./usr/bin/promtool && rm prometheus_*.deb)
  fi
  local tool=schemathesis==4.32.5 pinned=tests/s3-clients/requirements.txt
  install_version schemathesis $tool pip_install python schemathesis schemathesis $tool
  install_version s3-clients "$(<$pinned)" pip_install s3-clients aws pinned-aws -r $pinned
  for tool in pjdfstest@0.2.2 fsx@0.3.2; do
    # Debian does not package these. They mostly wait for the filesystem, so a quick debug build is enough.
    CARGO_PROFILE_DEV_DEBUG=false install_version "${tool%@*}" $tool cargo install --quiet --locked --debug --root "$target/tools" $tool
  done
  export QUORUMFS_TEST_TOOLS=required
}

# Installs the version $1 of cargo-deny. conda-forge's binary saves a build of several minutes.
install_deny() {
  rm -rf "$target/tools/deny" "$target/tools/bin/cargo-deny"
  { command -v micromamba >/dev/null && micromamba create -qy -p "$target/tools/deny" --override-channels -c conda-forge "cargo-deny=$1"; } ||
    CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --locked --debug --root "$target/tools/deny" "cargo-deny@$1"
  ln -s ../deny/bin/cargo-deny "$target/tools/bin/"
}

style() {
  step "cargo fmt" cargo fmt --all --check
  install_missing shellcheck:shellcheck
  install_venv
  step "shell, Python and JavaScript" scripts/lint.sh
  step "import cycles and the graph of crates" cargo nextest run --cargo-quiet --workspace --test imports --test crates
  local deny=0.19.0
  install_version cargo-deny $deny install_deny $deny
  # Advisories are skipped: they need the network, and a new one says nothing about this change.
  step "cargo deny" "$target/tools/bin/cargo-deny" --log-level error check --hide-inclusion-graph bans licenses sources
}

clippy() {
  step "cargo clippy" cargo clippy --quiet --workspace --all-targets -- -D warnings
  step "examples in the documentation" cargo test --quiet --profile $profile "${packages[@]}" --doc
}
documentation() {
  RUSTDOCFLAGS="-D warnings" step "cargo doc" cargo doc --quiet --workspace --no-deps --document-private-items
}

build() {
  step "building the binaries" cargo build --quiet --profile $profile "${packages[@]}" --bins
  step "building the tests" cargo tests --cargo-quiet --cargo-profile $profile --no-run
  export QUORUMFS_BIN_DIR=$target/${profile/dev/debug}
}

# Starts the function $1 in the background, with the niceness $2. `finish $1` waits for it and prints its output.
declare -A jobs_by_name=()
meanwhile() {
  # Job control gives the job a process group, through which it is ended if a step fails.
  set -m
  (renice -n "$2" -p "$BASHPID" >/dev/null || true; "$1") </dev/null >"$target/$1.log" 2>&1 &
  set +m
  jobs_by_name[$1]=$!
}
finish() {
  local status=0
  wait "${jobs_by_name[$1]}" || status=$?
  unset "jobs_by_name[$1]"
  cat "$target/$1.log"
  return "$status"
}
end_jobs() { for job in "${jobs_by_name[@]}"; do kill -- "-$job" 2>/dev/null || true; done; }

# The release that the upgrade tests start from, and the one before it, whose programs `soak` expects to be refused.
previous=4655065 outdated=081ef2f
left_out='none()'
build_earlier() {
  if git cat-file -e "$1" 2>/dev/null; then
    QUORUMFS_PROFILE=$profile step "building the releases $*" scripts/earlier.sh "$@"
  else
    echo "NOT TESTED: upgrades. They need the history of the repository (git fetch --unshallow)"
    left_out='test(/^compatibility::upgrades::|_of_previous_release/)'
  fi
}

# Leaves out the variants in .config/rotation.txt that are not this commit's turn.
rotate() {
  [ "${QUORUMFS_TEST_ROTATION:-}" != all ] || return 0
  local turn group name index file
  turn=$((16#$(git rev-parse HEAD 2>/dev/null | cut -c 1-7 | grep . || echo 0)))
  while read -r -a group; do
    for index in "${!group[@]}"; do
      name=${group[index]} file=${group[index]%::*}
      grep -q "fn ${name##*::}(" "tests/cluster/${file//:://}.rs" ||
        { echo "test.sh: there is no test $name; correct .config/rotation.txt" >&2; exit 1; }
      if [ "$index" = $((turn % ${#group[@]})) ]; then
        echo "this commit's variant: scripts/test.sh cluster $name"
      else
        left_out="$left_out or test(=$name)"
      fi
    done
  done < <(grep -v '^#' .config/rotation.txt | awk -v RS= '{ $1 = $1; print }')
}

# Runs the tests that the filter $1 selects, as the step $2. Cluster tests limit their own concurrency (tests/src/sandbox.rs).
run() { step "$2" cargo tests --cargo-quiet --cargo-profile $profile --test-threads 6 -E "($1) and not ($left_out)" "${@:3}"; }

# Tests the packages on machines with systemd (tests/systemd). The arguments are options of run.py.
test_packages() {
  local earlier=()
  ! git cat-file -e "$previous" 2>/dev/null || earlier=(--earlier "$target/earlier/$previous")
  step "packages under systemd${*:+: $*}" python3 -B tests/systemd/run.py "$QUORUMFS_BIN_DIR" --logs "$target/test-logs/systemd" "${earlier[@]}" "$@"
}

test_all_packages() {
  test_packages "$@"
  test_packages --scenario replacement
  test_packages --scenario drill
  test_packages --scenario containers --moves 2
}

test_sync() { test_packages --scenario sync; }

# Runs the randomized simulation (tests/sim).
simulate() { step "simulation runs: $*" "$QUORUMFS_BIN_DIR/quorumfs-sim" "$@"; }

simulations() {
  local count=${QUORUMFS_TEST_SIM_RUNS:-1000}
  simulate --count "$count"
  simulate --count 5 --twice
  simulate --hardware --count 3 --twice
  simulate --hardware --count $((count / 6 + 1))
  simulate --full --count $((count / 20 + 1))
}

first() {
  build
  run "$first_tests" "most unit tests and a few cluster tests"
  simulate --count 3
}
# The checks whose results do not depend on real time. They get the CPU time that the waiting tests leave idle.
computations() {
  clippy
  step "building the scenarios" cargo scenarios --cargo-quiet --no-run
  step "simulated scenarios" cargo scenarios --cargo-quiet
  step "lease model" cargo nextest run --cargo-quiet --workspace --test model
}
prepare() { install_tools; style; }
# Calls $1 (`first` or `build`), and runs all other checks. The tests that mostly wait start as soon as they are built.
rest() {
  profile=sim
  meanwhile prepare 0
  "$1"
  finish prepare
  export QUORUMFS_TEST_TOOLS=required
  build_earlier "$previous"
  rotate
  meanwhile computations 19
  meanwhile simulations 19
  meanwhile test_all_packages 0
  run "binary(cluster) and not ($first_tests)" "all other cluster tests"
  finish test_all_packages
  # Its calls of sync(2) would commit the mounts of the cluster tests too.
  meanwhile test_sync 0
  run "$units and not ($first_tests)" "all other unit tests"
  finish test_sync
  finish computations
  finish simulations
}

mkdir -p "$target"
timings=$(mktemp)
trap 'end_jobs; print_timings; rm -f "$timings"' EXIT
install_runner
case $part in
  first) first ;;
  style) style ;;
  all) rest first ;;
  rest) rest build ;;
  quick) style; clippy; documentation; build; run "$units" "unit tests" ;;
  cluster)
    install_tools
    [ $# -gt 1 ] || profile=sim
    build
    build_earlier "$previous"
    run "binary(cluster)${2:+ and test($2)}" "cluster tests"
    ;;
  soak)
    install_tools
    documentation
    profile=sim
    build
    build_earlier "$outdated" "$previous"
    install_missing dockerd:docker.io docker-compose:docker-compose
    # CTDB does not start without a list of nodes.
    install_missing ctdbd:ctdb ethtool:ethtool impacket-samrdump:python3-impacket
    step "building the scenarios" cargo scenarios --cargo-quiet --no-run
    step "building the lease model" cargo nextest run --cargo-quiet --workspace --test model --no-run
    step "soak" python3 -B scripts/soak.py "${2:-60}" --programs "$QUORUMFS_BIN_DIR" --earlier "$target/earlier/$previous" \
      --logs "$target/test-logs/systemd" --progress "$target/soak" --left-out "$left_out"
    # Its report says what has passed, which is rarely all.
    exit
    ;;
esac
echo "all passed in $SECONDS s"
