//! `pulsar snapshot expose`, which gives a directory a `.snapshots` of its own.
//!
//! The record of a removed directory stays, because a restore can bring that directory back. It
//! goes only when a new record needs its place.

use crate::snapshots::SnapshotTopic;
use cluster::VecSet;
use cluster::config::{DirectoryId, EXPOSED_MAX, Level, RetentionCommand};
use failure::{Context, Outcome, bail};
use fs::snapshot::DIRECTORY;
use fs::{FileSystem, Ino};
use reports::names::show_path;

/// A directory of the file system `name` as `FS:/PATH`, unless it has been removed.
async fn spell(fs: &FileSystem, name: &str, directory: DirectoryId) -> Outcome<Option<String>> {
    let what = || format!("cannot find a directory of {name}");
    if fs.find_directory(directory).await.context(what)?.is_none() {
        return Ok(None);
    }
    let path = fs.path_of(Ino(directory.ino)).await.context(what)?;
    Ok(path.map(|path| format!("{name}:{}", show_path(&path))))
}

impl SnapshotTopic {
    pub(super) async fn expose(&self, name: &str, directory: DirectoryId) -> Outcome<String> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        let config = self.base.config();
        if config.level < Level::GUARDS {
            bail!("only the root can have {DIRECTORY} until all nodes are upgraded");
        }
        if Ino(directory.ino) == fs.root() {
            return Ok(format!("the root of {name} always has {DIRECTORY}"));
        }
        let Some(shown) = spell(&fs, name, directory).await? else {
            bail!("the directory has just been removed");
        };

        let exposed = &config.snapshots_of(id).exposed;
        if exposed.len() >= EXPOSED_MAX {
            let mut removed = VecSet::new();
            for other in exposed {
                if fs.find_directory(*other).await == Ok(None) {
                    removed.insert(*other);
                }
            }
            self.change_retention(id, RetentionCommand::Conceal(removed))
                .await?;
        }

        let real = fs.leads_to(Ino(directory.ino), DIRECTORY.as_bytes()).await;
        let real = real.context(|| format!("cannot read {shown}"))?;
        self.change_retention(id, RetentionCommand::Expose(directory))
            .await?;
        Ok(if real.is_some() {
            format!("{shown} will show its snapshots once you rename its real entry {DIRECTORY}")
        } else {
            format!("{shown} shows its snapshots in {DIRECTORY}")
        })
    }

    pub(super) async fn conceal(&self, name: &str, directory: DirectoryId) -> Outcome<String> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        if Ino(directory.ino) == fs.root() {
            bail!(
                "the root of {name} always has {DIRECTORY}; give programs that must not see it a \
                 directory below"
            );
        }

        // No cluster has a record before it knows the command.
        if self.base.config().level >= Level::GUARDS {
            self.change_retention(id, RetentionCommand::Conceal([directory].into()))
                .await?;
        }
        let shown = spell(&fs, name, directory).await?;
        let shown = shown.unwrap_or_else(|| "the directory".into());
        Ok(format!("{shown} shows no snapshots"))
    }

    /// The exposed directories of a file system as `FS:/PATH`, one on each line.
    pub(super) async fn list_exposed(&self, name: &str) -> Outcome<String> {
        let (id, fs) = self.mounts.filesystem_until_revert(name).await?;
        let config = self.base.config();
        let mut lines = Vec::new();
        for directory in &config.snapshots_of(id).exposed {
            lines.extend(spell(&fs, name, *directory).await?);
        }
        lines.sort();
        Ok(lines.join("\n"))
    }
}
