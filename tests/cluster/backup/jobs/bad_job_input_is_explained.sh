# shellcheck shell=sh
# The script of the test of this name in jobs.rs, whose `run` defines `set_up`.
set -e

quorumfs backup | grep 'no backup jobs'
quorumfs backup add vault >invitation
fails 'already exists' quorumfs backup add vault
fails 'letters, digits' quorumfs backup add ../x
fails 'with its unit' quorumfs backup add x --every 1
fails 'root of the filesystem' quorumfs backup add x --directory missing
fails 'no invitation' quorumfs backup init disk </dev/null
head -c 100 invitation | fails 'copy all of it' quorumfs backup init disk
fails 'paste the invitation' quorumfs backup init "$(cat invitation)"
fails 'disk is mounted' quorumfs backup init absent/disk <invitation
fails "no backup job 'vault'" quorumfs backup run vault
fails 'no backup job' quorumfs backup remove other
fails 'neither a backup job' quorumfs backup verify nowhere
fails 'cannot find' quorumfs backup init -- no-such-program <invitation
quorumfs backup init disk <invitation
quorumfs backup run vault
quorumfs backup add twin | fails "belongs to the job 'vault'" quorumfs backup init disk
echo one | quorumfs put - team/file
quorumfs backup add team --directory team | fails allow-mount quorumfs backup init -- true
echo corrupt >state/twin/job.json
quorumfs backup remove twin
test ! -e state/twin
fails 'must not contain' quorumfs backup restore disk --to ../x
fails 'is running' flock state/vault quorumfs backup run vault
flock state/vault quorumfs backup run vault --if-due
quorumfs backup remove vault --state elsewhere
fails 'does not know the job' quorumfs backup run vault
