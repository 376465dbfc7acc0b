//! `fs set`, `fs rename`, `fs grow` and `fs delete`.

use crate::base::{Answers, find_fs, in_full};
use crate::redundancy::How;
use crate::space::SpaceTopic;
use cluster::config::{Applied, Class, ClassCommand, Command, Config, Level, PoolCommand};
use cluster::{BLOCK_SIZE, FsId, planner};
use failure::{Failure, Outcome, bail};
use reports::answer::{Answer, FsSetting};
use reports::size::human;
use std::sync::Arc;

/// The pool rounds limits up to a multiple of this.
const REGION_BYTES: u64 = cluster::ids::REGION_BLOCKS as u64 * BLOCK_SIZE as u64;

/// Whether a later command has replaced a setting that moves copies, or has deleted the file
/// system.
fn is_undone(config: &Config, fs: FsId, command: &PoolCommand) -> bool {
    let Some(info) = config.filesystems.get(&fs) else {
        return true;
    };
    let choice = config.classes.choices.get(&fs).copied().unwrap_or_default();
    match command {
        PoolCommand::SetCopies(_, copies) => info.copies != *copies,
        PoolCommand::SetSpread(_, key) => config.placement.spreads.get(&fs) != key.as_ref(),
        PoolCommand::Classes(ClassCommand::SetData(_, class)) => choice.data != *class,
        PoolCommand::Classes(ClassCommand::SetStructures(_, class)) => choice.structures != *class,
        _ => false,
    }
}

/// Completes the sentence "file system NAME ...", as do the functions below.
fn describe_copies(copies: u8) -> String {
    match copies {
        1 => "has only one copy of every block".into(),
        _ => format!("has {copies} copies of every block"),
    }
}

fn describe_limit(limit_bytes: Option<u64>) -> String {
    let Some(bytes) = limit_bytes else {
        return "can use the whole pool".into();
    };
    let size = human(bytes.div_ceil(REGION_BYTES).saturating_mul(REGION_BYTES));
    format!("can use up to {size} of the pool")
}

fn describe_spread(label: Option<&str>) -> String {
    match label {
        Some(key) => format!("keeps its copies on nodes whose labels '{key}' differ"),
        None => "keeps its copies on different nodes".into(),
    }
}

fn describe_data_class(class: Option<Class>) -> String {
    match class {
        Some(class) => format!("uses the disks of class {class}"),
        None => "uses the disks of all classes".into(),
    }
}

fn describe_metadata_class(class: Option<Class>) -> String {
    match class {
        Some(class) => format!("puts the metadata of new files on class {class}"),
        None => "keeps its metadata among its data".into(),
    }
}

fn describe_mappings(are_shared: bool) -> String {
    let text = if are_shared {
        "lets several nodes store into one mapped file; if two change the same byte, the last one \
         wins without an error"
    } else {
        "lets only one node at a time store into a mapped file"
    };
    text.into()
}

fn describe_cache(is_always: bool) -> String {
    let text = if is_always {
        "uses the page cache for all files that programs open for reading and writing from now on; \
         programs that append on several nodes must open with O_APPEND"
    } else {
        "uses the page cache for reading and writing only where one node has a file to itself"
    };
    text.into()
}

