#!/bin/bash
# Checks that the fio benchmark runs without errors: `fio.sh DIR…`. For figures, run tests/fio/run.sh.
# needs: fio python3
set -euo pipefail
report=$(mktemp -d)
trap 'rm -rf "$report"' EXIT
SIZE=${SIZE:-8m} SECONDS_EACH=1 "$(dirname "$0")/../fio/run.sh" "$1" "$report/fio"
