//! Lets sectors go bad in each area of a disk.
//!
//! Invariant: no bad sector lies in the only current copy of a block. So only one disk has bad
//! sectors at a time, and those that nothing has rewritten recover before the next fault.

use super::journal::Journal;
use super::{NODES, Year};
use crate::common::write_synced;
use crate::disks::damage::look;
use crate::disks::sectors::contents;
use harness::baddisk::BadDisk;
use harness::cluster::{RealCluster, sh};
use mirror::format::{Label, TAGS_PER_BLOCK};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

const BLOCK_BYTES: usize = 4096;
/// The load never reads the old files, so no cache has them. Each fault uses another one.
const OLD_FILES: u64 = 60;
const FILE_BLOCKS: u64 = 256;
/// The block of an old file whose contents go bad, and a distant one whose tag does.
const DATA_BLOCK: u64 = 64;
const TAG_BLOCK: u64 = 160;
/// The number of a disk's labels, behind which its configurations begin.
const LABELS: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Area {
    Label,
    Config,
    Log,
    Summary,
    Bitmap,
    Tags,
    Data,
}

/// How long a drive retries a bad sector. It serves nobody meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Retry {
    Quick,
    Slow,
    /// Longer than a disk may be silent.
    Endless,
}

impl Retry {
    fn milliseconds(self) -> u32 {
        match self {
            Retry::Quick => 0,
            Retry::Slow => 1000,
            Retry::Endless => 33_000,
        }
    }
}

/// The bad sectors of a disk.
pub(super) struct Damage {
    node: usize,
    retry: Retry,
    sectors: BTreeMap<u64, Area>,
    /// The old file that some of them belong to.
    file: u64,
}

/// The bad sectors of the past.
#[derive(Default)]
pub(super) struct Decay {
    /// The old files that each node has read.
    used: BTreeSet<(usize, u64)>,
    /// The kinds of bad sectors that a daemon has tried to read.
    met: BTreeSet<(Area, Retry)>,
}

impl Decay {
    /// The run must not pass by damaging only sectors that nobody needs.
    pub(super) fn judge(&self, journal: &Journal) {
        use Area::{Bitmap, Config, Data, Label, Log, Summary, Tags};
        let mut wanted = BTreeSet::from([(Data, Retry::Endless)]);
        for area in [Label, Config, Log, Summary, Bitmap, Tags, Data] {
            wanted.extend([(area, Retry::Quick), (area, Retry::Slow)]);
        }
        for kind in wanted.difference(&self.met) {
            journal.find(&format!("no read has met a bad sector like {kind:?}"));
        }
    }
}

fn old_file(file: u64) -> Vec<u8> {
    let blocks = Vec::from_iter((0..FILE_BLOCKS).map(|block| contents(file, block)));
    blocks.concat()
}

/// Writes the old files, and the originals with which they are compared.
pub(super) fn write_old_files(cluster: &RealCluster) {
    sh(cluster.dir(), "mkdir state/old n1/old");
    for (file, node) in (0..OLD_FILES).zip(NODES.into_iter().cycle()) {
        let name = format!("old/{file}");
        let bytes = old_file(file);
        write_synced(&cluster.mount(node).join(&name), &bytes);
        fs::write(cluster.dir().join("state").join(name), bytes).expect("an original");
    }
}

/// Compares a directory of the mount with the originals.
pub(super) fn check_old_files(cluster: &RealCluster, dir: &str) {
    sh(cluster.dir(), &format!("diff -rq state/old 'n1/{dir}'"));
}

fn label_of(disk: &BadDisk) -> Label {
    let image = File::open(disk.contents()).expect("the disk's file");
    let read = |at: u64| {
        let mut block = [0; BLOCK_BYTES];
        let done = image.read_exact_at(&mut block, at * BLOCK_BYTES as u64);
        done.expect("the disk's file");
        Label::decode(&block).ok()
    };
    let labels = (0..LABELS).filter_map(read);
    labels
        .max_by_key(|label| label.generation)
        .expect("a label")
}

/// For each old file on a disk, the sectors with one of its blocks. Those of a copy that has moved
/// away are among them.
fn find_old_files(disk: &BadDisk, block: u64, data_start: u64) -> BTreeMap<u64, Vec<u64>> {
    let mark_of = |bytes: &[u8]| bytes.first_chunk().copied().map(u64::from_le_bytes);
    let marks = (0..OLD_FILES).map(|file| (mark_of(&contents(file, block)), file));
    let marks = BTreeMap::from_iter(marks);

    let mut found = BTreeMap::<u64, Vec<u64>>::new();
    look(&disk.contents(), |offset, bytes| {
        let sector = offset / BLOCK_BYTES as u64;
        if let Some(file) = marks.get(&mark_of(bytes)).filter(|_| sector >= data_start) {
            found.entry(*file).or_default().push(sector);
        }
    });
    found
}

