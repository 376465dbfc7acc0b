//! `pulsar share`, with the stock NFS-Ganesha and Samba. The clients run in the network of the
//! third node, which never serves.

use super::services::{codes, inside, on, owner_after, with_network};
use crate::common::*;
use crate::semantics::kernels::{LIMIT, source, succeeds};
use harness::cluster::{RealCluster, sh};
use serde_json::Value;
use std::fs;
use std::process::Command;

const NFS: &str = "--nfs 10.77.0.0/24 --ip 10.77.0.102 --on n1,n2";
const NFS_SERVER: &str = "nfs-10.77.0.102";
const SMB: &str = "--smb --ip 10.77.0.103 --on n1,n2";
const SMB_SERVER: &str = "smb-10.77.0.103";
/// Each with the verb that undoes it.
const FAULTS: [(&str, &str); 3] = [("kill", "start"), ("crash", "start"), ("cut", "heal")];

/// Holds a lock. In each round it appends to the locked file, and delivers a file by a rename. It
/// adds the round to `told` when the server has confirmed all that. Any error ends it.
const NFS_WRITER: &str = "
client = Client('10.77.0.102')
top = client.find('www')
client.lock(log := client.open(top, 'log', write=True))
told = open('state/told', 'wb', buffering=0)
while not os.path.exists('state/enough'):
    line = b'%06d\\n' % (told.tell() // 7)
    client.write(log, told.tell(), line)
    client.put(top, 'draft', line)
    # The last server may have renamed it without a reply.
    assert refusal(lambda: client.rename(top, 'draft', line[:-1])) in (None, NOENT)
    told.write(line)
    time.sleep(0.05)
print(client.sessions)
";
/// Copies files, and adds each to `told` when the server has confirmed its close.
const SMB_WRITER: &str = r#"
number=0
until [ -e state/enough ]; do
    number=$((number + 1))
    for part in $(seq 20); do echo "put state/part $number-$part"; sleep 0.05; done |
        timeout 5 smbclient -s /dev/null -t 2 //10.77.0.103/office -U daemon%secret 2>&1 |
        sed -un 's/^putting file .* as \\\([0-9-]*\) .*average.*/\1/p' >>state/told
done
"#;

/// The user `daemon` owns these directories, and all may write in them.
fn cluster_with(directories: &str) -> RealCluster {
    let cluster = with_network();
    let line = format!("mkdir -m 777 {directories}; chown daemon: {directories}; sync .");
    sh(&cluster.mount(3), &line);
    let client = cluster.dir().join("state/nfs4.py");
    fs::write(client, include_str!("nfs4.py")).expect("a file");
    cluster
}

/// Runs a script that has the NFS client, and `pulsar` for a command on the third node.
#[track_caller]
fn python(cluster: &RealCluster, script: &str) -> String {
    let program = cluster.program().display();
    let script = format!(
        "from nfs4 import *\nimport subprocess\n\
         pulsar = lambda line: subprocess.check_output(f'{program} dev --dir . on 3 {{line}}', \
         shell=True)\n{script}"
    );
    fs::write(cluster.dir().join("state/script.py"), script).expect("a file");
    inside(cluster, 3, "python3 -B state/script.py")
}

#[track_caller]
fn set_password(cluster: &RealCluster, user: &str, password: &str) -> String {
    let program = cluster.program().display();
    let config = cluster.config(3);
    let line = format!(
        "echo '{password}' | '{program}' --config '{}' share passwd {user}",
        config.display()
    );
    sh(cluster.dir(), &line)
}

/// Returns the output of `smbclient`, with its errors.
fn smb(cluster: &RealCluster, share: &str, login: &str, commands: &str) -> String {
    let client = format!("smbclient -s /dev/null //10.77.0.103/{share} -U '{login}'");
    inside(cluster, 3, &format!("{client} -c '{commands}' 2>&1 || :"))
}

fn shares(cluster: &RealCluster) -> Vec<Value> {
    let list: Value = serde_json::from_str(&on(cluster, 3, "share list --json")).expect("JSON");
    list["items"].as_array().expect("a list").clone()
}

#[track_caller]
fn refuse(cluster: &RealCluster, line: &str, why: &str) {
    refused(cluster, 3, &Vec::from_iter(line.split(' ')), why);
}

/// Ends the writer, also if the test fails.
struct Enough<'a>(&'a RealCluster);

