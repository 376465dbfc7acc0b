//! Recovery of this layer at the start of an epoch: the copies of a mirror agree on the writes that
//! were in flight.
//!
//! Every member of a mirror collects the uncertain groups from all members, and writes their union.
//! It writes them in the order of each writer's numbers, with versions of the new epoch. A writer's
//! groups reach each copy in order, so the union is the longest prefix that any copy has.
//! Afterwards all copies have it.
//!
//! The union includes groups of live writers, although these will send them again. A writer may die
//! before it does so, together with the only copy that has the group. That copy would come back
//! with a version older than the last epoch in which it was in sync, and resync ignores such
//! versions.
//!
//! Invariants:
//! - Once an epoch has recovered, versions of older epochs are the same on all in-sync copies.
//! - An acknowledged group is on every in-sync copy. So the union contains it, if the group is
//!   still uncertain at all.
//! - If a copy already has the union, applying it changes only the epochs of versions. A block that
//!   another writer has written since has a higher counter, and stays as it is.
//! - After the exchange of clocks, every counter made in this epoch is greater than any that any
//!   disk has seen.
//! - Groups that are uncertain here stay so until all members have finished. So all members find
//!   the same union.
//! - A disk that was rolled back to an older state does not count as in sync. The others know
//!   how far it had got (`compare`), and its label says in which epoch it last took part.
//! - No epoch recovers without the disks on which it has copies. A disk that was opened later would
//!   not agree with the others, and nothing would bring it up to date.
//!
//! Excludes: replies to the writer. A live writer sends its groups again, and finds them there.

use crate::api::Version;
use crate::events::MirrorEvent;
use crate::format::log::RecordKind;
use crate::format::places::SlotPlaces;
use crate::format::{block_checksum, digest, seal};
use crate::message::{Reply, Request, UNCERTAIN_BYTES, WriteHead, WriteMode, Writer};
use crate::server::disk_core::{DiskCore, Incoming, MapBug, counter};
use crate::shell::client::Client;
use crate::shell::client::sources::sources;
use crate::shell::disk::{Disk, Outcome};
use crate::shell::repairs::clear::distrust_free_space;
use crate::shell::repairs::compare::compare_disks;
use crate::shell::repairs::foreign::clear_foreign_blocks;
use crate::shell::server::Copy;
use crate::shell::server::carriers::{Carriers, on_own_disks};
use bytes::Bytes;
use cluster::config::{Config, CopyMap, MemberState};
use cluster::{Command, DiskId, Epoch, MirrorId, NodeId, ProposeError, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Pause before retrying a request to an unreachable peer.
const RETRY: Duration = Duration::from_millis(20);
/// Number of copies that are reconciled at once.
const RECONCILE_PARALLEL: usize = 16;

type Groups = BTreeMap<(Writer, u64), Vec<(WriteHead, Vec<Option<Bytes>>)>>;

/// Recovers this node's disks for an epoch. The caller drops this future when a newer epoch begins.
///
/// `has_old_memory`: this process was rolled back since its last recovery. Its disks have taken
/// writes before it knew, so they may have overtaken the positions that they have lost.
pub(crate) async fn recover(client: &Client, view: &Arc<View>, has_old_memory: bool) {
    client.server.all_open().await;
    tokio::join!(compare_disks(client, view), exchange_clocks(client, view));

    // Nobody may know the positions that the disks of a restored machine have lost.
    let is_from_past = has_old_memory || client.cluster.is_restored();
    for (disk, epoch, since) in behind(client, view, is_from_past) {
        if view.config.serves(disk) {
            distrust_free_space(client, disk).await;
        }
        super::fingerprints::distrust(client, disk);
        report_behind(client, disk, epoch, since).await;
    }
    clear_foreign_blocks(client, view, has_old_memory).await;

    let copies: Vec<_> = client
        .server
        .copies()
        .into_iter()
        // An excluded disk may still have the last in-sync copy. Recovery does not wait for such a
        // disk.
        .filter(|(_, disk, c)| {
            view.config.serves(*disk)
                && !matches!(c.state, MemberState::Stale { .. })
                && !c.disk.is_faulted()
        })
        .collect();

    // After most changes there is nothing to exchange, and each copy costs one request per peer. So
    // many copies are reconciled at once.
    let work = copies
        .into_iter()
        .map(|(mirror, disk, copy)| -> cluster::BoxFuture<'_, ()> {
            Box::pin(async move {
                let device = Arc::clone(&copy.disk);
                tokio::select! {
                    biased;
                    () = reconcile(client, view, mirror, disk, copy) => {}
                    // The next epoch excludes this disk.
                    () = device.lacks_space_for_long() => std::future::pending().await,
                }
            })
        });

    crate::shell::tasks::parallel(RECONCILE_PARALLEL, work.collect()).await;
    on_own_disks(&client.server, Carriers::All).await;

    // Excluded disks took no part in this recovery.
    for (id, disk) in client
        .server
        .disks()
        .into_iter()
        .filter(|(id, _)| view.config.serves(*id))
    {
        let copies = digest_of_copies(&view.config, id, |state| *state == MemberState::InSync);
        let last_recovery = disk.with(|core| core.label().epoch);
        let needs_scrub = view.config.older_copies.needs_scrub(id, last_recovery);
        let note = async {
            // No member writes before this recovery has ended.
            if !disk.upgrade().await {
                return false;
            }
            if needs_scrub && !disk.restart_scrub().await {
                return false;
            }
            disk.note_epoch(view.epoch(), copies).await
                && disk.note_cleared(view.config.cleared_on(id)).await
        };
        tokio::select! {
            biased;
            // If this fails, the disk reports its failure to the cluster.
            _ = note => {}
            () = disk.lacks_space_for_long() => std::future::pending().await,
        }
    }
}

