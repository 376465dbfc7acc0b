//! Programs in user namespaces, as in rootless containers.

use tests::cluster::{Options, RealCluster, sh};

/// Starts a process whose user namespace maps 65,536 ids to 200,000 and above. `$box` is its id.
const BOX: &str = "chmod 755 .; unshare -U sleep 60 >/dev/null 2>&1 & box=$!; trap 'kill $box' EXIT
    while [ $(readlink /proc/$box/ns/user) = $(readlink /proc/self/ns/user) ]; do sleep 0.01; done
    echo 0 200000 65536 >/proc/$box/uid_map; echo 0 200000 65536 >/proc/$box/gid_map";

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_containers_root_owns_only_its_users() {
    let cluster = RealCluster::up(&Options::default());
    let line = "install -d -o 200000 -g 200000 n1/box; touch n1/box/foreign
        nsenter -U -t $box sh -ec 'touch n1/box/own; chown 33:42 n1/box/own; chmod 640 n2/box/own; touch -d @1 n2/box/own
            chown 7:7 n3/box/own; if chown 0 n1/box/foreign || chmod 777 n2/box/foreign; then exit 1; fi'
        stat -c '%u:%g %a %Y' n1/box/own";
    assert_eq!(sh(cluster.dir(), &format!("{BOX}\n{line}")), "200007:200007 640 1\n");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn id_mapped_mounts_translate_owners() {
    if !crate::requests::linux_is_at_least([6, 12]) {
        return println!("skipped: this kernel maps no ids for FUSE");
    }
    let cluster = RealCluster::up(&Options::default());
    // The calls are `open_tree` and `mount_setattr`. Debian's `mount` does not know them yet.
    let program = "import ctypes, os, struct, sys
call = ctypes.CDLL(None).syscall
tree = call(428, -100, b'n1', 1)
wish = struct.pack('4Q', 0x100000, 0, 0, os.open(sys.argv[1], os.O_RDONLY))
assert call(442, tree, b'', 0x1000, wish, ctypes.c_size_t(len(wish))) == 0
os.setgid(200000); os.setuid(200000)
os.mkdir('made', dir_fd=tree); os.chmod('made', 0o700, dir_fd=tree); print(os.stat('made', dir_fd=tree).st_uid)";
    let line = format!("{BOX}\npython3 -c \"{program}\" /proc/$box/ns/user; stat -c '%u %a' n2/made");
    assert_eq!(sh(cluster.dir(), &line), "200000\n0 700\n");
}
