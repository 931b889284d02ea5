#!/bin/sh
# s3cmd, which compares every ETag with an MD5: sync, multipart upload, copy, info and batch deletion.
set -eux
cat >s3cfg <<END
[default]
host_base = ${AWS_ENDPOINT_URL#http://}
host_bucket = ${AWS_ENDPOINT_URL#http://}
use_https = False
access_key = $AWS_ACCESS_KEY_ID
secret_key = $AWS_SECRET_ACCESS_KEY
END
# s3cmd reports a wrong MD5 and a retry only as warnings.
s3() {
  s3cmd --config s3cfg "$@" 2>errors || echo "exit code $?" >>errors
  if grep -v python-magic errors >&2; then exit 1; fi
}
mkdir -p from/a back
for name in 'a b' 'a+b' ü a/b; do echo "$name" >"from/$name"; done
# Above 15 MiB, uploads use parts.
head -c 16M /dev/urandom >from/large

s3 mb s3://bucket
s3 sync from/ s3://bucket/tree/
diff -r from "$MOUNT/bucket/tree"
s3 info s3://bucket/tree/large >shown
grep "$(md5sum <from/large | cut -c 1-32)" shown
s3 info s3://bucket
curl --fail --silent "$(s3 signurl s3://bucket/tree/a+b +600)" | cmp - from/a+b

s3 mv s3://bucket/tree/a/b s3://bucket/tree/a/c
mv from/a/b from/a/c
echo changed | tee -a from/ü "$MOUNT/bucket/tree/ü"
s3 sync s3://bucket/tree/ back/
diff -r from back

s3 rm --recursive --force s3://bucket
s3 rb s3://bucket
test ! -e "$MOUNT/bucket"