impl Drop for Enough<'_> {
    fn drop(&mut self) {
        let _ = fs::write(self.0.dir().join("state/enough"), "");
    }
}

fn told(cluster: &RealCluster) -> String {
    fs::read_to_string(cluster.dir().join("state/told")).unwrap_or_default()
}

/// Lets the server's node restart its daemon, give the server away, and suffer each fault, while a
/// client writes. `verify` runs after each of these. Returns the output of the client.
fn write_through_faults(
    cluster: &RealCluster,
    server: &str,
    write: impl FnOnce() -> String + Send,
    verify: impl Fn(),
) -> String {
    std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        let enough = Enough(cluster);
        let advances = |after: &str| {
            let before = told(cluster).lines().count();
            soon(&format!("the client writes after {after}"), || {
                assert!(!writer.is_finished(), "the client has ended after {after}");
                told(cluster).lines().count() > before + 5
            });
            verify();
        };
        advances("its start");

        let (mut owner, mut term) = owner_after(cluster, 3, server, 0);
        on(cluster, owner, "restart");
        advances("a restart");
        assert_eq!(owner_after(cluster, 3, server, 0), (owner, term));

        on(cluster, 3, &format!("ha move {server}"));
        (owner, term) = owner_after(cluster, 3, server, term);
        advances("a move");

        for (fault, remedy) in FAULTS {
            let old = owner;
            cluster.verb(fault, &[old]);
            (owner, term) = owner_after(cluster, 3, server, term);
            advances(fault);
            cluster.verb(remedy, &[old]);
            cluster.wait_in_sync();
        }

        drop(enough);
        writer.join().expect("the client sees no error")
    })
}

#[test]
#[ignore = "needs root, /dev/fuse and NFS-Ganesha"]
fn nfs_clients_outlive_their_server() {
    let cluster = cluster_with("www");
    on(&cluster, 3, &format!("share add dev:/www {NFS}"));

    let www = cluster.mount(3).join("www");
    let is_locked = || {
        let log = fs::File::options().write(true).open(www.join("log"));
        let exclusive = rustix::fs::FlockOperation::NonBlockingLockExclusive;
        let locked = rustix::fs::fcntl_lock(log.expect("the log"), exclusive);
        assert_eq!(locked, Err(rustix::io::Errno::AGAIN));
    };
    let write = || python(&cluster, NFS_WRITER);
    let sessions = write_through_faults(&cluster, NFS_SERVER, write, is_locked);

    assert_eq!(sessions, "5\n", "a restart of the daemon keeps the server");
    assert_eq!(sh(&www, "cat log"), told(&cluster));
    assert_eq!(sh(&www, "cat 0*"), told(&cluster));
}

#[test]
#[ignore = "needs root, /dev/fuse and Samba"]
fn closed_smb_files_outlive_their_server() {
    let cluster = cluster_with("office");
    sh(cluster.dir(), "head -c 64K /dev/urandom >state/part");
    set_password(&cluster, "daemon", "secret");
    on(&cluster, 3, &format!("share add dev:/office {SMB}"));

    write_through_faults(
        &cluster,
        SMB_SERVER,
        || inside(&cluster, 3, SMB_WRITER),
        || (),
    );
    let part = fs::read(cluster.dir().join("state/part")).expect("the part");
    for name in told(&cluster).lines() {
        let copy = fs::read(cluster.mount(3).join("office").join(name));
        assert!(copy.is_ok_and(|copy| copy == part), "{name} is lost");
    }
}

const NFS_RULES: &str = "
client, root = Client('10.77.0.102'), Client('10.77.0.102', 0, 0)
top = client.find('www')
for number in range(20):
    open('n3/www/new', 'w').write('x' * number); os.rename('n3/www/new', 'n3/www/page')
    assert client.get(top, 'page') == b'x' * number

assert refusal(lambda: root.get(top, 'of-root')) == ACCESS
root.put(top, 'planted', b'')
assert os.stat('n3/www/planted')[4:6] == (65534, 65534)
assert refusal(lambda: client.get(top, 'denied')) == ACCESS
assert refusal(lambda: client.find('www/.snapshots')) == NOENT
assert refusal(lambda: Client('10.77.0.102', ports=[0]).find('www'))

