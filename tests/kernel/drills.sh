#!/bin/bash
# Does to three virtual machines what their administrators do: `drills.sh PULSAR.deb DIR [DRILL]…`. Each has Debian 12 with a kernel
# of its own. The script follows the README, and then the manual, while each guest writes files. A record outside the guests lists
# the files whose fsync has returned.
#
# The drills are the functions drill_… below, and all run by default. DIR keeps Debian's image for the next run. DIR/run has the
# disks of the last one, and the guests' journals.
#
#   LIMIT  the seconds that one step may take; by default 300
#
# Needs root, qemu-system-x86, qemu-utils, socat, iproute2, and what image.sh needs. QEMU emulates the processors.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
. "$here/guests.sh"
DRILLS=(migration shutdown_back plug memory old_memory restore outage all_back clone reinstall subnet)
FSTAB='pulsar:data /mnt pulsarfs _netdev,nofail,x-systemd.after=pulsard.service,x-systemd.mount-timeout=infinity 0 0'

install_package() { admin "$1" 'cd /tmp && tar -xf /dev/vdc && dpkg -i pulsar.deb >/dev/null'; }
join_cluster() { admin "$1" "pulsar join $(on a 'pulsar token --uses 1') --disk /dev/vdb --start"; }
mount_for_good() { admin "$1" "mount -t pulsarfs data /mnt && echo '$FSTAB' >>/etc/fstab && sync /etc/fstab"; }

follow_readme() {
    local guest
    ip link add hub up type bridge
    ip address add 10.0.0.254/24 dev hub
    create a 10.0.0.1
    create b 10.0.0.2
    create c 10.0.0.3
    power_on a b c
    admin a 'uname -r && stat -f -c %T /sys/fs/cgroup | grep cgroup2fs'

    for guest in a b c; do install_package $guest; done
    admin a 'pulsar init --disk /dev/vdb --start --timings patient'
    join_cluster b
    join_cluster c
    admin a 'mkfs.pulsarfs data'
    for guest in a b c; do mount_for_good $guest; done
    on a 'mkdir /mnt/files && sync /mnt'
}

# Each file holds its own name, after two blocks of spaces. A guest that returns with its memory may write a file again, which must
# not truncate it.
write_for_ever() {
    local number=0 name
    while sleep 3; do
        name=$1-$((++number))
        if PATIENCE=30 on "$1" "printf '%8192s$name\n' '' | dd of=/mnt/files/$name bs=16k conv=notrunc,fsync status=none"; then
            echo "$name" >>synced
        fi
    done >>writers.log 2>&1
}

files_of() { grep -c "^$1-" synced || true; }
has_written() { (($(files_of "$1") >= $2)); }

# Waits until each of these guests has synced two more files.
see_writes() {
    local guest
    local -A before
    for guest; do before[$guest]=$(files_of "$guest"); done
    for guest; do soon has_written "$guest" $((before[$guest] + 2)); done
}

# Prints the names of the files that a guest reads with the right contents.
whole_files() { on "$1" "cd /mnt/files && grep -rbo '[abc]-.*'" | sed -n 's/^\(.*\):8192:\1$/\1/p' | sort; }

see_all_files() {
    local guest missing
    sort synced >expected
    for guest; do
        whole_files "$guest" >found || fail "$guest cannot read its files"
        missing=$(comm -23 expected found)
        [ -z "$missing" ] || fail "$guest lacks synced files:" $missing
    done
    say "$* read all $(wc -l <expected) synced files"
}

# see_problem GUEST CODE
see_problem() {
    soon on "$1" "pulsar status -x | grep $2"
    admin "$1" 'pulsar status -x' || true
}

see_all_well() {
    local guest
    see_writes a b c
    for guest in a b c; do soon on $guest 'pulsar status -x'; done
    see_all_files a b c
    admin a 'pulsar fsck data'
}

# A guest that was cut off reports the unsynced file of its writer, if it had one.
acknowledge_losses() {
    admin a 'pulsar losses' || true
    admin a 'pulsar losses ack --yes'
}

rollbacks_found() { on a 'journalctl -b -u pulsard' | grep -c 'rolled back' || true; }

drill_migration() {
    local before
    before=$(rollbacks_found)
    migrate b
    see_writes a b c
    [ "$(rollbacks_found)" = "$before" ] || fail "a migration counts as a rollback"
}

