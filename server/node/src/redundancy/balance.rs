//! `pulsar balance`: spreads the copies evenly over the disks.

use crate::redundancy::RedundancyTopic;
use cluster::config::{Command, Config, MemberState, PoolCommand};
use cluster::{BLOCK_SIZE, DiskId, planner};
use failure::Outcome;
use reports::answer::TaskAction;
use reports::consequences::effects_on_copies;
use reports::size::human;
use reports::status::node_name;

impl RedundancyTopic {
    /// Stops or continues the balancing, if the action says so.
    pub async fn balance(&self, action: TaskAction) -> Outcome<()> {
        self.base.until_member().await?;
        if action != TaskAction::Status {
            let is_stopped = action == TaskAction::Stop;
            let command = Command::Pool(PoolCommand::StopBalance(is_stopped));
            self.base.propose(command).await?;
        }
        Ok(())
    }
}

/// The size of the copies on a disk.
fn used_bytes(config: &Config, disk: DiskId) -> u64 {
    let mut bytes = 0;
    for mirror in config.mirrors.values() {
        if mirror.members.iter().any(|copy| copy.disk == disk) {
            bytes += mirror.backed_blocks() * BLOCK_SIZE as u64;
        }
    }
    bytes
}

/// Describes each disk whose load differs between two configurations.
fn changing_disks(before: &Config, after: &Config) -> Vec<String> {
    let mut lines = Vec::new();
    for (id, disk) in &before.disks {
        let old = used_bytes(before, *id);
        let new = used_bytes(after, *id);
        if old != new {
            let node = node_name(before, disk.node);
            lines.push(format!(
                "disk {id} on {node} goes from {} to {}",
                human(old),
                human(new)
            ));
        }
    }
    lines
}

/// Describes the moves that the balancing has yet to make. This takes long in a large cluster.
pub fn describe_balance(mut config: Config) -> String {
    let balanced = planner::balanced(&config);

    // A copy that is still being filled counts as a move that has yet to happen.
    for mirror in config.mirrors.values_mut() {
        mirror
            .members
            .retain(|copy| !matches!(copy.state, MemberState::Syncing { .. }));
    }

    let state = if config.pool.is_stopped {
        "balancing is stopped; 'pulsar balance start' continues it"
    } else if !balanced.is_at_rest() {
        return "balancing waits for other nodes or moves; see 'pulsar status'".into();
    } else if balanced.mirrors == config.mirrors {
        "the nodes and their disks are in balance"
    } else {
        "balancing runs, and every block keeps all its copies meanwhile"
    };
    [
        vec![state.into()],
        effects_on_copies(&config, &balanced),
        changing_disks(&config, &balanced),
    ]
    .concat()
    .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::{DiskId, FsId};
    use reports::testing::three;

    #[test]
    fn balancing_announces_no_revert() {
        let mut config = three();
        for (id, mirror) in &mut config.mirrors {
            for (copy, disk) in mirror.members.iter_mut().zip([DiskId(1), DiskId(2)]) {
                copy.disk = disk;
                copy.map =
                    cluster::config::CopyMap::contiguous(u64::from((id.0 - 1) * mirror.blocks));
            }
        }
        config.pool.limits.insert(FsId(1), None);
        config.pool.is_stopped = true;

        let text = describe_balance(config);
        assert!(text.contains("new copies on n3"), "{text}");
        assert!(!text.contains("reverts"), "{text}");
    }
}
