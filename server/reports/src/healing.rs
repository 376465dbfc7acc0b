//! The state of the healing, for `pulsar heal`, `status`, the metrics and the events.

use super::events::{Kind, News};
use super::size::{duration, human};
use cluster::config::{Member, MemberState};
use cluster::planner::{self, HealingObstacle, Storage};
use cluster::{BLOCK_SIZE, Config, DiskId, Epoch, MirrorId, NodeId, VecMap, VecSet};
use serde::{Deserialize, Serialize};

/// One node's count for an absent disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsenceReading {
    /// The disk.
    pub disk: DiskId,
    /// The length of this absence.
    pub away_s: u64,
    /// The same with the earlier absences from which a copy has not caught up.
    pub counted_s: u64,
}

/// One node's count for another that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DowntimeReading {
    /// The node that is down.
    pub node: NodeId,
    /// The length of this absence.
    pub down_s: u64,
}

/// The storage below a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageFacts {
    /// The disk.
    pub disk: DiskId,
    /// The space that it has not taken from its storage yet.
    pub hole_bytes: u64,
    /// The space that stand-ins may take from that storage.
    pub free_bytes: u64,
    /// A number for the file system below a sparse disk file. All nodes of one machine agree on it.
    pub file_system: Option<u64>,
}

/// Groups the disks of all nodes by their storage.
pub fn storages(facts: &[StorageFacts]) -> Vec<Storage> {
    let mut groups = Vec::new();
    let mut shared = VecMap::<u64, Vec<StorageFacts>>::new();
    for &own in facts {
        match own.file_system {
            Some(number) => shared.entry(number).or_default().push(own),
            None => groups.push(vec![own]),
        }
    }
    groups.extend(shared.into_values());

    let mut storages = Vec::new();
    for group in groups {
        let free = group.iter().map(|own| own.free_bytes).min().unwrap_or(0);
        let holes = group.iter().map(|own| own.hole_bytes);
        let is_scarce = holes.fold(0, u64::saturating_add) > free;
        storages.push(Storage {
            disks: group.iter().map(|own| own.disk).collect(),
            free_blocks: is_scarce.then_some(free / BLOCK_SIZE as u64),
        });
    }
    storages
}

/// What one node knows for the healing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealingFacts {
    /// The epoch for which the counts hold.
    pub epoch: Epoch,
    /// Its counts for disks.
    pub absences: Vec<AbsenceReading>,
    /// Its counts for nodes.
    #[serde(default)]
    pub downtimes: Vec<DowntimeReading>,
    /// The storage below its disks. `None` while it cannot take stand-ins.
    pub storages: Option<Vec<StorageFacts>>,
}

/// Why absent copies get no stand-ins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hindrance {
    /// The healing is stopped.
    Stopped,
    /// A disk waits for space.
    FullDisk,
    /// The other disks lack the space, or programs need it.
    Pool,
    /// The file systems below sparse disk files lack the space.
    Storage,
    /// Each node with a working disk has a copy already.
    NoNode,
    /// The mirror waits for a repair, or for a choice between diverged copies.
    Repair,
    /// No current copy can be read.
    NoSource,
}

impl Hindrance {
    /// Its word in JSON and in the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Hindrance::Stopped => "stopped",
            Hindrance::FullDisk => "full_disk",
            Hindrance::Pool => "pool",
            Hindrance::Storage => "storage",
            Hindrance::NoNode => "no_node",
            Hindrance::Repair => "repair",
            Hindrance::NoSource => "no_source",
        }
    }

    /// The reason, as it follows "because".
    pub fn explanation(self) -> &'static str {
        match self {
            Hindrance::Stopped => "the healing is stopped",
            Hindrance::FullDisk => "a disk waits for space",
            Hindrance::Pool => "the other disks lack the space, or programs need it",
            Hindrance::Storage => "it would fill the file system below a sparse disk file",
            Hindrance::NoNode => "each running node with a working disk has a copy already",
            Hindrance::Repair => "a repair, or a choice between diverged copies, must come first",
            Hindrance::NoSource => "no current copy can be read",
        }
    }
}

impl From<HealingObstacle> for Hindrance {
    fn from(obstacle: HealingObstacle) -> Hindrance {
        match obstacle {
            HealingObstacle::NoSource => Hindrance::NoSource,
            HealingObstacle::Repair => Hindrance::Repair,
            HealingObstacle::NoNode => Hindrance::NoNode,
            HealingObstacle::Pool => Hindrance::Pool,
            HealingObstacle::Storage => Hindrance::Storage,
        }
    }
}

