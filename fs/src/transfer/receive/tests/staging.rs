//! Tests of staging, of the last step, and of all that version 2 mends.

mod damage;

use super::*;
use crate::testing::receiver::{self, entry};
use crate::transfer::step::{Comparison, Fate, StreamStep, Was};
use crate::transfer::tests::version;
use crate::transfer::{Difference, Precautions, Request};
use crate::{Caller, FsError};
use std::os::unix::fs::FileExt;

const REPAIR: Purpose = Purpose::Compare(Comparison {
    is_thorough: true,
    mends: true,
});
const VERIFY: Purpose = Purpose::Compare(Comparison {
    is_thorough: true,
    mends: false,
});
const DOUBTS: Purpose = Purpose::Compare(Comparison {
    is_thorough: false,
    mends: true,
});

/// A source, and the copy that it sends to.
struct Sites {
    f: Fixture,
    sandbox: Sandbox,
    scope: Scope,
    exclude: Exclusions,
    last: Option<Snapshot>,
    precautions: Precautions,
    /// The purpose of the streams of a run.
    purpose: Purpose,
}

impl Sites {
    async fn new() -> Sites {
        Sites {
            f: fixture(&[6000]).await,
            sandbox: Sandbox::new(),
            scope: Scope::default(),
            exclude: Exclusions::default(),
            last: None,
            precautions: Precautions::default(),
            purpose: Purpose::Stage,
        }
    }

    fn state(&self) -> TargetState {
        TargetState::of(&self.sandbox.copy()).unwrap()
    }

    fn at(&self, name: &str) -> PathBuf {
        self.sandbox.copy().join(name)
    }

    async fn write(&self, name: &str, bytes: &[u8]) -> crate::Ino {
        let file = self.f.make_at(name, NewNode::File).await;
        self.f
            .write_at(file, 0, bytes)
            .await
            .map(|()| file)
            .unwrap()
    }

    async fn stream(&self, to: &Snapshot, purpose: Purpose, skipped: u64) -> Vec<u8> {
        let state = self.state();
        let from = self
            .last
            .as_ref()
            .filter(|_| !matches!(purpose, Purpose::Compare(_)));
        let subject = Subject {
            from: from.map(version),
            to: version(to),
            dir: self.scope.dir.clone(),
            is_replica: true,
        };
        let header = Header {
            subject,
            purpose,
            exclude: [state.exclude, self.exclude.clone()],
            ..Header::default()
        };
        let request = Request {
            header,
            lacks: state.tally.lacks,
            skipped,
            precautions: self.precautions,
        };
        let (sink, mut batches) = tokio::sync::mpsc::channel(1 << 20);

        self.f
            .fs
            .send_steps((from, to), &self.scope, &request, &sink, &mut |_, _, _| {})
            .await
            .unwrap();
        std::iter::from_fn(|| batches.try_recv().ok())
            .flatten()
            .collect()
    }

    /// Sends a new snapshot, or compares the copy with the last one. Returns the size of the
    /// stream.
    async fn send(&mut self, purpose: Purpose) -> usize {
        let to = self
            .last
            .clone()
            .filter(|_| matches!(purpose, Purpose::Compare(_)))
            .unwrap_or_else(|| self.f.snap());
        let stream = self.stream(&to, purpose, 0).await;
        self.sandbox.receive(&stream).unwrap();
        self.last = Some(to);
        stream.len()
    }

    /// Sends streams as a replication does, until the copy asks for nothing.
    async fn run(&mut self) -> usize {
        let mut bytes = 0;
        for _ in 0..4 {
            if self
                .state()
                .tally
                .lacks
                .values()
                .any(|lack| lack.is_doubted)
            {
                bytes += self.send(DOUBTS).await;
            }

            bytes += self.send(self.purpose).await;
            if self.state().pending() == 0 {
                return bytes;
            }
        }

        panic!("the copy still asks for {:?}", self.state().tally.lacks);
    }

