//! Keeps a restore from bringing back the files of a removed volume without its description.
//!
//! Such a directory would be no volume, and would block the name for all commands of volumes.

use super::Opened;
use cluster::config::Snapshot;
use failure::{Outcome, bail};
use fs::FileKind;
use fs::transfer::record::Path;
use reports::names::show_path;
use reports::volumes::{FS_NAME, name_in};

impl Opened {
    /// Fails if a path lies inside a volume that only the snapshot still has.
    pub(super) async fn refuse_removed_volume(
        &self,
        snapshot: &Snapshot,
        path: &Path,
    ) -> Outcome<()> {
        let [top, name, _, ..] = Vec::from_iter(path.names())[..] else {
            return Ok(());
        };
        let home = Path::default().join(top).join(name);
        let data = home.join(b"data");
        let shown = show_path(&data.0);
        let Some(name) = name_in(&shown) else {
            return Ok(());
        };

        let spec = home.join(b"volume.json");
        let is_gone =
            self.kind(None, &data).await?.is_none() && self.kind(None, &spec).await?.is_none();
        if !is_gone || self.kind(Some(snapshot), &spec).await? != Some(FileKind::File) {
            return Ok(());
        }

        let volume = if self.name == FS_NAME {
            name.to_owned()
        } else {
            format!("{}:{name}", self.name)
        };
        bail!(
            "the volume {volume} is gone; 'pulsar volume restore {volume} {}' brings it back with \
             its options",
            snapshot.title.name
        )
    }
}
