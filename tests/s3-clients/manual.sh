#!/bin/sh
# Runs the examples of node/docs/s3.md, which must obtain its own keys.
set -eux
export AWS_SECRET_ACCESS_KEY=wrong
: "$AWS_ENDPOINT_URL"
sh -ec "$EXAMPLE" >printed
# Once from the mount, and once without credentials.
test "$(grep -cx hello printed)" = 2