/// A digest of the identities of a disk's copies. Only copies whose state satisfies `count` are
/// included. Never 0.
pub(crate) fn digest_of_copies(
    config: &Config,
    disk: DiskId,
    count: impl Fn(&MemberState) -> bool,
) -> u64 {
    let mut hash = blake3::Hasher::new();
    for (id, mirror) in &config.mirrors {
        for copy in mirror
            .members
            .iter()
            .filter(|copy| copy.disk == disk && count(&copy.state))
        {
            // Labels of format 2 have digests of 32-bit places.
            let number = copy.map.id().number();
            let len = if number >> 32 == 0 { 4 } else { 8 };
            hash.update(&id.0.to_le_bytes())
                .update(&number.to_le_bytes()[..len]);
        }
    }

    let [a, b, c, d, e, f, g, h, ..] = *hash.finalize().as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
}

/// Finds disks here that lack something that the configuration expects of them. Returns for each
/// disk the last epoch in whose recovery it took part, and the epoch since which its copies may
/// lack writes.
fn behind(client: &Client, view: &View, is_from_past: bool) -> Vec<(DiskId, Epoch, Epoch)> {
    let recovered = view
        .config
        .nodes
        .get(&client.me)
        .map_or(Epoch(0), |n| n.recovered);
    let copies = client.server.copies();
    let has_less = |state: &MemberState, epoch: Epoch| match state {
        MemberState::InSync => is_from_past || recovered > epoch,
        MemberState::Stale { since } | MemberState::Syncing { since } => *since > epoch,
    };
    let is_behind = |id: DiskId, epoch: Epoch| {
        copies
            .iter()
            .any(|(_, disk, copy)| *disk == id && has_less(&copy.state, epoch))
    };

    // Format 1 records no epoch, so recovery assumes that such a disk is current, unless it never
    // held a block.
    let noted = |core: &mut DiskCore| {
        let earliest = if core.clock() == 0 {
            Epoch(1)
        } else {
            Epoch(0)
        };
        (core.label().epoch.max(earliest), core.label().copies)
    };
    let lack_of = |(id, disk): (DiskId, Arc<Disk>)| {
        let (epoch, whole) = disk.with(noted);
        // Former copies are back, perhaps in the place of newer ones.
        if disk.with(|core| core.label().cleared) < view.config.cleared_on(id) {
            return Some((id, epoch, Epoch(0)));
        }

        if epoch == Epoch(0) || !is_behind(id, epoch) {
            return None;
        }

        // A copy that was being made in that epoch, or was added later, also lacks older writes.
        let now = digest_of_copies(&view.config, id, |state| {
            has_less(state, epoch) || *state == MemberState::InSync
        });
        let since = if now == whole { epoch } else { Epoch(0) };
        Some((id, epoch, since))
    };

    client
        .server
        .disks()
        .into_iter()
        .filter_map(lack_of)
        .collect()
}

