#!/bin/sh
# rclone: sync, check by MD5 and by download, modification times, server-side moves and presigned links.
set -eux
export RCLONE_CONFIG_Q_TYPE=s3 RCLONE_CONFIG_Q_PROVIDER=Other RCLONE_CONFIG_Q_ENDPOINT="$AWS_ENDPOINT_URL" \
  RCLONE_CONFIG_Q_ACCESS_KEY_ID="$AWS_ACCESS_KEY_ID" RCLONE_CONFIG_Q_SECRET_ACCESS_KEY="$AWS_SECRET_ACCESS_KEY"
# Retries would hide errors.
export RCLONE_RETRIES=1 RCLONE_LOW_LEVEL_RETRIES=1
mkdir -p from/a/b
for number in $(seq 8); do echo "$number" >"from/a/file $number+ü&"; done
echo deep >from/a/b/deep
head -c 6M /dev/urandom >from/large

rclone sync from q:bucket/tree
rclone check from q:bucket/tree
rclone md5sum q:bucket/tree | (cd from && md5sum --check --strict --quiet)
diff -r from "$MOUNT/bucket/tree"

# rclone updates a modification time by copying the object onto itself.
touch -d 2010-01-02 from/large
rm -r from/a/b
rclone sync from q:bucket/tree
rclone lsl q:bucket/tree/large | grep 2010-01-02
diff -r from "$MOUNT/bucket/tree"

# After a change on the mount, the old MD5 must be gone.
echo 0 | tee "from/a/file 1+ü&" "$MOUNT/bucket/tree/a/file 1+ü&"
rclone move q:bucket/tree q:bucket/moved
rclone check from q:bucket/moved
rclone check --download from q:bucket/moved

# A stream of unknown length is uploaded in parts.
head -c 6M from/large | rclone rcat q:bucket/stream
curl -fsS "$(rclone link q:bucket/stream)" | cmp - from/large
rclone purge q:bucket
test ! -e "$MOUNT/bucket"
