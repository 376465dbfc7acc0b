//! The role of a replica, and the state of a replication. The tests need root and /dev/fuse. `ci`
//! runs them.

mod damage;

use harness::cluster::{Options, RealCluster, run};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The file system `copy` stands for the second site.
const PREAMBLE: &str = r#"
refused() { why=$1; shift; if "$@" >said 2>&1; then exit 1; fi; grep -e "$why" said || { cat said; exit 1; }; }
pulsar mkfs copy --copies 1; pulsar mount copy copy; trap 'umount -l copy' EXIT
there="b:$PWD/copy" back="a:$PWD/n1"
soon() { for try in $(seq 200); do if eval "$1"; then return; fi; sleep 0.2; done; echo "TIME LIMIT: $*" >&2; exit 1; }
"#;

const READ_ONLY: &str = r#"
echo old >n2/file; exec 3>>n2/file
pulsar replicate demote dev
refused 'Read-only' cp ssh n2/file; refused 'Read-only' rm n1/file; refused 'Read-only' chmod 600 n2/file
refused 'Read-only' sh -c 'cat ssh >&3'
pulsar gc start dev; pulsar fsck dev --repair
pulsar --config state/n2/pulsar.toml restart; refused 'Read-only' sh -c 'cat ssh >&3'
pulsar replicate promote dev; echo new >&3; exec 3>&-
test "$(cat n1/file | tr '\n' ' ')" = 'old new '
"#;

const OWN_SNAPSHOTS: &str = r#"
mkdir full; : >full/old
refused 'not empty' pulsar replicate add dev "$PWD/full"
refused 'lies in the file system' pulsar replicate add dev "$PWD/n1/inside"
refused 'cannot write' pulsar replicate add dev "$PWD/no/such"
refused 'exit status' pulsar replicate add dev "$there" --ssh false
echo first >n1/file; pulsar replicate add dev "$there" --every daily --ssh "$PWD/ssh" | grep 'n2 can take over'
pulsar replicate run; pulsar snapshot schedule copy --monthly 3
for text in second third fourth; do echo $text >n1/file; pulsar replicate run; done
test "$(cat copy/.snapshots/2*Z/file copy/.snapshots/replica-*/file | sort | tr '\n' ' ')" = 'first fourth third '
last=$(pulsar replicate status copy --json | sed -n 's/.*"snapshot": "\(.*\)".*/\1/p')
refused 'last whole state' pulsar snapshot delete copy "$last"
refused 'is a replica' pulsar snapshot restore copy "$last" /file
pulsar replicate add copy "$PWD/third"; pulsar replicate run copy; grep fourth third/file
pulsar status | grep 'keeps 3 monthly; a read-only replica'
rm -r state/n1/data/replications; sed -i '/^allow *=/d' state/n1/pulsar.toml
refused 'lost the order' pulsar replicate run dev
"#;

/// The commands of the first release with replications, and then the new ones.
const BOTH_WAYS: &str = r#"
echo 1 >n1/file; pulsar replicate add dev "$there" --every 1h --ssh "$PWD/ssh"; pulsar replicate run dev
echo unsent >n1/unsent
pulsar snapshot restore copy "$(ls copy/.snapshots | tail -n1)"; refused promoted pulsar replicate run dev "$there" --force
echo 2 >copy/file
pulsar replicate remove dev "$there"; pulsar replicate add copy "$back" --ssh "$PWD/ssh"; pulsar replicate run copy "$back" --force
grep 2 n1/file; grep unsent n1/.snapshots/before-restore-*/unsent
refused promoted pulsar replicate add dev "$there" --ssh "$PWD/ssh"
pulsar replicate run copy; pulsar replicate remove copy "$back"; pulsar replicate add dev "$there" --ssh "$PWD/ssh"
echo 3 >n1/file; pulsar replicate run dev; grep 3 copy/file; refused Read-only rm copy/file

echo n | refused 'nothing was changed' script -qec "pulsar replicate reverse copy '$back' --ssh '$PWD/ssh'" /dev/null
echo 4 >n1/file; pulsar replicate reverse copy "$back" --ssh "$PWD/ssh"
grep 4 copy/file; refused Read-only rm n1/file; echo 5 >copy/file; pulsar replicate run; grep 5 n1/file

pulsar replicate run copy; pulsar replicate remove copy "$back"; pulsar replicate add dev "$there" --ssh "$PWD/ssh"
echo 6 >n1/file; pulsar replicate run dev; grep 6 copy/file; pulsar replicate status
"#;

