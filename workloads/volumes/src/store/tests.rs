use super::*;
use crate::testing::{Fake, IS_FULL, crash_after, meet_after};
use std::fs::{self, FileTimes};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

const SIZE: Option<u64> = Some(8 << 20);

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn handle(text: &str) -> Handle {
    text.parse().unwrap()
}

fn sized() -> Spec {
    Spec {
        size_bytes: SIZE,
        ..Spec::default()
    }
}

/// Creates a volume with a few files, and returns its path.
fn filled(volumes: &Volumes, text: &str) -> PathBuf {
    assert!(volumes.create(&name(text), &sized(), None).unwrap());
    let data = volumes.path(&handle(text)).unwrap();
    fs::create_dir(data.join("dir"))
        .and_then(|()| fs::write(data.join("dir/file"), "text"))
        .unwrap();
    data
}

/// Lets a crashed process end, and a minute pass. Returns the names that remain after the next
/// `tidy`.
fn remains(fake: &Fake) -> Vec<String> {
    fake.state().tenancies.retain(|(.., ends)| !ends);
    let entries = || {
        fs::read_dir(fake.dir(FS_NAME).join(TOP))
            .into_iter()
            .flatten()
            .flatten()
    };
    for entry in entries() {
        File::open(entry.path())
            .unwrap()
            .set_times(FileTimes::new().set_modified(UNIX_EPOCH))
            .unwrap();
    }

    fake.node("n2").tidy(FS_NAME).unwrap();
    assert!(
        fake.state().snapshots.values().all(Vec::is_empty),
        "a snapshot is left"
    );

    let names =
        BTreeSet::from_iter(entries().map(|entry| entry.file_name().into_string().unwrap()));
    names.into_iter().filter(|name| name != ".tidy").collect()
}

fn limit_of(fake: &Fake, data: &Path) -> Option<u64> {
    fake.state().limits[&(FS_NAME.into(), data.metadata().unwrap().ino())]
}

#[test]
fn a_creation_survives_each_crash() {
    for from in [None, Some(handle("old"))] {
        for steps in 0.. {
            let fake = Fake::new();
            let volumes = fake.node("n1");
            if from.is_some() {
                filled(&volumes, "old");
            }

            let is_whole = || {
                let data = volumes.path(&handle("new")).unwrap();
                limit_of(&fake, &data) == SIZE
                    && fs::read(data.join("dir/file")).ok() == from.as_ref().map(|_| b"text".into())
            };
            let has_crashed = crash_after(steps, || {
                _ = volumes
                    .create(&name("new"), &sized(), from.as_ref())
                    .unwrap()
            });
            assert!(
                !volumes.exists(&handle("new")).unwrap() || is_whole(),
                "step {steps}"
            );

            volumes
                .create(&name("new"), &sized(), from.as_ref())
                .unwrap();
            assert_eq!(
                (is_whole(), remains(&fake).len()),
                (true, 1 + from.iter().count()),
                "step {steps}"
            );

            if !has_crashed {
                assert!(steps > 8);
                break;
            }
        }
    }
}

#[test]
fn a_removal_survives_each_crash() {
    for steps in 0.. {
        let fake = Fake::new();
        let volumes = fake.node("n1");
        let [gone, kept] = ["gone", "kept"].map(|name| filled(&volumes, name).join("dir/file"));
        let has_crashed = crash_after(steps, || {
            volumes
                .remove(&name("gone"))
                .and_then(|()| volumes.tidy(FS_NAME))
                .unwrap()
        });

        assert_eq!(
            volumes.exists(&handle("gone")).unwrap(),
            gone.exists(),
            "step {steps}"
        );

        remains(&fake);
        volumes.remove(&name("gone")).unwrap();
        assert_eq!(
            (remains(&fake), kept.exists()),
            (vec!["kept".into()], true),
            "step {steps}"
        );

        if !has_crashed {
            assert!(steps > 10 && fake.state().tenancies.is_empty());
            break;
        }
    }
}