/// Reports to the cluster that a disk is behind. If the cluster accepts the report, a newer epoch
/// begins, and this call never returns.
async fn report_behind(client: &Client, disk: DiskId, epoch: Epoch, since: Epoch) {
    loop {
        let cluster = Arc::clone(&client.cluster);
        let events = client.events.clone();
        // The new epoch drops this future, perhaps before the reply arrives.
        let reported = tokio::spawn(async move {
            let result = cluster
                .propose(Command::DiskBehind { disk, epoch: since })
                .await;
            if result.is_ok() {
                tracing::warn!("{disk} has no data newer than epoch {epoch}; resyncing its copies");
                let _ = events.send(MirrorEvent::DiskBehind { disk, epoch });
            }
            result
        });

        match reported.await.unwrap_or(Err(ProposeError::Unavailable)) {
            Ok(_) => std::future::pending().await,
            Err(ProposeError::Refused(why)) => {
                // The disk has the last current copy of a mirror, or the cluster knows already that
                // it is behind. `compare_disks` has reported each write that is known to be lost.
                if client
                    .server
                    .copies()
                    .iter()
                    .any(|(_, on, copy)| *on == disk && copy.state == MemberState::InSync)
                {
                    tracing::warn!(
                        "{disk} missed all recoveries after epoch {epoch}; using it as is: {why}"
                    );
                }
                return;
            }
            Err(e @ ProposeError::Unavailable) => {
                tracing::warn!("cannot report that {disk} was rolled back: {e}");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

async fn exchange_clocks(client: &Client, view: &View) {
    let peers: Vec<NodeId> = view
        .config
        .up()
        .into_iter()
        .filter(|n| *n != client.me)
        .collect();
    let asks = peers.into_iter().map(|node| -> cluster::BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                let clock = client.server.clock.load(Ordering::Acquire);
                let call = client
                    .rpc
                    .call(node, view.epoch(), DiskId(0), Request::Clock { clock });
                if let Some((Reply::Clock(theirs), _)) = call.await {
                    client.server.clock.fetch_max(theirs, Ordering::AcqRel);
                    return;
                }
                tokio::time::sleep(RETRY).await;
            }
        })
    });
    crate::shell::tasks::parallel(usize::MAX, asks.collect()).await;
}

/// Writes the union of all members' uncertain groups to a copy here.
async fn reconcile(client: &Client, view: &View, mirror: MirrorId, disk: DiskId, copy: Copy) {
    let mut groups = Groups::new();
    if !collect_local(mirror, &copy, &mut groups).await {
        return;
    }

    // Without a current copy, a rescue may continue with this one. The groups of another outdated
    // copy would damage it, because it lacks the writes before them.
    let mut peers = sources(view, mirror);
    if peers.iter().all(|peer| peer.state != MemberState::InSync) {
        peers.clear();
    }

    for source in peers {
        if source.disk != disk && !matches!(source.state, MemberState::Stale { .. }) {
            let in_sync = source.state == MemberState::InSync;
            collect_from(
                client,
                view,
                mirror,
                source.node,
                source.disk,
                in_sync,
                &mut groups,
            )
            .await;
        }
    }

    if !groups.is_empty() {
        tracing::info!(
            "{mirror} on {disk}: {} groups may not be on all copies",
            groups.len()
        );
    }

    for versions in groups.into_values() {
        for (head, data) in distinct(versions) {
            let wrong_map = planted_map(&copy, &head);
            let map = wrong_map.as_ref().unwrap_or(&copy.map);
            let renewed = renew(view.epoch(), head, data, map, copy.blocks);
            let incoming = Incoming {
                is_syncing: copy.is_syncing(),
                ..renewed
            };
            if client.server.write_copy(&copy.disk, incoming).await != Outcome::Written {
                // The disk has failed, which will start a new epoch, or a new epoch has already
                // begun.
                return;
            }
        }
    }
}

/// See [`MapBug::KeepsTrimmedSlots`].
fn planted_map(copy: &Copy, head: &WriteHead) -> Option<CopyMap> {
    let has_bug = copy
        .disk
        .with(|core| core.has_bug(MapBug::KeepsTrimmedSlots));
    let mut slots = head.slots.iter();
    if !has_bug || slots.all(|slot| SlotPlaces::can_place(&copy.map, slot)) {
        return None;
    }
    Some(CopyMap::contiguous(copy.pieces().next()?.area().start))
}

