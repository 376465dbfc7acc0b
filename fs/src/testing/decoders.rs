//! The decoders of this crate, for [`cluster::testing::fuzz`].
//!
//! Excludes: damage that spans several blocks (`check::tests::random_damage`).

use crate::acl::Acl;
use crate::ops::xattr;
use crate::store::btree::{Node, VALUE_MAX};
use crate::store::change::Change;
use crate::store::directory::{Bucket, Entry};
use crate::store::extent::Run;
use crate::store::format::{
    ATTRIBUTES_AT, BODY_LEN, NODE_AT, NODE_LEN, magic, put_header, put_u64,
};
use crate::store::{archive, btree, parents};
use crate::testing::receiver;
use crate::transfer::record::{self, Encoder, Record, Subject};
use crate::transfer::step::StreamStep;
use crate::upkeep::dump;
use crate::{Body, ExtentRecord, FileKind, Ino, Inode, Parent, Source, Superblock, Time};
use bytes::Bytes;
use cluster::testing::fuzz::{Decoder, encode, ready, resized, variants};
use cluster::{BLOCK_SIZE, BlockNo, MirrorId};
use sld::Kind;
use sld::testing::MemoryDisk;

const BLOCK: BlockNo = BlockNo::new(MirrorId(1), 5);
const INO: Ino = Ino(BLOCK.pack());
/// The owner of a node. A node in its owner's own block would be a root.
const ABOVE: Ino = Ino(INO.0 + 1);
const PARENT: Parent = Parent {
    dir: 1,
    hash: 2,
    seq: 3,
};
const EXTENT: ExtentRecord = ExtentRecord {
    start: BLOCK,
    len: 9,
    flags: 0,
};
const ATTRIBUTE: &[u8] = b"\x06\x05\0\0\0user.avalue";

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    let kinds = [
        FileKind::File,
        FileKind::Directory,
        FileKind::Symlink,
        FileKind::Fifo,
    ];
    let nodes = [bucket_sample(), EXTENT.encode().into(), vec![1; VALUE_MAX]]
        .map(|value| leaf(&value, NODE_LEN));
    let attributes = [&(ATTRIBUTE.len() as u64).to_le_bytes(), ATTRIBUTE].concat();
    let acl_entries = [1, 2, 4, 8, 16, 32].map(|tag| [tag, 0, 6, 0, 1, 0, 0, 0]);

    vec![
        Decoder::new(
            "superblock",
            superblock,
            [Superblock {
                label: "home".into(),
                ..Superblock::default()
            }
            .encode(BLOCK)],
        ),
        Decoder::new("inode", inode, kinds.map(inode_sample)),
        Decoder::new(
            "tree",
            tree,
            nodes.map(|node| owned(ABOVE, magic::TREE, Kind::Extents, NODE_AT, node.bytes())),
        ),
        Decoder::new("bucket", bucket, [bucket_sample().repeat(2)]),
        Decoder::new("extent", extent, [EXTENT.encode()]),
        Decoder::new(
            "archive",
            archive_record,
            [[&[0; 16][..], &[9, 0, Kind::Data as u8], &[0; 8]].concat()],
        ),
        Decoder::new(
            "parents",
            overflow,
            [owned(INO, magic::PARENTS, Kind::Attribute, 32, &[2, 0])],
        ),
        Decoder::new(
            "xattr",
            attribute_block,
            [owned(
                INO,
                magic::ATTRIBUTES,
                Kind::Attribute,
                ATTRIBUTES_AT,
                &attributes,
            )],
        ),
        Decoder::new(
            "stream-record",
            stream_record,
            variants::<Record>().map(|record| encode(&record)),
        ),
        Decoder::new("stream", stream, [stream_with(&encode(&Record::End))]),
        Decoder::new(
            "acl",
            acl,
            [[&[2, 0, 0, 0], acl_entries.as_flattened()].concat()],
        ),
        Decoder::new(
            "stream-step",
            stream_step,
            variants::<StreamStep>().map(|step| encode(&step)),
        ),
        Decoder::new(
            "change",
            |bytes| Change::decode(bytes).map(drop),
            variants::<Change>().map(|change| encode(&change)),
        ),
        Decoder::new("receiver", steps, receiver::samples().iter().map(encode)),
    ]
}

