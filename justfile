# The common commands; `just` lists them (https://just.systems).

_default:
    @just --list

# Start a cluster on this machine and mount it
up:
    scripts/cluster.sh up

# Stop it
down:
    scripts/cluster.sh down

# Format, lints, documentation, unit tests
quick:
    scripts/test.sh quick

# Licences, sources, versions and security advisories of the dependencies (needs the network)
deny:
    cargo deny check

# Unit tests and a few cluster tests, or the cluster tests whose names contain FILTER
test FILTER="":
    scripts/test.sh {{ if FILTER == "" { "" } else { "cluster " + FILTER } }}

# Every check
all:
    scripts/test.sh all

# Measure a fresh cluster
bench OUT="bench.json":
    scripts/bench.sh {{OUT}}
