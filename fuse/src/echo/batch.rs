//! Prepares the calls of one batch of events, and repeats those that lose a race.
//!
//! A false answer to a look-up makes the kernel drop its name. That detaches the mounts below the
//! name, and `getcwd` fails there.
//!
//! Invariants:
//! - No call drops a true name at or below which `/proc` shows a mount or a working directory.
//! - A directory gets its true name back after the call.
//! - The long waits for tokens happen here, where no lock of the kernel is held.

use super::Refusal;
use super::call::{Call, Entry, Node};
use super::directories::Directory;
use super::holders::{HOLDERS_MAX, Holder};
use super::orders::Failure;
use super::thread::EchoThread;
use super::view::View;
use crate::caller::{Occupied, Watches};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Maximum number of attempts for one call.
const ATTEMPTS_MAX: usize = 5;
/// A program that has found a directory gets this long to enter it, before `/proc` is read.
const ENTERING: Duration = Duration::from_millis(100);
/// Maximum number of directories that get their names back after one call.
const RETURNS_MAX: usize = 64;

/// The working directories and mounts at one time. A later one needs a look-up, so `holders` has
/// its name.
pub(super) struct Survey {
    occupied: Occupied,
    began: Instant,
    /// The count of `Holders` at that time.
    replies: u64,
}

