//! One call that changes the mount, from its arrival to its last commit.

use super::Fence;
use crate::caller::{Fate, SessionId, Thread, Ticks};
use fs::{Author, FsError, Ino};
use parking_lot::Mutex;
use sld::{CommitMark, ObjectId};
use std::sync::Arc;
use std::time::Duration;

/// How long a barred caller waits for a look at its session's leader. The leader may in turn wait for the caller.
const LOOK_MAX: Duration = Duration::from_secs(1);

/// The origin of a change.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Source {
    /// A thread, in a system call.
    Thread(Thread),
    /// The same, in a call that returns only when its change is durable. No loss can undo such a call.
    Synchronous(Thread),
    /// The programs that have stored into the file's pages.
    Mappings,
}

struct Call {
    fence: Arc<Fence>,
    ino: Ino,
    source: Source,
    sessions: Vec<SessionId>,
    /// The sessions existed at this time.
    at: Ticks,
    /// `Fence::calm_since` when the call arrived.
    calm: Option<u64>,
    last: Mutex<Option<CommitMark>>,
}

impl Call {
    /// Whether the change may be older than the last time that this node was declared dead, and its program is dead as well.
    fn is_late(&self) -> bool {
        if self.calm.is_some() && self.calm == self.fence.calm_since() {
            return false;
        }
        let is_late = match self.source {
            // An asynchronous write can outlive its thread, and arrive when that is gone.
            Source::Thread(thread) | Source::Synchronous(thread) => thread.fate() != Fate::Alive,
            Source::Mappings => self.fence.has_dead_mapper(self.ino),
        };
        if is_late {
            // The kernel sends only some of a dead program's requests at a time.
            self.fence.stay_wary();
        }
        is_late
    }
}

impl Author for Call {
    fn object(&self) -> ObjectId {
        self.ino.object()
    }

    fn may_commit(&self) -> bool {
        !self.sessions.iter().any(|session| self.fence.bars.lock().has(*session)) && !self.is_late()
    }

    fn committed(&self, mark: CommitMark) {
        if matches!(self.source, Source::Synchronous(_)) {
            return;
        }
        *self.last.lock() = Some(mark);
        self.sessions.iter().for_each(|session| self.fence.pending.lock().add(self.ino, *session, self.at, mark));
    }

    fn named(&self, ino: Ino) {
        let last = self.last.lock().take();
        if let (Some(mark), [session]) = (last, &self.sessions[..]) {
            self.fence.pending.lock().name(self.ino, *session, mark, ino);
        }
    }
}

impl Fence {
    /// Returns the author of a call that may change a file, or the names in a directory.
    ///
    /// # Errors
    /// `Refused` if the source may change nothing.
    pub(crate) async fn admit(self: &Arc<Self>, source: Source, ino: Ino) -> Result<impl Author + use<>, FsError> {
        let calm = self.calm_since();
        let mut sessions: Vec<SessionId> = match source {
            Source::Thread(thread) | Source::Synchronous(thread) => thread.session().into_iter().collect(),
            Source::Mappings => {
                self.mappers.lock().of(ino.0).filter_map(|(mapper, _)| Thread(mapper.process).session()).collect()
            }
        };
        sessions.sort_unstable();
        sessions.dedup();
        let at = Ticks::now();
        if let (Source::Thread(_) | Source::Synchronous(_), &[session]) = (source, &sessions[..])
            && self.bars.lock().has(session)
        {
            let fence = self.clone();
            let _ = tokio::time::timeout(LOOK_MAX, tokio::task::spawn_blocking(move || fence.has_leader(session))).await;
        }
        let call = Call { fence: self.clone(), ino, source, sessions, at, calm, last: Mutex::new(None) };
        if call.may_commit() { Ok(call) } else { Err(FsError::Refused) }
    }
}
