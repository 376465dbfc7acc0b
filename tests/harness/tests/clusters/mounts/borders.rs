//! The mounts of file servers. Each test takes the server's place, with file handles and locks. The
//! tests need root and /dev/fuse. `ci` runs them.

use crate::common::{pulsar, soon};
use cluster::numbering::Numbering;
use harness::cluster::{Options, RealCluster, sh};
use harness::sys::{self, Handle, LockKind, LockMode};
use nix::libc::{EAGAIN, EROFS, ESTALE};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::UNIX_EPOCH;

/// A grace period that outlasts each test.
const GRACE_S: u32 = 3600;

fn cluster_of(nodes: usize) -> RealCluster {
    RealCluster::up(&Options {
        nodes,
        copies: nodes.min(2),
        ..Options::default()
    })
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

fn handle(path: impl AsRef<Path>) -> Handle {
    sys::handle(path.as_ref()).expect("a handle")
}

fn open(path: impl AsRef<Path>) -> File {
    let mut options = File::options();
    options.read(true).write(true).open(path).expect("a file")
}

fn lock(file: &File, mode: LockMode, start: u64, length: u64) -> io::Result<()> {
    sys::lock(file, LockKind::OpenFile, mode, start, length, false)
}

/// Describes a share. Programs see only 32 bits of a generation, but it is close to the birth time.
fn share(number: u32, dir: PathBuf) -> Value {
    let opened = File::open(&dir).expect("a directory");
    let low = sys::generation(&opened).expect("a generation");
    let born = opened.metadata().and_then(|found| found.created());
    let born = born.expect("a birth time").duration_since(UNIX_EPOCH);
    let born = born.expect("a time after 1970").as_nanos() as u64;
    let generation = born.wrapping_add_signed(low.wrapping_sub(born as u32).cast_signed().into());

    let ino = Numbering::Portable.key(handle(dir).number());
    let directory = json!({ "ino": ino, "generation": generation });
    json!({ "number": number, "directory": directory, "is_read_only": false })
}

/// Sends an order to a daemon. Returns the text of its answer, or that of its error.
fn order(cluster: &RealCluster, node: usize, order: Value) -> Result<String, String> {
    let socket = cluster.config(node).with_file_name("control.sock");
    let mut socket = UnixStream::connect(socket).expect("the socket");
    let line = json!({ "schema_version": 1, "request": { "borders": order } });
    writeln!(socket, "{line}").expect("the request");

    for line in BufReader::new(socket).lines() {
        let line: Value = serde_json::from_str(&line.expect("a line")).expect("JSON");
        let answer = &line["answer"];
        if answer["progress"].is_null() {
            let text = answer["done"]["text"].as_str().map(String::from);
            return text.ok_or_else(|| answer.to_string());
        }
    }
    Err("no answer".into())
}

/// A mount, with an idle process as its server.
struct Server {
    process: Child,
    dir: PathBuf,
}

impl Server {
    fn start(
        cluster: &RealCluster,
        node: usize,
        protocol: &str,
        shares: &[Value],
        grace_s: u32,
    ) -> Server {
        let process = Command::new("sleep").arg("900").spawn().expect("sleep");
        let mut server = Server {
            process,
            dir: PathBuf::new(),
        };
        let open = json!({ "open": {
            "service": protocol,
            "border": { "fs": "dev", "protocol": protocol, "shares": shares },
            "server_pid": server.process.id(),
            "grace_s": grace_s,
        }});
        server.dir = order(cluster, node, open).expect("a mount").into();
        server
    }

    fn open_handle(&self, handle: &Handle) -> io::Result<File> {
        let file = sys::open_handle(&File::open(&self.dir)?, handle)?;
        file.metadata().map(|_| file)
    }

    #[track_caller]
    fn refuses(&self, handle: &Handle) {
        assert_eq!(errno(self.open_handle(handle)), Some(ESTALE));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn handles_reach_nothing_outside_the_shares() {
    let cluster = cluster_of(2);
    let other = cluster.mount(2);
    sh(
        &other,
        "mkdir -p www/deep docs private; for f in www/deep/page www/moved www/removed docs/text \
         private/secret private/linked; do echo $f >$f; done; ln private/linked www/deep",
    );
    pulsar(&cluster, 1, &["snapshot", "create", "dev@old"]);
    pulsar(&cluster, 1, &["snapshot", "expose", "dev:/www"]);
    let www = share(1, other.join("www"));
    let mut docs = share(7, other.join("docs"));
    docs["is_read_only"] = true.into();
    let server = Server::start(&cluster, 1, "nfs", &[www.clone(), docs], 0);
    let dir = &server.dir;

    // The kernel has none of these inodes yet, and must find the way up by itself.
    for inside in ["www/deep", "www/deep/page", "private/linked", "docs"] {
        let opened = server.open_handle(&handle(other.join(inside)));
        opened.expect(inside);
    }
    let outside = [
        "",
        "private",
        "private/secret",
        ".snapshots",
        ".snapshots/old/www/moved",
    ];
    for outside in outside {
        server.refuses(&handle(other.join(outside)));
    }
    assert_eq!(sh(dir, "ls -a | xargs; ls 1/.. | xargs"), ". .. 1 7\n1 7\n");
    assert!(!dir.join("1/.snapshots").exists());
    for refused in [
        fs::write(dir.join("new"), ""),
        fs::remove_dir(dir.join("1")),
        fs::rename(dir.join("1/moved"), dir.join("2")),
        fs::hard_link(dir.join("1/moved"), dir.join("2")),
        fs::set_permissions(dir, fs::metadata(&other).expect("a mode").permissions()),
        fs::write(dir.join("7/text"), ""),
        fs::hard_link(dir.join("7/text"), dir.join("1/text")),
    ] {
        assert_eq!(errno(refused), Some(EROFS));
    }

    let [moved, removed] = ["1/moved", "1/removed"].map(|name| open(dir.join(name)));
    let handles = ["1/moved", "1/removed", "1/deep", "7/text"].map(|name| handle(dir.join(name)));
    let [of_moved, of_removed, of_deep, of_text] = &handles;
    let deep = sys::Directory::open(&dir.join("1/deep")).expect("a directory");
    let cached = File::open(dir.join("1/deep/page")).expect("a file");
    cached.read_at(&mut [0], 0).expect("a read");
    let _kept = File::open(other.join("private/secret")).expect("a file");
    let of_secret = handle(other.join("private/secret"));
    sh(
        &other,
        "rm www/removed private/secret; mv www/deep www/moved private; mv www site; mkdir www",
    );
    harness::trees::outwait_lifetimes();
    for gone in [of_moved, of_deep, &of_secret] {
        server.refuses(gone);
    }
    assert_eq!(errno(moved.write_at(b"x", 0)), Some(ESTALE));
    assert_eq!(errno(moved.read_at(&mut [0], 0)), Some(ESTALE));
    assert_eq!(errno(cached.read_at(&mut [0], 0)), Some(ESTALE));
    assert_eq!(errno(lock(&moved, LockMode::Read, 0, 0)), Some(ESTALE));
    let created = deep.open_file("new", nix::libc::O_CREAT);
    assert_eq!(errno(created), Some(ESTALE));

    removed.write_all_at(b"WWW", 0).expect("a write");
    let again = server.open_handle(of_removed).expect("an open file");
    assert_eq!(io::read_to_string(again).expect("a read"), "WWW/removed\n");
    fs::write(dir.join("1/new"), "followed").expect("a write");
    assert_eq!(sh(&other, "cat site/new"), "followed");

    let update = |shares| json!({ "update": { "service": "nfs", "shares": shares } });
    order(&cluster, 1, update(json!([www]))).expect("an update");
    server.refuses(of_text);
    assert_eq!(sh(dir, "ls"), "1\n");
    order(&cluster, 1, update(json!([www, www]))).expect_err("one number twice");

    order(&cluster, 1, update(json!([share(9, other.clone())]))).expect("an update");
    assert_eq!(sh(dir, "ls 9 | xargs"), "docs private site www\n");
    server.open_handle(of_deep).expect("a directory");
    server.refuses(&handle(other.join(".snapshots/old/www")));
    assert!(!dir.join("9/.snapshots").exists());
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn each_protocol_gets_its_own_view() {
    let cluster = cluster_of(1);
    let mount = cluster.mount(1);
    sh(&mount, "mkdir office; echo old >office/file");
    // The mask grants `rw-`. The owning group has `---`, and user 7 `rw-`.
    let entries = [
        (1u16, 6u16, !0),
        (2, 6, 7u32),
        (4, 0, !0),
        (16, 6, !0),
        (32, 4, !0),
    ];
    let mut list = 2u32.to_le_bytes().to_vec();
    for (tag, bits, id) in entries {
        list.extend([tag.to_le_bytes(), bits.to_le_bytes()].concat());
        list.extend(id.to_le_bytes());
    }
    let file = mount.join("office/file");
    sys::set_xattr(&file, "system.posix_acl_access", &list).expect("a list");
    pulsar(&cluster, 1, &["snapshot", "create", "dev@monday"]);

    let shares = [share(1, mount.join("office"))];
    let nfs = Server::start(&cluster, 1, "nfs", &shares, 0);
    let smb = Server::start(&cluster, 1, "smb", &shares, 0);
    let modes = || {
        let paths = [nfs.dir.join("1/file"), smb.dir.join("1/file"), file.clone()];
        paths.map(|path| fs::metadata(path).expect("a file").mode() & 0o777)
    };
    assert_eq!(modes(), [0o604, 0o664, 0o664]);
    sh(&nfs.dir, "chmod u+x,o-r 1/file");
    assert_eq!(modes(), [0o700, 0o760, 0o760]);
    sh(&nfs.dir, "chmod g+r 1/file");
    assert_eq!(modes(), [0o700, 0o740, 0o740]);

    assert_eq!(sh(&smb.dir, "cat 1/.snapshots/monday/file"), "old\n");
    assert!(!mount.join("office/.snapshots").exists());
    let status = cluster.status(1).expect("a status");
    assert_eq!(status["mounts"].as_array().map(Vec::len), Some(1));
    assert!(!status.to_string().contains("mounted_twice"), "{status}");

    // A further mount must join the ordinary one.
    let second = cluster.dir().join("second");
    fs::create_dir(&second).expect("a directory");
    pulsar(&cluster, 1, &["mount", "dev", &second.to_string_lossy()]);
    assert_eq!(sh(cluster.dir(), "ls second; umount second"), "office\n");

    let _hold = cluster.hold_write_behind(1);
    fs::write(smb.dir.join("1/closed"), "durable").expect("a write");
    cluster.kill(&[1]);
    cluster.start(&[1]);
    assert_eq!(sh(&mount, "cat office/closed"), "durable");
    soon("the dead mounts go", || {
        let parent = smb.dir.parent().expect("a parent");
        fs::read_dir(parent).map_or(true, |mut entries| entries.next().is_none())
    });

    // No node remembers who has had a lock before the cold start.
    let nfs = Server::start(&cluster, 1, "nfs", &shares, GRACE_S);
    let reclaimed = lock(&open(nfs.dir.join("1/file")), LockMode::Read, 0, 0);
    assert_eq!(errno(reclaimed), Some(EAGAIN));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_border_outlives_its_daemon() {
    let cluster = cluster_of(1);
    let mount = cluster.mount(1);
    sh(&mount, "mkdir a b; touch a/file b/file secret; sync .");
    let mut server = Server::start(&cluster, 1, "nfs", &[share(1, mount.join("a"))], 0);
    let shares = [share(1, mount.join("a")), share(2, mount.join("b"))];
    let update = json!({ "update": { "service": "nfs", "shares": shares } });
    order(&cluster, 1, update).expect("an update");
    let file = open(server.dir.join("2/file"));
    lock(&file, LockMode::Write, 0, 0).expect("a lock");

    let check = |server: &Server| {
        file.write_all_at(b"data", 0).expect("a write");
        file.sync_all().expect("a sync");
        assert_eq!(sh(&server.dir, "ls | xargs; cat 2/file"), "1 2\ndata");
        server.refuses(&handle(mount.join("secret")));
        let rival = lock(&open(mount.join("b/file")), LockMode::Read, 0, 0);
        assert_eq!(errno(rival), Some(EAGAIN));
    };
    pulsar(&cluster, 1, &["restart"]);
    check(&server);
    // Before Linux 6.9, a restart has no other way.
    let queued = format!("new requests to {} stay", server.dir.display());
    let log = sh(cluster.dir(), "cat state/n1/data/pulsard.log");
    assert!(log.contains(&queued), "{log}");

    // An open file does not keep the mount of a server that has ended.
    let dir = server.dir.clone();
    drop(server);
    soon("the mount goes with its server", || {
        fs::read_dir(dir.with_file_name("")).is_ok_and(|entries| entries.count() == 0)
    });
    soon("its locks end", || {
        lock(&open(mount.join("b/file")), LockMode::Read, 0, 0).is_ok()
    });

    server = Server::start(&cluster, 1, "nfs", &shares, 0);
    order(&cluster, 1, json!({ "close": { "service": "nfs" } })).expect("a close");
    assert!(!server.dir.exists());

    server = Server::start(&cluster, 1, "nfs", &shares, 0);
    sh(
        cluster.dir(),
        &format!("umount -f {}", server.dir.display()),
    );
    soon("the server goes with its mount", || {
        server.process.try_wait().expect("a child").is_some()
    });

    // Its clients must not get the errors of a crash, so its end cannot wait for a supervisor.
    server = Server::start(&cluster, 1, "nfs", &shares, 0);
    let hold = cluster.hold_write_behind(1);
    let unsynced = open(server.dir.join("1/file"));
    unsynced.write_all_at(b"lost", 0).expect("a write");
    cluster.verb("crash", &[1]);
    drop(hold);
    soon("the server goes with a crashed daemon", || {
        server.process.try_wait().expect("a child").is_some()
    });
    cluster.start(&[1]);
    let losses = cluster.pulsar(1, &["losses"]).expect("a list").text;
    assert_eq!(losses.matches("is lost").count(), 1, "{losses}");
    assert!(losses.contains("file system dev and"), "{losses}");
    soon("the next daemon removes its mount", || {
        fs::read_dir(dir.with_file_name("")).is_ok_and(|entries| entries.count() == 0)
    });

    // A client repeats the write that was lost, and must not get the error for it.
    server = Server::start(&cluster, 1, "nfs", &shares, 0);
    let repeated = open(server.dir.join("1/file"));
    repeated.write_all_at(b"lost", 0).expect("a write");
    repeated.sync_all().expect("fsync");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn only_locks_without_rivals_are_reclaimed() {
    let cluster = cluster_of(3);
    sh(
        &cluster.mount(3),
        "mkdir www; touch www/file; sync www www/file",
    );
    let shares = [share(1, cluster.mount(3).join("www"))];
    let visit = |node, mode, byte| {
        let file = open(cluster.mount(node).join("www/file"));
        soon("a free byte", || lock(&file, mode, byte, 1).is_ok());
    };
    let start = |node, grace_s| {
        let server = Server::start(&cluster, node, "nfs", &shares, grace_s);
        let file = open(server.dir.join("1/file"));
        (server, file)
    };
    // The server reads byte 0, and writes the others.
    let refused = |file: &File| {
        let mode = |byte| {
            if byte == 0 {
                LockMode::Read
            } else {
                LockMode::Write
            }
        };
        let is_refused = |byte: &u64| errno(lock(file, mode(*byte), *byte, 1)) == Some(EAGAIN);
        Vec::from_iter((0..5).filter(is_refused))
    };

    visit(3, LockMode::Write, 1);
    let (server, file) = start(1, 0);
    assert_eq!(refused(&file), [0; 0]);
    let before = handle(server.dir.join("1/file"));

    // In a planned move, the old node may leave before the new server asks.
    drop((file, server));
    visit(3, LockMode::Read, 0);
    visit(1, LockMode::Read, 2);
    visit(2, LockMode::Write, 3);
    let (server, file) = start(2, GRACE_S);
    cluster.stop(&[1]);
    assert_eq!(handle(server.dir.join("1/file")), before);
    assert_eq!(refused(&file), [2, 3]);

    // A refusal takes no earlier lock away, and leaves no new one.
    assert_eq!(errno(lock(&file, LockMode::Write, 0, 9)), Some(EAGAIN));
    let rival = open(cluster.mount(3).join("www/file"));
    let is_free = |byte: &u64| lock(&rival, LockMode::Read, *byte, 1).is_ok();
    assert_eq!(Vec::from_iter((0..6).filter(is_free)), [0, 2, 3, 5]);
    drop((rival, file, server));
    cluster.start(&[1]);
    cluster.wait_healthy();

    let (server, file) = start(2, 0);
    soon("all locks", || refused(&file).is_empty());
    cluster.kill(&[2]);
    drop((file, server));
    visit(3, LockMode::Write, 4);
    let (server, file) = start(1, GRACE_S);
    assert_eq!(handle(server.dir.join("1/file")), before);
    assert_eq!(refused(&file), [4]);

    // The grace period waits for a server that starts slowly.
    drop((file, server));
    let server = Server::start(&cluster, 1, "nfs", &shares, 3);
    std::thread::sleep(std::time::Duration::from_secs(3));
    let file = open(server.dir.join("1/file"));
    assert_eq!(errno(lock(&file, LockMode::Write, 4, 1)), Some(EAGAIN));
    soon("the end of the grace period", || refused(&file).is_empty());
}
