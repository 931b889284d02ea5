#!/bin/sh
# restic, which signs each chunk of an upload: backup, prune and check. The mount then serves the same repository.
set -eux
export RESTIC_REPOSITORY="s3:$AWS_ENDPOINT_URL/bucket/repository" RESTIC_PASSWORD=test
: "$AWS_ACCESS_KEY_ID" "$AWS_SECRET_ACCESS_KEY"
mkdir from
head -c 5M /dev/urandom >from/kept
head -c 2M /dev/urandom >from/changed

restic init
restic backup from
echo changed >from/changed
restic backup from
restic forget --keep-last 1 --prune
restic check --read-data
restic --repo "$MOUNT/bucket/repository" --no-cache restore latest --target back
diff -r from back/from