    async fn assert_whole(&mut self, case: &str) {
        assert_equal(
            &self.f,
            self.last.as_ref().unwrap(),
            &self.scope,
            &self.sandbox,
            case,
        )
        .await;

        self.send(VERIFY).await;
        assert_eq!(
            (self.state().differences, self.state().tally.lacks),
            Default::default(),
            "{case}"
        );
    }

    /// Kills the receiver before its first call, then before its second, and so on. It counts anew
    /// after each progress.
    async fn send_with_deaths(&mut self, purpose: Purpose, save_every: Duration) {
        let to = self.f.snap();
        let old = of_directory(&self.sandbox.copy(), self.sandbox.rights());
        let mut calls = 0;
        let mut stream = (u64::MAX, Vec::new());
        loop {
            let before = self.state();
            let position = before.partial().map_or(0, |partial| partial.position);
            // The last step gets no stream.
            if !before.has_arrived() && (stream.0 == u64::MAX || position > stream.0 + 20) {
                stream.1 = self.stream(&to, purpose, position).await;
                stream.0 = position;
            }

            let mut target = Target::open(&self.sandbox.copy(), NO_SYNC).unwrap();
            target.save_every = save_every;
            CALLS_LEFT.set(Some(calls));
            let lived = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                if before.has_arrived() {
                    complete(&mut target)
                } else {
                    receive(&mut target, &stream.1)
                }
            }));

            CALLS_LEFT.set(None);
            match lived {
                Ok(received) => received.unwrap(),
                Err(death) if death.is::<Death>() => {}
                Err(panic) => std::panic::resume_unwind(panic),
            }

            let after = self.state();
            if after.current == Some(version(&to)) {
                break;
            }

            if after.is_in_place() {
                assert!(after.has_arrived() || purpose == Purpose::InPlace);
            } else {
                assert_eq!(
                    of_directory(&self.sandbox.copy(), self.sandbox.rights()),
                    old
                );
            }

            calls = if after == before { calls + 1 } else { 0 };
        }

        self.last = Some(to);
    }
}

fn seeds(usual: u64) -> std::ops::Range<u64> {
    0..std::env::var("FS_TRANSFER_SEEDS").map_or(usual, |seeds| seeds.parse().unwrap())
}

/// Until the last step begins, the copy equals the old snapshot. After it, the copy equals the new
/// one.
#[tokio::test]
async fn no_death_leaves_half_a_copy() {
    for seed in seeds(4) {
        let mut sites = Sites::new().await;
        let mut random = Prng::new(seed);
        let purpose = [Purpose::Stage, Purpose::InPlace][seed as usize % 2];
        let save_every = [SAVE_EVERY, Duration::ZERO][seed as usize / 2 % 2];
        for _ in 0..3 {
            sites
                .f
                .churn(&mut random, 25, sites.sandbox.rights(), &[])
                .await;
            sites.send_with_deaths(purpose, save_every).await;
            sites.assert_whole(&format!("seed {seed}")).await;
            assert_eq!(sites.state().tally.moved_aside, 0, "seed {seed}");
        }
    }
}

