#!/usr/bin/env -S -u PWD -u OLDPWD /bin/bash
# A sample cluster on this machine: three nodes and a mounted directory.
#
#   scripts/cluster.sh up [--data DIR] [--mount DIR] [--nodes 1..32]     build, start, mount; again: start stopped nodes
#                         [--release]                                    run a release build instead of a debug build
#   scripts/cluster.sh status                                            role and state of each node
#   scripts/cluster.sh kill N | start N                                  kill -9 node N; start it again
#   scripts/cluster.sh down [--keep]                                     stop and remove everything (--keep: keep the data)
#
# QUORUMFS_STATE (default /tmp/quorumfs) holds the data, logs and mount point unless options override them.
# QUORUMFS_GRPC_PORT (3030), QUORUMFS_HTTP_PORT (8081) and QUORUMFS_S3_PORT (the HTTP port plus 100) are the first node's ports.
# QUORUMFS_BIN_DIR is a directory of prebuilt binaries. Root is not needed.
# Inside the mount, call this script by its absolute path: a relative one waits for a quorum.
set -euo pipefail
called_from=$PWD
# A shell accesses $PWD and $OLDPWD when it starts, and $PWD when it searches for a command. Inside the mount, that would wait
# for the very quorum that `start` is meant to restore. So line 1 unsets both variables, and `dirname` is avoided.
case $0 in */*) cd "${0%/*}/.." ;; *) cd .. ;; esac
unset OLDPWD
state=${QUORUMFS_STATE:-/tmp/quorumfs}
settings=$state/cluster.env

fail() { echo "cluster.sh: $*" >&2; exit 1; }
usage() { sed -n '2,14s/^# \{0,1\}//p' "scripts/cluster.sh" >&2; exit 2; }
is_root() { [ "$EUID" = 0 ]; }
# The settings are sourced, so they must not come from another user.
require_own_state() {
  [ ! -e "$state" ] || [ -O "$state" ] || fail "$state belongs to another user; run this as that user, or set QUORUMFS_STATE"
}
grpc() { echo "127.0.0.1:$((grpc_port + $1 - 1))"; }
http() { echo "127.0.0.1:$((http_port + $1 - 1))"; }
s3() { echo "127.0.0.1:$((${s3_port:-$((http_port + 100))} + $1 - 1))"; }
slots() { seq 1 "$nodes"; }
members() { slots | while read -r n; do grpc "$n"; done | paste -sd, -; }
# The process id of node $1, if it runs: an id left by an earlier boot may belong to another program.
pid_of() {
  local pid; pid=$(cat "$data/node-$1.pid" 2>/dev/null) || return 1
  { tr '\0' ' ' <"/proc/$pid/cmdline"; } 2>/dev/null | grep -qF -- "$data/node-$1 " && echo "$pid"
}
# The process ids of the mount.
mount_pids() { pgrep -f "^[^ ]*quorumfs-mount .* $mount( |\$)" || true; }
# Whether a QuorumFS is mounted at $mount. Reads the table, because an access to the mount would wait for a quorum.
mounted() { local at=${mount//\\/\\134}; at=${at// /\\040}; grep -qF -- " $at fuse.quorumfs " /proc/mounts; }
field() { curl -s -m 2 "http://$(http "$1")/status" | tr -d ' \n' | sed -n "s/.*\"$2\":\"\{0,1\}\([^\",}]*\).*/\1/p"; }
load() {
  [ -f "$settings" ] || fail "no sample cluster is running; start one with scripts/cluster.sh up"
  profile=debug
  . "$settings"
  bin=${QUORUMFS_BIN_DIR:-${CARGO_TARGET_DIR:-$PWD/target}/$profile}
}
node_number() { [[ ${1:-} =~ ^[1-9][0-9]?$ ]] && [ "$1" -le "$nodes" ] || fail "give the number of a node, 1 to $nodes"; }
# Installs the package $2 if the command $1 is missing.
need() {
  command -v "$1" >/dev/null && return
  { is_root && command -v apt-get >/dev/null; } || fail "the command $1 is missing; install the package $2"
  echo "installing $2 …"; { apt-get update -qq && apt-get install -y -qq "$2"; } >/dev/null
}