#[test]
fn a_resize_survives_each_crash() {
    for steps in 0.. {
        let fake = Fake::new();
        let volumes = fake.node("n1");
        let data = filled(&volumes, "db");
        volumes
            .update(&name("db"), &|spec| {
                _ = spec.unknown.insert("later".into(), 7.into())
            })
            .unwrap();

        let has_crashed = crash_after(steps, || volumes.resize(&name("db"), Some(1)).unwrap());
        volumes.resize(&name("db"), Some(1)).unwrap();
        let spec = volumes.spec(&name("db")).unwrap();
        assert_eq!(
            (spec.size_bytes, limit_of(&fake, &data), spec.unknown.len()),
            (Some(SIZE_MIN), Some(SIZE_MIN), 1)
        );

        if !has_crashed {
            break;
        }
    }
}

#[test]
fn a_clone_keeps_all_attributes() {
    let volumes = Fake::new().node("n1");
    let data = filled(&volumes, "old");
    let sparse = File::create(data.join("sparse")).unwrap();
    sparse
        .write_all_at(&vec![7; 3 << 19], 1 << 30)
        .and_then(|()| sparse.set_len(1 << 31))
        .unwrap();
    fs::hard_link(data.join("dir/file"), data.join("link"))
        .and_then(|()| symlink("/etc", data.join("out")))
        .unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, data.join("pipe"), Mode::RWXU).unwrap();

    let has_xattrs = rustix::fs::setxattr(
        data.join("dir"),
        "user.a",
        b"1",
        rustix::fs::XattrFlags::empty(),
    )
    .is_ok();
    fs::set_permissions(data.join("link"), fs::Permissions::from_mode(0o4751)).unwrap();
    File::open(data.join("dir"))
        .unwrap()
        .set_modified(UNIX_EPOCH + Duration::new(5, 6))
        .unwrap();
    volumes
        .create(&name("new"), &Spec::default(), Some(&handle("old")))
        .unwrap();

    let copy = volumes.path(&handle("new")).unwrap();
    for path in ["", "dir", "dir/file", "link", "out", "pipe", "sparse"] {
        let [old, new] = [&data, &copy].map(|top| top.join(path).symlink_metadata().unwrap());
        let facts = |about: &fs::Metadata| {
            (
                about.mode(),
                about.nlink(),
                about.modified().unwrap(),
                about.is_file().then_some(about.len()),
            )
        };
        assert_eq!(facts(&old), facts(&new), "{path}");
        assert!(new.blocks() < 8 << 10, "{path}");
    }

    let mut bytes = [0; 2];
    File::open(copy.join("sparse"))
        .unwrap()
        .read_exact_at(&mut bytes, (1 << 30) + (3 << 19) - 1)
        .unwrap();
    assert_eq!(
        (bytes, volumes.spec(&name("new")).unwrap().size_bytes),
        ([7, 0], SIZE)
    );
    assert_eq!(
        rustix::fs::getxattr(copy.join("dir"), "user.a", &mut bytes[..]).is_ok(),
        has_xattrs
    );
}

#[test]
fn a_tenant_prevents_the_removal() {
    let fake = Fake::new();
    let one = fake.node("n1");
    let two = fake.node("n2");
    let data = filled(&one, "db");
    one.lend(&handle("db"), "docker-1", Duration::MAX).unwrap();
    assert_eq!(
        two.remove(&name("db")).unwrap_err().message,
        "the volume db is in use on another node: n1"
    );
    assert_eq!(
        one.remove(&name("db")).unwrap_err().message,
        "the volume db is in use on this node"
    );
    assert!(data.exists());
}

#[test]
fn links_lead_nowhere() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    let data = filled(&volumes, "db");
    let other = filled(&volumes, "other");
    symlink(&other, data.join("dir/out")).unwrap();
    volumes
        .regroup(
            &handle("db"),
            &Dir::at(&data).unwrap(),
            data.metadata().unwrap().gid(),
        )
        .unwrap();

    let is_shared = |top: &Path| top.join("dir").metadata().unwrap().mode() & 0o2770 == 0o2770;
    assert_eq!((is_shared(&data), is_shared(&other)), (true, false));
    assert_eq!(
        volumes
            .path(&handle("pulsar.volumes:/volumes/db/data/dir/out"))
            .unwrap_err()
            .kind,
        Kind::Invalid
    );

    fs::rename(&data, data.with_extension("old"))
        .and_then(|()| symlink("../other/data", &data))
        .unwrap();
    assert_eq!(
        volumes
            .lend(&handle("db"), "docker-1", Duration::MAX)
            .unwrap_err()
            .kind,
        Kind::Invalid
    );

    volumes.remove(&name("db")).unwrap();
    assert_eq!(
        (remains(&fake), other.join("dir/file").exists()),
        (vec!["other".into()], true)
    );
}