/// The copy stands for one directory of the source, and then the whole source for one directory of
/// the copy.
const PARTS: &str = r#"
mkdir n1/part; echo 1 >n1/part/file; echo other >n1/other
pulsar replicate add dev "$there" --dir /part --every 1h --ssh "$PWD/ssh"; pulsar replicate run dev
pulsar replicate promote copy; echo 2 >copy/file
refused 'in common' pulsar replicate reverse copy "$back" --ssh "$PWD/ssh"
echo more >>n1/other; pulsar replicate remove dev "$there"
pulsar replicate add copy "$back/part" --every 1h --ssh "$PWD/ssh"; pulsar replicate run copy "$back/part" --force
grep 2 n1/part/file; grep more n1/other; pulsar replicate remove copy "$back/part"

pulsar replicate add dev "$there/sub" --every 1h --ssh "$PWD/ssh"; pulsar replicate run dev; pulsar replicate remove dev "$there/sub"
echo 3 >copy/sub/other
refused 'not empty' pulsar replicate add copy "$back" --ssh "$PWD/ssh"
pulsar replicate add copy "$back" --dir /sub --every 1h --ssh "$PWD/ssh"; pulsar replicate run copy "$back" --force
grep 3 n1/other; grep 2 n1/part/file
"#;

/// Programs write into a copy without a role, after a stream in place has broken.
const LATE_PROMOTION: &str = r#"
echo 1 >n1/file; pulsar snapshot create dev one; pulsar send dev@one | pulsar receive copy
seq 100000 >n1/file; pulsar snapshot create dev two; pulsar send dev@two --from one >stream
head -c 100000 stream | refused 'cut off' pulsar receive copy --in-place
echo order >copy/new; pulsar replicate promote copy
grep -x 1 copy/file; grep order copy/.snapshots/before-restore-*/new
"#;

/// The first stream of a run finds a file missing. The status counts while the run asks for the
/// list.
const BETWEEN_STREAMS: &str = r#"
sed -i "2i case \"\$*\" in *--lacks*) '$program' --config '$PULSAR_CONFIG' replicate status >'$PWD/between';; esac" ssh
echo 1 >n1/file; pulsar replicate add dev "b:$PWD/plain" --every 1h --ssh "$PWD/ssh"; pulsar replicate run dev
echo foreign >plain/file; echo 2 >>n1/file; pulsar replicate run dev
grep degraded between; pulsar replicate status | grep whole
"#;

/// A user has the part of a stream in their directory.
const USERS_COPY: &str = r#"
echo 1 >n1/file; pulsar snapshot create dev one; mkdir copy/home; echo old >copy/home/file; pulsar snapshot create copy old
rm copy/home/file; pulsar send dev@one | head -c -1 | refused 'cut off' pulsar receive copy/home; chown -R 4321 copy/home
pulsar snapshot restore copy old /home; grep old copy/home/file
"#;

/// The old source has the only version of its excluded files, and has filled up since the last run.
const FULL_OLD_SOURCE: &str = r#"
pulsar mkfs old --copies 1 --size 64M; mkdir old; pulsar mount old old; trap 'umount -l copy old' EXIT
echo 1 >old/file; echo mine >old/x.tmp; pulsar replicate add old "$there" --exclude '*.tmp' --every 1h --ssh "$PWD/ssh"
pulsar replicate run old; refused 'No space' sh -c 'cat /dev/zero >old/junk'; sync old/junk
pulsar replicate promote copy; pulsar replicate promote copy | grep already; echo 2 >copy/file
refused 'is full' pulsar replicate demote old; rm old/junk
until pulsar replicate demote old; do sleep 0.2; done
pulsar replicate reverse copy "a:$PWD/old" --every 1h --ssh "$PWD/ssh"; pulsar replicate verify copy --repair
grep 2 old/file; grep mine old/x.tmp; pulsar receive old --empty-aside
head -c 40M /dev/urandom >copy/big; pulsar replicate run copy; head -c 40M /dev/urandom >copy/big
refused 'would not fit' pulsar replicate run copy
pulsar replicate add copy "a:$PWD/old" --in-place; refused 'is unchanged' pulsar replicate run copy
"#;

/// A node remembers the free space for a second. The last megabytes fill sooner.
const JUST_FILLED: &str = r#"
pulsar mkfs small --copies 1 --size 64M; mkdir here far; trap 'umount -l copy here far' EXIT
pulsar mount small here; pulsar --config state/n2/pulsar.toml mount small far
fallocate -l 60M far/most; sync far/most; df here far
refused 'No space' sh -c 'cat /dev/zero >far/rest'; test "$(stat -f -c %a far)" -lt 256
sync far/rest; refused 'is full' pulsar replicate demote small
"#;

