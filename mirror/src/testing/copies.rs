//! The cores of a writer and of its copies, one step at a time, for the model checker. Group n
//! writes block n only. So the blocks of a copy show which groups it has.

use crate::api::{BlockWrite, Tag, Version, WriteGroup};
use crate::client::{ClientCore, Facts, Output, Target};
use crate::format::log::{Record, RecordKind};
use crate::format::places::SlotPlaces;
use crate::format::{Checksum, DISK_BLOCKS_MIN, Geometry, Label, TAG_BYTES};
use crate::message::{WriteHead, Writer as Origin};
use crate::server::disk_core::{DiskCore, Incoming};
use crate::shell::repairs::recovery::renew;
use bytes::Bytes;
use cluster::config::CopyMap;
use cluster::{BLOCK_SIZE, BlockNo, DiskId, Epoch, Incarnation, MirrorId, NodeId, VecMap};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;

const M: MirrorId = MirrorId(1);
const ORIGIN: Origin = Origin {
    node: NodeId(1),
    incarnation: Incarnation(1),
};
/// Number of blocks of the mirror. They share one tag block.
const BLOCKS: u32 = 64;

/// A group on its way to a copy.
#[derive(Clone, Debug)]
pub struct Message {
    /// Number of the copy, from 1.
    pub copy: u32,
    epoch: Epoch,
    head: WriteHead,
}

impl Message {
    /// Whether both are the same request.
    #[must_use]
    pub fn is(&self, other: &Message) -> bool {
        (self.copy, self.epoch, self.head.wseq) == (other.copy, other.epoch, other.head.wseq)
    }
}

/// A node that writes to a mirror.
#[derive(Clone, Debug, Default)]
pub struct Writer {
    core: ClientCore,
    clock: u64,
    /// Number of groups submitted.
    pub submitted: u32,
    /// Number of groups acknowledged.
    pub acknowledged: u32,
}

impl Writer {
    /// Begins an epoch that has recovered. Like all steps, it returns what the writer sends.
    pub fn begin(&mut self, epoch: Epoch, copies: u32) -> Vec<Message> {
        let targets = (1..=copies)
            .map(|n| Target {
                disk: DiskId(n),
                node: NodeId(n),
            })
            .collect();
        let facts = Facts {
            epoch,
            writer: Some(ORIGIN),
            ready: true,
            mirrors: VecMap::from([(M, targets)]),
            ..Facts::default()
        };
        self.step(|core, out| core.view(facts, out))
    }

    /// Submits the next group.
    pub fn submit(&mut self) -> Vec<Message> {
        self.submitted += 1;
        let write = BlockWrite {
            block: BlockNo::new(M, self.submitted),
            len: 1,
            tag: Tag::default(),
            data: None,
        };
        let group = WriteGroup {
            writes: vec![write],
            fresh_data: false,
        };
        self.step(|core, out| core.submit(None, M, group, Some(Vec::new()), 0, out))
    }

    /// Learns that a copy has a group, or that the message or its reply was lost.
    pub fn answered(&mut self, message: &Message, is_written: bool) -> Vec<Message> {
        let wseq = message.head.wseq;
        let disk = DiskId(message.copy);
        let epoch = message.epoch;
        self.step(|core, out| match is_written {
            true => core.written(M, wseq, disk, epoch, out),
            false => core.lost(M, wseq, disk, epoch),
        })
    }

    /// Resends lost groups.
    pub fn tick(&mut self) -> Vec<Message> {
        self.step(|core, out| core.tick(true, out))
    }

    fn step(&mut self, step: impl FnOnce(&mut ClientCore, &mut Vec<Output>)) -> Vec<Message> {
        let mut out = Vec::new();
        let clock = &mut self.clock;
        step(&mut self.core, &mut out);
        let mut next = || {
            *clock += 1;
            *clock
        };
        self.core
            .pump(M, true, &mut next, &mut |_, _| true, &mut out);
        self.acknowledged += out
            .iter()
            .filter(|o| matches!(o, Output::Done(_, Ok(_))))
            .count() as u32;

        let message = |output| match output {
            Output::Send {
                target,
                epoch,
                head,
                ..
            } => Some(Message {
                copy: target.disk.0,
                epoch,
                head,
            }),
            // The copies learn the same from the next group.
            Output::Completed { .. } | Output::Done(..) => None,
        };
        out.into_iter().filter_map(message).collect()
    }
}

