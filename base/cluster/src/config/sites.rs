//! The part that a file system plays between sites: its role as a replica, and the options of its
//! own replications.
//!
//! Invariants:
//! - Each change of the role raises the revision of the snapshots. So no commit that was prepared
//!   for the old role passes.
//! - A receiver may write only as long as the role stays as it was at its admission.
//!
//! Excludes: the orders and the runs of the replications (`snapshots`), and who is a receiver
//! (`daemon`).

use super::{
    Applied, Config, Level, Origin, Replica, Schedule, Snapshot, SnapshotCommand, SnapshotPoint,
    Snapshots, TimeOfDay, refuse,
};
use crate::VecMap;
use crate::ids::{FsId, NodeId};
use serde::{Deserialize, Serialize};

/// The role of a file system that is a replica, or has been one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Only a receiver changes it.
    Replica,
    /// It refuses its source, and returns to its last whole state.
    Promoting,
    /// Programs change it. It refuses each stream that builds on a snapshot from before its
    /// promotion.
    Promoted,
}

impl Role {
    /// Whether programs may only read.
    #[must_use]
    pub fn is_read_only(self) -> bool {
        self != Role::Promoted
    }
}

/// The number of changes of a file system's role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleChanges(pub u64);

/// The options of a replication that [`Replica`] lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaOptions {
    /// A time at which a run is due. The others follow at the interval.
    pub at: Option<TimeOfDay>,
    /// The limit on the stream, in bytes a second.
    pub rate: Option<u64>,
    /// The directory to copy, if it is not the root.
    pub dir: Option<String>,
    /// The paths that the copy leaves out.
    pub exclude: Vec<String>,
    /// Whether the target changes its files without staging the stream.
    pub in_place: bool,
    /// The program at the other site, if it is not `pulsar`.
    pub program: Option<String>,
}

/// The numbers of files that a copy lacks, wholly or in part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lacks {
    /// The files that the target has refused.
    pub files: u64,
    /// The files without their owner or group.
    pub owners: u64,
    /// The files without some extended attribute, access list or flag.
    pub attributes: u64,
    /// The files that differ for another reason.
    pub differences: u64,
}

/// Where the directory of a target lies. A missing mount makes it an earlier one of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TargetPlace {
    /// On another kind of file system.
    Plain,
    /// Within a file system of Pulsar.
    Inner,
    /// At the root of such a file system, as a replica does.
    Root,
}

/// The state of one file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sites {
    /// Its role, if it has ever been a replica.
    pub role: Option<Role>,
    /// The changes of that role.
    pub changes: RoleChanges,
    /// The last snapshot before the last change.
    pub since: SnapshotPoint,
    /// The options of its replications, by their targets.
    pub options: VecMap<String, ReplicaOptions>,
    /// The counts of the files that these targets lack.
    pub lacks: VecMap<String, Lacks>,
}

/// The moment at which a replica became writable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The last snapshot before it.
    pub after: SnapshotPoint,
    /// Its time, in seconds since 1970.
    pub wall_s: u64,
}

/// The state of a replica that [`Sites`] lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The interval that its source has named, unless an administrator has retired the replica.
    pub every_s: Option<u64>,
    /// Whether the cluster has chosen its schedule of snapshots.
    pub has_default_schedule: bool,
    /// Its last promotion.
    pub promotion: Option<Promotion>,
}

/// See [`super::PoolCommand::Sites`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteCommand {
    /// Makes the file system a replica. Refused if the role has changed since, so that it undoes no
    /// promotion.
    Demote(RoleChanges),
    /// Begins the promotion of a replica.
    Refuse,
    /// Makes a replica writable.
    Promote,
    /// Sets the orders for a target, with their options.
    Replicate(String, Box<(Replica, ReplicaOptions)>),
    /// This target has reported what it lacks.
    Lacks(String, Lacks),
    /// Hands a received snapshot to the schedule, under a new name.
    Keep(SnapshotPoint, String),
    /// Like `Promote`, and records this time.
    PromoteAt(u64),
    /// Sets or removes the interval, in seconds, at which a replica expects streams.
    Expect(Option<u64>),
    /// Sets the default schedule. Ignored if an administrator's schedule exists, or has left
    /// snapshots.
    DefaultSchedule(Schedule),
    /// This target has reported where it lies.
    Place(String, TargetPlace),
    /// Gives a replication to this node. Ignored while its own node belongs to the cluster.
    TakeOver(String, NodeId),
    /// Like `Replicate`, but refused if the replication has changed since its command has read it.
    Edit(String, Box<super::ReplicaEdit>),
}

impl Sites {
    /// Whether programs may only read.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.role.is_some_and(Role::is_read_only)
    }

    /// Whether a program may change the file system. A receiver has the count of its admission.
    #[must_use]
    pub fn lets_write(&self, admitted: Option<RoleChanges>) -> bool {
        admitted.map_or(!self.is_read_only(), |admitted| admitted == self.changes)
    }

    pub(super) fn forget(&mut self, target: &str) {
        self.options.remove(target);
        self.lacks.remove(target);
    }
}

