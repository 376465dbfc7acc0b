//! What `status` and `df` say about the hardware. The tests need root and /dev/fuse. `ci` runs
//! them.

use harness::cluster::{Options, RealCluster, sh};

const PREAMBLE: &str = r#"
on() { node=$1; shift; "$program" --config "state/n$node/pulsar.toml" "$@"; }
soon() { for try in $(seq 300); do if eval "$1"; then return; fi; sleep 0.2; done; echo "TIME LIMIT: $*" >&2; on 1 status; exit 1; }
says() { on 1 status | grep -e "$1"; }
"#;

const IN_MEMORY: &str = r#"
mkdir memory; mount -t tmpfs none memory; trap 'umount -l memory' EXIT
on 2 disk add "$PWD/memory/disk:100M"; soon 'says "memory/disk on n2  .disk_in_memory"'
on 1 disk remove d4; soon 'on 1 status -x'
on 1 mkfs scratch --copies 1; says '^note: file system scratch has one copy'
"#;

const FULL_SYSTEM_DISK: &str = r#"
state=state/n2/data; on 2 stop; mv $state old; mkdir $state
mount -t tmpfs -o size=200M,mode=700 none $state; trap 'on 2 stop; umount -l $state' EXIT
cp -a old/. $state; on 2 start; soon 'on 1 status -x'
fallocate -l $((($(stat -f -c %a $state) - 2000) * 4096)) $state/junk
soon 'says "node n2 is nearly full.*system_disk_low"'
rm $state/junk; soon 'on 1 status -x'
"#;

/// The older snapshot holds enough to end the lack, and the schedule looks every 5 s.
const REBOOT: &str = r#"
fallocate -l 60M n1/old; on 1 snapshot schedule dev --hourly 9 --delete-when-full; rm n1/old
sleep 1; on 1 snapshot schedule dev --at "$(date -u '+%H:%M AAA0:0:%S')"
sync -f n1; sleep 1; set -- $(stat -f -c '%b %f %a' n1)

on 3 stop; soon 'says "n3 .* down since 2[-0-9T:]*Z,"'; soon "test \$(stat -f -c %a n1) -lt $(($3 - 1000))"
test "$(stat -f -c %b n1)" = "$1"; test "$(stat -f -c %f n1)" -gt $(($2 - 100))

fallocate -l $((($(stat -f -c %a n1) - 500) * 4096)) n1/filler; sync n1/filler
soon 'on 1 events | grep "it pauses\|lacks space"'
test "$(ls n1/.snapshots | wc -l)" = 2
"#;

/// `$one` is the process of a daemon, which leads to the names of the network.
const JUMBO_FRAMES: &str = r#"
net=$(ip netns identify "$one"); net=${net%-n?}
for n in 1 2 3; do
    ip -n "$net-n$n" link set eth0 mtu 9000 gso_max_segs 1; ip -n "$net-switch" link set "n$n" mtu 9000
done
on 2 restart; soon 'on 1 status -x'

ip -n "$net-switch" link set n2 mtu 1500; dd if=/dev/urandom of=n2/file bs=1M count=4 conv=fsync
soon 'says "large packets between .*n2.*path_mtu"'
ip -n "$net-switch" link set n2 mtu 9000; soon 'on 1 status -x'; cmp n1/file n2/file
"#;

fn run(options: &Options, script: &str) {
    let cluster = RealCluster::up(options);
    cluster.wait_healthy();
    let program = cluster.program().display();
    let one = cluster.daemons()[0];
    let script = format!("program='{program}' one={one}{PREAMBLE}{script}");

    std::fs::write(cluster.dir().join("script"), script).expect("a script");
    sh(cluster.dir(), "sh -eux script");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_names_weak_storage() {
    run(&Options::default(), IN_MEMORY);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_names_a_full_system_disk() {
    run(&Options::default(), FULL_SYSTEM_DISK);
}

#[test]
#[ignore = "long: a further case"]
fn a_reboot_costs_no_size_or_snapshot() {
    run(&Options::default(), REBOOT);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_names_dropped_jumbo_frames() {
    let options = Options {
        netns: true,
        ..Options::default()
    };
    run(&options, JUMBO_FRAMES);
}