impl SpaceTopic {
    /// Changes a setting of a file system, and waits until the copies have moved accordingly.
    /// Returns a message for the administrator.
    pub async fn fs_set(
        self: &Arc<Self>,
        name: &str,
        setting: FsSetting,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        let fs = find_fs(&self.base.config(), name)?;
        if let FsSetting::Limit(limit) = setting
            && !self.prepare_limit(name, limit, dry_run, answers).await?
        {
            return Ok("nothing was changed".into());
        }

        let (command, done) = match setting {
            FsSetting::Copies(copies) => {
                (PoolCommand::SetCopies(fs, copies), describe_copies(copies))
            }
            FsSetting::Limit(limit) => {
                let blocks = limit.map(|bytes| bytes.div_ceil(BLOCK_SIZE as u64));
                (PoolCommand::SetLimit(fs, blocks), describe_limit(limit))
            }
            FsSetting::Spread(key) => {
                let done = describe_spread(key.as_deref());
                (PoolCommand::SetSpread(fs, key), done)
            }
            FsSetting::Class(class) => {
                self.redundancy.require_classes().await?;
                let set = ClassCommand::SetData(fs, class);
                (PoolCommand::Classes(set), describe_data_class(class))
            }
            FsSetting::Structures(class) => {
                self.redundancy.require_classes().await?;
                let set = ClassCommand::SetStructures(fs, class);
                (PoolCommand::Classes(set), describe_metadata_class(class))
            }
            FsSetting::SharedMappings(are_shared) => {
                self.base.require(Level::GUARDS).await?;
                let set = PoolCommand::ShareMappings(fs, are_shared);
                (set, describe_mappings(are_shared))
            }
            FsSetting::AlwaysCached(is_always) => {
                self.base.require(Level::GUARDS).await?;
                let set = PoolCommand::CacheAlways(fs, is_always);
                (set, describe_cache(is_always))
            }
            FsSetting::Reserve(bytes) => return self.reserve(fs, bytes, dry_run, answers).await,
            FsSetting::Events(is_on) => {
                return self.mounts.set_events(fs, name, is_on, dry_run).await;
            }
            FsSetting::PortableInodes => {
                return self.mounts.switch_inode_numbers(fs, name, dry_run).await;
            }
            FsSetting::Name(new) => {
                self.mounts.require_unmounted(name).await?;
                (
                    PoolCommand::Rename(fs, new.clone()),
                    format!("is now {new}; change the name in /etc/fstab on each node"),
                )
            }
        };

        if !self.change_fs(fs, command, dry_run, answers).await? {
            return Ok("nothing was changed".into());
        }
        Ok(format!("file system {name} {done}"))
    }

