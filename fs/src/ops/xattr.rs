//! Extended attributes: small ones in the inode's tail, the others in a chain of blocks (`format`
//! has the layout).
//!
//! A change writes a new chain, so the write of the inode is its only commit point. Only a removal
//! that finds no space for that changes the old chain (`splice`).
//!
//! In both places the attributes are a stream of records: `u8` name length, `u32` value length,
//! name, value. Each block of the chain holds a part of the stream: `u32` length of the part, `u32`
//! 0, the part.
//!
//! POSIX ACLs are attributes as well. Setting an access list also sets the mode (`acl`).
//!
//! Excludes: permission to set attributes (the kernel checks it).

mod splice;

use super::time::next_timestamp;
use crate::acl::Acl;
use crate::store::change::Change;
use crate::store::format::{
    ATTRIBUTE_BLOCKS_MAX, ATTRIBUTES_AT, ATTRIBUTES_NEXT_AT, NAME_MAX, check_header, get_u32,
    get_u64, magic, put_header, put_u32, put_u64,
};
use crate::store::inode::{
    APPEND_ONLY, FileKind, HAS_ACCESS_ACL, HAS_CAPABILITY, HAS_DEFAULT_ACL, IMMUTABLE, Inode,
};
use crate::store::transaction::{Duty, Source, Transaction};
use crate::store::xattr_records::{RECORD_HEAD, records};
use crate::{FileSystem, FsError, Ino, Result, acl};
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BlockNo, BoxFuture, VecMap};
use nix::libc;
use sld::{After, Kind, WriteId};

pub use crate::store::xattr_records::VALUE_MAX;

/// Offset and maximum length of the stream's part in a block.
const STREAM_AT: usize = ATTRIBUTES_AT + 8;
const STREAM_LEN: usize = BLOCK_SIZE - STREAM_AT;

/// Supported namespaces, besides that of the access control lists.
const NAMESPACES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];

/// Condition under which `set_xattr` sets an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetMode {
    /// No condition.
    Any,
    /// The attribute must not exist.
    Create,
    /// The attribute must exist.
    Replace,
    /// Both conditions, so that the call always fails. It reports the same error as other file
    /// systems.
    Both,
}

pub(crate) type Attributes = VecMap<Vec<u8>, Bytes>;

/// Decides whether an inode's access control lists can be changed, and whether the change clears
/// set-group-id. It gets the inode's attributes while the token is held.
pub type PermitList<'a> = &'a (dyn Fn(&crate::Attributes) -> Result<bool> + Sync);

/// The capabilities of a program. Writing or truncating the file removes them, and so does a change
/// of its owner. `Inode::flags` says whether there are any.
const CAPABILITY: &[u8] = b"security.capability";

fn check_name(name: &[u8]) -> Result<()> {
    if name.len() > NAME_MAX {
        return Err(FsError::Range);
    }
    if name == acl::ACCESS || name == acl::DEFAULT {
        return Ok(());
    }
    match NAMESPACES.iter().find(|space| name.starts_with(space)) {
        Some(space) if name.len() > space.len() => Ok(()),
        Some(_) => Err(FsError::Invalid("an attribute without a name")),
        None => Err(FsError::NotSupported),
    }
}

fn parse(stream: Bytes, at: BlockNo, into: &mut Attributes) -> Result<()> {
    for (name, value) in records(stream, at)? {
        into.insert(name, value);
    }
    Ok(())
}

fn encode(name: &[u8], value: &[u8], into: &mut Vec<u8>) {
    into.push(name.len() as u8);
    into.extend_from_slice(&(value.len() as u32).to_le_bytes());
    into.extend_from_slice(name);
    into.extend_from_slice(value);
}

/// A block of a chain, with its part of the stream.
struct Link {
    block: BlockNo,
    part: Bytes,
}

fn stream_of(links: &[Link]) -> Bytes {
    let parts = Vec::from_iter(links.iter().map(|link| &link.part[..]));
    Bytes::from(parts.concat())
}

