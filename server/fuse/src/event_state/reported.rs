//! Remembers the last event of each name, and finds the events that correct a watcher. Pure.
//!
//! A name is a *suspect* if its last event may be false. A crash can undo the change, the records
//! of two writers can cross, and a change through this mount can overtake an echo.
//!
//! Invariants:
//! - A name that has had an event since it was looked up gets no correction. That event makes it a
//!   suspect again if it is out of order.
//! - A file whose last event was its close gets `IN_MODIFY` only together with a further close. A
//!   consumer would otherwise take it for unfinished, and wait for ever.

#[cfg(test)]
mod tests;

use cluster::NodeId;
use foldhash::quality::RandomState;
use fs::feed::{Change, File, Link, Name};
use fs::{FileKind, Ino, Time};
use lru::LruCache;
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::time::Duration;
use tokio::time::Instant;

/// The limit of each table. A forgotten name can only get an event twice.
const NAMES_MAX: usize = 1 << 16;
/// The age of a record lacks its time in the network.
const TRANSIT_MAX: Duration = Duration::from_secs(5);

/// A name in any generation of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct NameKey {
    pub(crate) directory: Ino,
    pub(crate) name: Vec<u8>,
}

/// A change on its way to the watchers.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) change: Change,
    /// When it was true.
    pub(crate) at: Instant,
    /// `None` for a correction.
    pub(crate) writer: Option<NodeId>,
}

/// Changes whose records this mount has missed.
#[derive(Clone, Debug)]
pub(crate) struct Gap {
    /// Their inodes have at least this time of change.
    pub(crate) since: Time,
    /// The nodes that may have closed files in it.
    pub(crate) writers: BTreeSet<NodeId>,
    /// When the mount has noticed its first part. Earlier events are those of earlier changes.
    pub(crate) first_noticed: Instant,
    /// When the mount has noticed its last part.
    pub(crate) noticed: Instant,
}

/// The part of a file's writes that a loss may have undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Doubt {
    Name,
    Attributes,
    Writes,
    Close,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspect {
    /// The directory of the doubtful change. The record of a write has only its number.
    pub(crate) dir: Option<File>,
    /// The file that the name had after the doubtful change.
    file: Option<File>,
    doubt: Doubt,
}

/// The truth about a name.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub(crate) dir: File,
    pub(crate) name: Vec<u8>,
    pub(crate) file: Option<File>,
    /// Whether a program has the file open for writing through this mount.
    pub(crate) is_written_here: bool,
    /// Whether that is so, or a program of another node has it open, which may be its writer.
    pub(crate) is_open: bool,
    /// When the look-up began.
    pub(crate) at: Instant,
}

/// The last event that has made, moved or removed a name.
#[derive(Clone, Copy, Debug)]
enum Last {
    Echo(Option<File>),
    Own { generation: Option<u64> },
}

impl Last {
    fn leads_to(self, file: File) -> bool {
        match self {
            Last::Echo(echoed) => echoed == Some(file),
            Last::Own { generation } => generation == Some(file.generation),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    last: Option<(Last, Instant)>,
    /// The latest time of its directory among the records of this name.
    changed: Time,
    changed_here: Option<Instant>,
    /// The last file with an event for its contents or attributes, and its first such event.
    first_write: Option<(File, Instant)>,
}

/// The last event for the contents of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contents {
    /// A node has created or written the file, and the event has come at this time.
    Written(NodeId, Instant),
    Closed,
}

#[derive(Debug)]
pub(crate) struct Reported {
    /// By a hash of the directory and the name.
    names: LruCache<u64, Entry>,
    hasher: RandomState,
    contents: LruCache<File, Contents>,
    /// The table may lack this mount's own changes up to this time.
    forgotten: Instant,
    suspects: LruCache<NameKey, Suspect>,
    /// The inodes with false events whose names are unknown.
    misreported: BTreeSet<Ino>,
}

impl Reported {
    pub(crate) fn new(now: Instant) -> Reported {
        Reported {
            names: LruCache::unbounded(),
            hasher: RandomState::default(),
            contents: LruCache::unbounded(),
            forgotten: now,
            suspects: LruCache::unbounded(),
            misreported: BTreeSet::new(),
        }
    }

    fn entry(&mut self, directory: Ino, name: &[u8]) -> &mut Entry {
        if self.names.len() >= NAMES_MAX
            && let Some((_, oldest)) = self.names.pop_lru()
            && let Some(at) = oldest.changed_here
        {
            self.forgotten = self.forgotten.max(at);
        }
        let key = self.hasher.hash_one((directory, name));
        self.names.get_or_insert_mut(key, Entry::default)
    }

    fn known(&self, directory: Ino, name: &[u8]) -> Option<Entry> {
        let key = self.hasher.hash_one((directory, name));
        self.names.peek(&key).copied()
    }

