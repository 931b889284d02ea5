# shellcheck shell=sh
# The script of the test of this name in transfer.rs, which puts helpers.sh before it.
set -e
: "${m:?}"

deep() { python3 -c "import os; os.chdir('$1'); [(os.makedirs('d' * 200, exist_ok=True), os.chdir('d' * 200)) for _ in range(25)]; $2"; }
has() { deep "$1" "assert os.listdir() == ['$2'] and open('$2').read() == 'text'"; }
deep "$m" "open('old', 'w').write('text')"
set_up vault --keep 1
quorumfs backup run vault
has vault/latest/files old
quorumfs snapshot send "$(quorumfs snapshot create one)" --to plain
first=$(realpath vault/latest)
deep "$m" "os.rename('old', 'new')"
quorumfs backup run vault
quorumfs backup verify vault
has vault/latest/files new
test ! -e "$first"
test ! -e vault/.removing
quorumfs snapshot send "$(quorumfs snapshot create two)" --to plain
has plain/files new
rm -r "$m"/d*
quorumfs snapshot send "$(quorumfs snapshot create three)" --to plain
rmdir plain/files
