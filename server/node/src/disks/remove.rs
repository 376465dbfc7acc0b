//! `node remove`, `disk remove` and `disk adopt`.

use crate::base::{Answers, find_node};
use crate::disks::DiskTopic;
use crate::redundancy::How;
use cluster::config::{Command, Config, Drainee};
use cluster::{DiskId, MirrorId, NodeId, VecSet, planner};
use failure::{Failure, Outcome, bail};
use reports::answer::Answer;
use reports::status::facts::NodeFacts;
use std::sync::Arc;

impl DiskTopic {
    /// Makes the disk of another node this one's. [`DiskTopic::add_device`] must follow. Returns
    /// the mirrors whose copies change.
    ///
    /// # Errors
    /// If the other node still uses it.
    pub async fn adopt(
        self: &Arc<Self>,
        disk: DiskId,
        uuid: [u8; 16],
        answers: &Answers,
    ) -> Outcome<VecSet<MirrorId>> {
        self.expect_disk(uuid);
        let node = self.base.cluster.local();
        let command = Command::DiskAdopt { disk, node };
        let adopted = self
            .redundancy
            .change(command, How::default(), answers)
            .await;
        adopted
            .map(Option::unwrap_or_default)
            .inspect_err(|_| self.disown(&uuid))
    }

    /// Removes a node. One that is up first gives its copies to the others.
    pub async fn node_remove(
        self: &Arc<Self>,
        name: &str,
        how: How,
        answers: &Answers,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        let config = self.base.config();
        let (id, info) = find_node(&config, name)?;
        let name = info.name.clone();
        if how.cancel {
            let stay = Command::NodeLeave {
                node: id,
                leave: false,
            };
            self.redundancy.change(stay, how, answers).await?;
            return Ok(format!("{name} stays in the cluster"));
        }

        let verb = if how.dry_run {
            "would remove"
        } else {
            "removing"
        };
        let text = format!("{verb} node {name} (number {}, at {})", id.0, info.addr);
        let _ = answers.send(Answer::Note { text }).await;

        if info.up {
            self.empty_and_remove_node(id, &name, how, answers).await
        } else {
            self.remove_absent_node(&config, id, &name, how, answers)
                .await
        }
    }

    /// Removes a node at once, and waits until the others have made its copies anew.
    async fn remove_absent_node(
        &self,
        config: &Config,
        id: NodeId,
        name: &str,
        how: How,
        answers: &Answers,
    ) -> Outcome<String> {
        let command = if how.accept_loss {
            planner::accepted_loss(config, Drainee::Node(id)).map_err(Failure::new)?
        } else {
            Command::NodeRemove {
                node: id,
                accept_loss: false,
            }
        };
        let Some(changed_mirrors) = self.redundancy.change(command, how, answers).await? else {
            return Ok("nothing was changed".into());
        };

        self.redundancy
            .follow(&changed_mirrors, answers, |_| true)
            .await;
        Ok(format!(
            "{name} is no longer a node of this cluster; its name and address are free"
        ))
    }

    /// Moves all copies off a node that is up, and waits until it has left.
    async fn empty_and_remove_node(
        &self,
        id: NodeId,
        name: &str,
        how: How,
        answers: &Answers,
    ) -> Outcome<String> {
        self.require_no_mounts_on(name, how).await?;

        let leave = Command::NodeLeave {
            node: id,
            leave: true,
        };
        if self.redundancy.change(leave, how, answers).await?.is_none() {
            return Ok("nothing was changed".into());
        }

        let is_me = id == self.base.cluster.local();
        // If this node itself leaves, its daemon exits when its disks are empty.
        let has_left =
            |config: &Config| !config.nodes.contains_key(&id) || (is_me && !config.has_copies(id));
        let is_leaving = |config: &Config| config.nodes.get(&id).is_none_or(|node| node.leaving);
        self.redundancy
            .follow_exit(
                Drainee::Node(id),
                &format!("the removal of {name}"),
                answers,
                is_leaving,
                has_left,
            )
            .await?;

        Ok(format!(
            "{name} is empty and no longer a node of this cluster; its daemon has stopped"
        ))
    }

