//! Streams, restores and replications. The tests need root and /dev/fuse. `ci` runs them.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The functions that all scripts share.
const PREAMBLE: &str = r#"
list() { (cd "$1"; find . -name .pulsar-receive -prune -o -printf '%p %y %m %T@ %l\n' -type f -exec cksum {} \; | sort); }
same() { list "$1" >one; list "$2" >other; diff one other; }
refused() { why=$1; shift; if "$@" 2>errors; then exit 1; fi; grep -e "$why" errors; }
"#;

/// The file system `copy` stands for the second site.
const FAIL_OVER: &str = r#"
pulsar mkfs copy; pulsar mount copy copy; trap 'umount -l copy' EXIT

pulsar replicate add copy "$PWD/first"; pulsar replicate remove copy "$PWD/first"
mkdir n2/d; seq 200000 >n2/d/f; ln n2/d/f n2/link; truncate -s 9M n2/hole
pulsar snapshot create dev a
pulsar send dev@a | head -c 1200000 | refused '--resume' pulsar receive plain
pulsar send dev@a --resume "$(pulsar receive plain --state | grep -o '[0-9]*.$' | tr -d "'")" | pulsar receive plain
same n2 plain; test plain/link -ef plain/d/f

there="ssh://b$PWD/copy" back="ssh://a$PWD/n1"
pulsar replicate add dev "$there" --every 1h --ssh "$PWD/ssh"
mv n2/d n2/e; echo more >>n2/link
pulsar snapshot diff dev a | grep -x 'R /d -> /e'
pulsar replicate add dev "$there" | grep 'every 60 min'
pulsar replicate run dev; same n2 copy

echo unsent >n2/unsent; pulsar replicate promote copy; echo new >copy/e/new
refused 'promoted' pulsar replicate run dev; pulsar status | grep 'has taken over'
pulsar replicate remove dev "$there"
pulsar replicate add copy "$back" --every 1h --ssh "$PWD/ssh"
pulsar replicate run copy "$back" --force; same n2 copy
grep unsent n2/.snapshots/before-restore-*/unsent
pulsar replicate remove copy "$back"
echo foreign >n2/e/foreign; pulsar snapshot create copy b
pulsar send copy@b --from "$(ls copy/.snapshots | grep replica | tail -n1)" | refused '+ /e/foreign' pulsar receive n1

pulsar snapshot restore dev a; same n2 plain
pulsar replicate add dev "$there" --every 1h --ssh "$PWD/ssh"
pulsar replicate run dev; same copy plain

mkdir -p n2/q/sub n2/out; pulsar replicate run dev; pulsar quota set "$PWD/copy/q" --size 50M; mv n2/q/sub n2/out
mkdir n2/q/new; echo text >n2/q/new/one; ln n2/q/new/one n2/q/two
pulsar replicate run dev; same n2 copy; test copy/q/two -ef copy/q/new/one; pulsar quota remove "$PWD/copy/q"

sed 's/^PATH=/trap "" XFSZ; ulimit -f 8192; &/' ssh >narrow; chmod +x narrow
pulsar replicate add dev "ssh://c$PWD/small" --every 1h --ssh "$PWD/narrow"
pulsar replicate run dev "ssh://c$PWD/small" | grep 'incomplete.*too large'
test -e small/link; test ! -e small/hole
has_gaps() {
    if pulsar replicate status >said; then exit 1; fi; grep 'lacks [1-9] file' said; grep 'incomplete as of' said
    (pulsar status || true) | grep 'lacks [1-9] file'; pulsar receive small --state 2>&1 | grep 'lacks files'
}
has_gaps; echo 'exit 1' >narrow; pulsar replicate add dev "ssh://c$PWD/small"; has_gaps
refused 'cannot copy' pulsar replicate run dev "ssh://c$PWD/small"; has_gaps
cp ssh narrow; pulsar replicate run dev "ssh://c$PWD/small"; same n2 small; pulsar replicate status
pulsar replicate remove dev "ssh://c$PWD/small"

for to in x y z; do pulsar replicate add dev "$PWD/$to"; done
until [ "$(pulsar replicate status | grep -c 'current as of')" = 4 ]; do pulsar replicate status; sleep 0.2; done
"#;

/// A full source pauses only before its first snapshot. Later, its runs free the files that
/// programs remove.
const FULL_SOURCE: &str = r#"
pulsar mkfs source --size 64M; pulsar mount source copy; trap 'umount -l copy' EXIT
head -c 8M /dev/urandom >copy/old; refused 'No space' sh -c 'cat /dev/zero >copy/runaway'
sync copy/runaway; sleep 1; pulsar replicate add source "$PWD/other" --every 1s
until (pulsar replicate status || true) | grep 'the source is full'; do sleep 0.2; done
rm copy/runaway
until [ -e other/old ]; do sleep 0.2; done
refused 'No space' sh -c 'cat /dev/zero >copy/runaway'; rm copy/old
until [ ! -e other/old ] && head -c 4M /dev/zero >copy/more; do sleep 0.2; done
"#;

