use super::http2::Code;
use super::kubelet::Request;
use super::objects::{Claimed, FINALIZER, Object, PROVISIONER, SNAPSHOT_GROUP};
use super::queue::Task;
use super::testing::Server;
use super::*;
use crate::testing::{Fake, crash_after};
use crate::{Access, FS_NAME, Handle, Name, Site};
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";
const CONTENTS: &str = "volumesnapshotcontents";

/// Pulsar and Kubernetes. The test plays Kubernetes' own controllers.
struct World {
    fake: Fake,
    server: Server,
    driver: Driver,
}

fn name_of(claim: &str) -> Name {
    format!("pvc-uid-{claim}").parse().unwrap()
}

fn copy_of(kind: &str, name: &str) -> Value {
    json!({
        "dataSource": {
            "apiGroup": (kind == "VolumeSnapshot").then_some(SNAPSHOT_GROUP),
            "kind": kind,
            "name": name,
        },
    })
}

#[track_caller]
fn soon(condition: impl Fn() -> bool) {
    assert!(
        (0..6000).any(|_| condition() || (thread::sleep(Duration::from_millis(10)), false).1),
        "a minute has passed"
    );
}

impl World {
    fn new() -> World {
        World::with(Server::start())
    }

    fn with(server: Server) -> World {
        let fake = Fake::new();
        *server.state() = testing::State::default();
        let world = World {
            driver: Driver::new(&fake.node("n1"), server.setting.clone()).unwrap(),
            fake,
            server,
        };
        world.class("pulsar", &json!({}));
        world
    }

    fn class(&self, name: &str, more: &Value) {
        let class =
            json!({"metadata": {"name": name}, "provisioner": DRIVER, "reclaimPolicy": "Delete"});
        self.server.state().put("storageclasses", class);
        self.server.state().change("storageclasses", name, more);
    }

