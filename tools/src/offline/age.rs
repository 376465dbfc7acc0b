//! Says how old the state on the given disks is, and why the cluster may have had a later one.
//!
//! Disks cannot prove that they are the newest: an image from last year looks like one from today.
//! So the commands always print the epochs, and a *doubt* is a reason that the disks themselves
//! give.

use cluster::config::{Config, FsInfo, Member, MemberState};
use cluster::{DiskId, Epoch, NodeId, VecMap, VecSet};
use reports::status::node_name;
use std::ops::Range;
use std::path::PathBuf;

/// The facts that a given disk states about itself.
#[derive(Clone, Debug)]
pub(super) struct Given {
    pub path: PathBuf,
    /// The last epoch in whose recovery the disk took part. Old formats do not record it.
    pub epoch: Option<Epoch>,
    /// Whether the disk may lack acknowledged writes.
    pub has_damaged_log: bool,
}

/// Names the epoch of the configuration and of each disk, and the disks that were not given.
pub(super) fn describe(config: &Config, given: &VecMap<DiskId, Given>) -> Vec<String> {
    let disks = config.disks.keys().map(|id| {
        let state = match given.get(id) {
            None => "not given".into(),
            Some(Given {
                path,
                epoch,
                has_damaged_log,
            }) => format!(
                "{}, last used in {}{}",
                path.display(),
                epoch.map_or_else(
                    || "an unknown epoch".into(),
                    |epoch| format!("epoch {}", epoch.0)
                ),
                if *has_damaged_log {
                    ", with a damaged log"
                } else {
                    ""
                }
            ),
        };
        format!("  {}: {state}", disk_name(config, *id))
    });
    [format!(
        "these disks show cluster {} in epoch {}",
        config.name, config.epoch.0
    )]
    .into_iter()
    .chain(disks)
    .collect()
}

/// The reasons why a file system may have acknowledged writes that the given disks lack.
pub(super) fn doubts(config: &Config, given: &VecMap<DiskId, Given>, fs: &FsInfo) -> Vec<String> {
    let mut doubts = VecSet::new();
    let mut absent = VecSet::new();
    for mirror in fs.mirrors.iter().filter_map(|id| config.mirrors.get(id)) {
        let current = mirror
            .members
            .iter()
            .filter(|copy| copy.state == MemberState::InSync);
        let (here, elsewhere): (Vec<&Member>, Vec<&Member>) =
            current.partition(|copy| given.contains_key(&copy.disk));
        absent.extend(elsewhere.iter().map(|copy| copy.disk));

        // Each current copy has all acknowledged writes, so one without a flaw is enough.
        let flaws: Option<Vec<String>> = here
            .iter()
            .map(|copy| flaw(config, copy.disk, &given[&copy.disk]))
            .collect();
        doubts.extend(flaws.into_iter().flatten());
    }

    let mut doubts = Vec::from_iter(doubts);
    if !absent.is_empty() && others_have_majority(config, given) {
        let absent: Vec<String> = absent
            .into_iter()
            .map(|disk| disk_name(config, disk))
            .collect();
        doubts.push(format!(
            "the other nodes may have continued after epoch {}, so these files may be old; if you \
             can, also name {}",
            config.epoch.0,
            absent.join(", ")
        ));
    }

    doubts
}

/// Why a disk may lack writes, although the configuration calls its copies current.
fn flaw(config: &Config, disk: DiskId, given: &Given) -> Option<String> {
    let name = disk_name(config, disk);
    if given.has_damaged_log {
        return Some(format!(
            "the log of {name} is damaged, so files may lack their last changes"
        ));
    }
    let Range { start, end } = epochs_lacking(config, disk, given)?;
    Some(format!(
        "{name} is an old image: it ends in epoch {}, but the cluster used it in epoch {}",
        start.0, end.0
    ))
}

/// If a disk is an old image: from its last epoch to the last one in which the cluster used it.
pub(super) fn epochs_lacking(config: &Config, disk: DiskId, given: &Given) -> Option<Range<Epoch>> {
    let expected = config.nodes.get(&config.node_of(disk)?)?.recovered;
    let last = given.epoch.filter(|epoch| *epoch < expected)?;
    Some(last..expected)
}

/// Whether the cluster could begin an epoch that leaves no trace on the given disks.
fn others_have_majority(config: &Config, given: &VecMap<DiskId, Given>) -> bool {
    // A node keeps voting after its disk has left the service.
    let in_service = given
        .keys()
        .filter_map(|id| config.disks.get(id))
        .filter(|disk| !disk.is_out());
    let witnesses: VecSet<NodeId> = in_service.map(|disk| disk.node).collect();
    let voters = config
        .nodes
        .iter()
        .filter(|(_, node)| node.voter)
        .map(|(id, _)| id);
    2 * voters.clone().filter(|id| !witnesses.contains(id)).count() > voters.count()
}

fn disk_name(config: &Config, disk: DiskId) -> String {
    format!(
        "disk {disk} of {}",
        node_name(config, config.node_of(disk).unwrap_or_default())
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::FsId;
    use cluster::config::DiskHealth;
    use reports::testing::three;

    fn given(disks: &[u32]) -> VecMap<DiskId, Given> {
        let disk = Given {
            path: "/dev/sdb".into(),
            epoch: Some(Epoch(7)),
            has_damaged_log: false,
        };
        disks.iter().map(|id| (DiskId(*id), disk.clone())).collect()
    }

    fn said(config: &Config, given: &VecMap<DiskId, Given>) -> String {
        doubts(config, given, &config.filesystems[&FsId(1)]).join("\n")
    }

    #[test]
    fn an_absent_majority_raises_a_doubt() {
        let mut config = three();
        assert_eq!(said(&config, &given(&[1, 2])), "");
        assert!(said(&config, &given(&[1])).ends_with("also name disk d2 of n2, disk d3 of n3"));
        config.disks.get_mut(&DiskId(2)).unwrap().health = DiskHealth::Failed;
        assert!(said(&config, &given(&[1, 2])).contains("may have continued"));
        assert_eq!(said(&config, &given(&[1, 2, 3])), "");
    }

    #[test]
    fn one_flawless_copy_is_enough() {
        let config = three();
        let mut disks = given(&[1, 2, 3]);
        disks.get_mut(&DiskId(1)).unwrap().has_damaged_log = true;
        assert_eq!(said(&config, &disks), "");
        disks.get_mut(&DiskId(2)).unwrap().epoch = Some(Epoch(6));
        let said = said(&config, &disks);
        assert!(
            said.contains("log of disk d1 of n1 is damaged")
                && said.contains("disk d2 of n2 is an old image"),
            "{said}"
        );
    }
}
