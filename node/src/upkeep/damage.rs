//! Turns reports of the mirror layer into events for administrators. Thousands of damaged blocks
//! may be reported at once. So the reports of about a second become one event for each disk or
//! file. Files are named by their paths.

use crate::node::Node;
use crate::report::events::{EventLog, Kind, News, space_text};
use crate::report::names::show_path;
use crate::report::resyncs::Resyncs;
use cluster::config::Config;
use cluster::{BlockNo, DiskId, VecMap};
use fs::Ino;
use mirror::MirrorEvent;
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// How long reports of damage are collected.
const BURST: Duration = Duration::from_secs(1);
/// The maximum number of files that one burst lists. It only counts the rest.
const NAMED_MAX: usize = 100;
/// The maximum number of blocks that the event of one file lists.
const BLOCKS_NAMED_MAX: usize = 8;
/// The timeout for resolving a file's path. A directory may be damaged or unreachable.
const PATHS_TIME_MAX: Duration = Duration::from_secs(30);

/// One burst of damage reports.
#[derive(Debug, Default, PartialEq, Eq)]
struct Burst {
    /// For each disk: how many blocks were repaired there, and the first of them.
    repaired: VecMap<DiskId, (u64, BlockNo, String)>,
    /// Blocks without a good copy, by the inode that owns them; 0 if the owner is unknown.
    lost: BTreeMap<Ino, Vec<BlockNo>>,
}

impl Burst {
    /// Adds a report of damage. Returns any other report.
    fn add(&mut self, report: MirrorEvent) -> Option<MirrorEvent> {
        match report {
            MirrorEvent::Repaired { block, disk, what } => {
                self.repaired.entry(disk).or_insert((0, block, what)).0 += 1
            }
            MirrorEvent::Corrupt { block, owner } => {
                let blocks = self.lost.entry(Ino(owner)).or_default();
                if !blocks.contains(&block) {
                    blocks.push(block);
                }
            }
            other => return Some(other),
        }
        None
    }

    fn is_empty(&self) -> bool {
        self.repaired.is_empty() && self.lost.is_empty()
    }

    fn repairs(&self) -> Vec<News> {
        let say = |(disk, (count, block, what)): (&DiskId, &(u64, BlockNo, String))| {
            let text = match count {
                1 => format!(
                    "block {block} on disk {disk} was damaged ({what}); repaired from another copy"
                ),
                _ => format!(
                    "{count} damaged blocks on disk {disk} were repaired from other copies; the \
                     first was {block} ({what})"
                ),
            };
            (Kind::Repair, true, text)
        };
        self.repaired.iter().map(say).collect()
    }
}

/// Handles the reports of a node's mirror layer until it ends.
pub(crate) async fn follow(node: Weak<Node>, mut reports: Receiver<MirrorEvent>) {
    let mut burst = Burst::default();
    let mut resyncs = Resyncs::default();
    loop {
        let next = if burst.is_empty() {
            Ok(reports.recv().await)
        } else {
            collect(&mut reports, &mut burst).await
        };
        let Some(node) = node.upgrade() else { return };
        match next {
            Ok(Ok(report)) => {
                // The watcher reads the block once more, and that report must fall into this burst.
                if let MirrorEvent::Corrupt { block, .. } = report {
                    node.lost_blocks.add(block);
                }
                let resync = resyncs.add(&report, &node.config(), node.cluster().now());
                if let Some((kind, bad, text)) = burst
                    .add(report)
                    .and_then(|report| tell(&report))
                    .or(resync)
                {
                    node.events().add(kind, bad, text);
                }
            }
            Ok(Err(RecvError::Lagged(lost))) => {
                let text = format!(
                    "{lost} reports of the mirror layer were dropped because they came too fast"
                );
                node.events().add(Kind::Repair, true, text);
            }
            Ok(Err(RecvError::Closed)) => return,
            Err(BurstIsOver) => {
                let burst = std::mem::take(&mut burst);
                for (kind, bad, text) in burst.repairs() {
                    node.events().add(kind, bad, text);
                }
                if !burst.lost.is_empty() {
                    for block in burst.lost.values().flatten() {
                        node.lost_blocks.add(*block);
                    }
                    let weak = std::sync::Arc::downgrade(&node);
                    node.spawn(tell_lost(weak, burst.lost));
                }
            }
        }
    }
}

struct BurstIsOver;

/// Collects reports of damage until the burst has ended, or another kind of report comes.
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

