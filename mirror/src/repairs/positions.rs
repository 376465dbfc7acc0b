//! How far each disk has got, and the comparison that finds a disk from the past. Pure.
//!
//! Each message of this layer carries the positions that its sender has heard of. A disk stores
//! them with its next write. So a disk that has a write also knows that the writer's earlier ones
//! have reached their disks. A disk that lacks such a position was rolled back.
//!
//! Invariant: a position leaves its node only after its record is durable. So no crash and no
//! power failure looks like a rollback.
//!
//! Excludes: the consequences (`cluster::config::rollbacks`), and the exchange
//! (`shell::repairs::compare`).

use cluster::config::{
    Comparison, Config, ForgottenTime, GAPS_MAX, Gap, HeldCopy, MemberState, Position, Rollback,
};
use cluster::{DiskId, Epoch, VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// The space for positions in a label and in a record. It holds those of about 120 disks.
pub(crate) const POSITIONS_BYTES: usize = 992;
/// The space for a timeline in a label.
pub(crate) const TIMELINE_BYTES: usize = 768;
/// The number of spans that a disk tells apart.
const SPANS_MAX: usize = 25;
/// The longest encoding of a span's three numbers.
const SPAN_BYTES_MAX: usize = 30;
const _: () = assert!(SPANS_MAX * SPAN_BYTES_MAX < TIMELINE_BYTES && SPANS_MAX < GAPS_MAX);

/// The latest known position of each disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Positions(VecMap<DiskId, Position>);

impl Positions {
    pub(crate) fn note(&mut self, disk: DiskId, position: Position) {
        let known = self.0.entry(disk).or_default();
        *known = position.max(*known);
    }

    /// Adds the positions from an epoch on. An older one may lie in a gap that a recovery has dealt
    /// with since.
    pub(crate) fn merge(&mut self, other: &Positions, since: Epoch) {
        for (disk, position) in &other.0 {
            if position.epoch >= since {
                self.note(*disk, *position);
            }
        }
    }

    /// The positions from an epoch on.
    pub(crate) fn since(&self, epoch: Epoch) -> Positions {
        let mut recent = self.clone();
        recent.0.retain(|_, position| position.epoch >= epoch);
        recent
    }

    /// Takes the positions from the reports of a recovery that has found nothing new.
    pub(crate) fn adopt(&mut self, config: &Config, reports: &[NodeReport]) {
        self.0.retain(|disk, _| config.disks.contains_key(disk));
        for (disk, report) in disks_of(reports) {
            match report.timeline.last() {
                Some(last) => self.0.insert(disk, last),
                None => self.0.remove(&disk),
            };
        }
    }

    /// Encodes the newest positions that fit into [`POSITIONS_BYTES`]. No positions take no bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Some((oldest, _)) = self.0.iter().min_by_key(|(_, position)| position.epoch) else {
            return Vec::new();
        };

        let mut bytes = [0; POSITIONS_BYTES];
        if let Ok(used) = postcard::to_slice(self, &mut bytes) {
            return used.to_vec();
        }
        let mut fewer = self.clone();
        fewer.0.remove(oldest);
        fewer.encode()
    }

    /// Older programs leave zeros or nothing here, and both mean no positions.
    pub(crate) fn decode(bytes: &[u8]) -> Positions {
        let bytes = &bytes[..bytes.len().min(POSITIONS_BYTES)];
        postcard::from_bytes(bytes).unwrap_or_default()
    }

    /// Whether a disk lacks a position that it has reached in this very epoch.
    pub(crate) fn expose(&self, disk: DiskId, timeline: &Timeline, epoch: Epoch) -> bool {
        let known = self.0.get(&disk);
        known.is_some_and(|known| known.epoch == epoch && !timeline.contains(*known))
    }

    fn has_any_in(&self, disk: DiskId, gap: Gap) -> bool {
        self.0.get(&disk).is_some_and(|known| gap.contains(*known))
    }
}

/// The writes that a disk has taken from one incarnation of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Span {
    first: Epoch,
    last: Position,
}

/// The positions that a disk has passed, oldest first. The last one alone would not do: a
/// rolled-back disk that serves on overtakes the positions that it has lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline(Vec<Span>);

impl Timeline {
    pub(crate) fn last(&self) -> Option<Position> {
        self.0.last().map(|span| span.last)
    }

    /// Records a write. It `continues` the last span if no rollback can lie between the two.
    pub(crate) fn note(&mut self, position: Position, continues: bool) {
        if let Some(span) = self.0.last_mut()
            && span.last < position
            && (continues || span.last.epoch == position.epoch)
        {
            span.last = position;
            return;
        }
        if self.contains(position) {
            return;
        }

        self.0.push(Span {
            first: position.epoch,
            last: position,
        });
        if self.0.len() > SPANS_MAX {
            // This can hide a very old gap, but never invents one.
            let oldest = self.0.remove(0);
            let next = &mut self.0[0];
            next.first = next.first.min(oldest.first);
            next.last = next.last.max(oldest.last);
        }
    }

