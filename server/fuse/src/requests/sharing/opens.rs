//! Checks an open against the programs of other nodes.
//!
//! - Each open gets the stores that these have made into mappings.
//! - Nobody writes a running program, and nobody runs a file that is being written.
//! - An open for reading and writing waits while they have stores that they have neither synced nor
//!   unmapped. Such programs share memory, which two machines cannot do.

use super::{Refusal, RefusedOpen};
use crate::caller::{Actor, Thread};
use crate::handles::users::{Access, Opening};
use crate::kernel::cached::Moment;
use crate::kernel::unanswered::Unanswered;
use crate::requests::context::Context;
use crate::requests::past::FOR_EXEC;
use crate::requests::translate;
use fs::{Attributes, FsError, Ino};
use fuser::{OpenAccMode, OpenFlags};
use lru::LruCache;
use parking_lot::Mutex;
use sld::calls::{Cause, waiting_for};
use sld::{Mode, NodeSet, ObjectId, Question, Storer, TokenSet};
use std::num::NonZeroUsize;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long an open waits for the stores of another node.
const STORES_WAIT_MAX: Duration = Duration::from_secs(60);
/// After this time, an event explains the wait.
const TELL_AFTER: Duration = Duration::from_secs(10);
/// The longest pause between two questions meanwhile.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// How long `ETXTBSY` takes. The kernel reports a close only after it has returned, and a script
/// may continue on another node at once.
const CLOSE_WAIT_MAX: Duration = Duration::from_millis(250);

/// The tasks from this number on let the openers of a file take turns.
const FIRST_TURN: u32 = 1 << 31;
/// Files share these turns, so that their tokens take little memory.
const TURNS: u64 = 1021;

const WITHOUT_WRITERS_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
/// A node that returns takes no token for its open files, so an answer must also expire.
const ANSWER_LASTS: Duration = Duration::from_secs(1);

/// The files that no other node has had open for writing at the last question. A master can list
/// an open for long after its close, and a web server would then ask for each request.
#[derive(Debug)]
pub(crate) struct WithoutWriters(Mutex<LruCache<u64, (Moment, Instant)>>);

impl Default for WithoutWriters {
    fn default() -> Self {
        WithoutWriters(Mutex::new(LruCache::new(WITHOUT_WRITERS_MAX)))
    }
}

/// A program that opens a file.
#[derive(Clone, Copy)]
pub(crate) struct Opener<'a> {
    pub(crate) thread: u32,
    pub(crate) actor: &'a Actor,
    pub(crate) flags: OpenFlags,
    /// `None` if the call holds the lock of a directory, and so must not wait for long.
    pub(crate) request: Option<&'a Unanswered>,
}

/// An open that the other nodes allow. Keep this until the open has its handle.
pub(crate) struct Admission<'a> {
    _opening: Option<Opening<'a>>,
    _turn: Option<TokenSet>,
}

/// The result of the questions.
enum Verdict {
    /// With `has_fetched`, the file may have changed.
    Free {
        has_fetched: bool,
        turn: Option<TokenSet>,
    },
    TextBusy,
    Mapped(Storer),
}

impl Verdict {
    fn free(has_fetched: bool) -> Verdict {
        Verdict::Free {
            has_fetched,
            turn: None,
        }
    }
}

fn access_of(flags: OpenFlags) -> Access {
    match flags.acc_mode() {
        OpenAccMode::O_RDONLY if flags.0 & FOR_EXEC != 0 => Access::Runs,
        OpenAccMode::O_RDONLY => Access::Reads,
        OpenAccMode::O_WRONLY => Access::Writes,
        OpenAccMode::O_RDWR => Access::ReadsAndWrites,
    }
}

