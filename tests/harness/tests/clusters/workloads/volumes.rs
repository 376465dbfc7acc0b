//! Volumes, through their commands and through Docker's socket. The tests need root and /dev/fuse,
//! but no Docker. `ci` runs them.

use crate::admin::pairs::steps::run_traced;
use crate::common::{SOON, pulsar, refused, soon};
use harness::cluster::{Options, RealCluster, sh};
use harness::costs::Counts;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn path(cluster: &RealCluster, node: usize, volume: &str) -> PathBuf {
    pulsar(cluster, node, &["volume", "path", volume])
        .trim()
        .into()
}

fn run_dir(cluster: &RealCluster, node: usize) -> PathBuf {
    cluster.config(node).with_file_name("volumes")
}

fn has_driver(cluster: &RealCluster, node: usize) -> bool {
    let pid =
        std::fs::read_to_string(run_dir(cluster, node).join("driver.pid")).unwrap_or_default();
    pid.split_once(' ')
        .is_some_and(|(pid, _)| Path::new(&format!("/proc/{pid}/exe")).exists())
}

/// Makes a call about the volume `db`, as Docker would.
pub(crate) fn docker(
    cluster: &RealCluster,
    node: usize,
    call: &str,
    options: &Value,
) -> Result<Value, String> {
    // The whole path may be too long for a socket's address.
    let dir = std::fs::File::open(run_dir(cluster, node)).expect("the driver's directory");
    let socket = format!("/proc/self/fd/{}/docker.sock", dir.as_raw_fd());
    let body = json!({ "Name": "db", "ID": "c1", "Opts": options }).to_string();
    let mut answer = String::new();
    let request = format!(
        "POST /VolumeDriver.{call} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let converse = |mut stream: UnixStream| {
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut answer)
    };

    UnixStream::connect(socket)
        .and_then(converse)
        .map_err(|error| error.to_string())?;
    let body: Value =
        serde_json::from_str(answer.split_once("\r\n\r\n").ok_or("no answer")?.1).expect("JSON");
    body["Err"].as_str().map(String::from).map_or(Ok(body), Err)
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_plugin_gives_one_node_the_volume() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        ..Options::default()
    });
    let call = |node, call| docker(&cluster, node, call, &Value::Null);
    assert!(
        !run_dir(&cluster, 1).exists(),
        "a cluster that enables nothing has no driver"
    );
    assert!(pulsar(&cluster, 1, &words("docker enable")).contains("the driver runs on n1 and n2"));

    docker(&cluster, 1, "Create", &json!({ "size": "2M" })).expect("a volume");

    let data = PathBuf::from(
        call(2, "Mount").expect("a mount")["Mountpoint"]
            .as_str()
            .expect("a path"),
    );
    assert!(
        sh(
            &data,
            "head -c 3M /dev/zero 2>&1 >big || rm big; echo 1 >kept; sync kept"
        )
        .contains("quota")
    );
    assert!(
        ["Mount", "Remove"]
            .into_iter()
            .all(|name| call(1, name).is_err_and(|why| why.contains("another node: n2")))
    );

    refused(&cluster, 1, &words("docker disable"), "containers on n2");
    refused(
        &cluster,
        1,
        &words("fs delete pulsar.services --yes"),
        "pulsar docker disable",
    );
    assert!(pulsar(&cluster, 1, &words("volume list")).contains("2.0 MiB  n2 (exclusive)"));

    cluster.wait_status(1, "n2 has the volume", SOON, |status| {
        status["volumes"][0]["nodes"] == json!(["n2"])
    });
    let page = cluster.status(1).expect("a status")["page"]
        .as_str()
        .expect("a page")
        .to_owned();
    assert!(
        sh(
            cluster.dir(),
            &format!("curl --noproxy '*' -fsS {page}metrics")
        )
        .contains("volume=\"db\"} 2097152")
    );

    // `docker cp` unmounts while the container runs. No control group names this one.
    let script = format!("mount --bind '{}' /tmp && echo && read end", data.display());
    let mut container = Command::new("unshare");
    container
        .args(["-m", "--propagation", "slave", "sh", "-c", &script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());

    let mut container = container.spawn().expect("a namespace");
    container
        .stdout
        .take()
        .expect("a pipe")
        .read_exact(&mut [0])
        .expect("a bind");
    assert!(call(2, "Unmount").is_ok() && call(1, "Mount").is_err() && call(2, "Mount").is_ok());

    // Only the driver may give a container a new mount, because it must kill the container before
    // it lifts a fence.
    crate::mounts::stops::stop_and_end_connections(&cluster, 2);
    cluster.start(&[2]);
    sh(
        &data,
        &format!("cat kept; ! nsenter -m -t {} cat /tmp/kept", container.id()),
    );
    container.wait().expect("the end of its input ends it");

    // The driver outlives its daemon, and releases the tenancy when that is back.
    cluster.stop(&[2]);
    assert!(call(2, "Get").is_ok() && call(2, "Mount").is_err() && call(2, "Unmount").is_ok());
    cluster.start(&[2]);
    soon("n1 gets the volume", || call(1, "Mount").is_ok());
    assert_eq!(sh(&path(&cluster, 1, "db"), "cat kept"), "1\n");

    call(1, "Unmount")
        .and_then(|_| call(1, "Remove"))
        .expect("a removal");
    assert!(pulsar(&cluster, 2, &words("volume list")).contains("EXPIRES IN"));
    refused(
        &cluster,
        2,
        &words("volume restore db none"),
        "volume undelete",
    );
    pulsar(&cluster, 2, &words("volume undelete db"));
    assert_eq!(sh(&path(&cluster, 1, "db"), "cat kept"), "1\n");

    pulsar(&cluster, 2, &words("volume set db exclusive=false"));
    soon("Docker sees the option", || {
        call(1, "Get").is_ok_and(|answer| answer["Volume"]["Status"]["exclusive"] == false)
    });

    pulsar(&cluster, 2, &words("volume retention 0"));
    call(1, "Remove").expect("a removal");
    let top = run_dir(&cluster, 1).join("mounts/pulsar.volumes/volumes");
    soon("the trash is empty", || {
        sh(&top, "find . -mindepth 1 -maxdepth 1 -type d").is_empty()
    });
    pulsar(&cluster, 2, &words("docker disable"));
    soon("the drivers end", || {
        !has_driver(&cluster, 1) && !has_driver(&cluster, 2)
    });
}