    fn claim(&self, name: &str, more: &Value) -> Task {
        let metadata =
            json!({"namespace": "app", "name": name, "annotations": {PROVISIONER: DRIVER}});
        let spec = json!({
            "storageClassName": "pulsar",
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "8Mi"}},
        });
        let mut state = self.server.state();
        state.put(CLAIMS, json!({"metadata": metadata, "spec": spec}));
        state.change(CLAIMS, name, &json!({"spec": more}));
        claims::need_of_claim(&state.get(CLAIMS, name)).unwrap()
    }

    fn bind(&self, claim: &str) {
        let volume = name_of(claim).to_string();
        let mut state = self.server.state();
        let status =
            json!({"phase": "Bound", "capacity": state.get(VOLUMES, &volume)["spec"]["capacity"]});
        state.change(VOLUMES, &volume, &json!({"status": {"phase": "Bound"}}));
        state.change(
            CLAIMS,
            claim,
            &json!({"spec": {"volumeName": volume}, "status": status}),
        );
    }

    /// A bound claim whose volume has a file with the claim's name.
    fn filled(&self, claim: &str) {
        self.run(&self.claim(claim, &json!({}))).unwrap();
        self.bind(claim);
        fs::write(self.file(claim), claim).unwrap();
    }

    fn release(&self, claim: &str) -> Task {
        let volume = name_of(claim).to_string();
        let mut state = self.server.state();
        state.delete(CLAIMS, claim);
        state.change(VOLUMES, &volume, &json!({"status": {"phase": "Released"}}));
        Task::Reclaim(volume)
    }

    fn snapshot(&self, name: &str, claim: &str, policy: &str) {
        let mut state = self.server.state();
        let status = json!({"boundVolumeSnapshotContentName": name});
        let user = state.put(
            "volumesnapshots",
            json!({"metadata": {"namespace": "app", "name": name}, "status": status}),
        );
        let source = json!({"volumeHandle": name_of(claim).to_string()});
        let spec = json!({
            "driver": DRIVER,
            "deletionPolicy": policy,
            "source": source,
            "volumeSnapshotRef": {"uid": user.uid()},
        });
        state.put(CONTENTS, json!({"metadata": {"name": name}, "spec": spec}));
    }

    /// Makes a content for the snapshot of another one.
    fn import(&self, name: &str, original: &Value) {
        let source = json!({"snapshotHandle": original["status"]["snapshotHandle"]});
        let spec = json!({"driver": DRIVER, "deletionPolicy": "Delete", "source": source});
        self.server
            .state()
            .put(CONTENTS, json!({"metadata": {"name": name}, "spec": spec}));
    }

    fn delete_snapshot(&self, name: &str) {
        self.server.state().change(
            CONTENTS,
            name,
            &json!({"metadata": {"annotations": {snapshots::BEING_DELETED: "yes"}}}),
        );
        self.server.state().delete(CONTENTS, name);
    }

    /// The holds of each snapshot.
    fn holds(&self) -> Vec<Vec<String>> {
        self.fake
            .state()
            .snapshots
            .values()
            .flatten()
            .map(|snapshot| snapshot.holds.clone())
            .collect()
    }

    fn run(&self, task: &Task) -> Result<()> {
        self.driver
            .perform(task)?
            .map_or(Ok(()), |next| self.run(&next))
    }

    fn file(&self, claim: &str) -> PathBuf {
        self.fake
            .dir(FS_NAME)
            .join(name_of(claim).data())
            .join("file")
    }

    fn volume(&self, claim: &str) -> Value {
        self.server.state().get(VOLUMES, name_of(claim).name())
    }

    fn warnings(&self) -> Vec<String> {
        let events = self.server.state().all("events");
        events
            .iter()
            .filter(|event| event["type"] == "Warning")
            .map(|event| event.text("/message").into())
            .collect()
    }

    /// Lets the crashed process end and a week pass. Returns all entries beside the volumes, and
    /// these too.
    fn remains(&self) -> Vec<String> {
        self.fake.state().tenancies.retain(|(.., ends)| !ends);
        let entries = || {
            fs::read_dir(self.fake.dir(FS_NAME).join("volumes"))
                .into_iter()
                .flatten()
                .flatten()
        };
        for entry in entries() {
            fs::File::open(entry.path())
                .unwrap()
                .set_modified(std::time::UNIX_EPOCH)
                .unwrap()
        }

        for removed in self.driver.volumes.removed(FS_NAME).unwrap() {
            self.driver.volumes.purge(&removed).unwrap();
        }
        self.driver.volumes.tidy(FS_NAME).unwrap();
        let mut names =
            Vec::from_iter(entries().map(|entry| entry.file_name().into_string().unwrap()));
        names.retain(|name| ![".tidy", ".lead"].contains(&&**name));
        names.sort();
        names
    }

    /// Starts the whole driver of a node that has a kubelet's directory.
    fn start(&self, node: &str) -> Box<dyn Part> {
        let plain = self.fake.node(node);
        fs::create_dir_all(plain.site.run_dir.join("plugins_registry")).unwrap();
        let site = Site {
            kubelet_dir: Some(plain.site.run_dir.clone()),
            ..plain.site.clone()
        };
        start(
            &Arc::new(Volumes::new(plain.daemon.clone(), site)),
            &json!(self.server.setting).to_string(),
        )
        .unwrap()
    }
}

/// Runs a story with a crash at each of its steps. The story calls its second argument with the
/// task that crashes.
fn with_each_crash(story: impl Fn(&World, &dyn Fn(&Task))) {
    let server = Server::start();
    let has_crashed = AtomicBool::new(true);
    let run = |steps: u32| {
        let world = World::with(server.clone());
        story(&world, &|task| {
            has_crashed.store(crash_after(steps, || world.run(task).unwrap()), Relaxed);
            world.remains();
        });
        has_crashed.load(Relaxed)
    };
    assert!((0..).take_while(|steps| run(*steps)).count() > 5);
}

#[test]
fn a_copy_survives_each_crash() {
    with_each_crash(|world, crash| {
        world.filled("old");
        let task = world.claim("new", &copy_of("PersistentVolumeClaim", "old"));
        crash(&task);
        assert!(
            world.volume("new").is_null() || world.file("new").exists(),
            "a claim could get half a volume"
        );

        world
            .run(&Task::Sweep)
            .and_then(|()| world.run(&task))
            .unwrap();
        assert_eq!(
            (
                fs::read(world.file("new")).unwrap(),
                world.remains().len(),
                world.holds().len()
            ),
            (b"old".into(), 2, 0)
        );
        assert_eq!(world.volume("new").text("/spec/claimRef/uid"), "uid-new");
    });
}

#[test]
fn a_vanished_claim_leaves_no_volume() {
    with_each_crash(|world, crash| {
        let task = world.claim("new", &json!({}));
        crash(&task);
        if world.volume("new").is_null() {
            world.server.state().delete(CLAIMS, "new");
            world.run(&task).unwrap();
        } else {
            world.run(&world.release("new")).unwrap();
        }
        assert_eq!(
            (world.remains(), world.volume("new")),
            (Vec::new(), Value::Null)
        );
    });
}

