# The functions of further_mounts.rs. They run in the directory of a cluster, whose program is $PULSAR.
dev() { "$PULSAR" dev --dir . "$@"; }
on() { "$PULSAR" --config "state/n$1/pulsar.toml" "${@:2}"; }
fails() { if "$@"; then exit 1; fi; }
soon() { for _ in $(seq 600); do if "$@"; then return; fi; sleep 0.1; done; echo "TIME LIMIT: $*" >&2; exit 1; }
says() { local output; output=$("${@:2}" 2>&1) || true; [[ $output = *$1* ]]; }
lists() { test "$(on 1 status --json | sed -n "s|.*\"dir\": \"$PWD/\([^\"]*\)\".*|\1|p" | sort | xargs)" = "$*"; }

# Both directories show one file, and one page of it.
share() {
    says 'are the same file' env LC_ALL=C mv "$1/file" "$2/file"
    python3 -c '
import mmap, os, sys
first, second = (mmap.mmap(os.open(top + "/file", os.O_RDWR), 1) for top in sys.argv[1:])
first[0] = second[0] ^ 1
assert first[0] == second[0]
first.flush()' "$@"
}

# Runs commands in a mount namespace that stays. A copy of another test's mount would keep that alive.
start_container() {
    local forget='findmnt -rno TARGET -t fuse.pulsarfs,fuseblk.pulsarfs | grep -v "^$PWD/" | xargs -r umount -cil || true'
    unshare -m --propagation slave sh -ec "$forget; $1; exec sleep 999" >&2 & container=$!
    trap 'kill $container' EXIT
    soon grep -qx sleep /proc/$container/comm
    inside=/proc/$container/root$PWD
}

mount_at_once() {
    umount n1
    on 1 mount dev a & on 1 mount dev b; wait $!
    share a b
    lists a b
    fails says mounted_twice on 1 status --json

    umount a; lists b
    on 1 mount dev a; umount b; lists a
    on 1 mount dev b
    fails says "\"$PWD/b\" on this machine" on 1 stop --unmount
    fails grep -E " $PWD/(a|b) " /proc/self/mountinfo
}

keep_options() {
    umount n1
    on 1 mount dev a -o ro,noexec
    on 1 mount dev b
    hold() {
        soon test a/file -ef b/file
        says noexec findmnt --mountpoint a; fails says noexec findmnt --mountpoint b
        fails touch a/file; touch b/file; sync b/file
    }
    hold
    mount --make-shared b
    dev kill 1; on 1 start
    hold
    soon says shared findmnt -o PROPAGATION --mountpoint b

    on 1 mount dev a -o remount,rw; share a b
    on 1 mount dev b -o remount,ro; fails touch b/file; touch a/file
    mount --bind a/app n1; umount a
    on 1 mount dev b -o remount,ro,noexec; touch n1/file
}

join_a_container() {
    start_container 'mount --bind n1/app a'
    umount n1; on 1 mount dev n1
    share n1/app "$inside/a"

    # The next daemon has never seen the first mount.
    umount n1; on 1 restart; on 1 mount dev b
    share b/app "$inside/a"
    dev crash 1; on 1 start
    soon cat b/file
    share b/app "$inside/a"

    # The daemon's probes have let the name of the root expire by now.
    on 1 mount dev n1
    fails says deleted findmnt --mountpoint b
}

join_another_namespace() {
    umount n1
    start_container "'$PULSAR' --config state/n1/pulsar.toml mount dev a"
    on 1 mount dev b
    share b "$inside/a"
    on 1 mount dev "$PWD/n1" -N /proc/$container/ns/mnt
    share b "$inside/n1"
    lists a b n1
}

outlive_daemons() {
    umount n1; on 1 mount dev a; on 1 mount dev b
    on 1 restart; lists a b; share a b
    umount a; on 1 restart; lists b; on 1 mount dev a

    first=b other=a
    for end in crash stop kill; do
        dev $end 1; on 1 start
        soon lists a b; share a b

        # The first mount goes while the daemon runs, and its heir while the daemon is down.
        umount $first; on 1 mount dev $first
        dev $end 1; umount -ci "$PWD/$other"; on 1 start
        soon lists $first; on 1 mount dev $other; share a b

        dev $end 1; umount -ci "$PWD/$other"; on 1 start
        soon lists $first; on 1 mount dev $other; share a b
    done

    mount --bind a n1; umount -cif "$PWD/n1"
    soon cat a/file b/file; soon lists a b; share a b

    # Beside another test's sandbox, this uncovers dead mounts, which the daemon then removes.
    umount a b; soon mkdir a/deep

    # No path leads to the first mount.
    on 1 mount dev a/deep; on 1 mount dev b
    mount -t tmpfs none a; trap 'umount a' EXIT
    dev kill 1; on 1 start
    soon cat b/file
}

wait_for_a_majority() {
    dev kill 2 3
    soon says majority on 1 status -x
    "$PULSAR" --config state/n1/pulsar.toml mount dev a >said &
    soon grep -q majority said
    kill $!; fails wait $!
    fails grep " $PWD/a " /proc/self/mountinfo
}

mount_a_volume() {
    on 1 volume create db --shared; on 1 snapshot create pulsar.volumes@before
    on 2 mount pulsar.volumes:/volumes/db/data a; echo new >a/file
    says "$PWD/a (n2)" on 1 volume restore db before --yes
    says "$PWD/a (n2)" on 1 volume remove db --yes
    test -e a/file

    umount a; on 1 volume restore db before --yes
}

mkdir a b n1/app
echo data | tee n1/file >n1/app/file
