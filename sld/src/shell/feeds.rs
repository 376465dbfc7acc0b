//! Keeps this node's rings of changes, and answers the followers of all nodes. See [`crate::feed`].
//!
//! Invariants:
//! - A file system has a ring only while its setting `events` is on. Without a ring and a question,
//!   no timer runs.
//! - One task answers in rounds, so a flood of changes causes no flood of messages.
//!
//! Excludes: the questions of this node (`follower`).

use super::PulsarDisk;
use super::follower::{ASK_AGAIN, Follower, Mailbox};
use super::meters;
use crate::api::{CommitMark, Disk, LossReports};
use crate::feed::{
    Address, Ask, Changes, Faults, FeedMessage, Limits, Moment, Origin, Position, Progress,
    Repeats, Ring,
};
use crate::planted::Planted;
use bytes::Bytes;
use cluster::config::EventPeriod;
use cluster::{
    BoxFuture, Channel, Cluster, FsId, Incarnation, Instant, Message, NodeId, Peer, Receiver,
    VecMap,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// The pause after a round.
const PAUSE: Duration = Duration::from_millis(4);
/// The same amid a flood. A message costs the writer more than a change does.
const FLOOD_PAUSE: Duration = Duration::from_millis(50);
/// So many changes within [`SETTLE_EVERY`] are a flood.
const FLOOD_CHANGES: u64 = 64;
/// The interval at which the rings learn which changes are durable.
const SETTLE_EVERY: Duration = Duration::from_millis(250);
/// A question without news gets its answer after this time.
const HOLD: Duration = Duration::from_secs(1);
/// A daemon that ends waits this long for its followers.
const DRAIN_MAX: Duration = Duration::from_secs(2);
/// It does not wait for a follower that has not asked for this long.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The most questions that wait. The followers repeat the others.
const QUESTIONS_MAX: usize = 4096;

/// Returns the time of day, in nanoseconds since 1970.
pub type WallClock = Box<dyn Fn() -> u64 + Send + Sync>;

/// The ring of one file system, with its surroundings.
#[derive(Default)]
struct Source {
    /// Whether there is a ring. A commit asks this without a lock.
    is_on: AtomicBool,
    ring: Mutex<Option<(EventPeriod, Ring)>>,
    /// Set once this node has opened the file system.
    disk: OnceLock<PulsarDisk>,
}

impl Source {
    fn begin_period(&self, period: EventPeriod) {
        let mut ring = self.ring.lock();
        if !period.is_on() {
            *ring = None;
        } else if ring.as_ref().is_none_or(|(own, _)| *own != period) {
            *ring = Some((period, Ring::new(Limits::USUAL, Planted::default())));
        }
        self.is_on.store(period.is_on(), Ordering::Release);
    }

    fn settle(&self) {
        if let Some(disk) = self.disk.get()
            && let Some((_, ring)) = &mut *self.ring.lock()
        {
            ring.settle(disk.progress_of_commits());
        }
    }

    /// Returns `None` if the question must wait on.
    fn answer(&self, moment: Moment, question: &Question) -> Option<Changes> {
        let mut ring = self.ring.lock();
        let (period, ring) = ring.as_mut()?;
        let ask = question.ask;
        let is_due = ring.has_news(moment, &ask) || moment.now >= question.arrived + HOLD;
        (*period == ask.period && is_due).then(|| ring.answer(moment, ask))
    }
}

impl PulsarDisk {
    fn progress_of_commits(&self) -> Progress {
        let state = self.shared.state.lock();
        let committed = CommitMark(state.wb.last_id().0);
        let oldest = state.wb.oldest_of_all();
        drop(state);

        Progress {
            committed,
            saved: oldest.map_or(committed, |oldest| CommitMark(oldest.0 - 1)),
            faults: Faults {
                incarnation: self.life().1,
                revert: self.last_revert().epoch,
                losses: self.loss_count(),
            },
        }
    }
}

#[derive(Clone, Copy)]
struct Question {
    ask: Ask,
    arrived: Instant,
}

/// The feeds of all file systems on this node.
pub struct Feeds {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) wall_clock: WallClock,
    /// See [`Moment::ring`].
    first_incarnation: OnceLock<Incarnation>,
    sources: Mutex<VecMap<FsId, Arc<Source>>>,
    questions: Mutex<BTreeMap<(NodeId, Address), Question>>,
    /// The last question of each follower, even if it has its answer.
    last_questions: Mutex<BTreeMap<(NodeId, Address), Question>>,
    /// Announces a new record or question.
    wake: Notify,
    /// The changes since the rings have last settled.
    recent_changes: AtomicU64,
    followers_made: AtomicU64,
    pub(super) mailboxes: Mutex<VecMap<Address, Arc<Mailbox>>>,
}

