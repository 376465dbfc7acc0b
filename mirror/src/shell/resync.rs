//! Brings copies on this node's disks up to date after they missed writes.
//!
//! The copy already gets every new write. Other blocks can differ only if their version, here or at
//! the source, is recent. A version is recent if its epoch is the one in which the copy was last in
//! sync, or a later one. So it is enough to compare tags, and only blocks that differ are
//! transferred.
//!
//! Invariants:
//! - Resync never overwrites a block that was written since the copy came back with a source's
//!   older contents.
//! - A copy is reported as in sync only after everything that was found is durable here.
//! - Resync copies no version that is still uncertain. The copy gets such a version from its
//!   writer, like all others.
//! - The work can be interrupted at any time: blocks that were copied no longer differ. The next
//!   epoch continues at the same place, as long as that is safe (`progress`).

use crate::api::Version;
use crate::events::MirrorEvent;
use crate::format::{block_checksum, digest};
use crate::log::RecordKind;
use crate::message::{
    Change, Damage, Found, READ_BLOCKS_MAX, Reply, Request, Slot, TAGS_MAX, WriteHead, WriteMode,
    Writer,
};
use crate::replica::{Incoming, counter};
use crate::shell::client::{Client, sources};
use crate::shell::disk::{Got, Outcome};
use crate::shell::fetch::{check_found, with_digests};
use crate::shell::pace::Pace;
use crate::shell::progress::{Attempt, Job};
use crate::shell::server::Copy;
use crate::shell::tasks::parallel;
use bytes::Bytes;
use cluster::config::MemberState;
use cluster::{BlockNo, BoxFuture, Command, DiskId, Epoch, Layer, MirrorId, View};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Number of pieces in flight at the same time, so that both disks and the network work at once.
const PIECES: usize = 4;
/// Beside busy programs, a resync works a third of the time. It yields less than a scrub, because
/// copies are missing.
const PAUSES_MAX: u32 = 2;
/// Maximum time, roughly, that finished copies wait for others to be reported with them.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// Interval between events that report progress.
const TELL_EVERY: Duration = Duration::from_secs(2);
/// Maximum time that a resync waits for the layers above to recover, so that it does not compete
/// with them. Programs wait for those layers, but nobody waits for the resync.
const OTHERS_FIRST: Duration = Duration::from_secs(1);
/// Pause before a retry.
const RETRY: Duration = Duration::from_millis(50);
/// Interval between checks for writes that are in flight.
const ARRIVAL_POLL: Duration = Duration::from_millis(5);
/// Number of checks after which a resync no longer waits for writes that are in flight. It then
/// compares them again.
const ARRIVAL_TRIES: u32 = 2_000;

/// A block that the comparison of tags has not settled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    Differs,
    /// The tags agree. But a disk that has failed before may have a block's tag without its
    /// contents.
    Doubtful,
}