impl Context {
    /// Opens a file for a program, as soon as the programs of the other nodes allow it.
    ///
    /// # Errors
    /// `TextBusy`, `Busy` after the wait for stores, `Interrupted`, and those of the open.
    pub(crate) async fn open_beside_others(
        &self,
        opener: Opener<'_>,
        file: Ino,
    ) -> Result<(Attributes, Admission<'_>), FsError> {
        let access = access_of(opener.flags);
        let flags = translate::open_flags(opener.flags);
        let mut first_refusal = None;
        let mut has_told = false;
        loop {
            let _opening = self.handles.users.begin_open(file.0, access);
            let start = self.cache.begin();
            let epoch = (access == Access::ReadsAndWrites).then(|| self.epoch_of_questions());
            let opened = self
                .open_found(opener.thread, opener.actor, file, flags)
                .await?;
            let mut nodes = opened.openers;
            if !nodes.is_empty() && self.lacks_writers(file, access) {
                nodes = NodeSet::NONE;
            }
            if nodes.is_empty() && !self.siblings.has_others() || !self.can_ask() {
                return Ok((
                    opened.attributes,
                    Admission {
                        _opening,
                        _turn: None,
                    },
                ));
            }

            // The boxes keep the futures of all other opens small.
            let unclaimed = self.unclaimed(file);
            let verdict = Box::pin(self.consult_others(file, access, start, nodes)).await?;
            let storer = match verdict {
                Verdict::Free { has_fetched, turn } => {
                    let attributes = if has_fetched {
                        self.fs.attributes(file).await?
                    } else {
                        opened.attributes
                    };
                    // A node that has returned meanwhile has got no question, and may have missed
                    // this open in its own.
                    if epoch.is_some_and(|epoch| epoch != self.epoch_of_questions()) {
                        continue;
                    }
                    unclaimed.claim();
                    return Ok((
                        attributes,
                        Admission {
                            _opening,
                            _turn: turn,
                        },
                    ));
                }
                Verdict::TextBusy => None,
                Verdict::Mapped(storer) => Some(storer),
            };

            // A restart may take over the request while it waits, so it must hold nothing.
            drop(_opening);
            self.unfollow_if_unwritten(file.0);
            unclaimed.claim();
            self.fs.close(file).await?;
            let waited = first_refusal.get_or_insert_with(Instant::now).elapsed();
            let Some(storer) = storer else {
                self.await_close(waited).await?;
                continue;
            };

            let request = opener.request.filter(|_| waited < STORES_WAIT_MAX);
            if request.is_none() || waited >= TELL_AFTER && !has_told {
                self.tell_of_wait(opener, file, storer, waited, request.is_none());
                has_told = true;
            }
            let request = request.ok_or(FsError::Busy)?;
            Box::pin(self.await_sync(opener.thread, request, waited)).await?;
        }
    }

    /// Call this before a truncation by name, and keep the result until that has ended.
    pub(crate) async fn admit_truncation(&self, file: Ino) -> Result<Option<Opening<'_>>, FsError> {
        if self.has_writer(file.0) || !self.can_ask() {
            return Ok(None);
        }