/// The stream frees space on the target, but only after the attributes.
const FULL_TARGET: &str = r#"
truncate -s 32M image; mkfs.ext4 -q -m 0 -b 4096 image; mount -o loop image copy; trap 'umount -l copy' EXIT
mkdir n1/d; for file in $(seq 50); do : >n1/d/$file; done; head -c 8M /dev/urandom >n1/log
pulsar snapshot create dev a; pulsar send dev@a | pulsar receive copy/tree
for file in $(seq 50); do setfattr -n user.own -v "$(printf %0500d "$file")" n1/d/$file; done; : >n1/log
pulsar snapshot create dev b; pulsar send dev@b --from a >stream
rm copy/tree/.pulsar-receive/spare; refused 'No space' sh -c 'cat /dev/zero >>copy/filler'; truncate -s -40K copy/filler; sync copy/filler
refused 'No space.*--in-place' pulsar receive copy/tree <stream; test -s copy/tree/log
refused 'No space' pulsar receive copy/tree --in-place <stream
rm copy/filler; pulsar receive copy/tree <stream
test "$(getfattr -d copy/tree/d/* | grep -c user.own)" = 50
"#;

/// The target refuses one file, and the next files fill it. Only a stream of changes has its files
/// in order.
const GAP_THEN_BREAK: &str = r#"
mount -t tmpfs -o size=3M none copy; trap 'umount -l copy' EXIT
pulsar snapshot create dev a; pulsar send dev@a | pulsar receive copy
seq 400000 >n1/big; for file in w x y z; do seq 130000 >n1/$file; done
pulsar snapshot create dev b; pulsar send dev@b --from a >stream
(trap '' XFSZ; ulimit -f 2048; refused 'No space' pulsar receive copy --force --in-place <stream)
mount -o remount,size=30M copy; refused 'skipped /big' pulsar receive copy <stream; cmp n1/z copy/z
pulsar receive copy --state 2>&1 | grep 'lacks files'
"#;

/// One stream renames a skipped file, and a directory that cannot leave its quota.
const GAP_BESIDE_QUOTA: &str = r#"
pulsar mkfs copy; pulsar mount copy copy; trap 'umount -l copy' EXIT
mkdir -p n1/q/old; seq 400000 >n1/big
pulsar snapshot create dev a; pulsar send dev@a >stream
(trap '' XFSZ; ulimit -f 2048; pulsar receive copy --force <stream)
pulsar quota set "$PWD/copy/q" --size 50M; mv n1/big n1/large; mv n1/q/old n1/q/new
pulsar snapshot create dev b; pulsar send dev@b --from a | pulsar receive copy
test "$(ls -A copy/q)" = new
"#;

/// Programs write in a copy without a role, after a restore. The source then tries to continue its
/// stream.
const RESTORED_COPY: &str = r#"
pulsar mkfs copy; pulsar mount copy copy; trap 'umount -l copy' EXIT
echo old >n1/f; pulsar snapshot create dev a; pulsar send dev@a | pulsar receive copy
seq 300000 >n1/f; pulsar snapshot create dev b; pulsar send dev@b --from a >stream
head -c 1500000 stream | refused '--resume' pulsar receive copy --in-place
pulsar snapshot restore copy a; echo mine >>copy/f
refused 'M /f' pulsar receive copy <stream; test "$(cat copy/f | tr '\n' ' ')" = 'old mine '
"#;

/// `rsync` has filled the target, which has no space to stage a new version of its largest file.
const ADOPTION: &str = r#"
mount -t tmpfs -o size=5M none copy; trap 'umount -l copy' EXIT
mkdir -p n1/sub/d; seq 500000 >n1/sub/big; echo text >n1/sub/d/f; echo x >n1/sub/x.tmp; rsync -a n1/sub/ copy; echo more >>n1/sub/d/f
pulsar replicate add dev "$PWD/copy" --every 1h --dir /sub --exclude '*.tmp' --adopt | grep 'this run [0-9.]* \(B\|KiB\)'
rm n1/sub/x.tmp copy/x.tmp; pulsar replicate run dev; same n1/sub copy; pulsar replicate verify dev
rm copy/d/f; (pulsar replicate verify dev || true) | grep '/d/f: it is missing'; if pulsar replicate status; then exit 1; fi
pulsar replicate verify dev --repair; same n1/sub copy; pulsar replicate status
seq 2 500000 >n1/sub/big; refused 'needs at least.*--in-place' pulsar replicate run dev; seq 500000 | cmp - copy/big
pulsar replicate add dev "$PWD/copy" --in-place; pulsar replicate run dev; same n1/sub copy
seq 900000 >n1/sub/huge; refused 'No space' pulsar replicate run dev
rm n1/sub/huge; for try in 1 2 3; do refused 'No space' pulsar replicate run dev; done
pulsar replicate run dev "$PWD/copy" --force; same n1/sub copy; pulsar replicate status
"#;