#[test]
fn a_deletion_survives_each_crash() {
    with_each_crash(|world, crash| {
        for claim in &["gone", "kept"] {
            world.filled(claim);
        }

        let task = world.release("gone");
        crash(&task);
        assert!(
            world.volume("gone").is_object() || !world.file("gone").exists(),
            "nothing would remove the volume"
        );

        world.run(&task).unwrap();
        assert_eq!(
            (world.remains(), world.volume("gone")),
            (vec!["pvc-uid-kept".into()], Value::Null)
        );
    });
}

#[test]
fn growth_survives_each_crash() {
    with_each_crash(|world, crash| {
        world.filled("db");
        world.server.state().change(
            CLAIMS,
            "db",
            &json!({"spec": {"resources": {"requests": {"storage": "1G"}}}}),
        );

        let need = || claims::need_of_claim(&world.server.state().get(CLAIMS, "db"));
        crash(&need().unwrap());
        if let Some(task) = &need() {
            world.run(task).unwrap();
        }

        assert_eq!(
            Vec::from_iter(world.fake.state().limits.values().copied()),
            [Some(1_000_000_000)]
        );
        assert_eq!(
            (need(), world.volume("db").bytes("/spec/capacity/storage")),
            (None, Some(1_000_000_000))
        );
    });
}

#[test]
fn a_late_retain_saves_the_files() {
    let world = World::new();
    world.filled("db");
    let task = world.release("db");
    world.server.state().hook = Some(Box::new(|state, verb, _| {
        let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
        (verb == "delete")
            .then(|| state.change(VOLUMES, "pvc-uid-db", &retain))
            .and(None)
    }));
    assert!(world.run(&task).unwrap_err().message.contains("409"));

    world.server.state().delete(VOLUMES, "pvc-uid-db");
    world
        .run(&task)
        .and_then(|()| world.run(&Task::Sweep))
        .unwrap();
    assert!(world.volume("db").is_null() && world.file("db").exists());
}

#[test]
fn only_its_own_volumes_are_removed() {
    let world = World::new();
    world.filled("db");
    for (name, handle, maker) in [
        ("twin", "pvc-uid-db", DRIVER),
        ("pvc-uid-db", "pvc-uid-db", ""),
        ("dir", "pulsar.volumes:/volumes", DRIVER),
    ] {
        let mut volume = Claimed::default().volume(name, &handle.parse().unwrap(), 1, false);
        volume["metadata"]["annotations"]["pv.kubernetes.io/provisioned-by"] = json!(maker);
        volume["status"] = json!({"phase": "Released"});
        world.server.state().put(VOLUMES, volume);
        world.run(&Task::Reclaim(name.into())).unwrap();
        assert!(world.file("db").exists(), "{name}");
    }
}

#[test]
fn a_volume_in_use_stays() {
    let world = World::new();
    world.filled("db");
    let other = world.fake.node("n2");
    let task = world.release("db");
    let dir = *world
        .fake
        .state()
        .limits
        .keys()
        .map(|(_, dir)| dir)
        .next()
        .unwrap();

    other
        .daemon
        .take(FS_NAME, dir, "pod", Access::Shared, None)
        .unwrap();
    assert!(world.run(&task).is_err() && world.run(&task).is_err() && world.file("db").exists());
    assert_eq!(
        world.warnings(),
        ["the volume pvc-uid-db is in use on another node: n2"]
    );

    other
        .daemon
        .release(FS_NAME, "pod")
        .and_then(|()| world.run(&task))
        .unwrap();
    assert_eq!(world.remains(), [""; 0]);
}

