#!/bin/bash
# Follows the recipe for the kernel's NFS server in docs/recipes.md, on three booted machines. Clients of the versions 3 and 4.2
# write through a move, and through a cut of the owner. `machine.sh` runs this script. Give it the packages nfs-kernel-server,
# nfs-common, libnfsidmap1 and rpcbind as FILEs.
. "$(dirname "$0")/machines.sh"
ADDRESS=10.88.0.102
# An emulated processor can stand still for longer than the usual lease.
export TIMINGS=patient

runs_on() { soon eval "sleep 2; on 3 pulsar ha status nfs | grep -E 'running +$1'"; }
advances() {
    local before limit=$((SECONDS + 150))
    before=$(wc -l <"told$1")
    until (($(wc -l <"told$1") > before + 5)); do ((SECONDS < limit)) && kill -0 "${writers[$1]}" && sleep 1 || return; done
}

# Appends numbers to one open file, and prints each when it is durable. Any error ends it.
writer() {
    perl -MIO::Handle -e '$| = 1; open(F, ">", $ARGV[0]) or die $!;
        for ($n = 1; !-e "enough"; $n++) { syswrite(F, "$n\n") && F->sync or die $!; print "$n\n"; select(undef, undef, undef, 0.2) }
        close F or die $!' "$1"
}

all() {
    local version writers=() began
    grep -q ^_rpc: /etc/passwd || echo '_rpc:x:980:65534::/:/bin/false' | tee -a root?/etc/passwd >/dev/null
    grep -q ^statd: /etc/passwd || echo 'statd:x:981:65534::/:/bin/false' | tee -a root?/etc/passwd >/dev/null
    on 1 mkdir -m 777 /mnt/share
    for node in 1 2 3; do
        cp /etc/{netconfig,services,rpc} "root$node/etc"
        on $node sh -ec 'mkdir -p /var/lib/nfs/sm /var/lib/nfs/sm.bak /run/rpcbind; touch /var/lib/nfs/etab /var/lib/nfs/rmtab'
        echo '/mnt/share 10.88.0.0/24(rw,sync,fsid=1,no_subtree_check)' >"root$node/etc/exports"
        printf '[nfsd]\ngrace-time = 20\nlease-time = 15\n' >"root$node/etc/nfs.conf"
        # systemd reads a unit anew for each question unless another one names it, and that takes seconds under emulation.
        printf '[Unit]\nAfter=nfs-server.service\n[Service]\nExecStart=sleep infinity\n' >"root$node/etc/systemd/system/names-nfs.service"
        on $node systemctl start names-nfs
    done
    on 1 pulsar ha add nfs --unit nfs-server --unfenced --dir /mnt/share --ip $ADDRESS --on n1,n2 --start-time 5m
    mkdir v3 v4
    mount -t nfs -o vers=3,proto=tcp,nolock $ADDRESS:/mnt/share v3
    mount -t nfs -o vers=4.2 $ADDRESS:/mnt/share v4
    for version in 3 4; do writer v$version/file$version >told$version & writers[version]=$!; done
    for version in 3 4; do advances $version; done
    # The machines share one kernel, whose NFS servers have one lock. So the script cannot kill one, and cuts it off for good.
    for fault in move cut; do
        began=$SECONDS
        case $fault in
            move) on 3 pulsar ha move nfs n2 ;;
            cut) ip link set n2 nomaster; runs_on n1 ;;
        esac
        for version in 3 4; do advances $version; done
        echo "$fault: both clients write again after $((SECONDS - began)) s"
    done
    touch enough
    for pid in "${writers[@]}"; do wait "$pid"; done
    for version in 3 4; do on 3 cat /mnt/share/file$version | cmp - told$version; done
    umount v3 v4
    # The kernel would hang if the machines were killed under their NFS servers. The virtual machine ends them instead.
    trap - EXIT
}

main "$@"
