//! Sends the problems of the cluster to its administrators, by mail or to a webhook.
//!
//! No node is the sender. A node that finds an alert due *claims* its destination, and then asks
//! the others. It sends only if none of them has a claim, and if their books leave the alert due.
//! So an alert comes once wherever the nodes reach each other, and any node steps in for one that
//! is down or cannot deliver. If they cannot agree, a duplicate is better than silence.
//!
//! Invariants:
//! - Each destination has a task of its own, so one that hangs holds up nothing else.
//! - Logs and notes name a destination only by its kind and its id.

mod book;
mod delivery;
mod due;
mod message;
mod orders;
mod peers;
mod stories;

use crate::settings::Settings;
use crate::small_files::{Lazy, SmallFile};
use book::AlertBook;
use delivery::{Undelivered, deliver};
use due::{Alert, Elsewhere};
use failure::{Context, Outcome};
use message::{Message, Origin};
use node::Node;
use parking_lot::Mutex;
use reports::alerts::{DestinationKind, ListedDestination, TestDelivery};
use reports::problem::{Problem, ProblemCode, ProblemWatch};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The file in the state directory.
const FILE: &str = "alerts.json";
/// The shortest interval between two writes to the state directory.
const SAVE_EVERY: Duration = Duration::from_millis(200);
/// The interval at which a node fetches the changes that it may have missed.
const FETCH_EVERY: Duration = Duration::from_secs(60);
const PING_EVERY: Duration = Duration::from_secs(180);
/// A node waits a random part of this before its claim, so that the claims rarely meet.
const SPREAD_MS: u64 = 1500;
/// The pause after a failure. It doubles with each further one.
const RETRY_MIN: Duration = Duration::from_secs(15);
const RETRY_MAX: Duration = Duration::from_secs(300);
/// How long the note about a failure stays if nothing has been sent since.
const NOTE_KEPT: Duration = Duration::from_secs(86_400);
/// After this many failures in a row, the other destinations hear of them.
const FAILURES_TOLD: u32 = 3;

/// This node's dealings with one destination.
#[derive(Default)]
struct Line {
    has_task: bool,
    is_claimed: bool,
    next_ping: Option<Instant>,
    setback: Option<Setback>,
}

/// The last delivery has failed.
struct Setback {
    why: String,
    at: Instant,
    pause: Duration,
    /// The same time by the date of the cluster.
    at_s: u64,
    /// How many deliveries have failed since any node has last succeeded.
    failures: u32,
}

/// The daemon's part in the alerts.
pub(crate) struct Alerts {
    node: Arc<Node>,
    watch: watch::Receiver<ProblemWatch>,
    file: SmallFile<Lazy>,
    /// A book that a daemon could not read, and has set aside.
    damaged_file: Option<PathBuf>,
    book: Mutex<AlertBook>,
    /// By the ids of the destinations.
    lines: Mutex<BTreeMap<String, Line>>,
}

fn random() -> Outcome<u64> {
    let bytes =
        consensus::shell::identity::random().context(|| "cannot get a random number".into());
    Ok(u64::from_le_bytes(bytes?))
}

/// A single node has nobody from whom it could fetch its destinations again.
fn note_on_damage(path: &Path) -> Problem {
    let what = "no alerts are sent, because the file with their destinations was damaged";
    let action = format!(
        "add them again with 'pulsar alert add'; if you want none, remove {}, and run 'pulsar \
         restart'",
        path.display()
    );
    Problem::new(ProblemCode::AlertFailing, what, action)
}

impl Alerts {
    /// Continues with the book of the previous daemon. This blocks.
    pub(crate) fn load(
        node: &Arc<Node>,
        settings: &Settings,
        cluster: [u8; 16],
        watch: watch::Receiver<ProblemWatch>,
    ) -> Arc<Alerts> {
        let file = SmallFile::lazy(settings, cluster, FILE);
        let mut book = AlertBook::default();
        for stored in file.load() {
            book.merge(stored);
        }

        let alerts = Arc::new(Alerts {
            node: node.clone(),
            watch,
            damaged_file: file.damaged_file(),
            file,
            book: Mutex::new(book),
            lines: Mutex::default(),
        });
        alerts.listen();
        alerts
    }