drill_shutdown_back() {
    local guest
    shut_down a b c
    cp synced synced-before
    for guest in a b c; do snapshot_disks $guest; done
    power_on a b c
    see_writes a b c

    pull_plug a b c
    for guest in a b c; do roll_back_disks $guest; done
    cp synced-before synced
    power_on a b c
    see_writes a b c
    [ "$(rollbacks_found)" = 0 ] || fail "a restore from one shutdown counts as a rollback"
}

drill_plug() {
    pull_plug a
    see_problem b node_down
    see_writes b c
    see_all_files b c
    power_on a
}

drill_memory() {
    snapshot b
    see_writes a b c
    roll_back_with_memory b
    see_writes a b c
    acknowledge_losses
}

# The cluster knows a later incarnation than the one that returns.
drill_old_memory() {
    snapshot a
    admin a 'pulsar restart'
    see_writes a b c
    roll_back_with_memory a
    see_writes a b c
    acknowledge_losses
}

drill_restore() {
    snapshot c
    see_writes a b c
    pull_plug c
    roll_back_disks c
    power_on c
}

# No node sees that b goes down, so the cluster counts its copies as current.
drill_outage() {
    snapshot b
    see_writes a b c
    pull_plug a b c
    roll_back_disks b
    power_on a b c
}

# Only the files from before the first snapshot must survive.
drill_all_back() {
    local guest
    cp synced synced-before
    for guest in a b c; do
        snapshot $guest
        see_writes a b c
    done
    pull_plug a b c
    for guest in a b c; do roll_back_disks $guest; done
    cp synced-before synced

    power_on c
    power_on a b
    see_problem a data_lost
    soon on a 'pulsar fsck data'
    acknowledge_losses
}

drill_clone() {
    local address
    address=$(sed 's/2$/4/' b/address)
    clone b d "$address"
    power_on d
    admin d "pulsar address $address --yes" || true
    soon on d "journalctl -b -u pulsard | grep 'already runs at $(cat b/address)'"
    admin d 'pulsar status | grep admit-clone'
    see_all_well

    shut_down b
    if admin d 'systemctl start pulsard'; then fail "the clone has taken the place of b"; fi
    admin d 'pulsar start 2>&1 | grep admit-clone'
    power_on b
    pull_plug d
}

drill_reinstall() {
    pull_plug c
    erase_system c
    power_on c
    install_package c
    admin c 'pulsar status | grep "no node"'
    see_problem a node_down
    see_writes a b

    join_cluster c | tee joined
    grep -q 'keeps its data' joined || fail "c has not kept its disk"
    mount_for_good c
}

drill_subnet() {
    local guest
    shut_down a b c
    ip address add 10.1.0.254/24 dev hub
    sed -i 's/^10\.0\./10.1./' {a,b,c}/address
    power_on a b c
    see_problem a address_gone
    for guest in a b c; do admin $guest 'pulsar address a=10.1.0.1 b=10.1.0.2 c=10.1.0.3 --yes'; done
}

save_journals() {
    local guest
    for guest in ?; do
        on "$guest" 'pulsar status; journalctl -o short-precise -u pulsard -u mnt.mount' >"$guest/journal" 2>&1 || true
    done
}

[ $# -ge 2 ] && [ -f "$1" ] || { echo "usage: $0 PULSAR.deb DIR [DRILL]…; the drills are: ${DRILLS[*]}" >&2; exit 2; }
for drill in "${@:3}"; do
    declare -F "drill_$drill" >/dev/null || { echo "$0: '$drill' is none of the drills: ${DRILLS[*]}" >&2; exit 2; }
done
[ $# = 2 ] || DRILLS=("${@:3}")
mkdir -p "$2"
image=$(realpath "$2")/image
[ -d "$image" ] || "$here/image.sh" "$image"

# The guests reach only each other and this script, and they end with it.
[ -n "${IN_NAMESPACES:-}" ] || IN_NAMESPACES=1 exec unshare --net --pid --fork --kill-child "$0" "$@"
[ ! -f "$2/run/package.tar" ] || rm -r "$2/run"
mkdir "$2/run"
cp "$1" "$2/run/pulsar.deb"
cd "$2/run"
tar -cf package.tar pulsar.deb
trap '[ $? = 0 ] || say "FAILED: the journals are in $PWD"; save_journals' EXIT
trap 'exit 1' INT TERM

follow_readme
touch synced
for guest in a b c; do write_for_ever $guest & done
see_all_well
for drill in "${DRILLS[@]}"; do
    say "== $drill"
    "drill_$drill"
    see_all_well
done
say "all is well"
