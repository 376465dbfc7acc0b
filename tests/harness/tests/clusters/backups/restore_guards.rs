//! A restore keeps its source and its target to itself, and changes no file beneath a program. The
//! tests need root and /dev/fuse. `ci` runs them.

use crate::releases::upgrades::{release, running};
use harness::cluster::{Options, RealCluster, sh};

/// `halfway` starts a restore of `/wiki` on n1 as `$restore`, and returns once that has begun to
/// change the files. It restores them in the order of their names.
const PREAMBLE: &str = r#"
one() { "$program" --config state/n1/pulsar.toml "$@"; }
two() { "$program" --config state/n2/pulsar.toml "$@"; }
refused() { why=$1; shift; if "$@" >said 2>&1 </dev/null; then exit 1; fi; grep -e "$why" said || { cat said; exit 1; }; }
soon() { for try in $(seq 450); do if eval "$1"; then return; fi; sleep 0.2; done; echo "TIME LIMIT: $*" >&2; exit 1; }
fill() { mkdir -p "$1"; (set +x; for name in $(seq 1000 2499); do echo "$2" >"$1/$name"; done); }
versions() { cat "$1"/* | sort | uniq -c | xargs; }
halfway() {
    "$program" --config state/n1/pulsar.toml snapshot restore dev@old /wiki --yes ${flags:-} >restored 2>&1 & restore=$!
    (set +x; until read -r text <n1/wiki/1000 && test "$text" = old; do kill -0 $restore; done)
}
is_interrupted() { two status --json | grep -q restore_interrupted; }
"#;

const SPOILED: &str = r#"
fill n1/wiki old; echo old >n1/other; one snapshot create dev@old; fill n2/wiki new; echo new >n2/other
"#;

/// The stopped command keeps its hold, however soon the daemon is done.
const DELETION: &str = r#"
halfway; kill -STOP $restore; trap 'kill -CONT $restore || true' EXIT
two snapshot restore dev@old /other --yes; grep old n1/other
refused 'a restore on n1 needs old' two snapshot delete dev@old
kill -CONT $restore; wait $restore; test "$(versions n2/wiki)" = '1500 old'
two snapshot delete dev $(ls n2/.snapshots); if is_interrupted; then exit 1; fi
"#;

const RIVALS: &str = r#"
one snapshot create dev@new; fill n2/wiki third; halfway
if two snapshot restore dev@new /wiki --yes 2>said; then wanted='1500 new'; else grep 'n1 is restoring /wiki' said; wanted='1500 old'; fi
wait $restore; test "$(versions n2/wiki)" = "$wanted"
test "$wanted" = '1500 old' || test "$(versions "$(ls -d n2/.snapshots/before-restore-* | tail -n 1)/wiki")" = '1500 old'
"#;

const KEPT: &str = r#"
soon is_interrupted; two status --json >said || true; if grep wiki said; then exit 1; fi
saved=$(ls n2/.snapshots | grep before-restore | tail -n 1); test "$(versions "n2/.snapshots/$saved/wiki")" = '1500 new'
refused 'nothing was deleted' two snapshot delete dev@old; refused 'nothing was deleted' two snapshot delete "dev@$saved"
"#;

const REPEATED: &str = r#"
two snapshot restore dev@old /wiki/1000 --yes; is_interrupted
two snapshot restore dev@old /wiki --yes; if is_interrupted; then exit 1; fi
test "$(versions n2/wiki)" = '1500 old'; two snapshot delete dev $(ls n2/.snapshots)
"#;

const ACKNOWLEDGED: &str = r#"
two snapshot list dev --no-space | grep '^old .*interrupted restore of /wiki'
two snapshot ack dev@old | grep /wiki; if is_interrupted; then exit 1; fi
refused 'no restore from old' two snapshot ack dev@old; two snapshot delete dev $(ls n2/.snapshots)
"#;

/// `beside` runs a program on n2, which says `ready` once it has its file.
const PROGRAMS: &str = r#"
mkdir n1/app; cp "$(command -v sleep)" n1/app/sleep; echo 'echo ready; sleep 100' >n1/app/job
for name in data mapped same; do echo old >n1/app/$name; done; one snapshot create dev@old
echo new | tee n1/app/data >n1/app/added; echo '#' >>n1/app/job; echo >>n1/app/sleep
beside() { : >ready; setsid "$@" >ready & user=$!; soon 'grep ready ready'; }
stop() { kill -KILL -$user; wait $user || true; soon '! kill -0 -$user'; }
trap 'kill -KILL -$user || true' EXIT
hinders() {
    refused "$1" one snapshot restore dev@old /app --yes; grep "process $user" said
    stop; grep new n1/app/data; test "$(ls n1/.snapshots)" = old
}

beside sh -c 'exec 3>>n2/app/data; echo ready; exec sleep 100'; hinders 'sleep .* on n2 has /app/data open for writing'
beside sh -c 'exec 3>>n1/app/added; echo ready; exec sleep 100'; hinders 'on n1 has /app/added open for writing'
beside flock -s n2/app/data sh -c 'echo ready; exec sleep 100'; hinders 'flock .* on n2 has a lock on /app/data'
beside python3 -uc "import mmap, os, time; pages = mmap.mmap(os.open('n2/app/mapped', os.O_RDWR), 0); pages[:3] = b'new'; print('ready'); time.sleep(100)"
refused 'on n2 has /app/mapped open for writing' one snapshot restore dev@old /app --yes; stop
beside sh n2/app/job; hinders 'on n2 runs /app/job'
ln -s n2/app/job link; beside bash -o pipefail link; hinders 'on n2 runs /app/job'
beside sh -c 'echo ready; exec n2/app/sleep 100'; soon 'readlink /proc/$user/exe | grep app'; hinders 'on n2 runs /app/sleep'

beside sh -c 'exec 3<>n2/app/data; echo ready; exec sleep 100'; two restart
refused 'on n2 has /app/data open for writing' one snapshot restore dev@old /app --yes
one snapshot restore dev@old /app/data --force; grep old n1/app/data; stop; echo new >n1/app/data

beside sh -c 'exec 3<n2/app/data 4>>n2/app/same; flock 4; echo ready; exec sleep 100'
one snapshot restore dev@old /app --yes; grep old n2/app/data; stop
if is_interrupted; then exit 1; fi
"#;

/// Three programs on n2 lock a file each. Once `go` exists, they write to it.
const LOCKED_ON_N2: &str = r#"
mkdir n1/vms; for name in record whole other; do echo old >n1/vms/$name; done; one snapshot create dev@guests
echo new | tee n1/vms/record >n1/vms/whole; sync n1/vms/*
cat >guest.py <<'END'
import fcntl, os, sys, time
name = sys.argv[1]
file = os.open("n2/vms/" + name, os.O_RDWR)
if name == "record":
    fcntl.lockf(file, fcntl.LOCK_SH, 1, 100)
else:
    fcntl.flock(file, fcntl.LOCK_EX)
print("ready")
for _ in range(1800):
    time.sleep(0 if os.path.exists("go") else 0.1)
os.pwrite(file, b"own", 0)
os.fsync(file)
print("written")
END
for name in record whole other; do setsid python3 -u guest.py $name >$name 2>&1 </dev/null & soon "grep ready $name"; done
"#;

const RESTORED_WITHOUT_N2: &str = r#"
soon 'one status --json | grep -q node_down'; one snapshot restore dev@guests /vms --yes
"#;

const BACK_ON_N2: &str = r#"
touch go; for name in record whole other; do soon "grep -e written -e Error $name"; done
grep Input/output record; grep Input/output whole; grep written other
grep old n1/vms/record; grep old n1/vms/whole
"#;

/// The refusal for the second directory comes before any change in the first.
const TWO_DIRECTORIES: &str = r#"
mkdir n1/a n1/b; for dir in a b; do one quota set "$PWD/n1/$dir"; echo old >n1/$dir/file; done
one snapshot create dev@old --path /a --path /b; echo new | tee n1/a/file >n1/b/file
exec 3>>n2/b/file; refused '/b/file open for writing' one snapshot restore dev@old --yes; grep new n1/a/file
exec 3>&-; one snapshot restore dev@old --yes; grep old n1/b/file
"#;

/// The command dies after its first directory.
const KILLED_BETWEEN: &str = r#"
mkdir n1/a n1/b; for dir in a b; do one quota set "$PWD/n1/$dir"; done; echo old >n1/a/file; fill n1/b old
one snapshot create dev@old --path /a --path /b; echo new >n1/a/file; fill n1/b new; mkfifo lines
"$program" --config state/n1/pulsar.toml snapshot restore dev@old --yes >lines & restore=$!
read -r line <lines; kill -KILL $restore; soon is_interrupted; grep old n1/a/file
refused 'interrupted restore needs old' two snapshot delete dev@old
two snapshot restore dev@old --yes; test "$(versions n2/b)" = '1500 old'; soon '! is_interrupted'
two snapshot delete dev@old
"#;

fn two_nodes() -> RealCluster {
    RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    })
}

fn run(cluster: &RealCluster, script: &str) {
    let program = cluster.program().display();
    let script = format!("program='{program}'{PREAMBLE}{script}");
    std::fs::write(cluster.dir().join("script"), script).expect("a script");
    sh(cluster.dir(), "sh -eux script");
}

#[test]
#[ignore = "long: a further case"]
fn no_deletion_takes_a_restores_source() {
    let cluster = two_nodes();
    run(&cluster, SPOILED);
    run(&cluster, DELETION);
}

#[test]
#[ignore = "long: a further case"]
fn overlapping_restores_leave_no_mixture() {
    let cluster = two_nodes();
    run(&cluster, SPOILED);
    run(&cluster, RIVALS);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_killed_restore_waits_for_acknowledgement() {
    let cluster = two_nodes();
    run(&cluster, SPOILED);
    run(&cluster, "halfway; kill -KILL $restore");
    run(&cluster, KEPT);
    run(&cluster, ACKNOWLEDGED);
}

#[test]
#[ignore = "long: a further case"]
fn a_restores_holds_outlast_a_power_failure() {
    let cluster = two_nodes();
    run(&cluster, SPOILED);
    let daemons = Vec::from_iter(cluster.daemons().iter().map(i32::to_string)).join(" ");
    run(&cluster, &format!("halfway; kill -STOP {daemons}"));
    cluster.kill(&[1, 2]);
    cluster.start(&[1, 2]);
    run(&cluster, KEPT);
    run(&cluster, REPEATED);
    cluster.fsck(1);
}

#[test]
#[ignore = "long: a further case"]
fn no_file_changes_beneath_a_program() {
    run(&two_nodes(), PROGRAMS);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restore_voids_absent_nodes_locks() {
    let cluster = two_nodes();
    run(&cluster, LOCKED_ON_N2);
    cluster.verb("crash", &[2]);
    run(&cluster, RESTORED_WITHOUT_N2);
    cluster.start(&[2]);
    run(&cluster, BACK_ON_N2);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_refusal_precedes_the_first_directory() {
    run(&two_nodes(), TWO_DIRECTORIES);
}

// Window rc.4: n2 and n3 keep that release.
fn run_beside_older_nodes(scripts: &[&str]) {
    let Some(previous) = release("last") else {
        return;
    };
    let (installed, cluster) = running(&previous);
    let upgrade = format!("rm pulsar; cp '{}' pulsar", cluster.program().display());
    sh(installed.path(), &upgrade);
    run(&cluster, "one restart");
    cluster.wait_healthy();

    for script in scripts {
        run(&cluster, script);
    }
    assert!(!cluster.logs().contains("cannot decode"));
}

#[test]
#[ignore = "needs root, /dev/fuse and the history"]
fn older_nodes_hinder_a_restore() {
    run_beside_older_nodes(&[SLIGHTLY_SPOILED, REFUSED_BY_OLDER_NODES]);
}

#[test]
#[ignore = "long: repeats the killed restore beside the last release"]
fn older_nodes_spare_a_restores_source() {
    run_beside_older_nodes(&[SPOILED, REFUSED_BY_OLDER_NODES, KILLED_BESIDE_OLDER_NODES]);
}

/// A restore that nobody interrupts needs no large directory.
const SLIGHTLY_SPOILED: &str = r#"
mkdir n1/wiki; echo old | tee n1/wiki/1000 >n1/other; one snapshot create dev@old; echo new | tee n2/wiki/1000 >n2/other
"#;

const REFUSED_BY_OLDER_NODES: &str = r#"
exec 3<n2/other; flock 3; refused 'on n2 has a lock on /other' one snapshot restore dev@old /other --yes; exec 3<&-
refused 'older version on n2, n3' one snapshot restore dev@old /wiki --yes; test "$(ls n1/.snapshots)" = old
"#;

const KILLED_BESIDE_OLDER_NODES: &str = r#"
is_interrupted() { one status --json | grep -q restore_interrupted; }
flags=--force; halfway; kill -KILL $restore; soon is_interrupted; grep 'warning.*older node' restored
for name in $(ls n1/.snapshots); do refused 'has the hold.*unfinished-restore' two snapshot delete dev $name; done
one snapshot restore dev@old /wiki --force; if is_interrupted; then exit 1; fi
test "$(versions n2/wiki)" = '1500 old'; one snapshot delete dev $(ls n1/.snapshots)
"#;

#[test]
#[ignore = "long: a further case"]
fn a_second_directory_counts_as_interrupted() {
    run(&two_nodes(), KILLED_BETWEEN);
}