impl Snapshot {
    /// Whether a stream has brought it into the root directory.
    #[must_use]
    pub fn has_arrived_whole(&self) -> bool {
        matches!(&self.title.origin, Origin::Received { dir, .. } if dir == "/")
    }
}

impl Snapshots {
    /// The snapshot that a replica needs for the next stream, and for a promotion.
    #[must_use]
    pub fn last_whole(&self) -> Option<&Snapshot> {
        self.all
            .iter()
            .rev()
            .find(|snapshot| snapshot.has_arrived_whole())
            .filter(|_| self.sites.is_read_only())
    }

    /// Whether it is a replica, and has got its last whole state as one. No program has then
    /// changed it since.
    #[must_use]
    pub fn has_received_in_this_role(&self) -> bool {
        self.last_whole()
            .is_some_and(|whole| whole.number > self.sites.since)
    }

    /// The snapshots since the last change of the role.
    pub fn in_this_role(&self) -> impl Iterator<Item = &Snapshot> {
        self.shown()
            .filter(|snapshot| snapshot.number > self.sites.since)
    }

    /// The snapshots on which a stream into a promoted file system may build. Their sender has got
    /// its data from here since the promotion, and gets no more.
    pub fn ways_back(&self) -> impl Iterator<Item = &Snapshot> {
        self.in_this_role()
            .filter(|snapshot| self.holder(snapshot).is_none())
    }

    fn set_role(&mut self, role: Role) {
        if self.sites.role.replace(role) != Some(role) {
            self.sites.changes.0 += 1;
            self.sites.since = self.made;
            self.revision += 1;
        }
    }
}