/// Only the old source has quotas. The programs pass their limits and borders during the fail-over.
const QUOTAS_AT_HOME: &str = r#"
mkdir n1/q n1/r; pulsar quota set "$PWD/n1/q" --size 1M; pulsar quota set "$PWD/n1/r" --size 50M
pulsar replicate add dev "$there" --every 1h --ssh "$PWD/ssh"; pulsar replicate run dev; pulsar replicate promote copy
seq 400000 >copy/q/large; echo text >copy/r/one; ln copy/r/one copy/q/two
pulsar replicate reverse copy "$back" --every 1h --ssh "$PWD/ssh"; pulsar replicate verify copy; test n1/r/one -ef n1/q/two

sed 's/^PATH=/trap "" XFSZ; ulimit -f 2048; &/' ssh >narrow; cp narrow ssh; seq 400000 >copy/new
pulsar replicate demote copy; refused 'lacks 1 files' pulsar replicate reverse dev "$there" --ssh "$PWD/ssh"
pulsar replicate promote dev | grep 'skipped /new'
"#;

/// Undoing the first restore would need a copy of each block that has returned.
const REFUSED_RESTORE: &str = r#"
pulsar mkfs small --copies 1 --size 64M; mkdir small; pulsar mount small small; trap 'umount -l copy small' EXIT
head -c 26M /dev/urandom >small/file; pulsar snapshot create small old
dd if=/dev/urandom of=small/file bs=1M count=26 conv=notrunc status=none; pulsar snapshot restore small old
pulsar replicate demote small
refused 'needs about' pulsar snapshot restore small "$(ls small/.snapshots | grep before-restore)"
refused Read-only touch small/new
"#;

/// The second site has rebooted without a line in `/etc/fstab`.
const BARE_MOUNT_POINT: &str = r#"
echo 1 >n1/file; pulsar replicate add dev "$there" --every 1h --ssh "$PWD/ssh"; pulsar replicate run dev
soon 'umount copy'; echo 2 >n1/file
for verb in 'verify --repair' run 'run --force' 'add --adopt'; do refused 'mount it' pulsar replicate $verb dev "$there"; done
pulsar replicate add dev "$there"; pulsar restart; refused 'mount it' pulsar replicate run dev "$there" --force
test -z "$(ls -A copy)"
pulsar mount copy copy; pulsar replicate run dev; grep 2 copy/file

pulsar replicate add dev "$PWD/plain" --every 1h; pulsar replicate run dev; rm -r plain
pulsar replicate verify dev "$PWD/plain" --repair; grep 2 plain/file
"#;

/// The mount goes between the question of the first run and its stream.
const LATE_UNMOUNT: &str = r#"
cp ssh working; sed -i "2i case \"\$*\" in *'receive --json'*) umount -l '$PWD/copy';; esac" ssh
echo 1 >n1/file; pulsar replicate add dev "$there" --every 1h --ssh "$PWD/ssh"
refused 'mount it' pulsar replicate run dev; test -z "$(ls -A copy)"
mv working ssh; pulsar mount copy copy; pulsar replicate run dev; grep 1 copy/file
"#;

/// n2 does not send, so it must ask n1 whether the target has answered.
const SILENT_TARGET: &str = r#"
says() { pulsar --config state/n2/pulsar.toml replicate status | grep "$1"; }
pulsar replicate add dev "$there" --every daily --ssh "$PWD/ssh"; pulsar replicate run dev; says 'whole, current'
mv ssh working; pulsar restart; says 'whole, unchecked'
mv working ssh; pulsar restart; soon 'says "whole, current"'
"#;

/// No run is due after the drill.
const ENDED_DRILL: &str = r#"
pulsar replicate add dev "$there" --every daily --ssh "$PWD/ssh"; pulsar replicate run dev
pulsar replicate promote copy; pulsar restart; soon 'pulsar status --json | grep "both sites accept writes"'
pulsar replicate demote copy; pulsar restart; soon 'pulsar replicate status | grep "whole, current"'
"#;

/// n1 may take the first replication of n3 over, but not that to a local path.
const REMOVED_SENDER: &str = r#"
n3() { pulsar --config state/n3/pulsar.toml "$@"; }
pulsar fs set copy copies=2; echo 1 >n1/file
n3 replicate add dev "b:$PWD/far" --every 1h --ssh "$PWD/ssh"; n3 replicate add dev "$PWD/near" --every 1h; n3 replicate run dev
soon 'pulsar status -x'; pulsar dev --dir . stop 3; soon 'pulsar status | grep node_down'
pulsar node remove n3 --dry-run >said 2>&1; grep 'far; another node takes over' said; grep 'near; that ends' said
pulsar node remove n3
pulsar status --json | grep 'near gets no runs'; refused 'near: failing.*no run will come' pulsar replicate status
refused 'removed.*replicate add' pulsar replicate run dev "$PWD/near"
soon 'pulsar replicate status | grep "far: whole.*node n[12]"'
echo 2 >n1/file; pulsar replicate add dev "$PWD/near"; pulsar replicate run dev; pulsar replicate status; grep 2 near/file
"#;

