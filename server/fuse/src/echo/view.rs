//! All that an echo can do with its mount: read the file system, and record what the kernel gets.
//!
//! Invariant: no method changes a file, or hands out the means to do so.

use super::event::Inode;
use crate::event_state::call::{Entry, Node};
use crate::event_state::echoes::Echoes;
use crate::kernel::cached::{Moment, ReplyKind};
use crate::requests::context::Context;
use crate::requests::names::follow::NO_THREAD;
use crate::requests::names::publish::Occasion;
use fs::{Attributes, FileSystem, FsError, Ino};
use fuser::{FileAttr, INodeNo};
use linux::Device;
use sld::Purpose;
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;

#[derive(Clone)]
pub(super) struct View(Arc<Context>);

impl View {
    pub(super) fn of(cx: Arc<Context>) -> View {
        View(cx)
    }

    pub(super) fn echoes(&self) -> &Echoes {
        &self.0.echoes
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    pub(super) fn device(&self) -> Option<Device> {
        self.0.invalidator.device_number()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.0.refusal().is_some() || *self.0.stop.borrow()
    }

    pub(super) fn is_disconnected(&self) -> bool {
        self.0.invalidator.device().is_disconnected()
    }

    pub(super) fn root(&self) -> Node {
        Node::directory(self.0.identity.root_node().0, 0)
    }

    pub(super) fn node(&self, inode: Inode) -> Node {
        if inode.ino == self.0.fs.root() {
            return self.root();
        }
        Node {
            number: inode.ino.0,
            generation: inode.generation,
            kind: inode.kind,
        }
    }

    fn node_with(&self, found: &Attributes) -> Node {
        self.node(Inode {
            ino: found.ino,
            generation: found.generation,
            kind: found.kind,
        })
    }

    /// A read for an echo must not cost an absent node its unwritten changes.
    fn fs(&self) -> FileSystem {
        self.0.fs.for_purpose(Purpose::Events)
    }

    fn ino(&self, node: Node) -> Ino {
        self.0.ino(INodeNo(node.number))
    }

    /// Whether the file system has or had this inode.
    pub(super) fn is_real(&self, node: Node) -> bool {
        !node.is_stand_in() && self.0.identity.hidden(INodeNo(node.number)).is_none()
    }

    pub(super) fn is_cached(&self, node: Node) -> bool {
        node == self.root() || self.0.cache.generation(node.number) == Some(node.generation)
    }

    /// Whether the kernel has another generation with this number.
    pub(super) fn is_number_taken(&self, node: Node) -> bool {
        self.0
            .other_generation(self.ino(node), node.generation)
            .is_some()
    }

    /// Whether the kernel has an inode, and has not found it under another name last.
    pub(super) fn is_cached_at(&self, node: Node, entry: &Entry) -> bool {
        let last = self.0.cache.name_of(node.number);
        self.is_cached(node) && last.is_none_or(|last| last == entry.place())
    }

    /// Turns a path that begins at node 1 into one that is relative to the file system's root.
    pub(super) fn below_root<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        self.0.below_root(path)
    }

    /// Lets the directories in use leave their wrong names beside an entry. Returns whether another
    /// directory than its target may still have its name.
    pub(super) async fn stays_held(&self, entry: &Entry) -> bool {
        let parent = entry.directory.number;
        let is_held = || {
            let holder = self.0.cache.names().tree.holder((parent, &entry.name));
            holder.is_some_and(|holder| Some(holder.node) != entry.target.map(|node| node.number))
        };
        // For a free name, the moves would only take a rename away from its own echo.
        if is_held() {
            self.0.await_moves(NO_THREAD, INodeNo(parent)).await;
        }
        is_held()
    }

    /// Tells `status` that a watcher has got only hints in place of an event.
    pub(super) fn note_missed_event(&self) {
        self.0.event_counters.gap();
    }

    /// Whether the kernel may use a name without a look-up.
    pub(super) fn is_trusted(&self, entry: &Entry) -> bool {
        let names = self.0.cache.names();
        names.get(entry.directory.number, &entry.name).is_some()
    }

    pub(super) fn is_open(&self, node: Node) -> bool {
        self.0.fs.is_open(self.ino(node))
    }