    /// A program has changed a name through this mount.
    pub(crate) fn changed_here(
        &mut self,
        directory: Ino,
        name: &[u8],
        generation: Option<u64>,
        now: Instant,
    ) {
        let entry = self.entry(directory, name);
        entry.last = Some((Last::Own { generation }, now));
        entry.changed_here = Some(now);
    }

    /// This node has lost its own changes of these inodes.
    pub(crate) fn undone_here(&mut self, inodes: impl IntoIterator<Item = Ino>) {
        let space = NAMES_MAX - self.misreported.len();
        self.misreported.extend(inodes.into_iter().take(space));
    }

    /// The kernel has raised the events of a change.
    pub(crate) fn echoed(&mut self, report: &Report, now: Instant) {
        self.note_contents(report, now);

        for (name, file) in names_after(&report.change) {
            let is_forgotten = report.at < self.forgotten;
            let entry = self.entry(name.dir.ino, &name.name);
            let has_crossed = name.changed < entry.changed;
            let is_overtaken = entry
                .changed_here
                .is_some_and(|at| report.at < at + TRANSIT_MAX);

            entry.last = Some((Last::Echo(file), now));
            if !has_crossed {
                entry.changed = name.changed;
            }
            if has_crossed || is_overtaken || is_forgotten {
                self.suspect_name(name, file);
            }
        }

        for (directory, name, _) in names_written(&report.change) {
            let entry = self.entry(directory, name);
            let file = report.change.file();
            if entry.first_write.is_none_or(|(written, _)| written != file) {
                entry.first_write = Some((file, now));
            }
        }
    }

    fn note_contents(&mut self, report: &Report, now: Instant) {
        let file = report.change.file();
        let contents = match (&report.change, report.writer) {
            _ if file.kind != FileKind::File => return,
            (Change::Close { .. }, _) => Contents::Closed,
            (Change::Create { .. } | Change::Modify { .. }, Some(writer)) => {
                Contents::Written(writer, now)
            }
            (Change::Delete { .. }, _) => {
                self.contents.pop(&file);
                return;
            }
            _ => return,
        };

        self.contents.put(file, contents);
        if self.contents.len() > NAMES_MAX {
            self.contents.pop_lru();
        }
    }

    /// A loss may have undone a change after its events.
    pub(crate) fn doubt(&mut self, change: &Change) {
        for (name, file) in names_after(change) {
            self.suspect_name(name, file);
        }
        for (directory, name, doubt) in names_written(change) {
            let suspect = Suspect {
                dir: None,
                file: Some(change.file()),
                doubt,
            };
            self.suspect(directory, name, suspect);
        }
    }

    fn suspect_name(&mut self, name: &Name, file: Option<File>) {
        let suspect = Suspect {
            dir: Some(name.dir),
            file,
            doubt: Doubt::Name,
        };
        self.suspect(name.dir.ino, &name.name, suspect);
    }

    fn suspect(&mut self, directory: Ino, name: &[u8], mut suspect: Suspect) {
        if self.suspects.len() >= NAMES_MAX
            && let Some((oldest, _)) = self.suspects.pop_lru()
        {
            self.undone_here([oldest.directory]);
        }

        let key = NameKey {
            directory,
            name: name.to_vec(),
        };
        if let Some(earlier) = self.suspects.peek(&key) {
            suspect.doubt = suspect.doubt.max(earlier.doubt);
            if suspect.file == earlier.file {
                suspect.dir = suspect.dir.or(earlier.dir);
            }
        }
        self.suspects.put(key, suspect);
    }

    /// The latest come first, so the files of an undone directory go before it.
    pub(crate) fn take_suspects(&mut self, count: usize) -> Vec<(NameKey, Suspect)> {
        std::iter::from_fn(|| self.suspects.pop_mru())
            .take(count)
            .collect()
    }

    pub(crate) fn take_misreported(&mut self) -> BTreeSet<Ino> {
        std::mem::take(&mut self.misreported)
    }

    /// The file system has reverted, so no earlier event says anything about it.
    pub(crate) fn forget_names(&mut self) {
        self.names.clear();
        self.contents.clear();
    }

    /// The changes that lead from the last event of a suspect to the truth.
    pub(crate) fn recheck(&self, suspect: Suspect, finding: &Finding) -> Vec<Change> {
        let entry = self
            .known(finding.dir.ino, &finding.name)
            .unwrap_or_default();
        let reported = match entry.last {
            Some((_, at)) if at >= finding.at => return Vec::new(),
            Some((Last::Echo(file), _)) => file,
            Some((Last::Own { .. }, _)) => finding.file,
            None => suspect.file,
        };

        let mut changes = Vec::new();
        let mut doubt = suspect.doubt;
        if reported != finding.file {
            let at = || finding.name_at(entry.changed);
            changes.extend(reported.map(|file| Change::Delete { file, at: at() }));
            changes.extend(finding.file.map(|file| Change::Create { file, at: at() }));
            doubt = Doubt::Close;
        }

        // A writer that has the file open will report its own close.
        let contents = finding.file.and_then(|file| self.contents.peek(&file));
        if let Some(Contents::Written(..)) = contents {
            doubt = doubt.min(Doubt::Writes);
        }
        changes.extend(self.touches(finding, doubt));
        changes
    }

