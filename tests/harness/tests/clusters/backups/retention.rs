//! Holds, schedules and dates of expiry, as an administrator sees them. The tests need root and
//! /dev/fuse. `ci` runs them.

use harness::cluster::{Options, RealCluster, sh};

/// `next_hour` moves the beginning of the schedule's hours to this second, so that the schedule
/// takes another snapshot.
const PREAMBLE: &str = r#"
one() { "$program" --config state/n1/pulsar.toml "$@"; }
two() { "$program" --config state/n2/pulsar.toml "$@"; }
refused() { why=$1; shift; if "$@" 2>errors </dev/null; then exit 1; fi; grep -e "$why" errors; }
list() { one snapshot ls dev --no-space; }
newest() { ls n1/.snapshots | tail -n 1; }
next_hour() { sleep 1; one snapshot schedule dev --at "$(date -u '+%H:%M AAA0:0:%S')" "$@"; }
soon() { for try in $(seq 450); do if eval "$1"; then return; fi; sleep 0.2; done; echo "TIME LIMIT: $*" >&2; exit 1; }
mkdir old; trap 'umount -l old || true' EXIT
"#;

const HOLDS: &str = r#"
head -c 4M /dev/zero >n1/large
one snapshot schedule dev --hourly 9 --delete-when-full; tagged=$(newest); one snapshot hold audit "dev@$tagged"
next_hour; mounted=$(newest); two mount "dev@$mounted" old
next_hour --yes; sent=$(newest); mkfifo pipe; two send "dev@$sent" >pipe & exec 3<pipe
soon 'list | grep "$sent.*send on n2"'; list | grep "$mounted.*mount on n2"

next_hour --yes; free=$(newest); one snapshot schedule dev --off; refused "$free" next_hour
one snapshot schedule dev | grep '^paused schedule: --hourly 9 .* --delete-when-full'
next_hour --hourly 1 --yes
soon 'test "$(ls n1/.snapshots | head -n -1 | xargs)" = "$tagged $mounted $sent"'
refused 'has the hold audit' one snapshot destroy "dev@$tagged"

cat <&3 >/dev/null; umount old; one snapshot release audit "dev@$tagged" | grep 'now deletes'
soon 'test "$(ls n1/.snapshots | wc -l)" = 1'
"#;

const DATES: &str = r#"
echo old >n1/file; one snapshot create dev@a; echo new >n1/file
one snapshot diff dev@a | grep -x 'M /file'; one snapshot rollback dev@a /file; grep old n1/file
list | grep -E '^before-restore-.* [0-9-]{10} [0-9:]{5}$'; test -z "$(list | grep freeing)"
one replicate add dev "$PWD/copy" --every 1h; one replicate run dev; one replicate remove dev "$PWD/copy"
one snapshot list | grep '^dev@replica-.*after a later run$'
"#;

/// All commands begin with the same attempt, and only one of them can end it.
const RIVALS: &str = r#"
one snapshot create dev first
for name in a b c; do one snapshot create "dev@${name}1" & pids="${pids-} $!"; two snapshot create "dev@${name}2" & pids="$pids $!"; done
for pid in $pids; do wait "$pid"; done
test "$(ls n1/.snapshots | xargs)" = 'a1 a2 b1 b2 c1 c2 first'
"#;

/// A frozen node holds both commands up. They begin in different seconds, so their snapshots would
/// have different names.
const SCHEDULERS: &str = r#"
one snapshot create dev first; "$program" dev --dir . pause 3
one snapshot schedule dev --hourly 9 --at "$(date -u '+%H:%M UTC')" & early=$!
sleep 2; two snapshot schedule dev --hourly 9 & late=$!
sleep 1; "$program" dev --dir . resume 3; wait "$early"; wait "$late"
test "$(ls n1/.snapshots | grep -c Z)" = 1
"#;

const DEVICES: &str = r#"
mknod -m 666 n1/null c 1 3; one snapshot create dev@a; one mount dev old -o nodev
cd n1; setpriv --reuid 78 cat null; refused denied setpriv --reuid 78 cat .snapshots/a/null; cd ..
one mount dev n1 -o remount,nodev; soon 'test "$(stat -c %a old/.snapshots/a/null)" = 666'
"#;

const RESTART: &str = r#"
head -c 4M /dev/zero >n1/large
one snapshot schedule dev --hourly 1; mounted=$(newest); two mount "dev@$mounted" old
next_hour --yes; sent=$(newest); mkfifo pipe; two send "dev@$sent" >pipe & exec 3<pipe
soon 'list | grep "send on n2"'; next_hour --yes
two restart
list | grep "$sent"; soon 'test ! -e "n1/.snapshots/$sent"'
cmp old/large n1/large; list | grep "$mounted.*mount on n2"
"#;

fn run(script: &str) {
    run_on(2, script);
}

fn run_on(nodes: usize, script: &str) {
    let cluster = RealCluster::up(&Options {
        nodes,
        ..Options::default()
    });
    let script = format!(
        "program='{}'{PREAMBLE}{script}",
        cluster.program().display()
    );
    std::fs::write(cluster.dir().join("script"), script).expect("a script");
    sh(cluster.dir(), "sh -eux script");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_schedule_spares_held_snapshots() {
    run(HOLDS);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_list_shows_dates_of_expiry() {
    run(DATES);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_failed_snapshot_is_tried_again() {
    run(RIVALS);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_period_gets_only_one_snapshot() {
    run_on(3, SCHEDULERS);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn old_devices_refuse_users() {
    run(DEVICES);
}

#[test]
#[ignore = "long: waits a minute for the holds of a former daemon"]
fn only_a_mount_holds_across_restarts() {
    run(RESTART);
}