# A share comes and goes, and the other one is renamed, beside an open file.
file = client.open(top, 'open', write=True)
pulsar('share add dev:/uploads --nfs 10.77.0.0/24 --ip 10.77.0.102')
client.put(uploads := client.find('uploads'), 'file', b'uploaded')
os.rename('n3/www', 'n3/site')
pulsar('share remove uploads')
assert refusal(lambda: client.get(uploads, 'file')) == STALE
client.write(file, 0, b'still open')
assert client.sessions == 1
client.commit(file)
client.close(file)

# A removed file stays usable, but one that has left the share does not.
removed, moved = (client.open(top, name, write=True) for name in ('removed', 'moved'))
os.remove('n3/site/removed'); os.rename('n3/site/moved', 'n3/moved')
while refusal(lambda: client.read(moved)) != STALE:
    time.sleep(0.1)
client.write(removed, 0, b'nameless')
assert client.read(removed) == b'nameless'

pulsar('share add dev:/site --name all --nfs ::/0 --ip fd00::102 --on n1 --read-only --allow-root')
root = Client('fd00::102', 0, 0)
assert root.get(root.find('all'), 'of-root') == b'secret\\n'
assert refusal(lambda: root.put(root.find('all'), 'file', b'')) == ROFS

pulsar('share add dev:/uploads --nfs 10.77.0.9 --ip 10.77.0.104 --on n1')
assert refusal(lambda: Client('10.77.0.104').find('uploads'))

# The server lets go of a file that its client has closed.
pulsar('snapshot create dev closed')
open('n3/site/open', 'w').write('changed')
restore = 'snapshot restore dev closed /site/open --yes >&2 && echo done || sleep 1'
assert any(pulsar(restore) for _ in range(30))
";

/// A program has the client's lock between two servers, so the reclaim fails.
const NFS_RIVAL: &str = "
import fcntl
client = Client('10.77.0.102')
client.lock(file := client.open(client.find('www'), 'open', write=True))
pulsar('ha stop nfs-10.77.0.102')
with open('n3/site/open', 'r+') as rival:
    fcntl.lockf(rival, fcntl.LOCK_EX)
pulsar('ha start nfs-10.77.0.102')
assert refusal(lambda: client.read(file)) == DENIED
";

#[test]
#[ignore = "needs root, /dev/fuse, NFS-Ganesha and libnfs"]
fn nfs_clients_get_only_their_rights() {
    let cluster = cluster_with("www uploads");
    sh(
        &cluster.mount(3).join("www"),
        "umask 77; echo secret | tee of-root >denied; chgrp 2000 denied; setfacl -m u:7:r denied",
    );
    let added = on(&cluster, 3, &format!("share add dev:/www {NFS}"));
    let advice = "www is shared from n1; mount it with 'mount -t nfs4 10.77.0.102:/www DIR'\n";
    assert!(added.ends_with(advice), "{added}");

    python(&cluster, NFS_RULES);
    let read = inside(
        &cluster,
        3,
        "nfs-cat 'nfs://10.77.0.102/www/open?version=4'",
    );
    assert_eq!(read, "still open");
    assert_eq!(shares(&cluster)[0]["path"], "/site");
    assert_eq!(codes(&cluster, 3), ["no_standby_node"; 2]);
    python(&cluster, NFS_RIVAL);

    // The file of the services restores a share with its directory.
    let printed = cluster.dir().join("state/services.toml");
    fs::write(&printed, on(&cluster, 3, "apply --print")).expect("a file");
    on(&cluster, 3, "share remove uploads");
    let plan = on(&cluster, 3, &format!("apply {}", printed.display()));
    assert!(plan.contains("this adds the share uploads"), "{plan}");
    soon("all shares are served", || {
        let states = shares(&cluster).into_iter();
        Vec::from_iter(states.map(|share| share["state"].clone())) == ["serving"; 3]
    });

    let removed = on(&cluster, 3, &format!("ha remove {NFS_SERVER}"));
    assert!(removed.contains("with the share www"), "{removed}");

    sh(&cluster.mount(3), "rm -r uploads; mkdir uploads");
    soon("status misses the directory", || {
        codes(&cluster, 3).contains(&"share_not_served".into())
    });
    on(&cluster, 3, "share remove uploads");
    assert!(!codes(&cluster, 3).contains(&"share_not_served".into()));
}

