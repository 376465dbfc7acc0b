#!/bin/bash
# Shows the status page of a cluster in Chromium: `PULSAR=PROGRAM page.sh DIR1`.
# needs: chromium
set -euo pipefail
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
on() { "$PULSAR" dev --dir "$(dirname "$mount")" on 1 "$@"; }
mount=$1

flags=(--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update)
flags+=(--disable-sync --no-proxy-server --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' --user-data-dir="$scratch")
((EUID)) || flags+=(--no-sandbox)
address=$(on status --json | grep -oP '"page": *"\K[^"]+')
page=$(chromium "${flags[@]}" --virtual-time-budget=1000 --dump-dom "$address")
# The script draws all parts at once, or none.
grep -qF '<td>n2</td><td><span class="state ok">up' <<<"$page" || { echo "$page"; exit 1; }