/// The daemon crashes when the copy has closed its last file, and has not flushed yet.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_loss_fails_a_clone() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    if !Counts::read(&cluster).has_tallies() {
        return harness::skip("only a build with debug assertions holds its write-behind");
    }
    pulsar(&cluster, 1, &words("volume create db"));
    let data = path(&cluster, 1, "db");
    sh(&data, "mkdir d; seq 9999 >d/f; chmod 750 .");
    let top = data.ancestors().nth(2).expect("the directory of volumes");
    // The top of the copy gets its mode last.
    let find_copy = "find . -maxdepth 2 -name data -perm 750 ! -path './db/*'";

    let _hold = cluster.hold_write_behind(1);
    let mut clone = Command::new(cluster.program());
    clone.arg("--config").arg(cluster.config(1));
    clone.args(words("volume clone db copy"));
    let mut has_crashed = false;
    let finished = run_traced(clone, |_| {
        if !has_crashed && !sh(top, find_copy).is_empty() {
            has_crashed = true;
            cluster.kill(&[1]);
            cluster.start(&[1]);
        }
    });

    let errors = finished.output.errors;
    assert!(has_crashed && finished.output.code != 0, "{errors}");
    assert!(errors.contains("cannot copy"), "{errors}");
    assert!(!top.join("copy").exists());

    pulsar(&cluster, 1, &words("volume clone db copy"));
    sh(top, "cmp db/data/d/f copy/data/d/f");
}

