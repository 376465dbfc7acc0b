#!/bin/bash
# Lists what a cluster of write.sh holds: `list.sh DIR`. The release that has stored the cluster and each later one must print the
# same. The script runs the program DIR/bin/pulsar.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
cd "$1"
export PATH=$PWD/bin:$PATH PULSAR_CONFIG=$PWD/state/n1/pulsar.toml LC_ALL=C

manifest() { "$here/../../formats/manifest.sh" "$1" --skip-holes; }

# Repeats a command until it succeeds, and then prints its output. Services and counts need some time after a start.
patiently() {
    local output end=$((SECONDS + 90))
    until output=$("$@" 2>&1); do
        if ((SECONDS > end)); then
            echo "TIME LIMIT: '$*' keeps failing: $output" >&2
            return 1
        fi
        sleep 0.5
    done
    echo "$output"
}

# Prints some keys of each item in a JSON list: `pick LIST KEY...`. Later releases add other keys.
pick() {
    python3 -c '
import json, sys
for item in json.load(sys.stdin)[sys.argv[1]]:
    print(*(f"{key}={json.dumps(item.get(key) or None)}" for key in sys.argv[2:]))' "$@" | sort
}

# Prints the output of a command, if it has this text: `with TEXT COMMAND...`.
with() {
    local output
    output=$("${@:2}") && echo "$output" && [[ $output == *"$1"* ]]
}

ask_store() {
    pulsar dev --dir . exec 3 -- "$here/store.sh" <<END
dbsize
get text
get gone
get counter
get lasting
lrange list 0 -1
hgetall hash
smembers set
END
}

echo "== files"
manifest n1
lsattr n1/immutable n1/append-only | tr -d -

echo "== snapshots"
# A replication takes and deletes snapshots of its own.
pulsar snapshot list dev --json | pick snapshots name uuid taken holds | grep -v '^name="replica-'
echo "== snapshot first"
manifest n2/.snapshots/first
echo "== snapshot second"
manifest n3/.snapshots/second

echo "== quotas"
patiently with '"is_counting": false' pulsar quota list dev --json |
    pick accounts subject path limit_bytes limit_files used_bytes files | grep 'limit_[a-z]*=[0-9]'

echo "== services"
patiently with '"state": "running"' pulsar ha status greeter --json >/dev/null
pulsar ha status --json | pick items name state

echo "== store"
patiently ask_store
echo "keys that expire: $(patiently pulsar kv export store | grep -c ^PX)"

echo "== troupe"
# The troupe remembers the reply to this id, and does not add the number again.
patiently pulsar troupe call sum --id first 40
patiently pulsar troupe call sum 0

# Version 0.2.0 has neither volumes nor replicas.
[ -d n1/sent ] || exit 0

echo "== volumes"
patiently pulsar volume list --json | pick volumes name size_bytes is_exclusive
for volume in db twin; do
    manifest "$(patiently pulsar volume path "$volume")"
done

echo "== replica"
mountpoint -q copy || pulsar mount copy copy
manifest copy

# Version 1.0.0-rc.1 has neither classes nor fronts.
[ -e state/n1/front.img ] || exit 0

echo "== disks"
pulsar status --json | pick disks id class size_bytes
pulsar status --json | pick filesystems name class structures

echo "== media"
mountpoint -q media || pulsar mount media media
manifest media

# Up to 1.0.0-rc.3, each snapshot covers a whole file system.
[ -d n1/project ] || exit 0

echo "== snapshot part"
ls -A n2/.snapshots/part
manifest n2/.snapshots/part/project

# Up to 1.0.0-rc.4, no copy is scattered.
[[ $(pulsar fs list) = *thin* ]] || exit 0

echo "== thin"
mkdir -p thin
mountpoint -q thin || pulsar mount thin thin
manifest thin

echo "== exposed snapshot"
manifest n3/limited/.snapshots/first