/// Adds the uncertain groups of a copy here to `groups`. Returns false if its disk has failed.
async fn collect_local(mirror: MirrorId, copy: &Copy, groups: &mut Groups) -> bool {
    if !copy.disk.barrier().await {
        return false;
    }

    let mut after = None;
    loop {
        let Ok((some, more)) = copy.disk.uncertain(mirror, after, UNCERTAIN_BYTES).await else {
            return false;
        };

        after = some.last().map(|(h, _)| (h.writer, h.wseq));
        for (head, data) in some {
            groups
                .entry((head.writer, head.wseq))
                .or_default()
                .push((head, data));
        }

        if !more {
            return true;
        }
    }
}

/// Collects a peer's uncertain groups, and retries the request until the peer replies. If a copy
/// that is being synced has failed, it is skipped.
async fn collect_from(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    node: NodeId,
    disk: DiskId,
    in_sync: bool,
    groups: &mut Groups,
) {
    let mut after = None;
    loop {
        match client
            .ask(
                view.epoch(),
                node,
                disk,
                Request::Uncertain { mirror, after },
            )
            .await
        {
            Some((Reply::Uncertain { groups: some, more }, parts)) => {
                let mut parts = crate::contents::singles(parts);
                let last = some.last().map(|h| (h.writer, h.wseq));
                for head in some {
                    let data: Vec<_> = head
                        .slots
                        .iter()
                        .map(|s| if s.has_data { parts.next() } else { None })
                        .collect();
                    groups
                        .entry((head.writer, head.wseq))
                        .or_default()
                        .push((head, data));
                }

                if !more || last.is_none() {
                    return;
                }
                after = last;
            }
            // If an in-sync copy has failed, the loop continues until a newer epoch excludes that
            // copy.
            Some((Reply::Faulted, _)) if !in_sync => return,
            _ => tokio::time::sleep(RETRY).await,
        }
    }
}

/// Removes duplicates among the versions of one group. Damaged versions count only if no copy has
/// an intact one.
fn distinct(
    mut versions: Vec<(WriteHead, Vec<Option<Bytes>>)>,
) -> Vec<(WriteHead, Vec<Option<Bytes>>)> {
    for (head, data) in &mut versions {
        mark_damaged(head, data);
    }
    let is_intact = |head: &WriteHead| head.slots.iter().all(|slot| !slot.lost);
    if versions.iter().any(|(head, _)| is_intact(head)) {
        versions.retain(|(head, _)| is_intact(head));
    }

    let mut seen = BTreeSet::new();
    versions.retain(|(head, _)| {
        seen.insert(
            head.slots
                .iter()
                .map(|s| (s.index, counter(s.version), s.lost))
                .collect::<Vec<_>>(),
        )
    });
    versions
}

/// Replaces contents that do not match their checksums with markers of their loss. A copy that took
/// the group without these blocks would serve their old contents as current.
fn mark_damaged(head: &mut WriteHead, data: &mut [Option<Bytes>]) {
    for (slot, data) in head.slots.iter_mut().zip(data) {
        let contents = data.as_deref();
        let found = block_checksum(head.mirror, slot.index, slot.version, &slot.tag, contents);
        if slot.has_data != contents.is_some() || found != slot.checksum {
            *slot = slot.without_contents();
            *data = None;
        }
    }
}

/// Turns a checked group into a write of this epoch to a copy of `blocks` blocks. A marker of
/// loss keeps the version of the damaged block. The caller must set the copy's state.
pub(crate) fn renew(
    epoch: Epoch,
    mut head: WriteHead,
    data: Vec<Option<Bytes>>,
    map: &CopyMap,
    blocks: u32,
) -> Incoming {
    let mirror = head.mirror;
    let mut kept = Vec::new();
    let mut contents = Vec::new();
    for (mut slot, data) in std::mem::take(&mut head.slots).into_iter().zip(data) {
        if !slot.fits(blocks) || !SlotPlaces::can_place(map, &slot) {
            continue;
        }
        if !slot.lost {
            slot.version = Version::new(epoch, counter(slot.version));
            slot.checksum = seal(
                mirror,
                slot.index,
                slot.version,
                &slot.tag,
                data.as_deref().map(digest).as_ref(),
            );
        }
        kept.push(slot);
        contents.push(data);
    }

    let places = SlotPlaces::of(map, &kept).expect("each slot that is kept has a place");
    head.slots = kept;
    head.mode = WriteMode::Recover;
    head.fresh_data = false;

    // Nothing is certain before all members are done: a peer that has not asked yet must find the
    // same groups.
    head.completed_upto = 0;
    Incoming {
        kind: RecordKind::Write,
        head,
        data: contents.into_iter().collect(),
        places,
        epoch,
        is_syncing: false,
    }
}