    pub(super) fn may_be_mapped(&self, node: Node) -> bool {
        self.0.mappings.may_be_mapped(node.number)
    }

    /// The true attributes, or `None` if the inode is freed.
    ///
    /// # Errors
    /// Also if the inode has another kind. Invented attributes would make the kernel give it up.
    pub(super) async fn attributes(&self, node: Node) -> Result<Option<Attributes>, FsError> {
        match self.fs().attributes(self.ino(node)).await {
            Ok(found) if self.node_with(&found) == node => Ok(Some(found)),
            Ok(found) if found.generation == node.generation => Err(FsError::NotDirectory),
            Ok(_) | Err(FsError::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether its token confirms that an inode has no name.
    pub(super) async fn is_removed(&self, node: Node) -> bool {
        let found = self.attributes(node).await;
        found.is_ok_and(|found| found.is_none_or(|found| found.nlink == 0))
    }

    /// The inode to which a name truly leads.
    pub(super) async fn look_up(&self, entry: &Entry) -> Result<Option<Node>, FsError> {
        if entry.directory.is_stand_in() {
            return Ok(None);
        }
        match self
            .fs()
            .lookup(self.ino(entry.directory), &entry.name)
            .await
        {
            Ok(found) => Ok(Some(self.node_with(&found))),
            Err(FsError::NotFound | FsError::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn path_of(&self, node: Node) -> Option<Vec<u8>> {
        self.fs().path_of(self.ino(node)).await.ok()?
    }

    /// The form of attributes in a reply.
    pub(super) fn shown(&self, attributes: &Attributes) -> FileAttr {
        self.0.live_attributes(attributes)
    }

    /// Attributes for a stand-in or a freed inode. No program gets them.
    pub(super) fn invent(&self, node: Node) -> Attributes {
        let last = self.0.cache.last_attributes(node.number);
        last.filter(|last| last.generation == node.generation)
            .unwrap_or(Attributes {
                ino: self.ino(node),
                generation: node.generation,
                kind: node.kind,
                mode: 0,
                // An inode that loses its last link would keep `remount,ro` from working.
                nlink: if node.is_stand_in() { 2 } else { 1 },
                uid: 0,
                gid: 0,
                rdev: 0,
                size: 0,
                blocks512: 0,
                atime: fs::Time::default(),
                mtime: fs::Time::default(),
                ctime: fs::Time::default(),
                btime: fs::Time::default(),
                data_version: 0,
                withheld: 0,
            })
    }

    /// Call this before the attributes for `publish` are read.
    pub(super) fn begin(&self) -> Moment {
        self.0.cache.begin()
    }

    /// Records a reply without a lifetime. With an `entry`, it answers a look-up.
    pub(super) fn publish(
        &self,
        start: Moment,
        how: ReplyKind,
        entry: Option<&Entry>,
        attributes: &Attributes,
    ) -> FileAttr {
        let occasion = Occasion {
            start,
            thread: self.echoes().thread(),
            how,
            is_entry: entry.is_some(),
            place: entry.map(|entry| (INodeNo(entry.directory.number), &entry.name[..])),
            may_cache: false,
            purges: false,
        };
        self.0.publish(occasion, attributes).attributes
    }

    /// Records that the kernel has processed the last reply about an inode.
    pub(super) fn processed(&self, node: Node) {
        self.0.cache.processed(node.number, self.echoes().thread());
    }

    /// Records that the kernel is about to move the names of real inodes. `moved` has those that
    /// leave each of the entries.
    pub(super) fn record_move(&self, moved: [Option<Node>; 2], entries: &[Entry; 2]) {
        let cache = &self.0.cache;
        for (node, to) in moved.iter().zip(entries.iter().rev()) {
            if let Some(node) = node {
                cache.moved(node.number, to.place());
            }
        }

        // A new name may be false. If it gets a lifetime, the name barrier must judge it.
        let moved = moved.map(|node| node.map(|_| Node::NOWHERE.number));
        let places = entries
            .each_ref()
            .map(|entry| (entry.directory.number, &entry.name[..]));
        let invalid = cache.record_rename(self.begin(), self.echoes().thread(), places, moved);
        for directory in invalid.into_iter().flatten() {
            self.0.forget_attributes(directory);
        }
    }
}
