//! Tests of version 1. The release 1.0.0-rc.4 has written the files in `streams`, from two
//! snapshots between which names have moved, changed their types, and got holes and links.

use super::*;
use crate::transfer::receive::legacy::Tree;
use crate::transfer::record::Record;

/// The first snapshot, and the changes up to the second one.
const WHOLE: &[u8] = include_bytes!("streams/whole-1.stream");
const CHANGES: &[u8] = include_bytes!("streams/changes-1.stream");
/// Each snapshot as a whole stream of version 2.
const FIRST: &[u8] = include_bytes!("streams/first-2.stream");
const SECOND: &[u8] = include_bytes!("streams/second-2.stream");

fn listing(sandbox: &Sandbox) -> Listing {
    of_directory(&sandbox.copy(), sandbox.rights())
}

fn with(stream: &[u8]) -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.receive(stream).unwrap();
    sandbox
}

#[test]
fn stored_streams_arrive_equal() {
    let sandbox = with(WHOLE);
    assert_eq!(listing(&sandbox), listing(&with(FIRST)));
    sandbox.receive(CHANGES).unwrap();
    assert_eq!(listing(&sandbox), listing(&with(SECOND)));

    let text = std::fs::read_to_string(sandbox.copy().join("b/text")).unwrap();
    assert!(text.ends_with("1999\n2000\nmore\n"));
}

#[test]
fn a_cut_stream_continues_in_place() {
    let wanted = listing(&with(SECOND));
    for cut in (0..CHANGES.len()).step_by(50) {
        let sandbox = with(FIRST);
        let error = sandbox.receive_in_place(&CHANGES[..cut]).unwrap_err();
        assert!(error.is_of_stream(), "{error}");
        sandbox.receive_in_place(CHANGES).unwrap();
        assert_eq!(listing(&sandbox), wanted, "cut at {cut}");
    }
}

#[test]
fn no_death_spoils_a_stored_stream() {
    let wanted = listing(&with(SECOND));
    for calls in 0.. {
        let sandbox = with(WHOLE);
        CALLS_LEFT.set(Some(calls));
        let lived = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            sandbox.receive(CHANGES).unwrap();
        }));
        CALLS_LEFT.set(None);
        match lived {
            Ok(()) => return assert!(calls > 20, "{calls}"),
            Err(death) if death.is::<Death>() => {}
            Err(panic) => std::panic::resume_unwind(panic),
        }

        let mut target = Target::open(&sandbox.copy(), NO_SYNC).unwrap();
        if target.state.has_arrived() {
            complete(&mut target).unwrap();
        } else if target.state.current.as_ref().unwrap().name == "a" {
            receive(&mut target, CHANGES).unwrap();
        }
        assert_eq!(listing(&sandbox), wanted, "after {calls} calls");
    }
}

#[test]
fn no_other_version_continues_a_stream() {
    let sandbox = Sandbox::new();
    sandbox.receive(&WHOLE[..WHOLE.len() - 1]).unwrap_err();
    let error = sandbox.receive(FIRST).unwrap_err().to_string();
    assert!(error.contains("in version 1, or drop it"), "{error}");
}

/// Applies the records of any stream of version 1, whatever the target has received.
fn apply(target: &Target<'_>, stream: &[u8]) -> Result<()> {
    target.clear(STAGING)?;
    let mut stream = Decoder::open(stream)?.0;
    let mut tree = Tree::new(&target.root, &target.own, STAGING).unwrap();
    loop {
        match stream.record()? {
            Record::End => return target.clear(STAGING),
            record => tree.apply(&record)?,
        }
    }
}

