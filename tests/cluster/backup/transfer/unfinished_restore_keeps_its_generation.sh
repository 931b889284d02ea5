# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

mkdir "$m/team" "$m/other"
echo one >"$m/team/one"
echo two >"$m/team/two"
set_up vault
quorumfs backup run vault
quorumfs backup init --job vault --keep 1 --no-timer
first=$(readlink vault/latest)
rm -r "$m/team"
mv "vault/$first/files/team/two" two
fails abandon quorumfs backup restore vault --only team
mv two "vault/$first/files/team"
quorumfs --json status | grep restore_unfinished
quorumfs backup run vault
quorumfs backup run vault
quorumfs backup list vault | grep '/team half restored'
fails 'restore of /team was unfinished' quorumfs backup restore vault all
quorumfs backup restore vault part --only other
quorumfs backup restore vault copy --only team
grep two copy/two
quorumfs backup restore vault --only team
grep two "$m/team/two"
test -z "$(quorumfs status | grep abandon)"
rm -r "$m/team"
quorumfs backup init --job vault --keep 9 --no-timer
quorumfs backup run vault
fails "add --generation $first" quorumfs backup restore vault --only team
rm "vault/$first/files/team/two"
fails abandon quorumfs backup restore vault --only team --generation "$first"
quorumfs backup restore --abandon --to /team
fails 'no such' quorumfs backup restore vault --only team --abandon