    /// Fails if the node of this name has a file system mounted.
    async fn require_no_mounts_on(&self, name: &str, how: How) -> Outcome<()> {
        let mounted = self.mounts.mounted(|node, _| node == name).await?;
        if !mounted.is_empty() {
            let places = mounted.join(", ");
            if how.accept_loss {
                // Programs that wait for the lost copies keep these mounts busy.
                bail!(
                    "{name} is up, and has file systems mounted: {places}; '--accept-loss' \
                     applies only to a node that is down; if only a disk is lost, run 'pulsar \
                     disk remove DISK --accept-loss'; otherwise run 'pulsar stop' on {name}, and \
                     repeat this command on another node"
                );
            }
            bail!("{name} has file systems mounted: unmount {places} first");
        }
        Ok(())
    }

    /// Tells the user which device a number stands for, while `--cancel` can still keep it.
    async fn name_leaving_disk(&self, disk: DiskId, answers: &Answers) {
        let config = self.base.config();
        let Some(node) = config.node_of(disk) else {
            return;
        };
        let mut text = format!("removing disk {disk} of node {}", config.node_name(node));
        if config.serves(disk) {
            let replies = self.base.ask::<NodeFacts>(&[node], ()).await;
            let mut disks = replies.values().flat_map(|facts| &facts.disks.disks);
            if let Some((_, facts)) = disks.find(|(id, _)| *id == disk.0)
                && let Some(path) = &facts.path
            {
                text += &format!(" ({path})");
            }
        }
        let _ = answers.send(Answer::Note { text }).await;
    }

    /// Moves all copies off a disk, and removes it. With `how.cancel`, the disk stays instead. With
    /// `how.accept_loss`, an unreachable disk goes even if it has writes that no other disk has.
    pub async fn disk_remove(
        self: &Arc<Self>,
        disk: DiskId,
        how: How,
        answers: &Answers,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        if !how.cancel && !how.dry_run {
            self.name_leaving_disk(disk, answers).await;
        }
        if how.accept_loss && !how.cancel && has_stranded_writes(&self.base.config(), disk) {
            return self.accept_loss_of(disk, how, answers).await;
        }

        let leave = Command::DiskLeave {
            disk,
            leave: !how.cancel,
        };
        if self.redundancy.change(leave, how, answers).await?.is_none() {
            return Ok("nothing was changed".into());
        }

        if how.cancel {
            return Ok(format!("{disk} stays in the cluster"));
        }

        let has_left = |config: &Config| !config.disks.contains_key(&disk);
        self.redundancy
            .follow_exit(
                Drainee::Disk(disk),
                &format!("the removal of {disk}"),
                answers,
                |config| config.leaves(disk),
                has_left,
            )
            .await?;

        Ok(format!(
            "{disk} is empty and no longer a disk of this cluster; you can take it out"
        ))
    }

    /// Removes a disk at once, with the writes that only it has.
    async fn accept_loss_of(
        self: &Arc<Self>,
        disk: DiskId,
        how: How,
        answers: &Answers,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        let command = planner::accepted_loss(&self.base.config(), Drainee::Disk(disk))
            .map_err(Failure::new)?;
        let Some(changed_mirrors) = self.redundancy.change(command, how, answers).await? else {
            return Ok("nothing was changed".into());
        };
        self.redundancy
            .follow(&changed_mirrors, answers, |_| true)
            .await;
        Ok(format!(
            "{disk} is no longer a disk of this cluster; check the files as 'pulsar status' \
             says, and run 'pulsar disk add PATH', with --front SSD if {disk} had a front"
        ))
    }
}

/// Whether a disk is out of reach, and may have writes that no other disk has.
fn has_stranded_writes(config: &Config, disk: DiskId) -> bool {
    let needed = config.most_needed(disk);
    !config.serves(disk) && needed.is_some_and(|copy| copy.need.has_own_writes())
}
