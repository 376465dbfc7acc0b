//! Creates a file system.

use crate::base::Answers;
use crate::space::SpaceTopic;
use cluster::config::{Choice, Command, Sizing};
use cluster::planner::{self, NewFs};
use cluster::{BLOCK_SIZE, Config, FsId};
use failure::{Context, Failure, Outcome, bail};
use fs::{FileSystem, FormatParams};
use reports::size::human;

/// How a new file system gets its space. Sizes are in bytes.
#[derive(Clone, Copy)]
pub enum Space {
    /// It takes space as it fills, up to a limit.
    Pooled(Option<u64>),
    /// It takes this much at once, or everything.
    Reserved(Option<u64>),
    /// It takes everything except the space for a lost node's copies.
    WithSpare,
}

/// Gives a new file system its size, and plans its first mirrors.
fn plan_creation(config: &Config, new: &NewFs, space: Space) -> Outcome<Command> {
    let blocks = |bytes: Option<u64>| bytes.map(|bytes| bytes.div_ceil(BLOCK_SIZE as u64));
    let mut new = new.clone();
    new.sizing = match space {
        Space::Pooled(limit) => Sizing::Pooled(blocks(limit)),
        Space::Reserved(size) => Sizing::Reserved(blocks(size)),
        Space::WithSpare => {
            // The planner's own reasons for a refusal come before the lack of a spare.
            planner::creation(config, &new).map_err(Failure::new)?;
            let Some(size) = config.size_with_spare(&new) else {
                let copies = new.copies;
                let nodes = u32::from(copies) + 1;
                bail!(
                    "--spare with {copies} copies needs disks with free space on {nodes} running \
                     nodes, so that one of them can be lost"
                );
            };
            Sizing::Reserved(Some(size))
        }
    };
    planner::creation(config, &new).map_err(Failure::new)
}

impl SpaceTopic {
    /// Describes a new file system, except for its size. `spread` is the label in which the nodes
    /// of its copies must differ, and `choice` names its classes of disks.
    async fn new_fs(
        &self,
        name: &str,
        copies: u8,
        spread: Option<String>,
        choice: Choice,
    ) -> Outcome<NewFs> {
        self.base.until_member().await?;
        if choice != Choice::default() {
            self.redundancy.require_classes().await?;
        }

        Ok(NewFs {
            name: name.into(),
            uuid: self.base.host.random(),
            copies,
            sizing: Sizing::Reserved(None),
            spread,
            choice,
        })
    }

    /// Takes the empty space of other file systems back, if [`SpaceTopic::mkfs`] needs it. That
    /// call gives the reason if it still cannot succeed.
    pub async fn find_space_for_fs(
        &self,
        name: &str,
        copies: u8,
        space: Space,
        spread: Option<String>,
        choice: Choice,
        answers: &Answers,
    ) -> Outcome<()> {
        let new = self.new_fs(name, copies, spread, choice).await?;
        if self.base.config().fs_named(name).is_none() {
            let fits = |config: &Config| plan_creation(config, &new, space).is_ok();
            let takes_all = matches!(space, Space::Reserved(None) | Space::WithSpare);
            let finding = self.redundancy.find_space(fits, takes_all, false, answers);
            Box::pin(finding).await;
        }
        Ok(())
    }

    /// Adds a file system to the configuration, without formatting it.
    async fn create(&self, new: NewFs, space: Space) -> Outcome<FsId> {
        let name = &new.name;
        let created_id = |config: &Config| {
            config
                .filesystems
                .iter()
                .find(|(_, fs)| fs.uuid == new.uuid)
                .map(|(id, _)| *id)
        };
        self.redundancy
            .carry_out(
                |config| plan_creation(config, &new, space),
                |config| created_id(config).is_some(),
            )
            .await?;
        created_id(&self.base.config()).ok_or_else(|| {
            Failure::new(format!(
                "this node does not know file system {name} yet; try again"
            ))
        })
    }

    /// Creates a file system. If an earlier mkfs was interrupted, completes it.
    pub async fn mkfs(
        &self,
        name: &str,
        copies: u8,
        space: Space,
        spread: Option<String>,
        choice: Choice,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        let interrupted = self
            .base
            .config()
            .fs_named(name)
            .filter(|(_, info)| !info.formatted)
            .map(|(id, _)| id);
        let id = match interrupted {
            Some(id) => id,
            None => {
                let new = self.new_fs(name, copies, spread, choice).await?;
                self.create(new, space).await?
            }
        };
        let config = self.base.config();
        let Some(info) = config.filesystems.get(&id) else {
            bail!("this node does not know file system {name} yet; try again")
        };

        let hash_key = self.base.host.random();
        let now = fs::Time::from_nanos(self.base.host.wall_ns());
        let params = FormatParams {
            uuid: info.uuid,
            hash_key,
            label: name.into(),
            uid: 0,
            gid: 0,
            mode: 0o755,
            now,
        };
        FileSystem::format(&self.base.sld.disk(id), &params)
            .await
            .context(|| format!("cannot create file system {name}"))?;
        self.base.propose(Command::FsFormatted { fs: id }).await?;

        let blocks = config.size_of_part(id.into()) + config.space_promised_to(id);
        let size = human(blocks * BLOCK_SIZE as u64);
        let size = if config.limit_of(id).is_some() {
            format!("up to {size} from the pool")
        } else {
            format!("{size} reserved")
        };
        let copies = if info.copies == 1 {
            "1 copy".into()
        } else {
            format!("{} copies", info.copies)
        };
        let classes = describe_choice(&config, id, name);
        Ok(format!(
            "created file system {name}: {size}, {copies} of every block; mount it with 'mount -t \
             pulsarfs {name} DIR'{classes}"
        ))
    }
}

/// Describes the classes of disks that a new file system uses. Each line begins with a newline, so
/// that the text can follow another message. It is empty if there is nothing to say.
fn describe_choice(config: &Config, fs: FsId, name: &str) -> String {
    let choice = config.choice_of(fs);
    let structures = choice.structures.map_or(String::new(), |class| {
        format!("\nits inodes and directories lie on disks of class {class}")
    });
    match choice.data {
        Some(class) => format!("\nits data lies on disks of class {class}{structures}"),
        None if config.is_mixed() => format!(
            "{structures}\nthe pool has SSDs and HDDs, and without --class the data lies \
             on both; 'pulsar fs set {name} class=ssd' or 'class=hdd' still chooses one"
        ),
        None => structures,
    }
}
