//! One call that changes the mount, from its arrival to its last commit.

use super::LossGuard;
use super::pending::Change;
use crate::caller::{Actor, Fate, Recognition, Thread, Ticks};
use crate::mount_state::Seen;
use fs::{Author, FsError, Ino, ProgramId};
use parking_lot::Mutex;
use sld::{CommitMark, ObjectId};
use smallvec::SmallVec;
use std::sync::Arc;

/// The origin of a change.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Source {
    /// A thread, in a system call.
    Thread(Thread),
    /// A thread, in a call that returns only when its change is durable. No loss can undo such a
    /// call.
    Synchronous(Thread),
    /// The programs that have stored into the file's pages.
    Mappings,
}

pub(crate) struct Call {
    loss_guard: Arc<LossGuard>,
    ino: Ino,
    source: Source,
    /// The caller, or the mappers. There is at least one.
    actors: SmallVec<Arc<Actor>, 1>,
    /// The file whose present contents the call takes away, with its generation.
    outdates: Mutex<Option<(Ino, u64)>>,
    /// `LossGuard::calm_since` when the call arrived.
    calm: Option<u64>,
}

/// The program whose changes of names keep their order. All callers that the daemon cannot see
/// count as one. The driver of the volumes syncs each step, and must not tie its volumes.
fn ordered_program(actor: &Actor) -> Option<ProgramId> {
    (!actor.is_driver).then_some(ProgramId(actor.program.0))
}

impl Call {
    /// The caller's process. The pages of a mapping have none.
    pub(crate) fn process(&self) -> Option<u32> {
        (!matches!(self.source, Source::Mappings)).then(|| self.actors[0].process)
    }

    /// The program whose changes keep their order.
    pub(crate) fn program(&self) -> Option<ProgramId> {
        ordered_program(&self.actors[0])
    }

    pub(crate) fn recognition(&self) -> Recognition {
        self.actors[0].recognition
    }

    /// Whether the change may be older than the last time that this node was declared dead, and its
    /// program is dead as well, or cannot be looked at.
    fn is_late(&self) -> bool {
        if self.calm.is_some() && self.calm == self.loss_guard.calm_since() {
            return false;
        }

        let is_late = match self.source {
            // An asynchronous write can outlive its thread, and arrive when that is gone.
            Source::Thread(thread) | Source::Synchronous(thread) => thread.fate() != Fate::Alive,
            Source::Mappings => {
                self.loss_guard.has_dead_mapper(self.ino)
                    && !self.loss_guard.are_pages_spared(self.ino)
            }
        };
        if is_late {
            // The kernel sends only some of a dead program's requests at a time.
            self.loss_guard.stay_wary();
        }

        is_late
    }
}

impl Author for Call {
    fn object(&self) -> ObjectId {
        self.ino.object()
    }

    fn is_of_service(&self) -> bool {
        self.actors.iter().any(|actor| actor.is_of_service)
    }

    fn may_commit(&self) -> bool {
        let is_blocked = match self.source {
            Source::Mappings => {
                self.loss_guard
                    .losses()
                    .refuses_pages(self.ino, &self.actors, Ticks::now)
            }
            Source::Thread(_) | Source::Synchronous(_) => self
                .loss_guard
                .losses()
                .refuses_change(&self.actors[0], Ticks::now),
        };
        !is_blocked && !self.is_late()
    }

    fn replaces(&self, ino: Ino, generation: u64) {
        *self.outdates.lock() = Some((ino, generation));
    }

    fn committed(&self, objects: &[ObjectId], mark: CommitMark) {
        let mut others: SmallVec<_, _> = super::inodes(objects)
            .filter(|ino| *ino != self.ino)
            .collect();
        others.sort_unstable();
        others.dedup();

        let outdates = *self.outdates.lock();
        let mut pending = self.loss_guard.pending.lock();
        for actor in &self.actors {
            let seen = outdates.map(|(ino, generation)| Seen {
                ino,
                generation,
                program: actor.program,
                is_replaced: ino != self.ino,
            });
            let needs_no_block = matches!(self.source, Source::Synchronous(_)) || actor.is_driver;
            let (author, seen) = if needs_no_block {
                (None, None)
            } else {
                (actor.session, seen)
            };
            pending.add(
                Change {
                    ino: self.ino,
                    others: others.clone(),
                    author,
                    seen,
                    is_of_driver: actor.is_driver,
                },
                mark,
            );
        }
    }
}

impl LossGuard {
    /// Like [`Call::program`] and [`Call::recognition`], for a request that changes nothing.
    pub(crate) async fn program_of(&self, thread: Thread) -> (Option<ProgramId>, Recognition) {
        let actor = self.actor(thread).await;
        (ordered_program(&actor), actor.recognition)
    }

    /// Returns the author of a call that may change a file, or the names in a directory. A call
    /// that changes the file's contents has its `generation`.
    ///
    /// # Errors
    /// `Refused` if the source may change nothing.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        source: Source,
        ino: Ino,
        generation: Option<u64>,
    ) -> Result<Call, FsError> {
        let calm = self.calm_since();
        let threads: SmallVec<Thread, 1> = match source {
            Source::Thread(thread) | Source::Synchronous(thread) => [thread].into(),
            Source::Mappings => self
                .mappers
                .lock()
                .of(ino.0)
                .map(|(mapper, _)| Thread(mapper.process))
                .collect(),
        };

        let mut actors: SmallVec<Arc<Actor>, 1> = SmallVec::new();
        for thread in threads {
            actors.push(self.actor(thread).await);
        }
        if actors.is_empty() {
            actors.push(self.actor(Thread(0)).await);
        }

        // A page waits for no look, because its file can have very many.
        if !matches!(source, Source::Mappings) && self.losses().blocks_caller(&actors[0]) {
            Box::pin(self.look()).await;
        }

        let outdates = Mutex::new(generation.map(|generation| (ino, generation)));
        let call = Call {
            loss_guard: self.clone(),
            ino,
            source,
            actors,
            outdates,
            calm,
        };
        if call.may_commit() {
            Ok(call)
        } else {
            Err(FsError::Refused)
        }
    }
}
