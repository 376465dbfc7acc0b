#!/bin/bash
# Runs the commands of README.md for the machines n1, n2 and n3 as they stand, on three booted machines.
# Usage: readme.sh PULSAR, as root in an empty directory
. "$(dirname "$0")/machines.sh"
. "$(dirname "$0")/examples.sh"

mount_more() {
    mount -t cgroup2 none sys/fs/cgroup
    ln -s /var/tmp/sdb dev/sdb
}

# The README forms the cluster itself.
make_cluster() {
    mkdir -p /run/netns
    mount -t tmpfs none /run/netns
    ip link add switch up type bridge
    for node in 1 2 3; do
        make_machine $node
        echo "n$node" >"root$node/etc/hostname"
        power_on $node
        install_pulsar $node >/dev/null
        on $node sh -c 'pulsar status | grep -q "this machine is no node"'
        on $node truncate -s 1G /var/tmp/sdb
    done
}

run() {
    [[ $1 != '$' ]] || return $ELSEWHERE
    on "${1//[n#]/}" bash -ec "${2/pulsar join /pulsar join <<<${token-} }" | tee printed || return
    token=${token:-$(grep -oP 'pulsar-join-\S+' printed)}
}

all() {
    follow README.md
    on 1 sh -c 'echo hello >/mnt/hello'
    for node in 2 3; do
        grep '^pulsar:data ' "$SOURCE/docs/start/install.md" >"root$node/etc/fstab"
        on $node sh -c 'systemctl daemon-reload; systemctl start mnt.mount; grep -x hello /mnt/hello'
    done
    soon on 1 pulsar status -x
    shut_down
}

# Unmounting as in docs/operate/backup.md loses no write, even if the power then goes at once.
shut_down() {
    on 2 sh -c 'echo last >/mnt/last'
    for node in 1 2 3; do on $node $(grep -o 'umount -a[^`]*' "$SOURCE/docs/operate/backup.md"); done
    echo 1 >"$group/cgroup.kill"
    soon is_off .
    for node in 1 2 3; do power_on $node; done
    soon on 3 grep -x last /mnt/last
    soon on 1 pulsar status -x
}

main "$@"
