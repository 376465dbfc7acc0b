//! Holds the bytes that keep a snapshot on a disk to the contract.

use super::*;
use crate::Time;
use crate::store::inode::Age;

/// The bytes that are not zero, in runs that begin with their offsets.
fn runs(bytes: &[u8]) -> String {
    let mut text = format!("{} bytes", bytes.len());
    let mut offset = 0;
    for run in bytes.split(|byte| *byte == 0) {
        if !run.is_empty() {
            text += &format!(", at {offset} {run:02x?}");
        }
        offset += run.len() + 1;
    }
    text
}

#[test]
fn snapshots_keep_their_stored_bytes() {
    let start = BlockNo::unpack(0x11_0000_1200);
    let elsewhere = BlockNo::unpack(0x13_0000_1400);
    let key = key_of(start);
    let mut lines = vec![format!("history key = {key:#x}")];

    for (name, place) in [
        ("copy", ArchivePlace::Copy(elsewhere)),
        ("stays", ArchivePlace::Stays),
        ("lost", ArchivePlace::Lost),
        ("returned", ArchivePlace::Returned),
    ] {
        let record = Record {
            blocks: Extent { start, len: 3 },
            first: SnapshotPoint(0x2122_2324),
            last: SnapshotPoint(0x3132_3334),
            place,
            kind: Kind::Data,
            offset: 0x4142_4344_4546_4748,
        };
        let bytes = record.encode();
        assert_eq!(Record::decode(key, &bytes), Some(record));
        lines.push(format!("history record: {name} = {}", runs(&bytes)));
    }

    let age = Age {
        archive: Some(elsewhere),
        born: SnapshotPoint(0x2122_2324),
        since: SnapshotPoint(0x3132_3334),
        until: Some(SnapshotPoint(0x4142_4344)),
        moved: SnapshotPoint(0),
    };
    let mut inode = Inode::new(
        Ino(start.pack()),
        0x51,
        0o100_644,
        0x52,
        0x53,
        Time::default(),
    );
    inode.age = age;
    inode.project = 0x54;
    let bytes = inode.encode();
    assert_eq!(Age::of(&bytes), age);
    lines.push(format!("removed inode = {}", runs(&bytes)));

    for (name, moved) in [
        ("moved", SnapshotPoint(0x61_6263)),
        ("stray", InodePlace::STRAY),
    ] {
        inode.age.moved = moved;
        let bytes = inode.encode();
        assert_eq!(Age::of(&bytes), inode.age);
        lines.push(format!("{name} inode = {}", runs(&bytes)));
    }

    let mark = mark(0x0100_0000_0000_0f0f, SnapshotPoint(0xff));
    lines.push(format!("mark of a returned block = {mark:#x}"));
    lines.push(format!("tag of a copy = kind {}", Kind::Kept as u8));
    lines.push(format!(
        "tag of a removed inode = kind {}",
        age.kind() as u8
    ));
    contract::check("snapshots-on-disk", lines);
}
