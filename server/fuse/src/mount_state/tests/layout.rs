//! Holds the words in the shared memory to the contract. A daemon or a descriptor keeper of another
//! version reads them.

use crate::mount_state::*;

/// A sample of each fact, with its name in the contract.
fn samples() -> Vec<(&'static str, Fact)> {
    let node = 0xa1;
    let handle = 0xa2_0000;
    let ino = Ino(0xa3);
    let generation = 0xa4;
    let program = Program(0xa5);
    let process = 0xa6;
    let session = 0xa7;
    let owner = 0xa8;
    let at = Ticks(0xa9);

    let greeting = Greeting {
        version: (7, 31),
        flags: 0xb1,
    };
    let lock = |space, kind| {
        let target = LockTarget {
            object: ObjectId::Inode(ino.0),
            space,
        };
        let range = LockRange {
            start: 0xb2,
            end: 0xb3,
        };
        Fact::Lock(Claim {
            target,
            owner,
            range,
            kind,
            pid: process,
        })
    };
    let unreported = |generation, at_close, at_rename| {
        let report = Report {
            generation,
            at_close,
            at_rename,
        };
        Fact::Unreported { ino: ino.0, report }
    };
    let seen = Seen {
        ino,
        generation,
        program,
        is_replaced: true,
    };

    vec![
        ("greeted, recent", Fact::Greeted(greeting)),
        ("open", Fact::Open { handle, node }),
        ("owner", Fact::Owner { handle, owner }),
        ("owes", Fact::Owes { handle }),
        (
            "runs",
            Fact::Runs {
                node,
                handle,
                version: 7,
                process: 9,
            },
        ),
        (
            "unguarded",
            Fact::Unguarded {
                node,
                after: Epoch(7),
            },
        ),
        ("stored", Fact::Stored { node }),
        ("helper", Fact::Helper { key: 0xb5 }),
        ("proxy", Fact::Proxy { ino: Ino(node) }),
        ("failed", Fact::Failed { handle }),
        ("holder", Fact::Holder { handle, program }),
        (
            "spoiled",
            Fact::Spoiled {
                node,
                handle,
                is_shared: true,
            },
        ),
        (
            "lost lock",
            Fact::LostLock {
                ino,
                handle,
                program,
            },
        ),
        ("seen", Fact::Seen(seen)),
        (
            "witness",
            Fact::Affected {
                ino,
                generation,
                program,
                at,
            },
        ),
        ("untold", Fact::Untold { process, at, ino }),
        ("flock to read", lock(LockSpace::Flock, LockKind::Read)),
        (
            "record lock to write",
            lock(LockSpace::Record, LockKind::Write),
        ),
        ("unsaved", Fact::Unsaved { ino: ino.0 }),
        (
            "unsaved by the driver",
            Fact::UnsavedByDriver { ino: ino.0 },
        ),
        (
            "unreported, of a generation",
            unreported(Some(generation), false, false),
        ),
        ("unreported, at close", unreported(None, true, false)),
        ("unreported, at rename", unreported(None, false, true)),
        (
            "author",
            Fact::Author {
                ino: ino.0,
                session,
                at: at.0,
            },
        ),
        (
            "blocked",
            Fact::Blocked {
                session,
                at: at.0,
                ino,
            },
        ),
        (
            "mapper",
            Fact::Mapper {
                node,
                handle,
                process,
            },
        ),
        (
            "stamp",
            Fact::Stamp {
                node,
                changed: (0xb5, 0xb6),
            },
        ),
        (
            "unserved",
            Fact::Unserved {
                at,
                is_stop: true,
                signature: 0xbc,
            },
        ),
        ("resumed", Fact::Resumed { at, first: 0xb8 }),
        (
            "shows",
            Fact::Shows {
                fs: 0xbb,
                root: ino,
            },
        ),
        (
            "watched",
            Fact::Watched {
                node,
                version: 0xbd,
                changed: (0xb5, 0xb6),
            },
        ),
        (
            "kept",
            Fact::Kept {
                ino,
                generation: 0xbe,
            },
        ),
        (
            "echo",
            Fact::Echo(LastEcho {
                process: 0xc1,
                namespace: 0xc2,
            }),
        ),
        (
            "followed",
            Fact::Followed {
                writer: NodeId(0xd1),
                words: [0xd2, 0xd3, 0xd4, 0xd5],
            },
        ),
        (
            "unswept",
            Fact::Unswept {
                since_ns: 0xd6,
                concern: Concern::All,
            },
        ),
        ("missed", Fact::Missed { at_s: 0xd7 }),
        ("closed", Fact::Closed { handle }),
        ("abandoned", Fact::Abandoned { ino, handle }),
        (
            "failed stores",
            Fact::FailedWriteback {
                ino,
                failure: WritebackFailure::OverQuota,
            },
        ),
        ("recorded", Fact::Recorded { ino: ino.0 }),
        (
            "stranded lock",
            Fact::StrandedLock(StrandedLock {
                program,
                ino,
                device: Some(linux::Device(0xb9, 0xba)),
            }),
        ),
        ("hidden root", Fact::HiddenRoot),
        ("pinned", Fact::Pinned(SnapshotPoint(0xb7))),
        ("mixed numbers", Fact::Numbered(Numbering::Mixed)),
        ("portable numbers", Fact::Numbered(Numbering::Portable)),
    ]
}

