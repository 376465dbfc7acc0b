//! Carries out the requests for one partition.
//!
//! Invariants:
//! - The table changes only by effects, and [`Partition::take_effects`] returns each of them. A
//!   reply may leave when all effects up to its request are durable.
//! - A key's end is an effect too. So no later owner, whose clock continues from the log, shows the
//!   key again.
//! - All commands of a request see one moment.
//! - A full partition never grows. No request or script takes it far beyond its limit.

use crate::commands::{Access, Body, Call, Reach, Spec};
use crate::reply::{CROSS_SLOT, Outcome, Reply};
use crate::script::Interpreter;
use crate::table::{Effect, Key, Millis, Point, Snapshot, Table, Value, Version};
use crate::{Share, script};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::Instant;

/// A pipeline stops after replies of this size. Its session sends the rest again.
const PIPELINE_BYTES: usize = 1 << 20;
/// The size limit of the replies to one request, and of all that one script writes.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 20;
/// A request keeps its thread for about this time. The node's heartbeats and other clients need the
/// thread too.
const SLICE: Duration = Duration::from_millis(10);
/// A transaction begins no further script after this time.
const SCRIPTS_TIME_MAX: Duration = Duration::from_secs(5);
/// One step of the clock ends about this many keys.
const EXPIRY_STEP: usize = 1000;
/// How often the log gets the time while keys can expire.
const TIME_EVERY: Duration = Duration::from_secs(5);

/// A client's command, with its database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    pub(crate) db: u8,
    pub(crate) words: Vec<Bytes>,
}

/// The work that a session asks of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// Run at least the first of these commands, and reply to each one that has run.
    Pipeline(Vec<Command>),
    /// Run all these commands, unless one of these keys has changed after its version. Reply as to
    /// `EXEC`.
    Transaction(Vec<Command>, Vec<(Key, Version)>),
    /// Reply with the version.
    Version,
    /// Reply with nothing, when one of these lists has an item, or after this time.
    Await(Vec<Key>, Duration),
}

/// Work, with the time on the client's node in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The commands to run, or the question to answer.
    pub work: Work,
    pub(crate) wall: i64,
}

impl Request {
    /// Whether a repetition could do harm.
    pub fn may_change(&self) -> bool {
        let (Work::Pipeline(commands) | Work::Transaction(commands, _)) = &self.work else {
            return false;
        };
        commands
            .iter()
            .filter_map(|command| Spec::of(&command.words).ok())
            .any(|spec| spec.access > Access::Reads || matches!(spec.body, Body::Script))
    }
}

/// The space that the log has on the disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogSpace {
    /// Nothing can change, and the clock stands still.
    None,
    /// The log has space only for removals.
    Little,
    /// The log has space for any change.
    #[default]
    Plenty,
}

/// One partition on its owner.
pub struct Partition {
    table: Table,
    share: Share,
    /// The table's own time lags behind this until the next effect.
    now: Millis,
    effects: Vec<Effect>,
    /// The memory at which the partition refuses to grow.
    pub bytes_max: u64,
    /// The space of its log.
    pub free_space: LogSpace,
}

impl Partition {
    /// An empty partition without a limit.
    pub fn new(share: Share) -> Partition {
        Partition {
            table: Table::default(),
            share,
            now: Millis(0),
            effects: Vec::new(),
            bytes_max: u64::MAX,
            free_space: LogSpace::Plenty,
        }
    }

    /// Applies an effect from the log.
    pub fn replay(&mut self, effect: Effect) {
        self.table.apply(effect);
        self.now = self.table.now();
    }

    /// The effects since the last call.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// The state after all effects so far.
    pub fn snapshot(&self) -> Snapshot {
        self.table.snapshot()
    }

    /// The partition's time.
    pub fn now(&self) -> Millis {
        self.now
    }

    /// The memory of all keys, as an estimate.
    pub fn bytes(&self) -> u64 {
        self.table.bytes() as u64
    }

    /// The number of keys in all databases.
    pub fn keys(&self) -> u64 {
        self.table.counts().iter().sum::<usize>() as u64
    }

    /// The number of clients that a key could serve after [`Work::Await`].
    pub fn items(&self, key: &Key) -> usize {
        self.table.get(key).map_or(0, |entry| {
            if let Value::List(items) = &entry.value {
                items.len()
            } else {
                0
            }
        })
    }

    /// Moves the clock towards `now`. Returns false if many keys have ended, so that it needs
    /// another call.
    pub fn advance(&mut self, now: Millis) -> bool {
        if self.free_space == LogSpace::None {
            return true;
        }

        let last = self
            .table
            .deadlines()
            .take_while(|deadline| *deadline < now)
            .nth(EXPIRY_STEP);
        self.now = last.map_or(now, |last| Millis(last.0 + 1)).max(self.now);

        let is_old = Duration::from_millis(self.now.0 - self.table.now().0) >= TIME_EVERY;
        let first = self.table.deadlines().next();
        if first.is_some_and(|first| first < self.now || is_old) {
            self.log(Effect::Time(self.now));
        }
        last.is_none()
    }

    pub(crate) fn table(&self) -> &Table {
        &self.table
    }

    pub(crate) fn share(&self) -> Share {
        self.share
    }

    pub(crate) fn apply(&mut self, effect: Effect) {
        if self.table.now() != self.now {
            self.log(Effect::Time(self.now));
        }
        self.log(effect);
    }

    fn log(&mut self, effect: Effect) {
        self.effects.push(effect.clone());
        self.table.apply(effect);
    }

