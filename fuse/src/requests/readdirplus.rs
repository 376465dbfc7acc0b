//! Lists a directory together with the attributes of its entries (READDIRPLUS).
//!
//! Invariants:
//! - All waiting happens before the kernel gets any name, because the record of a name counts from
//!   then.
//!
//! Excludes: what the kernel may cache afterwards (`cached`); making way for a directory that was
//! moved (`rename_race`).

use super::context::Context;
use super::publish::{Occasion, Published};
use super::translate::errno;
use crate::kernel::cached::{Answer, Moment, ReplyKind};
use crate::kernel::found::Found;
use fs::DirEntry;
use fs::ops::Detail;
use fuser::{Generation, INodeNo, ReplyDirectoryPlus};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Maximum number of entries in one reply, which waits for the attributes of all of them before it
/// is built.
const LISTED: usize = 64;

fn generation_of(entry: &DirEntry) -> u64 {
    entry
        .attributes
        .as_ref()
        .map_or(entry.generation, |attributes| attributes.generation)
}

impl Context {
    /// Replies with names and the attributes of their inodes. `unnoticed`: does not count as an
    /// access.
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

        // The kernel always begins with this request. It continues with it only if a program uses
        // the attributes.
        let detail = if offset == 0 {
            Detail::AtHand
        } else {
            Detail::Attributes
        };
        if let Err(error) = self.list(ino, unnoticed, offset, &mut list, detail).await {
            return reply.error(errno(&error));
        }

        let mut retired = Vec::new();
        for entry in listed
            .iter()
            .filter(|entry| entry.name != "." && entry.name != "..")
        {
            if let Ok(Some(other)) = self
                .retire_other(thread, entry.ino, generation_of(entry))
                .await
            {
                retired.push((entry.ino, other));
            }
            if let Some(attributes) = &entry.attributes {
                self.make_way(attributes, ino, &entry.name).await;
            }
        }

        // Nothing below waits: the lifetime of the names begins now.
        let may_cache = !self.cache.is_looked_in(ino.0);
        for entry in listed {
            let node = INodeNo(identity.node(entry.ino));
            let generation = generation_of(&entry);
            let attributes = identity.unknown(entry.ino, entry.kind);
            let mut shown = Published {
                attributes,
                lifetime: Duration::ZERO,
                name_lifetime: Duration::ZERO,
            };

            // The kernel takes only the names of `.` and `..`.
            let mut counts = entry.name != ".".as_bytes() && entry.name != "..".as_bytes();
            if counts
                && self
                    .other_generation(entry.ino, generation)
                    .is_some_and(|other| !retired.contains(&(entry.ino, other)))
            {
                // The inode was removed meanwhile, and the kernel has its successor. With the
                // number 0 it takes only the name.
                shown.attributes.ino = INodeNo(0);
                counts = false;
            }

            let place = Some((ino, &*entry.name));
            match &entry.attributes {
                _ if !counts => {}
                Some(attributes) => {
                    let occasion = Occasion {
                        may_cache,
                        ..Occasion::entry(start, thread, ReplyKind::Ordinary, place)
                    };
                    shown = self.publish(occasion, attributes);
                }
                // The kernel gets only the type of a damaged inode, with a lifetime of zero. Any
                // use of the inode fails with EIO.
                None => {
                    let found = Some(Found::new(ino.0, &entry.name));
                    let answer = Answer {
                        thread,
                        generation,
                        looked_up: true,
                        found,
                        ..Answer::default()
                    };
                    self.cache.record(start, node.0, answer, Duration::ZERO);
                }
            }

            let name = OsStr::from_bytes(&entry.name);
            let Published {
                attributes,
                lifetime,
                name_lifetime,
            } = shown;
            if reply.add_with_ttls(
                node,
                entry.next_cookie,
                name,
                &lifetime,
                &name_lifetime,
                &attributes,
                Generation(generation),
            ) {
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
