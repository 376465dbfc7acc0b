//! The files with lost blocks, as events and `pulsar losses` show them.

use cluster::config::{Config, LostRun};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The lost blocks of one file, or those of a file system whose files only a check can find.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedFile {
    /// The name of the file system.
    pub fs: String,
    /// The inode number; `None` if the files are unknown.
    pub inode: Option<u64>,
    /// One of its paths; `None` if it has none, or if the inode or a directory is unreadable.
    pub path: Option<String>,
    /// The first lost block, as `MIRROR:INDEX`.
    pub first_block: String,
    /// The number of blocks that are certainly lost.
    pub blocks: u64,
    /// Whether more blocks are lost, which the full list could not keep one by one.
    pub has_more: bool,
    /// Whether a copy keeps an older version of some of them.
    pub has_older: bool,
    /// Whether an administrator has acknowledged all of them.
    pub is_acknowledged: bool,
}

impl DamagedFile {
    /// Groups runs by their file systems and their owners. The files have no paths yet.
    pub fn group(config: &Config, runs: &[LostRun]) -> Vec<DamagedFile> {
        let mut files = BTreeMap::new();
        for run in runs {
            let mirror = config.mirrors.get(&run.span.mirror);
            let Some(fs) = mirror.and_then(|mirror| config.filesystems.get(&mirror.fs)) else {
                continue;
            };

            let new = || DamagedFile {
                fs: fs.name.clone(),
                inode: run.owner.map(|owner| config.inode_number(owner)),
                first_block: run.span.first().to_string(),
                is_acknowledged: true,
                ..DamagedFile::default()
            };
            let file = files.entry((&fs.name, run.owner)).or_insert_with(new);
            file.blocks += u64::from(run.certain().count());
            file.has_more |= run.is_coarse;
            file.has_older |= run.has_older;
            file.is_acknowledged &= run.is_acknowledged;
        }
        files.into_values().collect()
    }
}

impl fmt::Display for DamagedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DamagedFile { fs, blocks, .. } = self;
        let at_least = if self.has_more { "at least " } else { "" };
        let file = match (&self.path, self.inode) {
            (Some(path), Some(inode)) => format!("{path} (inode {inode})"),
            (None, Some(inode)) => format!("inode {inode} (path unknown)"),
            (_, None) => "unknown files".to_owned(),
        };
        write!(
            f,
            "{fs}: {at_least}{blocks} block(s) of {file} are damaged on every copy that can be \
             reached; the first is {}",
            self.first_block
        )?;
        if self.has_older {
            f.write_str("; an older version exists")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::{BlockSpan, LostBlocks};
    use cluster::{BlockNo, MirrorId};

    #[test]
    fn lost_blocks_are_reported_once() {
        let mut list = LostBlocks::default();
        for index in [3, 5, 3] {
            let span = BlockSpan::new(BlockNo::new(MirrorId(1), index), 1);
            list.add(LostRun::new(span, Some(9)));
        }
        let files = DamagedFile::group(&crate::testing::three(), list.runs());
        assert_eq!(Vec::from_iter(files.iter().map(|file| file.blocks)), [2]);
    }
}
