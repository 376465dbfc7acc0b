//! Finds the largest new file system that still leaves space to replace the copies of any one lost
//! node.

use super::foresight::{try_healing, without};
use super::{NewFs, creation};
use crate::config::{Applied, Config, Sizing};
use crate::ids::{FsId, REGION_BLOCKS};

impl Config {
    /// The size in blocks. `None` if no size leaves enough space.
    pub fn size_with_spare(&self, new: &NewFs) -> Option<u64> {
        let (all, _) = self.trial(new, None)?;
        let mut fits = 0;
        let mut too_large = all / u64::from(REGION_BLOCKS) + 1;
        while fits + 1 < too_large {
            let middle = fits.midpoint(too_large);
            if self.leaves_space(new, middle * u64::from(REGION_BLOCKS)) {
                fits = middle;
            } else {
                too_large = middle;
            }
        }
        (fits > 0).then(|| fits * u64::from(REGION_BLOCKS))
    }

    /// Creates a file system in a copy of this configuration. Returns its size, the copy and the
    /// new file system.
    fn trial(&self, new: &NewFs, blocks: Option<u64>) -> Option<(u64, (Config, FsId))> {
        let mut config = self.clone();
        let command = creation(
            self,
            &NewFs {
                sizing: Sizing::Reserved(blocks),
                ..new.clone()
            },
        )
        .ok()?;
        let Applied::Fs(fs) = config.apply(&command) else {
            return None;
        };

        let size = config
            .mirrors
            .values()
            .filter(|mirror| mirror.fs == fs)
            .map(crate::config::MirrorInfo::backed_blocks)
            .sum();
        Some((size, (config, fs)))
    }

    fn leaves_space(&self, new: &NewFs, blocks: u64) -> bool {
        let Some((_, (config, fs))) = self.trial(new, Some(blocks)) else {
            return false;
        };

        let heals = |after: Config| {
            after.filesystems.contains_key(&fs)
                && after
                    .lacking()
                    .all(|mirror| after.mirrors[&mirror].fs != fs)
                && !after.misplaced_blocks().contains_key(&fs.into())
        };
        let gets_stand_ins = |node| !try_healing(&config, node).overflowing.contains(&fs.into());
        let mut nodes = config.nodes.keys();
        nodes.all(|node| heals(without(&config, *node)) && gets_stand_ins(*node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::test_config;

    #[test]
    fn lost_copies_have_space_elsewhere() {
        let mut config = test_config(4, 2, 64 * REGION_BLOCKS);
        config.mirrors.clear();
        config.filesystems.clear();
        let new = |copies| NewFs {
            name: "new".into(),
            uuid: [1; 16],
            copies,
            sizing: Sizing::Reserved(None),
            spread: None,
            choice: crate::config::Choice::default(),
        };
        let size = config.size_with_spare(&new(2)).unwrap() / u64::from(REGION_BLOCKS);

        // There are four disks of 128 regions. Any three of them must be able to hold all copies.
        assert!((150..=192).contains(&size), "{size} of 256 regions");
        assert_eq!(
            config.size_with_spare(&new(4)),
            None,
            "three nodes cannot hold four copies"
        );
    }
}
