use super::*;
use crate::testing::Fake;
use crate::{FS_NAME, Spec};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

/// A node whose container has an exclusive volume.
fn tenant() -> (Fake, Arc<Volumes>) {
    let fake = Fake::new();
    let one = fake.node("n1");
    one.create(
        &"db".parse().unwrap(),
        &Spec {
            is_exclusive: true,
            ..Spec::default()
        },
        None,
    )
    .unwrap();

    one.lend(&"db".parse().unwrap(), "docker-1", Duration::MAX)
        .unwrap();
    (fake, one)
}

fn heal(volumes: &Volumes) -> Vec<String> {
    let mut broken = volumes.daemon.broken().unwrap();
    broken.live.extend(
        volumes
            .records()
            .unwrap()
            .iter()
            .map(|record| (FS_NAME.into(), record.device())),
    );
    let troubles = Round::run(volumes, &broken, &|_, _| {}).unwrap();
    Vec::from_iter(troubles.into_iter().map(|trouble| trouble.text))
}

/// A shell in a mount namespace of its own.
struct Guest(Child);

impl Guest {
    /// Gives it a file system that no other process has, and makes that the volume of the node's
    /// record.
    fn of(fake: &Fake, volumes: &Volumes) -> (Guest, Record) {
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--propagation", "slave", "sh"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());

        let mut guest = Guest(crate::testing::spawn(&mut command));
        let dir = fake.dir(FS_NAME).canonicalize().unwrap();
        guest.run(&format!("mount -t tmpfs none '{}'", dir.display()));
        let Mounted { device, root, .. } =
            linux::mounts::visible(linux::mounts::of(guest.0.id()).unwrap().unwrap(), &dir)
                .unwrap();
        let record = Record {
            device: (device.0, device.1),
            root,
            ..volumes.records().unwrap().remove(0)
        };
        volumes.note(&record).unwrap();
        (guest, record)
    }

    /// Keeps its namespace alive. The kernel would give the numbers of that and of its file system
    /// to the guest of another test, and a guest has no id that tells it from that one.
    fn pin(&self) -> std::fs::File {
        std::fs::File::open(format!("/proc/{}/ns/mnt", self.0.id())).unwrap()
    }

    fn run(&mut self, line: &str) {
        writeln!(self.0.stdin.as_mut().unwrap(), "{line} || exit; echo").unwrap();
        assert_eq!(
            BufReader::new(self.0.stdout.as_mut().unwrap())
                .read_line(&mut String::new())
                .unwrap(),
            1
        );
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root"]
fn the_fence_outlasts_an_unknown_container() {
    let (fake, one) = tenant();
    let (guest, _) = Guest::of(&fake, &one);
    let _namespace = guest.pin();
    fake.state().tenancies[0].1.is_held = false;
    assert_eq!(
        (heal(&one).len(), fake.state().tenancies[0].1.is_held),
        (1, false)
    );
    drop(guest);
    assert_eq!(
        (heal(&one).len(), fake.state().tenancies[0].1.is_held),
        (0, true)
    );
}

#[test]
#[ignore = "needs root"]
fn a_kill_reaches_later_processes() {
    let (fake, one) = tenant();
    let (mut guest, record) = Guest::of(&fake, &one);
    let _namespace = guest.pin();
    let found = || containers::namespaces(std::slice::from_ref(&record)).unwrap();
    let container = found().remove(0);
    guest.run("(sleep 20 >/dev/null &)");
    assert!(containers::end(&[container]));
    assert!(found().is_empty());
}

#[test]
fn a_bind_gets_a_missing_tenancy_back() {
    let (fake, one) = tenant();
    let lend = || {
        fake.node("n2")
            .lend(&"db".parse().unwrap(), "docker-2", Duration::ZERO)
    };
    fake.state().tenancies.clear();
    assert!(heal(&one).is_empty() && lend().is_err());

    fake.state().tenancies.clear();
    lend().unwrap();
    assert_eq!(
        heal(&one),
        ["the users of db keep no other node out: the volume db is in use on another node: n2"]
    );
}

#[test]
fn a_failed_release_blocks_no_volume() {
    let fake = Fake::new();
    let name = "db".parse().unwrap();
    let one = fake.node("n1");
    one.create(&name, &Spec::default(), None).unwrap();

    let mut work = || {
        assert_eq!((heal(&one).len(), fake.state().tenancies.len()), (0, 1));
        fake.state().is_down = true;
        Ok(())
    };
    one.alone(&name, &mut work).unwrap();
    fake.state().is_down = false;
    heal(&one);
    one.remove(&name).unwrap();
}

#[test]
fn only_empty_points_of_subpaths_go() {
    let pod = tempfile::tempdir().unwrap();
    let points = ["db/main/0", "db/main/1/full", "other/main/0"]
        .map(|point| pod.path().join(SUBPATHS).join(point));
    for point in &points {
        std::fs::create_dir_all(point).unwrap();
    }
    remove_subpaths(&pod.path().join("volumes/kubernetes.io~csi/db/mount"));
    assert_eq!(points.map(|point| point.exists()), [false, true, true]);
}
