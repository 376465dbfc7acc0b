//! Lists the regions that a compaction may use.

use cluster::config::{Absentees, Purpose, RegionSet, Regions};
use cluster::ids::REGION_BLOCKS;
use cluster::{BlockNo, Config, FsId, MirrorId};
use fs::upkeep::compact::Region;
use sld::Extent;

/// The regions of a file system, without those of the separate mirrors for structures.
pub(super) fn of(config: &Config, fs: FsId) -> Vec<Region> {
    let releasable = config.releasable(fs);
    let mut regions = Vec::new();
    for (&id, mirror) in &config.mirrors {
        if mirror.fs != fs || config.purpose_of(id) != Purpose::Data {
            continue;
        }

        // A trim leaves each mirror one region, but an empty mirror goes as a whole.
        let backed = mirror.backed();
        let trimmable = trimmable_in(config, fs, id, &backed);
        let may_all_go = releasable.contains(&id) && trimmable.count() + 1 == backed.count();
        for number in backed.numbers() {
            let start = BlockNo::new(id, number * REGION_BLOCKS);
            let len = REGION_BLOCKS.min(mirror.blocks - start.index);
            regions.push(Region {
                blocks: Extent { start, len },
                may_go: may_all_go || trimmable.contains(number),
            });
        }
    }
    regions
}

fn trimmable_in(config: &Config, fs: FsId, mirror: MirrorId, regions: &Regions) -> Regions {
    let regions = RegionSet::from(vec![(mirror, regions.clone())]);
    let trimmable = config.trimmable_of(fs, &regions, &Absentees::default());
    trimmable.in_mirror(mirror).clone()
}