/// Odd seeds send a subtree. Some streams break and are dropped, and the exclusions change.
#[tokio::test]
async fn random_steps_arrive_equal() {
    for seed in seeds(8) {
        let mut sites = Sites::new().await;
        let mut random = Prng::new(seed);
        let rights = sites.sandbox.rights();
        let case = format!("seed {seed}");
        for dir in ["sub", "sub/a", "sub/b"] {
            sites.f.make_at(dir, NewNode::Directory).await;
        }

        sites.scope.dir = path(["", "sub"][seed as usize % 2]);
        for round in 0..6 {
            let patterns = if seed % 4 < 2 {
                &[][..]
            } else {
                [&["c", "/a/b", "/sub/a"][..], &["/b/d"]][round / 4]
            };
            sites.exclude =
                Exclusions::new(&Vec::from_iter(patterns.iter().map(ToString::to_string))).unwrap();
            sites.f.churn(&mut random, 40, rights, &["sub"]).await;

            let stream = sites.stream(&sites.f.snap(), Purpose::Stage, 0).await;
            assert!(
                sites
                    .sandbox
                    .receive(&stream[..random.below(stream.len() as u64) as usize])
                    .unwrap_err()
                    .is_of_stream()
            );

            sites.f.churn(&mut random, 10, rights, &["sub"]).await;
            sites
                .send([Purpose::Stage, Purpose::InPlace][round % 2])
                .await;

            let mut wanted = of_snapshot(
                &sites.f,
                sites.last.as_ref().unwrap(),
                &sites.scope.dir,
                rights,
            )
            .await;
            wanted.retain(|at, _| {
                let is_below = |top: &str| {
                    at.names()
                        .take(top.split('/').count())
                        .eq(path(top).names())
                };
                !at.names().any(|name| sites.exclude.has_name(name))
                    && !sites.exclude.paths().any(is_below)
            });

            let mut got = of_directory(&sites.sandbox.copy(), rights);
            // An excluded name can be the first one of its inode.
            for shown in wanted
                .values_mut()
                .chain(got.values_mut())
                .filter(|_| seed % 4 >= 2)
            {
                shown.first = path("");
            }

            assert_eq!(wanted, got, "{case}");
            assert_eq!(sites.state().tally.lacks, Default::default(), "{case}");
        }
    }
}

/// Somebody removes, adds, renames and changes files of the copy, or a stream in place is dropped
/// halfway.
#[tokio::test]
async fn a_repair_mends_any_copy() {
    for seed in seeds(8) {
        let mut sites = Sites::new().await;
        let mut random = Prng::new(seed);
        let rights = Rights {
            flags: false,
            ..sites.sandbox.rights()
        };
        for round in 0..4 {
            sites.f.churn(&mut random, 50, rights, &[]).await;
            if round == 2 {
                let stream = sites.stream(&sites.f.snap(), Purpose::InPlace, 0).await;
                sites
                    .sandbox
                    .receive(&stream[..stream.len() * 9 / 10])
                    .unwrap_err();
                Target::open(&sites.sandbox.copy(), NO_SYNC)
                    .unwrap()
                    .drop_run()
                    .unwrap();
                sites.last = None;
            } else {
                sites.run().await;
            }

            let names = Vec::from_iter(
                of_directory(&sites.sandbox.copy(), rights)
                    .into_keys()
                    .skip(1),
            );
            for _ in 0..names.len().min(5) {
                let at = sites.sandbox.copy().join(OsStr::from_bytes(
                    &names[random.below(names.len() as u64) as usize].0,
                ));
                let is_plain = at.canonicalize().is_ok_and(|real| real == at);
                let file = (is_plain && at.is_file())
                    .then(|| File::options().write(true).open(&at).ok())
                    .flatten();
                let _ = match (random.below(5), file) {
                    _ if !is_plain => continue,
                    (0, Some(file)) => file.write_all_at(b"foreign", random.below(50_000)),
                    (1, Some(file)) => file
                        .set_len(random.below(9000))
                        .and_then(|()| file.set_modified(std::time::UNIX_EPOCH)),
                    (2, _) => std::fs::rename(&at, sites.at("b")),
                    (3, _) => std::fs::hard_link(&at, at.with_file_name("link")),
                    _ => remove_tree(&at),
                };
            }

            sites.send(REPAIR).await;
            sites.f.churn(&mut random, 15, rights, &[]).await;
            sites.run().await;
            sites
                .assert_whole(&format!("round {round} of seed {seed}"))
                .await;
        }
    }
}