#[test]
fn the_trash_takes_any_depth() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    let top = Dir::at(&filled(&volumes, "deep")).unwrap();
    (0..=DEPTH_MAX).fold(top, |dir, _| dir.make("d").unwrap());
    assert!(
        volumes
            .create(&name("new"), &sized(), Some(&handle("deep")))
            .unwrap_err()
            .message
            .contains("levels")
    );
    volumes.remove(&name("deep")).unwrap();
    assert!(remains(&fake).is_empty());
}

#[test]
fn tidy_spares_a_builder_at_work() {
    let fake = Fake::new();
    filled(&fake.node("n1"), "db");
    let top = fake.node("n1").top(FS_NAME).unwrap();
    let new = format!("{NEW}{}", new_id().unwrap());
    let file = top.make(&new).and_then(|home| home.create(SPEC)).unwrap();
    assert!(try_lock(&file).unwrap());
    top.make(".trash-of-a-user").unwrap();
    assert_eq!(remains(&fake), [&new, ".trash-of-a-user", "db"]);
}

#[test]
fn unfinished_volumes_go_without_other_trash() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    filled(&volumes, "huge");
    volumes.remove(&name("huge")).unwrap();

    let top = volumes.top(FS_NAME).unwrap();
    let names = || Vec::from_iter(top.names().unwrap().flatten());
    let trash = names();
    sized()
        .write(
            &top.make(format!("{NEW}{}", new_id().unwrap()))
                .and_then(|home| home.create(SPEC))
                .unwrap(),
        )
        .unwrap();
    volumes.tidy_unfinished(FS_NAME).unwrap();
    assert_eq!(names(), trash);
}

#[test]
fn tidy_spares_what_has_left_the_trash() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    let data = filled(&volumes, "db");
    let top = fake.dir(FS_NAME).join(TOP);
    for number in 0..20 {
        fs::write(data.join(number.to_string()), "").unwrap();
    }

    volumes.remove(&name("db")).unwrap();
    let trash = fs::read_dir(&top).unwrap().next().unwrap().unwrap().path();
    meet_after(
        6,
        move || fs::rename(trash, top.join("db")).unwrap(),
        || volumes.tidy(FS_NAME).unwrap(),
    );
    assert!(fs::read_dir(data).unwrap().count() >= 15);
}

#[test]
fn a_volume_regains_its_quota() {
    let fake = Fake::new();
    let data = filled(&fake.node("n1"), "db");
    fake.state().limits.clear();
    fake.node("n1")
        .lend(&handle("db"), "docker-1", Duration::MAX)
        .unwrap();
    assert_eq!(limit_of(&fake, &data), SIZE);
}

#[test]
fn a_removal_needs_no_space() {
    for steps in 0.. {
        let fake = Fake::new();
        let volumes = fake.node("n1");
        let [_, kept] = ["gone", "kept"].map(|name| filled(&volumes, name).join("dir/file"));
        IS_FULL.set(true);

        let has_crashed = crash_after(steps, || volumes.remove(&name("gone")).unwrap());
        remains(&fake);
        volumes.remove(&name("gone")).unwrap();
        assert_eq!(
            (remains(&fake), kept.exists()),
            (vec!["kept".into()], true),
            "step {steps}"
        );

        IS_FULL.set(false);
        if !has_crashed {
            break;
        }
    }
}

#[test]
fn a_clone_without_space_leaves_nothing() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    filled(&volumes, "old");
    IS_FULL.set(true);
    let error = volumes
        .create(&name("new"), &sized(), Some(&handle("old")))
        .unwrap_err();
    assert_eq!(remains(&fake), ["old"]);
    assert!(error.message.contains("pulsar status"), "{error}");
}

#[test]
fn a_full_file_system_empties_its_trash() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    filled(&volumes, "db");
    volumes.remove(&name("db")).unwrap();
    let top = volumes.top(FS_NAME).unwrap();
    let new = format!("{NEW}{}", new_id().unwrap());
    sized()
        .write(&top.make(&new).and_then(|home| home.create(SPEC)).unwrap())
        .unwrap();
    IS_FULL.set(true);
    assert!(remains(&fake).is_empty());
}

