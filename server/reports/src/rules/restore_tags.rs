//! Reads the tags by which a restore keeps its snapshots, in a cluster without records of restores.

// Window rc.4: its log has no records of restores, so these tags stand in for them.

use cluster::config::{Config, SnapshotPoint};
use cluster::{FsId, VecSet};

/// The tag of a restore's source begins with this.
pub const SOURCE: &str = "unfinished-restore-";
/// That of the snapshot with the present has this before the source's tag.
pub const SAVED: &str = "before-";

/// The tags of the restores that no longer run, each with its snapshot.
pub fn left_behind(config: &Config, fs: FsId) -> Vec<(SnapshotPoint, String)> {
    let running = config.unrecorded_restores(fs);
    let mut tags = config.retention_of(fs).tags.to_vec();
    tags.retain(|(number, tag)| {
        tag.starts_with(SOURCE) && running.iter().all(|(_, held)| held != number)
    });
    tags
}

/// The snapshots whose tags tell of an interrupted restore.
pub fn interrupted_sources(config: &Config, fs: FsId) -> VecSet<SnapshotPoint> {
    let tags = left_behind(config, fs).into_iter();
    tags.map(|(number, _)| number).collect()
}