#[test]
fn each_refusal_says_why() {
    let world = World::new();
    world.filled("db");
    world.class("path", &json!({"parameters": {"filesystem": "../../etc"}}));
    world.class("absent", &json!({"parameters": {"filesystem": "other"}}));
    world.class("odd", &json!({"parameters": {"copies": "3"}}));
    world.class("unsure", &json!({"parameters": {"restart": "no"}}));
    world.class("nfs", &json!({"mountOptions": ["vers=4"]}));

    // This claim of another tenant names a volume that is not its own.
    world.server.state().put(
        CLAIMS,
        json!({
            "metadata": {"namespace": "app", "name": "thief"},
            "spec": {"volumeName": "pvc-uid-db"},
        }),
    );

    let mut small = copy_of("PersistentVolumeClaim", "db");
    small["resources"] = json!({"requests": {"storage": "1Mi"}});
    let cases = [
        (json!({"volumeMode": "Block"}), "no raw block volumes"),
        (
            json!({"selector": {"matchLabels": {"a": "b"}}}),
            "remove the selector",
        ),
        (
            json!({"resources": {"requests": {"storage": "9Ei"}}}),
            "is no size",
        ),
        (
            json!({"storageClassName": "path"}),
            "cannot be the name of a file system",
        ),
        (
            json!({"storageClassName": "absent"}),
            "no file system other",
        ),
        (
            json!({"storageClassName": "odd"}),
            "the parameter \"copies\"",
        ),
        (json!({"storageClassName": "unsure"}), "'restart' is \"no\""),
        (
            json!({"storageClassName": "nfs"}),
            "the mount option \"vers=4\"",
        ),
        (
            json!({"storageClassName": "../secrets/x y"}),
            "no storage class",
        ),
        (
            copy_of(
                "PersistentVolumeClaim",
                "../../other/persistentvolumeclaims/db",
            ),
            "is no claim with a volume",
        ),
        (
            copy_of("PersistentVolumeClaim", "thief"),
            "is no claim with a volume",
        ),
        (copy_of("VolumeSnapshot", "none"), "is no VolumeSnapshot"),
        (copy_of("Backup", "db"), "a populator"),
        (
            json!({
                "dataSourceRef": {
                    "kind": "PersistentVolumeClaim",
                    "name": "db",
                    "namespace": "other",
                },
            }),
            "within one namespace",
        ),
        (small, "request 8Mi"),
    ];

    for (place, (spec, why)) in cases.iter().enumerate() {
        assert!(
            world.run(&world.claim(&format!("c{place}"), spec)).is_err(),
            "{spec}"
        );
        assert!(
            world.warnings()[place].contains(why),
            "{spec}: {:?}",
            world.warnings().last()
        );
    }

    assert_eq!(world.remains(), ["pvc-uid-db"]);
}

#[test]
fn a_class_shapes_its_volumes() {
    let world = World::new();
    fs::create_dir(world.fake.dir("fast")).unwrap();
    let parameters = json!({"filesystem": "fast", "restart": "false"});
    world.class(
        "fast",
        &json!({"parameters": parameters, "reclaimPolicy": "Retain", "mountOptions": ["noexec"]}),
    );
    world
        .run(&world.claim(
            "db",
            &json!({"storageClassName": "fast", "accessModes": ["ReadOnlyMany", "ReadWriteMany"]}),
        ))
        .unwrap();

    let volume = world.volume("db");
    let spec = world
        .driver
        .volumes
        .spec(&"fast:pvc-uid-db".parse().unwrap())
        .unwrap();
    assert_eq!(
        (
            &*spec.owner,
            spec.never_restarts,
            volume.has_finalizer(FINALIZER)
        ),
        ("app/db", true, false)
    );

    let fields = [
        "csi/volumeHandle",
        "accessModes/0",
        "mountOptions/0",
        "persistentVolumeReclaimPolicy",
    ];
    assert_eq!(
        fields.map(|field| volume.text(&format!("/spec/{field}"))),
        ["fast:pvc-uid-db", "ReadWriteMany", "noexec", "Retain"]
    );
}

#[test]
fn a_rebuilt_kubernetes_gets_its_volumes() {
    let world = World::new();
    for claim in &["old", "db"] {
        world.filled(claim);
    }
    world.snapshot("monday", "db", "Delete");
    world.run(&Task::Snapshots).unwrap();

    // An administrator has given this volume to a later claim of the other name.
    let moved = json!({
        "metadata": {"creationTimestamp": "2030"},
        "spec": {"claimRef": {"name": "db", "uid": "later"}},
    });
    world.server.state().change(VOLUMES, "pvc-uid-old", &moved);
    world.run(&Task::Sweep).unwrap();
    *world.server.state() = testing::State::default();
    world
        .run(&Task::Sweep)
        .and_then(|()| world.run(&Task::Snapshots))
        .unwrap();
    assert_eq!((world.remains().len(), world.holds().len()), (2, 1));

    let exported = setup::export(&world.driver.volumes, &[FS_NAME.into()]).unwrap();
    let fields = [
        "csi/volumeHandle",
        "claimRef/name",
        "claimRef/uid",
        "capacity/storage",
        "persistentVolumeReclaimPolicy",
    ];
    let shown = Vec::from_iter(exported.iter().map(|volume| {
        fields
            .map(|field| volume.text(&format!("/spec/{field}")))
            .join(" ")
    }));
    assert_eq!(
        shown,
        [
            "pvc-uid-old db  8Mi Retain",
            "pvc-uid-db db uid-db 8Mi Retain"
        ]
    );
}

