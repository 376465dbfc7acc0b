//! Serves one client: reads its commands, asks the partitions, and writes the replies in order.
//!
//! Invariants:
//! - A session has at most one request under way. So its commands take effect in their order.
//! - A blocking command takes an item only by a request that does not wait. So a client that leaves
//!   meanwhile loses none.
//! - Between two requests, the session is plain data. So another process can continue it.

mod local;
mod routes;
mod transaction;

use crate::commands::{Body, Spec};
use crate::parser::{self, Parser, REQUEST_BYTES_MAX};
use crate::reply::Outcome;
use crate::{Command, Key, PasswordHash, Protocol, Reply, Request, Work, numbers};
use bytes::{Bytes, BytesMut};
use routes::Route;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::future::{pending, ready};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep};
use transaction::Transaction;

/// The size limit of a command before the password.
const STRANGER_BYTES_MAX: usize = 16 << 10;
/// The session reads ahead until it has this many commands.
const AHEAD_COMMANDS_MAX: usize = 512;
/// The session also stops reading ahead when its commands have this size.
const AHEAD_BYTES_MAX: usize = 1 << 20;
/// The space for one read.
const READ_BYTES: usize = 16 << 10;
/// The session runs no command while this much waits for its client. Many clients read only after
/// they have sent a whole pipeline.
const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// Meanwhile, the session takes this much of that pipeline.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// The session ends if its client takes no byte of the replies for this long.
const WRITE_TIME_MAX: Duration = Duration::from_secs(60);
/// A blocked command asks again after this time, in case it has missed its wake-up.
const AWAIT_TIME_MAX: Duration = Duration::from_secs(1);

/// The part of a store's description that concerns its clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The store's name.
    pub name: String,
    /// The number of its partitions.
    pub partitions: u16,
    /// The limit of its memory.
    pub bytes_max: u64,
    /// The hash that `AUTH` must match; `None` admits every client.
    pub password: Option<PasswordHash>,
}

/// The store, as a session reaches it.
pub trait Owners: Sync {
    /// The newest settings.
    fn settings(&self) -> Arc<Settings>;

    /// This node's time in milliseconds since 1970.
    fn wall(&self) -> i64;

    /// Lets a partition carry out a request, exactly once. `None` if its outcome stays unknown.
    fn call(
        &self,
        partition: u16,
        request: Request,
    ) -> impl Future<Output = Option<Vec<Reply>>> + Send;

    /// Whether the node can afford a session that holds this many bytes.
    fn can_hold(&self, bytes: usize) -> bool;
}

/// Why a session has stopped serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The connection must be closed.
    Closed,
    /// The caller has asked for it. The session can continue.
    Paused,
}

/// The outcome of a request is unknown. No reply could say that, so the connection ends.
struct Unknown;

/// A blocking command that has found nothing.
#[derive(Debug)]
struct Blocked {
    partition: u16,
    keys: Vec<Key>,
    until: Option<Instant>,
}

/// One client's connection.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Session {
    id: u64,
    name: Option<Bytes>,
    protocol: Protocol,
    db: u8,
    is_admitted: bool,
    transaction: Transaction,
    input: BytesMut,
    parser: Parser,
    /// The commands that have arrived, and have no reply yet.
    queue: VecDeque<Vec<Bytes>>,
    queued_bytes: usize,
    /// The mistake in the protocol that follows them.
    mistake: Option<String>,
    output: BytesMut,
    is_closing: bool,
    #[serde(skip)]
    blocked: Option<Blocked>,
}

impl Session {
    /// Begins a session with this number.
    pub fn new(id: u64) -> Session {
        Session {
            id,
            ..Session::default()
        }
    }

