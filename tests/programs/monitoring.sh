#!/bin/bash
# Watches a cluster of `pulsar dev up` with Prometheus, Chromium and commands: `PULSAR=PROGRAM monitoring.sh DIR1 DIR2 DIR3`.
# needs: prometheus promtool chromium curl jq flock setpriv python3
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
rules=$(realpath "$(dirname "$0")/../../packaging/pulsar-alerts.yml")
dir=$(dirname "$1")
scratch=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$scratch"' EXIT
cd "$scratch"

on() { "$PULSAR" --config "$dir/state/n$1/pulsar.toml" "${@:2}"; }
dev() { "$PULSAR" dev --dir "$dir" "$@" >/dev/null; }
get() { curl --noproxy '*' -fsS "$@"; }
page() { on "$1" status --json | jq -r .page; }
address() { page "$1" | cut -d/ -f3; }
says() { "${@:2}" >last 2>&1 || true; grep -qE "$1" last; } # PATTERN COMMAND…
shows() { "${@:2}" >last && jq -en "input | $1" last >/dev/null; } # FILTER COMMAND…
soon() {
    local end=$((SECONDS + 60))
    until "$@"; do
        ((SECONDS < end)) || { echo "TIME LIMIT: $*"; cat last; exit 1; }
        sleep 0.1
    done
}

echo "Prometheus accepts the rules and the metrics"
promtool check rules "$rules"
get "$(page 1)metrics" | promtool check metrics
cat >prometheus.yml <<END
global: {scrape_interval: 2s, evaluation_interval: 500ms}
rule_files: ["$rules"]
scrape_configs: [{job_name: pulsar, static_configs: [{targets: ["$(address 1)", "$(address 2)", "$(address 3)"]}]}]
END
prometheus --config.file prometheus.yml --storage.tsdb.path data --web.listen-address 127.0.0.1:0 2>log &
soon says 'Listening on' cat log
api=http://$(sed -n 's/.*"Listening on" address=//p' log)/api/v1
finds() { shows '.data.result != []' get "$api/query" --data-urlencode "query=$1"; }

echo "A third node names the holder and the waiter of a lock"
touch "$1/a lock"
flock --no-fork "$1/a lock" sleep infinity &
holder=$!
soon says "holds .* n1 +$holder +sleep +flock write +all .*:/a lock" on 3 locks
flock --shared "$2/a lock" true &
waiter=$!
soon shows ".locks | map([.node, .pid, .waits]) == [[\"n1\", $holder, false], [\"n2\", $waiter, true]]
    and .[0].age_ms > .[1].age_ms" on 3 locks --json
kill $holder
wait $waiter
soon says '^no locks' on 3 locks

echo "An ordinary user gets the status, but no file names"
install "$PULSAR" pulsar
chmod 755 . "$dir"
user() { setpriv --reuid 65534 --regid 65534 --clear-groups ./pulsar --config "$dir/state/n1/pulsar.toml" "$@"; }
soon says 'all is well' user status -x
soon says 'n3/disk.img +none' user disk list
for command in locks losses events token; do says 'only root' user $command; done

echo "A dead node raises alerts, and shows on the page"
soon finds 'sum(pulsar_node_up) == 9 unless on () ALERTS{alertname="PulsarNodeDown"}'
mkdir '<img>'
on 1 disk add "$scratch/<img>/disk:100M" --sparse
on 1 ha add job --on n1,n3 -- sleep infinity
free_port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
on 1 kv add cache --listen "$free_port" --no-password --on n1,n3
mkdir "$1/limited"
on 1 quota set "$1/limited" --size 10M --files 100
on 1 replicate add dev "$scratch/copy"
dev kill 2
soon finds 'ALERTS{alertname="PulsarNodeDown", node="n2"} and on () ALERTS{alertname="PulsarDaemonSilent"}'
for metric in $(grep -oE 'pulsar_[a-z_]+' "$rules" | sort -u); do soon finds "$metric"; done
on 1 replicate remove dev "$scratch/copy"
flags=(--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update)
flags+=(--disable-sync --no-proxy-server --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' --user-data-dir=browser)
((EUID)) || flags+=(--no-sandbox)
soon says 'Node n2 .* is down' chromium "${flags[@]}" --virtual-time-budget=1000 --dump-dom "$(page 1)"
grep -qF '<code>pulsar node remove n2</code>' last
for name in job cache; do grep -qE ">$name</td><td[^>]*>[a-z]+</td><td[^>]*><span class=.state ok.>running" last; done
grep -qF '/&lt;img&gt;/disk' last
[ "$(on 1 events | grep -c 'on disk d2 .* out of date')" = 1 ]

echo "A daemon runs although its port is busy, and takes the port later"
busy=$(address 3)
sed -i "1i http = \"$busy\"" "$dir/state/n2/pulsar.toml"
sed -i '1i http = "off"' "$dir/state/n3/pulsar.toml"
dev start 2
soon says "cannot serve the status page at $busy" on 2 events
soon says 'disk d2 is up to date' on 2 events
soon says 'all is well' on 1 status -x
on 1 disk remove d4
dev stop 3
dev start 3
soon says "$busy" page 2
[ "$(page 3)" = null ]
soon says 'all is well' on 1 status -x
