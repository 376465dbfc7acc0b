//! Turns reports of the mirror layer into events for administrators. Thousands of damaged blocks
//! may be reported at once. So the reports of about a second become one event for each disk.
//!
//! Excludes: blocks without a good copy (`lost_blocks`).

use crate::damage::DamageTopic;
use cluster::{BlockNo, Config, DiskId, VecMap};
use mirror::MirrorEvent;
use reports::events::{Kind, News, space_text};
use reports::resyncs::Resyncs;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// How long reports of damage are collected.
const BURST: Duration = Duration::from_secs(1);

/// One burst of damage reports.
#[derive(Debug, Default, PartialEq, Eq)]
struct Burst {
    repaired: VecMap<DiskId, Repairs>,
}

/// The blocks that were repaired on one disk.
#[derive(Debug, PartialEq, Eq)]
struct Repairs {
    count: u64,
    first: BlockNo,
    /// The damage of the first one.
    what: String,
}

impl Burst {
    /// Counts the report of a repaired block. Any other report goes back to the caller.
    fn add(&mut self, report: MirrorEvent) -> Option<MirrorEvent> {
        match report {
            MirrorEvent::Repaired { block, disk, what } => {
                let none_yet = Repairs {
                    count: 0,
                    first: block,
                    what,
                };
                self.repaired.entry(disk).or_insert(none_yet).count += 1;
            }
            other => return Some(other),
        }
        None
    }

    fn is_empty(&self) -> bool {
        self.repaired.is_empty()
    }

    /// One event for each disk, which sums up its repaired blocks.
    fn repairs(&self) -> Vec<News> {
        let describe = |(disk, repairs): (&DiskId, &Repairs)| {
            let Repairs {
                count,
                first: block,
                what,
            } = repairs;
            let text = match count {
                1 => format!(
                    "block {block} on disk {disk} was damaged ({what}); repaired from another copy"
                ),
                _ => format!(
                    "{count} damaged blocks on disk {disk} were repaired from other copies; the \
                     first was {block} ({what})"
                ),
            };
            News::warning(Kind::Repair, text)
        };
        self.repaired.iter().map(describe).collect()
    }
}

/// Handles the reports of a node's mirror layer until it ends.
pub(crate) async fn follow(topic: Weak<DamageTopic>, mut reports: Receiver<MirrorEvent>) {
    let mut burst = Burst::default();
    let mut resyncs = Resyncs::default();
    loop {
        let next = if burst.is_empty() {
            Ok(reports.recv().await)
        } else {
            collect(&mut reports, &mut burst).await
        };
        let Some(topic) = topic.upgrade() else { return };
        match next {
            Ok(Ok(report)) => handle_report(&topic, report, &mut burst, &mut resyncs),
            Ok(Err(RecvError::Lagged(lost))) => {
                let text = format!(
                    "{lost} reports of the mirror layer were dropped because they came too fast"
                );
                topic.base.events.warn(Kind::Repair, text);
            }
            Ok(Err(RecvError::Closed)) => return,
            Err(BurstIsOver) => {
                let burst = std::mem::take(&mut burst);
                for news in burst.repairs() {
                    topic.base.events.add_news(news);
                }
            }
        }
    }
}

/// Adds a report to the burst of repairs or to the resyncs, and raises the event that it calls for.
/// A scrub without losses also causes a recheck of the lost blocks.
fn handle_report(
    topic: &DamageTopic,
    report: MirrorEvent,
    burst: &mut Burst,
    resyncs: &mut Resyncs,
) {
    if let MirrorEvent::ScrubFinished { report } = &report
        && report.unrepaired == 0
    {
        topic.recheck_own_copies();
    }

    let resync_news = resyncs.add(&report, &topic.base.config(), topic.base.cluster.now());
    let other_report = burst.add(report);
    let other_news = other_report.and_then(|report| news_of(&report, &topic.base.config()));
    if let Some(news) = other_news.or(resync_news) {
        topic.base.events.add_news(news);
    }
}

/// The time for collecting reports of repairs has ended.
struct BurstIsOver;

