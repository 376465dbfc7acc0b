//! Turns the reports about resyncs into a few events for each disk. The mirror layer reports each copy, in each epoch anew.

use crate::events::{Kind, News};
use crate::size::human;
use cluster::config::{Config, MemberState};
use cluster::{BLOCK_SIZE, DiskId, Instant, MirrorId};
use mirror::MirrorEvent;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The interval between events about the progress of one disk.
const TELL_EVERY: Duration = Duration::from_secs(300);

/// The disks of this node that are catching up.
#[derive(Default)]
pub(super) struct Resyncs(BTreeMap<DiskId, Run>);

struct Run {
    left: BTreeSet<MirrorId>,
    copied: u64,
    told: Instant,
}

impl Resyncs {
    /// Records a report, and returns an event if one is due.
    pub(super) fn add(&mut self, report: &MirrorEvent, config: &Config, now: Instant) -> Option<News> {
        let size = |blocks| human(blocks * BLOCK_SIZE as u64);
        match *report {
            MirrorEvent::ResyncStarted { mirror, disk, .. } => {
                self.run(disk, now).left.insert(mirror);
                None
            }
            MirrorEvent::ResyncProgress { disk, progress, .. } => {
                let run = self.0.get_mut(&disk).filter(|run| now.since(run.told) >= TELL_EVERY)?;
                run.told = now;
                let (left, copied) = (run.left.len(), size(run.copied + progress.copied));
                let text = format!("disk {disk} is catching up: {copied} copied; copies left: {left}");
                Some((Kind::CopySyncing, false, text))
            }
            MirrorEvent::ResyncFinished { mirror, disk, copied } => {
                let run = self.run(disk, now);
                run.copied += copied;
                // A copy that has left the disk never finishes.
                run.left.retain(|other| *other != mirror && is_behind(config, *other, disk));
                if !run.left.is_empty() {
                    return None;
                }
                let copied = size(self.0.remove(&disk)?.copied);
                Some((Kind::CopyInSync, false, format!("disk {disk} is up to date; {copied} were copied")))
            }
            _ => None,
        }
    }

    fn run(&mut self, disk: DiskId, now: Instant) -> &mut Run {
        self.0.entry(disk).or_insert(Run { left: BTreeSet::new(), copied: 0, told: now })
    }
}

fn is_behind(config: &Config, mirror: MirrorId, disk: DiskId) -> bool {
    config.mirrors.get(&mirror).is_some_and(|m| m.members.iter().any(|c| c.disk == disk && c.state != MemberState::InSync))
}