    /// Runs until the node stops.
    pub(crate) async fn keep(self: Arc<Self>) {
        let contents = || self.book.lock().clone();
        tokio::join!(
            self.file.keep(&self.node, SAVE_EVERY, contents),
            self.keep_fetching(),
            self.follow_reports(),
        );
    }

    /// Saves the book, because the machine may be shutting down.
    pub(crate) async fn close(&self) {
        let book = self.book.lock().clone();
        if book != AlertBook::default() {
            self.file.close(book).await;
        }
    }

    /// Removes the book from a machine that has left its cluster, because it has the URLs.
    pub(crate) async fn erase(&self) {
        self.file.erase().await;
    }

    fn change_book<T>(&self, change: impl FnOnce(&mut AlertBook) -> T) -> T {
        let now_s = self.node.base.record_date_s();
        let mut book = self.book.lock();
        let before = book.clone();
        let result = change(&mut book);
        book.prune(now_s);
        if *book != before {
            self.file.mark_changed();
        }
        result
    }

    /// A node that joins or returns must know the destinations before it can be cut off.
    async fn keep_fetching(&self) {
        let mut views = self.node.cluster().view();
        loop {
            let epoch = views.borrow().config.epoch;
            self.fetch().await;
            let changed = views.wait_for(|view| view.member && view.config.epoch != epoch);
            let _ = tokio::time::timeout(FETCH_EVERY, changed).await.is_ok();
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// After each report, starts a task for each destination that has something due.
    async fn follow_reports(self: &Arc<Self>) {
        let mut reports = self.watch.clone();
        while reports.changed().await.is_ok() {
            let destinations = self.book.lock().destinations();
            self.raise_notes(&destinations);
            for to in destinations {
                if self.due(&to, &Elsewhere::default()).is_some() && self.begin_task(&to.id) {
                    self.node.spawn(self.clone().send_in_turn(to));
                }
            }
        }
    }

    fn with_line<T>(&self, id: &str, work: impl FnOnce(&mut Line) -> T) -> T {
        work(self.lines.lock().entry(id.into()).or_default())
    }

    /// Returns `false` while the destination has a task, or pauses after a failure.
    fn begin_task(&self, id: &str) -> bool {
        self.with_line(id, |line| {
            let last = line.setback.as_ref();
            let pauses = last.is_some_and(|last| last.at.elapsed() < last.pause);
            !pauses && !std::mem::replace(&mut line.has_task, true)
        })
    }

    fn postpone_ping(&self, id: &str, time: Duration) {
        let next = Some(Instant::now() + time.min(PING_EVERY));
        self.with_line(id, |line| line.next_ping = line.next_ping.max(next));
    }

    /// A ping that is due has an empty alert.
    fn due(&self, to: &ListedDestination, elsewhere: &Elsewhere) -> Option<Alert> {
        if !self.book.lock().has_destination(&to.id) {
            return None;
        }
        if to.destination.kind == DestinationKind::Ping {
            let next = self.with_line(&to.id, |line| line.next_ping);
            let is_due = next.is_none_or(|next| next <= Instant::now());
            return (is_due && self.node.cluster().lease_valid()).then(Alert::default);
        }

        let now_s = self.node.base.record_date_s();
        let watch = self.watch.borrow();
        Alert::due(&self.book.lock(), &to.id, &watch, elsewhere, now_s)
    }

    /// Asks the other nodes, and returns what is left for this one to send.
    async fn agree_on(&self, to: &ListedDestination) -> Option<Alert> {
        let heard = self.fetch().await;
        if heard.claimed.contains(&to.id) {
            return None;
        }
        self.due(to, &heard.elsewhere)
    }

    /// If two claims meet, both nodes give up, and try again after their next report.
    async fn send_in_turn(self: Arc<Self>, to: ListedDestination) {
        let wait_ms = random().unwrap_or(0) % SPREAD_MS;
        sleep(Duration::from_millis(wait_ms)).await;

        // An exchange takes seconds while a node is silent. If each attempt began with a claim, the
        // claims of several nodes could overlap forever.
        if self.agree_on(&to).await.is_some() {
            self.with_line(&to.id, |line| line.is_claimed = true);
            if let Some(alert) = self.agree_on(&to).await {
                self.send(&to, &alert).await;
            }
        }
        self.with_line(&to.id, |line| {
            line.is_claimed = false;
            line.has_task = false;
        });
    }

    async fn send(&self, to: &ListedDestination, alert: &Alert) {
        let with_names = to.destination.with_names;
        let message = self.compose(|origin| Message::of(alert, origin, with_names));
        if self.attempt(to, &message).await.is_err() {
            return;
        }

        let kind = to.destination.kind;
        if kind == DestinationKind::Ping {
            self.postpone_ping(&to.id, PING_EVERY);
            return;
        }
        tracing::info!("{kind} {} has got: {}", to.id, self.public_title(alert));
        self.change_book(|book| {
            for word in alert.news() {
                book.record(word.clone());
            }
        });
        self.share().await;
    }

    fn public_title(&self, alert: &Alert) -> String {
        let message = self.compose(|origin| Message::of(alert, origin, false));
        message.header_title()
    }

    fn own_name(&self) -> String {
        self.node.config().node_name(self.node.cluster().local())
    }

    fn compose(&self, write: impl FnOnce(&Origin) -> Message) -> Message {
        write(&Origin {
            cluster: &self.node.config().name,
            node: &self.own_name(),
        })
    }

    /// Delivers a message, and keeps the result for the note and the next attempt.
    async fn attempt(&self, to: &ListedDestination, message: &Message) -> Result<(), Undelivered> {
        let result = deliver(&to.destination, message).await;
        let at_s = self.node.base.record_date_s();
        self.with_line(&to.id, |line| {
            let earlier = line.setback.take();
            let Err(Undelivered { why, .. }) = &result else {
                return;
            };
            if earlier.as_ref().is_none_or(|earlier| earlier.why != *why) {
                tracing::warn!("cannot deliver to {} {}: {why}", to.destination.kind, to.id);
            }
            line.setback = Some(Setback {
                why: why.clone(),
                at: Instant::now(),
                at_s,
                failures: earlier.as_ref().map_or(0, |earlier| earlier.failures) + 1,
                pause: earlier.map_or(RETRY_MIN, |earlier| RETRY_MAX.min(2 * earlier.pause)),
            });
        });

        let destinations = self.book.lock().destinations();
        self.raise_notes(&destinations);
        result
    }

    fn raise_notes(&self, destinations: &[ListedDestination]) {
        let mut lines = self.lines.lock();
        lines.retain(|id, _| destinations.iter().any(|one| one.id == *id));

        let mut notes = Vec::new();
        let mut undelivered = Vec::new();
        for ListedDestination { id, destination } in destinations {
            let Some(line) = lines.get_mut(id) else {
                continue;
            };
            let recent = line.setback.as_mut();
            let Some(setback) = recent.filter(|last| last.at.elapsed() < NOTE_KEPT) else {
                continue;
            };

            // Another node may have delivered meanwhile.
            let has_got_ping = line.next_ping.is_some_and(|next| next > Instant::now());
            if has_got_ping || self.book.lock().last_told_s(id) > Some(setback.at_s) {
                setback.failures = 0;
            }

            let kind = destination.kind;
            let why = &setback.why;
            let what = format!("the last delivery to {kind} {id} has failed: {why}");
            let action = "correct that, and run 'pulsar alert test'; the nodes keep trying while \
                          a message is due";
            notes.push(Problem::new(ProblemCode::AlertFailing, what, action).of_item(id));
            if setback.failures >= FAILURES_TOLD {
                let what = format!("the deliveries to {kind} {id} keep failing: {why}");
                let note = Problem::new(ProblemCode::AlertsUndelivered, what, action);
                undelivered.push(note.of_item(id));
            }
        }
        self.node
            .health
            .set_own_notes(ProblemCode::AlertsUndelivered, undelivered);

        if let Some(path) = &self.damaged_file
            && destinations.is_empty()
        {
            notes.push(note_on_damage(path));
        }
        self.node
            .health
            .set_own_notes(ProblemCode::AlertFailing, notes);
    }

    /// Sends a test to all destinations at once.
    async fn test_here(self: &Arc<Self>) -> Vec<TestDelivery> {
        let destinations = self.book.lock().destinations();
        let mut tests = JoinSet::new();
        for to in destinations {
            let alerts = self.clone();
            tests.spawn(async move {
                let message = alerts.compose(Message::test);
                let result = alerts.attempt(&to, &message).await;
                TestDelivery {
                    node: alerts.own_name(),
                    id: to.id,
                    kind: to.destination.kind,
                    error: result.err().map(|failure| failure.in_full()),
                }
            });
        }
        tests.join_all().await
    }
}
