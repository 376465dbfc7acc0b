//! Keeps the names of the files that `pulsar fsck --repair` changes, until its report has them.
//!
//! A repaired file can have zeros in place of its lost blocks, and no later check finds that. So
//! the files enter the record of losses before they change. They stay there if the repair fails,
//! the daemon dies or the command is interrupted.

use crate::damage::DamageTopic;
use crate::damage::lost_writes::loss_now;
use cluster::BoxFuture;
use cluster::config::Level;
use fs::upkeep::repair::{Announcer, Change};
use fs::{FileSystem, Ino};
use reports::check::place_of;
use reports::events::Kind;
use reports::hurt::HurtReport;
use reports::losses::Cause;
use reports::names::show_path;
use reports::status::node_name;
use std::collections::BTreeMap;

/// The maximum number of changes of one round that get an event. The log has the others.
const EVENTS_MAX: usize = 100;

/// The files that one repair has announced.
pub(super) struct RepairedFiles<'a> {
    topic: &'a DamageTopic,
    name: &'a str,
    fs: &'a FileSystem,
    /// The times of their losses in the record.
    recorded_ms: Vec<u64>,
}

impl<'a> RepairedFiles<'a> {
    pub(super) fn new(topic: &'a DamageTopic, name: &'a str, fs: &'a FileSystem) -> Self {
        RepairedFiles {
            topic,
            name,
            fs,
            recorded_ms: Vec::new(),
        }
    }

    /// Announces the files that are about to take older versions of their blocks.
    pub(super) async fn announce_older(&mut self, hurt: &HurtReport) {
        self.add_events(hurt.acceptances("will"));

        let mut paths = BTreeMap::new();
        for (ino, file) in &hurt.hurt.files {
            if file.blocks_with_older > 0 {
                paths.insert(*ino, file.path.as_deref().map(show_path));
            }
        }
        self.record(paths).await;
    }

    /// Takes the files out of the record, because the administrator gets the report.
    pub(super) async fn withdraw(self) {
        if self.recorded_ms.is_empty() {
            return;
        }

        let me = self.topic.base.cluster.local();
        for time_ms in self.recorded_ms {
            self.topic.losses.change(|record| record.end(me, time_ms));
        }
        self.topic.share_losses().await;
    }

    /// Raises an event for each of the first `EVENTS_MAX` lines, and logs the others.
    fn add_events(&self, lines: Vec<String>) {
        for (number, line) in lines.into_iter().enumerate() {
            if number < EVENTS_MAX {
                self.topic.base.events.inform(Kind::Task, line);
            } else {
                tracing::info!("{line}");
            }
        }
    }

    /// Enters these files into the record of losses, and tries to save it. A path is `None` if it
    /// is unknown.
    async fn record(&mut self, paths: BTreeMap<Ino, Option<String>>) {
        let config = self.topic.base.config();
        // Window rc.4: that release could not read a record with this cause. While it may run, only
        // the events name the files.
        if paths.is_empty() || config.level < Level::GUARDS {
            return;
        }

        let me = self.topic.base.cluster.local();
        let inodes = Vec::from_iter(paths.keys().copied());
        let loss = loss_now(self.topic, Cause::Repair, self.name, &inodes);
        let time_ms = self.topic.losses.change(|record| {
            let loss = record.add(me, &node_name(&config, me), loss, None)?;
            record.name(loss.time_ms, paths.into_values().collect());
            Some(loss.time_ms)
        });
        self.recorded_ms.extend(time_ms);

        // A full system disk must not prevent a repair. The daemon logs that, and keeps trying.
        let _ = self.topic.losses.save().await;
    }
}

impl Announcer for RepairedFiles<'_> {
    /// Raises an event for each planned change, and enters the files that it affects into the
    /// record of losses.
    fn announce<'a>(&'a mut self, plan: &'a [(Ino, Change)]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut lines = Vec::new();
            let mut paths = BTreeMap::new();
            for (ino, change) in plan {
                let place = place_of(self.fs, *ino).await;
                lines.push(format!("{}: {place}: will {change}", self.name));

                let path = self.fs.likely_path_of(*ino).await;
                if let Some((file, path)) = affected_file(*ino, path, change) {
                    paths.insert(file, path);
                }
            }

            self.add_events(lines);
            self.record(paths).await;
        })
    }
}

/// The file that suffers from a change to the inode `ino` at `path`, with its printable path if
/// that is known. `None` if the change affects no file.
fn affected_file(
    ino: Ino,
    path: Option<Vec<u8>>,
    change: &Change,
) -> Option<(Ino, Option<String>)> {
    match change {
        // Lost quota limits are reported as a problem of their own.
        Change::Superblock | Change::Counter(_) | Change::QuotaFile => None,
        // These change an entry of a directory, and so affect the file that the entry names.
        Change::Child(child) | Change::Remove(child) => {
            let child_path = path.map(|dir| path_in(&dir, &child.entry.name));
            Some((child.entry.ino, child_path))
        }
        _ => Some((ino, path.as_deref().map(show_path))),
    }
}

/// The printable path of a name in a directory. The root has an empty path.
fn path_in(dir: &[u8], name: &[u8]) -> String {
    if dir.is_empty() {
        return show_path(name);
    }
    show_path(&[dir, b"/", name].concat())
}
