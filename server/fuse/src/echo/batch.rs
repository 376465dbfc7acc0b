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
use super::orders::Failure;
use super::thread::EchoThread;
use super::view::View;
use crate::caller::{Occupied, Watches};
use crate::event_state::call::{Call, Entry, Node};
use crate::event_state::directories::Directory;
use crate::event_state::holders::{HOLDERS_MAX, Holder};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Maximum number of attempts for one call.
const ATTEMPTS_MAX: usize = 5;
/// So many further attempts of one batch may fail because a program has found a new inode at their
/// name. Each can take `ENTERING` and a survey, so a name that never rests needs a limit.
const SPARE_ATTEMPTS_MAX: usize = 32;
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
    spare_attempts: usize,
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
            spare_attempts: SPARE_ATTEMPTS_MAX,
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
        let mut attempts = 0;
        while attempts < ATTEMPTS_MAX {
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
                Failure::Overtaken if self.spare_attempts > 0 && self.has_new_holder(&call) => {
                    self.spare_attempts -= 1;
                    continue;
                }
                Failure::Overtaken => {}
                Failure::Error(_) => return Ok(false),
            }
            attempts += 1;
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

    /// Whether a program has found another inode at one of a call's names since `vacate`.
    fn has_new_holder(&self, call: &Call) -> bool {
        call.entries().iter().any(|entry| {
            let holder = self.holder(entry).map(|holder| holder.node);
            holder.is_some() && holder != entry.target && holder != entry.may_drop
        })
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
        if holder.is_none() {
            self.update_survey(None).await;
            if !self.is_used_anywhere(&entry.name) {
                return true;
            }
        }

        let directory =
            holder.filter(|node| node.is_directory() && self.view.is_cached_at(*node, entry));
        let delay = directory.map_or(Duration::ZERO, |_| ENTERING);
        let since = known.map_or(self.began, |known| self.began.max(known.since + delay));
        self.update_survey(Some(since)).await;
        if !self.is_in_use(entry).await {
            self.dropped
                .extend(directory.map(|node| (entry.clone(), node)));
            return true;
        }

        let Ok(truth) = self.view.look_up(entry).await else {
            return false;
        };
        if let Some(truth) = truth
            && entry.target != Some(truth)
            && (holder == Some(truth) || self.may_be_cached_at(truth, entry))
        {
            return false;
        }

        // A directory that has moved on takes its programs along.
        !self.view.stays_held(entry).await
    }

    /// Whether the kernel may have an inode at a name that `holders` lacks.
    fn may_be_cached_at(&self, node: Node, entry: &Entry) -> bool {
        // The event's own inode can have had this name for long, and be known by another link too.
        let is_old_name = node == self.subject && entry.target.is_some_and(Node::is_stand_in);
        self.view.is_cached_at(node, entry) || is_old_name && self.view.is_cached(node)
    }

    /// Reads `/proc`, unless the last survey has begun `since` a time. A failure leaves no survey.
    async fn update_survey(&mut self, since: Option<Instant>) {
        let replies = self.view.echoes().tables().holders.replies;
        if let Some(survey) = &self.survey
            && replies - survey.replies < HOLDERS_MAX
            && since.is_none_or(|since| since <= survey.began)
        {
            return;
        }

        *self.survey = None;
        if let Some(due) = since.filter(|due| *due > Instant::now()) {
            sleep_until(due).await;
        }
        let Some(device) = self.view.device() else {
            return;
        };
        let began = Instant::now();
        let reading = tokio::task::spawn_blocking(move || Occupied::read(device));
        *self.survey = reading.await.ok().map(|occupied| Survey {
            occupied,
            began,
            replies,
        });
    }

    /// Whether a working directory or a mount may lie at or below this name in any directory.
    fn is_used_anywhere(&self, name: &[u8]) -> bool {
        let survey = self.survey.as_ref();
        survey.is_none_or(|survey| survey.occupied.contains(name))
    }

    /// Whether a working directory or a mount may lie at or below this very name.
    async fn is_in_use(&self, entry: &Entry) -> bool {
        if !self.is_used_anywhere(&entry.name) {
            return false;
        }
        let Some(survey) = self.survey.as_ref() else {
            return true;
        };
        let Some(parents) = survey.occupied.parents_of(&entry.name) else {
            return true;
        };

        for parent in parents {
            let directory = self.directory_at(parent, survey.began).await;
            if directory.is_none_or(|directory| directory == entry.directory) {
                return true;
            }
        }
        false
    }

    /// The directory that the kernel has had at a path `since` a time. Returns `None` if a rename
    /// on any node leaves that in doubt.
    async fn directory_at(&self, path: &Path, since: Instant) -> Option<Node> {
        let mut directory = self.view.root();
        for name in self.view.below_root(path)? {
            let entry = Entry::missing(directory, name.as_bytes());
            directory = self.view.look_up(&entry).await.ok()??;

            let is_unchanged = self
                .holder(&entry)
                .is_none_or(|holder| holder.node == directory && holder.since < since);
            if !is_unchanged || !self.view.is_cached_at(directory, &entry) {
                return None;
            }
        }
        Some(directory)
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
