#!/bin/bash
# Crashes the daemon of a single node right after the kernel's NFS server has confirmed changes: `nfs_crash.sh PULSAR`. `machine.sh`
# runs this script. Give it changes.py and the packages of `tests/fetch.sh nfs` as FILEs.
set -euo pipefail
pulsar=$1 dir=$PWD/cluster
node=$dir/state/n1 share=$dir/n1/share
trap 'echo "line $LINENO failed: $BASH_COMMAND"; tail -n 15 "$node/data/pulsard.log"' ERR
on_node() { "$pulsar" --config "$node/pulsar.toml" "$@"; }

# An emulated processor can stand still for longer than the usual lease.
"$pulsar" dev up --dir "$dir" --nodes 1 --disk-size 256M --cache-mib 64 --timings patient >/dev/null
changes.py prepare "$share/by-nfs" --nfs
changes.py prepare "$share/by-program" --nfs
test "$(cat /proc/sys/fs/leases-enable)" = 1

mkdir -p client /var/lib/nfs/v4recovery
touch /var/lib/nfs/{etab,rmtab}
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,sync,fsid=0,no_subtree_check,no_root_squash "127.0.0.1:$share"
rpc.mountd --no-nfs-version 3
rpc.nfsd --no-nfs-version 3 --grace-time 10 --lease-time 10 2
mount -t nfs -o vers=4.2 127.0.0.1:/ client

# A client with a delegation would miss the changes of other nodes.
echo text >"$share/page"
cat client/page
test "$(cat /proc/sys/fs/leases-enable)" = 0
on_node events | grep leases-enable

# From now on, only a flush takes a change to the disk. The loss of the program's changes blocks its session.
touch "$node/control.hold"
changes.py make client/by-nfs --nfs
setsid -w changes.py make "$share/by-program" --nfs
"$pulsar" dev crash 1 --dir "$dir" >/dev/null
rm "$node/control.hold"
on_node start >/dev/null

changes.py kept "$share/by-nfs" --nfs
changes.py lost "$share/by-program" --nfs