/// A copy on a disk of its own.
#[derive(Clone)]
pub struct Copy {
    core: DiskCore,
    /// Groups that are not durable yet.
    queue: VecDeque<Message>,
    log: Vec<(Record, Checksum)>,
}

impl Default for Copy {
    fn default() -> Self {
        Copy {
            core: empty(),
            queue: VecDeque::new(),
            log: Vec::new(),
        }
    }
}

impl fmt::Debug for Copy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let uncertain: Vec<_> = self
            .core
            .uncertain_after(M, None)
            .map(|u| (u.epoch, u.head.wseq))
            .collect();
        write!(
            f,
            "{:?} {uncertain:?} {:?} {:?}",
            self.versions(),
            self.core.accepted,
            self.queue
        )
    }
}

impl Copy {
    /// Accepts a group, or refuses it. A copy that is `careless` accepts all.
    pub fn receive(&mut self, message: Message, careless: bool) -> bool {
        let accepts = self.core.follows(message.epoch, &message.head) || careless;
        if accepts {
            self.queue.push_back(message);
        }
        accepts
    }

    /// Whether groups wait to become durable.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Makes the oldest waiting group durable, and returns it.
    pub fn flush(&mut self) -> Option<Message> {
        let message = self.queue.pop_front()?;
        let Message { epoch, head, .. } = message.clone();
        let data = crate::contents::Contents::default();
        self.write(Incoming {
            kind: RecordKind::Write,
            head,
            data,
            places: SlotPlaces::Contiguous(0),
            epoch,
            is_syncing: false,
        });
        Some(message)
    }

    /// Drops all state that is not durable, and restarts from the log.
    pub fn lose_power(&mut self) {
        self.queue.clear();
        self.core = empty();
        for (record, sum) in &self.log {
            self.core
                .replay(record, record.blocks(), *sum, &Bytes::new());
        }
    }

    /// The groups that are durable here.
    #[must_use]
    pub fn groups(&self) -> Vec<u32> {
        self.versions()
            .into_iter()
            .map(|(index, _)| index as u32)
            .collect()
    }

    fn versions(&self) -> Vec<(u64, Version)> {
        let tags = self
            .core
            .tag_block(0)
            .unwrap_or_default()
            .as_chunks::<TAG_BYTES>()
            .0
            .iter();
        let entries = (0..)
            .zip(tags)
            .filter_map(|(index, tag)| Some((index, self.core.entry_from(tag, index)?.version)));
        entries
            .filter(|(_, version)| *version != Version(0))
            .collect()
    }

    fn write(&mut self, incoming: Incoming) {
        let plan = self.core.plan(vec![incoming]);
        self.log.extend(
            plan.records
                .iter()
                .map(|(record, sum, _)| (record.clone(), *sum)),
        );
        self.core.commit(plan);
    }
}

/// Recovers an epoch: all copies get all groups that any of them has and that may not be on all.
pub fn recover(copies: &mut [Copy], epoch: Epoch) {
    let mut groups = BTreeMap::new();
    for copy in copies.iter_mut() {
        copy.queue.clear();
        groups.extend(
            copy.core
                .uncertain_after(M, None)
                .map(|u| ((u.head.writer, u.head.wseq), u.head.clone())),
        );
    }

    for copy in copies {
        for head in groups.values() {
            copy.write(renew(
                epoch,
                head.clone(),
                vec![None; head.slots.len()],
                &CopyMap::contiguous(0),
                BLOCKS,
            ));
        }
    }
}

fn empty() -> DiskCore {
    let geometry = Geometry::for_disk(DISK_BLOCKS_MIN).expect("it has the smallest size");
    let label = Label {
        features: crate::format::FEATURE_SUMMARY,
        cluster: [1; 16],
        uuid: [2; 16],
        generation: 1,
        geometry,
        salt: crate::format::Salt::NONE,
        growth: crate::format::Growth::default(),
        tail_pos: 0,
        tail_sequence: 1,
        tail_chain: [0; 16],
        clock: 0,
        epoch: Epoch(1),
        copies: 0,
        cleared: 0,
        newest: MirrorId(0),
        timeline: crate::format::Timeline::default(),
        heard: crate::format::Positions::default(),
        log_note: crate::format::LogNote::default(),
        may_have_foreign_blocks: false,
        is_outgrown: false,
        summary: crate::format::Stored::Table(crate::format::Seal::empty(&geometry)),
        scrub: crate::ScrubRecord::default(),
    };

    let mut core = DiskCore::new(label, 64);
    core.install_tags(0, Ok(vec![0; BLOCK_SIZE].into()), 0);
    core
}
