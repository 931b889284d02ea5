# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

truncate -s 16M image
mkntfs -FQq image
mkdir disk
ntfs-3g image disk
trap 'umount -l disk' EXIT
echo text >"$m/file"
ln "$m/file" "$m/twin"
ln -s file "$m/link"
set_up disk/vault --keep 2
for night in 1 2 3; do
  echo $night >"$m/night"
  quorumfs backup run vault
done
test "$(printf '%s\n' disk/vault/* | grep -c 'Z$')" = 2
quorumfs backup verify vault
diff -r "$m" disk/vault/latest/files
bad=$(printf '\377')
mkdir -p "$m/$bad/inner"
touch "$m/$bad/inner/file" "$m/file$bad"
echo 4 >"$m/night"
fails rejects quorumfs backup run vault
grep -E '"skipped": ?2' disk/vault/latest/snapshot.json
grep 4 disk/vault/latest/files/night
rm -r "${m:?}/$bad" "$m/file$bad"
quorumfs backup run vault