#[test]
fn an_export_has_the_true_size() {
    let world = World::new();
    world.filled("db");
    let volumes = &world.driver.volumes;

    // A restore brings an old description back.
    volumes
        .update(&"pvc-uid-db".parse().unwrap(), &|spec| {
            spec.size_bytes = Some(1 << 20)
        })
        .unwrap();
    assert_eq!(
        setup::export(volumes, &[FS_NAME.into()]).unwrap()[0].text("/spec/capacity/storage"),
        "8Mi"
    );
}

#[test]
fn an_export_fits_a_decimal_request() {
    let world = World::new();
    let request = json!({"resources": {"requests": {"storage": "1G"}}});
    world.run(&world.claim("db", &request)).unwrap();
    for limit in world.fake.state().limits.values_mut() {
        *limit = Some(1_000_000_000 / 4096 * 4096);
    }
    let exported = setup::export(&world.driver.volumes, &[FS_NAME.into()]).unwrap();
    assert_eq!(
        exported[0].bytes("/spec/capacity/storage"),
        Some(1_000_000_000)
    );
}

#[test]
fn an_export_prefers_the_bound_volume() {
    let world = World::new();
    world.filled("db");
    world.filled("old");
    world.release("db");
    world.server.state().change(
        VOLUMES,
        "pvc-uid-old",
        &json!({"spec": {"claimRef": {"name": "db"}}}),
    );
    world.run(&Task::Sweep).unwrap();
    let exported = setup::export(&world.driver.volumes, &[FS_NAME.into()]).unwrap();
    assert_eq!(exported[0].name(), "pvc-uid-old");
    assert_eq!(exported[1].text("/spec/claimRef/uid"), "uid-db");
}

#[test]
fn an_earlier_volume_prevents_an_empty_one() {
    let mut world = World::new();
    world.filled("db");
    *world.server.state() = testing::State::default();
    world.driver.cluster = "rebuilt".into();
    world.class("pulsar", &json!({}));
    world.run(&Task::Sweep).unwrap();

    world.claim("db", &json!({}));
    let ask = |metadata: Value| {
        world
            .server
            .state()
            .change(CLAIMS, "db", &json!({"metadata": metadata}));
        let claim = world.server.state().get(CLAIMS, "db");
        world.run(&claims::need_of_claim(&claim).unwrap())
    };
    let refusal = ask(json!({"uid": "later"})).unwrap_err();
    assert!(refusal.message.contains("export --volume pvc-uid-db"));

    let exported = setup::export_one(&world.driver.volumes, &name_of("db")).unwrap();
    world.server.state().put(VOLUMES, exported);
    assert!(ask(json!({})).unwrap_err().message.contains("at most 8Mi"));
    assert_eq!(world.remains(), ["pvc-uid-db"]);
    ask(json!({"annotations": {predecessors::NEW_VOLUME: "true"}})).unwrap();
}

#[test]
fn the_last_user_deletes_a_snapshot() {
    let world = World::new();
    for claim in ["a", "b"] {
        world.filled(claim);
        world.snapshot(&format!("of-{claim}"), claim, "Delete");
    }

    world.run(&Task::Snapshots).unwrap();
    fs::write(world.file("a"), "later").unwrap();
    assert_eq!(world.holds(), [["kubernetes"], ["kubernetes"]]);
    assert_eq!(
        world.server.state().get(CONTENTS, "of-b")["status"]["restoreSize"],
        8 << 20
    );

    let mut source = copy_of("VolumeSnapshot", "of-a");
    world.run(&world.claim("copy", &source)).unwrap();
    source["accessModes"] = json!(["ReadOnlyMany"]);
    world.run(&world.claim("view", &source)).unwrap();

    let view: Handle = world
        .volume("view")
        .text("/spec/csi/volumeHandle")
        .parse()
        .unwrap();
    assert_eq!(
        (fs::read(world.file("copy")).unwrap(), world.remains().len()),
        (b"a".into(), 3)
    );

    for name in &["of-a", "of-b"] {
        world.delete_snapshot(name);
    }
    world.run(&Task::Snapshots).unwrap();
    assert!(
        world.server.state().all(CONTENTS).is_empty()
            && world.driver.volumes.exists(&view).unwrap()
    );
    world.run(&world.release("view")).unwrap();
    assert!(world.holds().is_empty() && world.file("a").exists());
}