start_node() {
  pid_of "$1" >/dev/null && { echo "node $1 is already running"; return; }
  # A sample cluster does not contact public time servers.
  # Binaries of earlier releases ignore QUORUMFS_S3, but would reject the flag.
  QUORUMFS_S3=$(s3 "$1") QUORUMFS_NTP=${QUORUMFS_NTP:-none} QUORUMFS_SCRUB_INTERVAL_S=${QUORUMFS_SCRUB_INTERVAL_S:-60} \
    setsid "$bin/quorumfs-node" --slot "$1" --members "$(members)" --http "$(http "$1")" --data "$data/node-$1" --open \
    </dev/null >>"$data/node-$1.log" 2>&1 &
  echo $! >"$data/node-$1.pid"
  # Until the new process has executed the node, `pid_of` does not recognize it.
  until ! kill -0 $! 2>/dev/null || pid_of "$1" >/dev/null; do sleep 0.02; done
}
wait_writable() {
  for _ in $(seq 300); do
    for n in $(slots); do
      [ "$(field "$n" writable)" = true ] && return
      pid_of "$n" >/dev/null || { tail -n 5 "$data/node-$n.log" >&2; fail "node $n has exited; see its log $data/node-$n.log"; }
    done
    sleep 0.1
  done
  fail "no leader after 30 s; see the logs $data/node-*.log"
}

# Builds the binaries. scripts/test.sh reuses the debug build.
build() {
  command -v cargo >/dev/null || fail "cargo is missing; install it from https://rustup.rs"
  need cc gcc
  echo "making a $profile build, which takes minutes the first time …"
  local command=(cargo build --profile "${profile/debug/dev}")
  if [ -t 2 ]; then "${command[@]}"; return; fi # Cargo shows its own progress.
  local crates; crates=$(cargo tree --prefix none --edges normal,build | cut -d' ' -f1,2 | sort -u | wc -l)
  # Cargo does not say in advance how many of them it will compile, so the progress has no total.
  echo "  the programs consist of about $crates crates; only those that are not up to date are compiled"
  # The shell reads line by line, whereas Debian's awk would wait until its buffer is full.
  local line verb name built=0
  "${command[@]}" 2>&1 | while IFS= read -r line; do
    read -r verb name _ <<<"$line"
    case $verb in
      # The project's own crates come last, and take the longest.
      Compiling) if ((++built % 25 == 0)) || [[ $name = quorumfs-* ]]; then echo "  compiling crate $built: $name ($SECONDS s)"; fi ;;
      Finished) echo "  finished after $SECONDS s; crates compiled: $built" ;;
      Downloading | Downloaded | Updating | Locking) ;;
      *) echo "$line" ;;
    esac
  done
}

up() {
  local given_data='' given_mount='' given_nodes='' given_profile=''
  while [ $# -gt 0 ]; do
    if [ "$1" = --release ]; then given_profile=release; shift; continue; fi
    [ $# -ge 2 ] || usage
    case $1 in --data) given_data=$2 ;; --mount) given_mount=$2 ;; --nodes) given_nodes=$2 ;; *) usage ;; esac
    shift 2
  done
  [ -z "$given_profile" ] || [ -z "${QUORUMFS_BIN_DIR:-}" ] || fail "--release chooses the build, but QUORUMFS_BIN_DIR names one; use only one of them"
  need curl curl; need pgrep procps
  [ -e /dev/fuse ] || modprobe fuse || fail "/dev/fuse is missing; load the module with: sudo modprobe fuse"
  [ -w /dev/fuse ] || fail "this user has no access to /dev/fuse; grant it with: sudo chmod 666 /dev/fuse"
  is_root || need fusermount3 fuse3
  if [ ! -f "$settings" ]; then
    nodes=${given_nodes:-3} profile=${given_profile:-debug}
    [[ $nodes =~ ^([1-9]|[12][0-9]|3[0-2])$ ]] || fail "--nodes takes a number from 1 to 32, not $nodes"
    data=$(cd "$called_from" && realpath -m "${given_data:-$state/data}")
    mount=$(cd "$called_from" && realpath -m "${given_mount:-$state/mnt}") made=()
    for directory in "$state" "$data" "$mount"; do [ -d "$directory" ] || { mkdir -p "$directory"; made=("$directory" "${made[@]}"); }; done
    grpc_port=${QUORUMFS_GRPC_PORT:-3030} http_port=${QUORUMFS_HTTP_PORT:-8081} s3_port=${QUORUMFS_S3_PORT:-}
    declare -p data mount made nodes profile grpc_port http_port s3_port | sed 's/^declare/declare -g/' >"$settings"
  elif [ -n "$given_data$given_mount$given_nodes" ]; then
    fail "a sample cluster is already running; run scripts/cluster.sh down before changing its options"
  fi
  load
  [ "${given_profile:-$profile}" = "$profile" ] || fail "the sample cluster runs a debug build; run scripts/cluster.sh down first"
  if [ -z "${QUORUMFS_BIN_DIR:-}" ]; then
    build
  fi
  for n in $(slots); do pid_of "$n" >/dev/null || start_node "$n"; done
  wait_writable
  { mounted && [ -n "$(mount_pids)" ]; } || "$bin/quorumfs-mount" "$(members)" "$mount" -o claim-root --log-file "$data/mount.log"
  cat <<END