async fn chain(source: Source<'_>, inode: &Inode) -> Result<Vec<Link>> {
    let mut links = Vec::new();
    let mut next = inode.attribute_block;
    while next != 0 {
        let block = BlockNo::unpack(next);
        if links.len() == ATTRIBUTE_BLOCKS_MAX {
            return Err(FsError::corrupt(
                block,
                "the chain of extended attributes has no end",
            ));
        }

        let bytes = source.read(inode.object(), block).await?;
        check_header(&bytes, magic::ATTRIBUTES, block)?;
        let len = get_u32(&bytes, ATTRIBUTES_AT) as usize;
        if get_u64(&bytes, 16) != inode.ino.0
            || get_u64(&bytes, 24) != inode.generation
            || len > STREAM_LEN
        {
            return Err(FsError::corrupt(
                block,
                "extended attributes of another inode",
            ));
        }

        let part = bytes.slice(STREAM_AT..STREAM_AT + len);
        links.push(Link { block, part });
        next = get_u64(&bytes, ATTRIBUTES_NEXT_AT);
    }

    Ok(links)
}

pub(crate) async fn all(source: Source<'_>, inode: &Inode) -> Result<Attributes> {
    let mut attributes = Attributes::new();
    parse(
        inode.attributes_inline.clone(),
        inode.ino.block(),
        &mut attributes,
    )?;

    if inode.attribute_block != 0 {
        parse(
            stream_of(&chain(source, inode).await?),
            BlockNo::unpack(inode.attribute_block),
            &mut attributes,
        )?;
    }

    Ok(attributes)
}

/// The flags that an inode must have with these attributes.
fn flags_for(inode: &Inode, attributes: &Attributes) -> u32 {
    let flagged = [
        (CAPABILITY, HAS_CAPABILITY),
        (acl::ACCESS, HAS_ACCESS_ACL),
        (acl::DEFAULT, HAS_DEFAULT_ACL),
    ];
    flagged
        .into_iter()
        .fold(inode.flags, |flags, (name, flag)| {
            if attributes.contains_key(name) {
                flags | flag
            } else {
                flags & !flag
            }
        })
}

/// Reads all attributes of an inode, and returns the flags that it must have.
pub(crate) async fn expected_flags(source: Source<'_>, inode: &Inode) -> Result<u32> {
    Ok(flags_for(inode, &all(source, inode).await?))
}

/// Encodes the attributes for the inode (the smallest ones, as many as fit) and those for the
/// chain.
fn place(attributes: &Attributes, free_space: usize) -> (Vec<u8>, Vec<u8>) {
    let mut order: Vec<(&Vec<u8>, &Bytes)> = attributes.iter().collect();
    order.sort_by_key(|(name, value)| name.len() + value.len());
    let mut inline = Vec::new();
    let mut stream = Vec::new();
    for (name, value) in order {
        let fits = inline.len() + RECORD_HEAD + name.len() + value.len() <= free_space;
        encode(
            name,
            value,
            if fits && stream.is_empty() {
                &mut inline
            } else {
                &mut stream
            },
        );
    }

    (inline, stream)
}

/// Writes one block of a chain.
fn write_link(
    tx: &mut Transaction<'_>,
    inode: &Inode,
    block: BlockNo,
    part: &[u8],
    next: u64,
    after: &[After],
) -> WriteId {
    let mut bytes = vec![0; BLOCK_SIZE];
    put_header(&mut bytes, magic::ATTRIBUTES, Kind::Attribute, block);
    put_u64(&mut bytes, 16, inode.ino.0);
    put_u64(&mut bytes, 24, inode.generation);
    put_u64(&mut bytes, ATTRIBUTES_NEXT_AT, next);
    put_u32(&mut bytes, ATTRIBUTES_AT, part.len() as u32);
    bytes[STREAM_AT..STREAM_AT + part.len()].copy_from_slice(part);

    let tag = inode.tag(Kind::Attribute, 0);
    tx.write(inode.object(), block, Bytes::from(bytes), tag, after)
}

/// Writes new blocks that lead to `next`, from the last to the first. Returns the first one, and
/// the edges for the write that points to it.
async fn write_chain(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    stream: &[u8],
    mut next: u64,
) -> Result<(u64, Vec<After>)> {
    let mut after = Vec::new();
    for part in stream.chunks(STREAM_LEN).rev() {
        let block = tx.alloc(Some(inode.ino.block()), 1).await?.start;
        inode.blocks += 1;
        after.push(After::Write(write_link(tx, inode, block, part, next, &[])));
        next = block.pack();
    }

    Ok((next, after))
}

