//! Chooses the outdated copy that takes over when an administrator accepts a loss.
//!
//! A copy's `since` says where its resync starts. That is usually its age too. But a disk that has
//! failed needs a full resync, although its copies may lack only one write. So the configuration
//! keeps the age of such copies separately.
//!
//! Invariant: `NodeRemove` still chooses by `since` alone, because the logs of older releases
//! contain it.
//!
//! Excludes: the removal of the lost disks (`moves`), and the scrub itself (`mirror`).

use super::{Applied, Command, Config, Drainee, Member, MemberState, PoolCommand};
use crate::VecMap;
use crate::ids::{DiskId, Epoch, FsId, MirrorId};
use serde::{Deserialize, Serialize};

/// A whole copy of unknown age counts as the oldest possible one.
const UNKNOWN_AGE: Epoch = Epoch(1);
/// The `since` of a copy that needs a full resync. It says nothing about the copy's age.
const BEFORE_ALL_WRITES: Epoch = Epoch(0);

/// The section of the configuration for the copies that need a full resync.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OlderCopies {
    /// The last epoch in which each of them was current.
    pub(super) ages: VecMap<(MirrorId, DiskId), Epoch>,
    /// The epoch that began when such a copy last took over on each disk.
    promoted: VecMap<DiskId, Epoch>,
}

impl OlderCopies {
    /// Whether a copy on this disk has taken over after an epoch, without the full resync that it
    /// needed. A failed flush may have left tags without their contents, which a scrub finds.
    #[must_use]
    pub fn needs_scrub(&self, disk: DiskId, after: Epoch) -> bool {
        self.promoted.get(&disk).is_some_and(|epoch| *epoch > after)
    }
}

/// The outdated copies that a command may continue with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fallback {
    /// None, because no administrator has accepted a loss.
    Forbidden,
    /// Those that need no full resync.
    TrustedCopies,
    /// All that were ever filled.
    WholeCopies,
}

impl Config {
    /// The command that removes a lost disk or node, and continues with older copies.
    #[must_use]
    pub fn command_to_give_up(&self, lost: Drainee) -> Command {
        Command::Pool(PoolCommand::AcceptLoss(lost))
    }

    /// The last epoch in which an outdated copy was current. `None` if it is in sync, or if
    /// `--accept-loss` could not continue with it.
    #[must_use]
    pub fn age_of_older_copy(&self, mirror: MirrorId, copy: &Member) -> Option<Epoch> {
        match NeededResync::of(copy.state)? {
            NeededResync::Since(age) => Some(age),
            NeededResync::Full if self.rollbacks.is_filled(mirror, copy.disk) => {
                let age = self.older_copies.ages.get(&(mirror, copy.disk));
                Some(age.copied().unwrap_or(UNKNOWN_AGE))
            }
            NeededResync::Full => None,
        }
    }

    /// Whether a mirror of a file system has an outdated copy that could take over.
    pub fn has_older_copy(&self, fs: FsId) -> bool {
        let mut mirrors = self.mirrors.iter().filter(|(_, info)| info.fs == fs);
        mirrors.any(|(mirror, info)| {
            let mut copies = info.members.iter();
            copies.any(|copy| self.age_of_older_copy(*mirror, copy).is_some())
        })
    }

    /// The working disk whose outdated copy was in sync most recently, among those that stay.
    pub(super) fn best_older_copy(
        &self,
        mirror: MirrorId,
        fallback: Fallback,
        goes: impl Fn(DiskId) -> bool,
    ) -> Option<DiskId> {
        let mut best = None;
        for copy in &self.mirrors.get(&mirror)?.members {
            let works = self.disks.get(&copy.disk).is_some_and(|d| !d.is_out());
            let is_trusted = !needs_full_resync(copy.state);
            let is_allowed = is_trusted || fallback != Fallback::TrustedCopies;
            if works
                && is_allowed
                && !goes(copy.disk)
                && let Some(age) = self.age_of_older_copy(mirror, copy)
            {
                best = best.max(Some((age, self.serves(copy.disk), is_trusted, copy.disk)));
            }
        }
        best.map(|(.., disk)| disk)
    }

    pub(super) fn accept_loss(&mut self, lost: Drainee) -> Result<(), Applied> {
        match lost {
            Drainee::Disk(disk) => self.give_up_disk(disk, Fallback::WholeCopies),
            Drainee::Node(node) => self.node_remove(node, Fallback::WholeCopies).map(drop),
        }
    }

    /// Gives the outdated copies on a disk that has failed a full resync, because its record of its
    /// contents cannot be trusted. A last current copy stays in sync, since there is no better one.
    pub(super) fn distrust_copies_on(&mut self, disk: DiskId) {
        for mirror in Vec::from_iter(self.mirrors.keys().copied()) {
            if let Some(since) = self.state_of((mirror, disk)).and_then(outdated_since) {
                self.note_age(mirror, disk, since);
                let since = BEFORE_ALL_WRITES;
                self.set_state(mirror, disk, MemberState::Stale { since });
            }
        }
    }