pub(super) struct Batch<'a> {
    pub(super) view: View,
    pub(super) watches: &'a Watches,
    /// The inode of the present event.
    pub(super) subject: Node,
    /// Whether a call for the present event has worked.
    pub(super) has_raised: bool,
    /// Whether one has lost all its attempts.
    pub(super) has_given_up: bool,
    thread: &'a EchoThread,
    survey: &'a mut Option<Survey>,
    began: Instant,
    /// The directories that may have lost these names.
    dropped: Vec<(Entry, Node)>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(
        view: View,
        thread: &'a EchoThread,
        watches: &'a Watches,
        survey: &'a mut Option<Survey>,
    ) -> Self {
        Batch {
            view,
            watches,
            subject: Node::NOWHERE,
            has_raised: false,
            has_given_up: false,
            thread,
            survey,
            began: Instant::now(),
            dropped: Vec::new(),
        }
    }

    /// Makes a call, unless it would harm a program. Returns whether it has worked.
    pub(super) async fn perform(&mut self, call: Call) -> Result<bool, Refusal> {
        let result = Box::pin(self.attempt(call)).await;
        self.has_raised |= result == Ok(true);

        // Each of these look-ups can take the name of a further directory.
        for _ in 0..RETURNS_MAX {
            let Some((entry, directory)) = self.dropped.pop() else {
                break;
            };
            if !self.view.is_removed(directory).await
                && self.show_truth(entry).await != Some(directory)
            {
                self.connect(directory).await;
            }
        }
        result
    }

    async fn attempt(&mut self, mut call: Call) -> Result<bool, Refusal> {
        for _ in 0..ATTEMPTS_MAX {
            for entry in call.entries_mut() {
                if !self.vacate(entry).await {
                    return Ok(false);
                }
            }

            let Err(failure) = self.run(&call).await else {
                return Ok(true);
            };
            tracing::debug!(?call, ?failure, "an echo has failed");
            match failure {
                Failure::Refused(refusal) => return Err(refusal),
                Failure::Disconnected(directory) => self.connect(directory).await,
                Failure::Overtaken => {}
                Failure::Error(_) => return Ok(false),
            }
        }

        self.has_given_up = true;
        Ok(false)
    }

    async fn run(&self, call: &Call) -> Result<(), Failure> {
        // Each private mount begins at node 1.
        let directories = call.entries().iter().map(|entry| entry.directory);
        let mut needed = Vec::from_iter(directories.chain([Node::directory(1, 0)]));
        needed.retain(|directory| !self.can_recall(*directory));
        needed.extend(call.targets());
        for node in needed {
            if self.view.is_real(node) {
                let _ = self.view.attributes(node).await;
            }
        }

        for entry in call.entries() {
            if entry.target.is_some() && self.view.is_trusted(entry) {
                let refresh = Call::Refresh(entry.clone());
                self.thread.call(&self.view, &refresh).await?;
            }
        }
        self.thread.call(&self.view, call).await
    }

    fn can_recall(&self, directory: Node) -> bool {
        let tables = self.view.echoes().tables();
        tables
            .directories
            .get(&directory.number)
            .is_some_and(Directory::can_recall)
    }

    fn holder(&self, entry: &Entry) -> Option<Holder> {
        self.view.echoes().tables().holders.get(entry.place())
    }

    /// Decides whether the kernel may lose the inode that it has at a name.
    async fn vacate(&mut self, entry: &mut Entry) -> bool {
        let known = self.holder(entry);
        entry.may_drop = known.map(|holder| holder.node);
        if entry.directory.is_stand_in() {
            return true;
        }

        // The kernel can have had the event's own inode since before the table.
        let subject = Some(self.subject).filter(|node| self.view.is_cached_at(*node, entry));
        let mut holder = entry
            .may_drop
            .filter(|node| self.view.is_cached(*node))
            .or(subject);
        if holder.is_some() && holder == entry.target {
            return true;
        }

        // Any look-up would drop the name of a removed inode.
        if let Some(node) = holder
            && self.view.is_removed(node).await
        {
            holder = None;
        }
        if holder.is_none() && !self.is_occupied(entry, None).await {
            return true;
        }

        let directory =
            holder.filter(|node| node.is_directory() && self.view.is_cached_at(*node, entry));
        let delay = directory.map_or(Duration::ZERO, |_| ENTERING);
        let since = known.map_or(self.began, |known| self.began.max(known.since + delay));
        if !self.is_occupied(entry, Some(since)).await {
            self.dropped
                .extend(directory.map(|node| (entry.clone(), node)));
            return true;
        }

        let Ok(truth) = self.view.look_up(entry).await else {
            return false;
        };
        if truth != entry.target && truth.is_some_and(|node| self.view.is_cached(node)) {
            return false;
        }

        // A directory that has moved on takes its programs along.
        if let Some(directory) = directory {
            self.connect(directory).await;
        }
        true
    }

    /// Whether a survey that has begun `since` a time finds a name in use.
    async fn is_occupied(&mut self, entry: &Entry, since: Option<Instant>) -> bool {
        let replies = self.view.echoes().tables().holders.replies;
        if let Some(survey) = &self.survey
            && replies - survey.replies < HOLDERS_MAX
            && since.is_none_or(|since| since <= survey.began)
        {
            return survey.occupied.contains(&entry.name);
        }

        if let Some(due) = since.filter(|due| *due > Instant::now()) {
            sleep_until(due).await;
        }
        let Some(device) = self.view.device() else {
            return true;
        };
        let began = Instant::now();
        let reading = tokio::task::spawn_blocking(move || Occupied::read(device));
        let Ok(occupied) = reading.await else {
            return true;
        };
        let survey = self.survey.insert(Survey {
            occupied,
            began,
            replies,
        });
        survey.occupied.contains(&entry.name)
    }

    /// Makes the kernel look a name up as a program would. Returns its inode.
    async fn show_truth(&mut self, mut entry: Entry) -> Option<Node> {
        let node = self.view.look_up(&entry).await.ok()??;
        entry.target = Some(node);
        entry.may_drop = self.holder(&entry).map(|holder| holder.node);
        if let Some(other) = entry.may_drop.filter(|other| *other != node)
            && other.is_directory()
            && self.view.is_cached_at(other, &entry)
        {
            self.dropped.push((entry.clone(), other));
        }

        self.run(&Call::LookUp(entry)).await.ok()?;
        Some(node)
    }

    /// Gives the kernel the true path of a directory. A watch keeps only the inode there.
    pub(super) async fn connect(&mut self, directory: Node) {
        if self.view.is_removed(directory).await {
            let name = format!("{}.{}", directory.number, directory.generation);
            let entry = Entry::missing(Node::NOWHERE, name.as_bytes());
            let _ = self.run(&Call::LookUp(entry.with(directory))).await;
            return;
        }

        let Some(path) = self.view.path_of(directory).await else {
            return;
        };
        let mut parent = self.view.root();
        for name in path.split(|byte| *byte == b'/') {
            match self.show_truth(Entry::missing(parent, name)).await {
                Some(node) => parent = node,
                None => return,
            }
        }
    }
}
