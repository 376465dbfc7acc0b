//! Describes a block as text, for people who examine damage. It accepts any bytes.

use crate::store::btree::{Node, Rooted};
use crate::store::directory::Bucket;
use crate::store::format::{ExtentRecord, NODE_AT, Superblock, get_u64};
use crate::store::inode::{Body, Ino, Inode};
use bytes::Bytes;
use cluster::BlockNo;
use sld::Kind;

/// The lines that describe a block of the given kind. Data, attributes and undecodable blocks
/// appear as bytes.
pub fn describe(block: BlockNo, kind: Kind, bytes: &Bytes) -> Vec<String> {
    let decoded = match kind {
        Kind::Super => Superblock::decode(bytes, block).ok().map(
            |Superblock {
                 label,
                 root,
                 features,
                 created,
                 ..
             }| {
                vec![format!(
                    "superblock of {label:?}: root {}, features {features:#x}, created {created}",
                    Ino(root)
                )]
            },
        ),
        Kind::Inode | Kind::Removed => Inode::decode(bytes, Ino(block.pack()))
            .ok()
            .map(|inode| of_inode(&inode)),
        Kind::Directory | Kind::Extents => {
            Node::decode(bytes.slice(NODE_AT..)).map(|node| of_node(&node, kind))
        }
        Kind::Free | Kind::Data | Kind::Attribute | Kind::Archive | Kind::Kept => None,
    };
    decoded.unwrap_or_else(|| of_bytes(bytes))
}

fn of_inode(inode: &Inode) -> Vec<String> {
    let Inode {
        generation,
        mode,
        uid,
        gid,
        size,
        blocks,
        links,
        subdirs,
        flags,
        ..
    } = inode;

    let [atime, mtime, ctime, btime] =
        [inode.atime, inode.mtime, inode.ctime, inode.btime].map(|time| time.seconds);
    let mut lines = vec![
        format!(
            "{:?}: generation {generation}, mode {mode:o}, owner {uid}:{gid}, flags {flags:#x}",
            inode.kind()
        ),
        format!("size {size}, blocks {blocks}, links {links}, subdirectories {subdirs}"),
        format!("atime {atime}, mtime {mtime}, ctime {ctime}, btime {btime}"),
    ];

    for record in &inode.parents {
        let name = inode
            .name_of(*record)
            .map(|name| String::from_utf8_lossy(name))
            .unwrap_or_default();
        lines.push(format!(
            "name {name:?} in {}: hash {:#x}, seq {}",
            Ino(record.dir),
            record.hash,
            record.seq
        ));
    }

    lines.extend(
        inode
            .overflow
            .iter()
            .map(|block| format!("more names in {}", BlockNo::unpack(*block))),
    );

    if !inode.attributes_inline.is_empty() {
        lines.push(format!(
            "attributes: {}",
            inode.attributes_inline.escape_ascii()
        ));
    }

    if inode.attribute_block != 0 {
        lines.push(format!(
            "more attributes in {}",
            BlockNo::unpack(inode.attribute_block)
        ));
    }

    match &inode.body {
        Body::None => {}
        Body::Inline(bytes) => lines.extend(of_bytes(bytes)),
        Body::Tree(root) => lines.extend(of_node(root, inode.node_kind())),
    }
    lines
}

fn of_node(node: &Node, kind: Kind) -> Vec<String> {
    let mut lines = vec![format!(
        "tree node: level {}, {} keys, counter {}",
        node.level(),
        node.len(),
        node.aux()
    )];
    for index in 0..node.len() {
        let key = node.key(index);
        let value = node.value(index).unwrap_or_default();
        if node.level() > 0 {
            lines.push(format!(
                "{key:#x}: node {}",
                BlockNo::unpack(get_u64(&value, 0))
            ));
        } else if let Some(bucket) = Bucket::decode(&value).filter(|_| kind == Kind::Directory) {
            lines.extend(bucket.entries.iter().map(|entry| {
                let name = String::from_utf8_lossy(&entry.name);
                let flag = if entry.flagged { ", flagged" } else { "" };
                format!(
                    "{key:#x}: {name:?}: {:?}, {}, generation {}, seq {}{flag}",
                    entry.kind, entry.ino, entry.generation, entry.seq
                )
            }));
        } else if let Some(ExtentRecord { start, len, flags }) = ExtentRecord::decode(&value) {
            lines.push(format!(
                "{key:#x}: {len} blocks from {start}, flags {flags:#x}"
            ));
        } else {
            lines.push(format!("{key:#x}: {}", value.escape_ascii()));
        }
    }

    lines
}

/// Shows 16 bytes a line, and leaves out lines of zeros.
fn of_bytes(bytes: &[u8]) -> Vec<String> {
    let line = |(number, row): (usize, &[u8])| {
        let hex: Vec<String> = row.iter().map(|byte| format!("{byte:02x}")).collect();
        let text: String = row
            .iter()
            .map(|byte| {
                if byte.is_ascii_graphic() {
                    char::from(*byte)
                } else {
                    '.'
                }
            })
            .collect();
        format!("{:04x}  {:47}  {text}", number * 16, hex.join(" "))
    };
    bytes
        .chunks(16)
        .enumerate()
        .filter(|(_, row)| row.iter().any(|byte| *byte != 0))
        .map(line)
        .collect()
}