/// No file system takes such a long symbolic link.
#[test]
fn force_skips_a_refused_file_for_good() {
    let sandbox = Sandbox::new();
    let receive = |may_skip, records: &[Record]| {
        let mut encoder = Encoder::default();
        let subject = Subject::default();
        assert!(
            [
                &[Record::Begin(subject.clone(), 0)],
                records,
                &[Record::End]
            ]
            .concat()
            .iter()
            .all(|own| encoder.add(own))
        );

        let mut target = Target::open(&sandbox.copy(), NO_SYNC)?;
        target.may_skip = may_skip;
        target
            .receive(&mut Decoder::open(&encoder.bytes[..])?.0, &subject, 0)
            .map(|omissions| omissions.skipped.map(|all| all.0))
    };

    let make = |name, kind, target: &str| {
        Record::Make(
            path(name),
            NewInode {
                kind,
                rdev: 0,
                target: path(target).0,
            },
        )
    };
    let records = [
        make("bad", FileKind::Symlink, &"x".repeat(5000)),
        make("good", FileKind::File, ""),
    ];
    assert!(matches!(
        receive(false, &records),
        Err(ReceiveError::File(..))
    ));
    assert_eq!(receive(true, &records).unwrap(), Some(1));
    assert!(sandbox.copy().join("good").exists());
    assert_eq!(
        receive(
            false,
            &[
                &records[..],
                &[Record::Facts(path("bad"), Facts::default())]
            ]
            .concat()
        )
        .unwrap(),
        Some(1)
    );

    let beyond = [
        Record::Facts(path("bad"), Facts::default()),
        Record::Write(path("good"), i64::MAX as u64, "x".into()),
    ];
    assert_eq!(
        receive(false, &[records.clone(), beyond].concat()).unwrap(),
        Some(1)
    );
    assert!(!sandbox.copy().join("good").exists());

    // The stream continues, so these records follow the four that the target has.
    let then = |last: &[Record]| receive(false, &[&records[..], &records, last].concat());
    let skipped = [
        Record::Write(path("bad"), 0, "x".into()),
        Record::Remove(path("bad/below")),
    ];
    assert_eq!(then(&skipped).unwrap(), Some(1));

    let linked = [
        make("one", FileKind::File, ""),
        Record::Hold(path("one"), 6),
        Record::Put(path("bad/other"), 6),
    ];
    let skipped = [&skipped[..], &linked].concat();
    assert_eq!(then(&skipped).unwrap(), Some(1));

    let moved = [
        make("tree", FileKind::Directory, ""),
        Record::Take(path("tree"), 7),
        Record::Put(path("bad/tree"), 7),
    ];
    assert!(matches!(
        then(&[&skipped[..], &moved].concat()),
        Err(ReceiveError::File(..))
    ));

    let stays = [
        make("dir", FileKind::Directory, ""),
        Record::Write(path("dir"), 0, "x".into()),
    ];
    assert!(matches!(
        then(&[&skipped[..], &stays].concat()),
        Err(ReceiveError::Target(..))
    ));
}

/// The target has a symbolic link to a directory beside it, and one to a file there.
#[test]
fn no_record_reaches_outside_the_target() {
    let sandbox = Sandbox::new();
    let outside = sandbox.0.0.join("outside");
    let rights = sandbox.rights();
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("f"), "mine").unwrap();

    let before = of_directory(&outside, rights);
    let node = |kind, target: &str| NewInode {
        kind,
        rdev: 0,
        target: path(target).0,
    };
    let facts = Facts {
        mode: 0o777,
        uid: 7,
        xattrs: [(b"user.a".into(), "x".into())].into(),
        ..Facts::default()
    };
    let absolute = outside.join("f").display().to_string();
    let leaving = [
        "..",
        "../outside/f",
        "../outside/new",
        &absolute,
        "dir/f",
        "dir/new",
        "dir/../outside/f",
        ".pulsar-receive/x",
    ];

    for text in leaving.into_iter().chain(["file", "dir", "dir/", "dir/."]) {
        let at = || path(text);
        let attempts = [
            vec![Record::Write(at(), 0, "theirs".into())],
            vec![Record::Punch(at(), 0, 2)],
            vec![Record::Facts(at(), facts.clone())],
            vec![Record::Make(at(), node(FileKind::File, ""))],
            vec![Record::Link(at(), path("own"))],
            vec![
                Record::Link(path("alias"), at()),
                Record::Write(path("alias"), 0, "theirs".into()),
            ],
            vec![
                Record::Hold(at(), 1),
                Record::Put(path("alias"), 1),
                Record::Facts(path("alias"), facts.clone()),
            ],
            vec![Record::Hold(path("own"), 1), Record::Put(at(), 1)],
            vec![Record::Take(at(), 1)],
            vec![Record::Remove(at())],
        ];

        for attempt in attempts {
            let links = [("dir", "../outside"), ("file", "../outside/f")]
                .map(|(name, to)| (name, node(FileKind::Symlink, to)));
            let made = links
                .into_iter()
                .chain([("own", node(FileKind::File, ""))])
                .map(|(name, new)| Record::Make(path(name), new));
            let mut encoder = Encoder::default();
            let all = [Record::Begin(Subject::default(), 0)]
                .into_iter()
                .chain(made)
                .chain(attempt.clone())
                .chain([Record::End]);

            assert!(all.into_iter().all(|record| encoder.add(&record)));
            let target = Target::open(&sandbox.copy(), NO_SYNC).unwrap();
            let result = apply(&target, &encoder.bytes);
            assert!(result.is_err() || !leaving.contains(&text), "{attempt:?}");
            assert_eq!(of_directory(&outside, rights), before, "{attempt:?}");

            for name in &["dir", "file", "own", "alias"] {
                tree::remove_all(&target.root, name.as_bytes()).unwrap();
            }
        }
    }
}