    /// The changes that a name may have had in a gap. Its file has changed since the gap began, and
    /// was made at the time `born`.
    pub(crate) fn sweep(&self, gap: &Gap, born: Time, finding: &Finding) -> Vec<Change> {
        let Some(file) = finding.file else {
            return Vec::new();
        };
        let known = self.known(finding.dir.ino, &finding.name);
        let entry = known.unwrap_or_default();
        let was_here = entry
            .first_write
            .is_some_and(|(written, at)| written == file && at < gap.first_noticed);
        let is_new = match entry.last {
            Some((_, at)) if at >= finding.at => return Vec::new(),
            Some((last, _)) => !last.leads_to(file),
            // An old file may have moved here. A write after the gap does not disprove that.
            None => born >= gap.since || !was_here && !finding.is_written_here,
        };
        let needs_close = match self.contents.peek(&file) {
            Some(Contents::Written(writer, at)) => {
                gap.writers.contains(writer) && *at <= gap.noticed
            }
            Some(Contents::Closed) | None => true,
        };

        let mut changes = Vec::new();
        if is_new {
            let at = finding.name_at(entry.changed);
            changes.push(Change::Create { file, at });
        }
        let doubt = if needs_close {
            Doubt::Close
        } else {
            Doubt::Writes
        };
        changes.extend(self.touches(finding, doubt));
        changes
    }

    /// The changes for the own watches of an inode that has changed in an unknown way.
    pub(crate) fn changed_inode(&self, file: File, is_open: bool) -> Vec<Change> {
        let links = Vec::new();
        let mut changes = vec![Change::Attrib { file, links }];
        changes.extend(self.writes(file, Vec::new(), Doubt::Writes, is_open));
        changes
    }

    /// The changes that settle a doubt about the file at a name.
    fn touches(&self, finding: &Finding, doubt: Doubt) -> Vec<Change> {
        let Some(file) = finding.file else {
            return Vec::new();
        };
        // Only a link without a name needs its hash.
        let links = vec![Link {
            dir: finding.dir.ino,
            hash: 0,
            name: Some(finding.name.clone()),
        }];

        match (doubt, file.kind) {
            (Doubt::Attributes, _) => vec![Change::Attrib { file, links }],
            (Doubt::Writes | Doubt::Close, FileKind::File) => {
                self.writes(file, links, doubt, finding.is_open)
            }
            _ => Vec::new(),
        }
    }

    /// The changes that make a watcher read a file again. An open one gets no close.
    fn writes(&self, file: File, links: Vec<Link>, doubt: Doubt, is_open: bool) -> Vec<Change> {
        let is_finished = self.contents.peek(&file) == Some(&Contents::Closed);
        // The program may be a reader, whose close raises nothing.
        if is_finished && is_open {
            return Vec::new();
        }

        let mut changes = vec![Change::Modify {
            file,
            links: links.clone(),
        }];
        if !is_open && (is_finished || doubt == Doubt::Close) {
            changes.push(Change::Close { file, links });
        }
        changes
    }
}

impl Finding {
    fn name_at(&self, changed: Time) -> Name {
        Name {
            dir: self.dir,
            name: self.name.clone(),
            changed,
        }
    }
}

/// The names that a change makes or removes, each with the file that it then has.
fn names_after(change: &Change) -> Vec<(&Name, Option<File>)> {
    let file = Some(change.file());
    match change {
        Change::Create { at, .. } | Change::Link { at, .. } => vec![(at, file)],
        Change::Delete { at, .. } => vec![(at, None)],
        Change::Move { from, to, .. } => vec![(from, None), (to, file)],
        Change::Exchange {
            from, to, other, ..
        } => vec![(from, Some(*other)), (to, file)],
        Change::Modify { .. } | Change::Attrib { .. } | Change::Close { .. } => Vec::new(),
    }
}

/// The names of a file whose contents or attributes a change concerns.
fn names_written(change: &Change) -> impl Iterator<Item = (Ino, &[u8], Doubt)> {
    let (links, doubt): (&[Link], _) = match change {
        Change::Attrib { links, .. } => (links, Doubt::Attributes),
        Change::Modify { links, .. } => (links, Doubt::Writes),
        Change::Close { links, .. } => (links, Doubt::Close),
        _ => (&[], Doubt::Name),
    };
    links
        .iter()
        .filter_map(move |link| Some((link.dir, link.name.as_deref()?, doubt)))
}
