# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

mkdir "$m/app"
echo old >"$m/app/db"
echo old >"$m/app/other"
set_up vault
quorumfs backup run vault
quorumfs snapshot create old
echo new >"$m/app/db"
echo new >"$m/app/other"
mkdir "$m/app/logs"
echo new >"$m/app/logs/log"
refuses() {
  fails "$m has '/app/$file' locked" quorumfs "$@" 9>>"$m/app/$file"
  fails "/app/$file' locked" flock -s "$m/app/$file" quorumfs "$@"
}
for file in db logs/log; do
  refuses restore app --at old
  refuses backup restore vault --overwrite --delete
done
grep new "$m/app/other"
quorumfs restore app --at old 9<"$m/app/db"
grep old "$m/app/db"
quorumfs backup restore vault copy
echo new >copy/app/db
fails 'flock. has' flock -s copy/app/db quorumfs backup restore vault copy --overwrite
grep new copy/app/db
