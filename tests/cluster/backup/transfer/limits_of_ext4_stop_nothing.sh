# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

truncate -s 16M image
mkfs.ext4 -q -b 4096 image
mkdir disk
mount -o loop image disk
echo text >"$m/file"
ln "$m/file" "$m/twin"
setfattr -n user.large -v $(seq -s- 3000) "$m/file"
set_up disk/vault --keep 2
quorumfs backup run vault
first=$(realpath disk/vault/latest)
truncate -s 20T "$m/huge"
fails 'huge.*too large' quorumfs backup run vault
rm "$m/huge"
test disk/vault/latest/files/file -ef "$first/files/file"
chattr +i "$first/manifest"
fails removing quorumfs backup run vault
echo new >"$m/new"
fails removing quorumfs backup run vault
grep new disk/vault/latest/files/new
chattr -i disk/vault/.removing/manifest
rm -r disk/vault "$m/file" "$m/twin"
quorumfs snapshot send "$(quorumfs snapshot create one)" --to plain
mount --bind disk plain/files
quorumfs snapshot send one --to plain
test -d plain/files/lost+found
umount plain/files disk
