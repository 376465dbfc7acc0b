//! Quotas, and a file system that snapshots have filled. The tests need root and /dev/fuse. `ci`
//! runs them.

use crate::common::{SOON, pulsar, refused};
use harness::LATE;
use harness::cluster::{Options, RealCluster, clock, sh};
use nix::libc::{EDQUOT, ENOSPC};
use serde_json::Value;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// Appends until a write fails, and returns its error.
pub(crate) fn fill(path: &Path) -> Option<i32> {
    let mut file = File::create(path).expect("a new file");
    let chunk = vec![7; 1 << 18];
    std::iter::repeat_with(|| file.write_all(&chunk))
        .find_map(Result::err)?
        .raw_os_error()
}

/// The bytes and the files that a quota must charge for a directory. `st_blocks` has the inode's
/// own block only for a directory.
pub(crate) fn cost(dir: &Path) -> (u64, u64) {
    let inodes = sh(dir, "find . -printf '%y %b\\n'");
    let blocks = inodes.lines().map(|line| {
        line[2..].parse::<u64>().expect("a number") / 8 + u64::from(!line.starts_with('d'))
    });
    blocks.fold((0, 0), |(bytes, files), blocks| {
        (bytes + 4096 * blocks, files + 1)
    })
}

/// The bytes and the files of a directory's account, once no count is due.
pub(crate) fn account(cluster: &RealCluster, node: usize, dir: &Path) -> (u64, u64) {
    let began = clock();
    loop {
        let said = pulsar(cluster, node, &["du", "--json", &dir.display().to_string()]);
        let list: Value = serde_json::from_str(&said).expect("JSON");
        if list["is_counting"] == false {
            return ["used_bytes", "files"]
                .map(|key| list["accounts"][0][key].as_u64().expect("a number"))
                .into();
        }

        assert!(
            clock() - began < SOON,
            "{LATE}the count does not end:\n{}",
            cluster.logs()
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn three_nodes_fill_one_quota_exactly() {
    let cluster = RealCluster::up(&Options::default());
    let dirs = Vec::from_iter(cluster.mounts().iter().map(|mount| mount.join("x")));
    let path = dirs[0].display().to_string();
    sh(&cluster.mount(1), "mkdir -p x/old; seq 100000 > x/old/file");
    assert_eq!(account(&cluster, 1, &dirs[0]), cost(&dirs[0]));
    pulsar(&cluster, 1, &["quota", "set", &path, "--size", "24 MiB"]);
    std::thread::scope(|scope| {
        for (node, dir) in dirs.iter().enumerate() {
            scope.spawn(move || assert_eq!(fill(&dir.join(node.to_string())), Some(EDQUOT)));
        }
    });

    let (bytes, files) = cost(&dirs[1]);
    assert!((23 * MIB..=24 * MIB).contains(&bytes), "{bytes}");
    assert_eq!(account(&cluster, 2, &dirs[1]), (bytes, files));
    assert_eq!(
        sh(&dirs[2], "df -B1M --output=size . | tail -n 1").trim(),
        "24"
    );

    // The dead node takes unsettled changes and a share with it.
    sh(&dirs[0], "rm 0 1 2; seq 200000 > kept; sync kept .");
    cluster.kill(&[1]);
    cluster.wait_status(2, "n1 is down", SOON, |status| {
        status["nodes"][0]["up"] == false && status["recovered"] == "fs"
    });
    pulsar(&cluster, 2, &["gc", "start", "dev"]);
    assert_eq!(account(&cluster, 2, &dirs[1]), cost(&dirs[1]));
    assert_eq!(fill(&dirs[2].join("rest")), Some(EDQUOT));
    assert!((23 * MIB..=24 * MIB).contains(&cost(&dirs[1]).0));

    pulsar(
        &cluster,
        2,
        &["quota", "remove", &dirs[1].display().to_string()],
    );
    sh(&dirs[2], "head -c 2M /dev/zero > beyond");
    cluster.start(&[1]);
    cluster.wait_in_sync();
    cluster.fsck(2);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn users_and_monitors_see_the_quotas() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let mount = cluster.mount(1);
    let program = cluster.program().display();
    let config = cluster.config(1);
    let script = format!(
        r#"set -e; export PULSAR_CONFIG={}; cp {program} ../pulsar
        as() {{ setpriv --reuid 4321 --regid 4321 --groups 77 "$@"; }}
        mkdir -m 777 open; mkdir -m 700 listed secret; setfacl -m g:77:x listed; touch other; chown 4322:77 other
        for quota in ./open ./listed ./secret 'dev --every-user'; do ../pulsar quota set $quota --size 1M >/dev/null; done
        as sh -c '! cat /dev/zero >open/full'
        as ../pulsar quota list; as ../pulsar du open
        as ../pulsar quota remove ./open || as ../pulsar du secret || echo both are refused"#,
        config.display()
    );

    let said = sh(&mount, &script);
    let rows = Vec::from_iter(
        said.lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")),
    );
    for row in [
        "dev /open 1.0 MiB 100% 1.0 MiB 2 none",
        "dev /listed",
        "dev user 4321",
        "dev group 77",
        "1.0 MiB 2 files open",
        "both are refused",
    ] {
        assert!(
            rows.iter().any(|own| own.starts_with(row)),
            "{row}:\n{said}"
        );
    }

    assert!(!said.contains("secret") && !said.contains("4322"), "{said}");
    let read_public = || {
        let status = cluster.status(1).expect("a status");
        let page = status["page"].as_str().expect("a page");
        sh(
            &mount,
            &format!("curl --noproxy '*' -fsS {page}metrics {page}page.json"),
        )
    };
    let public = read_public();
    assert!(
        public.contains(r#"pulsar_quotas_full{cluster="dev",fs="dev"} "#),
        "{public}"
    );
    assert!(
        !public.contains(r#"kind="user""#) && !public.contains(r#"{"user":"#),
        "{public}"
    );

    let setting = format!("sed -i '1i public_quotas = true' {}", config.display());
    sh(cluster.dir(), &setting);
    pulsar(&cluster, 1, &["restart"]);
    // This waits for a reading of the quotas, which the page would not.
    sh(
        &mount,
        &format!(
            "setpriv --reuid 4321 ../pulsar --config {} quota list",
            config.display()
        ),
    );
    let public = read_public();
    assert!(
        public.contains(r#"kind="user",id="4321"} 1048576"#) && public.contains(r#"{"user":4322}"#),
        "{public}"
    );
    assert!(!public.contains("secret"), "{public}");

    let status = cluster.status(1).expect("a status");
    assert!(
        !status["problems"].to_string().contains("quota"),
        "{status}"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn snapshot_delete_alone_frees_full_disks() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        disk_size: "200M",
        ..Options::default()
    });
    let mount = cluster.mount(1);
    sh(
        &mount,
        "seq 3000000 > old; cksum old > sum; sync old; mkdir -p tree/a/b; seq 9999 | tee log \
         tree/x tree/a/b/y >/dev/null",
    );
    pulsar(
        &cluster,
        1,
        &["quota", "set", &mount.join("tree").display().to_string()],
    );
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "s"]);
    sh(&mount, "rm old");
    assert_eq!(fill(&mount.join("new")), Some(ENOSPC));

    // A count would take a snapshot of its own.
    refused(&cluster, 1, &["quota", "recount", "dev"], "needs 0.5 %");
    pulsar(
        &cluster,
        1,
        &["quota", "remove", &mount.join("tree").display().to_string()],
    );
    sh(&mount, "rm -r tree && : > log && ! echo more > more");
    sh(
        &mount,
        "cd .snapshots/s; cksum old | cmp - sum && cmp log tree/a/b/y",
    );

    // The file has 21.8 MiB. The small files and the metadata count as soon as their removal is
    // durable.
    let plan = pulsar(
        &cluster,
        1,
        &["snapshot", "delete", "dev", "s", "--dry-run"],
    );
    assert!(
        ["21.8", "21.9", "22.0", "22.1"]
            .iter()
            .any(|size| plan.contains(&format!("free {size} MiB"))),
        "{plan}"
    );

    pulsar(&cluster, 1, &["snapshot", "delete", "dev", "s"]);
    sh(&mount, "head -c 20M /dev/zero > more; sync more");
    cluster.fsck(1);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restore_undoes_renames_within_quotas() {
    const LIST: &str = "find . -printf '%p %y %n %T@\\n' | sort; lsattr -d .";
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let mount = cluster.mount(1);
    sh(
        &mount,
        "mkdir -p q/a/dir q/b; cd q/a; touch one two three dir/in; ln two ../b/two; head -c 5M \
         /dev/zero > large",
    );
    pulsar(
        &cluster,
        1,
        &[
            "quota",
            "set",
            &mount.join("q").display().to_string(),
            "--size",
            "8M",
        ],
    );

    sh(&mount, "ln q/a/three q/a/other; chattr +a .");
    let before = sh(&mount, LIST);
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "s"]);
    sh(
        &mount,
        "chattr -a .; cd q/a; mv one two.x; mv two ../b/moved; mv dir ../b; rm other large; head \
         -c 5M /dev/zero > new",
    );
    pulsar(&cluster, 1, &["snapshot", "restore", "dev", "s"]);
    assert_eq!(sh(&mount, LIST), before);
    sh(&mount, "chattr -a .");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restore_passes_borders() {
    const LIST: &str = "find . -printf '%p %y %n %T@\\n' | sort; cat out/dir/file";
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let mount = cluster.mount(1);
    let limited = cluster.mount(1).join("q").display().to_string();

    sh(&mount, "mkdir -p q out/dir; echo kept > out/dir/file");
    let before = sh(&mount, LIST);
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "s"]);
    sh(&mount, "mv out/dir q");
    pulsar(&cluster, 1, &["quota", "set", &limited, "--size", "8M"]);
    pulsar(&cluster, 1, &["snapshot", "restore", "dev", "s"]);
    assert_eq!(sh(&mount, LIST), before);
    assert_eq!(
        account(&cluster, 1, &mount.join("q")),
        cost(&mount.join("q"))
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restore_lists_accounts_above_their_limits() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let mount = cluster.mount(1);
    let path = |dir| cluster.mount(1).join(dir).display().to_string();
    sh(&mount, "mkdir -p top/in; cd top/in; mkdir a b c d e f g h");
    pulsar(
        &cluster,
        1,
        &["quota", "set", &path("top"), "--files", "10"],
    );
    pulsar(
        &cluster,
        1,
        &["quota", "set", &path("top/in"), "--size", "8M"],
    );

    let before = sh(&mount, "ls -AR top");
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "s"]);
    sh(
        &mount,
        "rmdir top/in/a top/in/b; for dir in top/in/*; do mv $dir $dir.new; done",
    );
    pulsar(&cluster, 1, &["quota", "set", &path("top"), "--files", "9"]);

    let said = pulsar(
        &cluster,
        1,
        &["snapshot", "restore", "dev", "s", "/top", "--json"],
    );
    assert_eq!(sh(&mount, "ls -AR top"), before);

    let above = &serde_json::from_str::<Value>(&said).expect("JSON")["above_limits"][0];
    assert_eq!(
        (above["path"].as_str(), above["files"].as_u64()),
        (Some("/top"), Some(10))
    );
}
