# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

echo one >"$m/one"
echo two >"$m/two"
set_up vault
quorumfs backup run vault
first=$(readlink vault/latest)
mv "vault/$first/files/two" two
for copy in copy late; do fails 'missing from the backup' quorumfs backup restore vault $copy; done
mv two "vault/$first/files"
rm "$m/two"
quorumfs backup run vault
quorumfs backup restore vault copy/
grep two copy/two
rm copy/two
quorumfs backup restore vault copy
test ! -e copy/two
quorumfs backup prune vault --generation "$first"
fails "began with the generation $first" quorumfs backup restore vault late
quorumfs backup restore vault late --generation "$(readlink vault/latest)"
quorumfs backup restore vault late
