# shellcheck shell=sh
# The script of the test of this name in disks.rs, which puts transfer/helpers.sh before it.
set -e
: "${m:?}"

truncate -s 16M image
mkfs.exfat image
mkdir disk
device=$(losetup --find --show image)
mount.exfat-fuse "$device" disk
trap 'umount -l disk; losetup -d $device' EXIT
skips() {
  code=0
  quorumfs get "$2" "$3" 2>said || code=$?
  cat said
  test $code = 1
  test "$(grep -c 'disk rejects' said)" = "$1"
}
(
  cd "$m"
  mkdir -p p/D p/d p/what? P
  for name in p/A p/a p/D/one p/d/two p/what?/x p/b:c p/z P/y; do echo "$name" >"$name"; done
  ln -s z p/link
  ln p/z p/twin
  chmod 400 p/z
)
for to in disk/p disk; do
  skips 5 p $to
  test "$(
    cd disk
    find . -type f | LC_ALL=C sort | xargs cat | xargs
  )" = 'p/A p/D/one p/z p/z'
done
skips 1 p/a disk/p
skips 1 p/a disk/p/a
grep -x p/A disk/p/A
skips 1 P disk
test ! -e disk/p/y
echo new >"$m/p/A"
quorumfs get p/A disk/p
grep new disk/p/A
quorumfs get p/D disk/p
head -c 20M /dev/urandom >"$m/p/D/zz"
fails 'has arrived is in' quorumfs get p/D disk/full
test "$(cat disk/quorumfs-incomplete-*/*)" = p/D/one
test ! -e disk/full
