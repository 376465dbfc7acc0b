#!/bin/bash
# Stores two small clusters in the format of a Pulsar version: `make.sh PULSAR NAME`. Run it once per format, with that format's
# first release. It creates NAME-stopped and NAME-killed here: the cluster's directory (.tar.gz), and a listing of its mounts
# (.manifest.gz). It needs root. The clusters have their own keys, which protect nothing.
set -euo pipefail
pulsar=$(realpath "$1") name=$2
here=$(dirname "$(realpath "$0")")
dir=$(mktemp -d /var/tmp/pulsar-format.XXXXXX)
trap '"$pulsar" dev down --dir "$dir" >/dev/null 2>&1 || true; rm -rf --one-file-system "$dir"' EXIT

fill() { # DIR1 DIR2 DIR3: the same new directory on three nodes
    local i
    echo small >"$1/small"
    # Large, but small when compressed.
    for i in $(seq 90); do seq 3000; done >"$1/large"
    # Many extents: two nodes extend two files alternately.
    for i in $(seq 120); do
        printf '%4096d' "$i" >>"$1/grows"
        printf '%5000d' "$i" >>"$2/grows-too"
    done
    truncate -s 3G "$2/sparse"
    echo middle | dd of="$2/sparse" bs=1 seek=1500000000 conv=notrunc status=none
    for i in $(seq 35); do seq 3000; done >"$3/punched"
    fallocate -p -o 50000 -l 300000 "$3/punched"
    fallocate -l 100000 "$3/reserved"
    # A directory of several levels, with files that have many hard links.
    mkdir "$1/directory" "$2/directory/below" "$3/directory/below/deep"
    for i in $(seq 12); do
        echo "$i" >"$1/directory/$i-0"
        (cd "$1/directory" && for j in $(seq 40); do ln "$i-0" "$i-$j"; done)
    done
    for i in $(seq 30); do rm "$2/directory/3-$i"; done
    mv "$3/directory/4-1" "$3/directory/below/deep/moved"
    echo unicode >"$2/naïve – 名前 – имя"
    ln -s ../somewhere "$3/link"
    ln -s "$(printf '%01000d' 7)" "$3/long-link"
    mkfifo "$1/fifo"
    mknod "$1/device" c 1 3
    echo mine >"$2/mode"
    chown 12:34 "$2/mode"
    chmod 6751 "$2/mode"
    touch -h -d '1969-07-20 20:17:40.123456789 UTC' "$3/small" "$3/link"
    setfattr -n user.color -v blue "$1/small"
    setfattr -n user.long -v "$(printf '%03000d' 7)" "$1/small"
    setfacl -m u:12:rw,g:34:r "$2/large"
    setfacl -d -m u:12:rwx "$2/directory"
}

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
fill "$dir"/n{1,2,3}/first
"$here/manifest.sh" "$dir/n1" | gzip -9n >"$here/$name-stopped.manifest.gz"
"$pulsar" dev down --keep --dir "$dir"
pack stopped

"$pulsar" dev up --dir "$dir"
mkdir "$dir/n2/second"
fill "$dir"/n{2,3,1}/second
rm -r "$dir/n3/first/directory/below"
"$here/manifest.sh" "$dir/n1" | gzip -9n >"$here/$name-killed.manifest.gz"
# All data is durable now, but only in the logs.
sync -f "$dir/n1"
"$pulsar" dev kill 1 2 3 --dir "$dir"
pack killed
