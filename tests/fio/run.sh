#!/bin/bash
# Measures any mounted file system with fio: `run.sh DIR [LABEL]`. Prints a table, and leaves fio's own report in LABEL.json.
# SIZE sets the size of the large file (default 1g), and SECONDS_EACH the duration of each timed job (10).
# Other work on the machine affects all figures, so compare only repeated, alternating runs.
set -euo pipefail
[ -d "${1:-}" ] || { echo "usage: $0 DIR [LABEL]" >&2; exit 2; }
command -v fio >/dev/null || { echo "$0: the program fio is not installed" >&2; exit 1; }
label=${2:-fio}
export SIZE=${SIZE:-1g} SECONDS_EACH=${SECONDS_EACH:-10}
DIR=$(mktemp -d "$1/fio.XXXXXX")
export DIR
trap 'rm -rf --one-file-system "$DIR"' EXIT
fio --output-format=json --output="$label.json" "$(dirname "$0")/jobs.fio"
python3 - "$label.json" <<'PYTHON'
import json, sys

print(f"{'job':20} {'MiB/s':>8} {'per second':>10} {'median ms':>10} {'99 % ms':>8}")
for job in json.load(open(sys.argv[1]))["jobs"]:
    side = max(job["read"], job["write"], key=lambda s: s["total_ios"])
    # In jobs that sync, a write is complete only when it is durable.
    time = job["sync"]["lat_ns"] if job["job options"].get("fsync") else side["clat_ns"]
    ms = [time.get("percentile", {}).get(p, 0) / 1e6 for p in ("50.000000", "99.000000")]
    print(f"{job['jobname']:20} {side['bw_bytes'] / 2**20:8.1f} {side['iops']:10.0f} {ms[0]:10.3f} {ms[1]:8.2f}")
PYTHON