/// Runs both tests of NFS again, in a mount namespace in which that version is installed.
#[test]
#[ignore = "long: needs the NFS-Ganesha of Debian 13"]
fn a_later_ganesha_serves_too() {
    let ganesha = source("target/tools/ganesha");
    if !ganesha.exists() && std::env::var_os("PULSAR_TEST_ALL").is_none() {
        return harness::skip("it is missing; 'tests/fetch.sh ganesha target/tools' gets it");
    }

    let script = r#"modules=/usr/lib/$(uname -m)-linux-gnu/ganesha
        mount --bind "$0$modules" "$modules"; mount --bind "$0/sbin" /usr/local/sbin
        exec "$1" --ignored --test-threads 1 workloads::shares::nfs_clients_"#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script]).arg(ganesha);
    command.arg(std::env::current_exe().expect("this program"));
    succeeds(command, 2 * LIMIT);
}

/// Sets a password on a node that has another id for the user than the server's node.
const OTHER_ID: &str = "
import ctypes
open('state/passwd', 'w').write('bin:x:4711:4711::/:/bin/false\\n')
assert ctypes.CDLL(None).unshare(0x20000) == 0  # CLONE_NEWNS
subprocess.check_call('mount --make-rslave / && mount -B state/passwd /etc/passwd', shell=True)
pulsar('share passwd bin <<END\\nfourth\\nEND')
";

/// Two clients stay connected while one of their shares is removed.
const SMB_REMOVAL: &str = "
def connect(share):
    line = f'stdbuf -oL smbclient -s /dev/null //10.77.0.103/{share} -U daemon%second'
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    client = subprocess.Popen(line.split(), text=True, bufsize=1, **pipes)
    print('open notes', file=client.stdin)
    assert any('fnum' in line for line in client.stdout)
    return client

office, archive = connect('office'), connect('archive')
pulsar('share remove archive')
assert 'notes' in office.communicate('ls')[0]
answer = archive.communicate('ls')[0]
assert 'NT_STATUS_NETWORK_NAME_DELETED' in answer, answer
";

#[test]
#[ignore = "needs root, /dev/fuse and Samba"]
fn smb_users_get_only_their_rights() {
    let cluster = cluster_with("office archive");
    let office = cluster.mount(3).join("office");
    sh(
        &office,
        "echo old | tee notes ../archive/notes ../outside >denied; ln -s ../outside link
         setfacl -m u:daemon:- denied",
    );
    on(&cluster, 3, "quota set dev:/office");
    on(
        &cluster,
        3,
        "snapshot schedule dev --path /office --hourly 2",
    );
    on(&cluster, 3, &format!("share add dev:/office {SMB}"));
    on(
        &cluster,
        3,
        &format!("share add dev:/archive --read-only {SMB}"),
    );

    let says = |share: &str, login: &str, commands: &str, words: &str| {
        let said = smb(&cluster, share, login, commands);
        assert!(said.contains(words), "{commands}: {said}");
    };
    set_password(&cluster, "daemon", "fïrst pass");
    says("office", "daemon%fïrst pass", "get notes -", "old");
    set_password(&cluster, "daemon", "second");
    says("office", "daemon%fïrst pass", "ls", "LOGON_FAILURE");
    says("office", "%", "ls", "ACCESS_DENIED");
    assert!(set_password(&cluster, "root", "third").contains("--allow-root"));
    says("office", "root%third", "ls", "ACCESS_DENIED");

    let login = "daemon%second";
    says("office", login, "get denied -", "ACCESS_DENIED");
    says("office", login, "get link -", "NT_STATUS_");
    says("archive", login, "mkdir new", "NT_STATUS_");

    soon("the schedule has a snapshot", || {
        !sh(&cluster.mount(3), "ls .snapshots").is_empty()
    });
    sh(&office, "echo newer >notes; test ! -e .snapshots");
    says("office", login, "get notes -", "newer");
    let versions = smb(&cluster, "office", login, "allinfo notes");
    let version = versions.lines().find(|line| line.starts_with("@GMT"));
    let version = version.unwrap_or_else(|| panic!("no previous version in {versions}"));
    says("office", login, &format!("get {version}/notes -"), "old");

    python(&cluster, SMB_REMOVAL);
    python(&cluster, OTHER_ID);
    says("office", "bin%fourth", "ls", "LOGON_FAILURE");
    on(&cluster, 3, "share passwd daemon --delete");
    says("office", login, "ls", "LOGON_FAILURE");
}

/// Holds the port of NFS on all addresses of its node while it tries to add a share there.
const BUSY_PORT: &str = "
server = socket.create_server(('', 2049))
print(pulsar('share add dev:/www --nfs 10.77.0.0/24 --ip 10.77.0.102 --on n3 2>&1 || :'))
";