impl Config {
    pub(super) fn change_sites(&mut self, fs: FsId, command: &SiteCommand) -> Result<(), Applied> {
        if matches!(command, SiteCommand::Edit(..)) && self.level < Level::GUARDS {
            return Err(refuse(
                "not all nodes have reported a version that knows this yet",
            ));
        }

        self.filesystem(fs)?;
        let is_paused = self.retention_of(fs).paused.is_some();
        let own = self.snapshots.entry(fs).or_default();
        match command {
            SiteCommand::Demote(seen)
                if *seen != own.sites.changes && own.sites.role != Some(Role::Replica) =>
            {
                return Err(refuse("somebody has promoted the file system meanwhile"));
            }
            SiteCommand::Demote(_) => own.set_role(Role::Replica),
            SiteCommand::Refuse | SiteCommand::Promote | SiteCommand::PromoteAt(_)
                if !own.sites.is_read_only() => {}
            SiteCommand::Refuse => own.set_role(Role::Promoting),
            SiteCommand::Promote => own.set_role(Role::Promoted),
            SiteCommand::PromoteAt(wall_s) => {
                own.set_role(Role::Promoted);
                own.as_replica.promotion = Some(Promotion {
                    after: own.made,
                    wall_s: *wall_s,
                });
            }
            SiteCommand::Expect(every_s) => own.as_replica.every_s = *every_s,
            SiteCommand::DefaultSchedule(schedule) => {
                let has_scheduled = own.whole().any(|old| old.title.origin == Origin::Schedule);
                if own.schedule.is_none() && !is_paused && !has_scheduled {
                    own.schedule = Some(*schedule);
                    own.as_replica.has_default_schedule = true;
                }
            }
            SiteCommand::Replicate(target, orders) => {
                let (replica, options) = &**orders;
                own.sites.options.insert(target.clone(), options.clone());
                self.change_snapshots(
                    fs,
                    &SnapshotCommand::Replicate(target.clone(), Some(replica.clone())),
                )?;
            }
            SiteCommand::Edit(target, edit) => {
                self.admit_replica_edit(fs, target, edit).map_err(refuse)?;
                let orders = Box::new((edit.replica.clone(), edit.options.clone()));
                self.change_sites(fs, &SiteCommand::Replicate(target.clone(), orders))?;
            }
            SiteCommand::Lacks(target, lacks) if own.replicas.contains_key(target) => {
                own.sites.lacks.insert(target.clone(), *lacks);
            }
            SiteCommand::Place(target, place) if own.replicas.contains_key(target) => {
                own.target_places.insert(target.clone(), *place);
            }
            SiteCommand::Lacks(..) | SiteCommand::Place(..) => {}
            SiteCommand::TakeOver(target, node) => {
                if let Some(replica) = own.replicas.get_mut(target)
                    && !self.nodes.contains_key(&replica.node)
                {
                    replica.node = *node;
                }
            }
            SiteCommand::Keep(number, name) => {
                let is_free = own.named(name).is_none();
                if let Some(Snapshot { title, .. }) = own
                    .all
                    .iter_mut()
                    .find(|snapshot| snapshot.number == *number)
                {
                    title.origin = Origin::Schedule;
                    title.name = if is_free { name } else { &title.name }.clone();
                    own.revision += 1;
                }
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FsInfo, Title};
    use super::*;

    const FS: FsId = FsId(1);

    fn config() -> Config {
        let info = FsInfo {
            name: "copy".into(),
            uuid: [1; 16],
            copies: 1,
            mirrors: Vec::new(),
            formatted: true,
        };
        Config {
            level: Level::OWN,
            filesystems: [(FS, info)].into(),
            ..Config::default()
        }
    }

    fn change(config: &mut Config, command: &SiteCommand) -> Snapshots {
        config.change_sites(FS, command).unwrap();
        config.snapshots_of(FS).clone()
    }

    #[test]
    fn a_promotion_stops_the_receiver() {
        let mut config = config();
        assert_eq!(change(&mut config, &SiteCommand::Promote).sites.role, None);
        let demote = SiteCommand::Demote(RoleChanges(0));
        let replica = change(&mut config, &demote);
        assert_eq!(change(&mut config, &demote), replica);

        let may_write = |own: &Snapshots| {
            [None, Some(replica.sites.changes)].map(|admitted| own.sites.lets_write(admitted))
        };
        let promoting = change(&mut config, &SiteCommand::Refuse);
        let promoted = change(&mut config, &SiteCommand::Promote);
        assert_eq!(
            [&replica, &promoting, &promoted].map(may_write),
            [[false, true], [false, false], [true, false]]
        );
        assert!(replica.revision < promoting.revision && promoting.revision < promoted.revision);
        assert!(config.change_sites(FS, &demote).is_err());
    }

    #[test]
    fn only_later_snapshots_lead_back() {
        let mut config = config();
        let take = |config: &mut Config, origin| {
            config.snapshots.entry(FS).or_default().add(
                0,
                Title {
                    origin,
                    ..Title::default()
                },
            )
        };
        let received = take(
            &mut config,
            Origin::Received {
                dir: "/".into(),
                is_replica: true,
            },
        );
        let replica = change(&mut config, &SiteCommand::Demote(RoleChanges(0)));

        assert_eq!(
            replica.last_whole().map(|whole| whole.number),
            Some(received)
        );
        assert_eq!(
            change(&mut config, &SiteCommand::Promote).last_whole(),
            None
        );

        let sent = take(&mut config, Origin::Replication("a1".into()));
        let order = SiteCommand::Replicate("a1".into(), Box::default());
        assert_eq!(change(&mut config, &order).ways_back().count(), 0);
        config
            .change_snapshots(FS, &SnapshotCommand::Replicate("a1".into(), None))
            .unwrap();

        let own = config.snapshots_of(FS);
        assert_eq!(
            (
                Vec::from_iter(own.ways_back().map(|base| base.number)),
                own.sites.options.len()
            ),
            (vec![sent], 0)
        );
    }

    #[test]
    fn the_default_schedule_adopts_no_snapshots() {
        let command = SiteCommand::DefaultSchedule(Schedule::default());
        let mut config = config();

        let own = change(&mut config, &command);
        assert!(own.as_replica.has_default_schedule);

        let mut read = Config::default();
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        assert_eq!(*read.snapshots_of(FS), own);

        let title = Title {
            origin: Origin::Schedule,
            ..Title::default()
        };
        config.snapshots.entry(FS).or_default().add(0, title);
        config
            .change_snapshots(FS, &SnapshotCommand::Schedule(None))
            .unwrap();
        let own = change(&mut config, &command);
        assert!(own.schedule.is_none() && !own.as_replica.has_default_schedule);
    }

    #[test]
    fn a_place_lasts_with_its_replication() {
        let place = SiteCommand::Place("b2".into(), TargetPlace::Root);
        let order = SiteCommand::Replicate("b2".into(), Box::default());
        let mut config = config();

        for command in [&order, &place, &order] {
            change(&mut config, command);
        }

        let mut read = Config::default();
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        let places = &read.snapshots_of(FS).target_places;
        assert_eq!(places.get("b2"), Some(&TargetPlace::Root));

        let removal = SnapshotCommand::Replicate("b2".into(), None);
        config.change_snapshots(FS, &removal).unwrap();
        assert!(change(&mut config, &place).target_places.is_empty());
    }

    #[test]
    fn roles_have_a_section_of_their_own() {
        let mut config = config();
        let own = change(&mut config, &SiteCommand::Demote(RoleChanges(0)));
        let plain = Snapshots {
            sites: Sites::default(),
            ..own.clone()
        };
        assert_eq!(postcard::to_vec(&own), postcard::to_vec(&plain));

        let mut read = Config {
            filesystems: config.filesystems.clone(),
            ..Config::default()
        };
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        assert_eq!(read, config);
    }
}