    /// The effects from now on stay only if [`Partition::end`] says so.
    pub(crate) fn begin(&mut self) -> (Point, usize) {
        (self.table.point(), self.effects.len())
    }

    pub(crate) fn end(&mut self, (point, effects): (Point, usize), keeps: bool) {
        if keeps {
            self.table.keep(point);
        } else {
            self.table.undo(point);
            self.effects.truncate(effects);
        }
    }

    /// The most that commands may do now.
    pub(crate) fn allows(&self) -> Access {
        match self.free_space {
            LogSpace::None => Access::Reads,
            LogSpace::Plenty if self.bytes() < self.bytes_max => Access::Grows,
            _ => Access::Shrinks,
        }
    }

    pub(crate) fn refusal(&self) -> Reply {
        Reply::error(match self.free_space {
            LogSpace::Plenty => "OOM command not allowed when used memory > 'maxmemory'.",
            _ => "OOM command not allowed while the disks of the cluster are full.",
        })
    }

    /// Carries out a request. The caller must do the waiting of [`Work::Await`].
    pub async fn perform(
        &mut self,
        Request { work, wall }: &Request,
        scripts: &mut dyn Interpreter,
    ) -> Vec<Reply> {
        let mut replies = Vec::new();
        let mut bytes = 0;
        let began = Instant::now();
        match work {
            Work::Await(..) => {}
            Work::Version => replies.push(Reply::count(self.table.version().0)),
            Work::Pipeline(commands) => {
                for command in commands {
                    let reply = self
                        .run(command, *wall, self.allows(), REPLY_BYTES_MAX, scripts)
                        .await;
                    bytes += reply.size();
                    replies.push(reply);
                    // The requests of other clients must not wait for a series of slow commands.
                    if bytes >= PIPELINE_BYTES || began.elapsed() >= SLICE {
                        break;
                    }
                }
            }
            Work::Transaction(_, watched)
                if watched
                    .iter()
                    .any(|(key, since)| self.table.has_changed(key, *since)) =>
            {
                replies.push(Reply::NilArray);
            }
            Work::Transaction(commands, _) => {
                let allowed = self.allows();
                if commands
                    .iter()
                    .any(|command| Spec::of(&command.words).is_ok_and(|spec| spec.access > allowed))
                {
                    return vec![self.refusal()];
                }

                let mut rested = began;
                for command in commands {
                    let is_script = Spec::of(&command.words)
                        .is_ok_and(|spec| matches!(spec.body, Body::Script));
                    let reply = if is_script && began.elapsed() >= SCRIPTS_TIME_MAX {
                        Reply::error("ERR the scripts of this transaction have used up its time")
                    } else {
                        self.run(
                            command,
                            *wall,
                            allowed,
                            REPLY_BYTES_MAX.saturating_sub(bytes),
                            scripts,
                        )
                        .await
                    };

                    bytes += reply.size();
                    replies.push(reply);
                    if rested.elapsed() >= SLICE {
                        tokio::task::yield_now().await;
                        rested = Instant::now();
                    }
                }

                replies = vec![Reply::Array(replies)];
            }
        }

        replies
    }

    async fn run(
        &mut self,
        command: &Command,
        wall: i64,
        allowed: Access,
        budget: usize,
        scripts: &mut dyn Interpreter,
    ) -> Reply {
        let outcome = match self.admit(command, allowed, budget) {
            Ok(Spec {
                name,
                body: Body::Script,
                ..
            }) => {
                let call = Call {
                    partition: self,
                    name,
                    db: command.db,
                    words: &command.words,
                    wall,
                };
                Box::pin(script::run(call, allowed, scripts)).await
            }
            spec => spec.and_then(|spec| self.run_plain(spec, command, (wall, budget), allowed)),
        };
        outcome.unwrap_or_else(|error| error)
    }

    /// Checks that a command may run here and now.
    pub(crate) fn admit(
        &self,
        command: &Command,
        allowed: Access,
        budget: usize,
    ) -> Outcome<&'static Spec> {
        let spec = Spec::of(&command.words)?;
        if !spec.keys(&command.words).all(|key| self.share.has(key)) {
            Err(CROSS_SLOT)
        } else if spec.access > allowed {
            Err(self.refusal())
        } else if budget == 0 {
            Err(too_large())
        } else {
            Ok(spec)
        }
    }

    pub(crate) fn run_plain(
        &mut self,
        spec: &Spec,
        command: &Command,
        (wall, budget): (i64, usize),
        allowed: Access,
    ) -> Outcome {
        let (Body::Plain(run) | Body::Blocking(run)) = spec.body else {
            return Err(Reply::error(
                "ERR This Redis command is not allowed from script",
            ));
        };

        // A command with two keys can make a new key, or a longer name.
        let needs_trial = allowed < Access::Grows && spec.reach == Reach::First(2);
        let trial = if needs_trial {
            Some((self.bytes(), self.begin()))
        } else {
            None
        };
        let reply = run(&mut Call {
            partition: self,
            name: spec.name,
            db: command.db,
            words: &command.words,
            wall,
        });

        if let Some((before, point)) = trial {
            let has_grown = self.bytes() > before;
            self.end(point, !has_grown);
            if has_grown {
                return Err(self.refusal());
            }
        }

        let reply = reply?;
        // The reply of a change may hold the only copy of what it has removed.
        if spec.access == Access::Reads && reply.size() > budget {
            Err(too_large())
        } else {
            Ok(reply)
        }
    }
}

fn too_large() -> Reply {
    Reply::error(format!(
        "ERR the reply would exceed {} MiB; ask for it in parts",
        REPLY_BYTES_MAX >> 20
    ))
}