#[test]
#[ignore = "long: a further case"]
fn commands_clone_restore_and_mount_directories() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let on = |line| pulsar(&cluster, 1, &words(line));
    assert_eq!(on("volume list"), "no volumes\n");

    on("volume create db --size 4M");
    assert!(on("volume create db --size 4M").contains("exists already"));
    refused(
        &cluster,
        1,
        &words("volume create db --size 5M"),
        "stays as it is",
    );
    refused(
        &cluster,
        1,
        &words("volume create ../db"),
        "cannot be the name",
    );

    let data = path(&cluster, 1, "db");
    sh(
        &data,
        "mkdir d; seq 300000 >d/f; ln d/f g; truncate -s 1G hole; chown 7:8 d; chattr +i d/f d",
    );
    on("snapshot create pulsar.volumes one");
    refused(
        &cluster,
        1,
        &words("volume clone db small --size 1M"),
        "larger size",
    );
    refused(&cluster, 1, &words("volume resize db 1M"), "holds");
    on("volume clone db copy");

    let tree = |dir: &Path| {
        sh(
            dir,
            "find . -printf '%p %m %U %G %n %T@\\n' | sort; cksum g",
        )
    };
    let before = tree(&data);
    assert_eq!(tree(&path(&cluster, 1, "copy")), before);

    sh(&data, "rm hole; touch new");
    on("volume resize db 8M");
    on("volume restore db one --no-save");
    assert_eq!(
        (
            tree(&data),
            sh(&data, "df -B1M --output=size . | tail -n 1").trim()
        ),
        (before, "8")
    );

    refused(&cluster, 1, &words("volume remove db"), "--yes");
    on("volume remove db --yes");
    assert_eq!(
        sh(
            data.ancestors().nth(3).expect("the mount"),
            "ls .snapshots; find volumes -mindepth 1 -maxdepth 1 -type d"
        ),
        "one\nvolumes/copy\n"
    );

    let copy = path(&cluster, 1, "copy").display().to_string();
    pulsar(&cluster, 1, &["quota", "remove", &copy]);
    let is_named = |status: &Value| {
        status["volumes"][0]["name"] == "copy" && status["volumes"][0]["lacks_limit"] == true
    };
    cluster.wait_status(1, "a volume without a quota", SOON, is_named);

    // A restore takes no volume out of the trash, which a driver may be emptying.
    let root = data.ancestors().nth(3).expect("the mount");
    sh(
        root,
        &format!("mv volumes/copy volumes/.trash-{}", "0".repeat(32)),
    );
    on("snapshot restore pulsar.volumes one --yes");
    assert_eq!(
        sh(root, "ls -A .snapshots/before-restore-*/volumes"),
        ".tidy\n"
    );

    // One directory, read-only, which a stop of the daemon ends only for a moment.
    let target = cluster.dir().join("app");
    let mount = |source: &'static str, options: &'static str| {
        [
            "mount",
            source,
            target.to_str().expect("a path"),
            "-o",
            options,
        ]
    };

    sh(
        cluster.dir(),
        "mkdir app n1/app; echo 1 >n1/app/a; ln -s /etc n1/link",
    );
    refused(&cluster, 1, &mount("dev:/link", "ro"), "through a link");
    refused(&cluster, 1, &mount("dev:/none", "ro"), "no directory");
    refused(&cluster, 1, &mount("dev:app", "ro"), "dev:/app");
    pulsar(&cluster, 1, &mount("dev:/app", "rw,_netdev"));
    pulsar(&cluster, 1, &mount("dev:/app", "remount,ro"));

    let is_right = || {
        sh(
            cluster.dir(),
            "{ cat app/a && touch n1/app/b && touch app/c; } 2>&1 || :",
        )
        .ends_with("Read-only file system\n")
    };
    assert!(is_right());

    crate::mounts::stops::stop_and_end_connections(&cluster, 1);
    cluster.start(&[1]);
    soon("the directory is back", is_right);
    soon("the driver ends", || !has_driver(&cluster, 1));
    sh(cluster.dir(), "umount -i app && rmdir app");
}

/// A replica or a backup brings only files, so its file system has never had a quota.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_status_finds_copied_volumes() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    pulsar(&cluster, 1, &words("mkfs pulsar.volumes --copies 1"));

    let copy = r#"mkdir -p volumes/db/data volumes/stray; echo '{"size_bytes":8388608}' >volumes/db/volume.json"#;
    sh(&path(&cluster, 1, "pulsar.volumes:/"), copy);
    let db = json!({
        "fs": "pulsar.volumes", "name": "db", "used_bytes": null, "size_bytes": null, "nodes": [],
        "is_over_size": false, "lacks_limit": true,
    });
    cluster.wait_status(1, "the status has the volume", SOON, |status| {
        status["volumes"] == json!([db])
    });
}