impl Feeds {
    /// Begins to take messages. The caller must run [`Feeds::serve`].
    pub fn new(cluster: Arc<dyn Cluster>, wall_clock: WallClock) -> Arc<Feeds> {
        let transport = cluster.transport();
        let feeds = Arc::new(Feeds {
            cluster,
            wall_clock,
            first_incarnation: OnceLock::new(),
            sources: Mutex::default(),
            questions: Mutex::default(),
            last_questions: Mutex::default(),
            wake: Notify::new(),
            recent_changes: AtomicU64::new(0),
            followers_made: AtomicU64::new(0),
            mailboxes: Mutex::default(),
        });
        transport.register(Channel::Feed, Arc::new(Inbox(Arc::downgrade(&feeds))));
        feeds
    }

    /// The feed of a file system, whose changes go to this disk.
    pub fn open(self: &Arc<Self>, fs: FsId, disk: PulsarDisk) -> Feed {
        let source = self.sources.lock().entry(fs).or_default().clone();
        source.disk.get_or_init(|| disk);
        self.follow_config();
        Feed {
            feeds: self.clone(),
            fs,
            source,
        }
    }

    /// Makes and drops rings, as the settings say now.
    pub fn follow_config(&self) {
        // With the lock first, no caller applies an older configuration after a newer one.
        let mut sources = self.sources.lock();
        let config = self.cluster.view().borrow().config.clone();
        for fs in config.events.keys() {
            sources.entry(*fs).or_default();
        }
        for (fs, source) in &*sources {
            source.begin_period(config.event_period(*fs));
            source.settle();
        }
        sources.retain(|fs, _| config.filesystems.contains_key(fs));
    }

    /// Answers questions until the cluster has stopped.
    pub fn serve(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut views = self.cluster.view();
            let mut settle_at = Instant::default();
            let mut earlier_changes = 0;
            self.follow_config();
            loop {
                let has_questions = !self.questions.lock().is_empty();
                tokio::select! {
                    biased;
                    changed = views.changed() => match changed {
                        Ok(()) => self.follow_config(),
                        Err(_) => return,
                    },
                    () = self.wake.notified() => {}
                    () = tokio::time::sleep(SETTLE_EVERY), if has_questions => {}
                }

                let now = self.cluster.now();
                if now >= settle_at {
                    settle_at = now + SETTLE_EVERY;
                    self.last_questions
                        .lock()
                        .retain(|_, question| now < question.arrived + SILENCE_MAX);
                    earlier_changes = self.recent_changes.swap(0, Ordering::Relaxed);
                    for source in self.sources.lock().values() {
                        source.settle();
                    }
                }

                self.answer_round();
                let recent_changes = self.recent_changes.load(Ordering::Relaxed);
                if recent_changes.max(earlier_changes) >= FLOOD_CHANGES {
                    tokio::time::sleep(FLOOD_PAUSE).await;
                } else if self.has_ring() {
                    tokio::time::sleep(PAUSE).await;
                }
            }
        })
    }

    /// Gives the followers a moment to fetch all records, which end with this process.
    pub fn drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for source in self.sources.lock().values() {
                if let Some((_, ring)) = &mut *source.ring.lock() {
                    ring.close();
                }
            }
            self.wake.notify_one();

            let deadline = self.cluster.now() + DRAIN_MAX;
            while self.has_unfetched() && self.cluster.now() < deadline {
                tokio::time::sleep(PAUSE).await;
            }
        })
    }

    /// Whether a follower on another living node has not confirmed all records.
    fn has_unfetched(&self) -> bool {
        let view = self.cluster.view().borrow().clone();
        let last_questions = self.last_questions.lock().clone();
        for ((node, address), Question { ask, .. }) in last_questions {
            if node != view.me
                && view.config.nodes.get(&node).is_some_and(|info| info.up)
                && let Some(source) = self.sources.lock().get(&address.fs)
                && let Some((period, ring)) = &*source.ring.lock()
                && *period == ask.period
                && ring.has_unfetched(&ask)
            {
                return true;
            }
        }
        false
    }

    fn has_ring(&self) -> bool {
        let is_on = |source: &Arc<Source>| source.is_on.load(Ordering::Acquire);
        self.sources.lock().values().any(is_on)
    }

    /// Answers the questions that are due.
    fn answer_round(&self) {
        let now = self.cluster.now();
        let view = self.cluster.view().borrow().clone();
        let mut questions = self.questions.lock();
        // A question may be ahead of this node's configuration, so it stays for a while.
        questions.retain(|_, question| now < question.arrived + ASK_AGAIN);
        if !view.member || questions.is_empty() {
            return;
        }

        let incarnation = view.config.life_of(view.me).1;
        let predecessor = self.cluster.predecessor().map(|last| last.incarnation);
        let moment = Moment {
            ring: *self.first_incarnation.get_or_init(|| incarnation),
            predecessor: predecessor.unwrap_or_default(),
            now,
            wall_ns: (self.wall_clock)(),
        };
        let mut answers = Vec::new();
        for ((node, address), question) in &*questions {
            if question.ask.incarnation == incarnation
                && let Some(source) = self.sources.lock().get(&address.fs)
                && let Some(changes) = source.answer(moment, question)
            {
                answers.push((*node, *address, changes));
            }
        }
        for (node, address, _) in &answers {
            questions.remove(&(*node, *address));
        }
        drop(questions);

        for (node, address, changes) in answers {
            self.send(node, &FeedMessage::Changes(address, changes));
        }
    }

    pub(super) fn send(&self, to: NodeId, message: &FeedMessage) {
        let _running = meters::events::SEND.begin();
        let head = postcard::to_vec(message).expect("the message is plain data");
        meters::events::SEND.moved(head.len());
        let transport = self.cluster.transport();
        transport.send(to, Channel::Feed, Message::new(head));
    }
}

