//! One term of a partition on its owner. Each batch carries out the calls that have arrived, logs
//! their effects as one record, and then answers them.
//!
//! Invariants:
//! - A batch begins while the node has its lease and the resource group. So no other owner has
//!   changed what the batch's calls read.
//! - No answer leaves before its batch's record is durable.
//! - Only a batch that has space in the journal changes the table.

use crate::builtin::{BuiltinTerm, Figures};
use crate::calls::{Incoming, Memory, Recall, SPACE_AGAIN, Ticket};
use crate::catalog::Service;
use crate::journal::{Files, Journal, JournalSegment, Reader, Writer};
use crate::messages::figures::Usage;
use crate::spec::StoreSpec;
use crate::store::Store;
use bytes::Bytes;
use cluster::NodeId;
use failure::{Context, Outcome};
use kv::script::Interpreter;
use kv::{Effect, Key, LogSpace, Millis, Partition, Request, Share, Snapshot, Work};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The longest pause between two batches.
const TICK: Duration = Duration::from_millis(500);
/// A batch begins no further call after this time.
const BATCH_TIME_MAX: Duration = Duration::from_millis(20);
/// The owner takes at most this many calls from its inbox for one batch.
const BATCH_CALLS_MAX: usize = 1024;
/// A batch begins no further call once its calls, or its answers, have this size.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// After a flush for at least this many calls, the owner waits for their clients' next ones. Busy
/// clients would otherwise form two groups, and each would wait for the other one's flush too.
const GATHER_CALLS_MIN: usize = 8;
/// How long the owner waits for those calls.
const GATHER_TIME_MAX: Duration = Duration::from_millis(1);
/// The space in the journal that only removals may use.
const SPARE_BYTES: u64 = 2 << 20;
/// The space in the segment that is not in use. So a store whose log has filled the pool can still
/// shorten it after `FLUSHALL`.
const NEXT_BYTES: u64 = 512 << 10;
/// The space that a record needs beside twice the size of its calls.
const SLACK_BYTES: u64 = 64 << 10;
/// The pause before the owner asks a full pool again.
const RETRY: Duration = Duration::from_secs(2);
/// The pause after a compaction has failed, unless the data has shrunk. Each attempt takes the last
/// space from other programs for a moment.
const COMPACT_AGAIN: Duration = Duration::from_secs(60);
/// The owner writes a new segment when the journal has twice the size of its data, and this much
/// more.
const GARBAGE_BYTES: u64 = 8 << 20;
/// The size of the records of a snapshot.
const SNAPSHOT_RECORD_BYTES: usize = 1 << 20;
/// The encoding of an empty list of replies.
const NO_REPLIES: Bytes = Bytes::from_static(&[0]);

/// A record is a sequence of these. New variants go to the end.
#[derive(Serialize, Deserialize)]
enum Entry {
    Effect(Effect),
    Answer(Ticket, Bytes),
    Memory(Memory),
}

impl Entry {
    fn put(&self, record: &mut Vec<u8>) {
        postcard::to_extend(self, record).expect("a vector takes any value");
    }
}

/// Replays a partition's journal.
pub(crate) async fn load(
    reader: &mut Reader<'_>,
    service: &Service,
) -> Outcome<(Partition, Memory)> {
    let count = service.spec.parts();
    let mut partition = Partition::new(Share {
        index: service.name.index(),
        count,
    });
    let mut memory = Memory::default();
    while let Some(record) = reader.next().await? {
        let mut rest = &record[..];
        while !rest.is_empty() {
            let entry;
            (entry, rest) = postcard::take_from_bytes(rest)
                .context(|| "a newer version has written its log".into())?;
            match entry {
                Entry::Effect(effect) => partition.replay(effect),
                Entry::Answer(ticket, answer) => memory.remember(ticket, answer),
                Entry::Memory(all) => memory = all,
            }
        }
    }

    Ok((partition, memory))
}

/// The work beside the batches.
enum BackgroundJob {
    /// Write this state into the next segment.
    Compact(JournalSegment, Snapshot, Memory),
    /// Empty the segment that is not in use.
    Free(JournalSegment),
    /// Reserve space in that segment, which is empty.
    Reserve(JournalSegment),
}

/// The state of that work.
enum Upkeep {
    Idle,
    /// The size of the snapshot's data, and the records since then.
    Compacting(u64, Vec<Vec<u8>>),
    Freeing,
}