/// One sector of each area that does not belong to files.
fn structures(label: &Label) -> [(u64, Area); 5] {
    let geometry = &label.geometry;
    [
        (label.generation % LABELS, Area::Label),
        (LABELS, Area::Config),
        (geometry.log_start + label.tail_pos, Area::Log),
        (geometry.log_start + label.ring_blocks(), Area::Summary),
        (geometry.bitmap_start, Area::Bitmap),
    ]
}

/// The sectors in the lines of a disk's report that begin with a word.
fn reported(report: &str, word: &str) -> BTreeSet<u64> {
    let sector = |line: &str| line.strip_prefix(word)?.trim().parse().ok();
    report.lines().filter_map(sector).collect()
}

impl Year {
    /// Chooses the sectors of an old file that the node has not read yet.
    pub(super) fn aim_at(&self, node: usize, retry: Retry) -> Damage {
        let disk = self.machines.disk(node);
        let geometry = label_of(disk).geometry;
        let data = find_old_files(disk, DATA_BLOCK, geometry.data_start);
        let tagged = find_old_files(disk, TAG_BLOCK, geometry.data_start);
        let mut files = data.keys().filter(|file| tagged.contains_key(file));
        let file = files.find(|file| self.decay.lock().used.insert((node, **file)));
        let file = *file.expect("the disk has an unused old file");

        let mut sectors = BTreeMap::from_iter(data[&file].iter().map(|at| (*at, Area::Data)));
        if retry != Retry::Endless {
            for at in &tagged[&file] {
                let in_table = (at - geometry.data_start) / u64::from(TAGS_PER_BLOCK);
                sectors.insert(geometry.tags_start + in_table, Area::Tags);
            }
        }
        Damage {
            node,
            retry,
            sectors,
            file,
        }
    }

    /// Lets the chosen sectors go bad, and one in each other area. An endless retry concerns only
    /// the data, because each such sector costs minutes.
    pub(super) fn spoil(&self, damage: &mut Damage) {
        let disk = self.machines.disk(damage.node);
        if damage.retry != Retry::Endless {
            damage.sectors.extend(structures(&label_of(disk)));
        }

        disk.order(&format!("retry {}", damage.retry.milliseconds()));
        for sector in damage.sectors.keys() {
            disk.order(&format!("sector {sector}"));
        }
    }

    /// Reads the old file on the disk's node, which prefers its own copy. The daemon must then
    /// rewrite each sector of files that it could not read.
    pub(super) fn outlive(&self, damage: &Damage) {
        let Damage {
            node,
            retry,
            sectors,
            file,
        } = damage;
        let disk = self.machines.disk(*node);
        self.wait_healed();
        let compare = format!("cmp state/old/{file} n{node}/old/{file}");
        sh(self.cluster.dir(), &compare);

        self.await_that(&format!("d{node} rewrites its bad sectors"), || {
            let report = disk.report();
            let unrepaired = &reported(&report, "met") & &reported(&report, "sector");
            unrepaired.iter().all(|sector| sectors[sector] < Area::Tags)
        });
        self.wait_healed();

        let met = reported(&disk.report(), "met");
        let areas = BTreeSet::from_iter(met.iter().map(|sector| sectors[sector]));
        disk.order("well");
        self.journal.say(&format!(
            "d{node} has had bad sectors ({retry:?}), and reads have met those in {areas:?}"
        ));
        let kinds = areas.into_iter().map(|area| (area, *retry));
        self.decay.lock().met.extend(kinds);
    }

    /// Lets sectors go bad while their disk works.
    pub(super) fn spoil_running(&self, node: usize, retry: Retry) {
        self.wait_healed();
        let mut damage = self.aim_at(node, retry);
        self.spoil(&mut damage);
        self.outlive(&damage);
    }

    /// Does that to the disks in turn, quickly and slowly.
    pub(super) fn spoil_next_disk(&self) {
        let turn = self.decay.lock().used.len();
        let disks = Vec::from_iter(self.disks.lock().clone());
        let retry = [Retry::Quick, Retry::Slow][turn / disks.len() % 2];
        self.spoil_running(disks[turn % disks.len()], retry);
    }
}
