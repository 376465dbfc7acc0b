//! The commands that give fronts to disks, move them, and replace a failed SSD.
//!
//! Excludes: the SSDs' space and their place in the settings (`ssds`).

use super::NewDisk;
use super::space::in_words;
use crate::commands::Commands;
use crate::control::disks::{FrontOrder, Wanted};
use crate::disks::labels;
use crate::disks::prepare::Tell;
use crate::disks::ssds::new_front_id;
use cluster::DiskId;
use failure::{Context, Outcome, bail};
use mirror::format::Geometry;
use mirror::format::halves::{BackLabel, front_blocks};
use mirror::{BlockDevice, FileDevice};
use node::Answers;
use reports::events::Kind;
use reports::rules::departures::refusal;
use reports::status::node_name;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The interval at which `--cancel` looks whether a move has begun or ended.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The back of a disk that is out of service.
pub(super) struct Stranded {
    id: DiskId,
    path: PathBuf,
    pub(super) label: BackLabel,
}

/// The size of the front that a new disk on a device gets.
async fn new_front_blocks(path: &Path) -> Outcome<u64> {
    let device = labels::open_soon(path, FileDevice::open_read_only).await;
    let device = device.context(|| format!("disk {}", path.display()))?;
    let first = Geometry::for_disk(device.blocks());
    Ok(first.map_or(0, |first| front_blocks(&first, first.data_blocks)))
}

impl Commands {
    pub(crate) async fn order_fronts(
        &self,
        order: FrontOrder,
        tell: &Tell,
        answers: &Answers,
    ) -> Outcome<String> {
        self.node.base.until_member().await?;
        let _announced = match order {
            FrontOrder::Cancel { disk } => return self.cancel_move(DiskId(disk)).await,
            FrontOrder::Move { disk, .. } => Some(self.ssds.announce_move(DiskId(disk))),
            _ => None,
        };

        let _turn = self.ssds.turn().await?;
        let outcome = match order {
            FrontOrder::Add {
                old,
                disk,
                ssd,
                class,
            } => {
                let new = NewDisk {
                    wanted: disk,
                    ssd: Some(ssd),
                    class,
                    old: old.map(DiskId),
                };
                self.add_or_replace(&new, tell).await
            }
            FrontOrder::Adopt { path, ssd, dry_run } => {
                return self.disk_adopt(&path, Some(&ssd), dry_run, answers).await;
            }
            FrontOrder::Move { disk, ssd } => self.move_front(DiskId(disk), ssd, tell).await,
            FrontOrder::ReplaceSsd { disk, ssd } => self.replace_ssd(DiskId(disk), ssd, tell).await,
            FrontOrder::Cancel { .. } => unreachable!("a cancel takes no turn"),
        };
        self.free_fronts().await;
        outcome
    }

    fn require_served_here(&self, id: DiskId) -> Outcome<()> {
        let config = self.node.config();
        let Some(disk) = config.disks.get(&id) else {
            bail!("there is no disk {id}; see 'pulsar disk list'");
        };
        if disk.node != self.node.cluster().local() {
            let name = node_name(&config, disk.node);
            bail!("{id} is a disk of node {name}: run this command there");
        }
        if disk.is_out() {
            bail!(
                "{id} is out of service, so its front cannot move. If its SSD has failed, run \
                 'pulsar disk replace-ssd {id} PATH'"
            );
        }
        Ok(())
    }