    /// Serves the client until the connection must end, or `pause` has returned.
    pub async fn serve(
        &mut self,
        (mut reader, mut writer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
        owners: &impl Owners,
        pause: impl Future<Output = ()>,
    ) -> Ending {
        let mut pause = pin!(pause);
        let mut waiting = None;
        let mut has_input = true;
        self.is_admitted |= owners.settings().password.is_none();
        loop {
            self.read_ahead();
            let can_work = !self.is_closing
                && !self.queue.is_empty()
                && waiting.is_none()
                && self.output.len() < OUTPUT_BYTES_MAX;
            let is_over =
                self.is_closing || !has_input && (self.queue.is_empty() || self.blocked.is_some());
            let bytes = self.input.len()
                + self.parser.size()
                + self.queued_bytes
                + self.transaction.size()
                + self.output.len();
            if is_over && self.output.is_empty() || !owners.can_hold(bytes) {
                return Ending::Closed;
            }

            let is_backed_up = self.is_admitted && self.output.len() >= OUTPUT_BYTES_MAX;
            let free_space = if is_backed_up {
                BACKLOG_BYTES_MAX
            } else {
                REQUEST_BYTES_MAX + READ_BYTES
            };
            let reads = has_input && !is_over && self.input.len() < free_space;
            self.fit_buffers();

            let has_output = !self.output.is_empty();
            let may_read = reads && (!can_work || self.blocked.is_some());
            tokio::select! {
                biased;
                () = &mut pause => return Ending::Paused,
                written = writer.write_buf(&mut self.output), if has_output => {
                    if !matches!(written, Ok(1..)) {
                        return Ending::Closed;
                    }
                }
                read = reader.read_buf(&mut self.input), if may_read => {
                    has_input = matches!(read, Ok(1..));
                }
                () = ready(()), if can_work && !is_over => match self.work(owners).await {
                    Ok(()) => {
                        let blocked = self.blocked.as_ref();
                        waiting = blocked.map(|blocked| Box::pin(blocked.wait(owners)));
                    }
                    Err(Unknown) => self.is_closing = true,
                },
                () = async {
                    match &mut waiting {
                        Some(waiting) => waiting.await,
                        None => pending().await,
                    }
                } => waiting = None,
                () = async { sleep(WRITE_TIME_MAX).await }, if has_output => return Ending::Closed,
            }
        }
    }

    /// Makes space for a read, and gives the memory of large commands and replies back.
    fn fit_buffers(&mut self) {
        for buffer in [&mut self.input, &mut self.output] {
            if buffer.is_empty() && buffer.try_reclaim(8 * READ_BYTES) {
                *buffer = BytesMut::new();
            }
        }
        self.input.reserve(READ_BYTES / 2);
    }

    fn read_ahead(&mut self) {
        // The command after a password may be large.
        let (most, limit) = if self.is_admitted {
            (AHEAD_COMMANDS_MAX, REQUEST_BYTES_MAX)
        } else {
            (1, STRANGER_BYTES_MAX)
        };
        while self.mistake.is_none()
            && self.queue.len() < most
            && self.queued_bytes < AHEAD_BYTES_MAX
        {
            match self.parser.next(&mut self.input, limit) {
                Ok(Some(words)) => {
                    self.queued_bytes += parser::size_of(&words);
                    self.queue.push_back(words);
                }
                Ok(None) => break,
                Err(why) => self.mistake = Some(why),
            }
        }

        if let Some(why) = self
            .mistake
            .as_ref()
            .filter(|_| self.queue.is_empty() && !self.is_closing)
        {
            Reply::error(format!("ERR Protocol error: {why}"))
                .encode(self.protocol, &mut self.output);
            self.is_closing = true;
        }
    }

    /// Ends the first command of the queue.
    fn reply(&mut self, reply: &Reply) {
        self.queued_bytes -= self
            .queue
            .pop_front()
            .map_or(0, |words| parser::size_of(&words));
        self.blocked = None;
        if !self.is_closing || *reply == crate::reply::OK {
            reply.encode(self.protocol, &mut self.output);
        }
    }

    fn command(&self, words: &[Bytes]) -> Command {
        Command {
            db: self.db,
            words: words.into(),
        }
    }

    /// Carries out the first command of the queue, and those that can travel with it.
    async fn work(&mut self, owners: &impl Owners) -> Result<(), Unknown> {
        let settings = owners.settings();
        let Some(words) = self.queue.front().cloned() else {
            return Ok(());
        };

        let outcome = match self.screen(&words, &settings) {
            Err(error) => {
                self.transaction.spoil();
                Err(error)
            }
            Ok(Kind::Transaction(step)) => self.step(step, &words, owners).await?,
            Ok(kind) if self.transaction.is_open() => self.enqueue(kind, &words, &settings),
            Ok(Kind::Local(local)) => (local.run)(self, &words, &settings),
            Ok(Kind::Remote(spec)) => {
                match (Route::of(spec, &words, settings.partitions), spec.body) {
                    (Err(error), _) => Err(error),
                    (Ok(Route::Several(merge)), _) => {
                        Ok(routes::spread(self.command(&words), spec, merge, owners).await?)
                    }
                    (Ok(route), Body::Blocking(_)) => {
                        return self
                            .block(spec, &words, route.partition(&settings), owners)
                            .await;
                    }
                    (Ok(route), _) => {
                        return self
                            .pipeline(route.partition(&settings), &settings, owners)
                            .await;
                    }
                }
            }
        };
        self.reply(&outcome.unwrap_or_else(|error| error));
        Ok(())
    }

    async fn pipeline(
        &mut self,
        partition: u16,
        settings: &Settings,
        owners: &impl Owners,
    ) -> Result<(), Unknown> {
        let joins = |words: &&Vec<Bytes>| {
            let spec = Spec::of(words)
                .ok()
                .filter(|spec| !matches!(spec.body, Body::Blocking(_)));
            let route = spec.and_then(|spec| Route::of(spec, words, settings.partitions).ok());
            route.is_some_and(|route| {
                !matches!(route, Route::Several(_)) && route.partition(settings) == partition
            })
        };
        let count = 1 + self.queue.iter().skip(1).take_while(joins).count();
        let commands = self
            .queue
            .iter()
            .take(count)
            .map(|words| self.command(words))
            .collect();
        let replies = owners
            .call(
                partition,
                Request {
                    work: Work::Pipeline(commands),
                    wall: owners.wall(),
                },
            )
            .await;

        for reply in &replies
            .filter(|replies| (1..=count).contains(&replies.len()))
            .ok_or(Unknown)?
        {
            self.reply(reply);
        }
        Ok(())
    }

    /// Tries a blocking command. It stays in the queue until it finds an item, or its time is over.
    async fn block(
        &mut self,
        spec: &Spec,
        words: &[Bytes],
        partition: u16,
        owners: &impl Owners,
    ) -> Result<(), Unknown> {
        let until = match (&self.blocked, patience(&words[words.len() - 1])) {
            (Some(blocked), _) => blocked.until,
            (None, Ok(time)) => time.and_then(|time| Instant::now().checked_add(time)),
            (None, Err(error)) => {
                self.reply(&error);
                return Ok(());
            }
        };
        match ask(owners, partition, Work::Pipeline(vec![self.command(words)])).await? {
            Reply::Nil | Reply::NilArray if until.is_some_and(|until| until <= Instant::now()) => {
                self.reply(&Reply::NilArray)
            }
            Reply::Nil | Reply::NilArray => {
                let sources = spec
                    .keys(words)
                    .take(if spec.arity < 0 { words.len() } else { 1 });
                let keys = sources
                    .map(|name| Key {
                        db: self.db,
                        name: name.clone(),
                    })
                    .collect();
                self.blocked = Some(Blocked {
                    partition,
                    keys,
                    until,
                });
            }
            reply => self.reply(&reply),
        }

        Ok(())
    }
}

/// The three kinds of commands.
#[derive(Clone, Copy)]
enum Kind {
    Local(&'static local::Local),
    Transaction(transaction::TransactionCommand),
    Remote(&'static Spec),
}

impl Blocked {
    /// Returns when another attempt is due.
    fn wait<'a, O: Owners>(&self, owners: &'a O) -> impl Future<Output = ()> + Send + use<'a, O> {
        let left = self.until.map_or(AWAIT_TIME_MAX, |until| {
            until.saturating_duration_since(Instant::now())
        });
        let request = Request {
            work: Work::Await(self.keys.clone(), left.min(AWAIT_TIME_MAX)),
            wall: owners.wall(),
        };
        let partition = self.partition;
        async move { drop(owners.call(partition, request).await) }
    }
}

/// Reads the time of a blocking command. `None` has no end.
fn patience(word: &[u8]) -> Outcome<Option<Duration>> {
    let seconds = numbers::fraction(word)
        .ok_or_else(|| Reply::error("ERR timeout is not a float or out of range"))?;
    if seconds < 0.0 {
        return Err(Reply::error("ERR timeout is negative"));
    }
    Duration::try_from_secs_f64(seconds)
        .map(|time| (!time.is_zero()).then_some(time))
        .map_err(|_| Reply::error("ERR timeout is out of range"))
}

/// Sends work that has one reply.
async fn ask(owners: &impl Owners, partition: u16, work: Work) -> Result<Reply, Unknown> {
    owners
        .call(
            partition,
            Request {
                work,
                wall: owners.wall(),
            },
        )
        .await
        .and_then(|mut replies| replies.pop())
        .ok_or(Unknown)
}