#[test]
fn a_crashed_clone_leaves_without_space() {
    for (steps, tidy_steps) in
        (0..40).flat_map(|steps| [3, 6, 9].map(|tidy_steps| (steps, tidy_steps)))
    {
        let fake = Fake::new();
        let volumes = fake.node("n1");
        filled(&volumes, "old");
        IS_FULL.set(true);
        crash_after(steps, || {
            assert!(
                volumes
                    .create(&name("new"), &sized(), Some(&handle("old")))
                    .is_err()
            )
        });
        crash_after(tidy_steps, || volumes.tidy_unfinished(FS_NAME).unwrap());
        assert_eq!(remains(&fake), ["old"], "steps {steps} and {tidy_steps}");
        IS_FULL.set(false);
    }
}

#[test]
fn a_resize_without_space_names_its_effect() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    let data = filled(&volumes, "db");
    IS_FULL.set(true);
    assert!(
        volumes
            .resize(&name("db"), Some(SIZE_MIN))
            .unwrap_err()
            .message
            .starts_with("the new size holds")
    );
    assert_eq!(limit_of(&fake, &data), Some(SIZE_MIN));
}

#[test]
fn a_clone_gets_the_true_size() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    let dir = filled(&volumes, "old").metadata().unwrap().ino();
    volumes.daemon.limit(FS_NAME, dir, Some(1 << 30)).unwrap();
    volumes
        .create(&name("new"), &Spec::default(), Some(&handle("old")))
        .unwrap();
    assert_eq!(
        limit_of(&fake, &volumes.path(&handle("new")).unwrap()),
        Some(1 << 30)
    );
}

#[test]
fn other_file_systems_are_remembered() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    assert_eq!(
        volumes
            .create(&name("fast:db"), &sized(), None)
            .unwrap_err()
            .kind,
        Kind::NotFound
    );

    fs::create_dir(fake.dir("fast")).unwrap();
    filled(&volumes, "fast:db");
    assert_eq!(volumes.filesystems().unwrap(), [FS_NAME, "fast"]);
    assert_eq!(
        (
            volumes.list("fast").unwrap(),
            volumes.list(FS_NAME).unwrap()
        ),
        (vec![(name("fast:db"), sized())], vec![])
    );
}

#[test]
fn a_restore_keeps_removals_and_tenants_out() {
    let fake = Fake::new();
    let one = fake.node("n1");
    let two = fake.node("n2");
    let data = ["db", "db2"].map(|name| filled(&one, name));
    let is_busy = |text| {
        let lent = two.lend(&handle(text), "docker-1", Duration::MAX).map(drop);
        two.daemon.release(FS_NAME, "docker-1").unwrap();
        lent.is_err_and(|error| error.kind == Kind::Busy)
    };
    for (path, expected) in [
        ("/", [true, true]),
        ("/volumes", [true, true]),
        ("/volumes/db", [true, false]),
        ("/a", [false; 2]),
    ] {
        let _restore = one.announce_restore(FS_NAME, Path::new(path)).unwrap();
        assert_eq!(["db", "db2"].map(is_busy), expected, "{path}");
    }

    let _restore = one.announce_restore(FS_NAME, Path::new("")).unwrap();
    assert_eq!(two.remove(&name("db")).unwrap_err().kind, Kind::Busy);
    assert_eq!(
        two.create(&name("new"), &sized(), None).unwrap_err().kind,
        Kind::Busy
    );
    assert!(data[0].join("dir/file").exists() && fake.state().tenancies.len() == 1);
    fake.state().tenancies[0].1.is_up = false;
    two.remove(&name("db")).unwrap();
}

#[test]
fn no_clone_outlasts_a_restore() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    filled(&volumes, "old");
    let top = fake.dir(FS_NAME).join(TOP);
    let restore = move || {
        let new = fs::read_dir(top)
            .unwrap()
            .flatten()
            .find(|entry| entry.file_name() != "old")
            .unwrap();
        fs::remove_file(new.path().join(SPEC)).unwrap();
    };

    meet_after(16, restore, || {
        assert!(
            volumes
                .create(&name("new"), &sized(), Some(&handle("old")))
                .is_err()
        )
    });
    assert_eq!(remains(&fake), ["old"]);
}

