# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

quorumfs snapshot send "$(quorumfs snapshot create one)" --to vault
head -c 3M /dev/urandom >"$m/file"
quorumfs snapshot send "$(quorumfs snapshot create two)" --to vault --limit-rate 1MB &
until find vault -type f -size +1500k 2>/dev/null | grep -q .; do
  kill -0 $!
  sleep 0.02
done
kill -9 $!
wait
set_up vault
adopted=$(realpath vault/latest)
fails generation quorumfs snapshot send two --to vault/latest
received_below 2000000
same "$m" vault/latest/files
test ! -e vault/.quorumfs-staging
fails inside quorumfs backup restore vault "$adopted/files/new/copy"
test -z "$(ls "$adopted/files")"