        let began = Instant::now();
        loop {
            let opening = self.handles.users.begin_open(file.0, Access::Writes);
            let tokens = self
                .fs
                .disk()
                .acquire(&[(file.object(), Mode::Exclusive)])
                .await?;
            let nodes = self.fs.disk().openers(file.object());
            drop(tokens);
            let others = self.ask(file, Question::Use, nodes).await?;
            if !others.runs {
                if others.can_store {
                    self.followed.add(file.0, others.mappers);
                }
                return Ok(opening);
            }
            drop(opening);
            self.await_close(began.elapsed()).await?;
        }
    }

    /// Whether an earlier answer spares this open its question.
    fn lacks_writers(&self, file: Ino, access: Access) -> bool {
        let answered = self.without_writers.0.lock().get(&file.0).copied();
        matches!(access, Access::Reads | Access::Runs)
            && answered.is_some_and(|(start, at)| {
                at.elapsed() < ANSWER_LASTS && self.cache.is_unrevoked_since(file.0, start)
            })
    }

    /// `nodes`: the others that may have the file open.
    async fn consult_others(
        &self,
        file: Ino,
        access: Access,
        start: Moment,
        nodes: NodeSet,
    ) -> Result<Verdict, FsError> {
        // A mount that has stores itself would wait for a node that may wait for it.
        let may_wait =
            access == Access::ReadsAndWrites && self.guards_mappings() && !self.has_stores(file.0);
        let first = if access == Access::ReadsAndWrites {
            Question::Use
        } else {
            Question::Fetch
        };
        let asked_at = Instant::now();
        let others = self.ask(file, first, nodes).await?;
        if !nodes.is_empty() && !others.writes {
            self.without_writers.0.lock().put(file.0, (start, asked_at));
        }

        let is_text_busy = match access {
            Access::Reads => false,
            Access::Runs => others.writes,
            Access::Writes | Access::ReadsAndWrites => others.runs,
        };
        if is_text_busy {
            return Ok(Verdict::TextBusy);
        }
        if !others.can_store {
            // A writer may have ended just now, and a program must know its version.
            return Ok(Verdict::free(access == Access::Runs));
        }
        if matches!(access, Access::Writes | Access::ReadsAndWrites) {
            self.followed.add(file.0, others.mappers);
        }
        if !may_wait {
            if first != Question::Fetch {
                self.ask(file, Question::Fetch, others.mappers).await?;
            }
            return Ok(Verdict::free(true));
        }
        if let Some(storer) = others.storer {
            return Ok(Verdict::Mapped(storer));
        }

        // Two programs that start together would each find no store of the other.
        let turn = self
            .fs
            .disk()
            .acquire(&[(self.turn_of(file), Mode::Exclusive)])
            .await?;
        // A later opener may have had its turn first.
        let nodes = nodes.join(self.followed.nodes(file.0));
        Ok(
            match self.ask(file, Question::Stores, nodes).await?.storer {
                Some(storer) => Verdict::Mapped(storer),
                None => Verdict::Free {
                    has_fetched: true,
                    turn: Some(turn),
                },
            },
        )
    }

    fn turn_of(&self, file: Ino) -> ObjectId {
        let fs = self.fs.disk().calls().map_or(0, |(_, id)| id.0);
        ObjectId::Task(fs, FIRST_TURN + (file.0 % TURNS) as u32)
    }

    /// The pauses differ between the nodes, so that two openers do not keep meeting.
    async fn await_close(&self, waited: Duration) -> Result<(), FsError> {
        if waited >= CLOSE_WAIT_MAX {
            return Err(FsError::TextBusy);
        }
        sleep(waited + Duration::from_millis(1 + u64::from(self.node.0 % 8))).await;
        Ok(())
    }

    fn tell_of_wait(
        &self,
        opener: Opener<'_>,
        ino: Ino,
        storer: Storer,
        waited: Duration,
        has_failed: bool,
    ) {
        let pid = opener.actor.process;
        (self.on_refusal)(Refusal::Open(RefusedOpen {
            ino,
            pid,
            name: Thread(pid).program(),
            waited,
            has_failed,
            storer,
        }));
    }

    /// Pauses before the next question.
    async fn await_sync(
        &self,
        thread: u32,
        request: &Unanswered,
        waited: Duration,
    ) -> Result<(), FsError> {
        let pausing = pin!(async {
            // Few programs expect `EINTR` from an open, so routine signals wait.
            let interrupted = async {
                self.waits.interrupted(request.id()).await;
                Thread(thread).urgently_interrupted().await;
            };
            let pause = (waited / 2).clamp(Duration::from_millis(2), PAUSE_MAX);
            tokio::select! {
                biased;
                () = interrupted => Err(FsError::Interrupted),
                () = sleep(pause) => Ok(()),
            }
        });
        self.quiescer
            .wait_outside(request, waiting_for(Cause::Lock, pausing))
            .await
    }
}