#[tokio::test]
async fn a_run_notices_foreign_changes() {
    let mut sites = Sites::new().await;
    sites.f.make_at("d", NewNode::Directory).await;
    let files = [
        sites.write("d/edited", &[1; 9000]).await,
        sites.write("removed", &[2; 9000]).await,
    ];
    sites.write("d/replaced", b"old").await;
    sites.run().await;
    for name in &["d/edited", "d/replaced"] {
        std::fs::write(sites.at(name), "foreign").unwrap();
    }

    std::fs::remove_file(sites.at("removed")).unwrap();
    for file in files {
        sites.f.write_at(file, 9000, b"more").await.unwrap();
    }
    sites.write("new", b"new").await;
    sites
        .f
        .move_to("new", "d/replaced", RenameFlags::Replace)
        .await;
    sites.run().await;

    let aside = |name| std::fs::read(sites.at(".pulsar-receive/aside/s2/d").join(name)).unwrap();
    assert_eq!(
        (
            ["edited", "replaced"].map(aside),
            sites.state().tally.moved_aside
        ),
        ([b"foreign"; 2].map(Vec::from), 2)
    );

    sites.assert_whole("the changed files").await;

    std::fs::remove_dir_all(sites.at("d")).unwrap();
    sites.run().await;
    sites.assert_whole("the emptied copy").await;
}

/// The link breaks, programs fail over to the copy, and then the source returns.
#[tokio::test]
async fn changes_during_a_break_survive() {
    let mut sites = Sites::new().await;
    sites.f.make_at("d", NewNode::Directory).await;
    let edited = sites.write("edited", &[1; 9000]).await;
    sites.write("removed", b"old").await;
    sites
        .f
        .fs
        .link(edited, sites.f.fs.root(), b"link")
        .await
        .unwrap();
    sites.run().await;
    sites.f.write_at(edited, 0, b"source").await.unwrap();
    sites.f.unlink(b"removed").await;
    sites.f.unlink(b"link").await;
    sites
        .f
        .fs
        .rmdir(&Caller::default(), sites.f.fs.root(), b"d")
        .await
        .unwrap();

    let to = sites.f.snap();
    let stream = sites.stream(&to, Purpose::Stage, 0).await;
    sites
        .sandbox
        .receive(&stream[..stream.len() - 1])
        .unwrap_err();

    let names = ["edited", "removed", "link", "d/new"];
    std::fs::remove_file(sites.at("link")).unwrap();
    for name in &names {
        std::fs::write(sites.at(name), "foreign").unwrap();
    }

    let rest = sites
        .stream(
            &to,
            Purpose::Stage,
            sites.state().partial().unwrap().position,
        )
        .await;
    sites.sandbox.receive(&rest).unwrap();
    sites.last = Some(to);
    sites.run().await;

    let kept = |name| {
        let streams = sites
            .at(".pulsar-receive/aside")
            .read_dir()
            .into_iter()
            .flatten();
        streams
            .flat_map(|stream| std::fs::read_to_string(stream.unwrap().path().join(name)))
            .collect::<String>()
    };
    assert_eq!(names.map(kept), ["foreign"; 4]);
    sites.assert_whole("the continued stream").await;
}

#[tokio::test]
async fn a_new_link_unlocks_no_directory() {
    let mut sites = Sites::new().await;
    let dir = sites.f.make_at("d", NewNode::Directory).await;
    let file = sites.write("d/f", b"text").await;
    let locked = Flags {
        is_immutable: sites.sandbox.rights().flags,
        is_append_only: false,
    };
    for ino in [dir, file] {
        sites.f.fs.set_flags(ino, locked).await.unwrap();
    }

    sites.run().await;
    sites.f.fs.set_flags(file, Flags::default()).await.unwrap();
    sites
        .f
        .fs
        .link(file, sites.f.fs.root(), b"link")
        .await
        .unwrap();
    sites.run().await;
    sites.assert_whole("the further name").await;
}