/// Resyncs all copies here that need it, one after the other. The caller drops this future when a
/// newer epoch begins.
pub(crate) async fn resync(client: &Client, view: &Arc<View>) {
    client.server.adopt();
    let mut left = client.server.copies();
    left.retain(|(_, _, copy)| copy.is_syncing() && !copy.disk.is_faulted());
    for (mirror, disk, copy) in &left {
        let MemberState::Syncing { since } = copy.state else {
            continue;
        };
        let _ = client.events.send(MirrorEvent::ResyncStarted {
            mirror: *mirror,
            disk: *disk,
            since,
        });
    }

    if !left.is_empty() {
        let mut views = client.cluster.view();
        let recovered =
            views.wait_for(|now| now.epoch() > view.epoch() || now.recovered >= Layer::Fs);
        let _ = tokio::time::timeout(OTHERS_FIRST, recovered).await;
    }

    // Each report starts a new epoch. So finished copies are reported together. Those that an
    // earlier epoch has finished wait for no others, or frequent epochs would delay them for good.
    let is_finished = |mirror, disk| {
        Job::of(&view.config, mirror, disk)
            .map(|job| client.server.progress.of(job))
            .is_some_and(|p| p.scanned == p.blocks)
    };
    left.sort_by_key(|(mirror, disk, _)| !is_finished(*mirror, *disk));

    let mut done = Vec::new();
    let mut due = Instant::now();
    while !left.is_empty() || !done.is_empty() {
        let mut again = Vec::new();
        for (mirror, disk, copy) in left {
            let was_finished = is_finished(mirror, disk);
            let result = tokio::select! {
                biased;
                // A long resync must not delay the report of finished copies. It continues later.
                () = tokio::time::sleep_until(due), if !done.is_empty() && !was_finished => {
                    report(client, view, &mut done).await;
                    due = Instant::now() + REPORT_AFTER;
                    None
                }
                result = one(client, view, mirror, disk, &copy) => result,
            };

            match result {
                Some(copied) => {
                    tracing::info!("{mirror} on {disk} is up to date: {copied} blocks copied");
                    let _ = client.events.send(MirrorEvent::ResyncFinished {
                        mirror,
                        disk,
                        copied,
                    });
                    if done.is_empty() && !was_finished {
                        due = Instant::now() + REPORT_AFTER;
                    }
                    done.push((mirror, disk));
                }
                None if copy.disk.is_faulted() => {}
                None => again.push((mirror, disk, copy)),
            }
        }

        left = again;
        report(client, view, &mut done).await;
        if !left.is_empty() || !done.is_empty() {
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Reports copies as in sync. Copies that could not be recorded stay in the list.
async fn report(client: &Client, view: &View, done: &mut Vec<(MirrorId, DiskId)>) {
    if done.is_empty() {
        return;
    }
    match client
        .cluster
        .propose(Command::MembersSynced {
            copies: done.clone(),
            epoch: view.epoch(),
        })
        .await
    {
        Ok(_) => done.clear(),
        Err(e) => tracing::warn!(
            "{} copies are up to date, but that could not be recorded yet: {e}",
            done.len()
        ),
    }
}

/// Resyncs the rest of one copy, and returns the number of blocks copied. Returns `None` if the
/// caller must try again.
async fn one(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    disk: DiskId,
    copy: &Copy,
) -> Option<u64> {
    let MemberState::Syncing { since } = copy.state else {
        return None;
    };

    let attempt = client.server.progress.attempt(view, mirror, disk)?;
    let work = Work {
        client,
        view,
        mirror,
        copy,
        attempt: &attempt,
        started: Instant::now(),
    };
    let mut told = work.started;
    let mut pace = Pace::new(client, mirror, PAUSES_MAX);
    let mut tell = || {
        if told.elapsed() >= TELL_EVERY {
            told = Instant::now();
            let _ = client.events.send(MirrorEvent::ResyncProgress {
                mirror,
                disk,
                progress: attempt.progress(),
            });
        }
    };

    let mut first = attempt.start.agreed;
    while first < copy.blocks {
        let end = first + (TAGS_MAX - first % TAGS_MAX).min(copy.blocks - first);
        let mut findings = compare(client, view, mirror, copy, first, end - first, since).await?;
        findings.retain(|(index, finding)| {
            *finding == Finding::Differs || *index >= attempt.start.intact
        });
        attempt.found(
            findings
                .iter()
                .filter(|(_, finding)| *finding == Finding::Differs)
                .count(),
        );
        attempt.advance(findings.first().map_or(end, |(index, _)| *index));
        if !copy.is_unchanged(first, end - first, since) {
            pace.give_way().await;
        }

        let mut rest = &findings[..];
        for some in findings.chunks(PIECES * READ_BLOCKS_MAX) {
            rest = &rest[some.len()..];
            work.settle(some, rest.first().map_or(end, |(index, _)| *index))
                .await?;
            tell();
            pace.give_way().await;
        }

        tell();
        first = end;
    }

    copy.disk.barrier().await.then(|| attempt.finish())?
}

/// An attempt on one copy.
struct Work<'a> {
    client: &'a Client,
    view: &'a View,
    mirror: MirrorId,
    copy: &'a Copy,
    attempt: &'a Attempt<'a>,
    started: Instant,
}

impl Work<'_> {
    /// Settles all findings below `end`. The place moves with each piece, because a slow disk or
    /// link may finish only one in an epoch. Returns `None` if the caller must try again.
    async fn settle(&self, findings: &[(u32, Finding)], end: u32) -> Option<()> {
        let pieces = findings.chunks(READ_BLOCKS_MAX);
        let unsettled = &Mutex::new(
            pieces
                .clone()
                .map(|piece| piece[0].0)
                .collect::<BTreeSet<u32>>(),
        );
        let mut work: Vec<BoxFuture<'_, Option<()>>> = Vec::new();
        for piece in pieces {
            work.push(Box::pin(async move {
                self.settle_piece(piece).await?;
                let mut unsettled = unsettled.lock();
                unsettled.remove(&piece[0].0);
                self.attempt
                    .advance(unsettled.first().copied().unwrap_or(end));
                Some(())
            }));
        }

        parallel(PIECES, work).await.into_iter().collect()
    }

    async fn settle_piece(&self, piece: &[(u32, Finding)]) -> Option<()> {
        let with = |wanted| -> Vec<u32> {
            piece
                .iter()
                .filter(|(_, finding)| *finding == wanted)
                .map(|(index, _)| *index)
                .collect()
        };
        let mut blocks = damaged(self.mirror, self.copy, &with(Finding::Doubtful)).await?;
        self.attempt.found(blocks.len());
        blocks.extend(with(Finding::Differs));
        blocks.sort_unstable();

        let copied = fetch(self.client, self.view, self.mirror, self.copy, &blocks).await?;
        self.attempt
            .copied(blocks.len(), copied, self.started.elapsed());
        Some(())
    }
}

/// Finds the blocks of a range that may differ from those of a source, in ascending order.
async fn compare(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    copy: &Copy,
    first: u32,
    count: u32,
    since: Epoch,
) -> Option<Vec<(u32, Finding)>> {
    let mut theirs: Option<Vec<Change>> = None;
    for source in sources(view, mirror)
        .into_iter()
        .filter(|s| s.state == MemberState::InSync)
    {
        let request = Request::Changed {
            mirror,
            first,
            count,
            since,
        };
        if let Some((Reply::Changed(changes), _)) = client
            .ask(view.epoch(), source.node, source.disk, request)
            .await
        {
            theirs = Some(changes);
            break;
        }
    }

    let mut theirs: BTreeMap<u32, Change> = theirs?.into_iter().map(|c| (c.index, c)).collect();
    if theirs.is_empty() && copy.is_unchanged(first, count, since) {
        return Some(Vec::new());
    }

    let ours = copy.disk.tags(copy.addr(first), count).await.ok()?;
    let mut findings = Vec::new();
    for (ours, index) in ours.into_iter().zip(first..) {
        let theirs = theirs.remove(&index);
        let differs = match (ours, theirs) {
            (None, _) => true,
            (Some(o), Some(t)) => o.version != t.version || o.checksum != t.checksum,
            (Some(o), None) => o.version > Version(0) && o.version.epoch() >= since,
        };
        if differs {
            findings.push((index, Finding::Differs));
        } else if since == Epoch(0) && ours.is_some_and(|o| o.has_data) {
            findings.push((index, Finding::Doubtful));
        }
    }

    Some(findings)
}

/// Finds the blocks of the copy whose contents do not match their tags.
async fn damaged(mirror: MirrorId, copy: &Copy, blocks: &[u32]) -> Option<Vec<u32>> {
    let places: Vec<_> = blocks.iter().map(|index| copy.addr(*index)).collect();
    let read = copy.disk.read(&places).await.ok()?;
    let is_whole = |index: u32, got: &Got| match got {
        Got::Block(e, data) => {
            block_checksum(mirror, index, e.version, &e.tag, data.as_deref()) == e.checksum
        }
        Got::Damaged(_) => false,
    };
    Some(
        blocks
            .iter()
            .zip(read)
            .filter(|(index, got)| !is_whole(**index, got))
            .map(|(index, _)| *index)
            .collect(),
    )
}

/// The blocks that `fetch` has not copied so far.
struct Uncopied {
    /// The blocks to read from the next source.
    wanted: Vec<u32>,
    /// The blocks that no source had intact so far, each with its newest damage.
    damaged: BTreeMap<u32, Damage>,
    /// The versions of uncertain groups. The copy gets these from their writers.
    under_way: Vec<(u32, Version)>,
}

impl Uncopied {
    /// Takes a source's reply for the wanted blocks. Returns the slots to write, and their
    /// contents.
    fn take_reply(
        &mut self,
        mirror: MirrorId,
        found: Vec<Found>,
        parts: Vec<Bytes>,
    ) -> (Vec<Slot>, Vec<Option<Bytes>>) {
        let mut parts = with_digests(parts);
        let mut slots = Vec::new();
        let mut data = Vec::new();
        for (index, found) in std::mem::take(&mut self.wanted).into_iter().zip(found) {
            if let Found::Block {
                uncertain: true,
                version,
                has_data,
                ..
            } = found
            {
                if has_data {
                    parts.next();
                }
                self.damaged.remove(&index);
                self.under_way.push((index, version));
                continue;
            }

            // An intact version does not count if another source has a newer, damaged one.
            let newest = self.damaged.get(&index).map_or(0, |d| counter(d.version));
            match check_found(mirror, index, found, &mut parts) {
                Ok((read, sum)) if counter(read.version) >= newest => {
                    let (checksum, has_data) = sum.unwrap_or_default();
                    slots.push(Slot {
                        index,
                        len: 1,
                        tag: read.tag,
                        version: read.version,
                        has_data,
                        lost: false,
                        checksum,
                    });
                    data.push(has_data.then_some(read.data));
                    self.damaged.remove(&index);
                }
                Ok(_) => self.wanted.push(index),
                Err(damage) => {
                    if counter(damage.version) >= newest {
                        self.damaged.insert(index, damage);
                    }
                    self.wanted.push(index);
                }
            }
        }
        (slots, data)
    }
}

/// Copies blocks from the sources, and returns their number. Returns `None` if the caller must try
/// again.
async fn fetch(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    copy: &Copy,
    blocks: &[u32],
) -> Option<u64> {
    let mut left = Uncopied {
        wanted: blocks.to_vec(),
        damaged: BTreeMap::new(),
        under_way: Vec::new(),
    };
    let mut copied = 0;
    let mut all_answered = true;
    for source in sources(view, mirror)
        .into_iter()
        .filter(|s| s.state == MemberState::InSync)
    {
        if left.wanted.is_empty() {
            break;
        }

        let request = Request::Read {
            mirror,
            blocks: left.wanted.clone(),
            uncertain: true,
        };
        let answer = client
            .ask(view.epoch(), source.node, source.disk, request)
            .await;
        let (slots, data) = match answer {
            Some((Reply::Blocks(found), parts)) if found.len() == left.wanted.len() => {
                left.take_reply(mirror, found, parts)
            }
            _ => {
                all_answered = false;
                continue;
            }
        };
        copied += slots.len() as u64;
        write(client, view, mirror, copy, slots, data).await?;
    }

    if !all_answered && !left.wanted.is_empty() {
        return None;
    }

    arrival(copy, left.under_way).await?;
    keep_equal(client, view, mirror, copy, &mut left.damaged).await?;
    mark_lost(client, view, mirror, copy, left.damaged).await?;
    Some(copied)
}

/// Marks blocks as lost whose contents no source has. From now on the copy must say so, because its
/// own contents are older.
async fn mark_lost(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    copy: &Copy,
    damaged: BTreeMap<u32, Damage>,
) -> Option<()> {
    let lost = |(index, damage): (&u32, &Damage)| {
        let known = damage.version != Version(0);
        let version = if known {
            damage.version
        } else {
            Version::new(view.epoch(), 0)
        };
        Slot {
            index: *index,
            len: 1,
            tag: damage.tag.unwrap_or_default(),
            version,
            has_data: false,
            lost: true,
            checksum: [0; 16],
        }
    };

    let slots: Vec<Slot> = damaged.iter().map(lost).collect();
    let data = vec![None; slots.len()];
    write(client, view, mirror, copy, slots, data).await?;
    for (index, damage) in damaged {
        let _ = client.events.send(MirrorEvent::Corrupt {
            block: BlockNo::new(mirror, index),
            owner: damage.owner(),
        });
    }
    Some(())
}

/// Waits until the copy has received versions from their writers. If it copied them from the
/// source, and both the source and the writer died, the other copies might never have them. Returns
/// `None` if the caller must try again.
async fn arrival(copy: &Copy, mut versions: Vec<(u32, Version)>) -> Option<()> {
    for _ in 0..ARRIVAL_TRIES {
        let mut missing = Vec::new();
        for (index, version) in versions {
            let ours = copy.disk.tags(copy.addr(index), 1).await.ok()?;
            if ours
                .into_iter()
                .flatten()
                .all(|ours| ours.version < version)
            {
                missing.push((index, version));
            }
        }

        if missing.is_empty() {
            return Some(());
        }

        versions = missing;
        tokio::time::sleep(ARRIVAL_POLL).await;
    }
    None
}

/// If a source has lost only the tag of a block, its contents show whether the copy's block is
/// current. Removes current blocks from `damaged`. Returns `None` if the disk has failed or the
/// epoch has ended.
async fn keep_equal(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    copy: &Copy,
    damaged: &mut BTreeMap<u32, Damage>,
) -> Option<()> {
    let suspects: Vec<u32> = damaged
        .iter()
        .filter(|(_, d)| d.version == Version(0))
        .map(|(index, _)| *index)
        .collect();
    if suspects.is_empty() {
        return Some(());
    }

    let places: Vec<_> = suspects.iter().map(|index| copy.addr(*index)).collect();
    let mut ours = Vec::new();
    for (index, got) in suspects
        .into_iter()
        .zip(copy.disk.read(&places).await.ok()?)
    {
        if let Got::Block(entry, data) = got
            && (entry.version == Version(0)
                || block_checksum(mirror, index, entry.version, &entry.tag, data.as_deref())
                    == entry.checksum)
        {
            ours.push((index, data.as_deref().map(digest)));
        }
    }

    for source in sources(view, mirror)
        .into_iter()
        .filter(|s| s.state == MemberState::InSync)
    {
        let request = Request::Same {
            mirror,
            blocks: ours.clone(),
        };
        match client
            .ask(view.epoch(), source.node, source.disk, request)
            .await?
            .0
        {
            Reply::Same(same) => {
                for ((index, _), _) in ours.iter().zip(same).filter(|(_, same)| *same) {
                    damaged.remove(index);
                }
            }
            _ => return None,
        }
    }

    Some(())
}

/// Writes blocks to the copy, as its sources have them. Returns `None` if the disk has failed or
/// the epoch has ended.
async fn write(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    copy: &Copy,
    slots: Vec<Slot>,
    data: Vec<Option<Bytes>>,
) -> Option<()> {
    if slots.is_empty() {
        return Some(());
    }

    let head = WriteHead {
        mirror,
        mode: WriteMode::Copy,
        writer: Writer::default(),
        wseq: 0,
        completed_upto: 0,
        clock: 0,
        fresh_data: true,
        slots,
    };

    let base = copy.base;
    let is_syncing = copy.is_syncing();
    let incoming = Incoming {
        kind: RecordKind::Write,
        head,
        data: data.into_iter().collect(),
        base,
        epoch: view.epoch(),
        is_syncing,
    };
    (client.server.write_copy(&copy.disk, incoming).await == Outcome::Written).then_some(())
}
