//! Names the files of lost blocks by the owners in their tags, for events and `pulsar losses`.
//!
//! Invariant: an event with a name has the kind `Lost`, whose text only root sees.
//!
//! Excludes: snapshots, and files whose tags or inodes are lost. Only the check finds those.

use crate::damage::DamageTopic;
use cluster::config::{BlockSpan, LostRun};
use fs::Ino;
use reports::events::Kind;
use reports::lost_blocks::DamagedFile;
use reports::names::show_path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The maximum number of files that get an event of their own at once.
const ANNOUNCED_MAX: usize = 100;
/// The time for finding all paths. A directory may be out of reach.
const PATHS_TIME_MAX: Duration = Duration::from_secs(10);

impl DamageTopic {
    /// Groups lost blocks by their files, and adds the paths that it finds in time.
    pub(crate) async fn damaged_files(&self, runs: &[LostRun]) -> Vec<DamagedFile> {
        let mut files = DamagedFile::group(&self.base.config(), runs);
        let add_paths = async {
            for file in &mut files {
                file.path = self.path_of_damaged(file).await;
            }
        };
        // A file without a path is still reported, by its inode.
        let _ = timeout(PATHS_TIME_MAX, add_paths).await;
        files
    }

    /// The printable path of a damaged file. `None` if the block of its inode is known to be lost,
    /// or if the search finds no path.
    async fn path_of_damaged(&self, file: &DamagedFile) -> Option<String> {
        let block = self.base.config().block_of_inode(file.inode?);
        let inode_block = BlockSpan::new(block, 1);
        let lost = self.known_lost_blocks();
        // A coarse run proves nothing, because only some of its blocks are lost.
        let is_inode_lost = lost.overlapping(inode_block).any(|run| !run.is_coarse);
        if is_inode_lost {
            return None;
        }

        let (_, fs) = self.mounts.filesystem(&file.fs).await.ok()?;
        let path = fs.path_of(Ino(block.pack())).await.ok()??;
        Some(show_path(&path))
    }

    /// Raises an event for each file with these lost blocks. One further event counts the files
    /// beyond `ANNOUNCED_MAX`.
    pub(super) async fn announce_lost_blocks(self: Arc<Self>, runs: Vec<LostRun>) {
        let files = self.damaged_files(&runs).await;
        for file in files.iter().take(ANNOUNCED_MAX) {
            self.base.events.warn(Kind::Lost, file.to_string());
        }
        if files.len() > ANNOUNCED_MAX {
            let more = files.len() - ANNOUNCED_MAX;
            let text = format!("{more} more files have blocks that are damaged on every copy");
            self.base.events.warn(Kind::Lost, text);
        }
    }
}
