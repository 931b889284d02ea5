# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

printf '#!/bin/sh\nexec /usr/lib/openssh/sftp-server' >serve
chmod +x serve
mkdir disk far
sshfs -o ssh_command="$PWD/serve" localhost:"$PWD/far" disk
trap 'umount -l disk' EXIT
touch -d @1000 outside
ln -s "$PWD/outside" "$m/link"
ln -s absent "$m/dangling"
echo text >"$m/file"
chmod 644 "$m/file"
set_up disk/vault --keep 2
quorumfs backup run vault
first=$(realpath far/vault/latest)
chmod 600 "$m/file"
quorumfs backup run vault
test "$(stat -c %a "$first/files/file")" = 644
second=$(realpath far/vault/latest)
quorumfs backup run vault
test far/vault/latest/files/file -ef "$second/files/file"
test ! -e "$first"
quorumfs backup verify vault
test "$(stat -c %Y outside)" = 1000
