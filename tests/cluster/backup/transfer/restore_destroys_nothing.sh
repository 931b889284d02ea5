# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

echo good >"$m/file"
echo text >"$m/name"
mkdir "$m/team"
echo text >"$m/team/file"
set_up vault
quorumfs backup run vault
quorumfs backup restore vault copy
chmod 750 copy/team
quorumfs backup restore vault copy
test "$(stat -c %a copy/team)" = 750
chmod 700 copy/team
quorumfs backup restore vault copy
test "$(stat -c %a copy/team)" = 700
echo secret >copy/team/new
fails 'not from the backup' quorumfs backup restore vault copy --overwrite
test "$(stat -c %a copy/team)" = 700
rm copy/team/new
quorumfs backup restore vault copy --overwrite
same "$m" copy
rm copy/name
mkdir copy/name
echo mine >copy/name/file
fails 'directory with entries' quorumfs backup restore vault copy --overwrite
grep mine copy/name/file
rm copy/name/file
flip vault/latest/files/file
quorumfs backup restore vault copy --overwrite
same "$m" copy
echo newer >copy/file
fails corrupt quorumfs backup restore vault copy --overwrite
grep newer copy/file