/// `status` must not call a server well that still has its old settings.
fn miss_a_reload(cluster: &RealCluster) {
    let signal = |name: &str| {
        let pid = r"ss -Hltnp src 10.77.0.102:2049 | sed 's/.*pid=\([0-9]*\).*/\1/'";
        inside(cluster, 1, &format!("kill -{name} $({pid})"));
    };
    on(cluster, 3, &format!("ha set {NFS_SERVER} start_time=1s"));
    signal("STOP");
    refuse(cluster, &format!("ha reload {NFS_SERVER}"), "the reload");
    signal("CONT");
    soon("status knows of the failure", || {
        let fault = shares(cluster)[0]["fault"].to_string();
        fault.contains("old settings")
    });

    on(cluster, 3, &format!("ha set {NFS_SERVER} start_time=60s"));
    on(cluster, 3, &format!("ha restart {NFS_SERVER}"));
    soon("the share is served", || {
        shares(cluster)[0]["state"] == "serving"
    });
}

#[test]
#[ignore = "needs root, /dev/fuse and NFS-Ganesha"]
fn bad_shares_are_refused() {
    let cluster = cluster_with("www www/inner other Homes 'a]%U'");
    let said = python(&cluster, BUSY_PORT);
    assert!(
        said.contains("n3 has another server on port 2049"),
        "{said}"
    );
    for (arguments, why) in [
        (format!("dev:/Homes {SMB}"), "a use of its own"),
        (format!("dev:/a]%U {SMB}"), "choose one with --name"),
        (format!("dev:/www --name a\nb {SMB}"), "cannot be the name"),
        (format!("dev:/absent {SMB}"), "no directory"),
        (format!("dev:/www --nfs *;Squash=None {NFS}"), "no network"),
        (format!("dev:/www --nfs 10.0.0.7/24 {NFS}"), "10.0.0.0/24"),
        (
            "dev:/www --nfs fd00::/64 --ip 10.77.0.102".into(),
            "no client",
        ),
    ] {
        refuse(&cluster, &format!("share add {arguments}"), why);
    }
    refuse(&cluster, "share passwd a:0", "cannot log in");
    refuse(&cluster, "share passwd nobody-at-all", "no user");
    assert!(!on(&cluster, 3, "fs list").contains("pulsar."));

    on(&cluster, 3, "volume create db --size 10M");
    on(&cluster, 3, "volume create dev:own --size 10M");

    // The server keeps no other file system in use.
    sh(cluster.dir(), "mkdir state/spare");
    let spare = cluster.dir().join("state/spare");
    on(&cluster, 1, "fs create spare");
    on(&cluster, 1, &format!("mount spare {}", spare.display()));
    on(&cluster, 3, &format!("share add dev:/www {NFS}"));
    sh(cluster.dir(), "umount state/spare");
    on(&cluster, 1, "fs delete spare --yes");

    for (arguments, why) in [
        (format!("dev:/other --name WWW {SMB}"), "exists"),
        (format!("dev:/www/inner {NFS}"), "contains the other"),
        (format!("dev:/other --read-only {NFS}"), "another address"),
        (
            "dev:/other --smb --ip 10.77.0.102".into(),
            "another address",
        ),
        (format!("pulsar.services:/ {SMB}"), "state of the services"),
        (format!("pulsar.volumes:/volumes/db/data {SMB}"), "Docker"),
        (format!("dev:/volumes/own/data {SMB}"), "Docker"),
    ] {
        refuse(&cluster, &format!("share add {arguments}"), why);
    }
    for line in [
        "fs set dev inodes=portable",
        "fs delete dev --yes",
        "fs delete pulsar.shares --yes",
    ] {
        refuse(&cluster, line, "pulsar share remove www");
    }

    miss_a_reload(&cluster);
    refuse(&cluster, "share remove dev:/www", "name of the share");

    on(&cluster, 3, &format!("ha stop {NFS_SERVER}"));
    let added = on(&cluster, 3, &format!("share add dev:/other {NFS}"));
    assert!(added.contains("its server is stopped"), "{added}");
    on(&cluster, 3, "share remove other");
    on(&cluster, 3, "share remove www");
    assert!(on(&cluster, 3, "ha status").starts_with("no services"));
    on(&cluster, 3, "fs delete pulsar.shares --yes");
}
