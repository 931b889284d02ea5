# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

mkdir -p "$m/data/closed"
(
  cd "$m/data"
  seq 99 >closed/file
  ln closed/file twin
  mknod null c 1 3
  ln -s twin link
  chown -h 5:6 twin link
  chmod 4000 twin
  chmod 0 closed
  setfattr -n trusted.a -v b twin
  setfattr -n user.large -v $(seq -s- 3000) twin
)
quorumfs quota set data --inodes 99
mkdir "$m/data/cache"
quorumfs snapshot exclude data/cache
mkdir -m 777 home
cp "$(command -v quorumfs)" home/
as_user() { QUORUMFS_BACKUP_STATE=$PWD/home/state setpriv --reuid 7 --regid 7 --clear-groups home/quorumfs "$@"; }
quorumfs backup add vault | as_user backup init home/vault --no-timer --keep 1
as_user backup run vault
echo new >"$m/data/closed/new"
as_user backup run vault
as_user backup verify vault
test -z "$(find home/vault -perm -4000)"
quorumfs backup restore home/vault --only data --to copy
same "$m/data" "$m/copy"
quorumfs quota get copy | grep 'of 99'
quorumfs snapshot exclusions | grep /copy/cache
echo mine >"$m/copy/closed/new"
fails overwrite quorumfs backup restore home/vault "$m/copy" --only data
grep mine "$m/copy/closed/new"
quorumfs backup restore home/vault "$m/copy" --only data --overwrite
same "$m/data" "$m/copy"
flip home/vault/latest/files/data/closed/new
fails corrupt quorumfs backup restore home/vault "$m/third" --only data
as_user backup verify vault && exit 1
as_user backup run vault
quorumfs backup restore home/vault "$m/third" --only data --overwrite --generation "$(readlink home/vault/latest)"
same "$m/data" "$m/third"