/// A stream with one record after its beginning.
fn stream_with(record: &[u8]) -> Vec<u8> {
    let mut bytes = Encoder::default().bytes;
    let sum = record::frame(
        &mut bytes,
        &[0; 16],
        &encode(&Record::Begin(Subject::default(), 0)),
    );
    record::frame(&mut bytes, &sum, record);
    bytes
}

fn stream(bytes: &[u8]) -> Option<()> {
    let record = record::Decoder::open(bytes).ok()?.0.record().ok()?;
    assert_eq!(
        postcard::from_bytes(&encode(&record)).ok().as_ref(),
        Some(&record)
    );

    if let Record::Make(path, _) | Record::Remove(path) = record {
        assert!(
            !path.is_proper()
                || path
                    .split()
                    .is_none_or(|(dir, name)| dir.join(&name) == path),
            "{path}"
        );
    }

    Some(())
}

fn stream_record(bytes: &[u8]) -> Option<()> {
    stream(&stream_with(bytes))
}

/// A stream of version 2 with one step after its beginning.
fn stream_step(bytes: &[u8]) -> Option<()> {
    let mut stream = Encoder::of_version(2).bytes;
    let sum = record::frame(
        &mut stream,
        &[0; 16],
        &encode(&StreamStep::Begin(Box::default(), 0)),
    );
    record::frame(&mut stream, &sum, bytes);

    let step = record::Decoder::begin(&stream[..]).ok()?.0.step().ok()?;
    assert_eq!(
        postcard::from_bytes(&encode(&step)).ok().as_ref(),
        Some(&step)
    );
    Some(())
}

fn steps(bytes: &[u8]) -> Option<()> {
    let (pick, steps): (u8, Vec<StreamStep>) = postcard::from_bytes(bytes).ok()?;
    receiver::hostile(pick, &steps).then_some(())
}

fn owner(kind: FileKind) -> Inode {
    Inode::new(INO, 0, kind.mode_bits(), 0, 0, Time::default())
}

/// Builds the start of a block that belongs to an inode.
fn owned(owner: Ino, magic: u32, kind: Kind, at: usize, contents: &[u8]) -> Vec<u8> {
    let mut header = vec![0; at];
    put_header(&mut header, magic, kind, BLOCK);
    put_u64(&mut header, 16, owner.0);
    [&header, contents].concat()
}

fn leaf(value: &[u8], len: usize) -> Node {
    let mut node = Node::empty(0, len);
    for key in [10, 20, 30] {
        node.insert(key, value);
    }
    node
}

fn bucket_sample() -> Vec<u8> {
    let entry = Entry {
        ino: INO,
        generation: 1,
        seq: 1,
        kind: FileKind::File,
        flagged: false,
        slot: 1,
        name: "name".into(),
    };
    Bucket {
        entries: vec![entry],
    }
    .encode()
}

fn inode_sample(kind: FileKind) -> Bytes {
    let mut inode = Inode {
        attributes_inline: ATTRIBUTE.into(),
        overflow: vec![7],
        ..owner(kind)
    };
    inode.add_record(PARENT, b"name");
    match &mut inode.body {
        Body::Tree(root) => *root = leaf(&bucket_sample(), BODY_LEN),
        Body::Inline(data) => *data = "contents".into(),
        Body::None => {}
    }
    inode.encode()
}

fn block(bytes: &[u8]) -> Bytes {
    resized(bytes, BLOCK_SIZE).into()
}

fn disk_with(bytes: &[u8]) -> MemoryDisk {
    let disk = MemoryDisk::new(&[64]);
    disk.overwrite(
        BLOCK,
        owner(FileKind::File).tag(Kind::Attribute, 0),
        block(bytes),
    );
    disk
}