/// No run is due, so only the new daemon's question finds the promotion.
const EQUAL_ROLES: &str = r#"
says() { pulsar status --json | grep "$1"; }
pulsar replicate add dev "$there" --every daily --ssh "$PWD/ssh"; pulsar replicate run dev
mv ssh working; printf '#!/bin/sh\ntouch %s/asked; exit 255\n' "$PWD" >ssh; chmod +x ssh
pulsar restart; soon 'test -e asked'; pulsar replicate promote copy; pulsar replicate status
mv working ssh; pulsar restart; soon 'says "both sites accept writes"'; refused failing pulsar replicate status

pulsar replicate demote dev; if says 'both sites'; then exit 1; fi
pulsar replicate reverse copy "$back" --ssh "$PWD/ssh"; if says replica_; then exit 1; fi
pulsar replicate demote copy; says 'both sites may be read-only'
pulsar replicate reverse dev "$there" --ssh "$PWD/ssh"; if says replica_; then exit 1; fi
"#;

/// Only the first service has a directory on the replica.
const PREPARED_SERVICES: &str = r#"
mkdir n1/db; pulsar replicate add dev "$there" --every 1h --ssh "$PWD/ssh"; pulsar replicate run dev
pulsar ha add db --dir "$PWD/copy/db" -- sleep 999
pulsar ha add beside --with db -- sleep 999; pulsar ha add app --after db -- sleep 999
test "$(pulsar ha status | grep -c 'waits for the promotion of copy')" = 3
pulsar ha status -x; if pulsar status --json | grep service_down; then exit 1; fi
pulsar replicate promote copy; soon 'test "$(pulsar ha status | grep -c running)" = 3'
"#;

fn script(nodes: usize, script: &str) {
    crate::backups::sites::run(nodes, &format!("{PREAMBLE}{script}"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_replica_binds_open_files() {
    script(2, READ_ONLY);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_replica_keeps_its_snapshots() {
    script(2, OWN_SNAPSHOTS);
}

#[test]
#[ignore = "long: a further case"]
fn the_direction_turns_both_ways() {
    script(1, BOTH_WAYS);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_part_returns_to_its_directory() {
    script(1, PARTS);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_promotion_keeps_foreign_changes() {
    script(1, LATE_PROMOTION);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_status_follows_each_stream() {
    script(1, BETWEEN_STREAMS);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_users_receiver_stops_a_restore() {
    script(1, USERS_COPY);
}

#[test]
#[ignore = "long: a further case"]
fn the_old_source_keeps_excluded_files() {
    script(1, FULL_OLD_SOURCE);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_just_filled_source_stays_writable() {
    script(2, JUST_FILLED);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_way_back_leaves_no_file_behind() {
    script(1, QUOTAS_AT_HOME);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_refused_restore_promotes_no_replica() {
    script(1, REFUSED_RESTORE);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_run_fills_a_bare_mount_point() {
    script(1, BARE_MOUNT_POINT);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_late_unmount_diverts_no_stream() {
    script(1, LATE_UNMOUNT);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_silent_target_is_not_current() {
    script(2, SILENT_TARGET);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_warning_ends_with_the_drill() {
    script(1, ENDED_DRILL);
}

#[test]
#[ignore = "long: a further case"]
fn a_removed_sender_strands_nothing_silently() {
    script(3, REMOVED_SENDER);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn sites_with_equal_roles_warn() {
    script(1, EQUAL_ROLES);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn prepared_services_wait_for_the_promotion() {
    script(1, PREPARED_SERVICES);
}

#[test]
#[ignore = "needs sshd"]
fn a_cut_off_site_overwrites_nothing() {
    let sites = [(); 2].map(|()| {
        RealCluster::up(&Options {
            nodes: 1,
            ..Options::default()
        })
    });
    let mut command =
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../programs/sites.sh"));
    command
        .args(sites.iter().map(RealCluster::dir))
        .env("PULSAR", sites[0].program());

    let output = run(command, Duration::from_secs(300)).expect("the drill ends");
    println!("{}", output.text);
    assert_eq!(
        output.code,
        0,
        "{}\n{}",
        output.errors,
        sites.each_ref().map(RealCluster::logs).concat()
    );

    for site in &sites {
        site.fsck(1);
    }
}
