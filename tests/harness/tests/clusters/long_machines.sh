#!/bin/bash
# Follows the recipe for PostgreSQL in docs/services.md, on three booted machines. Each is a container with its own systemd, and Debian's
# unit. Under pgbench, the owner restarts and upgrades its daemon, shuts down, and is killed, frozen and cut off.
# Usage: [ROUNDS=1] [RESTARTS=4] long_machines.sh PULSAR, as root in an empty directory
set -Eeuo pipefail
ADDRESS=10.88.0.100 CLIENTS=4 VERSION=$(ls /usr/lib/postgresql | tail -n 1)
UNIT=postgresql@$VERSION-main.service
export PATH=/usr/sbin:/usr/bin:/usr/lib/postgresql/$VERSION/bin LC_ALL=C PGDATABASE=postgres

soon() { for _ in $(seq 600); do "$@" >/dev/null 2>&1 && return; sleep 0.1; done; "$@"; }
init_of() { cat "$group/$1/init.scope/cgroup.procs" | head -n 1 | grep .; }
on() { timeout -s KILL 200 nsenter --all --target "$(init_of "$1")" --root --wd env -i PATH="$PATH" LC_ALL=C "${@:2}"; }
is_off() { grep -q 'populated 0' "$group/$1/cgroup.events"; }
field() { on "$1" pulsar ha status db --json | sed -n "s/^ *\"$2\": \"\?n\?\([^\",]*\).*/\1/p"; }
runs_after() { [ "$(field "$1" term)" -gt "$2" ] && [ "$(field "$1" state)" = running ]; }
is_whole() { on 1 pulsar losses ack && on 1 pulsar status -x; }
ask() { psql -XqtA -h $ADDRESS -U postgres -c "$1"; }

# Runs as the first process of a machine.
boot() {
    mount --bind "root$1" "root$1"
    cd "root$1"
    mount -t overlay -o lowerdir=/usr,upperdir=upper,workdir=work none usr
    mount -t tmpfs -o mode=755 none dev
    cp -a /dev/{null,zero,full,random,urandom,fuse} dev
    mount -t proc none proc
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro none sys
    mount -t cgroup2 none sys/fs/cgroup
    pivot_root . old
    umount -l /old
    exec setpriv --bounding-set -sys_boot,-sys_time,-sys_module,-sys_rawio,-syslog,-audit_read env -i container=test \
        /usr/lib/systemd/systemd --unit=machine.target --log-target=journal
}

make_machine() {
    mkdir -p "root$1"/{usr,upper,work,old,proc,sys,dev,run,tmp,var/{tmp,log,lib/postgresql},mnt,etc/systemd/system}
    for name in bin sbin lib lib64; do ln -s usr/$name "root$1/$name"; done
    cp -r /etc/{passwd,group,postgresql-common,os-release,protocols} "root$1/etc"
    install "$pulsar" "root$1/pulsar"
    chmod 1777 "root$1/tmp"
    printf '%032d\n' "$1" >"root$1/etc/machine-id"
    echo '127.0.0.1 localhost' >"root$1/etc/hosts"
    printf '[Unit]\nWants=basic.target remote-fs.target pulsard.service\n' >"root$1/etc/systemd/system/machine.target"
    ip netns add "n$1"
    ip link add "n$1" master switch up type veth peer name eth0 netns "n$1"
    ip -n "n$1" address add "10.88.0.$1/24" dev eth0
    ip -n "n$1" link set eth0 up
}

power_on() {
    [ ! -d "$group/$1" ] || find "$group/$1" -depth -type d -delete
    mkdir "$group/$1"
    sh -c 'echo $$ >"$0/cgroup.procs"; exec "$@"' "$group/$1" nsenter --net="/run/netns/n$1" \
        unshare --pid --fork --kill-child --mount --uts --ipc --cgroup "$0" boot "$1" >/dev/null 2>&1 &
    disown
    soon on "$1" systemctl is-active basic.target
}

set_up() {
    mkdir -p /run/netns
    mount -t tmpfs none /run/netns
    ip link add switch up type bridge
    ip address add 10.88.0.254/24 dev switch
    for node in 1 2 3; do
        make_machine $node
        power_on $node
        on $node /pulsar install >/dev/null
        local how=(init)
        [ $node = 1 ] || how=(join "$(on 1 pulsar token)")
        on $node pulsar "${how[@]}" --name n$node --listen 10.88.0.$node --disk /var/tmp/disk:1G --sparse --allow root --start >/dev/null
    done
    on 1 mkfs.pulsarfs data
    for node in 1 2 3; do
        echo 'data /mnt pulsarfs _netdev 0 0' >"root$node/etc/fstab"
        on $node sh -c 'systemctl daemon-reload; mount /mnt'
    done
    on 1 pg_createcluster "$VERSION" main -d /mnt/pg --start-conf manual -o listen_addresses='*' -- --data-checksums >/dev/null
    echo 'host all all 10.88.0.0/24 trust' >>"root1/etc/postgresql/$VERSION/main/pg_hba.conf"
    for node in 2 3; do cp -a root1/etc/postgresql "root$node/etc"; cp -a root1/var/log/postgresql "root$node/var/log"; done
    on 1 pulsar ha add db --unit "$UNIT" --dir /mnt/pg --ip $ADDRESS --check 'pg_isready -q' --env 'NOTE=100% "$sure"'
    on 1 systemctl show -p Environment "$UNIT" | grep -F '100% \"\$sure\"'
    pgbench -q -i -s 2 -h $ADDRESS -U postgres
}

