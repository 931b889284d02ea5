# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

echo text >"$m/file"
ln "$m/file" "$m/twin"
setfattr -n security.NTACL -v a "$m/file"
set_up vault
quorumfs backup run vault
setfattr -x security.NTACL "$m/file"
quorumfs backup run vault
same "$m" vault/latest/files
mkdir links
python3 -c "import os; [os.link('vault/latest/files/file', f'links/{n}') for n in range(32000)]"
quorumfs backup run vault
same "$m" vault/latest/files
test ! vault/latest/files/file -ef links/0
quorumfs snapshot send "$(quorumfs snapshot create one)" --to plain
chmod 777 plain/files/file
for _ in $(seq 30); do quorumfs snapshot send one --to plain; done
same "$m" plain/files
