# shellcheck shell=sh
# The script of the test of this name in jobs.rs, whose `run` defines `set_up`.
set -e

head -c 1M /dev/urandom >data
quorumfs put data large
echo one | quorumfs put - small
set_up vault disk >said
grep '30 generations, plus 8 weekly, plus 12 monthly' said
quorumfs backup init --job vault --keep 1 --keep-monthly 2 --no-timer
quorumfs backup run vault
first=$(ls -d disk/2*)
quorumfs rm large
echo two | quorumfs put - small
quorumfs backup run vault | grep '1 changed, 1 disappeared'
quorumfs backup run vault
test -e "$first/files/large"
quorumfs backup restore disk --generation "${first#disk/}" --overwrite
quorumfs --json backup run vault | grep -E '"received_bytes":[0-9]{1,4}[,}]'
for file in large small; do test disk/latest/files/$file -ef "$first"/files/$file; done
quorumfs backup prune vault --keep 1 --dry-run | grep "${first#disk/}"
fails 'is reading it' flock -s "$first" quorumfs backup prune vault --keep 1
fails newest quorumfs backup prune vault --generation "$(readlink disk/latest)"
quorumfs backup prune vault --keep 1
test "$(find disk -maxdepth 1 -name '2*' | wc -l)" = 1
