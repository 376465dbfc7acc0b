#!/bin/sh
# year.sh [MINUTES [PHASE,…]]: lets five nodes live through the troubles of a year without an administrator. It needs root, /dev/fuse,
# libfaketime, PostgreSQL and Samba. The last phase begins after MINUTES, by default 60. With 0, the phases follow each other at once.
set -eu
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
export PULSAR_YEAR_MINUTES="${1:-60}" PULSAR_YEAR_PHASES="${2:-}"
export PULSAR_PROGRAMS="$target/checks/trial" PULSAR_TEST_LOGS="$target/ci-logs"

# These are the programs of './ci', whose limit for one test is too short for the year.
set -- --profile trial --config .cargo/checks.toml --config "build.build-dir='$target'" --target-dir "$target/checks" --workspace
cargo build "$@" --bin pulsar --bin baddisk
exec cargo test "$@" --test clusters -- --ignored --nocapture failures::year::
