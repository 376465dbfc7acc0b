#!/bin/bash
# Runs the role in packaging/ansible over ssh, on four booted machines. Each has loop devices as its disks.
# Usage: long_ansible.sh PACKAGE TARBALL, as root in an empty directory
#
# The first three machines get the Debian package, and the fourth gets the tarball.
SOURCE=$(realpath "$(dirname "$0")/../../../../..")
ANSIBLE=${ANSIBLE:-$(PATH=$SOURCE/target/tools/ansible/bin:$PATH command -v ansible-playbook)}
export ANSIBLE
. "$(dirname "$0")/machines.sh"

# add_disk MACHINE NAME: the loop device ends with the last process that has it open.
add_disk() {
    local device holder
    truncate -s 1G "$2$1.img"
    device=$(losetup --find --show "$2$1.img")
    exec {holder}<"$device"
    losetup --detach "$device"
    on "$1" mknod "$device" b $(stat -c '%Hr %Lr' "$device")
    on "$1" ln -s "$device" "/dev/$2"
}

make_host() {
    make_machine "$1"
    rm "root$1/pulsar"
    mkdir -p "root$1"/{root,etc/{ssh,alternatives,apt/{apt.conf.d,preferences.d}},var/{cache/apt,log/apt,lib/dpkg/{info,updates}}}
    cp -a /etc/alternatives/awk "root$1/etc/alternatives"
    dpkg-query --status libc6 libgcc-s1 mount | grep -v '^\(Pre-\)\?Depends:' >"root$1/var/lib/dpkg/status"
    echo "n$1" >"root$1/etc/hostname"
    cp key key.pub "root$1/etc/ssh"
    printf '%s\n' 'HostKey /etc/ssh/key' 'AuthorizedKeysFile /etc/ssh/key.pub' 'Subsystem sftp internal-sftp' >"root$1/etc/ssh/sshd_config"
    power_on "$1"
    on "$1" sh -c 'rm -f /usr/sbin/policy-rc.d; mkdir -p /run/sshd; systemd-run --quiet /usr/sbin/sshd -D'
    add_disk "$1" first
}

make_cluster() {
    make_switch
    ssh-keygen -q -t ed25519 -N '' -f key
    echo "* $(cat key.pub)" >known_hosts
    for node in 1 2 3 4; do make_host $node; done
}

# write_inventory HOST…: the example of the manual, with these hosts and their disks.
write_inventory() {
    local host
    sed -n '/^```yaml/,/^```$/p' "$SOURCE/docs/start/ansible.md" | sed -n '/^  vars:/,/^```$/p' | grep -v '```\|pulsar_package' >vars
    {
        printf 'pulsar:\n  hosts:\n'
        for host; do echo "    n${host%%:*}: {ansible_host: 10.88.0.${host%%:*}, pulsar_disks: [${host#*:}]}"; done
        cat vars
        echo "    pulsar_package: $package"
    } >inventory.yml
}

play() {
    HOME=$PWD LC_ALL=C.UTF-8 ANSIBLE_PIPELINING=1 ANSIBLE_PYTHON_INTERPRETER=/usr/bin/python3 ANSIBLE_SSH_CONTROL_PATH_DIR=/run/netns \
        ANSIBLE_HOME=$PWD/.ansible \
        "$ANSIBLE" -i inventory.yml -u root --private-key key --ssh-common-args "-F none -o UserKnownHostsFile=$PWD/known_hosts" \
        -e ansible_become=false "$SOURCE/packaging/ansible/playbook.yml" "$@" >played 2>&1 </dev/null
}
succeeds() { play "$@" || { cat played >&2; return 1; }; }
# is_refused TEXT OPTION…
is_refused() { ! play "${@:2}" && grep -q "$1" played || { cat played >&2; return 1; }; }
count() { on 1 pulsar status --json | jq ".$1 | length"; }

all() {
    package=$pulsar
    local tarball=$1 three=({1,2,3}:/dev/first)

    : A host that does not answer may have a cluster.
    write_inventory "${three[@]}" 9:/dev/first
    is_refused 'do not answer and may have one: n9' --limit n1

    : The first node takes no disk with data.
    for node in 1 3 4; do add_disk $node used; mkfs.ext4 -q used$node.img; done
    cksum used?.img >sums
    write_inventory 1:/dev/used "${three[@]:1}"
    is_refused ext4 --limit n1
    add_disk 1 sealed
    echo secret | dd of=sealed1.img bs=1M seek=1023 conv=notrunc status=none
    write_inventory 1:/dev/sealed "${three[@]:1}"
    is_refused '/dev/sealed is not blank' --limit n1

    write_inventory "${three[@]}"
    succeeds --check
    for node in 1 2 3; do [ ! -e root$node/etc/pulsar/pulsar.toml ]; done
    succeeds
    if grep pulsar-join- played; then return 1; fi
    on 1 sh -c 'echo hello >/mnt/hello'
    for node in 2 3; do on $node grep -qx hello /mnt/hello; done
    soon on 1 pulsar status -x
    on 2 systemctl show -P After mnt.mount | grep -q pulsard.service

    : The second run changes nothing, although one disk now has another name.
    write_inventory "1:$(on 1 readlink /dev/first)" "${three[@]:1}"
    succeeds
    [ "$(grep -c 'changed=0 .*failed=0' played)" = 3 ]

    : Neither a new host nor a node takes a disk with data.
    mkdir host_vars
    echo "pulsar_package: $tarball" >host_vars/n4.yml
    write_inventory "${three[@]::2}" {3,4}:/dev/first,/dev/used
    is_refused ext4 --limit n3,n4
    [ "$(grep -c 'failed=1' played)" = 2 ]
    cksum used?.img | diff sums -
    [ "$(count nodes) $(count disks)" = '3 3' ]

    : A fourth host joins, and a node gets a further disk.
    write_inventory "${three[@]::2}" 3:/dev/first,/var/tmp/disk:256M 4:/dev/first
    succeeds --limit n3,n4
    on 4 grep -qx hello /mnt/hello
    [ "$(count nodes) $(count disks)" = '4 5' ]

    : Another file counts as an upgrade, which the nodes take in turn.
    for node in 3 4; do rm root$node/var/cache/pulsar/installed; done
    succeeds --limit n3,n4
    [ "$(grep -A1 'TASK.*restarts the daemon' played | grep -o 'TASK\|changed: \[n.\]' | xargs)" = 'TASK changed: [n3] TASK changed: [n4]' ]
    [ "$(grep -c 'changed=1 ' played)" = 2 ]
    on 4 grep -qx hello /mnt/hello
    soon on 1 pulsar status -x
}

main "$@"
