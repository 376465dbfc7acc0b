#!/bin/bash
# Compares a store of `pulsar kv` with Redis and etcd in one run: `stores.sh PULSAR [ROUNDS]`. Each has 50 clients and values of 256
# bytes, and makes each write durable on the disk of /var/tmp. It needs root, redis-server, redis-benchmark, etcd, wrk and python3.
set -eu
pulsar=$(realpath "$1") dir=$(mktemp -d /var/tmp/pulsar-stores.XXXX) servers=()
dev() { "$pulsar" dev --dir "$dir/cluster" "$@"; }
trap 'kill "${servers[@]}" || true; wait; dev down >/dev/null; rm -rf "$dir"' EXIT
dev up --netns --disk-size 2G >/dev/null
dev on 1 kv add cache --listen 6379 --no-password --on n1 >/dev/null
inside=(ip netns exec "$(dev exec 2 -- ip netns identify)")
serve() { "${inside[@]}" "$@" >>"$dir/log" 2>&1 & servers+=($!); }

serve redis-server --port 6380 --bind 127.0.0.1 --dir "$dir" --save '' --appendonly yes --appendfsync always
for n in 1 2 3; do
    serve etcd --name "$n" --data-dir "$dir/etcd$n" --{listen,advertise}-client-urls="http://127.0.0.1:237$n" \
        --{listen,initial-advertise}-peer-urls="http://127.0.0.1:238$n" \
        --initial-cluster 1=http://127.0.0.1:2381,2=http://127.0.0.1:2382,3=http://127.0.0.1:2383
done
cat >"$dir/put.lua" <<END
request = function()
    local body = string.format('{"key": "%08d", "value": "$(head -c 256 /dev/zero | base64 -w0)"}', math.random(100000))
    return wrk.format("POST", "/v3/kv/put", nil, body)
end
END
sleep 5

redis() { "${inside[@]}" redis-benchmark -p "$1" -t "$2" -n "$3" -c 50 -d 256 -r 100000 --csv | awk -F'"' 'END { print $4 }'; }
put() { "${inside[@]}" wrk -t 1 -c 50 -d 3 -s "$dir/put.lua" http://127.0.0.1:2371 | awk '/Non-2xx/ { exit 1 } /^Requests/ { print $2 }'; }
for _ in $(seq "${2:-5}"); do
    echo "$(redis 6379 set 50000) $(redis 6380 set 50000) $(put) $(redis 6379 get 100000) $(redis 6380 get 100000)"
done | python3 -c '
import statistics, sys
own_set, redis_set, etcd, own_get, redis_get = map(statistics.median, zip(*(map(float, line.split()) for line in sys.stdin)))
print(f"SET per s: Pulsar {own_set:.0f}, Redis {redis_set:.0f} ({own_set / redis_set:.2f}), etcd {etcd:.0f} ({own_set / etcd:.2f})")
print(f"GET per s: Pulsar {own_get:.0f}, Redis {redis_get:.0f} ({own_get / redis_get:.2f})")'