struct Waiter {
    call: Incoming,
    keys: Vec<Key>,
    until: Instant,
}

struct Owner<'a> {
    home: &'a BuiltinTerm<'a>,
    partition: Partition,
    memory: Memory,
    journal: Journal<'a>,
    scripts: Box<dyn Interpreter>,
    /// The partition's time at a moment of this term.
    clock: (Millis, Instant),
    backlog: VecDeque<Incoming>,
    /// The calls whose nodes take no further answers now, by their numbers. So a repeated one
    /// counts once.
    deferred: BTreeMap<NodeId, BTreeMap<u64, Incoming>>,
    waiters: Vec<Waiter>,
    upkeep: Upkeep,
    /// The moment of the last compaction that has failed, and the size of its data.
    failure: Option<(Instant, u64)>,
    jobs: mpsc::UnboundedSender<BackgroundJob>,
    /// While the pool is full, the moment at which the owner asks it again.
    full_until: Option<Instant>,
}

/// Runs a partition until its journal fails.
pub(crate) async fn own(home: &BuiltinTerm<'_>) -> Outcome<Infallible> {
    let services = home.services;
    let mut inbox = services.calls.open(&home.service.name, home.term);
    let store = Store::wait_for(&services.node, &home.service).await?;
    let key = home.service.data_key();
    let mut reader = Files::open(&store, &key).await?.read().await?;
    let (partition, memory) = load(&mut reader, &home.service).await?;
    let journal = reader.into_journal(home.is_held, home.seed()).await?;
    let (jobs, mut todo) = mpsc::unbounded_channel();
    let (done, mut results) = mpsc::unbounded_channel();
    let writer = journal.writer;
    let _ = jobs.send(BackgroundJob::Reserve(journal.draft()));
    let mut owner = Owner {
        home,
        clock: (partition.now(), Instant::now()),
        partition,
        memory,
        journal,
        scripts: services.machine.interpreter(),
        backlog: VecDeque::new(),
        deferred: BTreeMap::new(),
        waiters: Vec::new(),
        upkeep: Upkeep::Freeing,
        failure: None,
        jobs,
        full_until: None,
    };

    let batches = async {
        loop {
            let flushed = owner.run_batch().await?;
            if flushed >= GATHER_CALLS_MIN {
                owner.gather(&mut inbox, flushed).await;
            }

            let pause = if owner.deferred.is_empty() {
                TICK
            } else {
                SPACE_AGAIN
            };
            let next = owner
                .waiters
                .iter()
                .map(|waiter| waiter.until)
                .fold(Instant::now() + pause, Instant::min);
            let mut calls = Vec::new();
            tokio::select! {
                biased;
                Some(result) = results.recv() => owner.end_job(result).await?,
                () = tokio::task::yield_now(), if !owner.backlog.is_empty() => {}
                _ = inbox.recv_many(&mut calls, BATCH_CALLS_MAX), if owner.backlog.is_empty() => {
                    owner.backlog.extend(calls);
                }
                () = sleep_until(next) => {}
            }
        }
    };

    let beside = async {
        while let Some(job) = todo.recv().await {
            let _ = done.send(Box::pin(do_job(writer, job)).await);
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        ended = batches => ended,
        ended = beside => ended,
    }
}

async fn do_job(writer: Writer<'_>, job: BackgroundJob) -> Outcome<JournalSegment> {
    let (mut segment, snapshot, memory) = match job {
        BackgroundJob::Free(mut segment) | BackgroundJob::Reserve(mut segment) => {
            if matches!(job, BackgroundJob::Free(_)) {
                writer.free(segment).await?;
            }
            // The store also works without that space.
            let _ = writer.reserve(&mut segment, NEXT_BYTES).await;
            return Ok(segment);
        }
        BackgroundJob::Compact(segment, snapshot, memory) => (segment, snapshot, memory),
    };

    let mut record = Vec::new();
    let mut effects = snapshot.effects().peekable();
    Entry::Memory(memory).put(&mut record);
    while let Some(effect) = effects.next() {
        Entry::Effect(effect).put(&mut record);
        if record.len() >= SNAPSHOT_RECORD_BYTES || effects.peek().is_none() {
            writer.add(&mut segment, &record).await?;
            // The records of the batches must not queue behind much.
            writer.flush(&segment).await?;
            record.clear();
        }
    }

    Ok(segment)
}

impl Owner<'_> {
    /// Waits briefly for this many calls beyond those that have arrived.
    async fn gather(&mut self, inbox: &mut mpsc::UnboundedReceiver<Incoming>, count: usize) {
        let wanted = (self.backlog.len() + inbox.len() + count).min(BATCH_CALLS_MAX);
        let until = Instant::now() + GATHER_TIME_MAX;
        while self.backlog.len() < wanted
            && let Ok(Some(call)) = timeout_at(until, inbox.recv()).await
        {
            self.backlog.push_back(call);
        }
    }

    /// Carries out one batch. Returns the number of calls that have waited for a flush.
    async fn run_batch(&mut self) -> Outcome<usize> {
        self.resume_deferred();
        let (count, call_bytes) = self.measure_batch();
        self.make_space(call_bytes as u64).await;

        // The wait for space may be long, so the check of the lease comes after it.
        self.home.until_sure().await?;
        let began = Instant::now();
        self.partition.bytes_max = self
            .home
            .spec(|spec| spec.store.as_ref().map_or(0, StoreSpec::partition_bytes));
        self.advance_clock(began).await;

        let calls = &self.home.services.calls;
        let mut answers = Vec::new();
        let mut record = Vec::new();
        let mut bytes = 0;
        self.log_effects(&mut record);
        for _ in 0..count {
            let Some(call) = self.backlog.pop_front() else {
                break;
            };

            if !calls.has_space(call.ticket.caller.node) {
                self.deferred
                    .entry(call.ticket.caller.node)
                    .or_default()
                    .insert(call.ticket.number, call);
            } else if let Some((call, answer)) = self.perform(call, &mut record).await {
                bytes += answer.len();
                answers.push((call, answer));
            }

            if bytes >= BATCH_BYTES_MAX || began.elapsed() >= BATCH_TIME_MAX {
                break;
            }
        }

        // No answer may leave before the record is durable.
        let flushed = if record.is_empty() { 0 } else { answers.len() };
        if !record.is_empty() {
            self.journal.append(&record).await?;
            if let Upkeep::Compacting(_, later) = &mut self.upkeep {
                later.push(record);
            }
        }

        for (call, answer) in answers {
            self.home.services.calls.answer(&call, answer);
        }
        self.wake_waiters();
        self.begin_compaction();
        self.report_usage();
        Ok(flushed)
    }

    /// Puts the deferred calls of each node that takes answers again at the front of the backlog,
    /// in the order of their numbers.
    fn resume_deferred(&mut self) {
        for (node, deferred) in &mut self.deferred {
            if self.home.services.calls.has_space(*node) {
                for call in std::mem::take(deferred).into_values().rev() {
                    self.backlog.push_front(call);
                }
            }
        }
        self.deferred.retain(|_, deferred| !deferred.is_empty());
    }

    /// Returns the number and the size of the calls that the next batch may begin.
    fn measure_batch(&self) -> (usize, usize) {
        let mut count = 0;
        let mut bytes = 0;
        for call in &self.backlog {
            if bytes >= BATCH_BYTES_MAX {
                break;
            }
            count += 1;
            bytes += call.body.len();
        }
        (count, bytes)
    }

    /// Moves the partition's time to this moment. If many keys expire, other tasks run in between.
    async fn advance_clock(&mut self, moment: Instant) {
        let (Millis(start_ms), started) = self.clock;
        let now = Millis(start_ms + (moment - started).as_millis() as u64);
        while !self.partition.advance(now) {
            tokio::task::yield_now().await;
        }
    }

    fn report_usage(&self) {
        let keys = self.partition.keys();
        let bytes = self.partition.bytes();
        let has_space = self.partition.free_space == LogSpace::Plenty;
        self.home.report(Figures::Store(Usage {
            keys,
            bytes,
            is_full: bytes >= self.partition.bytes_max,
            has_space,
        }));
    }

    /// Reserves the space for calls of this size, and tells the partition what it may do.
    async fn make_space(&mut self, bytes: u64) {
        let needed = 2 * bytes + SLACK_BYTES;
        let must_ask = match self.full_until {
            Some(until) => until <= Instant::now(),
            None => self.journal.free_space() < needed + SPARE_BYTES,
        };
        if must_ask {
            let reserved = self.journal.reserve(needed + SPARE_BYTES).await;
            self.full_until = reserved.is_err().then(|| Instant::now() + RETRY);
        }

        self.partition.free_space = match self.full_until {
            None => LogSpace::Plenty,
            Some(_) if self.journal.free_space() >= needed => LogSpace::Little,
            Some(_) => LogSpace::None,
        };
    }

    /// Adds the partition's new effects to the record. Returns whether there were any.
    fn log_effects(&mut self, record: &mut Vec<u8>) -> bool {
        let effects = self.partition.take_effects();
        let has_effects = !effects.is_empty();
        for effect in effects {
            Entry::Effect(effect).put(record);
        }
        has_effects
    }

    /// Returns the call with its answer, unless it gets none in this batch.
    async fn perform(&mut self, call: Incoming, record: &mut Vec<u8>) -> Option<(Incoming, Bytes)> {
        let request: Request = match self.memory.recall(call.ticket) {
            Recall::New => postcard::from_bytes(&call.body).ok()?,
            Recall::Answered(answer) => return Some((call, answer)),
            Recall::Outdated => return None,
        };
        if let Work::Await(keys, time) = request.work {
            self.waiters.push(Waiter {
                call,
                keys,
                until: Instant::now() + time.min(2 * TICK),
            });
            return None;
        }

        let replies = self.partition.perform(&request, &mut *self.scripts).await;
        let answer = Bytes::from(postcard::to_vec(&replies).expect("a vector takes any value"));
        if request.may_change() {
            self.memory.remember(call.ticket, answer.clone());
        }

        if self.log_effects(record) {
            // On a full pool, a large answer does not fit. A successor then closes the client's
            // connection instead.
            let fits = self.partition.free_space == LogSpace::Plenty
                || (record.len() + answer.len()) as u64 + SLACK_BYTES <= self.journal.free_space();
            Entry::Answer(call.ticket, if fits { answer.clone() } else { NO_REPLIES }).put(record);
        }
        Some((call, answer))
    }

    /// Wakes one waiter for each item, the oldest ones first.
    fn wake_waiters(&mut self) {
        let now = Instant::now();
        let mut promised = BTreeMap::<Key, usize>::new();
        self.waiters.retain(|Waiter { call, keys, until }| {
            let key = keys
                .iter()
                .find(|key| self.partition.items(key) > promised.get(key).copied().unwrap_or(0));
            if let Some(key) = key {
                *promised.entry(key.clone()).or_default() += 1;
            }

            let is_due = key.is_some() || *until <= now;
            if is_due {
                self.home.services.calls.answer(call, NO_REPLIES);
            }
            !is_due
        });
    }

    fn begin_compaction(&mut self) {
        // The last snapshot tells the size of the data, unless its keys have gone since.
        let is_long_for = |data: u64| {
            self.journal.bytes()
                > 2 * self.journal.base_bytes().min(data + GARBAGE_BYTES) + GARBAGE_BYTES
        };

        // The sum of the remembered answers takes time, so the batches rarely compute it.
        let is_due = is_long_for(self.partition.bytes())
            && is_long_for(self.partition.bytes() + self.memory.bytes());
        let has_hope = self.failure.is_none_or(|(at, data)| {
            at.elapsed() >= COMPACT_AGAIN || self.partition.bytes() < data / 2
        });
        if is_due && has_hope && matches!(self.upkeep, Upkeep::Idle) {
            self.upkeep = Upkeep::Compacting(self.partition.bytes(), Vec::new());
            let _ = self.jobs.send(BackgroundJob::Compact(
                self.journal.draft(),
                self.partition.snapshot(),
                self.memory.clone(),
            ));
        }
    }

    /// A job that fails, as on a full pool, leaves the journal as it is.
    async fn end_job(&mut self, result: Outcome<JournalSegment>) -> Outcome<()> {
        let Upkeep::Compacting(data, later) = std::mem::replace(&mut self.upkeep, Upkeep::Idle)
        else {
            return result.map(drop);
        };

        self.upkeep = Upkeep::Freeing;
        let writer = self.journal.writer;

        // The snapshot lacks the batches that have run while the job wrote it.
        let complete = async {
            let mut next = result?;
            for record in later {
                writer.add(&mut next, &record).await?;
            }
            Outcome::Ok(next)
        };
        match complete.await {
            Ok(next) => self.journal.switch(next).await?,
            Err(error) => {
                tracing::warn!(
                    "store {} keeps its long log for now: {error}",
                    self.home.service.name
                );
                self.failure = Some((Instant::now(), data));
            }
        }

        let _ = self.jobs.send(BackgroundJob::Free(self.journal.draft()));
        Ok(())
    }
}
