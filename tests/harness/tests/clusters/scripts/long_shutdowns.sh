#!/bin/bash
# Shuts three booted machines down as docs/operate/maintenance.md says: one alone, all at once, 20 s apart, by 'pulsar shutdown',
# and one with a mount by hand.
# On each machine, a unit saves its state as it stops. That of machine 3 first waits until the script lets it go on.
# Usage: long_shutdowns.sh PULSAR [PART…], as root in an empty directory
SOURCE=$(realpath "$(dirname "$0")/../../../../..")
. "$(dirname "$0")/machines.sh"

set_up() {
    for node in 1 2 3; do
        grep '^pulsar:data ' "$SOURCE/docs/start/install.md" >"root$node/etc/fstab"
        mkdir -p "root$node/var/log/journal"
        cat >"root$node/etc/systemd/system/app.service" <<END
[Unit]
RequiresMountsFor=/mnt
[Service]
ExecStart=sleep infinity
ExecStop=sh -c 'while [ -e /var/tmp/slow ]; do sleep 0.2; done; cat /var/tmp/part >/mnt/state$node'
TimeoutStopSec=200
END
        cat >"root$node/etc/systemd/system/unordered.service" <<END
[Service]
ExecStart=sh -c 'cd /mnt; trap "sleep 3; cat /var/tmp/part >unordered; exit" TERM; while :; do sleep 1; done'
KillMode=mixed
END
        on $node sh -c 'systemctl daemon-reload; journalctl --flush'
    done
    on 1 pulsar ha add saver --dir /mnt -- sh -c 'trap "cat /var/tmp/part >saver; exit" TERM; while :; do sleep 1; done' >/dev/null
}

saver_runs() { on 1 pulsar ha status saver --json | grep '"state": "running"'; }
has_logged() { journalctl -q -D "root$1/var/log/journal" -u pulsard --since "@$began" | grep "$2"; }
waits_for_3() { has_logged "$1" 'keeping its vote and its disks for the programs on .*n3'; }
begin_shutdown() { for node; do kill -RTMIN+4 "$(init_of "$node")"; done; }

begin_part() {
    for node in 1 2 3; do
        echo "$1" >"root$node/var/tmp/part"
        on $node systemctl start app
    done
    touch root3/var/tmp/slow
    soon on 1 pulsar status -x
    soon saver_runs
    sleep 1
    began=$(date +%s)
}

# Lets the slow unit save its state, and waits until all machines are off.
release_3() {
    rm root3/var/tmp/slow
    SECONDS=0
    for node in 1 2 3; do soon is_off $node; done
    echo "$part: all machines were off $SECONDS s after the slow unit went on"
}

nobody_was_declared_dead() {
    for node in 1 2 3; do
        if has_logged $node 'declaring .* dead'; then return 1; fi
    done
}

# Boots these machines, which must find all states, and run the service again.
boot_and_judge() {
    for node; do power_on "$node"; done
    soon on 1 mountpoint /mnt
    for file in state1 state2 state3 saver; do on 1 grep -qx "$part" /mnt/$file; done
    on 1 pulsar losses | grep -q 'no losses'
    soon saver_runs
}

# Nothing tells systemd that the second unit needs the mount.
alone() {
    on 1 systemctl start unordered
    soon on 1 sh -c 'pgrep -P "$(systemctl show -P MainPID unordered)" sleep'
    SECONDS=0
    begin_shutdown 1
    soon is_off 1
    echo "$part: the machine was off after $SECONDS s"
    has_logged 1 'pulsard is stopping' >/dev/null
    if has_logged 1 'keeping its vote'; then return 1; fi
    power_on 1
    soon on 1 grep -x "$part" /mnt/state1
    on 1 grep -qx "$part" /mnt/unordered
}

by_hand() {
    on 1 pulsar node standby n1 >/dev/null
    on 1 sh -ec 'umount /mnt; mv /etc/fstab /etc/fstab.off; systemctl daemon-reload; mount -t pulsarfs data /mnt'
    on 1 sh -ec 'mv /etc/fstab.off /etc/fstab; systemctl restart app'
    alone
}

at_once() {
    begin_shutdown 1 2 3
    soon waits_for_3 1
    soon waits_for_3 2
    release_3
    nobody_was_declared_dead
    boot_and_judge 1 2 3
}

apart() {
    begin_shutdown 1
    sleep 20
    soon is_off 1
    begin_shutdown 2
    sleep 20
    soon waits_for_3 2
    begin_shutdown 3
    release_3
    boot_and_judge 1 2 3
}

by_command() {
    on 2 sh -c "$(sed -n 's/^SHUTDOWNCMD "\(.*\) || .*/\1/p' "$SOURCE/docs/operate/maintenance.md")" >said
    [ "$(grep -c 'powers off' said)" = 3 ]
    soon waits_for_3 1
    release_3
    nobody_was_declared_dead
    : One machine fails to boot.
    boot_and_judge 1 3
    power_on 2
    soon on 1 pulsar status -x
    on 1 pulsar history | grep 'shutdown --yes' >/dev/null
}

all() {
    [ $# -gt 0 ] || set -- alone at_once apart by_command by_hand
    set_up
    for part; do
        begin_part "$part"
        $part
    done
}

main "$@"