/// The slots that one action fills in an empty mount state.
fn slots_after(action: impl FnOnce(&MountState)) -> Vec<Words> {
    let state = MountState::create().unwrap();
    action(&state);
    let slots = state.slots.as_ref().unwrap();
    used(slots).map(|(_, words)| words).collect()
}

#[test]
fn the_mount_state_keeps_its_words() {
    let mut lines = Vec::new();
    for (name, fact) in samples() {
        assert_eq!(Fact::decode(fact.encode()), Some(fact));
        lines.push(format!("fact: {name} = {:x?}", fact.encode()));
    }

    let inodes = [
        ("a file", true, None),
        ("pages", false, None),
        ("a symlink", false, Some(fs::FileKind::Symlink)),
    ];
    for (name, is_file, kind) in inodes {
        let inode = Known {
            node: 0xa1,
            generation: 0xa2,
            lookups: 0xa3,
            is_file,
            kind,
            has_pages: !is_file,
        };
        let slots = slots_after(|state| state.know(&mut None, inode));
        lines.push(format!("known inode: {name} = {slots:x?}"));
    }

    let name = Vec::from_iter(1..=50).into();
    let cached = CachedName {
        directory: 0xa1,
        name,
        node: 0xa2,
        is_directory: true,
    };
    let slots = slots_after(|state| _ = state.note_name(&cached));
    lines.push(format!("cached name = {slots:x?}"));

    let anchored = Anchored {
        anchor: cluster::config::DirectoryId {
            ino: 0xa2,
            generation: 0xa3,
        },
        old: Some((SnapshotPoint(0xa4), Ino(0xa5))),
    };
    let slots = slots_after(|state| _ = state.note_anchored(0xa1, anchored));
    lines.push(format!("anchored node = {slots:x?}"));

    let state = MountState::create().unwrap();
    state.note_name(&cached);
    state.note_epoch(Epoch(0xa1));
    state.note_crashes(0xa2);
    state.sign(0xa3);
    lines.push(format!("head = {:x?}", state.slots.unwrap().read(0)));
    contract::check("mount-state", lines);
}

#[test]
fn each_fact_has_a_sample() {
    let kinds = Vec::from_iter(
        samples()
            .iter()
            .map(|(_, fact)| std::mem::discriminant(fact)),
    );
    for kind in 0..=u8::MAX {
        for word in [0, 1] {
            if let Some(fact) = Fact::decode([kind.into(), word, word, word, word]) {
                assert!(
                    kinds.contains(&std::mem::discriminant(&fact)),
                    "add {fact:?}"
                );
            }
        }
    }
}
