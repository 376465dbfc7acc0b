//! Copies files out of the disk of a lost cluster. The tests need root and /dev/fuse. `ci` runs
//! them.

use harness::baddisk::BadDisk;
use harness::cluster::{Options, Output, RealCluster, run, sh};
use mirror::config_copy::ConfigCopy;
use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const BLOCK: usize = 4096;
/// Extended attributes, among them an access control list that lets user 77 read a directory.
const ATTRIBUTES: &[(&str, &str, &[u8])] = &[
    ("a/file", "user.note", b"kept"),
    (
        "a/b",
        "system.posix_acl_access",
        &[
            2, 0, 0, 0, 1, 0, 7, 0, 255, 255, 255, 255, 2, 0, 4, 0, 77, 0, 0, 0, 4, 0, 5, 0, 255,
            255, 255, 255, 16, 0, 5, 0, 255, 255, 255, 255, 32, 0, 5, 0, 255, 255, 255, 255,
        ],
    ),
];

/// Copies the files from the first node's disk alone.
fn salvage(cluster: &RealCluster, to: &Path) -> Output {
    let mut command = Command::new(cluster.program());
    command
        .arg("salvage")
        .arg(cluster.disk(1))
        .arg("--to")
        .arg(to);
    run(command, Duration::from_secs(120)).expect("salvage runs")
}

/// Describes all files below a directory, as `ls` and `sha256sum` do.
fn described(dir: &Path) -> String {
    sh(
        dir,
        "find . -type d -printf '%P %m %U %G %T@\\n' -o -printf '%P %y %m %U %G %n %s %l %T@\\n' | sort; \
         find . -type f -exec sha256sum {} + | sort -k2",
    )
}

#[test]
#[ignore = "long: takes most of a minute"]
fn salvage_recovers_all_files_from_one_disk() {
    let cluster = RealCluster::up(&Options {
        nodes: 2,
        disk_size: "512M",
        ..Options::default()
    });
    let mount = cluster.mount(2);
    sh(
        &mount,
        "mkdir -p a/b secret; chmod 700 secret; echo text > a/file; ln a/file a/b/link; ln -s ../file a/b/symlink; mkfifo a/pipe
         seq 1 2000000 > a/large; truncate -s 1G a/holes; echo end >> a/holes; cp -r /etc/ssl secret/
         chown 12:34 a/file; chmod 4755 a/large
         touch -d 2001-02-03T04:05:06.789 a/file a/b secret; mkdir many; for i in $(seq 400); do echo $i > many/number-$i; done
         touch -d 2002-03-04 many",
    );
    for (path, name, value) in ATTRIBUTES {
        lsetxattr(mount.join(path), *name, value, XattrFlags::empty()).expect("an attribute");
    }

    let before = described(&mount);
    cluster.stop(&[1, 2]);

    let to = cluster.dir().join("saved");
    let output = salvage(&cluster, &to);
    assert_eq!(output.code, 0, "{}{}", output.text, output.errors);
    assert_same(&before, &described(&to.join("dev")));

    for (path, name, value) in ATTRIBUTES {
        let mut found = [0; 100];
        let length =
            lgetxattr(to.join("dev").join(path), *name, &mut found[..]).expect("an attribute");
        assert_eq!(&found[..length], *value, "{name} of {path}");
    }

    assert!(
        fs::metadata(to.join("dev/a/holes"))
            .expect("a file")
            .blocks()
            < 100,
        "holes stay holes"
    );

    let again = salvage(&cluster, &to);
    assert_eq!(again.code, 8, "{}", again.text);
    assert!(
        again
            .errors
            .contains("exists; remove it, or name another directory"),
        "{}",
        again.errors
    );

    destroy_names(&cluster.disk(1));
    let to = cluster.dir().join("rescued");
    let output = salvage(&cluster, &to);
    assert_eq!(output.code, 4, "{}{}", output.text, output.errors);
    assert!(
        output.text.contains("dev: /many: the directory is damaged"),
        "{}",
        output.text
    );
    assert_same(&before, &described(&to.join("dev")));

    // The cluster repairs itself, even if every copy of these names is gone.
    destroy_names(&cluster.disk(2));
    cluster.start(&[1, 2]);
    cluster.wait_in_sync();
    assert!(
        fs::read_dir(mount.join("many"))
            .expect("a directory")
            .any(|entry| entry.is_err()),
        "it is damaged"
    );

    let output = cluster.pulsar(1, &["fsck", "dev"]).expect("a check");
    assert_eq!(output.code, 4, "{}", output.text);
    assert!(
        output.text.contains("dev: damage: /many: block"),
        "{}",
        output.text
    );

    let output = cluster
        .pulsar(1, &["fsck", "dev", "--repair"])
        .expect("a repair");
    assert_eq!(output.code, 1, "{}{}", output.text, output.errors);

    sh(&mount, "touch -d 2002-03-04 many");
    assert_same(&before, &described(&mount));
    cluster.fsck(2);
}

