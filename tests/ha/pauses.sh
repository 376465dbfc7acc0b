#!/bin/bash
# Measures how long a checkpoint halts a program, and how long callers wait when the owner of a store or the leader of a troupe
# falls silent: `pauses.sh PULSAR [ROUNDS]`. It needs root, python3, redis-cli and CRIU.
set -eu
pulsar=$(realpath "$1") dir=$(mktemp -d /var/tmp/pulsar-pauses.XXXX) rounds=${2:-5}
dev() { "$pulsar" dev --dir "$dir/cluster" "$@"; }
trap 'dev down >/dev/null; rm -rf "$dir"' EXIT
dev up --netns --disk-size 6G >/dev/null
summary() { sort -n | awk -v what="$1" '{ all[NR] = $1 } END { printf "%s: median %.2f s, longest %.2f s\n", what, all[int((NR + 1) / 2)], all[NR] }'; }

# The job prints each gap in its own clock. The longest ones are the checkpoints.
job='import os, sys, time
memory, last = os.urandom(int(sys.argv[1]) << 20), time.monotonic()
print("ready", flush=True)
while True:
    time.sleep(0.001); gap, last = time.monotonic() - last, time.monotonic()
    if gap > 0.02: print("gap", gap, flush=True)'
for mib in 1 1024; do
    dev on 1 ha add "job$mib" --keep 2s --on n1 -- python3 -c "$job" $mib >/dev/null
    gaps() { dev on 1 ha logs "job$mib" | awk '$(NF - 1) == "gap" { print $NF }' | sort -rn; }
    least=$(awk "BEGIN { print $mib / 4096 }")
    until (($(gaps | awk "\$1 > $least" | wc -l) >= rounds)); do sleep 2; done
    gaps | head -n "$rounds" | summary "a checkpoint of $mib MiB"
    dev on 1 ha remove "job$mib" >/dev/null
done

dev on 1 kv add cache --listen 6379 --no-password >/dev/null
dev on 1 troupe add echo -- cat >/dev/null
ask_kv() { dev exec "$1" -- redis-cli incr n; }
ask_troupe() { dev on "$1" troupe call echo line; }
for kind in kv troupe; do
    for _ in $(seq "$rounds"); do
        owner=$(dev on 1 $kind status --json | grep -m 1 -oP '"node": "n\K\d')
        dev cut "$owner" >/dev/null
        began=$EPOCHREALTIME
        ask_$kind $((owner % 3 + 1)) >/dev/null
        awk "BEGIN { print $EPOCHREALTIME - $began }"
        dev heal "$owner" >/dev/null
        until dev on 1 status -x >/dev/null; do sleep 1; done
    done | summary "a silent node under $kind"
done