    /// Trims a file system that exceeds its new limit, and warns if the limit ends a reserve.
    /// Returns whether the command goes on: a dry run ends here if it would need the trim.
    async fn prepare_limit(
        self: &Arc<Self>,
        name: &str,
        limit: Option<u64>,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<bool> {
        let fs = find_fs(&self.base.config(), name)?;
        let trim_to = |bytes: u64| self.trim_to(fs, bytes.div_ceil(BLOCK_SIZE as u64), dry_run);
        if let Some(trim) = limit.map(trim_to)
            && let Some(text) = self.with_trim_progress(name, answers, trim).await?
        {
            let _ = answers.send(Answer::Note { text }).await;
            if dry_run {
                return Ok(false);
            }
        }

        let is_pooled = self.base.config().limit_of(fs).is_some();
        if !is_pooled {
            let text = format!(
                "a limit ends the reserve of {name}; 'pulsar fs set {name} reserve=SIZE' sets a \
                 new one"
            );
            let _ = answers.send(Answer::Note { text }).await;
        }
        Ok(true)
    }

    /// Proposes a change of a file system, and reports the progress until its copies have moved.
    /// Returns false after a dry run.
    async fn change_fs(
        self: &Arc<Self>,
        fs: FsId,
        command: PoolCommand,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<bool> {
        let how = How {
            dry_run,
            ..How::default()
        };
        let change = Command::Pool(command.clone());
        let Some(changed_mirrors) = self.redundancy.change(change, how, answers).await? else {
            return Ok(false);
        };
        self.redundancy
            .follow(&changed_mirrors, answers, |_| true)
            .await;
        if is_undone(&self.base.config(), fs, &command) {
            bail!("another command has changed that setting meanwhile; see 'pulsar fs list'");
        }

        let misplaced = self.base.config().misplaced_blocks();
        if misplaced.keys().any(|part| part.fs == fs) {
            let text = "some copies still lie outside their class; see 'pulsar status'".into();
            let _ = answers.send(Answer::Note { text }).await;
        }
        Ok(true)
    }

    /// Sets the space that a file system keeps even while it is empty. If the file system is
    /// smaller than that, it grows first. Returns a message for the administrator.
    async fn reserve(
        self: &Arc<Self>,
        fs: FsId,
        bytes: u64,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let command = Command::Pool(PoolCommand::SetReserve(
            fs,
            bytes.div_ceil(BLOCK_SIZE as u64),
        ));
        let mut after = Config::clone(&self.base.config());
        if let Applied::Refused(why) = after.apply(&command) {
            return Err(Failure::new(why));
        }

        let name = after.filesystems[&fs].name.clone();
        let reserve = after.reserve_of(fs);
        let is_met = move |config: &Config| config.size_of(fs) >= reserve;
        let plan = move |config: &Config| {
            let missing_blocks = reserve.saturating_sub(config.size_of(fs));
            planner::enlargement(config, fs, Some(missing_blocks)).map_err(|why| {
                let size = human(config.size_of(fs) * BLOCK_SIZE as u64);
                Failure::new(format!(
                    "the file system has {size}, and cannot get the rest of that reserve: \
                     {why}"
                ))
            })
        };

        if !is_met(&after) {
            let grown = |config: &Config| {
                let mut grown = config.clone();
                grown.apply(&command);
                let growth = plan(&grown)?;
                grown.apply(&growth);
                Outcome::Ok(grown)
            };
            let fits = |config: &Config| grown(config).is_ok();
            let before = self.redundancy.find_space(fits, false, dry_run, answers);
            let before = Box::pin(before).await;
            self.require_space_for(&name, &before, &grown(&before)?)
                .await?;
        }

        if !dry_run {
            let topic = self.clone();
            in_full(async move {
                // In this order, a failure records no reserve that the file system lacks.
                if !is_met(&topic.base.config()) {
                    topic.redundancy.carry_out(plan, is_met).await?;
                }
                topic.base.propose(command).await.map(drop)
            })
            .await?;
        }

        let keeps = if dry_run { "would keep" } else { "keeps" };
        Ok(match reserve {
            0 => format!("file system {name} {keeps} no reserve"),
            _ => format!(
                "file system {name} {keeps} at least {} of the pool",
                human(reserve * BLOCK_SIZE as u64)
            ),
        })
    }

    /// Deletes a file system that no node has mounted.
    pub async fn fs_delete(
        self: &Arc<Self>,
        name: &str,
        how: How,
        answers: &Answers,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        let fs = find_fs(&self.base.config(), name)?;
        self.mounts.require_unmounted(name).await?;

        let delete = Command::FsDelete { fs };
        let changed = self.redundancy.change(delete, how, answers).await?;
        if changed.is_none() {
            return Ok("nothing was changed".into());
        }

        Ok(format!(
            "file system {name} is deleted; its space becomes free soon"
        ))
    }

    /// Refuses a growth after which the configuration no longer fits on the disks.
    async fn require_space_for(&self, name: &str, before: &Config, after: &Config) -> Outcome<()> {
        if self.base.has_space_for(before).await && !self.base.has_space_for(after).await {
            bail!(
                "{name} cannot grow: it would have so many parts that the disks have no room for \
                 a copy of the configuration, which 'pulsar salvage' needs. Grow by more at a time"
            );
        }
        Ok(())
    }

    /// Grows a file system by `size` bytes while it is in use, or as far as possible if `size` is
    /// `None`. A file system that takes its space from the pool only gets a higher limit, or none.
    pub async fn fs_grow(
        self: &Arc<Self>,
        name: &str,
        size: Option<u64>,
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        self.base.until_member().await?;
        let before = self.base.config();
        let fs = find_fs(&before, name)?;
        if let Some(limit) = before.limit_of(fs) {
            let new_limit = limit.zip(size).map(|(blocks, more)| {
                blocks
                    .saturating_mul(BLOCK_SIZE as u64)
                    .saturating_add(more)
            });
            return self
                .fs_set(name, FsSetting::Limit(new_limit), dry_run, answers)
                .await;
        }

        let nodes = before.filesystems[&fs].copies;
        let blocks = size.map(|size| size.div_ceil(BLOCK_SIZE as u64));
        let refusal = move |name: &str, why| {
            format!(
                "{name} cannot grow: {why}. It needs free space on {nodes} nodes, one for each \
                 copy"
            )
        };
        let owned_name = name.to_owned();
        let plan = move |config: &Config| {
            planner::enlargement(config, fs, blocks)
                .map_err(|why| Failure::new(refusal(&owned_name, why)))
        };
        let fits = |config: &Config| plan(config).is_ok();
        let takes_all = size.is_none();
        let before = self
            .redundancy
            .find_space(fits, takes_all, dry_run, answers);
        let before = Box::pin(before).await;

        let mut after = Config::clone(&before);
        if let Applied::Refused(why) = after.apply(&plan(&before)?) {
            return Err(Failure::new(refusal(name, why)));
        }

        self.require_space_for(name, &before, &after).await?;
        if !dry_run {
            let topic = self.clone();
            let old_size = before.size_of(fs);
            in_full(async move {
                topic
                    .redundancy
                    .carry_out(plan, |config| config.size_of(fs) != old_size)
                    .await
            })
            .await?;
        }

        let shown = |config: &Config| human(config.size_of(fs) * BLOCK_SIZE as u64);
        let has = if dry_run { "would grow" } else { "has grown" };
        Ok(format!(
            "file system {name} {has} from {} to {}",
            shown(&before),
            shown(&after)
        ))
    }
}