fn superblock(bytes: &[u8]) -> Option<()> {
    let superblock = Superblock::decode(&block(bytes), BLOCK).ok()?;
    let again = Superblock::decode(&superblock.encode(BLOCK), BLOCK)
        .expect("the decoder accepts what the encoder writes");
    // The decoder replaces invalid UTF-8, so the label may outgrow its field.
    assert_eq!(
        Superblock {
            label: superblock.label.clone(),
            ..again
        },
        superblock
    );
    Some(())
}

fn inode(bytes: &[u8]) -> Option<()> {
    let bytes = block(bytes);
    let mut inode = Inode::decode(&bytes, INO).ok()?;
    let _ = (
        inode.attributes(),
        inode.lacks_names(),
        Superblock::from_spare(INO.0, &inode.spare),
    );
    let _ = (
        dump::describe(BLOCK, Kind::Inode, &bytes),
        inode.root().cloned().map(edit),
    );
    if inode.has_space_for_record() {
        inode.add_record(PARENT, b"name");
    }

    let again =
        Inode::decode(&inode.encode(), INO).expect("the decoder accepts what the encoder writes");
    // The encoder drops the names that do not fit.
    assert_eq!(
        Inode {
            names: inode.names.clone(),
            ..again
        },
        inode
    );
    Some(())
}

fn tree(bytes: &[u8]) -> Option<()> {
    btree::decode_block(
        &block(bytes),
        BLOCK,
        &Inode {
            ino: ABOVE,
            ..owner(FileKind::File)
        },
    )
    .ok()
    .map(edit)
}

fn edit(mut node: Node) {
    let _ = node.part(node.middle(), node.len(), NODE_LEN);
    for (key, len) in [(15, 8), (20, 200), (25, VALUE_MAX), (40, VALUE_MAX)] {
        if node.fits(key, len) {
            node.insert(key, &vec![1; len]);
        }
    }
    node.remove(10);
    node.truncate(30);
    assert_eq!(
        Node::decode(Bytes::copy_from_slice(node.bytes())),
        Some(node)
    );
}

fn bucket(bytes: &[u8]) -> Option<()> {
    let bucket = Bucket::decode(&Bytes::copy_from_slice(bytes))?;
    let _ = bucket.slot(b"name");
    assert_eq!(Bucket::decode(&bucket.encode().into()), Some(bucket));
    Some(())
}

fn extent(bytes: &[u8]) -> Option<()> {
    assert_eq!(ExtentRecord::decode(bytes)?.encode(), bytes);
    for at in [0, u64::MAX - 1] {
        let run = Run::decode(at, &Bytes::copy_from_slice(bytes), &owner(FileKind::File)).ok()?;
        assert_eq!(
            run.clip(run.end() - 1, u64::MAX).map(|last| last.len),
            Some(1)
        );
    }
    Some(())
}

fn archive_record(bytes: &[u8]) -> Option<()> {
    let record = archive::Record::decode(BLOCK.pack() << 8, bytes)?;
    assert!(
        record.covers(BLOCK)
            && record
                .owned(INO)
                .is_none_or(|(kept, _)| kept.blocks().count() == record.blocks.len as usize)
    );
    Some(())
}

fn overflow(bytes: &[u8]) -> Option<()> {
    ready(parents::overflow(
        Source::disk(&disk_with(bytes)),
        &owner(FileKind::File),
        BLOCK,
    ))
    .ok()
    .map(drop)
}

fn attribute_block(bytes: &[u8]) -> Option<()> {
    let inode = Inode {
        attribute_block: BLOCK.pack(),
        ..owner(FileKind::File)
    };
    ready(xattr::expected_flags(
        Source::disk(&disk_with(bytes)),
        &inode,
    ))
    .ok()
    .map(drop)
}

fn acl(bytes: &[u8]) -> Option<()> {
    let list = Acl::decode(bytes).ok()??;
    assert_eq!(list.inherit(0o777).0, list.mode(0));
    assert_eq!(list.clone().with_mode(0o640).mode(0), 0o640);
    assert_eq!(Acl::decode(&list.encode()), Ok(Some(list)));
    Some(())
}

#[test]
fn decoders_survive_mutated_samples() {
    cluster::testing::fuzz::check(&all());
}