/// Runs `salvage` and `fsck -n` on disks. Both must exit with `code`, and print `text`. Returns the
/// copy of the file `f`.
#[track_caller]
fn both_say(cluster: &RealCluster, disks: &[&Path], code: i32, text: &str) -> String {
    let to = tempfile::tempdir_in(cluster.dir()).expect("a directory");
    let mut salvage = Command::new(cluster.program());
    let mut fsck = Command::new(cluster.program());
    salvage
        .arg("salvage")
        .args(disks)
        .arg("--to")
        .arg(to.path());
    fsck.arg0("fsck.pulsarfs").arg("-n").args(disks);

    for command in [salvage, fsck] {
        let output = run(command, Duration::from_secs(120)).expect("the command runs");
        let said = output.text + &output.errors;
        assert!(
            output.code == code && said.contains(text),
            "exit code {}:\n{said}",
            output.code
        );
    }

    fs::read_to_string(to.path().join("dev/f")).unwrap_or_default()
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn old_disks_never_pass_for_complete() {
    // With three copies, one disk has all files.
    let cluster = RealCluster::up(&Options {
        copies: 3,
        disk_size: "256M",
        ..Options::default()
    });
    let [first, second, third] = [1, 2, 3].map(|node| cluster.disk(node));
    sh(&cluster.mount(1), "echo old > f; sync f .");
    both_say(&cluster, &[&third], 8, "in use");
    cluster.stop(&[3]);
    sh(&cluster.mount(1), "echo new > f; sync f");
    cluster.stop(&[1, 2]);
    assert_eq!(
        both_say(
            &cluster,
            &[&third],
            4,
            "also name disk d1 of n1, disk d2 of n2"
        ),
        "old\n"
    );

    assert_eq!(
        both_say(&cluster, &[&third, &second], 0, "disk d1 of n1: not given"),
        "new\n"
    );

    sh(
        cluster.dir(),
        "dd if=/dev/zero of=state/n1/disk.img bs=4K count=2 conv=notrunc",
    );
    assert_eq!(
        both_say(&cluster, &[&first, &second, &third], 4, "no label found"),
        "new\n"
    );
}

/// A newer level can give stored bytes a meaning that a repair would take for damage.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn offline_tools_refuse_a_newer_level() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    cluster.stop(&[1]);
    let raise = async {
        let device = mirror::FileDevice::open(cluster.disk(1))?;
        let found = mirror::config_copy::read(&device).await?;
        let ConfigCopy { mut config, .. } = found.expect("a configuration");
        config.level = cluster::config::Level::OWN.next();
        mirror::config_copy::write(&device, &config).await
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(raise).expect("the disk is writable");

    for line in [
        "fsck.pulsarfs -n state/n1/disk.img",
        "fsck.pulsarfs -y state/n1/disk.img",
        "pulsar salvage state/n1/disk.img --to saved",
    ] {
        let output = crate::releases::promises::run_line(&cluster, line);
        assert!(
            output.errors.contains("a newer version"),
            "{line}: {output:?}"
        );
        assert_eq!(output.code, 8, "{line}");
    }
}

/// A power loss can come after an `fsync` in a new mirror, and before the disks have the
/// configuration with it.
#[test]
#[ignore = "long: a further case"]
fn repairs_refuse_a_configuration_without_growth() {
    let cluster = RealCluster::up(&Options::default());
    let known = cluster.status(1).expect("a status")["mirrors"]
        .as_array()
        .expect("mirrors")
        .len() as u32;
    sh(
        &cluster.mount(1),
        "fallocate -l 400M big; echo kept >> big; sync big",
    );
    cluster.stop(&[1, 2, 3]);

    let disks = [1, 2, 3].map(|node| cluster.disk(node));
    tokio::runtime::Runtime::new()
        .expect("a runtime")
        .block_on(async {
            for disk in &disks {
                let device = mirror::FileDevice::open(disk).expect("a disk");
                let ConfigCopy { mut config, .. } = mirror::config_copy::read(&device)
                    .await
                    .expect("a read")
                    .expect("a configuration");
                config.next.mirror = known + 1;
                config.mirrors.retain(|id, _| id.0 <= known);
                for fs in config.filesystems.values_mut() {
                    fs.mirrors.retain(|id| id.0 <= known);
                }

                mirror::config_copy::write(&device, &config)
                    .await
                    .expect("a write");
            }
        });

    let mut fsck = Command::new(cluster.program());
    fsck.arg0("fsck.pulsarfs").arg("-y").args(&disks);
    let output = run(fsck, Duration::from_secs(120)).expect("the command runs");
    let said = output.text + &output.errors;
    assert!(
        output.code > 1 && said.contains("is newer than the configuration"),
        "exit code {}:\n{said}",
        output.code
    );
    cluster.start(&[1, 2, 3]);
    assert_eq!(sh(&cluster.mount(2), "tail -c 5 big"), "kept\n");
}

#[test]
#[ignore = "needs root"]
fn protected_and_damaged_disks_are_read() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        disk_size: "256M",
        ..Options::default()
    });
    let disk = cluster.disk(1);
    let mount = cluster.mount(1);

    // After a restart, both copies of the configuration know the file system, and the log is empty.
    sh(&mount, "touch f; sync f .");
    cluster.stop(&[1]);
    cluster.start(&[1]);
    sh(
        &mount,
        "echo 'in the log' > f; sync f .; for name in a b c; do echo > $name; sync $name; done",
    );
    lsetxattr(mount.join("a"), "user.\x1b[2J\n", b"", XattrFlags::empty()).expect("an attribute");
    sh(&mount, "sync a");
    cluster.kill(&[1]);

    // The target stores no attributes. The mounts vanish with their namespace.
    let script = r#"mkdir ram; mount -t ramfs none ram; mount --bind -o ro state state
        "$0" salvage state/n1/disk.img --to ram || echo "exit code $?"; cat ram/dev/f"#;
    let said = sh(
        cluster.dir(),
        &format!(
            "unshare -m --propagation slave sh -ec '{script}' '{}'",
            cluster.program().display()
        ),
    );
    assert!(
        said.ends_with("exit code 4\nin the log\n")
            && said.contains(r"attribute user.\u{1b}[2J\n could"),
        "{said}"
    );
    assert!(
        said.contains("the newest change in these files was made at 2"),
        "{said}"
    );

    let bad = BadDisk::serve(&disk);
    bad.order("read EIO 2");
    assert_eq!(
        both_say(&cluster, &[&bad.image()], 4, "configuration"),
        "in the log\n"
    );

    drop(bad);

    let file = File::options()
        .read(true)
        .write(true)
        .open(&disk)
        .expect("the disk");
    let block = |at: &u64| {
        let mut data = vec![0; BLOCK];
        file.read_exact_at(&mut data, *at).expect("a block");
        data
    };
    let text = (0..)
        .step_by(BLOCK)
        .find(|at| block(at).windows(10).any(|text| text == b"in the log"))
        .expect("the text");
    let head = (0..text / BLOCK as u64)
        .rev()
        .map(|at| at * BLOCK as u64)
        .find(|at| block(at).starts_with(b"PLOG"))
        .expect("its record");
    let intact = block(&head);

    file.write_all_at(&[0; BLOCK], head).expect("a write");
    both_say(&cluster, &[&disk], 4, "the log of disk d1 of n1 is damaged");

    file.write_all_at(&intact, head).expect("a write");
    file.set_len(255 << 20).expect("a shorter image");
    assert_eq!(both_say(&cluster, &[&disk], 4, "cut off"), "in the log\n");
}

