//! For tests: the states in which a crash can leave the disks after recorded operations.
//!
//! Each write is a version of its block. A version comes after the block's previous version and
//! after everything that its `after` names. Any set of versions that is closed under "comes after"
//! can be durable. Each block then has its newest version in the set.
//!
//! Excludes: groups and levels (they only rule out states), torn blocks.

use bytes::Bytes;
use cluster::BlockNo;
use sld::testing::Image;
use sld::{After, Content, ObjectId, Operation, Tag};
use std::collections::{BTreeMap, BTreeSet};

/// A version of a block.
#[derive(Clone, Debug)]
pub struct Version {
    /// The block that this version replaces.
    pub block: BlockNo,
    /// Number of the operation that wrote it.
    pub operation: usize,
    /// Versions that must be durable before this one. They are positions in the graph, all lower
    /// than its own.
    pub before: Vec<usize>,
    content: Option<(Tag, Bytes)>,
}

impl Version {
    /// Whether it frees its block.
    #[must_use]
    pub fn is_free(&self) -> bool {
        self.content.is_none()
    }
}

/// All versions of a sequence of operations.
#[derive(Clone, Debug, Default)]
pub struct Graph {
    /// The versions, in the order in which they were written.
    pub versions: Vec<Version>,
}

impl Graph {
    /// Builds the graph of operations that were committed in this order.
    #[must_use]
    pub fn new(operations: &[Operation]) -> Graph {
        let mut versions: Vec<Version> = Vec::new();
        let mut newest: BTreeMap<BlockNo, usize> = BTreeMap::new();
        let mut data: BTreeMap<ObjectId, Vec<usize>> = BTreeMap::new();
        for (number, operation) in operations.iter().enumerate() {
            let first = versions.len();
            let at_start = newest.clone();
            for (position, write) in operation.writes.iter().enumerate() {
                let mut before = BTreeSet::new();
                before.extend(newest.get(&write.block));
                for after in &write.after {
                    match after {
                        After::Write(id) => {
                            before.insert(first + id.0);
                        }
                        After::Block(block) => before.extend(at_start.get(block)),
                        After::Commit(block, mark) => {
                            let is_meant = |version: &Version| {
                                version.block == *block && (version.operation as u64) < mark.0
                            };
                            before.extend(versions.iter().rposition(is_meant));
                        }
                        After::DataOf(object) => {
                            before.extend(data.get(object).into_iter().flatten())
                        }
                    }
                }

                let content = match &write.content {
                    Content::Data(bytes) => Some((write.tag, bytes.clone())),
                    Content::Zeros => Some((write.tag, sld::ZEROS)),
                    Content::Free => None,
                };
                versions.push(Version {
                    block: write.block,
                    operation: number,
                    before: before.into_iter().collect(),
                    content,
                });
                newest.insert(write.block, first + position);
                if write.class.is_data() {
                    data.entry(write.object).or_default().push(first + position);
                }
            }
        }

        Graph { versions }
    }

    /// The smallest closed set that contains these versions.
    #[must_use]
    pub fn closure(&self, versions: impl IntoIterator<Item = usize>) -> BTreeSet<usize> {
        let mut closed = BTreeSet::new();
        let mut pending: Vec<usize> = versions.into_iter().collect();
        while let Some(version) = pending.pop() {
            if closed.insert(version) {
                pending.extend(&self.versions[version].before);
            }
        }
        closed
    }

    /// A random closed set.
    #[must_use]
    pub fn random_closed(&self, seed: u64) -> BTreeSet<usize> {
        let mut random = cluster::prng::Prng::new(seed);
        let mut next = || random.next_u64();
        let count = self.versions.len() as u64;
        let wanted = next() % 4;
        let limit = if count == 0 { 0 } else { next() % (count + 1) };
        let mut set = self.closure(
            (0..wanted)
                .filter(|_| count > 0)
                .map(|_| (next() % count.max(1)) as usize),
        );

        // Add most versions up to some point, like a write-behind that has come that far.
        for (number, version) in self.versions[..limit as usize].iter().enumerate() {
            if next() % 8 != 0 && version.before.iter().all(|b| set.contains(b)) {
                set.insert(number);
            }
        }

        set
    }

    /// All closed sets, or `None` if there are more than `max`.
    #[must_use]
    pub fn all_closed(&self, max: usize) -> Option<Vec<BTreeSet<usize>>> {
        let mut sets = vec![BTreeSet::new()];
        for (number, version) in self.versions.iter().enumerate() {
            for index in 0..sets.len() {
                if version.before.iter().all(|b| sets[index].contains(b)) {
                    let mut with = sets[index].clone();
                    with.insert(number);
                    sets.push(with);
                }
            }
            if sets.len() > max {
                return None;
            }
        }

        Some(sets)
    }

    /// The contents of the disk if exactly these versions are durable.
    #[must_use]
    pub fn image(&self, base: &Image, durable: &BTreeSet<usize>) -> Image {
        let mut image = base.clone();
        for version in durable {
            let Version { block, content, .. } = &self.versions[*version];
            match content {
                Some(content) => image.insert(*block, content.clone()),
                None => image.remove(block),
            };
        }
        image
    }
}
