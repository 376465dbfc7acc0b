//! The daemon's part of `disk add` and `disk replace`. The daemon runs its checks before it
//! formats the device. The cluster checks again, because it may have changed meanwhile.

use super::inherit::Predecessor;
use super::space::in_words;
use crate::commands::Commands;
use crate::control::disks::Wanted;
use crate::disks::contents::{self, Contents, is_same};
use crate::disks::judge::{Verdict, judge_on_node};
use crate::disks::labels::Labels;
use crate::disks::prepare::{Candidate, Tell};
use crate::disks::{backing, labels, prepare};
use crate::settings::{DiskSetting, Settings, remove_disk};
use cluster::DiskId;
use cluster::config::{Applied, Class, ClassCommand, Command, Config, Drainee, PoolCommand};
use consensus::shell::identity;
use failure::{Context, Failure, Outcome, bail};
use mirror::{BlockDevice, FileDevice, OpenDisk};
use node::Device;
use reports::outdated_copies;
use reports::rules::sole_copies::{describe_stranded, keeping_sole_copies, left_behind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A disk that an administrator adds, alone or in place of a failed one.
pub(crate) struct NewDisk {
    pub(crate) wanted: Wanted,
    /// The SSD for its front.
    pub(crate) ssd: Option<Wanted>,
    /// Its class, if the administrator has named one.
    pub(crate) class: Option<Class>,
    /// The failed disk that it replaces.
    pub(crate) old: Option<DiskId>,
}

/// A disk that has joined the cluster.
struct Taken {
    uuid: [u8; 16],
    /// Its formatted size, in words.
    size: String,
    /// Why it has no front, although its predecessor had one.
    why_no_front: Option<String>,
}

/// Checks whether the cluster would accept a disk, and would let it replace another one.
fn ask(config: &Config, add: &Command, old: Option<DiskId>) -> Outcome<()> {
    let mut config = config.clone();
    let mut answer = config.apply(add);
    if let Applied::Disk(new) = answer
        && let Some(old) = old
    {
        let replace = keeping_sole_copies(&config, Command::DiskReplace { old, new });
        answer = config.apply(&replace);
        // Only this trial has given the disk a name.
        if matches!(answer, Applied::Refused(_))
            && let kept = left_behind(&config, Drainee::Disk(old))
            && let Some(fault) = config.fault_of_replacement(old, new, &kept)
        {
            bail!("the new disk {fault}");
        }
    }
    match answer {
        Applied::Refused(why) => Err(Failure::new(why)),
        _ => Ok(()),
    }
}

impl Commands {
    pub(crate) async fn add_or_replace(&self, new: &NewDisk, tell: &Tell) -> Outcome<String> {
        backing::refuse_pulsar(&new.wanted.path).await?;
        match new.old {
            None => self.disk_add(new, tell).await,
            Some(old) => self.disk_replace(old, new, tell).await,
        }
    }

    /// Finds a disk of this node by its identity, if the cluster uses it.
    fn disk_in_use(&self, uuid: &[u8; 16]) -> Option<DiskId> {
        let node = self.node.cluster().local();
        let config = self.node.config();
        config
            .disks
            .iter()
            .find(|(_, disk)| disk.node == node && disk.uuid == *uuid && !disk.is_out())
            .map(|(id, _)| *id)
    }

    async fn disk_add(&self, new: &NewDisk, tell: &Tell) -> Outcome<String> {
        let wanted = &new.wanted;
        let label = labels::read(&wanted.path).await;
        if let Some(id) = label.and_then(|label| self.disk_in_use(&label.uuid)) {
            let advice = match &new.ssd {
                Some(ssd) => format!("; run 'pulsar disk front {id} {}'", ssd.path.display()),
                None => String::new(),
            };
            bail!(
                "{} is already disk {id} of this node{advice}",
                wanted.path.display()
            );
        }

        let Taken { uuid, size, .. } = self.take(new, None, tell).await?;
        let class = self.node.disks.describe_class(&uuid);
        let path = wanted.path.display();
        Ok(format!(
            "{path} ({size}) is now part of the cluster. File systems use it at once, unless \
             they have a fixed size{class}"
        ))
    }

    async fn disk_replace(&self, old: DiskId, new: &NewDisk, tell: &Tell) -> Outcome<String> {
        let wanted = &new.wanted;
        let failed = self.node.disks.replaceable(old)?;
        let _replacing = self.node.redundancy.begin_replacement();
        let predecessor = self.predecessor(old, failed);
        let old_path = self.path_of(&failed).await?;
        let label = labels::read(&wanted.path).await;
        let config = self.node.config();
        let own = label.as_ref().filter(|label| !label.is_ssd());
        if own.is_some_and(|label| label.uuid == failed) {
            if let Verdict::Never(why) = judge_on_node(&config, config.cluster, failed) {
                bail!("disk {}: {why}", wanted.path.display());
            }
            if !wanted.overwrite {
                bail!(
                    "{} has the data of {old} itself. To erase that and fill the disk again, add \
                     --overwrite",
                    wanted.path.display()
                );
            }
            // The daemon keeps a failed disk open.
            self.node.disks.close_device(&failed).await;
        }

        let added = label.filter(|label| self.disk_in_use(&label.uuid).is_some());
        let mut why_no_front = None;
        let uuid = match added {
            Some(label) if new.ssd.is_some() && label.back().is_none() => bail!(
                "{} is already a disk of this node; omit --front, and run 'pulsar disk front' \
                 afterwards",
                wanted.path.display()
            ),
            Some(label) => {
                let disk = self.disk_in_use(&label.uuid);
                if let Some((disk, class)) = disk.zip(new.class) {
                    let command = PoolCommand::Classes(ClassCommand::SetDisk(disk, class));
                    self.node.base.propose(Command::Pool(command)).await?;
                }
                label.uuid
            }
            None => {
                let taken = self.take(new, Some(&predecessor), tell).await?;
                why_no_front = taken.why_no_front;
                taken.uuid
            }
        };

        let warnings = outdated_copies::given_up_with(&self.node.config(), old);
        self.node.disks.replace_disk(old, &uuid).await?;
        // A disk that stays for its sole copies must be able to return.
        let stranded = describe_stranded(&self.node.config(), Drainee::Disk(old));
        if stranded.is_none()
            && let Some(path) = self.listed_path(&failed)?.or(old_path)
        {
            self.forget(&path, &failed)?;
        }

        let path = wanted.path.display();
        let class = self.node.disks.describe_class(&uuid);
        let front = match self.disk_in_use(&uuid) {
            Some(id) => self.describe_front(id, &predecessor, why_no_front),
            None => String::new(),
        };
        let copies = match stranded {
            Some(_) => "the copies that other disks have too",
            None => "all its copies",
        };
        let mut lines = vec![format!(
            "{path} replaces {old} and receives {copies}; 'pulsar status' shows the \
             progress{class}{front}"
        )];
        lines.extend(stranded);
        lines.extend(warnings);
        Ok(lines.join("\n"))
    }

    /// Checks a disk, formats it, and adds it to the cluster.
    async fn take(
        &self,
        new: &NewDisk,
        predecessor: Option<&Predecessor>,
        tell: &Tell,
    ) -> Outcome<Taken> {
        let wanted = &new.wanted;
        let ssd = new.ssd.as_ref();
        let old = new.old;
        let what = || format!("disk {}", wanted.path.display());
        self.node.base.until_member().await?;
        let config = self.node.config();
        let node = self.node.cluster().local();
        self.refuse_ssd(&wanted.path, ssd).await?;
        let mut checked = prepare::check(wanted, tell, |label| self.judge_device(label)).await;
        // One option erases both devices, so the refusal that suggests it must describe both.
        if let Err(refusal) = &mut checked
            && let Some(ssd) = ssd
            && let Some(warning) = self.warn_of_contents(&ssd.path).await
        {
            refusal.message = format!("{}\n{warning}", refusal.message);
        }
        let disk = checked?;

        let uuid = identity::random().context(what)?;
        ask(
            &config,
            &Command::DiskAdd {
                node,
                uuid,
                blocks: disk.data_blocks(),
            },
            old,
        )?;

        // A new disk that cannot write fails here, before it inherits the old front's place.
        let named = self.format(&disk, uuid, ssd, old, tell).await?;
        let mut inherited = Ok(None);
        if named.is_none()
            && let Some(predecessor) = predecessor
        {
            inherited = self.inherit_front(&disk, uuid, predecessor, tell).await;
        }
        let halves = match &inherited {
            Ok(Some(front)) => Some(front.halves.clone()),
            Ok(None) => named,
            Err(_) => self.format(&disk, uuid, None, old, tell).await?,
        };

        let mut size = disk.size();
        if halves.is_some() {
            size = format!("{size}, with a front of {}", in_words(disk.front_blocks()));
        }
        self.put_in_service(disk, uuid, halves, new.class, old)
            .await?;
        Ok(Taken {
            uuid,
            size,
            why_no_front: inherited.err().map(|failure| failure.message),
        })
    }

    /// Adds a formatted disk to the settings and to the cluster.
    async fn put_in_service(
        &self,
        disk: Candidate,
        uuid: [u8; 16],
        halves: Option<Arc<dyn BlockDevice>>,
        class: Option<Class>,
        old: Option<DiskId>,
    ) -> Outcome<()> {
        let config = self.node.config();
        let settings = Settings::load(&self.config)?;
        self.list_device(&disk.path, uuid)?;
        let path = disk.path.clone();
        let blocks = disk.data_blocks();
        let what = || format!("disk {}", path.display());
        let name = path.display().to_string();
        self.node.disks.disk_forgotten(&name);

        let options = settings.mirror_options();
        let added = async {
            let whole: Arc<dyn BlockDevice> = disk.keep();
            let disk = OpenDisk::open(halves.unwrap_or(whole), config.cluster, options)
                .await
                .context(what)?;
            self.node.disks.intend_class(uuid, class, old);
            self.node
                .disks
                .add_device(Device {
                    name,
                    uuid,
                    blocks,
                    disk,
                })
                .await
        };
        if let Err(e) = added.await {
            remove_disk(&self.config, &path)?;
            return Err(e);
        }
        Ok(())
    }

    /// Says what a device would lose if it became an SSD for fronts.
    async fn warn_of_contents(&self, path: &Path) -> Option<String> {
        let label = labels::read(path).await;
        if label.is_some_and(|label| self.ssds.find(label.uuid).is_some()) {
            return None;
        }

        let opened = labels::open_soon(path, FileDevice::open_read_only).await;
        let device = opened.ok()?;
        match contents::look(path, &device).await.ok()? {
            Contents::Free => None,
            Contents::Pulsar(_, text) | Contents::Other(text) => Some(format!(
                "the SSD {} holds {text}, and --overwrite applies to it too",
                path.display()
            )),
        }
    }

    /// Refuses a new disk on a device that holds fronts, or is about to.
    async fn refuse_ssd(&self, path: &Path, ssd: Option<&Wanted>) -> Outcome<()> {
        let label = labels::read(path).await;
        let has_fronts = label.is_some_and(|label| self.ssds.find(label.uuid).is_some());
        if has_fronts || ssd.is_some_and(|ssd| is_same(path, &ssd.path)) {
            bail!(
                "{} cannot both hold fronts and be a disk; give the SSD one partition for each use",
                path.display()
            );
        }
        Ok(())
    }

    /// Formats a new disk. If it gets a front, returns both halves as one device.
    async fn format(
        &self,
        disk: &Candidate,
        uuid: [u8; 16],
        ssd: Option<&Wanted>,
        old: Option<DiskId>,
        tell: &Tell,
    ) -> Outcome<Option<Arc<dyn BlockDevice>>> {
        // Until it is a member, the node may go back to a release that refuses the new label.
        self.node.base.until_member().await?;
        let cluster = self.node.config().cluster;
        let Some(wanted) = ssd else {
            disk.label(cluster, uuid, tell).await?;
            return Ok(None);
        };
        let checked = self
            .check_ssd(wanted, disk.front_blocks(), old, tell)
            .await?;
        let ssd = self.take_ssd(checked).await?;
        let halves = disk.label_with_front(&ssd, cluster, uuid, tell).await?;
        Ok(Some(halves))
    }

    /// The path of a disk in the settings. If no path has its label, this is the only path without
    /// a known label, if there is exactly one.
    pub(crate) async fn path_of(&self, uuid: &[u8; 16]) -> Outcome<Option<PathBuf>> {
        let settings = Settings::load(&self.config)?;
        let known = Labels::load(&settings.state_dir);
        let mut unknown = Vec::new();
        for DiskSetting { path } in settings.disks {
            let found = match known.of(&path) {
                Some(found) => Some(found),
                None => labels::read(&path).await.map(|label| label.uuid),
            };
            match found {
                Some(found) if found == *uuid => return Ok(Some(path)),
                Some(_) => {}
                None => unknown.push(path),
            }
        }

        Ok(unknown.pop().filter(|_| unknown.is_empty()))
    }
}