    fn contains(&self, position: Position) -> bool {
        let mut spans = self.0.iter().rev();
        spans.any(|span| span.first <= position.epoch && position <= span.last)
    }

    /// The gap around a position that the timeline lacks.
    fn gap_around(&self, lost: Position, now: Epoch) -> Gap {
        let ends = self.0.iter().map(|span| span.last);
        let starts = self.0.iter().map(|span| span.first);
        Gap {
            after: ends.filter(|end| *end < lost).max().unwrap_or_default(),
            until: starts
                .filter(|start| *start > lost.epoch)
                .fold(now, Epoch::min),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a timeline is plain data")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Timeline> {
        let timeline: Timeline = postcard::from_bytes(bytes).ok()?;
        (timeline.0.len() <= SPANS_MAX).then_some(timeline)
    }
}

/// One disk's knowledge of itself and of the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskReport {
    /// The last epoch in whose recovery it took part.
    pub recovered: Epoch,
    pub timeline: Timeline,
    pub heard: Positions,
    pub forgotten: Option<ForgottenTime>,
}

/// A node's knowledge at the start of an epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The positions in its memory. A writer knows of its last writes before any disk does.
    pub heard: Positions,
    /// Its disks that serve.
    pub disks: VecMap<DiskId, DiskReport>,
}

fn disks_of(reports: &[NodeReport]) -> impl Iterator<Item = (DiskId, &DiskReport)> {
    let disks = reports.iter().flat_map(|node| &node.disks);
    disks.map(|(disk, report)| (*disk, report))
}

/// Compares the reports of all nodes that are up.
pub(crate) fn compare(config: &Config, reports: &[NodeReport]) -> Comparison {
    let mut comparison = Comparison::default();
    for (disk, report) in disks_of(reports) {
        if let Some(time) = &report.forgotten {
            comparison.forgotten.insert(disk, time.clone());
        }
    }
    // The positions of such a time can lie above this epoch, so the next one compares them.
    if !comparison.forgotten.is_empty() {
        return comparison;
    }

    for (disk, report) in disks_of(reports) {
        let rollback = rollback_of(config, reports, disk, report);
        if let Some(rollback) = rollback.or_else(|| missed_epoch(config, disk, report)) {
            comparison.rollbacks.insert(disk, rollback);
        }

        for (&(mirror, on), why) in &config.rollbacks.held {
            if on == disk
                && let HeldCopy::Uncompared(source, gap) = why
            {
                let is_ahead = report.heard.has_any_in(*source, *gap);
                comparison.returned.insert((mirror, disk), is_ahead);
            }
        }
    }
    comparison
}

/// Finds a disk's earliest gap that the configuration does not know.
fn rollback_of(
    config: &Config,
    reports: &[NodeReport],
    disk: DiskId,
    own: &DiskReport,
) -> Option<Rollback> {
    let known_gaps = config.rollbacks.gaps.get(&disk);
    let is_lost = |position: &&Position| {
        // The disk may have written in this epoch's recovery since its report.
        position.epoch < config.epoch
            && !own.timeline.contains(**position)
            && !known_gaps.is_some_and(|gaps| gaps.iter().any(|gap| gap.contains(**position)))
    };
    let in_memory = reports.iter().map(|node| &node.heard);
    let on_disks = disks_of(reports).map(|(_, other)| &other.heard);
    let claims = in_memory
        .chain(on_disks)
        .filter_map(|heard| heard.0.get(&disk));
    let lost = *claims.filter(is_lost).min()?;

    let gap = own.timeline.gap_around(lost, config.epoch);
    let witnesses = disks_of(reports).filter(|(_, other)| other.heard.has_any_in(disk, gap));
    Some(Rollback {
        gap,
        lost: lost.epoch,
        recovered: own.recovered,
        witnesses: witnesses.map(|(witness, _)| witness).collect(),
    })
}