/// Without a line in fstab, mount(8) would remount the whole file system, and so all volumes of the
/// node.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_remount_changes_only_its_directory() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    pulsar(&cluster, 1, &words("volume create db --exclusive"));

    let script = format!(
        r#"export PULSAR_CONFIG=$PWD/state/n1/pulsar.toml
        program='{}'
        mkdir app db root n1/app; "$program" install --root root >&2
        mount -n --bind root/usr/sbin /sbin; mount -n -t tmpfs none /run
        "$program" mount dev:/app app; "$program" mount pulsar.volumes:/volumes/db/data db -o ro; trap 'umount -i app db' EXIT
        mount -o remount,ro app; touch n1/other
        mount -o remount,rw db 2>&1 | grep -o 'exclusive volume'
        for dir in app db; do findmnt -no VFS-OPTIONS --mountpoint "$PWD/$dir" | cut -d, -f1; done
        mount -o remount,ro n1; findmnt -no FS-OPTIONS --mountpoint "$PWD/n1" | cut -d, -f1; mount -o remount,rw n1"#,
        cluster.program().display()
    );

    std::fs::write(cluster.dir().join("script"), script).expect("a script");
    assert_eq!(
        sh(
            cluster.dir(),
            "unshare --mount --propagation slave sh -eux script"
        ),
        "exclusive volume\nro\nro\nro\n"
    );
}

#[test]
#[ignore = "long: waits for a silent node"]
fn a_clone_says_why_it_waits() {
    let cluster = RealCluster::up(&Options {
        timings: "quick",
        ..Options::default()
    });
    pulsar(&cluster, 1, &words("volume create db"));
    cluster.verb("pause", &[3]);
    cluster.wait_status(1, "n3 is down", SOON, |status| {
        status["problems"].to_string().contains("node_down")
    });

    let mut command = Command::new(cluster.program());
    command
        .arg("--config")
        .arg(cluster.config(1))
        .args(words("volume clone db copy"))
        .stderr(Stdio::piped());

    let mut clone = command.spawn().expect("a clone");
    let mut lines = BufReader::new(clone.stderr.take().expect("a pipe")).lines();
    let has_told = lines.any(|line| line.is_ok_and(|line| line.contains("for node n3")));
    cluster.verb("resume", &[3]);
    assert!(clone.wait().expect("its end").success());
    assert!(has_told, "the clone has waited without a word");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn snapshots_bring_removed_claims_back() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let on = |line: &str| pulsar(&cluster, 1, &words(line));
    let inside = |volume: &str, script: &str| sh(&path(&cluster, 1, volume), script);
    let claim = |name: &str| {
        on(&format!("volume create {name} --size 4M --exclusive"));
        inside(
            name,
            r#"sed -i 's|"owner": ""|"owner": "app/db"|' ../volume.json"#,
        );
        inside(name, &format!("touch {name}"));
    };
    claim("first");
    on("snapshot create pulsar.volumes one");
    on("volume remove first --yes");

    on("volume clone app/db@one copy");
    on("volume restore app/db one");
    assert_eq!(inside("copy", "ls"), "first\n");
    assert_eq!(inside("app/db", "ls"), "first\n");
    assert_eq!(
        on("volume list").matches("4.0 MiB  - (exclusive)").count(),
        2
    );

    // A StatefulSet makes its claim again at once.
    on("volume remove first --yes");
    claim("second");
    let written = path(&cluster, 1, "second").join("second");
    let writer = std::fs::File::options().append(true).open(written);
    let restore = words("volume restore app/db one --yes");
    refused(&cluster, 1, &restore, "second open for writing");
    drop(writer);
    on("volume restore app/db one");
    assert_eq!(
        inside("second", "ls; ls ../../before-restore-*/data"),
        "first\nsecond\n"
    );

    // Compose makes a volume of the same name.
    on("volume create first --size 4M");
    on("volume restore first one");
    assert_eq!(inside("first", "ls"), "first\n");
}

/// A signal keeps the clone in the middle of its copy.
const HELD_SOURCE: &str = r#"
soon() { for try in $(seq 300); do if eval "$1"; then return; fi; sleep 0.1; done; echo "TIME LIMIT: $*" >&2; exit 1; }
is_held() { pulsar snapshot list pulsar.volumes | grep clone; }
pulsar volume create db; data=$(pulsar volume path db); (cd "$data"; seq 4000 | xargs touch)
pulsar snapshot create pulsar.volumes one
pulsar volume clone db@one copy & clone=$!; trap 'kill -KILL $clone || true' EXIT
soon 'ls "$data"/../../.new*/data | grep -q .'; kill -STOP $clone
is_held; kill -KILL $clone; soon '! is_held'
"#;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_clone_holds_its_snapshot() {
    crate::backups::sites::run(1, HELD_SOURCE);
}