/// The feed of one file system on this node.
pub struct Feed {
    pub(crate) feeds: Arc<Feeds>,
    fs: FsId,
    source: Arc<Source>,
}

impl Feed {
    /// Whether the setting is on.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.source.is_on.load(Ordering::Acquire)
    }

    /// Adds the record of a change. The caller must have committed it, and still hold its tokens.
    pub fn append(&self, origin: Option<Origin>, repeats: Repeats, bytes: Bytes) {
        if let Some((_, ring)) = &mut *self.source.ring.lock() {
            ring.append(self.feeds.cluster.now(), origin, repeats, bytes);
        }
        self.feeds.recent_changes.fetch_add(1, Ordering::Relaxed);
        self.feeds.wake.notify_one();
    }

    /// Follows all changes but those of one mount. It begins behind the saved positions, and
    /// otherwise now.
    pub fn follow(&self, own: Origin, saved: &[Position]) -> Follower {
        let address = Address {
            fs: self.fs,
            follower: self.feeds.followers_made.fetch_add(1, Ordering::Relaxed),
        };
        Follower::new(self.feeds.clone(), address, own, saved)
    }
}

struct Inbox(Weak<Feeds>);

impl Receiver for Inbox {
    fn receive(&self, from: Peer, message: Message) {
        let Some(feeds) = self.0.upgrade() else {
            return;
        };

        let arrived = feeds.cluster.now();
        match postcard::from_bytes(&message.head) {
            Ok(FeedMessage::Ask(address, ask)) => {
                for table in [&feeds.questions, &feeds.last_questions] {
                    let mut questions = table.lock();
                    if questions.len() < QUESTIONS_MAX {
                        questions.insert((from.node, address), Question { ask, arrived });
                    }
                }
                feeds.wake.notify_one();
            }
            Ok(FeedMessage::Changes(address, changes)) => {
                if let Some(mailbox) = feeds.mailboxes.lock().get(&address) {
                    mailbox.deliver(from.node, arrived, changes);
                }
            }
            Err(error) => {
                tracing::warn!(node = %from.node, %error, "cannot decode a message about changes");
            }
        }
    }

    fn session_ended(&self, node: NodeId) {
        if let Some(feeds) = self.0.upgrade() {
            for mailbox in feeds.mailboxes.lock().values() {
                mailbox.session_ended(node);
            }
        }
    }
}