/// An absent disk. The four sizes add up to the space of its copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsentDisk {
    /// The disk's id: 2 for `d2`.
    pub id: u32,
    /// The name of its node.
    pub node: String,
    /// For how long the cluster has run without it. A start of all nodes begins the count again.
    pub away_s: u64,
    /// The rest of its wait.
    pub due_in_s: u64,
    /// The copies whose mirrors have enough current ones without them.
    pub healed_bytes: u64,
    /// The copies whose stand-ins are being filled.
    pub filling_bytes: u64,
    /// The copies that get stand-ins when the wait is over.
    pub waiting_bytes: u64,
    /// The copies that can get none as things stand.
    pub unhealed_bytes: u64,
    /// Those copies by their reason. The one that is easiest to change comes first.
    pub hindrances: Vec<HinderedCopies>,
}

/// The absent copies that get no stand-ins for one reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HinderedCopies {
    /// The reason.
    pub reason: Hindrance,
    /// Their space.
    pub size_bytes: u64,
}

/// The stand-ins on one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandInDisk {
    /// The disk's id.
    pub id: u32,
    /// The name of its node.
    pub node: String,
    /// Their space.
    pub size_bytes: u64,
    /// The space of those that are in sync, and can be read.
    pub current_bytes: u64,
}

/// The report of `pulsar heal`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealingStatus {
    /// Whether new stand-ins begin.
    pub enabled: bool,
    /// How long a copy must be absent before it gets one.
    pub wait_s: u64,
    /// The absent disks that have copies, and that no administrator is removing.
    pub absent: Vec<AbsentDisk>,
    /// The disks that have stand-ins.
    pub stand_ins: Vec<StandInDisk>,
}

fn bytes_of(config: &Config, mirror: MirrorId) -> u64 {
    config.mirrors[&mirror].backed_blocks() * BLOCK_SIZE as u64
}

fn absent_copies(config: &Config) -> VecSet<(MirrorId, DiskId)> {
    let mut copies = VecSet::new();
    for (id, mirror) in &config.mirrors {
        for copy in &mirror.members {
            if !config.serves(copy.disk) && config.stays(copy.disk) {
                copies.insert((*id, copy.disk));
            }
        }
    }
    copies
}

/// The storages of all disks. A disk that its node has not measured yet counts as roomy.
fn all_storages(config: &Config, facts: &[HealingFacts]) -> Vec<Storage> {
    let reported = facts.iter().flat_map(|own| own.storages.iter().flatten());
    let mut storages = storages(&Vec::from_iter(reported.copied()));
    let mut disks = VecSet::from_iter(config.disks.keys().copied());
    disks.retain(|disk| storages.iter().all(|known| !known.disks.contains(disk)));
    let free_blocks = None;
    storages.push(Storage { disks, free_blocks });
    storages
}

impl HealingStatus {
    /// Describes the healing from the facts of all nodes.
    pub(crate) fn of(config: &Config, facts: &[HealingFacts], has_full_disk: bool) -> Self {
        let copies = absent_copies(config);
        let in_need = config.in_need_of_stand_ins(&copies);
        let plan = planner::stand_ins(config, &copies, &all_storages(config, facts));
        let mut general = has_full_disk.then_some(Hindrance::FullDisk);
        if !config.stand_ins.is_on() {
            general = Some(Hindrance::Stopped);
        }

        let mut absent = VecMap::new();
        for &(id, disk) in &copies {
            let entry = absent
                .entry(disk)
                .or_insert_with(|| AbsentDisk::new(config, facts, disk));
            let bytes = bytes_of(config, id);
            let is_in_need = in_need.binary_search(&id).is_ok();
            let own = if is_in_need {
                let obstacle = plan.unhealed.get(&id).copied();
                obstacle.map(Hindrance::from).or(general)
            } else {
                standstill(config, id)
            };
            if config.is_complete(&config.mirrors[&id]) {
                entry.healed_bytes += bytes;
            } else if let Some(hindrance) = own {
                entry.add_unhealed(hindrance, bytes);
            } else if is_in_need {
                entry.waiting_bytes += bytes;
            } else {
                entry.filling_bytes += bytes;
            }
        }

        HealingStatus {
            enabled: config.stand_ins.is_on(),
            wait_s: config.stand_ins.wait_s.into(),
            absent: absent.into_values().collect(),
            stand_ins: stand_in_disks(config),
        }
    }
}

/// Why no copy of an incomplete mirror is being filled, although a further stand-in would not help.
fn standstill(config: &Config, id: MirrorId) -> Option<Hindrance> {
    let copies = || config.mirrors[&id].members.iter();
    let is_being_filled = |copy: &Member| {
        let is_syncing = matches!(copy.state, MemberState::Syncing { .. });
        is_syncing || config.copies_to_widen().contains(&(id, copy.disk))
    };
    if !copies().any(|copy| config.is_current(copy)) {
        Some(Hindrance::NoSource)
    } else if copies().any(is_being_filled) {
        None
    } else if copies().any(|copy| config.rollbacks.holds(id, copy.disk)) {
        Some(Hindrance::Repair)
    } else {
        Some(Hindrance::Pool)
    }
}