#[test]
fn a_snapshot_covers_only_its_volume() {
    let world = World::new();
    for claim in ["a", "b"] {
        world.filled(claim);
    }
    world.snapshot("monday", "a", "Delete");
    world.run(&Task::Snapshots).unwrap();
    let taken = world.fake.state().snapshots[FS_NAME].clone();
    assert_eq!(taken[0].paths, ["/volumes/pvc-uid-a/data"]);

    world.run(&world.release("a")).unwrap();
    assert!(!world.file("a").exists());
    let source = copy_of("VolumeSnapshot", "monday");
    world.run(&world.claim("copy", &source)).unwrap();
    assert_eq!(fs::read(world.file("copy")).unwrap(), b"a");
}

#[test]
fn a_large_group_shares_one_snapshot() {
    let world = World::new();
    let others = vec![crate::Snapshot::default(); 99];
    world.fake.state().snapshots.insert(FS_NAME.into(), others);
    for claim in ["a", "b"] {
        world.filled(claim);
        world.snapshot(claim, claim, "Delete");
    }
    let count = || world.fake.state().snapshots[FS_NAME].len();

    world.run(&Task::Snapshots).unwrap();
    assert_eq!(count(), 100);
    assert!(world.fake.state().snapshots[FS_NAME][99].paths.is_empty());
    for (claim, left) in [("a", 100), ("b", 99)] {
        world.delete_snapshot(claim);
        world.run(&Task::Snapshots).unwrap();
        assert_eq!(count(), left);
    }
}

#[test]
fn a_snapshot_survives_each_crash() {
    for crashes_in_deletion in [false, true] {
        with_each_crash(|world, crash| {
            world.filled("db");
            world.snapshot("monday", "db", "Delete");
            if crashes_in_deletion {
                world.run(&Task::Snapshots).unwrap();
            } else {
                crash(&Task::Snapshots);
            }

            world.delete_snapshot("monday");
            if crashes_in_deletion {
                crash(&Task::Snapshots);
            }
            world.run(&Task::Snapshots).unwrap();
            assert_eq!(
                (
                    world.holds().len(),
                    world.server.state().all(CONTENTS).len()
                ),
                (0, 0)
            );
        });
    }
}

#[test]
fn a_retained_snapshot_outlives_its_content() {
    let world = World::new();
    world.filled("db");
    let policies = [("a", "Delete"), ("b", "Retain"), ("c", "Delete")];
    for (name, policy) in &policies {
        world.snapshot(name, "db", policy);
    }

    world.run(&Task::Snapshots).unwrap();
    for (name, _) in &policies {
        world.delete_snapshot(name);
    }
    world.run(&Task::Snapshots).unwrap();
    assert_eq!(
        (world.holds(), world.server.state().all(CONTENTS).len()),
        (vec![vec!["retained-pvc-uid-db".into()]], 0)
    );
}

/// The data mover imports at once, and a plain backup when it expires.
#[test]
fn backups_leave_no_snapshot_behind() {
    let world = World::new();
    for claim in ["moved", "plain"] {
        world.filled(claim);
        world.snapshot(claim, claim, "Retain");
    }
    let tend = || world.run(&Task::Snapshots).unwrap();
    tend();
    let originals = world.server.state().all(CONTENTS);

    world.import("mover", &originals[0]);
    world.delete_snapshot("moved");
    world.delete_snapshot("plain");
    tend();
    world.delete_snapshot("mover");
    tend();
    assert_eq!(world.holds(), [["retained-pvc-uid-plain"]]);

    world.import("expiry", &originals[1]);
    tend();
    world.delete_snapshot("expiry");
    tend();
    assert!(world.holds().is_empty());
}

#[test]
fn an_import_spares_an_earlier_kubernetes() {
    let world = World::new();
    world.filled("db");
    world.snapshot("monday", "db", "Delete");
    world.run(&Task::Snapshots).unwrap();
    let original = world.server.state().get(CONTENTS, "monday");

    *world.server.state() = testing::State::default();
    world.import("again", &original);
    world.run(&Task::Snapshots).unwrap();
    world.delete_snapshot("again");
    world.run(&Task::Snapshots).unwrap();
    assert_eq!(world.holds(), [["retained"]]);
}

