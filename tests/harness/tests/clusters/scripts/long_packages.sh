#!/bin/bash
# Follows docs/start/install.md on three booted machines: they install a file, form a cluster, upgrade one by one, install it again
# all at once, boot again, and remove Pulsar.
# Usage: long_packages.sh FILE [EARLIER], as root in an empty directory
#
# FILE is a Debian package, an RPM, a tarball or a program. With EARLIER, the cluster begins with that file of the last release.
TESTS=$(realpath "$(dirname "$0")/../../../..")
. "$(dirname "$0")/machines.sh"
# Earlier releases lack the usual options.
NODE_OPTIONS=
[ "$1" != run_all ] || first=${3:-$2}

# install_file MACHINE FILE
install_file() {
    local copy=/var/tmp/${2##*/}
    mkdir -p "root$1"/var/lib/dpkg/{info,updates}
    cp "$2" "root$1$copy"
    on "$1" rm -f /usr/sbin/policy-rc.d
    # The machines have no database of their other packages.
    case $2 in
        *.deb) on "$1" dpkg --force-depends --install "$copy" ;;
        *.rpm) on "$1" rpm --dbpath /var/lib/rpm --nodeps --upgrade --replacepkgs "$copy" ;;
        *.tar.gz) on "$1" sh -ec 'cd /var/tmp; tar -xzf "$0"; pulsar-*-linux-*/pulsar install' "$copy" ;;
        *) on "$1" "$copy" install ;;
    esac >"installed$1" 2>&1 || { cat "installed$1" >&2; return 1; }
}

remove() {
    case $pulsar in
        *.deb) on "$1" dpkg --purge pulsarfs ;;
        *.rpm) on "$1" rpm --dbpath /var/lib/rpm --erase pulsarfs ;;
        *) on "$1" pulsar uninstall ;;
    esac >said 2>&1
}

install_pulsar() {
    # A static program would crash in the libraries of these services.
    printf '%s: files systemd compat\n' passwd group >"root$1/etc/nsswitch.conf"
    echo 'hosts: hesiod files' >>"root$1/etc/nsswitch.conf"
    echo 'PRUNEFS="nfs"' >"root$1/etc/updatedb.conf"
    install "$TESTS/formats/manifest.sh" "root$1"
    mkdir -p "root$1/etc/alternatives"
    cp -a /etc/alternatives/awk "root$1/etc/alternatives"
    install_file "$1" "$first"
}

fill() {
    on 1 sh -ec 'mkdir -p /mnt/kept/below; cd /mnt/kept; head -c 20M /dev/urandom >large; truncate -s 50M sparse; seq 9 >>sparse
        for name in $(seq 100); do seq $name >below/$name; done'
    on 2 sh -ec 'cd /mnt/kept; ln large link; ln -s below/7 symbolic; mkfifo fifo; chown 12:34 sparse; rm below/2*
        setfattr -n user.color -v blue large; setfacl -m u:12:rw below/1'
    on 1 pulsar snapshot create data before >/dev/null
    on 1 /manifest.sh /mnt/.snapshots/before/kept >snapshot
    on 3 sh -c 'echo later >>/mnt/kept/below/1'
    on 3 /manifest.sh /mnt/kept >manifest
    (($(wc -l <manifest) > 180))
}

compare() {
    for node in 1 2 3; do on $node /manifest.sh /mnt/kept | diff manifest -; done
    on 2 /manifest.sh /mnt/.snapshots/before/kept | diff snapshot -
}

# Locks a file, and prints the numbers of the lines that it has made durable there, until the file `end` exists.
write_lines() {
    on "$1" bash -ec 'exec 3>>/mnt/lines-$0; flock 3
        until [ -e /run/end ]; do echo $((++line)) >&3; sync /mnt/lines-$0; echo $line; sleep 0.2; done
        rm /run/end' "$1"
}

writers=()
start_writer() {
    write_lines "$1" >"told$1" &
    writers[$1]=$!
    soon test -s "told$1"
}