/// Finds a disk that lacks an epoch in which its stale partners were still current. Their last
/// write may have left no position, and a resync would undo it.
fn missed_epoch(config: &Config, disk: DiskId, own: &DiskReport) -> Option<Rollback> {
    let node = config.nodes.get(&config.node_of(disk)?)?;
    // Format 1 records no epoch.
    if own.recovered == Epoch(0) || own.recovered >= node.recovered {
        return None;
    }

    let mut witnesses = VecSet::new();
    for (id, mirror) in &config.mirrors {
        if config.in_sync_disks(*id) != [disk] {
            continue;
        }
        for copy in &mirror.members {
            if let MemberState::Stale { since } | MemberState::Syncing { since } = copy.state
                && since > own.recovered
            {
                witnesses.insert(copy.disk);
            }
        }
    }
    if witnesses.is_empty() {
        return None;
    }

    Some(Rollback {
        gap: Gap {
            after: own.timeline.last().unwrap_or_default(),
            until: config.epoch,
        },
        lost: own.recovered.next(),
        recovered: own.recovered,
        witnesses,
    })
}

/// The finding for a disk whose log has lost records since its recovery of an epoch. `None` if the
/// cluster has dealt with a gap of that disk since.
///
/// Nobody knows which blocks these records had. So the cluster treats the disk like one that was
/// rolled back, although it may have its later writes.
pub(crate) fn lost_records(
    config: &Config,
    disk: DiskId,
    recovered: Epoch,
    timeline: &Timeline,
) -> Option<Rollback> {
    let mut known_gaps = config.rollbacks.gaps.get(&disk).into_iter().flatten();
    if known_gaps.any(|gap| gap.until > recovered) {
        return None;
    }

    let last = timeline.last().unwrap_or_default();
    Some(Rollback {
        gap: Gap {
            after: last,
            until: config.epoch,
        },
        lost: recovered.next(),
        recovered,
        witnesses: partners_current_in(config, disk, last.epoch),
    })
}

/// The finding for a disk of a restored machine, although nobody knows a position that it has lost.
/// `None` if each of its copies has a current partner, because a resync then suffices.
pub(crate) fn restored_disk(config: &Config, disk: DiskId, own: &DiskReport) -> Option<Rollback> {
    if config.only_on(|other| other == disk).is_empty() {
        return None;
    }

    let rollback = lost_records(config, disk, own.recovered, &own.timeline)?;
    Some(Rollback {
        // The disk has lost only what came after its image, so a partner's age must decide.
        witnesses: VecSet::new(),
        ..rollback
    })
}

/// The disks whose outdated copies beside those of `disk` were all still current in an epoch. A
/// half-filled copy never takes over, so it does not count.
fn partners_current_in(config: &Config, disk: DiskId, epoch: Epoch) -> VecSet<DiskId> {
    let mut current = VecSet::new();
    let mut older = VecSet::new();
    for (id, mirror) in &config.mirrors {
        if config.in_sync_disks(*id) != [disk] {
            continue;
        }
        for copy in &mirror.members {
            let (MemberState::Stale { since } | MemberState::Syncing { since }) = copy.state else {
                continue;
            };
            // Without a position, the time of the disk's last write is unknown.
            if epoch > Epoch(0) && since >= epoch {
                current.insert(copy.disk);
            } else if config.rollbacks.is_filled(*id, copy.disk) {
                older.insert(copy.disk);
            }
        }
    }
    current.retain(|partner| !older.contains(partner));
    current
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: u64, sequence: u64) -> Position {
        Position {
            epoch: Epoch(epoch),
            sequence,
        }
    }

    #[test]
    fn later_writes_hide_no_gap() {
        let mut timeline = Timeline::default();
        timeline.note(at(3, 10), false);
        timeline.note(at(6, 11), false);
        for epoch in 7..1000 {
            timeline.note(at(epoch, 10 * epoch), true);
        }

        assert!(timeline.contains(at(3, 10)) && timeline.contains(at(500, 5000)));
        for lost in [at(3, 11), at(5, 40)] {
            assert!(!timeline.contains(lost));
            let gap = timeline.gap_around(lost, Epoch(1000));
            assert_eq!((gap.after, gap.until), (at(3, 10), Epoch(6)));
        }
    }

    #[test]
    fn many_restarts_invent_no_gap() {
        let writes = Vec::from_iter((0..200).map(|n| at(u64::MAX / 2 + n, u64::MAX / 2 + n)));
        let mut timeline = Timeline::default();
        for write in &writes {
            timeline.note(*write, false);
        }

        let bytes = timeline.encode();
        assert!(bytes.len() <= TIMELINE_BYTES);
        let stored = Timeline::decode(&bytes).unwrap();
        assert!(writes.iter().all(|write| stored.contains(*write)));
    }

    #[test]
    fn a_full_label_keeps_the_newest_positions() {
        let mut positions = Positions::default();
        for disk in 1..=300 {
            positions.note(DiskId(disk), at(disk.into(), 1 << 30));
        }

        let stored = Positions::decode(&positions.encode());
        assert_eq!(stored.since(Epoch(200)), positions.since(Epoch(200)));
    }
}