#[test]
fn too_many_snapshots_are_refused() {
    let world = World::new();
    world.filled("db");
    world
        .fake
        .state()
        .snapshots
        .insert(FS_NAME.into(), vec![crate::Snapshot::default(); 200]);
    world.snapshot("monday", "db", "Delete");

    let status = || world.server.state().get(CONTENTS, "monday")["status"].clone();
    assert!(
        world.run(&Task::Snapshots).is_err()
            && status()
                .text("/error/message")
                .contains("has 200 snapshots")
    );

    world.fake.state().snapshots.clear();
    world.run(&Task::Snapshots).unwrap();
    assert_eq!(
        (&status()["readyToUse"], &status()["error"]),
        (&json!(true), &Value::Null)
    );
}

#[test]
fn a_fail_over_needs_both_verdicts() {
    let world = World::new();
    world.filled("db");
    world.claim("other", &json!({}));
    let put = |resource, object| world.server.state().put(resource, object);
    for (name, node, claim, owner) in [
        ("db-0", "worker", "db", "StatefulSet"),
        ("elsewhere", "healthy", "db", "StatefulSet"),
        ("foreign", "worker", "other", "StatefulSet"),
        ("pinned", "worker", "db", "DaemonSet"),
    ] {
        let owners = json!([{"kind": owner, "controller": true}]);
        let metadata = json!({"namespace": "app", "name": name, "ownerReferences": owners});
        let volumes = json!([{"persistentVolumeClaim": {"claimName": claim}}]);
        put(
            "pods",
            json!({"metadata": metadata, "spec": {"nodeName": node, "volumes": volumes}}),
        );
    }
    let drivers = json!([{"name": DRIVER, "nodeID": "n2"}]);
    put(
        "csinodes",
        json!({"metadata": {"name": "worker"}, "spec": {"drivers": drivers}}),
    );

    let pods_after = |down: &str, ready: &str| {
        world.fake.state().nodes_down = vec![down.into()];
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        put(
            "nodes",
            json!({"metadata": {"name": "worker"}, "status": status}),
        );
        world
            .run(&Task::FailOver)
            .map(|()| world.server.state().all("pods").len())
    };
    assert!(
        pods_after("n2", "Unknown")
            .unwrap_err()
            .message
            .contains("403")
    );

    world.server.state().grants_fail_over = true;
    assert_eq!(pods_after("n2", "True"), Ok(4));
    assert_eq!(pods_after("n2", "False"), Ok(4));
    assert_eq!(pods_after("n3", "Unknown"), Ok(4));
    assert_eq!(pods_after("n2", "Unknown"), Ok(3));
    assert!(world.server.state().get("pods", "db-0").is_null());
}

/// The lists have several pages, and one of them expires midway.
#[test]
fn the_controller_outlasts_its_server() {
    let world = World::new();
    let has_volumes = |count: usize| soon(|| world.server.state().all(VOLUMES).len() == count);
    for n in 0..10 {
        world.claim(&format!("early{n}"), &json!({}));
    }

    let mut counts = std::collections::BTreeMap::<String, u32>::new();
    world.server.state().hook = Some(Box::new(move |_, verb, resource| {
        let count = counts.entry(format!("{verb} {resource}")).or_default();
        *count += 1;
        match (verb, resource, *count) {
            ("list", CLAIMS, 2) => Some(410),
            ("create", VOLUMES, 3) => Some(503),
            _ => None,
        }
    }));

    let [first, second] = ["n1", "n2"].map(|node| world.start(node));
    has_volumes(10);
    assert_eq!(world.driver.volumes.list(FS_NAME).unwrap().len(), 10);
    for n in 0..10 {
        world.bind(&format!("early{n}"));
    }

    let mut state = world.server.state();
    let mut unseen = state.get(CLAIMS, "early0");
    (
        unseen["metadata"]["name"],
        unseen["metadata"]["uid"],
        unseen["spec"]["volumeName"],
    ) = (json!("unseen"), Value::Null, Value::Null);
    state.put(CLAIMS, unseen);
    state.compact();
    drop(state);
    has_volumes(11);

    world.server.state().is_away = true;
    world.claim("during", &json!({}));
    world.release("early0");
    thread::sleep(Duration::from_millis(100));
    world.server.state().is_away = false;
    soon(|| world.volume("during").is_object() && world.volume("early0").is_null());
    assert_eq!((first.trouble(), first.is_idle()), (None, false));

    drop((first, second));
    let _third = world.start("n3");
    world.claim("after", &json!({}));
    has_volumes(12);
}