/// Not even its owner may enter the source's directory, and the receiver is not root.
const CLOSED_TOP: &str = r#"
mkdir -m 0 n1/closed; cp "$program" own; chmod 755 . own; chown nobody copy
receive() { setpriv --reuid nobody --regid 65534 --clear-groups ./own receive "$PWD/copy"; }
pulsar snapshot create dev a; pulsar send dev@a --dir /closed | receive
echo text >n1/closed/f; pulsar snapshot create dev b; pulsar send dev@b --from a --dir /closed | receive
grep text copy/f
"#;

/// The other site is a cluster of the last release, whose program is `$previous`. Each site is the
/// source once, by hand and in a replication.
const BESIDE_THE_LAST_RELEASE: &str = r#"
cp "$previous" old; ./old dev up --nodes 1 --disk-size 1G --dir "$PWD/b"; trap './old dev down --dir "$PWD/b"' EXIT
mkdir there; printf '#!/bin/sh\nexec %s --config %s "$@"\n' "$PWD/old" "$PWD/b/state/n1/pulsar.toml" >there/pulsar; chmod +x there/pulsar
sed "s|^PATH=|PATH='$PWD/there':|" ssh >to-old; chmod +x to-old; old() { there/pulsar "$@"; }

mkdir n1/d; seq 200000 >n1/d/f; ln n1/d/f n1/link; pulsar snapshot create dev@a; pulsar send dev@a --format 1 | old receive plain
mv n1/d n1/e; pulsar snapshot create dev@b; pulsar send dev@b --from a --format 2 | old receive plain; same n1 plain
pulsar replicate add dev "b:$PWD/b/n1" --every 1h --ssh "$PWD/to-old"; pulsar replicate run dev
echo more >>n1/link; pulsar replicate run dev; same n1 b/n1; pulsar replicate verify dev

old replicate promote dev --yes; pulsar replicate remove dev "b:$PWD/b/n1"; echo new >b/n1/e/new
old replicate add dev "a:$PWD/n1" --every 1h --ssh "$PWD/ssh"; old replicate run dev "a:$PWD/n1" --force --yes
same b/n1 n1; old replicate verify dev
old snapshot create dev@c; old send dev@c | head -c 1200000 | refused '--resume' pulsar receive part
pulsar receive part --state | grep 'of 1.0.0-rc.4, or drop it'
old send dev@c | pulsar receive back
mv b/n1/e b/n1/f; old snapshot create dev@d; old send dev@d --from c | pulsar receive back; same b/n1 back
"#;

/// The target reports its state as a release before 1.0.0-rc.4 does.
const OLD_TARGET: &str = r#"
printf '#!/bin/sh\n%s "$@" | sed s/keeps_when_torn/unknown/\n' "$PWD/ssh" >to-old; chmod +x to-old
refused 'older than 1.0.0-rc.4; upgrade' pulsar replicate add dev "b:$PWD/plain" --ssh "$PWD/to-old"; test ! -e plain
"#;

fn run(script: &str) {
    crate::backups::sites::run(3, &format!("{PREAMBLE}{script}"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_copy_fails_over_and_back() {
    run(FAIL_OVER);
}

#[test]
#[ignore = "needs root, /dev/fuse and the history"]
fn the_last_release_is_a_site() {
    if let Some(previous) = crate::releases::upgrades::release("last") {
        run(&format!("previous='{previous}'{BESIDE_THE_LAST_RELEASE}"));
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_older_target_is_refused() {
    run(OLD_TARGET);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restore_ends_a_partial_stream() {
    run(RESTORED_COPY);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_mode_locks_a_receiver_out() {
    run(CLOSED_TOP);
}

#[test]
#[ignore = "long: a further case"]
fn a_copy_is_adopted_and_mended() {
    run(ADOPTION);
}

#[test]
#[ignore = "long: needs sshd, and kills many runs"]
fn no_kill_leaves_half_a_copy() {
    let mut command = Command::new(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clusters/scripts/long_streams.sh"),
    );
    command
        .arg(harness::cluster::pulsar())
        .arg(harness::size("PULSAR_KILLS", 15).to_string());
    let output = harness::cluster::run(command, Duration::from_secs(1200)).expect("the drill ends");
    println!("{}", output.text);
    assert_eq!(output.code, 0, "{}", output.errors);
}

#[test]
#[ignore = "long: a further case"]
fn a_full_source_allows_removals() {
    run(FULL_SOURCE);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_full_target_drops_no_attributes() {
    run(FULL_TARGET);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_gap_outlasts_a_broken_run() {
    run(GAP_THEN_BREAK);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_skipped_file_crosses_no_border() {
    run(GAP_BESIDE_QUOTA);
}
