//! Turns the reports about resyncs into progress for each copy, and a few events for each disk. The
//! mirror layer reports each copy, in each epoch anew.

use super::events::{Kind, News};
use super::size::human;
use super::status::Resync;
use cluster::config::{Config, MemberState};
use cluster::{BLOCK_SIZE, DiskId, Instant, MirrorId, VecMap, VecSet};
use mirror::{MirrorEvent, ResyncProgress};
use std::time::Duration;

/// The interval between events about the progress of one disk.
const TELL_EVERY: Duration = Duration::from_secs(300);

/// The disks of this node that are catching up.
#[derive(Default)]
pub struct Resyncs(VecMap<DiskId, Run>);

struct Run {
    left: VecSet<MirrorId>,
    copied: u64,
    told: Instant,
}

impl Resyncs {
    /// Records a report, and returns an event if one is due.
    pub fn add(&mut self, report: &MirrorEvent, config: &Config, now: Instant) -> Option<News> {
        let size = |blocks| human(blocks * BLOCK_SIZE as u64);
        match *report {
            MirrorEvent::ResyncStarted { mirror, disk, .. } => {
                self.run(disk, now).left.insert(mirror);
                None
            }
            MirrorEvent::ResyncProgress { disk, progress, .. } => {
                let run = self
                    .0
                    .get_mut(&disk)
                    .filter(|run| now.since(run.told) >= TELL_EVERY)?;
                run.told = now;
                let left = run.left.len();
                let copied = size(run.copied + progress.copied);
                let text =
                    format!("disk {disk} is catching up: {copied} copied; copies left: {left}");
                Some(News::info(Kind::CopySyncing, text))
            }
            MirrorEvent::ResyncFinished {
                mirror,
                disk,
                copied,
            } => {
                let run = self.run(disk, now);
                run.copied += copied;

                // A copy that has left the disk never finishes.
                run.left
                    .retain(|other| *other != mirror && is_behind(config, *other, disk));
                if !run.left.is_empty() {
                    return None;
                }

                let copied = size(self.0.remove(&disk)?.copied);
                Some(News::info(
                    Kind::CopyInSync,
                    format!("disk {disk} is up to date; {copied} were copied"),
                ))
            }
            _ => None,
        }
    }

    fn run(&mut self, disk: DiskId, now: Instant) -> &mut Run {
        self.0.entry(disk).or_insert(Run {
            left: VecSet::new(),
            copied: 0,
            told: now,
        })
    }
}

fn is_behind(config: &Config, mirror: MirrorId, disk: DiskId) -> bool {
    config.mirrors.get(&mirror).is_some_and(|m| {
        m.members
            .iter()
            .any(|c| c.disk == disk && c.state != MemberState::InSync)
    })
}

/// The progress of one copy, as the status shows it.
pub fn progress_of(mirror: u32, disk: u32, progress: &ResyncProgress) -> Resync {
    let ResyncProgress {
        scanned,
        blocks,
        copied,
        rate,
        eta_s,
        ..
    } = *progress;
    let left = blocks.saturating_sub(scanned);
    let bytes = |blocks: u64| blocks * BLOCK_SIZE as u64;
    Resync {
        mirror,
        disk,
        left_bytes: bytes(left),
        done_bytes: bytes(copied),
        scanned_bytes: bytes(scanned),
        rate_bytes_s: bytes(rate),
        eta_s,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_differences_do_not_raise_the_rest() {
        let at = |found| {
            progress_of(
                1,
                1,
                &ResyncProgress {
                    scanned: 100,
                    blocks: 1000,
                    found,
                    copied: 100,
                    rate: 10,
                    eta_s: Some((10, 180)),
                },
            )
        };

        assert_eq!(
            [at(100).left_bytes, at(200).left_bytes],
            [900 * BLOCK_SIZE as u64; 2]
        );
        assert_eq!(at(200).eta_s, Some((10, 180)));
    }
}
