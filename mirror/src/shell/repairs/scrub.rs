//! Compares all copies of some blocks, and repairs those that are damaged or outdated.
//!
//! Excludes: copies that are being synced (resync rewrites them), and the search for such blocks
//! on a whole disk (`walk`).

pub(crate) mod walk;

use crate::api::{BlockRead, MirrorError};
use crate::events::{MirrorEvent, ScrubReport};
use crate::format::Checksum;
use crate::message::{Damage, Found, READ_BLOCKS_MAX, Reply, Request};
use crate::server::replica::counter;
use crate::shell::client::fetch::{check_found, with_digests};
use crate::shell::client::{Client, Source, sources};
use cluster::config::MemberState;
use cluster::{BlockNo, DiskId, MirrorId, View};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Number of comparisons before a difference in versions counts as damage. Until then, writes may
/// be in flight.
const TRIES: u32 = 5;
const RETRY: Duration = Duration::from_millis(50);

/// The reply of one copy for one block.
type Answer = Result<(BlockRead, Option<(Checksum, bool)>), Damage>;

/// Checks all copies of the blocks in an area of one of this node's disks, and repairs damaged
/// ones. Leaves copies that are being synced to resync.
pub(crate) async fn repair_area(client: &Client, disk: DiskId, area: Range<u64>) {
    if client.ready().await.is_err() {
        return;
    }

    let report = Mutex::new(ScrubReport::default());
    let copies = client
        .server
        .copies()
        .into_iter()
        .filter(|(_, d, c)| *d == disk && c.state == MemberState::InSync);
    for (mirror, _, copy) in copies {
        let first = area.start.max(copy.base);
        let end = area.end.min(copy.addr(copy.blocks));
        if first < end {
            stretch(
                client,
                mirror,
                (first..end).map(|addr| (addr - copy.base) as u32).collect(),
                &report,
            )
            .await;
        }
    }

    let left = report.lock().unrepaired;
    if left > 0 {
        tracing::error!(
            "{disk}: {left} damaged blocks could not be repaired yet; the next read or scrub will \
             retry"
        );
    }
}

/// See `Mirrors::compare`. A copy that does not reply counts as a disagreement.
pub(crate) async fn compare(
    client: &Client,
    first: BlockNo,
    count: u32,
) -> Result<bool, MirrorError> {
    compare_tags(client, first, count, &Mutex::default()).await
}

async fn compare_tags(
    client: &Client,
    first: BlockNo,
    count: u32,
    report: &Mutex<ScrubReport>,
) -> Result<bool, MirrorError> {
    let view = client.ready().await?;
    let BlockNo {
        mirror,
        index: first,
    } = first;
    let mut copies = Vec::new();
    for source in client.sources(&view, mirror, 0) {
        match client
            .ask(
                view.epoch(),
                source.node,
                source.disk,
                Request::Tags {
                    mirror,
                    first,
                    count,
                },
            )
            .await
        {
            Some((Reply::Tags(tags), _)) if tags.len() == count as usize => copies.push(tags),
            _ => return Ok(false),
        }
    }

    let Some((one, others)) = copies.split_first() else {
        return Ok(false);
    };

    let differs = |n: &u32| {
        others
            .iter()
            .any(|other| other[*n as usize] != one[*n as usize])
    };
    let blocks: Vec<u32> = (0..count).filter(differs).map(|n| first + n).collect();
    for some in blocks.chunks(READ_BLOCKS_MAX) {
        stretch(client, mirror, some.to_vec(), report).await;
    }
    Ok(blocks.is_empty())
}

pub(crate) async fn stretch(
    client: &Client,
    mirror: MirrorId,
    mut blocks: Vec<u32>,
    report: &Mutex<ScrubReport>,
) {
    for attempt in 1..=TRIES {
        let Ok(view) = client.ready().await else {
            return;
        };

        let copies: Vec<Source> = sources(&view, mirror)
            .into_iter()
            .filter(|s| s.state == MemberState::InSync)
            .collect();
        let mut answers: Vec<Vec<(Source, Answer)>> = blocks.iter().map(|_| Vec::new()).collect();
        let mut uncertain = vec![false; blocks.len()];
        for source in &copies {
            let request = Request::Read {
                mirror,
                blocks: blocks.clone(),
                uncertain: true,
            };
            let reply = client
                .ask(view.epoch(), source.node, source.disk, request)
                .await;
            let Some((Reply::Blocks(found), parts)) =
                reply.filter(|(r, _)| matches!(r, Reply::Blocks(f) if f.len() == blocks.len()))
            else {
                continue;
            };

            let mut parts = with_digests(parts);
            for (i, found) in found.into_iter().enumerate() {
                uncertain[i] |= matches!(
                    found,
                    Found::Block {
                        uncertain: true,
                        ..
                    }
                );
                answers[i].push((*source, check_found(mirror, blocks[i], found, &mut parts)));
            }
        }

        let mut again = Vec::new();
        for (i, answers) in answers.into_iter().enumerate() {
            if !settle(
                client,
                &view,
                mirror,
                blocks[i],
                answers,
                uncertain[i] || attempt < TRIES,
                report,
            )
            .await
            {
                again.push(blocks[i]);
            }
        }

        if again.is_empty() {
            return;
        }

        blocks = again;
        tokio::time::sleep(RETRY).await;
    }
}

/// Compares the copies of a block, and repairs bad ones. Returns false if the caller must check
/// again later.
async fn settle(
    client: &Client,
    view: &Arc<View>,
    mirror: MirrorId,
    index: u32,
    answers: Vec<(Source, Answer)>,
    moving: bool,
    report: &Mutex<ScrubReport>,
) -> bool {
    let newest = answers
        .iter()
        .filter_map(|(_, a)| a.as_ref().ok())
        .max_by_key(|(r, _)| (counter(r.version), r.version));
    let Some((read, sum)) = newest.cloned() else {
        report.lock().unrepaired += answers.len() as u64;
        let owner = answers
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().err())
            .map(Damage::owner)
            .max();
        if let Some(owner) =
            owner.filter(|_| answers.len() == client.sources(view, mirror, 0).len())
        {
            let _ = client.events.send(MirrorEvent::Corrupt {
                block: BlockNo::new(mirror, index),
                owner,
            });
        }

        return true;
    };

    let mut bad = Vec::new();
    for (source, answer) in answers {
        match answer {
            // The good copy may still get the version that the damaged one has.
            Err(damage) if moving && counter(damage.version) > counter(read.version) => {
                return false;
            }
            Err(damage) => bad.push((source, damage.version)),
            // This copy has missed a write. A write that is in flight looks the same.
            Ok((theirs, _)) if theirs.version != read.version => {
                if moving {
                    return false;
                }
                bad.push((source, theirs.version));
            }
            Ok(_) => {}
        }
    }

    if !bad.is_empty() {
        let wanted = bad.len() as u64;
        let repaired = client
            .repair(view.epoch(), mirror, index, &read, sum, bad)
            .await;
        let mut report = report.lock();
        report.repaired += repaired;
        report.unrepaired += wanted - repaired;
    }

    true
}
