//! Checks the directories of new shares against their file system.

use crate::base::Services;
use crate::spec::{Mistake, Share, ShareRoot, Spec};
use crate::store::is_internal;
use cluster::config::{Level, is_within};
use failure::{Context, Failure, Outcome};
use fs::{FsError, Ino};
use reports::volumes;

impl Services {
    /// The path of a directory from the root of its file system, unless it has been removed.
    pub(crate) async fn shared_path(&self, directory: ShareRoot) -> Outcome<Option<Vec<u8>>> {
        let config = self.node.config();
        let Some(name) = config.filesystems.get(&directory.fs).map(|fs| &fs.name) else {
            return Ok(None);
        };

        let (_, fs) = Box::pin(self.node.mounts.filesystem_until_revert(name)).await?;
        let what = || format!("cannot find a directory of {name}");
        let found = fs.find_directory(directory.id).await.context(what)?;
        if found.is_none() {
            return Ok(None);
        }
        fs.path_of(Ino(directory.id.ino)).await.context(what)
    }

    /// A share that `known` has already may have lost its directory, and must not keep the others
    /// from changing.
    pub(super) async fn check_shares(
        &self,
        spec: &Spec,
        known: Option<&Spec>,
    ) -> Result<(), Mistake> {
        let old = known.map_or(&[][..], |known| &known.shares);
        for share in &spec.shares {
            if old.iter().all(|old| old.directory != share.directory) {
                let checked = self.check_share(share, &spec.shares).await;
                checked.map_err(|error| Mistake::new("shares", error.message))?;
            }
        }
        Ok(())
    }

    /// Anybody can have a directory `volumes`, so only a volume's description proves one.
    async fn is_in_volume(&self, fs_name: &str, path: &[u8]) -> Outcome<bool> {
        let path = format!("/{}", String::from_utf8_lossy(path));
        let Some(description) = volumes::description_above(&path) else {
            return Ok(false);
        };

        let (_, fs) = Box::pin(self.node.mounts.filesystem_until_revert(fs_name)).await?;
        match fs.lookup_path(description.as_bytes()).await {
            Err(FsError::NotFound) => Ok(false),
            found => found
                .map(|_| true)
                .context(|| format!("cannot look for {description} in {fs_name}")),
        }
    }

    async fn check_share(&self, share: &Share, all: &[Share]) -> Outcome<()> {
        let config = self.node.config();
        let refuse = |text: String| Err(Failure::new(text));
        if config.level < Level::GUARDS {
            return refuse("shares work only after all nodes are upgraded".into());
        }
        let fs = config.filesystems.get(&share.directory.fs);
        let fs = fs.map_or("", |fs| fs.name.as_str());
        if is_internal(fs) {
            return refuse(format!("{fs} holds the state of the services"));
        }

        let name = &share.name;
        let Some(path) = self.shared_path(share.directory).await? else {
            return refuse(format!("the directory of share {name} does not exist"));
        };
        // The share would follow a removed volume, and its clients would write into the trash.
        if fs == volumes::FS_NAME || self.is_in_volume(fs, &path).await? {
            return refuse(format!(
                "Docker and Kubernetes remove the volumes in {fs} without regard to shares; share \
                 an ordinary directory of your own file system, and give that to the containers"
            ));
        }

        for other in all.iter().filter(|other| other.number != share.number) {
            // The kernel keeps a directory in only one place of a mount.
            if let Some(theirs) = self.shared_path(other.directory).await?
                && (is_within(&path, &theirs) || is_within(&theirs, &path))
            {
                return refuse(format!(
                    "one of the shares {} and {name} contains the other, so {name} needs another \
                     address",
                    other.name
                ));
            }
        }
        Ok(())
    }
}
