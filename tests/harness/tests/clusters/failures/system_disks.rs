//! The system disk of a node is full or read-only, and mounts are dead. The simulator's mode
//! `system-disks` has the other combinations of sick stores and changes.

use harness::cluster::{Options, RealCluster, sh};

/// `own_disk` moves the state directory of n2 to a small ext4. Its daemon logs there too.
pub(crate) const PREAMBLE: &str = r#"
on() { node=$1; shift; "$program" --config "state/n$node/pulsar.toml" "$@"; }
soon() { for try in $(seq 200); do if eval "$1"; then return; fi; sleep 0.2; done; echo "TIME LIMIT: $*" >&2; on 1 status; exit 1; }
says() { on 1 status | grep -e "$1"; }
state=state/n2/data
own_disk() {
    on 2 stop; mv $state old; mkdir $state; truncate -s 32M system.img
    mkfs.ext4 -q -b 4096 -m 0 -N 128 system.img; mount -o loop,errors=remount-ro system.img $state
    trap 'on 2 stop || true; umount -l $state' EXIT
    cp -a old/. $state; on 2 start; soon 'on 1 status -x'
}
fill() {
    for name in $(seq 128); do touch $state/junk$name || break; done
    for round in 1 2; do dd if=/dev/zero bs=4k >> $state/junk1 || sync -f $state; done
}
"#;

const READ_ONLY: &str = r#"
own_disk
echo test > /sys/fs/ext4/$(basename $(findmnt -no SOURCE $state))/trigger_fs_error
soon 'says "n2 cannot save.*Read-only.*cannot_save"'
says 'not node n1 or n3'
on 2 restart 2>&1 | tee refusal | grep 'Read-only.*could not start'; test "$(grep -c 'pulsar stop' refusal)" = 0
echo n | script -qec "'$program' --config state/n2/pulsar.toml stop" /dev/null | grep 'pulsard cannot start again'
on 3 restart 2>&1 | grep 'no majority without n3'

for node in 1 2 3; do head -c 1M /dev/zero > n$node/file$node; timeout 40 sync n$node/file$node; done
says 'n2 cannot save'; test -z "$(says node_down)"
echo n | script -qec "'$program' --config state/n3/pulsar.toml stop" /dev/null | grep 'no majority without n3'
"#;

/// The disk of n3 dies, so n2 has the last copies although it cannot save the new epoch. Its next
/// daemon finds a store that is older than its disk, and n1 needs its vote.
const LAST_COPY: &str = r#"
own_disk; head -c 4M /dev/urandom > old/data
save() { timeout 40 sh -c "cp old/data $1 && sync $1 $(dirname $1)"; }
save n1/before; sync -f $state; soon 'on 1 status -x'
echo test > /sys/fs/ext4/$(basename $(findmnt -no SOURCE $state))/trigger_fs_error
truncate -s 0 state/n3/disk*

soon 'says disk_faulted'
for node in 1 2 3; do save n$node/after$node; done
on 2 mkfs second; soon 'says "n2 cannot save"'
test -z "$(says 'node_down')"

"$program" dev --dir . kill 1 2 3; rm state/n?/control.run; umount -l $state; cp system.img repaired.img
e2fsck -fy repaired.img || test $? = 1
mount -o loop repaired.img $state; "$program" dev --dir . start 1 2
save n2/later; test ! -e $state/raft.redb.old; test -z "$(says cannot_save)"
for file in before after1 after2 after3 later; do cmp old/data n2/$file; done
"#;

/// Directories in the place of the drafts let each write of these files fail.
const SMALL_FILES: &str = r#"
on 2 stop
for file in disks.json drives.json last-scrub; do rm -f $state/$file; mkdir $state/$file.new; done
on 2 start
for file in disks.json drives.json last-scrub; do
    soon "says 'n2 cannot save.*$file'"
    rmdir $state/$file.new; soon "test -s $state/$file"
done
soon 'on 1 status -x'
"#;

/// The file system of n2 is shut down, as XFS is after an error. It then returns `EIO`.
const SHUT_DOWN: &str = r#"
own_disk; read -r daemon started < $state/pulsard.pid
python3 -c "import fcntl, os; EXT4_IOC_SHUTDOWN = 0x8004587d
fcntl.ioctl(os.open('$state', os.O_RDONLY), EXT4_IOC_SHUTDOWN, bytes(4))"
on 2 restart 2>&1 | grep 'Input/output error.*could not start'
on 2 stop; test -z "$(cat /proc/$daemon/cmdline)"
"#;