fn owner_of(config: &Config, disk: DiskId) -> String {
    config.node_name(config.disks[&disk].node)
}

fn stand_in_disks(config: &Config) -> Vec<StandInDisk> {
    let mut disks = VecMap::new();
    for &(mirror, disk) in config.stand_ins.all() {
        let entry = disks.entry(disk).or_insert_with(|| StandInDisk {
            id: disk.0,
            node: owner_of(config, disk),
            ..StandInDisk::default()
        });
        entry.size_bytes += bytes_of(config, mirror);
        if config.serves(disk) && config.in_sync_disks(mirror).contains(&disk) {
            entry.current_bytes += bytes_of(config, mirror);
        }
    }
    disks.into_values().collect()
}

impl AbsentDisk {
    fn new(config: &Config, facts: &[HealingFacts], disk: DiskId) -> AbsentDisk {
        let mut away_s = 0;
        let mut counted_s = 0;
        for reading in facts.iter().flat_map(|own| &own.absences) {
            if reading.disk == disk {
                away_s = reading.away_s.max(away_s);
                counted_s = reading.counted_s.max(counted_s);
            }
        }

        // Earlier absences count only for the copies that had not caught up. Those have begun by
        // now, and the others have the whole wait.
        let wait_s = u64::from(config.stand_ins.wait_s);
        if counted_s >= wait_s {
            counted_s = away_s;
        }

        AbsentDisk {
            id: disk.0,
            node: owner_of(config, disk),
            away_s,
            due_in_s: wait_s.saturating_sub(counted_s),
            ..AbsentDisk::default()
        }
    }

    pub(crate) fn add_unhealed(&mut self, reason: Hindrance, size_bytes: u64) {
        self.unhealed_bytes += size_bytes;
        let all = &mut self.hindrances;
        match all.binary_search_by_key(&reason, |known| known.reason) {
            Ok(at) => all[at].size_bytes += size_bytes,
            Err(at) => all.insert(at, HinderedCopies { reason, size_bytes }),
        }
    }

    /// Says when the healing of its copies begins, how far it is, or why it cannot.
    pub fn progress(&self) -> String {
        let mut parts = Vec::new();
        if self.healed_bytes > 0 {
            parts.push(format!(
                "other disks stand in for {}",
                human(self.healed_bytes)
            ));
        }
        if self.filling_bytes > 0 {
            let size = human(self.filling_bytes);
            parts.push(format!("other disks are getting {size}"));
        }
        if self.waiting_bytes > 0 {
            let when = match self.due_in_s {
                0 => "in a moment".into(),
                seconds => format!("in {}", duration(seconds)),
            };
            parts.push(format!(
                "other disks get {} {when}",
                human(self.waiting_bytes)
            ));
        }
        for hindered in &self.hindrances {
            let size = human(hindered.size_bytes);
            parts.push(format!(
                "{size} can get no stand-in, because {}",
                hindered.reason.explanation()
            ));
        }
        parts.join("; ")
    }
}

/// Adds the events of the healing between two configurations.
pub(super) fn add_news(was: &Config, config: &Config, news: &mut Vec<News>) {
    let mut add = |is_bad, text: String| news.push(News::new(Kind::Healing, is_bad, text));
    let before = &was.stand_ins;
    let now = &config.stand_ins;
    let wait = duration(now.wait_s.into());
    // The first configuration that a new node sees is no news.
    if !was.nodes.is_empty() && (before.is_on(), before.wait_s) != (now.is_on(), now.wait_s) {
        let state = if now.is_on() { "on" } else { "stopped" };
        add(
            false,
            format!("the healing is {state}, with a wait of {wait}"),
        );
    }

    let mut gone = VecSet::new();
    for mirror in config.in_need_of_stand_ins(&absent_copies(config)) {
        let mirror = &config.mirrors[&mirror];
        if now.is_on() && mirror.members.iter().any(|copy| config.is_current(copy)) {
            let disks = mirror.members.iter().map(|copy| copy.disk);
            gone.extend(disks.filter(|disk| was.serves(*disk) && !config.serves(*disk)));
        }
    }
    if !gone.is_empty() {
        let names = names_of(&gone);
        add(
            false,
            format!("the healing of {names} is due after an absence of {wait}"),
        );
    }

    let begun = now.all() - before.all();
    if !begun.is_empty() {
        let size = human(begun.iter().map(|(id, _)| bytes_of(config, *id)).sum());
        let names = names_of(&begun.iter().map(|(_, disk)| *disk).collect());
        add(
            false,
            format!("stand-ins for {size} of absent copies have begun on {names}"),
        );
    }

    let ended = before.all() - now.all();
    let reclaimed = &ended & before.reclaimed();
    if !reclaimed.is_empty() {
        for text in describe_reclaimed(was, config, &reclaimed) {
            add(true, text);
        }
    } else if !ended.is_empty() && now.all().is_empty() {
        add(false, "the cluster has no stand-ins any more".into());
    }

    let is_filling = |config: &Config, &(mirror, disk): &(MirrorId, DiskId)| {
        let mut copies = config.mirrors[&mirror].members.iter();
        copies.any(|copy| copy.disk == disk && matches!(copy.state, MemberState::Syncing { .. }))
    };
    let has_finished = |copy: &(MirrorId, DiskId)| {
        before.all().contains(copy)
            && is_filling(was, copy)
            && config.in_sync_disks(copy.0).contains(&copy.1)
    };
    if now.all().iter().any(has_finished) && !now.all().iter().any(|copy| is_filling(config, copy))
    {
        let size = human(now.all().iter().map(|(id, _)| bytes_of(config, *id)).sum());
        add(false, format!("the stand-ins are filled; they take {size}"));
    }
}