#[tokio::test]
async fn a_whole_stream_ends_old_differences() {
    let mut sites = Sites::new().await;
    sites.write("f", b"text").await;
    sites
        .sandbox
        .receive(&sites.stream(&sites.f.snap(), VERIFY, 0).await)
        .unwrap();
    assert_ne!(sites.state().differences.0, 0);
    sites.run().await;
    assert_eq!(sites.state().differences, Default::default());
}

#[tokio::test]
async fn a_comparison_ignores_excluded_names() {
    let mut sites = Sites::new().await;
    sites.exclude = Exclusions::new(&["/d/scratch".into(), "*.tmp".into()]).unwrap();
    sites.f.make_at("d", NewNode::Directory).await;
    sites.run().await;
    for name in &["d/scratch", "d/x.tmp", "scratch"] {
        std::fs::write(sites.at(name), "mine").unwrap();
    }

    sites.send(REPAIR).await;
    assert_eq!(
        Vec::from_iter(
            sites
                .state()
                .tally
                .lacks
                .into_values()
                .flat_map(|lack| lack.surplus)
        ),
        ["scratch"]
    );
}

/// One byte has rotted in a file with the right size and time. The copy has no state, as after
/// `rsync`.
#[tokio::test]
async fn an_adoption_sends_only_what_differs() {
    let mut sites = Sites::new().await;
    let file = sites.write("large", &[1; 1 << 20]).await;
    for at in 1..4 {
        sites
            .f
            .write_at(file, at << 20, &[1; 1 << 20])
            .await
            .unwrap();
    }

    sites.run().await;
    let large = File::options().write(true).open(sites.at("large")).unwrap();
    let time = large.metadata().unwrap().modified().unwrap();
    large
        .write_all_at(b"x", 3 << 19)
        .and_then(|()| large.set_modified(time))
        .unwrap();
    sites.send(VERIFY).await;

    let note = Note {
        path: "/large".into(),
        reason: "it has other contents".into(),
    };
    assert_eq!(
        (sites.state().differences, sites.state().pending()),
        ((1, vec![note]), 0)
    );

    std::fs::remove_dir_all(sites.at(OWN_DIRECTORY)).unwrap();
    std::fs::write(sites.at("surplus"), "theirs").unwrap();
    let bytes = sites.send(REPAIR).await + sites.run().await;
    assert!((1 << 20..9 << 17).contains(&bytes), "{bytes}");
    assert_eq!(std::fs::read(sites.at("large")).unwrap(), [1; 4 << 20]);
    assert_eq!(
        std::fs::read(sites.at(".pulsar-receive/aside/s2/surplus")).unwrap(),
        b"theirs"
    );
}

/// No file system takes such a long symbolic link.
#[tokio::test]
async fn a_skipped_file_is_tried_again() {
    let mut sites = Sites::new().await;
    sites.f.make_at("d", NewNode::Directory).await;
    sites.run().await;
    let link = sites.f.make_at("d/link", NewNode::Symlink(b"short")).await;
    sites.f.chmod(link, 0o777).await;
    sites.write("d/other", b"text").await;

    let to = sites.f.snap();
    let stream = sites.stream(&to, Purpose::Stage, 0).await;
    let mut encoder = Encoder::of_version(2);
    let (mut stream, beginning) = Decoder::begin(&stream[..]).unwrap();
    encoder.add(&StreamStep::Begin(Box::new(beginning.header), 0));
    while let Ok(mut step) = stream.step() {
        if let StreamStep::Make(
            _,
            NewInode {
                kind: FileKind::Symlink,
                target,
                ..
            },
            ..,
        ) = &mut step
        {
            *target = vec![b'x'; 5000].into();
        }
        encoder.add(&step);
    }

    sites.sandbox.receive(&encoder.bytes).unwrap();
    sites.last = Some(to);
    let lack = &sites.state().tally.lacks[&link.0];
    assert_eq!(
        (
            lack.is_skipped,
            lack.note.as_ref().unwrap().path.as_str(),
            sites.state().pending()
        ),
        (true, "/d/link", 0)
    );

    assert!(sites.at("d/other").exists());
    sites.f.move_to("d", "e", RenameFlags::Replace).await;
    sites.run().await;
    sites.assert_whole("the second try").await;
}

