//! `sync -f` on mounts for which the kernel sends no SYNCFS. The tests need root and /dev/fuse.
//! `ci` runs them.

use harness::cluster::{Options, RealCluster, sh};

/// Runs shell commands beside `plain`, a mount of node 3. It gets no loop device, because it has a
/// mount namespace and a superblock of its own.
#[track_caller]
fn beside_plain_mount(cluster: &RealCluster, lines: &str) {
    let script = format!(
        r#"pulsar='{}'
        on() {{ node=$1; shift; "$pulsar" --config "state/n$node/pulsar.toml" "$@"; }}
        dev() {{ "$pulsar" dev "$@" --dir "$PWD"; }}
        mkdir -p plain; on 3 mount dev plain -o nosharecache
        trap 'umount plain' EXIT
        grep -F "$PWD/plain fuse.pulsarfs" /proc/mounts
        {lines}"#,
        cluster.program().display()
    );
    std::fs::write(cluster.dir().join("script"), script).expect("a script");
    sh(
        cluster.dir(),
        "unshare --mount --propagation slave sh -eux script",
    );
}

/// limits.md: "`sync -f PATH` of GNU coreutils flushes all nodes, because the daemon recognizes the
/// program when it opens its path."
#[test]
#[ignore = "needs root and /dev/fuse"]
fn sync_command_needs_no_syncfs() {
    let cluster = RealCluster::up(&Options::default());
    for (dir, arguments) in [("a", "-f plain"), ("b", "plain/b/1 --file-system")] {
        let write = format!(
            "mkdir plain/{dir}; for n in $(seq 20); do echo $n >plain/{dir}/$n; done; echo 21 \
             >n2/{dir}.other"
        );
        beside_plain_mount(
            &cluster,
            &format!("{write}; sync {arguments}; dev kill 1 2 3"),
        );
        cluster.start(&[1, 2, 3]);
        cluster.wait_healthy();
        assert_eq!(
            sh(&cluster.mount(1), &format!("cat {dir}/* {dir}.other"))
                .lines()
                .count(),
            21
        );
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn sync_command_reports_a_loss() {
    let cluster = RealCluster::up(&Options::default());
    cluster.wait_healthy();
    beside_plain_mount(
        &cluster,
        "echo kept >plain/kept; sync -f plain/kept
        echo perhaps >plain/lossy; dev pause 3
        until on 1 status | grep -q 'n3 .* is down'; do sleep 0.1; done
        ls n1; dev resume 3
        until on 3 events | grep -q 'data of .* is lost'; do sleep 0.1; done
        if sync -f plain/kept; then exit 1; fi
        sync -f plain/kept",
    );
}
