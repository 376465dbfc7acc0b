#!/bin/sh
# What a package does at its installation, upgrade and removal. Each script of the Debian package and of the RPM begins with this text.
set -e
unset PULSAR_CONFIG

# Whether Debian's policy-rc.d forbids this action on the daemon.
is_forbidden() {
    code=0
    [ ! -x /usr/sbin/policy-rc.d ] || /usr/sbin/policy-rc.d pulsard.service "$1" || code=$?
    [ $code = 101 ]
}

reload_units() { [ ! -d /run/systemd/system ] || systemctl daemon-reload || true; }

keep_updatedb_out() { [ ! -e /etc/updatedb.conf ] || /usr/sbin/pulsar install --package --only-updatedb; }

# The files of an earlier 'pulsar install' would hide those of the package.
replace_own_installation() {
    for page in /usr/share/man/man8/pulsar*.8.gz /usr/share/man/man8/*.pulsarfs.8.gz; do rm -f "${page%.gz}"; done
    for unit in pulsard.service pulsar-volumes.service; do
        [ -f /etc/systemd/system/$unit ] || continue
        echo "/etc/systemd/system/$unit hides the unit of this package."
        echo "Unless you have changed that file, remove it. If the unit was enabled, run 'systemctl reenable $unit'."
    done
}

# Fails while a daemon runs from which the new program could not take everything over, because systemd would start that program after
# a crash. Only the previous program is here yet. tools/src/cli/upgrade.rs makes the same check.
check_upgrade() {
    last=1.0.0-rc.4
    [ -e /etc/pulsar/pulsar.toml ] && [ -x /usr/sbin/pulsar ] || return 0
    status=$(/usr/sbin/pulsar status --json) || true
    has() { printf '%s\n' "$status" | grep -q "^  $1"; }
    # Only a daemon that answers lists the mirrors.
    has '"mirrors":' || return 0

    # Window rc.4: its status names no level, but has the healing from level 14 on.
    if ! has '"healing":' || { has '"current": true' && has '"healing": null'; }; then
        echo "This version can only take over from a cluster whose nodes all run $last. Nothing was changed."
        echo "Either upgrade each node to $last first. Or upgrade with all nodes stopped: stop the services, unmount, and run"
        echo "'pulsar stop' on each node before you start the new version on any."
        return 1
    fi >&2

    survivors=$(list_old_mounts; list_old_services)
    if [ -n "$survivors" ]; then
        echo "This version cannot take over what a version before $last has started. Nothing was changed."
        printf '%s\n' "$survivors"
        echo "Do that while $last runs, and install the package again. Or upgrade with all nodes stopped."
        return 1
    fi >&2
}

list_old_mounts() {
    printf '%s\n' "$status" | grep -B1 '"is_outdated": true' |
        sed -n 's/^ *"dir": "\(.*\)",$/  the mount on \1: unmount it, and mount it again/p'
}

list_old_services() {
    control=$(sed -n "s/^ *control *= *[\"']\([^\"']*\).*/\1/p" /etc/pulsar/pulsar.toml)
    control=${control:-/run/pulsar/control.sock}
    name=${control##*/}
    for traces in "${control%/*}/${name%.*}.keepers"/*.json; do
        [ -e "$traces" ] && ! grep -q '"uses_permits":true' "$traces" || continue
        group=${traces##*/}
        echo "  service ${group%.json}: move it to another node, or stop it and start it again"
    done
}

# Lets a running daemon switch to the new program with its mounts, or says what comes next.
use_new_program() {
    reload_units
    if [ ! -e /etc/pulsar/pulsar.toml ]; then
        echo "Next, on the first machine:  pulsar init --disk /dev/sdX --start   (it prints the command for the others)"
    elif /usr/sbin/pulsar status --json | grep -q '"daemon_down"'; then
        echo "This machine is a node already. Next:  systemctl enable --now pulsard   (or: pulsar start)"
    elif is_forbidden restart; then
        echo "policy-rc.d forbids a restart, so pulsard still runs the previous program. Next:  pulsar restart"
    elif ! /usr/sbin/pulsar restart; then
        echo "'pulsar restart' failed, so pulsard may still run the previous program. Check 'pulsar status'." >&2
        echo "'pulsar stop' and 'pulsar start' also switch to the new program, but programs must then reopen their files." >&2
    fi
}

# Fails while a file system is mounted, and the package then stays.
stop_node() {
    if is_forbidden stop; then set -- --no-stop; else set --; fi
    /usr/sbin/pulsar uninstall --package "$@"
}

# disable_units ROOT
disable_units() {
    for unit in pulsard.service pulsar-volumes.service; do rm -f "$1/etc/systemd/system/multi-user.target.wants/$unit"; done
}