    /// Records the age of a copy that is about to get a full resync.
    pub(super) fn note_age(&mut self, mirror: MirrorId, disk: DiskId, age: Epoch) {
        if age != BEFORE_ALL_WRITES {
            self.older_copies.ages.insert((mirror, disk), age);
        }
    }

    /// Records that the copy on `disk` is about to take over. The caller must begin the next epoch.
    pub(super) fn note_promotion(&mut self, mirror: MirrorId, disk: DiskId) {
        if self.state_of((mirror, disk)).is_some_and(needs_full_resync) {
            self.older_copies.promoted.insert(disk, self.epoch.next());
        }
        for copy in self.members_of(mirror).to_vec() {
            if let Some(since) = outdated_since(copy.state) {
                self.note_age(mirror, copy.disk, since);
            }
        }
    }

    /// Forgets the copies that are in sync or gone, and the disks that have left.
    pub(super) fn settle_older_copies(&mut self) {
        let mut own = std::mem::take(&mut self.older_copies);
        own.ages
            .retain(|copy, _| self.state_of(*copy).is_some_and(needs_full_resync));
        own.promoted.retain(|disk, _| self.disks.contains_key(disk));
        self.older_copies = own;
    }
}

fn outdated_since(state: MemberState) -> Option<Epoch> {
    match state {
        MemberState::Stale { since } | MemberState::Syncing { since } => Some(since),
        MemberState::InSync => None,
    }
}

/// The resync that an outdated copy needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NeededResync {
    /// It copies the writes after this epoch.
    Since(Epoch),
    /// It copies all blocks.
    Full,
}

impl NeededResync {
    /// `None` for a copy that is in sync.
    fn of(state: MemberState) -> Option<NeededResync> {
        Some(match outdated_since(state)? {
            BEFORE_ALL_WRITES => NeededResync::Full,
            since => NeededResync::Since(since),
        })
    }
}

fn needs_full_resync(state: MemberState) -> bool {
    NeededResync::of(state) == Some(NeededResync::Full)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Need;
    use crate::ids::{NodeId, REGION_BLOCKS};
    use crate::testing::test_config;

    const M: MirrorId = MirrorId(1);
    const FIRST: DiskId = DiskId(1);
    const SECOND: DiskId = DiskId(2);
    const THIRD: DiskId = DiskId(3);

    /// Applies commands to a cluster of three nodes, with a recovery before each.
    fn after(copies: u32, commands: &[Command]) -> Config {
        let mut config = test_config(3, copies, REGION_BLOCKS);
        for command in commands {
            let epoch = config.epoch;
            config.apply(&Command::Recovered { epoch });
            assert_eq!(config.apply(command), Applied::Ok);
        }
        config
    }

    fn fail(disk: DiskId) -> Command {
        Command::DiskFault { disk }
    }

    fn with_loose_cable() -> Config {
        let plugged_in = Command::DiskRestored { disk: SECOND };
        after(2, &[fail(SECOND), fail(FIRST), plugged_in])
    }

    fn give_up(config: &mut Config, lost: Drainee) -> bool {
        let command = config.command_to_give_up(lost);
        config.apply(&command) == Applied::Ok
    }

    #[test]
    fn a_disk_that_failed_once_takes_over() {
        let adopt = Command::DiskAdopt {
            disk: SECOND,
            node: NodeId(3),
        };
        let adopted = after(2, &[fail(SECOND), fail(FIRST), adopt]);
        for before in [with_loose_cable(), adopted] {
            assert_eq!(before.most_needed(FIRST).unwrap().need, Need::LastCurrent);
            for lost in [Drainee::Disk(FIRST), Drainee::Node(NodeId(1))] {
                let mut config = before.clone();
                config.go_on_with(NodeId(3));
                assert!(give_up(&mut config, lost));
                assert_eq!(config.in_sync_disks(M), [SECOND]);
                assert!(config.older_copies.needs_scrub(SECOND, before.epoch));
                assert!(!config.older_copies.needs_scrub(SECOND, config.epoch));
            }
        }
    }

    #[test]
    fn the_released_command_keeps_its_meaning() {
        let released = Command::Pool(PoolCommand::GiveUpDisk(FIRST));
        assert_ne!(with_loose_cable().apply(&released), Applied::Ok);
    }

    #[test]
    fn a_half_filled_copy_never_takes_over() {
        let mut config = with_loose_cable();
        config.note_empty(M, SECOND);
        assert!(!give_up(&mut config, Drainee::Disk(FIRST)));
    }

    #[test]
    fn copies_take_over_from_newest_to_oldest() {
        let commands = [
            Command::DiskMissing { disk: THIRD },
            fail(SECOND),
            fail(FIRST),
            Command::DiskRestored { disk: SECOND },
            Command::DiskFound { disk: THIRD },
        ];
        let mut config = after(3, &commands);
        let sections = config.append_sections(Vec::new()).unwrap();
        config.older_copies = OlderCopies::default();
        config.read_sections(&sections).unwrap();

        for (lost, next) in [(FIRST, SECOND), (SECOND, THIRD)] {
            config.apply(&fail(lost));
            assert!(give_up(&mut config, Drainee::Disk(lost)));
            assert_eq!(config.in_sync_disks(M), [next]);
        }
        assert!(config.older_copies.ages.is_empty());
    }
}