# judge_writers MACHINE: each writer still has its lock and has had no error, and this machine reads all its lines.
judge_writers() {
    local node
    for node in "${!writers[@]}"; do
        on $((node % 3 + 1)) sh -c 'flock -n -E 9 "$0" true; test $? = 9' "/mnt/lines-$node"
        on "$node" touch /run/end
        wait "${writers[node]}"
        on "$1" cat "/mnt/lines-$node" | diff "told$node" -
        on "$1" rm "/mnt/lines-$node"
        rm "told$node"
    done
    writers=()
}

is_well() { on "$1" pulsar status -x; }
runs_installed() { on "$1" sh -c 'test "/proc/$(systemctl show --value -p MainPID pulsard)/exe" -ef /usr/sbin/pulsar'; }

# A package restarts the daemon itself.
replace_daemon() {
    install_file "$1" "$pulsar"
    [[ $pulsar = *.deb || $pulsar = *.rpm ]] || on "$1" pulsar restart >/dev/null
}

# Programs write on all machines meanwhile.
upgrade() {
    local node
    for node in 1 2 3; do start_writer $node; done
    replace_daemon "$1" >/dev/null
    runs_installed "$1"
    soon on "$1" test -d /mnt/kept
    soon is_well "$1"
    judge_writers "$1"
}

# A tool such as Ansible does that.
install_at_once() {
    local node installers=()
    for node in 1 2 3; do start_writer $node; done
    for node in 1 2 3; do
        replace_daemon $node &
        installers[node]=$!
    done
    for node in 1 2 3; do wait "${installers[node]}"; done
    for node in 1 2 3; do runs_installed $node; soon is_well $node; done
    judge_writers 1
}

look_names_up() {
    on 1 pulsar quota set data --user nobody --size 1G >/dev/null
    on 1 pulsar quota set data --group 61234 --size 1G >/dev/null
    on 1 pulsar quota list data >said
    grep -q nobody said
    if on 1 pulsar quota set data --user stranger --size 1G 2>said; then exit 1; fi
    grep -q stranger said
    for host in localhost nowhere.invalid; do
        if on 1 pulsar --config /tmp/toml init --listen $host --state-dir /tmp/state --disk /nowhere/disk 2>"said-$host"; then exit 1; fi
    done
    grep -q /nowhere/disk said-localhost
    grep -q 'cannot resolve nowhere.invalid' said-nowhere.invalid
}

boot_again() {
    for node in 1 2 3; do on $node sync -f /mnt; done
    for node in 1 2 3; do echo 1 >"$group/$node/cgroup.kill"; done
    for node in 1 2 3; do soon is_off $node; power_on $node; done
    for node in 1 2 3; do soon on $node test -d /mnt/kept; done
}

uninstall() {
    if remove 3; then exit 1; fi
    grep -q 'still mounted on /mnt' said
    on 3 sh -c 'cat /mnt/kept/symbolic && umount /mnt' >/dev/null
    remove 3
    soon eval '! on 3 pgrep pulsar'
    on 3 find /usr/sbin /usr/bin /usr/lib/systemd /usr/share/man/man8 /usr/share/doc /etc/systemd -maxdepth 3 -name '*pulsar*' | diff /dev/null -
    grep -qx 'PRUNEFS="nfs"' root3/etc/updatedb.conf
    # The node has kept its state, and works again.
    install_file 3 "$pulsar"
    grep -q 'is a node already' installed3
    on 3 sh -ec 'systemctl enable --quiet --now pulsard; mount /mnt'
}

all() {
    fill
    compare
    for node in 1 2 3; do soon is_well $node; upgrade $node; done
    compare
    grep -q pulsarfs root1/etc/updatedb.conf
    [ "$(on 2 pulsar status | grep -cF "version $(on 2 pulsar --version | cut -d' ' -f2-)")" = 3 ]
    # This needs the newest feature level.
    soon on 1 pulsar fs set data mappings=shared
    on 1 pulsar docker enable >/dev/null
    install_at_once
    look_names_up
    boot_again
    compare
    on 1 pulsar fsck data >/dev/null
    uninstall
    compare
}

main "$@"
