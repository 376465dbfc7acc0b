//! Lists a directory together with the attributes of its entries (READDIRPLUS).
//!
//! Invariants:
//! - All waiting happens before the kernel gets any name, because names expire within moments.
//!
//! Excludes: what the kernel may cache afterwards (`cached`); making way for a directory that was moved (`rename_race`).

use super::context::Context;
use super::translate::errno;
use crate::DirEntry;
use crate::shell::kernel::cached::{Answer, Moment, ReplyKind};
use crate::shell::kernel::name_leases::Found;
use fuser::{Generation, INodeNo, ReplyDirectoryPlus};
use sld::Disk;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Maximum number of entries in one reply, which waits for the attributes of all of them before it is built.
const LISTED: usize = 64;

fn generation_of(entry: &DirEntry) -> u64 {
    entry.attributes.as_ref().map_or(entry.generation, |attributes| attributes.generation)
}

impl<D: Disk> Context<D> {
    /// Replies with names and the attributes of their inodes. `unnoticed`: does not count as an access.
    pub(crate) async fn list_with_attributes(
        &self,
        start: Moment,
        thread: u32,
        ino: INodeNo,
        unnoticed: bool,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let _asking = self.cache.ask();
        let identity = &self.identity;
        let mut listed: Vec<DirEntry> = Vec::with_capacity(LISTED);
        let mut list = |entry| {
            listed.push(entry);
            listed.len() < LISTED
        };
        if let Err(error) = self.list(ino, unnoticed, offset, &mut list, true).await {
            return reply.error(errno(&error));
        }
        let mut retired = Vec::new();
        for entry in listed.iter().filter(|entry| entry.name != "." && entry.name != "..") {
            if let Ok(Some(other)) = self.retire_other(thread, entry.ino, generation_of(entry)).await {
                retired.push((entry.ino, other));
            }
            if let Some(attributes) = &entry.attributes {
                self.make_way(attributes, ino, &entry.name).await;
            }
        }
        // Nothing below waits: the lifetime of the names begins now.
        let names = self.cache.record_name(start, ino.0, self.lifetime());
        for entry in listed {
            // The kernel gets only the type of a damaged inode, with a lifetime of zero. Any use of the inode fails with EIO.
            let unknown = || identity.unknown(entry.ino, entry.kind);
            let mut attributes = entry.attributes.as_ref().map_or_else(unknown, |a| identity.attributes(a));
            let generation = generation_of(&entry);
            let in_time = entry.attributes.is_some() && !self.cache.is_looked_in(ino.0);
            let node = attributes.ino;
            let lifetime = if in_time { names.min(self.lifetime_of(node.0)) } else { Duration::ZERO };
            let mut counts = entry.name != ".".as_bytes() && entry.name != "..".as_bytes();
            if counts && self.other_generation(entry.ino, generation).is_some_and(|other| !retired.contains(&(entry.ino, other)))
            {
                // The inode was removed meanwhile, and the kernel has its successor. With the number 0 it takes only the name.
                (attributes.ino, counts) = (INodeNo(0), false);
            }
            // The kernel takes only the names of `.` and `..`.
            let mut ttl = Duration::ZERO;
            if counts {
                let found = Some(Found::new(ino.0, &entry.name));
                let answer = match &entry.attributes {
                    Some(attributes) => Answer { found, ..self.answer(thread, attributes, true, ReplyKind::Ordinary) },
                    None => Answer { thread, generation, version: None, looked_up: true, found, how: ReplyKind::Ordinary },
                };
                ttl = self.cache.record(start, node.0, answer, lifetime);
            }
            let name = OsStr::from_bytes(&entry.name);
            if reply.add(node, entry.next_cookie, name, &ttl.min(lifetime), &attributes, Generation(generation)) {
                // The reply is full, and this entry is not in it.
                if counts {
                    self.cache.take_back(node.0, 1);
                }
                break;
            }
        }
        reply.ok();
    }
}