/// Says what has become of some reclaimed stand-ins that are none any more.
fn describe_reclaimed(
    was: &Config,
    config: &Config,
    reclaimed: &VecSet<(MirrorId, DiskId)>,
) -> Vec<String> {
    let describe = |copies: &VecSet<(MirrorId, DiskId)>| {
        let size = human(copies.iter().map(|(id, _)| bytes_of(was, *id)).sum());
        let names = names_of(&copies.iter().map(|(_, disk)| *disk).collect());
        (size, names)
    };
    let mut kept = reclaimed.clone();
    kept.retain(|&(id, disk)| config.regular_copies(id).any(|copy| copy.disk == disk));
    let dropped = reclaimed - &kept;

    let mut texts = Vec::new();
    if !dropped.is_empty() {
        let (size, names) = describe(&dropped);
        texts.push(format!(
            "{size} of absent copies have lost their stand-ins on {names}, because programs need \
             the space, in the pool or below a sparse disk file"
        ));
    }
    if !kept.is_empty() {
        let (size, names) = describe(&kept);
        texts.push(format!(
            "{size} of stand-ins on {names} cannot give way, and have become regular copies, \
             because the other copies have bad sectors or are leaving"
        ));
    }
    texts
}

fn names_of(disks: &VecSet<DiskId>) -> String {
    Vec::from_iter(disks.iter().map(DiskId::to_string)).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;
    use cluster::Command;
    use cluster::config::HealingSwitch;

    const DEAD: DiskId = DiskId(2);

    fn with_dead_disk() -> Config {
        let mut config = three();
        config.stand_ins.switch = HealingSwitch::On;
        config.apply(&Command::DiskFault { disk: DEAD });
        config
    }

    #[test]
    fn nothing_fills_without_a_source() {
        let mirror = MirrorId(1);
        let mut config = with_dead_disk();
        config.mirrors.retain(|id, _| *id == mirror);
        let state = MemberState::Syncing { since: Epoch(0) };
        let copies = &mut config.mirrors.get_mut(&mirror).unwrap().members;
        copies[0].state = state;
        copies[1].state = MemberState::InSync;
        copies.push(Member {
            disk: DiskId(3),
            map: cluster::config::CopyMap::contiguous(0),
            state,
        });

        let status = HealingStatus::of(&config, &[], false);
        assert_eq!(status.absent[0].filling_bytes, 0);
        assert_eq!(status.absent[0].hindrances[0].reason, Hindrance::NoSource);
    }

    #[test]
    fn each_reason_has_its_own_size() {
        let mut config = with_dead_disk();
        for copy in &mut config.mirrors.get_mut(&MirrorId(1)).unwrap().members {
            copy.state = if copy.disk == DEAD {
                MemberState::InSync
            } else {
                MemberState::Stale { since: Epoch(1) }
            };
        }

        let status = HealingStatus::of(&config, &[], true);
        assert_eq!(
            status.absent[0].progress(),
            "1.0 GiB can get no stand-in, because a disk waits for space; 1.0 GiB can get no \
             stand-in, because no current copy can be read"
        );
    }

    #[test]
    fn copies_that_caught_up_wait_again() {
        for (counted_s, due_in_s) in [(3000, 600), (9000, 3540)] {
            let facts = HealingFacts {
                absences: vec![AbsenceReading {
                    disk: DEAD,
                    away_s: 60,
                    counted_s,
                }],
                ..HealingFacts::default()
            };
            let disk = AbsentDisk::new(&with_dead_disk(), &[facts], DEAD);
            assert_eq!(disk.due_in_s, due_in_s);
        }
    }
}