#[test]
fn the_token_reaches_no_stranger() {
    let server = Server::start();
    let stranger = Server::start();
    let servers = [&stranger, &server].map(|own| own.setting.servers[0].clone());
    Setting {
        servers: servers.clone().into(),
        ..server.setting.clone()
    }
    .check()
    .unwrap();

    let refusal = Setting {
        servers: servers[..1].into(),
        ..server.setting.clone()
    }
    .check()
    .unwrap_err();
    assert!(
        refusal.message.contains("certificate") && stranger.state().requests.is_empty(),
        "{refusal}"
    );

    for token in ["old", "a\r\nHeader: b"] {
        let refusal = Setting {
            token: token.into(),
            ..server.setting.clone()
        }
        .check()
        .unwrap_err();
        assert!(
            refusal
                .message
                .ends_with("run 'pulsar kubernetes enable' again"),
            "{refusal}"
        );
    }
}

#[test]
fn a_restart_becomes_an_event() {
    let world = World::new();
    let bind = Bind {
        note: "app/web-1/7".into(),
        ..Bind::new(Handle::Volume(name_of("db")), PathBuf::new())
    };
    world.start("n1").restarted(&bind, "its mount has died");
    soon(|| world.warnings() == ["Pulsar has restarted a container: its mount has died"]);
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "namespace": "app", "name": "web-1", "uid": "7"});
    assert_eq!(world.server.state().all("events")[0]["involvedObject"], pod);
}

#[test]
fn the_socket_follows_its_directory() {
    let world = World::new();
    let part = world.start("n1");
    let registry = world.fake.node("n1").site.run_dir.join("plugins_registry");
    fs::remove_dir_all(&registry)
        .and_then(|()| fs::create_dir(&registry))
        .unwrap();
    soon(|| std::os::unix::net::UnixStream::connect(registry.join("pulsarfs.sock")).is_ok());
    drop(part);
    assert_eq!(fs::read_dir(&registry).unwrap().count(), 0);
}

/// Encodes a field with a small number. The tests use no `prost`, so they check its fields'
/// numbers.
fn number(field: u8, value: u8) -> Vec<u8> {
    assert!(value < 0x80);
    vec![field << 3, value]
}

/// Encodes a field with a short message.
fn nested(field: u8, fields: &[Vec<u8>]) -> Vec<u8> {
    let body = fields.concat();
    assert!(body.len() < 0x80);
    [vec![field << 3 | 2, body.len() as u8], body].concat()
}

fn text(field: u8, value: &str) -> Vec<u8> {
    nested(field, &[value.into()])
}

#[test]
fn a_publication_is_checked() {
    let target = "/k/pods/1/volumes/kubernetes.io~csi/v/mount";
    let parse = |mode: u8, more: Vec<u8>| {
        let capability = nested(
            5,
            &[nested(2, &[text(3, "2000")]), nested(3, &[number(1, mode)])],
        );
        match Request::parse(
            "/csi.v1.Node/NodePublishVolume",
            &[text(1, "db"), text(4, target), capability, more].concat(),
        ) {
            Ok(Request::Publish(bind)) => {
                Ok((bind.access, bind.is_read_only, bind.group, bind.restarts))
            }
            other => Err(other.unwrap_err().0),
        }
    };

    let attribute = |key, value| nested(8, &[text(1, key), text(2, value)]);
    assert_eq!(
        parse(7, Vec::new()),
        Ok((Access::Exclusive, false, Some(2000), true))
    );
    assert_eq!(
        parse(6, number(6, 1)),
        Ok((Access::Sole, true, Some(2000), true))
    );
    assert_eq!(
        parse(3, attribute("restart", "false")),
        Ok((Access::Shared, true, Some(2000), false))
    );

    let wrong = [
        text(1, "../db"),
        text(1, "data:/a/../.."),
        text(4, "/etc"),
        text(4, "/k/pods/../volumes/kubernetes.io~csi/v/mount"),
        text(4, &target[1..]),
        nested(5, &[nested(1, &[]), nested(3, &[number(1, 5)])]),
        nested(
            5,
            &[nested(2, &[text(3, "-1")]), nested(3, &[number(1, 5)])],
        ),
        attribute("csi.storage.k8s.io/ephemeral", "true"),
        number(1, 1),
        nested(5, &[nested(2, &[]), nested(3, &[number(1, 4)])]),
        nested(5, &[nested(2, &[]), nested(3, &[number(1, 8)])]),
    ];

    for more in wrong {
        assert_eq!(
            parse(5, more.clone()),
            Err(Code::InvalidArgument),
            "{}",
            more.escape_ascii()
        )
    }

    assert_eq!(
        Request::parse("/csi.v1.Node/NodeStageVolume", &[])
            .unwrap_err()
            .0,
        Code::Unimplemented
    );
}
