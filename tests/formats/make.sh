#!/bin/bash
# Stores two small clusters in the format of a Pulsar version: `make.sh PULSAR NAME`. Run it once per format, with that format's
# first release. It creates NAME-stopped and NAME-killed here: the cluster's directory (.tar.gz), and a listing of its mounts
# (.manifest.gz). It needs root. The clusters have their own keys, which protect nothing.
set -euo pipefail
pulsar=$(realpath "$1") name=$2
here=$(dirname "$(realpath "$0")")
dir=$(mktemp -d /var/tmp/pulsar-format.XXXXXX)
trap '"$pulsar" dev down --dir "$dir" >/dev/null 2>&1 || true; rm -rf --one-file-system "$dir"' EXIT

pack() { # KIND
    # The test that unpacks the cluster fills in its path.
    sed -i "s|$dir|@DIR@|g" "$dir"/state/n?/pulsar.toml "$dir"/state/n?/data/mounts.json
    (cd "$dir" && tar -cS --owner=0 --group=0 --numeric-owner --exclude='*.log' --exclude='*.pid' --exclude='*.sock' \
        dev.json state) | gzip -9n >"$here/$name-$1.tar.gz"
    sed -i "s|@DIR@|$dir|g" "$dir"/state/n?/pulsar.toml "$dir"/state/n?/data/mounts.json
}

# The cluster has its own network, so its addresses are free on any machine.
"$pulsar" dev up --dir "$dir" --netns --disk-size 256M
mkdir "$dir/n1/first"
"$here/fill.sh" "$dir"/n{1,2,3}/first
"$here/manifest.sh" "$dir/n1" | gzip -9n >"$here/$name-stopped.manifest.gz"
"$pulsar" dev down --keep --dir "$dir"
pack stopped

"$pulsar" dev up --dir "$dir"
mkdir "$dir/n2/second"
"$here/fill.sh" "$dir"/n{2,3,1}/second
rm -r "$dir/n3/first/directory/below"
"$here/manifest.sh" "$dir/n1" | gzip -9n >"$here/$name-killed.manifest.gz"
# All data is durable now, but only in the logs.
sync -f "$dir/n1"
"$pulsar" dev kill 1 2 3 --dir "$dir"
pack killed
