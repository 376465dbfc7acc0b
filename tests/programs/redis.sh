#!/bin/bash
# Uses a store of `pulsar kv` as Redis's clients do: `PULSAR=PROGRAM redis.sh DIR1 DIR2 DIR3`. The clients run on a node that is not
# the owner. They are Redis's own suite (`tests/fetch.sh redis-tests target/tools`), its tools, redis-py, and PHP's sessions.
# needs: redis-cli redis-benchmark tclsh php python3
# with a network
set -euo pipefail
suite=${REDIS_TESTS:-$(realpath "$(dirname "$0")/../../target/tools/redis-tests")}
cluster=$(dirname "$1") scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
client() { "$PULSAR" dev --dir "$cluster" exec 2 -- "$@"; }
"$PULSAR" dev --dir "$cluster" on 1 kv add redis --listen 6379 --no-password --on n1

# The other tests of these files need commands that the store lacks, and fail by an error that says so.
cp -r "$suite/tests" "$scratch"
for file in type/incr:22 type/string:45 expire:52 keyspace:29; do
    (cd "$scratch" && client tclsh tests/test_helper.tcl --host 127.0.0.1 --port 6379 --durable --ignore-encoding --ignore-digest \
        --tags '-needs:debug -needs:repl -slow' --single "unit/${file%:*}" </dev/null >log 2>&1) || true
    passed=$(grep -c '^\[.*ok.*\]: ' "$scratch/log" || true)
    echo "${file%:*}: $passed tests pass"
    ((passed >= ${file#*:})) || { cat "$scratch/log"; exit 1; }
done

client redis-benchmark -q -n 2000 -P 4 -t ping,set,get,incr,lpush,rpop,sadd,hset,spop,lrange_100,mset >"$scratch/log"
if grep -i 'error\|warning' "$scratch/log"; then exit 1; fi
[ "$(client redis-cli -3 set a 1)" = OK ]

client /usr/bin/python3 - <<'END'
import redis
from concurrent.futures import ThreadPoolExecutor
store = redis.Redis(db=1)
def count(_):
    with store.lock('lock', timeout=30, sleep=0.005) as lock:
        lock.extend(1)
        store.set('count', int(store.get('count') or 0) + 1)
list(ThreadPoolExecutor(5).map(count, range(100)))
assert store.get('count') == b'100'
print("redis-py's Lock excludes")
END

page='session_id("one"); session_start(); $_SESSION["n"] = ($_SESSION["n"] ?? 0) + 1; session_write_close(); echo $_SESSION["n"], "\n";'
visit() {
    "$PULSAR" dev --dir "$cluster" exec "$1" -- php -d session.save_handler=redis -d session.save_path=tcp://127.0.0.1:6379 \
        -d redis.session.locking_enabled=1 -d redis.session.lock_retries=-1 -r "$page"
}
for round in $(seq 12); do visit $((round % 3 + 1)) >/dev/null & done
wait
[ "$(visit 1)" = 13 ]
echo "PHP's sessions count 13 visits on three nodes"
