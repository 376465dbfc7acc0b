//! Decides from a target's report whether a replication can work, and whether it turns the
//! direction round.
//!
//! Excludes: asking the target (`link`), and the orders (`orders`).

use super::run::COPY_BACK;
use cluster::config::{Role, Snapshots};
use cluster::ids::hex;
use reports::preview::show_time;
use reports::replicas::{PROMOTED, SiteReport};
use reports::transfer::TargetReport;

/// A source with its identity, and the report of its target.
pub(super) struct Pair<'a> {
    pub(super) uuid: [u8; 16],
    pub(super) own: &'a Snapshots,
    pub(super) target: &'a TargetReport,
}

impl Pair<'_> {
    fn has(&self, uuid: &str) -> bool {
        self.own
            .whole()
            .any(|snapshot| hex(&snapshot.title.uuid) == uuid)
    }

    pub(super) fn role(&self) -> Option<Role> {
        self.target.site()?.role
    }

    fn is_related(&self) -> bool {
        let TargetReport {
            current,
            partial,
            snapshots,
            ..
        } = self.target;
        current
            .iter()
            .chain(partial.iter().map(|partial| &partial.to))
            .chain(snapshots)
            .any(|id| self.has(&id.uuid))
    }

    /// Whether streams have filled the target, and nothing shows that they came from here.
    pub(super) fn is_foreign(&self) -> bool {
        let has_received = self.target.current.is_some() || self.target.partial.is_some();
        has_received && !self.is_related() && self.target.source != Some(hex(&self.uuid))
    }

    /// Refuses the copy of another file system, which may be all that is left of that.
    pub(super) fn check_origin(&self) -> Result<(), String> {
        if !self.is_foreign() {
            return Ok(());
        }

        let doubt = if self.target.source.is_some() {
            ""
        } else {
            ", or of a deleted snapshot"
        };
        let age = match self.target.as_of {
            Some(time) => format!(", as of {}", show_time(time)),
            None => String::new(),
        };
        let way_back = if self.target.site().is_some() {
            "run 'pulsar replicate promote' there, and then 'pulsar replicate add' from there into \
             an empty file system here"
        } else {
            "run 'pulsar receive DIR --state' there, and then copy them with 'rsync -aHAXS \
             --exclude /.pulsar-receive'"
        };
        Err(format!(
            "it is not empty: it has the copy of another file system{doubt}{age}. To bring its \
             files back, {way_back}. 'pulsar replicate add --adopt --discard' makes it a copy of \
             this file system instead, and moves aside what it replaces"
        ))
    }

    /// Checks that a promoted target would take a stream. The target checks that too, but each try
    /// would cost a snapshot here.
    pub(super) fn check_role(&self) -> Result<(), String> {
        let is_restricted = self
            .target
            .place
            .as_ref()
            .is_some_and(|place| place.is_restricted);
        let leads_back = |site: &SiteReport| {
            site.in_this_role
                .iter()
                .any(|uuid| self.has(uuid) && !site.sent.contains(uuid))
        };

        match self.role() {
            None | Some(Role::Replica) => Ok(()),
            Some(Role::Promoted)
                if !is_restricted && self.target.site().is_some_and(leads_back) =>
            {
                Ok(())
            }
            Some(Role::Promoting | Role::Promoted) => Err(format!("the target says: {PROMOTED}")),
        }
    }

    /// Checks that the target can hold a copy. With `adopts`, it may have files that no stream has
    /// brought.
    pub(super) fn check_place(&self, adopts: bool) -> Result<(), String> {
        let TargetReport {
            current,
            partial,
            place,
            ..
        } = self.target;
        if let Some(why) = place.as_ref().and_then(|place| place.obstacle.as_ref()) {
            return Err(format!("the target says: {why}"));
        }

        if place
            .as_ref()
            .and_then(|place| place.site.as_ref())
            .is_some_and(|site| site.uuid == hex(&self.uuid))
        {
            return Err(
                "it lies in the file system that the replication copies; choose a directory \
                 outside"
                    .into(),
            );
        }

        let has_files = current.is_some()
            || partial.is_some()
            || place.as_ref().is_some_and(|place| !place.is_empty);
        if !has_files || self.is_related() || adopts {
            return Ok(());
        }

        if self.target.source == Some(hex(&self.uuid)) {
            return Err(format!(
                "it is not empty, and has no snapshot in common with this file system any more. \
                 After a loss here {COPY_BACK}. Then 'pulsar replicate verify --repair', or \
                 --adopt for a new replication, makes it equal to the source"
            ));
        }
        Err(
            "it is not empty, and has no snapshot of this file system; choose an empty directory, \
             or let --adopt make it equal to the source, which overwrites older files, and moves \
             the others aside"
                .into(),
        )
    }

    /// The identity of this replica's last whole state, if the target has sent that.
    pub(super) fn came_from_target(&self) -> Option<String> {
        let whole = hex(&self.own.last_whole()?.title.uuid);
        let is_its_own = self
            .target
            .current
            .as_ref()
            .is_none_or(|current| current.uuid != whole);
        (is_its_own && self.target.snapshots.iter().any(|id| id.uuid == whole)).then_some(whole)
    }

    /// Whether a plain order promotes this replica, because it leads to its source, which has ended
    /// its own replication.
    pub(super) fn turns_by_itself(&self) -> Result<bool, String> {
        let site = self
            .target
            .place
            .as_ref()
            .and_then(|place| place.site.as_ref());
        match self.came_from_target() {
            Some(whole) if site.is_some_and(|site| site.sent.contains(&whole)) => Err(
                "it is the source of this replica; 'pulsar replicate reverse' turns the direction"
                    .into(),
            ),
            whole => Ok(whole.is_some()),
        }
    }

    /// Whether this replica gets its runs from the target.
    pub(super) fn is_fed_by_target(&self) -> bool {
        let Some((whole, site)) = self.came_from_target().zip(self.target.site()) else {
            return false;
        };
        self.own.has_received_in_this_role() && site.sent.contains(&whole)
    }

    /// Checks that this file system may make the target its replica.
    pub(super) fn check_reversal(&self) -> Result<(), String> {
        let site = self.target.site().ok_or(
            "it is not the root of a file system on a cluster that knows replicas; check that the \
             file system is mounted there",
        )?;
        match site.role {
            _ if !self.is_related() => Err("it has no snapshot in common with this file system; \
                                            use 'pulsar replicate add'"
                .into()),
            Some(Role::Promoting | Role::Promoted)
                if !site.in_this_role.iter().any(|uuid| self.has(uuid)) =>
            {
                Err(format!("the target says: {PROMOTED}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that this replica has all data of its source, which has become read-only.
    pub(super) fn check_hand_over(&self) -> Result<(), String> {
        match self.came_from_target().zip(self.target.site()) {
            Some((whole, site)) if site.in_this_role.contains(&whole) => Ok(()),
            Some((_, site))
                if site.has_received_in_this_role && !self.own.has_received_in_this_role() =>
            {
                Err(
                    "both sites are replicas; run 'pulsar replicate reverse' THERE to move the \
                 programs, or 'pulsar replicate promote' here to keep them"
                        .into(),
                )
            }
            Some(_) => Err(
                "it is read-only now, but its last changes have not arrived here; run 'pulsar \
                     replicate run' there, and repeat this command. 'pulsar replicate promote' \
                     here would discard them"
                    .into(),
            ),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::{Origin, Title};
    use reports::replicas::PlaceReport;
    use reports::transfer::SnapshotId;

    fn uuids(numbers: &[u8]) -> Vec<String> {
        numbers.iter().map(|number| hex(&[*number; 16])).collect()
    }

    /// A file system that has received the snapshot 1.
    fn own(role: Option<Role>) -> Snapshots {
        let mut own = Snapshots::default();
        let origin = Origin::Received {
            dir: "/".into(),
            is_replica: true,
        };
        own.add(
            0,
            Title {
                uuid: [1; 16],
                origin,
                ..Title::default()
            },
        );
        own.sites.role = role;
        own
    }

    fn target(
        role: Option<Role>,
        snapshots: &[u8],
        in_this_role: &[u8],
        sent: &[u8],
    ) -> TargetReport {
        let site = SiteReport {
            uuid: hex(&[8; 16]),
            role,
            in_this_role: uuids(in_this_role),
            sent: uuids(sent),
            ..SiteReport::default()
        };
        TargetReport {
            snapshots: uuids(snapshots)
                .into_iter()
                .map(|uuid| SnapshotId {
                    name: String::new(),
                    uuid,
                })
                .collect(),
            place: Some(PlaceReport {
                is_root: true,
                site: Some(site),
                ..PlaceReport::default()
            }),
            ..TargetReport::default()
        }
    }

    fn pair<'a>(own: &'a Snapshots, target: &'a TargetReport) -> Pair<'a> {
        Pair {
            uuid: [7; 16],
            own,
            target,
        }
    }

    #[test]
    fn an_outdated_copy_may_have_lost_files() {
        let own_copy = TargetReport {
            source: Some(hex(&[7; 16])),
            ..target(None, &[2], &[], &[])
        };
        let why = pair(&own(None), &own_copy).check_place(false).unwrap_err();
        assert!(why.contains(COPY_BACK), "{why}");
    }

    #[test]
    fn a_foreign_directory_needs_adoption() {
        let own = own(None);
        let foreign = target(None, &[2], &[], &[]);
        let related = target(None, &[1], &[], &[]);
        assert_eq!(
            [false, true].map(|adopts| pair(&own, &foreign).check_place(adopts).is_ok()),
            [false, true]
        );
        assert_eq!(pair(&own, &related).check_place(false), Ok(()));
        assert!(
            Pair {
                uuid: [8; 16],
                ..pair(&own, &related)
            }
            .check_place(true)
            .is_err()
        );

        assert_eq!(
            pair(&own, &TargetReport::default()).check_place(false),
            Ok(())
        );
    }

    #[test]
    fn the_old_source_cannot_reverse() {
        let own = own(None);
        let promoted = Some(Role::Promoted);
        let checks = |target| {
            [
                pair(&own, &target).check_role().is_ok(),
                pair(&own, &target).check_reversal().is_ok(),
            ]
        };
        assert_eq!(checks(target(promoted, &[1, 2], &[2], &[])), [false, false]);
        assert_eq!(checks(target(promoted, &[1], &[1], &[1])), [false, true]);
        assert_eq!(checks(target(promoted, &[1], &[1], &[])), [true, true]);
    }

    #[test]
    fn a_replica_waits_for_the_last_changes() {
        let own = own(Some(Role::Replica));
        let demoted = Some(Role::Replica);
        assert!(
            pair(&own, &target(demoted, &[1], &[], &[1]))
                .check_hand_over()
                .is_err()
        );
        assert_eq!(
            pair(&own, &target(demoted, &[1], &[1], &[1])).check_hand_over(),
            Ok(())
        );

        let turns = |target| pair(&own, &target).turns_by_itself().ok();
        let targets = [
            target(None, &[1], &[], &[1]),
            target(None, &[1], &[], &[]),
            target(None, &[], &[], &[]),
        ];
        assert_eq!(targets.map(turns), [None, Some(true), Some(false)]);
    }
}