/// Destroys the blocks with the names of a large directory.
#[track_caller]
fn destroy_names(disk: &Path) {
    let disk = File::options()
        .read(true)
        .write(true)
        .open(disk)
        .expect("the disk");
    let mut data = vec![0; BLOCK];
    let mut destroyed = 0;
    for at in 0..disk.metadata().expect("its size").len() / BLOCK as u64 {
        disk.read_exact_at(&mut data, at * BLOCK as u64)
            .expect("a block");
        if data.starts_with(b"PTRE") && data.windows(7).any(|text| text == b"number-") {
            disk.write_all_at(&[0xff; BLOCK], at * BLOCK as u64)
                .expect("a write");
            destroyed += 1;
        }
    }

    assert!(destroyed > 1, "{destroyed} blocks with names");
}

/// Compares two descriptions, and shows only what differs.
#[track_caller]
fn assert_same(before: &str, after: &str) {
    let missing: Vec<&str> = before
        .lines()
        .filter(|line| !after.lines().any(|l| l == *line))
        .take(10)
        .collect();
    let added: Vec<&str> = after
        .lines()
        .filter(|line| !before.lines().any(|l| l == *line))
        .take(10)
        .collect();
    assert!(
        missing.is_empty() && added.is_empty(),
        "missing: {missing:#?}\nadded: {added:#?}"
    );
}
