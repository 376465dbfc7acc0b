//! The mount helper as mount(8) calls it, and the parts of a mount that must survive a stop.

use crate::common::*;
use harness::cluster::{Options, RealCluster, sh};
use harness::sys;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Removes a tree of mounts, even after a panic.
pub(crate) struct Tree(pub(crate) PathBuf);

impl Drop for Tree {
    fn drop(&mut self) {
        while nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH).is_ok() {}
    }
}

/// One node is enough, because mounts concern no other.
fn single() -> RealCluster {
    RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    })
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn flags_and_inner_mounts_survive_a_stop() {
    let cluster = single();
    let dir = cluster.dir();
    let _tree = Tree(cluster.mount(1));
    sh(
        dir,
        "mkdir n1/memory n1/bound n1/same other; echo outside > other/file; mount --bind -o ro \
         other n1/bound",
    );
    sh(
        dir,
        "mount -t tmpfs none n1/memory; mkdir n1/memory/deep; mount -t tmpfs none n1/memory/deep; \
         echo kept > n1/memory/deep/file",
    );
    pulsar(
        &cluster,
        1,
        &[
            "mount",
            "dev",
            &cluster.mount(1).join("same").display().to_string(),
        ],
    );

    let shown = || {
        sh(
            dir,
            "findmnt -Rrno TARGET,VFS-OPTIONS --mountpoint \"$PWD/n1\" | sort",
        )
    };
    for flags in ["ro,nosuid,noexec,noatime", "rw,suid,nodev,strictatime"] {
        sh(dir, &format!("mount -i -o remount,{flags} n1"));
        let before = shown();
        cluster.stop(&[1]);
        pulsar(&cluster, 1, &["start"]);
        soon("the start", || {
            cluster.status(1).is_some_and(|status| {
                status["mounts"]
                    .as_array()
                    .is_some_and(|all| all.len() == 2)
            })
        });
        assert_eq!(shown(), before, "{}", cluster.logs());
        assert_eq!(
            sh(
                dir,
                "cat n1/bound/file n1/memory/deep/file; test -d n1/same/bound"
            ),
            "outside\nkept\n"
        );
    }

    sh(dir, "umount n1/same");
    cluster.kill(&[1]);
    pulsar(&cluster, 1, &["start"]);
    soon("the report", || {
        pulsar(&cluster, 1, &["events"]).contains("n1/bound\" is gone")
    });

    sh(dir, "mount -t tmpfs none n1/memory");
    pulsar(&cluster, 1, &["stop", "--unmount"]);
    sh(dir, "test ! -e state/n1/control.holders");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_name_may_also_be_a_directory() {
    let cluster = single();
    let dir = cluster.dir();
    let _tree = Tree(cluster.dir().join("files"));
    sh(dir, "mkdir files; ln -s files dev; echo here > n1/file");

    // mount(8) passes the path that the name leads to, and `mount -a` does so again when the file
    // system is mounted.
    let path = dir.join("files").canonicalize().expect("a directory");
    let mount = format!(
        "'{}' --config state/n1/pulsar.toml mount '{1}' '{1}'",
        cluster.program().display(),
        path.display()
    );
    assert_eq!(
        sh(
            dir,
            &format!(
                "{mount} >&2; {mount} >&2; findmnt -vno SOURCE --mountpoint files; cat dev/file; \
                 umount files"
            )
        ),
        "pulsar:dev\nhere\n"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_helper_waits_for_a_slow_daemon() {
    let cluster = single();
    let program = cluster.program().display();
    let daemon = cluster.daemons()[0];
    let line = format!(
        "mkdir late; kill -STOP {daemon}; (sleep 4; kill -CONT {daemon}) &
         '{program}' --config state/n1/pulsar.toml mount dev late && umount late"
    );
    sh(cluster.dir(), &line);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_helper_waits_for_a_starting_daemon() {
    let cluster = single();
    let dir = cluster.dir();
    let state = cluster.dir().join("state/n1/data");
    pulsar(&cluster, 1, &["stop", "--unmount"]);

    let mount = cluster.mount(1).display().to_string();
    refused(&cluster, 1, &["mount", "dev", &mount], "not running");

    // A pipe in place of this file holds the new daemon up.
    sh(&state, "mv disks.json saved; mkfifo disks.json");
    std::thread::scope(|scope| {
        scope.spawn(|| pulsar(&cluster, 1, &["start"]));
        soon("the start", || state.join("pulsard.pid").exists());
        let line = format!(
            "'{}' --config state/n1/pulsar.toml mount dev n1 > said",
            cluster.program().display()
        );
        let mounting = scope.spawn(move || sh(dir, &line));
        soon("the wait", || {
            mounting.is_finished()
                || fs::read_to_string(dir.join("said")).is_ok_and(|said| said.contains("waiting"))
        });
        sh(
            &state,
            "exec 3>disks.json; mv saved disks.json; cat disks.json >&3",
        );
    });
    sh(dir, "mountpoint n1");
}

/// How many access lists the kernel asks for in one second, while an ordinary user walks through
/// the root.
fn lists_per_second(cluster: &RealCluster) -> f64 {
    let program = cluster.program().display();
    let config = cluster.config(1);
    let line = format!(
        "chmod 755 .; touch file
         setpriv --reuid 65534 --regid 65534 --clear-groups sh -c 'while test -e file; do :; done' &
         '{program}' --config '{}' top --json -d 1 -n 1; kill $!",
        config.display()
    );
    let report: serde_json::Value =
        serde_json::from_str(&sh(&cluster.mount(1), &line)).expect("JSON");
    let rows = report["work"].as_array().expect("rows").iter();
    rows.filter(|row| row["name"] == "getxattr")
        .map(|row| row["per_s"].as_f64().expect("a rate"))
        .sum()
}

/// This holds for each way in which a daemon gets a mount. The root also keeps the number 1 and its
/// file handle.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_root_costs_users_no_request() {
    let cluster = single();
    let root = cluster.mount(1);
    let handle = sys::handle(&root).expect("a handle");
    fs::create_dir(root.join("below")).expect("a directory");
    for steps in [
        &[][..],
        &["restart"],
        &["crash", "start"],
        &["stop", "start"],
    ] {
        for step in steps {
            if *step == "restart" {
                drop(pulsar(&cluster, 1, &[step]))
            } else {
                cluster.verb(step, &[1])
            }
        }

        let rate = lists_per_second(&cluster);
        assert!(rate < 20.0, "{rate} requests a second after {steps:?}");
        let opened = sys::open_handle(&fs::File::open(&root).expect("the root"), &handle)
            .expect("the root's handle");
        assert_eq!(opened.metadata().expect("attributes").ino(), 1);

        for (dir, name) in [
            (root.clone(), "."),
            (root.clone(), ".."),
            (root.join("below"), ".."),
        ] {
            let mut listing = sys::Directory::open(&dir).expect("a directory");
            let mut entries = std::iter::from_fn(|| listing.next_entry().expect("an entry"));
            assert_eq!(
                entries
                    .find(|entry| entry.0 == name.as_bytes())
                    .map(|entry| entry.1),
                Some(1),
                "{name} in {dir:?}"
            );
        }
    }
}

/// The kernel caches the root's access list, so another node's change must reach it.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_roots_access_list_stays_coherent() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(1), "chmod 755 .; touch file");
    let line =
        "setpriv --reuid 65534 --regid 65534 --clear-groups test -e file && echo yes || echo no";
    for (bits, answer) in [(5, "yes\n"), (0, "no\n")].repeat(5) {
        // The tags of the owner, a user, the group, the mask and the others. The mode stays the
        // same.
        let entries = [
            (1u16, 7u16, u32::MAX),
            (2, bits, 65534),
            (4, 5, u32::MAX),
            (16, 5, u32::MAX),
            (32, 5, u32::MAX),
        ];
        let bytes = entries.map(|(tag, bits, id)| {
            [
                &tag.to_le_bytes()[..],
                &bits.to_le_bytes(),
                &id.to_le_bytes(),
            ]
            .concat()
        });

        let list = [2u32.to_le_bytes().to_vec(), bytes.concat()].concat();
        sys::set_xattr(&cluster.mount(2), "system.posix_acl_access", &list).expect("a list");
        assert_eq!(sh(&cluster.mount(1), line), answer);
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn system_tools_see_a_remote_mount() {
    let cluster = single();
    let script = format!(
        r#"export PULSAR_CONFIG=$PWD/state/n1/pulsar.toml
        mkdir sbin 'a b'; ln -s '{}' sbin/mount.pulsarfs
        mount -n --bind sbin /sbin; mount -n -t tmpfs none /run
        printf '%s\n' "pulsar:dev $PWD/a\\040b pulsarfs _netdev,noexec 0 0" > fstab
        mount -a -T fstab >/dev/null; trap 'umount "a b"' EXIT
        mount -a -T fstab
        mount -T fstab "$PWD/a b" && exit 1
        findmnt -vno SOURCE --mountpoint "$PWD/a b"
        findmnt -mno OPTIONS --mountpoint "$PWD/a b" | tr , '\n' | grep -x -e noexec -e _netdev
        df -l | grep -F "$PWD/" || echo remote"#,
        cluster.program().display()
    );

    fs::write(cluster.dir().join("script"), script).expect("a script");
    assert_eq!(
        sh(
            cluster.dir(),
            "unshare --mount --propagation slave sh -eux script"
        ),
        "pulsar:dev\nnoexec\n_netdev\nremote\n"
    );
}

/// A mount in another namespace has the type `fuse.pulsarfs`, for which `mount` would call the
/// helper of the package `fuse`. The read-only superblock keeps it from sharing that of `n1`.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_remount_needs_no_fstab() {
    let cluster = single();
    let script = format!(
        r#"export PULSAR_CONFIG=$PWD/state/n1/pulsar.toml
        mkdir m root; '{}' install --root root >&2; ln -s /bin/false root/usr/sbin/mount.fuse
        mount -n --bind root/usr/sbin /sbin; mount -n -t tmpfs none /run
        mount -t pulsarfs -o acl,nosharecache dev m >&2; trap 'umount -i m' EXIT
        mount -o remount,ro m
        findmnt -no FSTYPE,OPTIONS --mountpoint "$PWD/m" | cut -d, -f1"#,
        cluster.program().display()
    );
    fs::write(cluster.dir().join("script"), script).expect("a script");
    assert_eq!(
        sh(
            cluster.dir(),
            "unshare --mount --propagation slave sh -eux script"
        ),
        "fuse.pulsarfs ro\n"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse; alone, because other tests have mounts of that name"]
fn scripts_find_a_mount_by_name() {
    let cluster = single();
    let script = format!(
        r#"export PULSAR_CONFIG=$PWD/state/n1/pulsar.toml
        mkdir sbin m; ln -s '{}' sbin/mount.pulsarfs
        mount -n --bind sbin /sbin; mount -n -t tmpfs none /run
        echo "dev $PWD/m pulsarfs _netdev 0 0" > fstab
        mount -a -T fstab >/dev/null; mount -a -T fstab
        findmnt -mno OPTIONS --source dev --mountpoint "$PWD/m" | tr , '\n' | grep -x _netdev
        umount dev
        mountpoint -q m || echo gone"#,
        cluster.program().display()
    );

    fs::write(cluster.dir().join("script"), script).expect("a script");
    assert_eq!(
        sh(cluster.dir(), "unshare --mount sh -eux script"),
        "_netdev\ngone\n"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_mount_keeps_its_given_source() {
    let cluster = single();
    let dir = cluster.dir();
    sh(
        dir,
        &format!("ln -s '{}' mount.pulsarfs", cluster.program().display()),
    );

    let helper = |args: &str| {
        sh(
            dir,
            &format!("./mount.pulsarfs --config state/n1/pulsar.toml {args}"),
        )
    };
    let shown = || {
        sh(
            dir,
            "ls n1; findmnt -vno SOURCE --mountpoint n1 | tail -n 1",
        )
    };
    assert_eq!(shown(), "pulsar:dev\n", "after 'dev up'");

    for (source, other) in [("dev", "pulsar:dev"), ("pulsar:dev", "dev")] {
        sh(dir, "umount n1");
        helper(&format!("{source} n1"));
        assert_eq!(shown().trim(), source);
        helper(&format!("{other} n1 -o remount,noexec"));
        pulsar(&cluster, 1, &["restart"]);
        for end in ["crash", "stop", "kill"] {
            cluster.verb(end, &[1]);
            cluster.start(&[1]);
            assert_eq!(shown().trim(), source, "after a {end}");
        }

        pulsar(
            &cluster,
            1,
            &[
                "quota",
                "set",
                &cluster.mount(1).display().to_string(),
                "--size",
                "1G",
            ],
        );
    }
}

/// libmount compares the beginning of the bound path with the name of the hidden root's child.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn mount_all_stacks_no_bind_mount() {
    let cluster = single();
    for name in ["root", "rootfs", "pulsar", ".pulsar"] {
        let _tree = Tree(cluster.dir().join(name));
        let line = format!(
            r#"mkdir n1/{name} {name}; echo "$PWD/n1/{name} $PWD/{name} none bind 0 0" > fstab
            mount -a -T fstab; mount -a -T fstab; grep -cF " $PWD/{name} " /proc/self/mountinfo"#
        );
        assert_eq!(sh(cluster.dir(), &line), "1\n", "{name}");
    }
}

/// Binds return after a stop, but not after `--unmount`. A namespace that receives the next mount
/// by itself is no reason for a warning.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn stop_names_the_containers_that_suffer() {
    let cluster = single();
    let _tree = Tree(cluster.dir().join("shared"));
    let script = format!(
        r#"on() {{ '{}' --config state/n1/pulsar.toml "$@"; }}
        box=$(printf 'box\033[2J'); mkdir shared "$box" plain n1/volume n1/volume/inner; umount n1
        mount -t tmpfs none shared; mount --make-shared shared; mkdir shared/m; on mount dev shared/m >&2
        unshare -m --propagation slave sh -c 'mount --make-rprivate shared; mount --bind shared/m/volume "$0"
            mount --bind shared/m/volume plain; mount -t tmpfs none "$0/inner"; umount -i shared/m; touch 1; exec sleep 60' "$box" >&2 & container=$!
        unshare -m --propagation slave sh -c 'touch 2; exec sleep 60' >&2 & service=$!
        trap 'kill $container $service' EXIT
        until [ -e 1 ] && [ -e 2 ]; do sleep 0.05; done
        on stop 2>&1; on start >&2
        until nsenter -m -t $service test -d "$PWD/shared/m/volume"; do sleep 0.05; done
        nsenter -m -t $container mountpoint "$PWD/$box/inner" >&2
        nsenter -m -t $container umount -i "$PWD/plain"
        on stop --unmount 2>&1 | sed "s/process $container/the container/; s/process $service/the service/""#,
        cluster.program().display()
    );

    let said = sh(cluster.dir(), &script);
    // Another test's namespace can have a copy of the mount, and the warning rightly names it.
    let is_own_bind = |line: &&str| line.starts_with("  ") && !line.contains("(process ");
    let named: Vec<&str> = said.lines().filter(is_own_bind).collect();
    assert!(
        matches!(named[..], [one] if one.contains(r"box\u{1b}[2J") && one.contains("(the container)")),
        "{said}"
    );
}

/// The copies of a mount keep their flags and their inner mounts.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn followers_can_write_after_a_start() {
    let cluster = single();
    let _tree = Tree(cluster.dir().join("shared"));
    let script = format!(
        r#"on() {{ '{}' --config state/n1/pulsar.toml "$@"; }}
        mkdir shared n1/inner; umount n1
        mount -t tmpfs none shared; mount --make-shared shared; mkdir shared/m; on mount dev shared/m
        mount -t tmpfs none shared/m/inner
        unshare -m --propagation slave sh -c 'touch ready; exec sleep 60' >&2 & service=$!
        unshare -m --propagation slave sh -c 'mount -i -o remount,bind,ro shared/m; touch reads; exec sleep 60' >&2 & reader=$!
        trap 'kill $service $reader' EXIT
        until [ -e ready ] && [ -e reads ]; do sleep 0.05; done
        on stop; on start
        until touch shared/m/file; do sleep 0.05; done
        nsenter -m -t $service rm "$PWD/shared/m/file"
        while nsenter -m -t $reader touch "$PWD/shared/m/file"; do sleep 0.05; done
        nsenter -m -t $reader test -d "$PWD/shared/m/inner""#,
        cluster.program().display()
    );
    sh(cluster.dir(), &script);
}

#[test]
#[ignore = "long: a further case"]
fn start_waits_for_the_mounts() {
    let cluster = RealCluster::up(&Options::default());
    let app = Tree(cluster.dir().join("app"));
    sh(cluster.dir(), "mkdir app n1/app; touch n1/app/file");
    pulsar(
        &cluster,
        1,
        &["mount", "dev:/app", &app.0.display().to_string()],
    );
    let start = || cluster.pulsar(1, &["start"]).expect("a start");

    // On a busy machine, the command can reach its limit.
    soon("a start without a warning", || {
        cluster.stop(&[1]);
        !start().errors.contains("cannot use")
    });
    assert!(cluster.mount(1).join("app/file").exists() && app.0.join("file").exists());

    cluster.stop(&[1, 2, 3]);
    let alone = start();
    assert!(
        alone.code == 0
            && alone
                .errors
                .contains("n1 yet: pulsard waits for its cluster"),
        "{}",
        alone.errors
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_notes_files_below_a_mount() {
    let cluster = single();
    let dir = cluster.dir();
    let _bind = Tree(dir.join("bind"));
    let notes = || {
        pulsar(&cluster, 1, &["status"])
            .matches("hides files")
            .count()
    };
    sh(dir, "touch n1/above");
    assert_eq!(notes(), 0);

    let below = |line: &str| sh(dir, &format!("unshare -m sh -c 'umount -icl n1; {line}'"));
    below("touch n1/early");
    soon("the note", || notes() == 1);
    sh(
        dir,
        "mkdir -p bind/early; touch bind/early/file; mount --bind n1 bind",
    );
    soon("the note about the bind", || notes() == 2);
    let status = cluster.status(1).expect("a status");
    assert!(!status["problems"].to_string().contains("hides"));

    below("rm n1/early");
    soon("the end of the first note", || notes() == 1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_notes_a_second_mount() {
    let cluster = single();
    let dir = cluster.dir();
    let _second = Tree(dir.join("second"));
    let has_note = || {
        let status = cluster.status(1).expect("a status");
        status["notes"].to_string().contains("mounted_twice")
    };
    sh(dir, "mkdir second; mount --bind n1 second");
    assert!(!has_note(), "a bind shares the cache");

    sh(dir, "umount second");
    mount_separately(&cluster);
    soon("the note", has_note);

    sh(dir, "umount second");
    soon("the end of the note", || !has_note());
}

/// install.md: "Pulsar makes an empty mount point immutable."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn nobody_writes_below_a_waiting_mount() {
    let cluster = RealCluster::up(&Options::default());
    let dir = cluster.dir().join("later");
    let _tree = Tree(dir.clone());
    sh(cluster.dir(), "mkdir later; umount n1");
    cluster.stop(&[1, 2, 3]);
    pulsar(&cluster, 1, &["start"]);

    let mut mount = std::process::Command::new(cluster.program());
    mount.arg("--config").arg(cluster.config(1));
    let mut mount = mount.args(["mount", "dev"]).arg(&dir).spawn().unwrap();
    let is_writable = || nix::unistd::access(&dir, nix::unistd::AccessFlags::W_OK).is_ok();
    soon("the directory refuses writes", || !is_writable());
    fs::write(dir.join("orders"), "").expect_err("the mount is still to come");

    cluster.start(&[2, 3]);
    assert!(mount.wait().unwrap().success());
    sh(
        cluster.dir(),
        "touch later/orders; umount later; rmdir later",
    );
}

/// Sharing would make a read-only bind writable.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_separate_writable_mount_is_refused() {
    let cluster = single();
    let dir = cluster.dir();
    let _trees = ["bound", "second"].map(|name| Tree(dir.join(name)));
    sh(
        dir,
        "mkdir bound second; mount --bind n1 bound; mount -i -o remount,ro bound",
    );

    let second = dir.join("second").display().to_string();
    let mount = ["mount", "dev", &second];
    crate::common::refused(&cluster, 1, &mount, "would become writable");
    sh(dir, "! mountpoint second");
    sh(dir, "mount -i -o remount,rw bound");
}

/// The script that stops the pods of k3s runs `umount -f` on each of their binds.
#[test]
#[ignore = "needs root and /dev/fuse; alone, because the sandboxes of others can keep a bind dead"]
fn a_forced_unmount_spares_other_mounts() {
    let cluster = single();
    let dir = cluster.dir();
    let program = cluster.program().display();
    let trees = ["first", "second", "plain", "app"].map(|name| Tree(dir.join(name)));
    sh(
        dir,
        "mkdir first second plain app n1/app; echo kept > n1/app/file",
    );
    sh(
        dir,
        "for bind in first second plain; do mount --bind n1/app $bind; done",
    );
    pulsar(
        &cluster,
        1,
        &["mount", "dev:/app", &trees[3].0.display().to_string()],
    );

    // With the helper, even an open file continues.
    let line = format!(
        "ln -s '{program}' umount.fuse.pulsarfs; export PULSAR_CONFIG=state/n1/pulsar.toml
        exec 3>>plain/file; ./umount.fuse.pulsarfs $PWD/first -f; echo more >&3; rmdir first"
    );
    sh(dir, &line);

    // The failed look-up of `mkdir` makes the kernel show the source of `plain` as deleted.
    sh(
        dir,
        "stat n1; umount -icf second; ! mkdir n1/app; rmdir second",
    );
    let is_back = |file| fs::read(dir.join(file)).is_ok_and(|found| found == b"kept\nmore\n");
    for file in ["n1/app/file", "plain/file", "app/file"] {
        soon(file, || is_back(file));
    }
    assert!(pulsar(&cluster, 1, &["events"]).contains("was aborted"));

    // A forced unmount of the mount itself is final.
    sh(dir, "umount -icfl n1");
    soon("the unmount", || {
        pulsar(&cluster, 1, &["events"]).contains("is unmounted from")
    });
    assert!(!dir.join("n1/app").exists());
}