The cluster of $nodes nodes is mounted at $mount

  echo hello >$mount/file          # an ordinary file
  curl http://$(http 1)/download/file  # the same file over HTTP, from any node
  scripts/cluster.sh status          # shows the leader
  scripts/cluster.sh kill N          # kill -9 of node N, for example the leader; work in $mount continues
  scripts/cluster.sh start N         # starts it again; it catches up automatically
  scripts/cluster.sh down            # stops and removes everything

Dashboard: http://$(http 1)/, or the HTTP port of any other node
Data and logs: $data/node-*   gRPC: $(members)   HTTP: $(http 1) to $(http "$nodes")
S3: http://$(s3 1) to $(s3 "$nodes"), with any keys; the top-level directories are the buckets
END
  if [ -z "${QUORUMFS_BIN_DIR:-}" ] && [ "$profile" = debug ]; then
    echo "This is a debug build, which is several times slower. To judge the speed, start it with: scripts/cluster.sh up --release"
  fi
}

status() {
  load
  for n in $(slots); do
    if ! pid_of "$n" >/dev/null; then echo "node $n  down"; continue; fi
    echo "node $n  $(field "$n" role)  writable: $(field "$n" writable)  applied: $(field "$n" applied_index)  http://$(http "$n")/status"
  done
  if ! mounted; then echo "not mounted at $mount"
  elif [ -n "$(mount_pids)" ]; then echo "mounted at $mount"
  else echo "mounted at $mount, but the mount process has ended: run scripts/cluster.sh up"; fi
}

down() {
  local keep=${1:-}; [ -z "$keep" ] || [ "$keep" = --keep ] || usage
  if [ ! -f "$settings" ]; then echo "no sample cluster is running"; return; fi
  load
  if mounted; then
    # Without a quorum umount waits for one; while the mount's process is stopped, umount cannot even be killed.
    local unmount=(umount) lazy=-l
    is_root || { unmount=(fusermount3 -u); lazy=-z; }
    "${unmount[@]}" "$mount" & local umount_pid=$!
    for _ in $(seq 200); do mounted && kill -0 "$umount_pid" 2>/dev/null || break; sleep 0.1; done
    if mounted; then
      kill -9 "$umount_pid" 2>/dev/null || true
      echo "$mount is in use or cannot be flushed; it is detached" >&2; "${unmount[@]}" "$lazy" "$mount"
    fi
  fi
  for _ in $(seq 50); do [ -z "$(mount_pids)" ] && break; sleep 0.1; done
  for pid in $(mount_pids); do kill -9 "$pid" || true; done
  for n in $(slots); do if pid=$(pid_of "$n"); then kill "$pid" || true; fi; done
  for n in $(slots); do
    for _ in $(seq 100); do pid_of "$n" >/dev/null || break; sleep 0.1; done
    if pid=$(pid_of "$n"); then kill -9 "$pid" || true; fi
    rm -f "$data/node-$n.pid"
    [ -n "$keep" ] || rm -rf "${data:?}/node-$n" "$data/node-$n.log"
  done
  rm -f "$settings" "$data/mount.log"
  rmdir "${made[@]}" 2>/dev/null || true # Keep directories that contain other files.
  [ -n "$keep" ] && echo "stopped; the data is still in $data" || echo "stopped and removed"
}

# Anyone may query the status of a cluster that root started.
if [ "${1:-}" != status ] || [ "$(stat -c %u "$state" 2>/dev/null)" != 0 ]; then require_own_state; fi
case ${1:-} in
  up) shift; up "$@" ;;
  status) status ;;
  kill) load; node_number "${2:-}"; pid=$(pid_of "$2") || fail "node $2 is not running"; kill -9 "$pid"; echo "node $2 killed" ;;
  start) load; node_number "${2:-}"; start_node "$2"; echo "node $2 started" ;;
  down) shift; down "$@" ;;
  *) usage ;;
esac