# Prints the machines whose servers are not frozen.
running() {
    local events
    for events in "$group"/*/system.slice/system-postgresql.slice/"$UNIT"/cgroup.events; do
        grep -qs 'populated 1' "$events" && grep -qs 0 "${events%.*}.freeze" &&
            grep -qs 0 "${events%/system.slice/*}/cgroup.freeze" && echo "$events"
    done || true
}

restarts() {
    local owner=$1 before
    before=$(ask 'select pg_postmaster_start_time()')
    pgbench -h $ADDRESS -U postgres -c 1 -R 20 -T 900 -n >bench 2>&1 &
    for round in $(seq "${RESTARTS:-4}"); do
        case $((round % 4)) in
            0) on "$owner" /pulsar install >/dev/null; on "$owner" systemctl restart pulsard ;;
            1) on $((owner % 3 + 1)) pulsar restart >/dev/null ;;
            2) on "$owner" pulsar restart >/dev/null ;;
            3) on "$owner" systemctl restart pulsard ;;
        esac
        soon is_whole
    done
    # The next keepers must start although an upgrade has replaced the daemons' program.
    for node in 1 2 3; do on $node /pulsar install >/dev/null; done
    kill $! # This fails if a broken connection has ended the client.
    wait $! || true
    [ "$(ask 'select pg_postmaster_start_time()')" = "$before" ]
}

# Applies a fault to a machine under load, and undoes it when another machine runs the database.
survive() {
    local fault=$1 owner=$2 other=$(($2 % 3 + 1)) term total told found
    term=$(field $other term) total=$(ask 'select count(*) from pgbench_history')
    pgbench -h $ADDRESS -U postgres -c $CLIENTS -T 600 -n >bench 2>&1 &
    local load=$!
    sleep 1.$((RANDOM % 10))
    case $fault in
        shutdown) kill -RTMIN+4 "$(init_of "$owner")"; soon is_off "$owner" ;;
        kill) echo 1 >"$group/$owner/cgroup.kill" ;;
        freeze) echo 1 >"$group/$owner/cgroup.freeze" ;;
        cut) ip link set "n$owner" nomaster ;;
    esac
    soon runs_after $other "$term"
    (($(running | wc -l) == 1))
    if [ "$fault" = shutdown ]; then
        # The server has ended in order, before its mount.
        tail -n 1 "root$owner/var/log/postgresql/postgresql-$VERSION-main.log" | grep -q 'database system is shut down'
        on $other pulsar losses | grep -q 'no losses'
    fi
    case $fault in
        shutdown | kill) soon is_off "$owner"; power_on "$owner"; soon on "$owner" mountpoint /mnt ;;
        freeze) echo 0 >"$group/$owner/cgroup.freeze" ;;
        cut) ip link set "n$owner" master switch ;;
    esac
    ss -K dst $ADDRESS >/dev/null 2>&1 || true
    if wait $load; then echo "the load has ended before the server" >&2; exit 1; fi
    soon is_whole
    soon eval '! on $owner systemctl is-active $UNIT'
    told=$(sed -n 's/^number of transactions actually processed: \([0-9]*\).*/\1/p' bench)
    found=$(ask 'select count(*) from pgbench_history')
    echo "$fault n$owner: $total rows before, $told were committed, $found are found"
    ((told > 0 && found >= total + told && found <= total + told + CLIENTS))
    # A command for the stop of the old unit would remove this file, and the new server would then shut down.
    on $other test -s /mnt/pg/postmaster.pid
    [ "$(field $other term)" = $((term + 1)) ]
}

finish() {
    local status=$?
    set +e
    trap - ERR
    for node in 1 2 3; do
        [ $status = 0 ] || is_off $node || { echo 0 >"$group/$node/cgroup.freeze"; on $node journalctl -n 15 -o short-precise -g "^(?!.*INFO)"; } || true
    done
    echo 1 >"$group/cgroup.kill"
    jobs -p | xargs -r kill 2>/dev/null || true
    soon is_off .
    find "$group" -depth -type d -delete
    exit $status
}

all() {
    pulsar=$1 group=$(findmnt -nt cgroup2 -o TARGET | head -n 1)/pulsar-machines-$$
    mkdir "$group"
    trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
    trap finish EXIT
    set_up
    restarts "$(field 1 node)"
    for _ in $(seq "${ROUNDS:-1}"); do
        for fault in shutdown kill freeze cut; do survive $fault "$(field 1 node)"; done
    done
    on 1 pulsar ha logs db | grep -q 'pulsar: starting db'
    on 1 pulsar ha stop db
    on 1 pg_checksums --check -D /mnt/pg
    printf '[Service]\nExecStart=sleep 999\n[Install]\nWantedBy=machine.target\n' >root2/etc/systemd/system/early.service
    on 2 systemctl enable early
    if on 1 pulsar ha add early --unit early 2>refusal; then exit 1; fi
    grep 'n2 starts early.service at boot' refusal

    : The last machine shuts down although its service is frozen.
    on 1 pulsar ha start db
    local last; last=$(field 1 node)
    for node in $((last % 3 + 1)) $(((last + 1) % 3 + 1)) "$last"; do
        kill -RTMIN+4 "$(init_of "$node")"
        soon is_off "$node"
        soon eval '[ $node = $((last % 3 + 1)) ] || [ -z "$(running)" ]'
    done
}

case $1 in
    boot | all) "$@" ;;
    *) exec unshare --net --mount "$(realpath "$0")" all "$(realpath "$1")" ;;
esac
