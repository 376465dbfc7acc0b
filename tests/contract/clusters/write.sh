#!/bin/bash
# Stores a small cluster with all features of a release: `write.sh PULSAR`. It creates cluster.tar.xz and cluster.listing.gz in the
# folder of that release. It needs root. The cluster has its own keys, which protect nothing.
set -euo pipefail
pulsar=$(realpath "$1")
here=$(dirname "$(realpath "$0")")
read -r _ version _ < <("$pulsar" --version)
release=$here/../$version
if [ -e "$release/cluster.tar.xz" ]; then
    echo "$version has a stored cluster, and that never changes" >&2
    exit 1
fi

# The nodes record the id of the boot. With an id of its own, the cluster has come through a reboot wherever a test opens it.
if [ "${2:-}" != --unshared ]; then
    exec unshare --mount "$0" "$pulsar" --unshared
fi
id=$(mktemp)
cat /proc/sys/kernel/random/uuid >"$id"
mount --bind "$id" /proc/sys/kernel/random/boot_id
rm "$id"

dir=$(mktemp -d /var/tmp/pulsar-stored.XXXXXX)
trap 'umount -l "$dir/copy" "$dir/media" "$dir/thin" 2>/dev/null || true; "$pulsar" dev down --dir "$dir" >/dev/null; rm -rf --one-file-system "$dir"' EXIT
cd "$dir"
export PATH=$dir/bin:$PATH PULSAR_CONFIG=$dir/state/n1/pulsar.toml

has() { pulsar "$@" --help >/dev/null 2>&1; }

on() { PULSAR_CONFIG=$dir/state/n$1/pulsar.toml pulsar "${@:2}"; }

tell_store() { pulsar dev --dir . exec 1 -- "$here/store.sh"; }

write_files() {
    mkdir n1/files
    "$here/../../formats/fill.sh" n{1,2,3}/files
    echo fixed >n1/immutable
    echo growing >n1/append-only
    chattr +i n1/immutable
    chattr +a n1/append-only
}

# The two snapshots and the present differ in data, in names and in attributes.
take_snapshots() {
    pulsar snapshot create dev first
    echo changed | dd of=n2/files/large bs=1 seek=500000 conv=notrunc status=none
    mv n2/files/directory/below n2/files/above
    rm n3/files/grows n3/files/directory/5-*
    chmod 600 n1/files/small
    setfattr -n user.color -v red n1/files/small

    pulsar snapshot create dev deleted
    truncate -s 70000 n3/files/grows-too
    pulsar snapshot create dev second
    pulsar snapshot delete dev deleted </dev/null
    if has snapshot hold; then
        pulsar snapshot hold dev first --tag audit
    fi
}

set_quotas() {
    mkdir n1/limited
    pulsar quota set "$dir/n1/limited" --size 1M --files 20
    pulsar quota set dev --user 12 --size 30M
    pulsar quota set dev --group 34 --files 400
    seq 20000 >n2/limited/counted
}

add_services() {
    pulsar ha add greeter --on n2,n3 --env GREETING=hello -- sh -c 'echo "$GREETING from $PULSAR_SERVICE"; exec sleep infinity'
    pulsar ha add resting -- sleep infinity
    pulsar ha stop resting

    pulsar kv add store --listen 6379 --no-password
    tell_store <<END
set text plain
set gone soon
set lasting long
expireat lasting 4102444800
incrby counter 41
rpush list a b c
hset hash field value
sadd set member
END

    pulsar troupe add sum -- sh -c 'sum=0; while read -r more; do sum=$((sum + more)); echo $sum; done'
    pulsar troupe call sum --id first 40
}

create_volumes() {
    pulsar volume create db --size 20M --exclusive
    seq 5000 >"$(pulsar volume path db)/rows"
    pulsar volume clone db twin
    pulsar volume resize twin 30M
    echo more >>"$(pulsar volume path twin)/rows"
}

# Only a volume that Docker or Kubernetes removes can come back.
remove_volume() {
    pulsar volume retention 100y
    pulsar volume create gone --size 20M
    echo back >"$(pulsar volume path gone)/rows"
    pulsar docker enable
    curl -fsS --unix-socket state/n1/volumes/docker.sock --data '{"Name": "gone"}' http://localhost/VolumeDriver.Remove
    pulsar docker disable
}