impl FileSystem {
    /// The value of an attribute.
    ///
    /// # Errors
    /// `NoData` if there is none; `NotSupported` for other namespaces; `Stale`, `Corrupt`, those of
    /// the disk.
    pub fn get_xattr<'a>(&'a self, ino: Ino, name: &'a [u8]) -> BoxFuture<'a, Result<Vec<u8>>> {
        Box::pin(async move {
            check_name(name)?;
            // The kernel reads the access lists and the labels of each directory on a path.
            let fs = if name.starts_with(b"system.") || name.starts_with(b"security.") {
                self.for_look_up()
            } else {
                self.clone()
            };
            let attributes = fs.again(|| fs.xattrs(ino)).await?;
            attributes
                .get(name)
                .map(|value| value.to_vec())
                .ok_or(FsError::NoData)
        })
    }

    /// The names of all attributes, each followed by a zero byte. Names that only administrators
    /// can see are left out unless `privileged` is set.
    pub fn list_xattr(&self, ino: Ino, privileged: bool) -> BoxFuture<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            // Newer versions of `ls -l` ask this of each file.
            let fs = self.for_look_up();
            let attributes = fs.again(|| fs.xattrs(ino)).await?;
            let names = attributes
                .keys()
                .filter(|name| privileged || !name.starts_with(b"trusted."));
            Ok(names
                .flat_map(|name| name.iter().copied().chain(std::iter::once(0)))
                .collect())
        })
    }

    async fn xattrs(&self, ino: Ino) -> Result<Attributes> {
        let _tokens = self.tokens(&[(ino.object(), sld::Mode::Shared)]).await?;
        let source = Source::disk(self.disk());
        let inode = self.load_stored(source, ino).await?;
        if !inode.has_xattrs() {
            return Ok(Attributes::new());
        }
        all(source, &inode.decode()).await
    }

    /// Sets an attribute.
    ///
    /// # Errors
    /// `Exists` or `NoData` if the condition `mode` fails; `TooBig` if the value is too long;
    /// `NoSpace`, which can mean that the inode has too many attributes; and those of `get_xattr`.
    pub fn set_xattr<'a>(
        &'a self,
        ino: Ino,
        name: &'a [u8],
        value: &'a [u8],
        mode: SetMode,
    ) -> BoxFuture<'a, Result<()>> {
        self.set_xattr_with(ino, name, value, mode, &|_| Ok(false))
    }

    /// Sets an attribute. For an access control list, `permit` must allow it, and can clear
    /// set-group-id.
    pub fn set_xattr_with<'a>(
        &'a self,
        ino: Ino,
        name: &'a [u8],
        value: &'a [u8],
        mode: SetMode,
        permit: PermitList<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check_name(name)?;
            if value.len() > VALUE_MAX {
                return Err(FsError::TooBig);
            }

            let change = |inode: &mut Inode, attributes: &mut Attributes| {
                match (mode, attributes.contains_key(name)) {
                    (SetMode::Create | SetMode::Both, true) => return Err(FsError::Exists),
                    (SetMode::Replace | SetMode::Both, false) => return Err(FsError::NoData),
                    _ => {}
                }

                if name == acl::ACCESS || name == acl::DEFAULT {
                    let loses_group = permit(&inode.attributes())?;
                    set_acl(inode, attributes, name, value)?;
                    if name == acl::ACCESS && loses_group {
                        inode.mode &= !libc::S_ISGID;
                    }
                    return Ok(());
                }

                attributes.insert(name.to_vec(), Bytes::copy_from_slice(value));
                Ok(())
            };
            self.again(|| self.change_xattrs(ino, change)).await
        })
    }

    /// Removes an attribute.
    pub fn remove_xattr<'a>(&'a self, ino: Ino, name: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        self.remove_xattr_with(ino, name, &|_| Ok(false))
    }

    /// Removes an attribute. For an access control list, `permit` must allow it.
    pub fn remove_xattr_with<'a>(
        &'a self,
        ino: Ino,
        name: &'a [u8],
        permit: PermitList<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            check_name(name)?;
            let is_acl = name == acl::ACCESS || name == acl::DEFAULT;
            let change = |inode: &mut Inode, attributes: &mut Attributes| {
                if is_acl {
                    permit(&inode.attributes())?;
                }
                match attributes.remove(name) {
                    // A missing list says the same as the mode, so a caller can remove it again and
                    // again.
                    None if !is_acl => Err(FsError::NoData),
                    _ => Ok(()),
                }
            };
            self.again(|| self.change_xattrs(ino, change)).await
        })
    }

    async fn change_xattrs(
        &self,
        ino: Ino,
        change: impl FnOnce(&mut Inode, &mut Attributes) -> Result<()>,
    ) -> Result<()> {
        let (_tokens, mut inode) = self.load_to_change(ino).await?;
        inode.refuse_if(IMMUTABLE | APPEND_ONLY)?;
        let mut attributes = all(Source::disk(self.disk()), &inode).await?;
        let old_len = total_len(&attributes);
        let old_mode = inode.mode;
        change(&mut inode, &mut attributes)?;
        inode.ctime = next_timestamp(self.now(), inode.ctime);

        let is_removal = total_len(&attributes) < old_len;
        let begin = || {
            let mut tx = self.transaction();
            if is_removal {
                // The attributes that stay need new blocks before the old ones are free.
                tx.set_duty(Duty::Removal);
            }
            tx
        };
        let rewrite = async {
            let mut tx = begin();
            let mut inode = inode.clone();
            let changed = store_attributes(&mut tx, &mut inode, &attributes).await?;
            changed.write(&mut tx, &inode);
            tx.record(|| Change::attrib(&inode));
            tx.commit().await
        };
        match rewrite.await {
            Err(FsError::NoSpace) if is_removal => {}
            result => return result,
        }

        let mut tx = begin();
        let has_new_mode = inode.mode != old_mode;
        splice::write_spliced(&mut tx, &mut inode, &attributes, has_new_mode).await?;
        tx.record(|| Change::attrib(&inode));
        tx.commit().await
    }
}

