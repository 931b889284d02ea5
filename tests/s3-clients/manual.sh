#!/bin/sh
# Runs the example of node/docs/s3.md, which must obtain its own keys.
set -eux
export AWS_SECRET_ACCESS_KEY=wrong
: "$AWS_ENDPOINT_URL"
sh -ec "$EXAMPLE" >printed
test "$(tail -n 1 printed)" = hello