    async fn move_front(&self, id: DiskId, ssd: Option<Wanted>, tell: &Tell) -> Outcome<String> {
        self.require_served_here(id)?;
        let what = || format!("cannot move the front of {id}");
        let mirror = self.node.mirror();
        let present = mirror.front_of(id).map(|front| front.ssd().uuid());
        let blocks = mirror.front_blocks(id).context(what)?;

        let mut to = None;
        let mut text = format!("{id} has its log and tags on its own device again");
        if let Some(wanted) = ssd {
            let shown = wanted.path.display();
            let named = labels::read(&wanted.path).await;
            if named.is_some_and(|label| Some(label.uuid) == present) {
                return Ok(format!("{id} already has its front on {shown}"));
            }

            let checked = self.check_ssd(&wanted, blocks, None, tell).await?;
            let ssd = self.take_ssd(checked).await?;
            to = Some((ssd, new_front_id()?));
            text = format!("{id} now has its front ({}) on {shown}", in_words(blocks));
        } else if present.is_none() {
            return Ok(format!("{id} has no front"));
        }

        let progress = |done, total| tell("moving the log and the tags", done, total);
        mirror.move_front(id, to, &progress).await.context(what)?;
        let event = format!("disk {text}");
        self.node.events().inform(Kind::Daemon, event);
        Ok(text)
    }

    /// Cancels a move as soon as it has begun, and waits until its command has freed the new front.
    async fn cancel_move(&self, id: DiskId) -> Outcome<String> {
        let mut has_cancelled = false;
        while self.ssds.has_move(id) {
            has_cancelled |= self.node.mirror().cancel_move(id).await;
            tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
        }

        if !has_cancelled {
            self.require_served_here(id)?;
            bail!("the front of {id} is not moving; 'pulsar disk list' shows its place");
        }
        Ok(format!("the front of {id} stays where it was"))
    }

    /// Finds the backs of this node's disks that are out of service.
    async fn stranded(&self) -> Outcome<Vec<Stranded>> {
        let config = self.node.config();
        let mut stranded = Vec::new();
        for (id, disk) in &config.disks {
            if disk.node != self.node.cluster().local() || !disk.is_out() {
                continue;
            }
            let listed = self.path_of(&disk.uuid).await?;
            if let Some((path, found)) = labels::find(config.cluster, disk.uuid, listed).await
                && let Some(label) = found.back()
            {
                stranded.push(Stranded {
                    id: *id,
                    path,
                    label,
                });
            }
        }
        Ok(stranded)
    }

    /// Finds the backs that have lost the same SSD as a disk. Refuses if the cluster needs one.
    pub(super) async fn backs_to_rebuild(&self, id: DiskId) -> Outcome<Vec<Stranded>> {
        if self.require_served_here(id).is_ok() {
            bail!(
                "{id} works; to move its front to another SSD, run 'pulsar disk front {id} PATH'"
            );
        }
        self.node.disks.replaceable(id)?;
        let mut backs = self.stranded().await?;
        let Some(named) = backs.iter().find(|back| back.id == id) else {
            bail!(
                "{id} has no front, or its own device does not answer; run 'pulsar disk replace \
                 {id} PATH', with --front for a front"
            );
        };
        let failed = named.label.ssd;
        backs.retain(|back| back.label.ssd == failed);

        let config = self.node.config();
        if let Some(copy) = backs.iter().find_map(|back| config.most_needed(back.id)) {
            return Err(refusal(&config, copy));
        }
        Ok(backs)
    }

    /// Data without its tags is useless. So each back becomes a new disk that replaces the old one.
    async fn replace_ssd(&self, id: DiskId, ssd: Wanted, tell: &Tell) -> Outcome<String> {
        let backs = self.backs_to_rebuild(id).await?;
        let config = self.node.config();
        let mut blocks = 0;
        for Stranded { path, .. } in &backs {
            blocks += new_front_blocks(path).await?;
        }
        let checked = self.check_ssd(&ssd, blocks, None, tell).await?;
        self.take_ssd(checked).await?;

        let mut lines = Vec::new();
        for Stranded { id, path, .. } in backs {
            let disk = Wanted {
                path,
                size: None,
                overwrite: true,
                // A file keeps the space that it has.
                sparse: true,
            };
            let new = NewDisk {
                wanted: disk,
                ssd: Some(ssd.clone()),
                class: config.class_of(id),
                old: Some(id),
            };
            let replaced = self.add_or_replace(&new, tell).await;
            lines.push(replaced.context(|| format!("cannot give {id} a new front"))?);
        }
        Ok(lines.join("\n"))
    }
}
