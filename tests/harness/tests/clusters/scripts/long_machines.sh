#!/bin/bash
# Follows the recipe for PostgreSQL in docs/workloads/databases.md, on three booted machines. Each is a container with its own systemd, and Debian's
# unit. Under pgbench, the owner restarts and upgrades its daemon, shuts down, and is killed, frozen and cut off.
# Usage: [ROUNDS=1] [RESTARTS=4] long_machines.sh PULSAR, as root in an empty directory
. "$(dirname "$0")/machines.sh"
ADDRESS=10.88.0.100 CLIENTS=4

field() { on "$1" pulsar ha status db --json | sed -n "s/^ *\"$2\": \"\?n\?\([^\",]*\).*/\1/p"; }
runs_after() { [ "$(field "$1" term)" -gt "$2" ] && [ "$(field "$1" state)" = running ]; }
is_whole() { on 1 pulsar losses ack && on 1 pulsar status -x; }
ask() { psql -XqtA -h $ADDRESS -U postgres -c "$1"; }

set_up() {
    on 1 pg_createcluster "$VERSION" main -d /mnt/pg --start-conf manual -o listen_addresses='*' -- --data-checksums >/dev/null
    echo 'host all all 10.88.0.0/24 trust' >>"root1/etc/postgresql/$VERSION/main/pg_hba.conf"
    for node in 2 3; do cp -a root1/etc/postgresql "root$node/etc"; cp -a root1/var/log/postgresql "root$node/var/log"; done
    # pg_ctlcluster clears the server's environment, so another command of the unit shows it.
    mkdir "root1/etc/systemd/system/$UNIT.d"
    printf '[Service]\nExecStartPre=sh -c "printenv NOTE >/var/tmp/note"\n' >"root1/etc/systemd/system/$UNIT.d/note.conf"
    on 1 systemctl daemon-reload
    on 1 pulsar ha add db --unit "$UNIT" --dir /mnt/pg --ip $ADDRESS --check 'pg_isready -q' --env 'NOTE=100% "$sure"'
    grep -xF '100% "$sure"' root1/var/tmp/note
    pgbench -q -i -s 2 -h $ADDRESS -U postgres
}

# Prints the machines whose servers are not frozen. A freeze moves a server into a subgroup.
running() {
    local events
    for events in "$group"/*/system.slice/system-postgresql.slice/"$UNIT"/cgroup.events; do
        grep -qs . "${events%.*}.procs" && grep -qs 0 "${events%.*}.freeze" &&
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
    soon eval '(($(ask "select count(*) from pgbench_history") > total + CLIENTS))'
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

all() {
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
        # In a shutdown, the second machine would keep its vote for the last one's mount.
        [ $node = "$last" ] || on "$node" systemctl stop pulsard
        kill -RTMIN+4 "$(init_of "$node")"
        soon is_off "$node"
        soon eval '[ $node = $((last % 3 + 1)) ] || [ -z "$(running)" ]'
    done
}

main "$@"