/// Each unmount writes the record of the mounts, and the daemon has one worker for each processor.
const HANGING_RECORD: &str = r#"
own_disk; trap 'fsfreeze -u $state || true; on 2 stop || true; umount -l $state' EXIT
for number in 1 2 3 4; do mkdir more$number; on 1 mkfs more$number; on 2 mount more$number more$number; done
soon 'on 1 status -x'; fsfreeze -f $state
for number in 1 2 3 4; do umount -i -c "$PWD/more$number"; done
sleep 2; timeout 10 "$program" --config state/n2/pulsar.toml events
timeout 10 "$program" --config state/n2/pulsar.toml allow --none
timeout 10 "$program" --config state/n2/pulsar.toml history | grep 'allow --none$'
"#;

/// The log of the daemon hangs too. A new file system needs an answer of each node that is up.
const HANGING: &str = r#"
own_disk; trap 'fsfreeze -u $state || true; on 2 stop || true; umount -l $state' EXIT
fsfreeze -f $state; on 1 mkfs second
soon 'says "n2 cannot save.*has not ended"'; test -z "$(says node_down)"
on 2 restart 2>&1 | grep 'has not ended.*could not start'
fsfreeze -u $state; soon 'on 1 status -x'
"#;

/// Two trial writes in a row wait for a thaw.
const SLOW: &str = r#"
own_disk; trap 'fsfreeze -u $state || true; on 2 stop || true; umount -l $state' EXIT
for trial in 1 2; do fsfreeze -f $state; on 1 status --probe & sleep 2; fsfreeze -u $state; wait $! || true; done
on 1 status | grep 'on n2.*system_disk_slow'; on 1 status -x
on 1 status --probe; test -z "$(says system_disk_slow)"
"#;

/// The store grows within its reserve, and the record of losses needs no new file.
const FULL: &str = r#"
own_disk; fill
for number in $(seq 60); do on 1 node label n1 "key=$number"; done
on 1 mkfs second; soon 'says "n2 cannot save"'
test -z "$(says 'writes to it wait\|node_down')"

hold=state/n2/control.hold; touch "$hold"
setsid sh -c 'exec 3> n2/entry; sync n2/entry n2; echo lost >&3; touch written
    while [ ! -e go ]; do sleep 0.1; done; mkdir n2/next; echo $? > code' > /dev/null 2>&1 &
soon 'test -e written'; "$program" dev --dir . crash 2; rm "$hold"; on 2 start
soon "grep /entry $state/losses.json"

on 2 restart; touch go; soon 'test -s code'; grep -x 1 code
on 1 losses | grep /entry
rm $state/junk*; soon '! says cannot_save'
"#;

/// The daemon of n1 cannot record a mount, and then dies with its descriptor keepers. Another file
/// system keeps the next one from restoring that mount.
const DEAD_MOUNT: &str = r#"
record=state/n1/data/mounts.json
mkdir $record.new late; trap 'umount -l late; umount -l late || true' EXIT
on 1 mkfs second; on 1 mount second late; echo text > late/file; sync late/file late
says 'n1 cannot save.*mounts.json'

mount -t tmpfs none late; "$program" dev --dir . kill 1; on 1 start
soon 'on 2 status | grep "second on .*/late of node n1 is dead.*mount_dead"'
umount late; soon 'cat late/file'

rmdir $record.new; soon "grep /late $record"; soon 'on 2 status -x'
"#;

#[track_caller]
fn run(script: &str) {
    let cluster = RealCluster::up(&Options::default());
    let program = cluster.program().display();
    let script = format!("program='{program}'{PREAMBLE}{script}");
    std::fs::write(cluster.dir().join("script"), script).expect("a script");
    sh(cluster.dir(), "sh -eux script");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_read_only_node_keeps_serving() {
    run(READ_ONLY);
}

#[test]
#[ignore = "long: a further case"]
fn a_read_only_node_serves_last_copies() {
    run(LAST_COPY);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn failed_saves_are_reported_and_repeated() {
    run(SMALL_FILES);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_broken_system_disk_refuses_a_restart() {
    run(SHUT_DOWN);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_hanging_record_stops_no_daemon() {
    run(HANGING_RECORD);
}

#[test]
#[ignore = "long: takes most of a minute"]
fn a_hanging_node_keeps_serving() {
    run(HANGING);
}

#[test]
#[ignore = "long: a further case"]
fn a_slow_system_disk_gets_a_note() {
    run(SLOW);
}

#[test]
#[ignore = "long: a further case"]
fn a_full_node_follows_and_keeps_losses() {
    run(FULL);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn dead_mounts_are_reported_and_restored() {
    run(DEAD_MOUNT);
}