# The first disk gets a front, the second one grows, and two SSDs take the structures of `media`.
change_disks() {
    for disk in d1 d2 d3; do
        pulsar disk set "$disk" class=hdd
    done
    on 1 disk front d1 "$dir/state/n1/front.img:400M"
    truncate -s 3G state/n2/disk.img
    on 2 disk grow d2
    for node in 2 3; do
        on "$node" disk add "$dir/state/n$node/ssd.img:1G" --class ssd --sparse
    done

    pulsar mkfs media --class hdd --structures ssd
    mkdir media
    pulsar mount media media
    mkdir media/album
    echo small >media/album/title
    seq 9000 >media/album/track
    sync -f media
}

# The file system `copy` stands for the second site. The interval is short, so a run is due whenever a test opens the cluster.
replicate() {
    pulsar mkfs copy
    mkdir copy n1/sent
    pulsar mount copy copy
    seq 5000 >n1/sent/kept
    echo old >n1/sent/changed
    echo doomed >n1/sent/removed

    ln -s "$here/second-site.sh" bin/second-site
    pulsar replicate add dev b:/copy --dir /sent --every 1m --ssh second-site
    pulsar replicate run dev
    rm bin/second-site

    # The next run has to send these changes.
    echo new >n1/sent/changed
    rm n1/sent/removed
}

# The snapshot `part` covers one directory. Its schedule is paused, so that the list of snapshots stays as it is.
take_scoped_snapshot() {
    mkdir n1/project
    pulsar quota set "$dir/n1/project" --size 5M
    echo old >n1/project/changed
    echo left >n1/project/moved
    pulsar snapshot create dev part --path /project
    echo new >n2/project/changed
    mv n3/project/moved n3/moved

    pulsar snapshot schedule dev --path /project --daily 3
    pulsar snapshot schedule dev --path /project --off
}

# Leaves only three gaps of one region on each SSD.
fragment_ssds() {
    truncate -s 2G state/n[23]/ssd.img
    on 2 disk grow d4
    on 3 disk grow d5
    for pad in pad{1..6}; do
        pulsar mkfs "$pad" --class ssd --reserve --size 64M
    done
    pulsar mkfs rest --class ssd --reserve
    for pad in pad{1,3,5}; do
        pulsar fs delete "$pad" --yes
    done
}

# The file system `thin` gets a mirror with data in two regions. Its copies then move into the gaps.
scatter_copies() {
    truncate -s 9G state/n[23]/disk.img
    on 2 disk grow d2
    on 3 disk grow d3
    pulsar mkfs thin --class hdd --size 256M
    pulsar fs set thin cache=always
    pulsar fs set thin mappings=shared

    mkdir thin
    pulsar mount thin thin
    fallocate -l 66M thin/large
    for mib in 0 65; do
        seq "$mib" 5000 | dd of=thin/large bs=1M seek="$mib" conv=notrunc,fsync status=none
    done
    pulsar fs trim thin

    fragment_ssds
    pulsar fs set thin class=ssd
    for pad in pad{2,4,6} rest; do
        pulsar fs delete "$pad" --yes
    done
    pulsar fs set thin limit=none
}

# Only the logs will have these changes.
change_last() {
    echo last >n3/files/last
    rm -r n2/files/above
    echo again | dd of=n1/files/large bs=1 seek=600000 conv=notrunc status=none
    tell_store <<END
del gone
incr counter
END
    pulsar troupe call sum 2
}

# The cluster has its own network, so its addresses are free on any machine.
"$pulsar" dev up --dir . --netns --disk-size 2G
mkdir bin
ln -s "$pulsar" bin/pulsar
write_files
set_quotas
take_snapshots
add_services
if has volume; then
    create_volumes
    replicate
fi
if has disk front; then
    remove_volume
    change_disks
    pulsar priority programs
    pulsar timings patient
fi
if [[ $(pulsar fs set --help) = *events=on* ]]; then
    pulsar fs set media events=on
fi
if has heal; then
    take_scoped_snapshot
    pulsar heal --after 8h
    pulsar alert mute fs_filling media
fi
if has fs trim; then
    scatter_copies
    pulsar snapshot expose dev:/limited
fi
change_last

"$here/list.sh" "$dir" >listing
for mount in n1 n2 n3; do
    sync -f "$mount"
done
pulsar dev kill 1 2 3 --dir .
pulsar dev down --keep --dir .

# The test that unpacks the cluster fills in its path.
mkdir -p "$release" packed
tar -cS --exclude='*.log' --exclude='*.pid' --exclude='*.sock' dev.json state | tar -x -C packed
grep -rlIZ "$dir" packed --exclude='*.img' | xargs -0 sed -i "s|$dir|@DIR@|g"
tar -cS --numeric-owner -C packed dev.json state | xz -9 >"$release/cluster.tar.xz"
gzip -9n <listing >"$release/cluster.listing.gz"