/// Consequences of a change of an inode's attributes: edges for the write of the inode, and blocks
/// to free after it.
#[derive(Default)]
pub(super) struct Changed {
    pub(super) after: Vec<After>,
    free: Vec<BlockNo>,
}

impl Changed {
    /// Writes the inode after a change of its attributes.
    pub(super) fn write(self, tx: &mut Transaction<'_>, inode: &Inode) {
        let written = inode.write(tx, &self.after);
        self.free(tx, inode, written);
    }

    /// Frees blocks that the inode no longer has, after `written`, the write of the inode.
    pub(super) fn free(self, tx: &mut Transaction<'_>, inode: &Inode, written: WriteId) {
        tx.free_after(inode.object(), self.free, written);
    }
}

/// Changes the attributes of an inode. The caller must write the inode.
pub(super) async fn change_attributes(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    change: impl FnOnce(&mut Inode, &mut Attributes) -> Result<()>,
) -> Result<Changed> {
    let mut attributes = all(tx.source(), inode).await?;
    change(inode, &mut attributes)?;
    store_attributes(tx, inode, &attributes).await
}

/// The number of bytes in the names and values.
fn total_len(attributes: &Attributes) -> usize {
    attributes
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum()
}

/// Replaces all attributes of an inode. The caller must write the inode.
async fn store_attributes(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
    attributes: &Attributes,
) -> Result<Changed> {
    inode.flags = flags_for(inode, attributes);
    let (inline, stream) = place(attributes, inode.attributes_space(tx.features()));
    if stream.len() > ATTRIBUTE_BLOCKS_MAX * STREAM_LEN {
        return Err(FsError::NoSpace);
    }

    let links = chain(tx.source(), inode).await?;
    let old_blocks = Vec::from_iter(links.iter().map(|link| link.block));
    inode.attributes_inline = Bytes::from(inline);
    if stream == stream_of(&links) {
        // The inode may get a name that a splice has just removed from the chain.
        let after = old_blocks.into_iter().map(After::Block).collect();
        let free = Vec::new();
        return Ok(Changed { after, free });
    }

    let (first, after) = write_chain(tx, inode, &stream, 0).await?;
    inode.attribute_block = first;
    inode.blocks = inode.blocks.saturating_sub(old_blocks.len() as u64);
    Ok(Changed {
        after,
        free: old_blocks,
    })
}