/// The copy has lost an attribute. Only a known refusal excuses that.
#[tokio::test]
async fn a_known_refusal_is_no_difference() {
    let mut sites = Sites::new().await;
    let file = sites.write("f", b"text").await;
    sites
        .f
        .fs
        .set_xattr(file, b"user.a", b"x", xattr::SetMode::Any)
        .await
        .unwrap();
    sites.run().await;
    rustix::fs::removexattr(sites.at("f"), "user.a").unwrap();

    for (known, differences) in [(0, 1), (1, 0)] {
        let mut target = Target::open(&sites.sandbox.copy(), NO_SYNC).unwrap();
        target.state.tally.refused.attributes = known;
        target.save().map(|()| drop(target)).unwrap();
        sites.send(VERIFY).await;
        assert_eq!(sites.state().differences.0, differences);
    }

    sites.f.unlink(b"f").await;
    sites.run().await;
    assert_eq!(sites.state().tally.refused, Refused::default());
}

/// The snapshot keeps a name whose inode is gone, as after a repair and a removal.
#[tokio::test]
async fn a_lost_inode_is_damage() {
    let mut sites = Sites::new().await;
    let victim = sites.write("victim", b"text").await;
    sites.write("other", b"text").await;
    sites.run().await;

    let old = sites.last.clone().unwrap();
    sites.f.unlink(b"victim").await;
    let new = sites.f.snap();
    sites.f.disk.overwrite(
        victim.block(),
        sld::Tag::default(),
        vec![0; cluster::BLOCK_SIZE].into(),
    );
    sites.f.fs.views.lock().clear();
    assert!(
        sites
            .f
            .fs
            .as_of(&old)
            .lookup_path(b"victim")
            .await
            .is_err_and(|error| error.is_damage())
    );

    let lines = sites
        .f
        .fs
        .diff(&old, &new, &Scope::default(), &mut |_, _, _| {})
        .await
        .unwrap();
    assert!(
        lines.contains(&Difference::Removed(path("victim"))),
        "{lines:?}"
    );

    sites.run().await;
    sites.assert_whole("the dead name").await;
    assert_eq!(sites.state().tally.moved_aside, 1);

    sites.sandbox = Sandbox::new();
    sites.last = None;
    sites
        .sandbox
        .receive(&sites.stream(&old, Purpose::Stage, 0).await)
        .unwrap();
    assert!(sites.at("other").exists() && sites.state().tally.lacks[&victim.0].is_skipped);
}

#[tokio::test]
async fn deep_trees_cost_linear_time() {
    let mut sites = Sites::new().await;
    sites.run().await;
    let mut dir = sites.f.fs.root();
    let name = [b'd'; 255];
    for _ in 0..300 {
        dir = sites
            .f
            .fs
            .make(&Caller::default(), dir, &name, NewNode::Directory, 0o755)
            .await
            .unwrap()
            .ino;
    }

    let bytes = sites.run().await;
    assert!(bytes < 300 * 2000, "{bytes}");
    sites.send(VERIFY).await;
    assert_eq!(sites.state().differences.0, 0);
}