#[test]
fn no_path_bypasses_an_exclusive_volume() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    let claimed = |mode: &str| Spec {
        kubernetes: Some(serde_json::json!({ "modes": [mode] })),
        ..sized()
    };
    let specs = [
        Spec {
            is_exclusive: true,
            ..sized()
        },
        claimed("ReadWriteOncePod"),
        claimed("ReadWriteMany"),
        sized(),
    ];

    // No mount succeeds there, so the test needs no root.
    let target = fake.dir(FS_NAME).join("absent");
    for (number, spec) in specs.iter().enumerate() {
        volumes
            .create(&name(&format!("v{number}")), spec, None)
            .unwrap();
        fs::create_dir(
            volumes
                .path(&handle(&format!("v{number}")))
                .unwrap()
                .join("dir"),
        )
        .unwrap();

        let is_refused = |below: &str, option: &str| {
            let handle = handle(&format!("{FS_NAME}:/volumes/v{number}{below}"));
            volumes
                .mount_directory(&handle, &target, vec![option.into()])
                .unwrap_err()
                .message
                .contains("exclusive volume")
        };
        assert_eq!(
            ["", "/data", "/data/dir"].map(|below| is_refused(below, "rw")),
            [number < 2; 3]
        );
        assert!(!is_refused("/data", "ro"));
    }
}

#[test]
fn a_lost_change_of_group_is_repeated() {
    let volumes = Fake::new().node("n1");
    let data = filled(&volumes, "db");
    let file = data.join("dir/file");
    let group = data.metadata().unwrap().gid();
    let lost = file.clone();
    let loss = move || fs::set_permissions(lost, fs::Permissions::from_mode(0o600)).unwrap();
    meet_after(0, loss, || {
        volumes
            .regroup(&handle("db"), &Dir::at(&data).unwrap(), group)
            .unwrap()
    });
    assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o660);
}

/// Like `filled`, for a claim of Kubernetes.
fn claimed(volumes: &Volumes, text: &str) -> PathBuf {
    let data = filled(volumes, text);
    let spec = Spec {
        kubernetes: Some(serde_json::json!({})),
        ..sized()
    };
    let file = fs::File::create(data.with_file_name(SPEC)).unwrap();
    spec.write(&file).unwrap();
    data
}

/// Creates the volume of a claim that was deleted some hours ago.
fn removed_before(fake: &Fake, text: &str, hours: u64) {
    let volumes = &*fake.node("n1");
    let data = claimed(volumes, text);
    let home = data.parent().unwrap();
    let time = crate::clock::unix_seconds() - hours * 3600;
    let entry = format!(".removed-{time}-{}-{text}", new_id().unwrap());
    fs::rename(home, home.with_file_name(entry)).unwrap();

    for removed in volumes.removed(FS_NAME).unwrap() {
        let running = Duration::from_secs(hours * 3600);
        fake.state().timers.entry(removed.key()).or_insert(running);
    }
}

/// The date steps by minutes to decades in both directions, also before the removal.
#[test]
fn no_date_shortens_the_retention() {
    let hour = Duration::from_secs(3600);
    let sizes_s = [0, 120, 4 * 86_400, 1_000_000_000];
    let errors_s = Vec::from_iter(sizes_s.into_iter().flat_map(|size_s| [size_s, -size_s]));
    for at_removal_s in &errors_s {
        let fake = Fake::new();
        let volumes = fake.node("n1");
        filled(&volumes, "db");
        fake.state().date_error_s = *at_removal_s;
        volumes.retire(&name("db")).unwrap();
        let key = volumes.removed(FS_NAME).unwrap()[0].key();
        let is_kept = |running, error_s| {
            fake.state().timers.insert(key, running);
            fake.state().date_error_s = error_s;
            volumes.expire(FS_NAME).unwrap();
            !volumes.removed(FS_NAME).unwrap().is_empty()
        };

        for error_s in &errors_s {
            assert!(
                is_kept(71 * hour, *error_s),
                "{at_removal_s}, then {error_s}"
            );
        }
        assert!(!is_kept(72 * hour, 8 * 86_400), "{at_removal_s}");
    }
}

