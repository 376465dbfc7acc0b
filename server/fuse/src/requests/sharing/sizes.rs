//! Pushes changes to the kernels that would not ask for them.
//!
//! On a descriptor that bypasses the pages, an asynchronous call asks for no attributes. A read
//! ends at the size that the kernel has cached, without a request. A write with `RWF_APPEND` begins
//! there, and nothing shows its flag. A store into a mapping sends no request either.
//!
//! Invariant: a change of the size returns only when each kernel that has the file open for reading
//! and writing has got it. Other readers ask by themselves, so nobody waits for them.
//!
//! Excludes: how the receiver gives its kernel the size, and the one case in which it cannot do so
//! in time (`adoption`).

use crate::caller::Thread;
use crate::kernel::cached::sizes::Sizes;
use crate::requests::context::Context;
use foldhash::HashMap;
use fs::ops::data::{At, Seek};
use fs::{FsError, Ino};
use fuser::OpenFlags;
use parking_lot::Mutex;
use sld::{FileUse, NodeSet, Question};
use std::ops::Range;

/// The files that this mount writes, and that another one may have open for reading and writing.
#[derive(Debug, Default)]
pub(crate) struct Followed(Mutex<HashMap<u64, Followers>>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Followers {
    /// The other mounts of this node count in any case.
    nodes: NodeSet,
    /// How often an open has become known.
    opens: u64,
}

impl Followed {
    pub(crate) fn add(&self, node: u64, others: NodeSet) {
        let mut files = self.0.lock();
        let followers = files.entry(node).or_default();
        followers.nodes = followers.nodes.join(others);
        followers.opens += 1;
    }

    pub(super) fn remove(&self, node: u64) {
        self.0.lock().remove(&node);
    }

    fn get(&self, node: u64) -> Option<Followers> {
        self.0.lock().get(&node).copied()
    }

    pub(super) fn nodes(&self, node: u64) -> NodeSet {
        self.get(node).unwrap_or_default().nodes
    }

    /// Keeps those of `asked` that still follow. Does nothing if another open has come since.
    fn narrow(&self, node: u64, asked: Followers, answer: &FileUse) {
        let mut files = self.0.lock();
        if files.get(&node) != Some(&asked) {
            return;
        }
        if answer.can_store {
            let nodes = answer.mappers;
            files.insert(node, Followers { nodes, ..asked });
        } else {
            files.remove(&node);
        }
    }
}

impl Context {
    /// Call this without a token, after a change that may have given a file another size.
    pub(crate) async fn push_size(&self, file: Ino) {
        if self.followed.get(file.0).is_some() {
            let _blocking = self.adoptions.block(file.0);
            self.push(file, Question::Size { is_blocking: true }).await;
        }
    }

    /// Like `push_size`, for a request with these bytes that may be the first half of a buffered
    /// write. A push lends the token, and another node could then write between the halves.
    pub(crate) async fn push_size_of_half(&self, file: Ino, writer: Thread, bytes: Range<u64>) {
        if self.followed.get(file.0).is_none() {
            return;
        }

        let page = linux::page_bytes();
        let ends_first_page = bytes.end - bytes.start < page && bytes.end.is_multiple_of(page);
        match Box::pin(writer.written_bytes()).await {
            Some(whole) if whole.start <= bytes.start && bytes.end < whole.end => {}
            // Most likely a second half follows, and pushes.
            None if ends_first_page => {
                let cx = self.for_request();
                let question = Question::Size { is_blocking: false };
                self.spawn_until_stop(async move { cx.ask_followers(file, question).await });
            }
            _ => self.push_size(file).await,
        }
    }

    /// Like `push_size`, for a write that bypasses the pages. Its kernel takes sizes meanwhile.
    pub(crate) async fn push_direct_size(&self, file: Ino, writer: Thread, flags: OpenFlags) {
        if self.followed.get(file.0).is_none() {
            return;
        }
        // The other mount may wait for a purge of this one, and that for a place.
        let must_yield = Box::pin(self.purger.until_place_is_needed(writer, flags));
        tokio::select! {
            biased;
            () = self.push(file, Question::Size { is_blocking: false }) => {}
            () = must_yield => {}
        }
    }

    /// Call this without a token, after a sync. The program may then pass the turn to another node,
    /// where a store into an old page would look like a conflict.
    pub(crate) async fn push_pages(&self, file: Ino) {
        self.push(file, Question::Pages).await;
    }

    async fn push(&self, file: Ino, question: Question) {
        if self.followed.get(file.0).is_some() {
            // The box keeps the futures of all other changes small.
            Box::pin(self.lending_token(file.0, self.ask_followers(file, question))).await;
        }
    }

    async fn ask_followers(&self, file: Ino, question: Question) {
        let Some(asked) = self.followed.get(file.0).filter(|_| self.can_ask()) else {
            return;
        };
        let others = self.ask(file, question, asked.nodes).await;
        if !self.has_writer(file.0) {
            self.followed.narrow(file.0, asked, &FileUse::default());
        } else if let Ok(others) = others {
            self.followed.narrow(file.0, asked, &others);
        }
    }

    /// Call this when a handle that could write has been closed.
    pub(crate) fn unfollow_if_unwritten(&self, node: u64) {
        if self.followed.get(node).is_some() && !self.is_written(node) {
            self.followed.remove(node);
        }
    }

    /// Purges the pages that another mount has changed.
    pub(super) async fn drop_old_pages(&self, file: Ino) {
        if self.cache.may_have_old_pages(file.0)
            && let Ok(found) = self.fs.attributes(file).await
            && let Some(sent) = Self::data(&found)
        {
            // A store into a page that stays is reported as a conflict.
            let _ = self.invalidator.renew(file.0, sent, false, true, 0).await;
        }
    }

    /// The position of an asynchronous write.
    ///
    /// # Errors
    /// `Conflict` if it may be an append that would replace another node's bytes.
    pub(crate) async fn place_hidden_write(
        &self,
        thread: Thread,
        file: Ino,
        bytes: Range<u64>,
    ) -> Result<At, FsError> {
        let offset = bytes.start;
        let was_end = |sizes: &mut Sizes| sizes.was_recent_end(offset);
        if self.cache.sizes(file.0, was_end) != Some(true) {
            return Ok(At::Offset(offset));
        }
        // Another node may append before this write has its token.
        if self.fs.attributes(file).await?.size == offset {
            return Ok(At::ExpectedEnd(offset));
        }

        match self.fs.seek(file, offset, Seek::Data).await {
            // The kernel lets a thread go on only if its write extends nothing.
            Ok(data) if data < bytes.end && thread.waits_in_write().await => Err(FsError::Conflict),
            Ok(_) | Err(FsError::NoAddress) => Ok(At::Offset(offset)),
            Err(error) => Err(error),
        }
    }
}