#[test]
fn no_step_reaches_outside_the_target() {
    assert!(
        receiver::samples()
            .iter()
            .all(|(pick, steps)| receiver::hostile(*pick, steps))
    );

    let mut accepted = 0;
    for seed in seeds(600) {
        let random = &mut Prng::new(seed);
        let pick = random.below(8) as u8;
        let mut step = |at: u64| {
            // Most names are proper, so that most streams reach their last step.
            let names = if random.below(12) == 0 {
                receiver::NAMES.len() as u64
            } else {
                5
            };
            let entry = entry(
                receiver::NAMES[random.below(names) as usize],
                random.below(7),
            );
            let is_last = random.below(2) == 0;
            let kind = [
                FileKind::File,
                FileKind::Directory,
                FileKind::Symlink,
                FileKind::Fifo,
            ][random.below(4) as usize];
            let new = NewInode {
                kind,
                rdev: 0,
                target: ["../outside", "../outside/f", "../../../../outside/f"]
                    [random.below(3) as usize]
                    .into(),
            };
            let xattrs = [(b"user.a".into(), "x".into())].into();
            let facts = Facts {
                mode: 0o777,
                uid: 7,
                size: random.below(3),
                xattrs,
                flags: Flags {
                    is_immutable: is_last,
                    is_append_only: false,
                },
                ..Facts::default()
            };

            let fate = [
                Fate::Stays,
                Fate::Shares,
                Fate::Waits,
                Fate::Goes,
                Fate::Ends,
                Fate::Aside,
            ][random.below(6) as usize];
            match (random.below(9), pick & 2 != 0) {
                (_, false) if at == 6 && pick < 4 => StreamStep::Named,
                (0 | 1, _) => StreamStep::Down(entry),
                (2, _) => StreamStep::Up(random.below(2) as u32),
                (3, _) => StreamStep::Unreadable(entry, String::new()),
                (4, true) => StreamStep::Listed,
                (5, true) => StreamStep::Sum(random.below(3) << 62, 9, [0; 16]),
                (_, true) => StreamStep::Has(entry, new, facts, is_last),
                (4 | 5, _) if at < 6 && pick < 4 => StreamStep::Old(
                    entry,
                    Some(Was {
                        kind,
                        stamp: None,
                        rights: None,
                    }),
                    fate,
                ),
                (4..8, _) if at < 6 => StreamStep::Make(entry, new, 0, is_last),
                _ if at < 6 => StreamStep::Put(entry, is_last),
                (4 | 5, _) => StreamStep::Write(entry, 0, "theirs".into()),
                (6, _) => StreamStep::Punch(entry, 0, 2),
                _ => StreamStep::Facts(entry, facts),
            }
        };

        accepted += u64::from(receiver::hostile(
            pick,
            &Vec::from_iter((0..12).map(&mut step)),
        ));
    }

    assert!(accepted > seeds(600).end / 3, "{accepted}");
}

/// A restore revives inodes that the copy has already dropped, and the snapshots in between have
/// them without a name.
#[tokio::test]
async fn streams_follow_restores() {
    for seed in 0..std::env::var("FS_TRANSFER_SEEDS").map_or(4, |seeds| seeds.parse().unwrap()) {
        let mut sites = Sites::new().await;
        let mut random = Prng::new(seed);
        let mut taken = Vec::new();
        let rights = sites.sandbox.rights();
        for round in 0..4 {
            for _ in 0..2 {
                sites.f.churn(&mut random, 25, rights, &[]).await;
                taken.push(sites.f.snap());
                if random.below(2) == 0 {
                    sites.run().await;
                }
            }

            let present = sites.f.snap();
            let wanted = &taken[random.below(taken.len() as u64) as usize];
            let means = crate::restore::Means {
                keeps_present: true,
                ..Default::default()
            };
            let plan = sites
                .f
                .fs
                .plan_restore((wanted, &present), &sites.scope, means, &mut |_, _, _| {})
                .await
                .unwrap();

            assert_eq!(
                sites
                    .f
                    .fs
                    .restore(&plan, &|| true, &mut |_, _, _| {})
                    .await
                    .unwrap()
                    .failures,
                []
            );

            sites.run().await;
            sites
                .assert_whole(&format!("seed {seed}, round {round}"))
                .await;
        }
    }
}
