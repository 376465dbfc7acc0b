# Boots three machines that form a cluster, and mount the file system `data` on /mnt. Each is a container with its own systemd.
# A script defines the function `all`, and ends with `main "$@"`. Its first argument is the program `pulsar`.
# The machines run the programs of this computer, or those of the directory $USR, which `tests/fetch.sh systemd` can get.
set -Eeuo pipefail
# Only some scripts need PostgreSQL.
VERSION=$(ls /usr/lib/postgresql 2>/dev/null | tail -n 1) || true
UNIT=postgresql@$VERSION-main.service
export PATH=/usr/sbin:/usr/bin:/usr/lib/postgresql/$VERSION/bin LC_ALL=C PGDATABASE=postgres

soon() { for _ in $(seq 600); do "$@" >/dev/null 2>&1 && return; sleep 0.1; done; echo "TIME LIMIT: $*" >&2; "$@"; }
init_of() { cat "$group/$1/init.scope/cgroup.procs" | head -n 1 | grep .; }
on() { timeout -v -s KILL 200 nsenter --all --target "$(init_of "$1")" --root --wd env -i PATH="$PATH" LC_ALL=C "${@:2}"; }
is_off() { grep -q 'populated 0' "$group/$1/cgroup.events"; }

# A script can replace these four. The first prints the control groups of a machine, or with "." their parents.
groups_of() { echo "$group/$1"; }
prepare() { :; }
mount_more() { mount -t cgroup2 none sys/fs/cgroup; }
install_pulsar() { on "$1" /pulsar install; }

remove_groups() { groups_of "$1" | while read -r dir; do [ ! -d "$dir" ] || find "${dir%/.}" -depth -type d -delete; done; }

# Runs as the first process of a machine.
boot() {
    mount --bind "root$1" "root$1"
    cd "root$1"
    mount -t overlay -o lowerdir="${USR:-/usr}",upperdir=upper,workdir=work none usr
    mount -t tmpfs -o mode=755 none dev
    cp -a /dev/{null,zero,full,random,urandom,fuse} dev
    mount -t proc none proc
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro none sys
    mount_more
    pivot_root . old
    umount -l /old
    exec setpriv --bounding-set -sys_boot,-sys_time,-sys_module,-sys_rawio,-syslog,-audit_read env -i container=test \
        /usr/lib/systemd/systemd --unit=machine.target --log-target=journal
}

make_machine() {
    mkdir -p "root$1"/{usr,upper,work,old,proc,sys,dev,run,tmp,var/{tmp,log,lib/postgresql},mnt,etc/systemd/system}
    for name in bin sbin lib lib64; do ln -s usr/$name "root$1/$name"; done
    cp -r /etc/{passwd,group,os-release,protocols} "root$1/etc"
    [ -z "$VERSION" ] || cp -r /etc/postgresql-common "root$1/etc"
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
    remove_groups "$1"
    groups_of "$1" | xargs -d '\n' mkdir
    sh -c 'echo "$0" | while read -r dir; do echo $$ >"$dir/cgroup.procs"; done; exec "$@"' "$(groups_of "$1")" \
        nsenter --net="/run/netns/n$1" \
        unshare --pid --fork --kill-child --mount --uts --ipc --cgroup "$0" boot "$1" >/dev/null 2>&1 &
    disown
    soon on "$1" systemctl is-active basic.target
}

make_switch() {
    mkdir -p /run/netns
    mount -t tmpfs none /run/netns
    ip link add switch up type bridge
    ip address add 10.88.0.254/24 dev switch
}

make_cluster() {
    make_switch
    for node in 1 2 3; do
        make_machine $node
        power_on $node
        install_pulsar $node >/dev/null
        local how=(init --timings "${TIMINGS:-normal}")
        [ $node = 1 ] || how=(join "$(on 1 pulsar token)")
        on $node pulsar "${how[@]}" --name n$node --listen 10.88.0.$node --disk /var/tmp/disk:1G ${NODE_OPTIONS---sparse --allow root} --start >/dev/null
    done
    on 1 mkfs.pulsarfs data >/dev/null
    for node in 1 2 3; do
        echo 'data /mnt pulsarfs _netdev 0 0' >"root$node/etc/fstab"
        on $node sh -c 'systemctl daemon-reload; mount /mnt'
    done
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
    remove_groups .
    # The machines end without an uninstallation, so their mount points are still immutable.
    for record in root?/var/lib/pulsar/mount-points/*; do
        [ ! -f "$record" ] || chattr -i "${record%%/*}$(head -zn 1 "$record" | tr -d '\0')"
    done
    exit $status
}

run_all() {
    pulsar=$1 group=$(findmnt -nt cgroup2 -o TARGET | head -n 1)/pulsar-machines-$$
    mkdir "$group"
    trap 'echo "line $LINENO (called from ${BASH_LINENO[*]}) failed: $BASH_COMMAND" >&2' ERR
    trap finish EXIT
    prepare
    make_cluster
    all "${@:2}"
}

main() {
    case $1 in
        boot | run_all) "$@" ;;
        *) exec unshare --net --mount --propagation slave "$(realpath "$0")" run_all "$(realpath "$1")" "${@:2}" ;;
    esac
}
