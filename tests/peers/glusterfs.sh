#!/bin/bash
# GlusterFS with two copies: data on nodes 1 and 2, and the arbiter on node 3.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$(dirname "$0")/common.sh"
dir=${WORK:-}/fs/glusterfs

# GlusterFS has its paths compiled in, so each node gets its own /run, /var/lib and /var/log. The namespace drops its copies of
# FUSE mounts, which would keep those file systems alive after their unmount.
# shellcheck disable=SC2016
private=(unshare --mount sh -ec '
    findmnt -rno FSTYPE,TARGET | sed -n "s/^fuse[^ ]* //p" | xargs -r umount -ilnc 2>/dev/null || true
    for path in var/lib var/log run; do mount -n --bind "$0/$path" "/$path"; done
    exec "$@"')

cli_on() { on "$1" "${private[@]}" "$dir/root$1" gluster --mode=script "${@:2}"; }
cli() { cli_on 1 "$@"; }
has_peers() { [ "$(cli_on "$1" peer status | grep -c 'Peer in Cluster (Connected)')" = 2 ]; }
has_bricks() { [ "$(cli volume status bench detail | grep -c '^Online *: Y')" = 3 ]; }

up() {
    local node bricks=()
    mkdir -p "$dir"/n{1,2,3} "$dir"/root{1,2,3}/{run/gluster,var/lib/glusterd,var/log/glusterfs}
    for node in 1 2 3; do store glusterfs "$node"; done
    for node in 1 2 3; do
        # The bricks detach from glusterd. In its PID namespace, they still end with it.
        serve "glusterfs-server$node" "$node" unshare --pid --fork --kill-child --mount-proc \
            "${private[@]}" "$dir/root$node" glusterd --no-daemon --log-file=/dev/stderr
        bricks+=("10.77.0.$node:$dir/disk$node/brick")
    done
    for node in 2 3; do within 60 cli peer probe "10.77.0.$node"; done
    # Each node checks the new volume, and refuses it while it lacks a connection to another.
    for node in 1 2 3; do within 60 has_peers "$node"; done
    # Without `force`, bricks on the root file system are refused.
    cli volume create bench replica 3 arbiter 1 "${bricks[@]}" force
    if [ "$GUESTS" ]; then
        # With its defaults, GlusterFS serves the direct writes of a file one by one.
        install -D /etc/glusterfs/group-virt.example "$dir/root1/var/lib/glusterd/groups/virt"
        cli volume set bench group virt
        # A brick locks a shard for each write. The test's image of 1 GiB then has as many shards as one of 16 GiB has by default.
        cli volume set bench features.shard-block-size 4MB
    fi
    cli volume start bench
    within 60 has_bricks

    for node in 1 2 3; do
        serve "glusterfs-client$node" "$node" glusterfs --no-daemon --log-file=/dev/stderr \
            --volfile-server="10.77.0.$node" --volfile-id=bench "$dir/n$node"
        within 30 is_mounted "$dir/n$node"
    done
}

down() { remove glusterfs; }

peer_main "$@"
