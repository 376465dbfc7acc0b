#!/bin/bash
# Freezes and kills units on three booted machines. systemd must answer all the time, run none of their commands without the service
# lease, and shut each machine down.
# Usage: [USR=DIR] long_units.sh PULSAR [PART]…, as root in an empty directory
#        LATER=PULSAR long_units.sh EARLIER upgrade
. "$(dirname "$0")/machines.sh"

answers() { on "$1" timeout 20 systemctl show -p Version >/dev/null; }
field() { on "$1" pulsar ha status app --json | sed -n "s/^ *\"$2\": \"\?n\?\([^\",]*\).*/\1/p"; }
runs() { [ "$(field "$1" state)" = running ] && on "$1" pulsar ha status box --json | grep -F '"state": "running"'; }
beats() { cat "root$1"/{app,box}.beats | wc -l; }
is_beating() { local before; before=$(wc -l <"root$1/$2.beats"); sleep 0.5; (($(wc -l <"root$1/$2.beats") > before)); }
stands_still() { local before; before=$(beats "$1"); sleep 2; [ "$(beats "$1")" = "$before" ]; }
is_killed() { ! on "$1" pgrep -x server; }
# Prints each server with its control group.
servers() { on "$1" sh -c 'for pid in $(pgrep -P 1 -x server); do echo $pid $(grep ^0:: /proc/$pid/cgroup); done'; }
shut_down() { for node; do kill -RTMIN+4 "$(init_of "$node")"; done; for node; do soon is_off "$node"; done; }
# In a shutdown, these machines would keep their votes for the last one's mount.
take_quorum_away() { for node; do on "$node" systemctl stop pulsard; done; shut_down "$@"; }

# Sets $owner and $others, and forgets the commands so far.
find_owner() {
    soon runs 1
    owner=$(field 1 node) others="$((owner % 3 + 1)) $(((owner + 1) % 3 + 1))"
    soon is_beating "$owner" box
    : >"root$owner/commands"
}

# The others return one by one, so that they form no majority without the owner.
regain_majority() {
    for node in $others; do
        ip link set "n$node" master switch
        soon is_beating $owner box
    done
    soon runs $owner
}

# The servers handle SIGTERM, so they cannot end while they are frozen. The second one has a control group of its own, as a container.
set_up() {
    for node in 1 2 3; do
        cat >"root$node/server" <<'END'
#!/bin/bash
trap exit TERM
[ "$1" = app ] || { mkdir /sys/fs/cgroup/system.slice/box.service/inner && echo $$ >/sys/fs/cgroup/system.slice/box.service/inner/cgroup.procs; }
while echo beat >>"/$1.beats"; do sleep 0.05; done
END
        chmod +x "root$node/server"
        for unit in app box; do
            printf '[Service]\nExecStart=/server %%N\nTimeoutStopSec=1h\n' >"root$node/etc/systemd/system/$unit.service"
            for step in Reload Stop StopPost; do
                echo "Exec$step=sh -c 'echo $unit:$step >>/commands'" >>"root$node/etc/systemd/system/$unit.service"
            done
        done
        echo Delegate=yes >>"root$node/etc/systemd/system/box.service"
        on $node systemctl daemon-reload
    done
    on 1 pulsar ha add app --unit app
    on 1 pulsar ha add box --unit box --with app
}

# Without a majority, a reload neither runs nor wakes the server. Afterwards the same servers continue in their old groups.
reload() {
    find_owner
    local before still; before=$(servers $owner)
    for node in $others; do ip link set "n$node" nomaster; done
    soon stands_still $owner
    still=$(beats $owner)
    for unit in app box app box; do
        if on $owner timeout 20 systemctl reload $unit 2>/dev/null; then echo "$unit has reloaded" >&2; exit 1; fi
        answers $owner
    done
    on $owner timeout 20 systemctl daemon-reload
    [ "$(beats $owner)" = "$still" ]
    [ ! -s "root$owner/commands" ]

    regain_majority
    [ "$(servers $owner)" = "$before" ]
    on $owner pulsar ha reload app
    [ "$(cat "root$owner/commands")" = app:Reload ]
}