/// Sets a list. An access list also sets the mode, and is not stored if the mode alone grants the
/// same rights.
fn set_acl(
    inode: &mut Inode,
    attributes: &mut Attributes,
    name: &[u8],
    value: &[u8],
) -> Result<()> {
    let is_default = name == acl::DEFAULT;
    let list = Acl::decode(value)?;
    match inode.kind() {
        FileKind::Symlink => return Err(FsError::NotSupported),
        FileKind::Directory => {}
        _ if is_default && list.is_some() => return Err(FsError::AccessDenied),
        _ => {}
    }

    if !is_default && let Some(list) = &list {
        inode.mode = list.mode(inode.mode);
    }
    match list.filter(|list| is_default || !list.is_mode()) {
        Some(list) => attributes.insert(name.to_vec(), Bytes::from(list.encode())),
        None => attributes.remove(name),
    };
    Ok(())
}

fn list_of(attributes: &Attributes, name: &[u8]) -> Result<Option<Acl>> {
    attributes
        .get(name)
        .map_or(Ok(None), |bytes| Acl::decode(bytes))
}

/// Adapts an inode's access list after its mode was set. The caller must write the inode.
pub(super) async fn follow_mode(tx: &mut Transaction<'_>, inode: &mut Inode) -> Result<Changed> {
    if inode.flags & HAS_ACCESS_ACL == 0 {
        return Ok(Changed::default());
    }
    change_attributes(tx, inode, |inode, attributes| {
        if let Some(list) = list_of(attributes, acl::ACCESS)? {
            attributes.insert(
                acl::ACCESS.to_vec(),
                Bytes::from(list.with_mode(inode.mode).encode()),
            );
        }
        Ok(())
    })
    .await
}

/// Applies the default list of a directory to a new inode in it. Without a list, `umask` clears
/// bits of the mode instead. The caller must write the inode.
pub(super) async fn inherit(
    tx: &mut Transaction<'_>,
    dir: &Inode,
    inode: &mut Inode,
    umask: u32,
) -> Result<Changed> {
    if inode.kind() == FileKind::Symlink {
        return Ok(Changed::default());
    }

    let default = match dir.flags & HAS_DEFAULT_ACL {
        0 => None,
        _ => list_of(&all(tx.source(), dir).await?, acl::DEFAULT)?,
    };
    let Some(default) = default else {
        inode.mode &= !(umask & 0o777);
        return Ok(Changed::default());
    };

    let (mode, list) = default.inherit(inode.mode);
    inode.mode = mode;
    change_attributes(tx, inode, |inode, attributes| {
        if let Some(list) = list {
            attributes.insert(acl::ACCESS.to_vec(), Bytes::from(list.encode()));
        }
        if inode.is_directory() {
            attributes.insert(acl::DEFAULT.to_vec(), Bytes::from(default.encode()));
        }
        Ok(())
    })
    .await
}

/// Removes a program's capabilities, because its data or owner changes. The caller must write the
/// inode.
pub(super) async fn drop_capability(
    tx: &mut Transaction<'_>,
    inode: &mut Inode,
) -> Result<Changed> {
    if inode.flags & HAS_CAPABILITY == 0 {
        return Ok(Changed::default());
    }
    change_attributes(tx, inode, |_, attributes| {
        attributes.remove(CAPABILITY);
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::MirrorId;

    #[test]
    fn damaged_records_are_refused() {
        let mut attributes = Attributes::new();
        attributes.insert(b"user.a".to_vec(), Bytes::from_static(b"1"));
        attributes.insert(b"user.big".to_vec(), Bytes::from(vec![7; 5000]));
        attributes.insert(b"security.capability".to_vec(), Bytes::from(vec![9; 20]));

        let (inline, stream) = place(&attributes, 160);
        assert!(inline.len() <= 160 && stream.len() > 5000);
        let block = BlockNo::new(MirrorId(1), 5);
        let mut again = Attributes::new();
        parse(Bytes::from(inline), block, &mut again).unwrap();
        parse(Bytes::from(stream.clone()), block, &mut again).unwrap();
        assert_eq!(again, attributes);

        for len in 1..40 {
            assert!(
                parse(
                    Bytes::from(stream[..len].to_vec()),
                    block,
                    &mut Attributes::new()
                )
                .is_err()
            );
        }
    }

    #[test]
    fn unknown_attribute_namespaces_are_refused() {
        assert!(check_name(b"user.x").is_ok());
        assert!(
            matches!(check_name(b"user."), Err(FsError::Invalid(_))),
            "as on ext4"
        );
        assert_eq!(check_name(b"user"), Err(FsError::NotSupported));
        assert!(check_name(acl::ACCESS).is_ok());
        assert_eq!(check_name(b"system.other"), Err(FsError::NotSupported));
    }
}