/// Reports the files with blocks that no copy can supply.
async fn tell_lost(node: Weak<Node>, lost: BTreeMap<Ino, Vec<BlockNo>>) {
    let files = lost.len();
    let mut patience = PATHS_TIME_MAX;
    for (ino, blocks) in lost.into_iter().take(NAMED_MAX) {
        let Some(node) = node.upgrade() else { return };
        let Some(fs) = blocks
            .first()
            .and_then(|block| fs_of(&node.config(), *block))
        else {
            continue;
        };

        let path = async {
            let (_, fs) = node.filesystem(&fs).await.ok()?;
            fs.path_of(ino).await.ok()?
        };
        let path = if ino == Ino(0) {
            Ok(None)
        } else {
            tokio::time::timeout(patience, path).await
        };
        if path.is_err() {
            // The next lookup would block for the same reason.
            patience = Duration::ZERO;
        }

        say_lost(
            node.events(),
            &fs,
            ino,
            &blocks,
            path.ok().flatten().as_deref(),
        );
    }

    if files > NAMED_MAX
        && let Some(node) = node.upgrade()
    {
        let more = files - NAMED_MAX;
        let text = format!("{more} more files have blocks that are damaged on every copy");
        node.events().add(Kind::Lost, true, text);
    }
}

fn fs_of(config: &Config, block: BlockNo) -> Option<String> {
    let mirror = config.mirrors.get(&block.mirror)?;
    let fs = config.filesystems.get(&mirror.fs)?;
    Some(fs.name.clone())
}

fn say_lost(events: &EventLog, fs: &str, ino: Ino, blocks: &[BlockNo], path: Option<&[u8]>) {
    let what = match (path, ino) {
        (Some(path), _) => format!("{} (inode {})", show_path(path), ino.0),
        (None, Ino(0)) => "an unknown file".into(),
        (None, _) => format!("inode {} (path unknown)", ino.0),
    };
    let some: Vec<String> = blocks
        .iter()
        .take(BLOCKS_NAMED_MAX)
        .map(BlockNo::to_string)
        .collect();
    let more = if blocks.len() > some.len() {
        ", …"
    } else {
        ""
    };
    let text = format!(
        "{fs}: {} block(s) of {what} are damaged on every copy that can be reached, and reading \
         them fails with EIO: {}{more}",
        blocks.len(),
        some.join(", ")
    );
    events.add(Kind::Lost, true, text);
}

/// Makes an event from any report that is not about damage or a resync.
fn tell(report: &MirrorEvent) -> Option<News> {
    match report {
        MirrorEvent::Repaired { .. }
        | MirrorEvent::Corrupt { .. }
        | MirrorEvent::ResyncStarted { .. }
        | MirrorEvent::ResyncProgress { .. }
        | MirrorEvent::ResyncFinished { .. } => None,
        MirrorEvent::TagsLost { disk, blocks, why } => {
            let text = format!(
                "disk {disk}: the tags of {blocks} blocks cannot be read ({why}); they are \
                 repaired from other copies"
            );
            Some((Kind::Repair, true, text))
        }
        MirrorEvent::DiskBehind { disk, epoch } => {
            let text = format!(
                "disk {disk} holds old data, from epoch {epoch} (restored from a backup or a \
                 snapshot, or damaged); the cluster updates its copies, and does not use them \
                 until that is done"
            );
            Some((Kind::Repair, true, text))
        }
        MirrorEvent::WrongPointer {
            block,
            owner,
            blocks,
        } => {
            let text = format!(
                "the disks have refused to change {blocks} block(s): inode {owner} points to \
                 {block}, which it does not own; run 'pulsar fsck NAME --repair'"
            );
            Some((Kind::Lost, true, text))
        }
        MirrorEvent::DiskFaulted { disk, why } => {
            Some((Kind::DiskFault, true, format!("disk {disk} failed: {why}")))
        }
        MirrorEvent::DiskSpace { disk, lacks } => {
            let text = space_text(&format!("disk {disk}"), lacks.as_deref());
            Some((Kind::Space, lacks.is_some(), text))
        }
        MirrorEvent::DiskSilent { disk, silent: true } => {
            let text = format!(
                "disk {disk} does not respond; the cluster continues without it, and uses it \
                 again once it responds"
            );
            Some((Kind::DiskFault, true, text))
        }
        MirrorEvent::DiskSilent {
            disk,
            silent: false,
        } => {
            let text = format!("disk {disk} responds again");
            Some((Kind::DiskAdded, false, text))
        }
        MirrorEvent::ScrubFinished { report } => {
            let text = format!(
                "scrub of this node's disks: {} blocks read, {} copies repaired, {} damaged \
                 beyond repair",
                report.checked, report.repaired, report.unrepaired
            );
            Some((Kind::Task, report.unrepaired > 0, text))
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

        let texts: Vec<String> = burst.repairs().into_iter().map(|(.., text)| text).collect();
        assert!(
            texts.len() == 2 && texts[0].starts_with("500 damaged blocks on disk d1"),
            "{texts:?}"
        );
        assert!(texts[1].contains("on disk d2 was damaged"));
    }

    #[test]
    fn lost_blocks_are_reported_once() {
        let mut burst = Burst::default();
        let lost = |index| MirrorEvent::Corrupt {
            block: BlockNo::new(MirrorId(1), index),
            owner: 9,
        };
        assert!([3, 4, 3].into_iter().all(|i| burst.add(lost(i)).is_none()));
        assert_eq!(burst.lost[&Ino(9)].len(), 2);
    }
}