# A node that returns kills its units, without their commands for a stop.
return_late() {
    find_owner
    ip link set "n$owner" nomaster
    soon eval '[ "$(field ${others% *} node)" != $owner ] && runs ${others% *}'
    stands_still $owner
    ip link set "n$owner" master switch
    soon is_killed $owner
    answers $owner
    soon eval '[ ! -e "$group/$owner/system.slice/app.service" ] && [ ! -e "$group/$owner/system.slice/box.service" ]'
    [ ! -s "root$owner/commands" ]
    soon eval 'on 1 pulsar losses ack && on 1 pulsar status -x'
}

# A silent systemd ends no service, and delays no kill.
silence() {
    find_owner
    local before; before=$(servers $owner)
    kill -STOP "$(init_of $owner)"
    sleep 13
    is_beating $owner box
    [ "$(servers $owner)" = "$before" ]
    on $owner sh -c 'kill -KILL $(cat /sys/fs/cgroup/system.slice/pulsard.service/cgroup.procs | xargs ps -o pid=,comm= -p | sed -n "s/ pulsard$//p")'
    soon grep -x 'populated 0' "$group/$owner/system.slice/app.service/cgroup.events"
    kill -CONT "$(init_of $owner)"
    answers $owner
    soon eval '[ "$(servers $owner)" != "$before" ] && runs $owner'
    [ ! -s "root$owner/commands" ]
    soon eval 'on 1 pulsar losses ack && on 1 pulsar status -x'
}

# The stop time ends a server, although systemd has not even taken the order to stop it.
silent_stop() {
    find_owner
    on 1 pulsar ha set box stop_time=2s
    kill -STOP "$(init_of $owner)"
    on 1 pulsar ha stop box &
    soon grep -x 'populated 0' "$group/$owner/system.slice/box.service/cgroup.events"
    kill -CONT "$(init_of $owner)"
    wait $!
    on 1 pulsar ha start box
}

# A start waits for another unit, and reaches its own command during a freeze. It succeeds afterwards, and counts as no failure.
late_start() {
    find_owner
    printf '[Service]\nType=oneshot\nExecStart=sh -c "until [ -e /open ]; do sleep 0.1; done"\n' >"root$owner/etc/systemd/system/slow.service"
    printf '[Unit]\nWants=slow.service\nAfter=slow.service\n[Service]\nExecStart=sh -c "touch /started; exec sleep 999"\n' \
        >"root$owner/etc/systemd/system/late.service"
    on $owner pulsar ha add late --unit late --on "n$owner" >/dev/null 2>&1 &
    soon test -d "$group/$owner/system.slice/slow.service"
    for node in $others; do ip link set "n$node" nomaster; done
    soon stands_still $owner
    touch "root$owner/open"
    soon on $owner systemctl is-failed late
    [ ! -e "root$owner/started" ]

    regain_majority
    soon eval 'on $owner pulsar ha status late --json | grep -F "\"state\": \"running\""'
    on $owner pulsar ha status late --json | grep -F '"starts": 1'
    wait $! || true
    on $owner pulsar ha remove late
}

# The owner shuts down last, so its units are frozen.
last_machine() {
    find_owner
    take_quorum_away $others
    soon stands_still $owner
    local still; still=$(beats $owner)
    SECONDS=0
    shut_down $owner
    echo "the last machine has shut down in $SECONDS s"
    [ "$(beats $owner)" = "$still" ]
    [ ! -s "root$owner/commands" ]
}

power_all_on() { for node in 1 2 3; do power_on $node; done; }

# A UPS shuts all machines down at once.
all_machines() {
    find_owner
    SECONDS=0
    shut_down 1 2 3
    echo "all machines have shut down in $SECONDS s"
}

# The supervisor of an earlier version keeps its units through an upgrade, and freezes them in its own way.
upgrade() {
    find_owner
    local before; before=$(servers $owner)
    for node in 1 2 3; do
        install "$LATER" "root$node/pulsar"
        on $node sh -ec '/pulsar install >/dev/null; systemctl restart pulsard'
        soon on 1 pulsar status -x
    done
    [ "$(servers $owner)" = "$before" ]
    take_quorum_away $others
    soon stands_still $owner
    on $owner timeout 20 systemctl reload app || true
    answers $owner
    shut_down $owner
}

all() {
    [ $# -gt 0 ] || set -- reload late_start return_late silence silent_stop last_machine power_all_on all_machines
    set_up
    for part; do $part; done
}

main "$@"
