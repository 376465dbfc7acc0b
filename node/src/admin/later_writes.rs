//! Keeps a node or a disk in the cluster while it may have writes that a restore has taken from
//! the others. The configuration calls its copies stale, so a removal would seem to cost nothing.

use crate::failure::{Outcome, bail};
use crate::node::Node;
use crate::report::status::node_name;
use cluster::NodeId;
use cluster::config::{Command, Config, Drainee, PoolCommand};

impl Node {
    /// Refuses a command that would give such writes up, or would wait for ever to move them.
    pub(super) fn protect_later_writes(&self, config: &Config, command: &Command) -> Outcome<()> {
        match *command {
            Command::NodeRemove { node, accept_loss } if !accept_loss => {
                self.require_same_history(config, node)?;
                require_resolved(config, Drainee::Node(node))?;
                require_compared(config, node)
            }
            Command::NodeLeave { node, leave: true } => {
                require_resolved(config, Drainee::Node(node))
            }
            Command::DiskLeave { disk, leave: true } => {
                require_resolved(config, Drainee::Disk(disk))
            }
            Command::Pool(PoolCommand::Drain(drainee, true)) => require_resolved(config, drainee),
            _ => Ok(()),
        }
    }

    fn require_same_history(&self, config: &Config, node: NodeId) -> Outcome<()> {
        let others = self.cluster.findings().split;
        if others.iter().any(|other| other.node == node) {
            bail!(
                "{} runs on the other side of a split, and may have files that this side lacks; \
                 choose a side as 'pulsar status' says, or add --accept-loss to give them up",
                node_name(config, node)
            );
        }
        Ok(())
    }
}

/// Checks that no copy on a node or a disk waits for `fs resolve`.
fn require_resolved(config: &Config, drainee: Drainee) -> Outcome<()> {
    for (id, fs) in &config.filesystems {
        for (_, disk) in config.copies_ahead(*id) {
            if config.covers(drainee, disk) {
                bail!(
                    "disk {disk} has writes to {} that the other copies lack; first choose a side \
                     with 'pulsar fs resolve', as 'pulsar status' says",
                    fs.name
                );
            }
        }
    }
    Ok(())
}

fn require_compared(config: &Config, node: NodeId) -> Outcome<()> {
    let mut held = config.rollbacks.held.keys();
    if held.any(|(_, disk)| config.node_of(*disk) == Some(node)) {
        bail!(
            "{} may have writes that a restore has taken from the other nodes; bring it or its \
             disks back, or add --accept-loss to give them up",
            node_name(config, node)
        );
    }
    Ok(())
}