/// Adds reports of repairs to the burst until its time is over. Any other report, or an error of
/// the channel, ends that early and is returned.
async fn collect(
    reports: &mut Receiver<MirrorEvent>,
    burst: &mut Burst,
) -> Result<Result<MirrorEvent, RecvError>, BurstIsOver> {
    let more = async {
        loop {
            if let Some(other) = burst.add(reports.recv().await?) {
                return Ok(other);
            }
        }
    };
    tokio::time::timeout(BURST, more)
        .await
        .map_err(|_| BurstIsOver)
}

/// The event for a report. `None` for repaired blocks and resyncs, whose reports are summed up.
fn news_of(report: &MirrorEvent, config: &Config) -> Option<News> {
    match report {
        MirrorEvent::Repaired { .. }
        | MirrorEvent::ResyncStarted { .. }
        | MirrorEvent::ResyncProgress { .. }
        | MirrorEvent::ResyncFinished { .. } => None,
        MirrorEvent::Worn { disk, blocks } => {
            let text = format!(
                "disk {disk} cannot read {blocks} of its blocks even after their repair; replace it"
            );
            Some(News::warning(Kind::Repair, text))
        }
        MirrorEvent::TagsLost { disk, blocks, why } => {
            let text = format!(
                "disk {disk}: the tags of {blocks} blocks cannot be read ({why}); the cluster \
                 repairs them if another copy has them"
            );
            Some(News::warning(Kind::Repair, text))
        }
        MirrorEvent::DiskBehind { disk, .. } => {
            let text = format!(
                "disk {disk} holds old data (restored from a backup or a snapshot, or damaged); \
                 the cluster updates its copies, and does not use them until that is done"
            );
            Some(News::warning(Kind::Repair, text))
        }
        MirrorEvent::WrongPointer {
            block,
            owner,
            blocks,
        } => {
            let owner = config.inode_number(*owner);
            let text = format!(
                "the disks have refused to change {blocks} block(s): inode {owner} points to \
                 {block}, which it does not own; run 'pulsar fsck NAME --repair'"
            );
            Some(News::warning(Kind::Lost, text))
        }
        MirrorEvent::DiskFaulted { disk, why } => Some(News::warning(
            Kind::DiskFault,
            format!("disk {disk} failed: {why}"),
        )),
        MirrorEvent::DiskSpace { disk, lacks } => {
            let text = space_text(&format!("disk {disk}"), lacks.as_deref());
            Some(News::new(Kind::Space, lacks.is_some(), text))
        }
        MirrorEvent::DiskSilent { disk, silent: true } => {
            let text = format!(
                "disk {disk} does not respond; the cluster continues without it, and uses it \
                 again once it responds"
            );
            Some(News::warning(Kind::DiskFault, text))
        }
        MirrorEvent::DiskSilent {
            disk,
            silent: false,
        } => {
            let text = format!("disk {disk} responds again");
            Some(News::info(Kind::DiskAdded, text))
        }
        MirrorEvent::ScrubFinished { report } => {
            let text = format!(
                "scrub of this node's disks: {} blocks read, {} copies repaired, {} damaged \
                 or not verified",
                report.checked, report.repaired, report.unrepaired
            );
            Some(News::new(Kind::Task, report.unrepaired > 0, text))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::MirrorId;

    #[test]
    fn repairs_of_one_burst_are_counted() {
        let mut burst = Burst::default();
        let repaired = |disk, index| MirrorEvent::Repaired {
            block: BlockNo::new(MirrorId(1), index),
            disk: DiskId(disk),
            what: "bad".into(),
        };
        assert!(
            (0..500).all(|i| burst.add(repaired(1, i)).is_none())
                && burst.add(repaired(2, 7)).is_none()
        );

        let texts: Vec<String> = burst.repairs().into_iter().map(|news| news.text).collect();
        assert!(
            texts.len() == 2 && texts[0].starts_with("500 damaged blocks on disk d1"),
            "{texts:?}"
        );
        assert!(texts[1].contains("on disk d2 was damaged"));
    }
}
