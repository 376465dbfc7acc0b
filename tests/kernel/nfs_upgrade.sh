#!/bin/bash
# Upgrades two nodes beneath a mounted NFS client: `nfs_upgrade.sh PULSAR`. `machine.sh` runs this script. Give it the program of
# `tests/previous.sh last` and the packages of `tests/fetch.sh nfs` as FILEs.
set -euo pipefail
installed=$PWD/pulsar dir=$PWD/cluster
share=$dir/n1/share
trap 'echo "line $LINENO failed: $BASH_COMMAND"; tail -n 15 "$dir"/state/n*/data/pulsard.log' ERR
on() { "$installed" --config "$dir/state/n$1/pulsar.toml" "${@:2}"; }

cp /usr/local/bin/pulsar-* "$installed"
# An emulated processor can stand still for longer than the usual lease.
"$installed" dev up --dir "$dir" --nodes 2 --disk-size 256M --cache-mib 64 --timings patient >/dev/null
mkdir -p "$share/dir" client /var/lib/nfs/v4recovery
touch "$share/dir/log" /var/lib/nfs/{etab,rmtab}

# The recipe of the last release has this step.
echo 0 >/proc/sys/fs/leases-enable
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,sync,fsid=0,no_subtree_check,no_root_squash "127.0.0.1:$share"
rpc.mountd --no-nfs-version 3
rpc.nfsd --no-nfs-version 3 --grace-time 10 --lease-time 10 2
mount -t nfs -o vers=4.2,actimeo=0 127.0.0.1:/ client

exec 7>>client/dir/log 8<client/dir/log
numbers() { stat -L -c %i client/dir client/dir/log /proc/self/fd/8 "$dir"/n[12]/share/dir/log; }
before=$(numbers)
goes_on() {
    echo "$1" >&7
    sync client/dir/log
    # The server must then find its inodes by their file handles.
    echo 2 >/proc/sys/vm/drop_caches
    read -r line <&8
    test "$line" = "$1" && test "$(numbers)" = "$before" && test "$(ls client/dir)" = log
}

goes_on old
cp "$1" new
mv new "$installed"
for node in 2 1; do
    on $node restart >/dev/null
    goes_on "n$node"
done
# This command waits for the new level.
on 1 fs set dev mappings=shared >/dev/null
goes_on level
on 2 snapshot create dev >/dev/null
goes_on snapshot
test "$(xargs <"$dir/n2/share/dir/log")" = "old n2 n1 level snapshot"