#[test]
fn removed_volumes_go_oldest_first() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    for (text, hours) in [("a", 1), ("b", 2), ("c", 71), ("d", 73)] {
        removed_before(&fake, text, hours);
    }
    fake.state().used_bytes = 10;
    fake.state().space.size_bytes = 100;
    let left_at = |free_bytes| {
        fake.state().space.free_bytes = free_bytes;
        volumes.expire(FS_NAME).unwrap();
        String::from_iter(
            volumes
                .removed(FS_NAME)
                .unwrap()
                .iter()
                .map(|removed| removed.name.name()),
        )
    };

    assert_eq!(left_at(20), "cba");
    assert_eq!(left_at(19), "ba");
    IS_FULL.set(true);
    assert_eq!(left_at(0), "");
    IS_FULL.set(false);
    assert!(remains(&fake).is_empty());
}

#[test]
fn dockers_volumes_outlast_a_full_pool() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    filled(&volumes, "db");
    volumes.retire(&name("db")).unwrap();
    claimed(&volumes, "job");
    volumes.retire(&name("job")).unwrap();
    fake.state().used_bytes = 1;
    fake.state().space.size_bytes = 100;

    volumes.expire(FS_NAME).unwrap();
    let left = volumes.removed(FS_NAME).unwrap().into_iter();
    assert_eq!(Vec::from_iter(left.map(|left| left.name)), [name("db")]);
}

#[test]
fn an_outage_costs_no_removed_volume() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    claimed(&volumes, "db");
    volumes.retire(&name("db")).unwrap();
    fake.state().space.size_bytes = 100;

    for (is_partial, left) in [(true, 1), (false, 0)] {
        fake.state().space.is_partial = is_partial;
        volumes.expire(FS_NAME).unwrap();
        assert_eq!(volumes.removed(FS_NAME).unwrap().len(), left);
    }
}

#[test]
fn an_undelete_replaces_no_volume() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    let longest = name(&"a".repeat(200));
    filled(&volumes, longest.name());
    volumes.retire(&longest).unwrap();
    volumes.create(&longest, &Spec::default(), None).unwrap();
    let removed = volumes.removed(FS_NAME).unwrap().remove(0);
    assert_eq!(
        volumes.undelete(&removed, &longest).unwrap_err().kind,
        Kind::Exists
    );

    volumes.undelete(&removed, &name("old")).unwrap();
    let data = volumes.path(&handle("old")).unwrap();
    assert!(data.join("dir/file").exists());
    assert_eq!(limit_of(&fake, &data), SIZE);

    volumes.set_retention(Duration::ZERO).unwrap();
    volumes.retire(&longest).unwrap();
    assert_eq!(remains(&fake), ["old"]);
}

#[test]
fn a_passing_lack_deletes_no_volume() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    removed_before(&fake, "db", 1);
    fake.state().space.size_bytes = 100;

    let of_other_node = trash::TrashLock::try_take(&volumes.top(FS_NAME).unwrap());
    volumes.expire(FS_NAME).unwrap();
    drop(of_other_node);

    fake.state().freeing_bytes = 20;
    volumes.expire(FS_NAME).unwrap();
    assert_eq!(volumes.removed(FS_NAME).unwrap().len(), 1);
}

/// The other node gets a moment for its change, while this one has read the old description.
#[test]
fn two_changes_of_a_volume_both_stay() {
    let fake = Fake::new();
    let volumes = fake.node("n1");
    filled(&volumes, "db");
    let other = fake.node("n2");
    let (sender, ended) = std::sync::mpsc::channel();
    let ended = std::rc::Rc::new(ended);
    let early = ended.clone();
    let rival = move || {
        std::thread::spawn(move || {
            other.resize(&name("db"), Some(SIZE_MIN)).unwrap();
            sender.send(()).unwrap();
        });
        let _ = early.recv_timeout(Duration::from_millis(300));
    };

    meet_after(0, rival, || {
        let change = |spec: &mut Spec| spec.is_exclusive = true;
        volumes.update(&name("db"), &change).unwrap();
    });
    let _ = ended.recv();
    let spec = volumes.spec(&name("db")).unwrap();
    assert!(spec.is_exclusive);
    assert_eq!(spec.size_bytes, Some(SIZE_MIN));
}
