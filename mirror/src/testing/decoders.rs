//! The decoders of this crate, for [`cluster::testing::fuzz`].

use super::SimDisk;
use crate::api::REGION_BLOCKS;
use crate::format::bitmap::Bitmap;
use crate::format::halves::{BackLabel, Extent, FrontId, Half, SsdLabel};
use crate::format::log::{self, LogSlot, Record, RecordKind};
use crate::format::places::SlotPlaces;
use crate::format::{
    Addr, BITS_PER_BLOCK, DISK_BLOCKS_MIN, LABEL_SUM_AT, Label, TAG_BYTES, TagEntry, format_disk,
    put,
};
use crate::message::{Reply, Request, Slot, Wire};
use crate::server::disk_core::DiskCore;
use bytes::Bytes;
use cluster::testing::fuzz::{Decoder, encode, ones, resized, variants};
use cluster::{BLOCK_SIZE, DiskId, Epoch, Message};
use std::sync::LazyLock;

const UUID: [u8; 16] = [2; 16];
const ADDR: Addr = 12;
const ZEROS: Bytes = Bytes::from_static(&[0; BLOCK_SIZE]);

static LABEL: LazyLock<Label> = LazyLock::new(|| {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let format = async { format_disk(&SimDisk::new(DISK_BLOCKS_MIN, 1), [1; 16], UUID).await };
    runtime
        .expect("tokio starts")
        .block_on(format)
        .expect("the disk has no faults")
});

/// Lists the decoders with their samples.
pub fn all() -> Vec<Decoder> {
    let requests = variants().map(|request| Wire::Request {
        id: 1,
        epoch: Epoch(1),
        disk: DiskId(1),
        request,
    });
    let replies = variants().map(|reply| Wire::Reply {
        id: 1,
        epoch: Epoch(1),
        reply,
    });
    vec![
        Decoder::new("label", label, [LABEL.encode()]),
        Decoder::new("half", half, half_samples()),
        Decoder::new("tag", tag, [ones::<Slot>().entry().encode(ADDR)]),
        Decoder::new("bitmap", bitmap, [[0x5a; 64]]),
        Decoder::new(
            "record",
            record,
            [RecordKind::Write, RecordKind::Forget, RecordKind::Carry].map(record_sample),
        ),
        Decoder::new(
            "wire",
            wire,
            requests.chain(replies).map(|wire| encode(&wire)),
        ),
    ]
}

fn label(bytes: &[u8]) -> Option<()> {
    let mut block = resized(bytes, LABEL_SUM_AT);
    block.extend(*blake3::hash(&block).as_bytes());
    let label = Label::decode(&block).ok()?;
    assert_eq!(Label::decode(&label.encode()).ok().as_ref(), Some(&label));

    let geometry = label.geometry;
    assert!(geometry.data_start + geometry.data_blocks <= geometry.blocks);

    // The daemon, too, compares the size with the device's before it allocates the bitmap.
    if label.logical_geometry().blocks <= 1 << 20 {
        let mut core = DiskCore::new(label, 0);
        let _ = core.log().free();
        core.summary.forget(geometry.data_blocks);
        assert!(!core.summary.are_older(0..geometry.data_blocks, Epoch(1)));
    }
    Some(())
}

fn half_samples() -> [Vec<u8>; 2] {
    let front = FrontId(4);
    let back = BackLabel {
        cluster: [1; 16],
        disk: UUID,
        ssd: [3; 16],
        front,
        stamp: 5,
    };
    let extent = |blocks| Extent {
        disk: UUID,
        front,
        blocks,
    };
    let ssd = SsdLabel {
        cluster: back.cluster,
        uuid: back.ssd,
        generation: 1,
        extents: vec![extent(900..990), extent(2..70)],
    };
    [back.encode(), ssd.encode()].map(|block| resized(&block, 384))
}

fn half(bytes: &[u8]) -> Option<()> {
    let half = Half::decode(&resized(bytes, BLOCK_SIZE))?;
    let again = match &half {
        Half::Back(back) => back.encode(),
        Half::Ssd(ssd) => {
            let _ = ssd.choose(100, 1000);
            for (front, _) in ssd.fronts() {
                assert!(ssd.locate(front, 0, ssd.blocks_of(front)).is_some());
            }
            ssd.encode()
        }
    };
    assert_eq!(Half::decode(&again), Some(half));
    Some(())
}

fn tag(bytes: &[u8]) -> Option<()> {
    let mut bytes = resized(bytes, TAG_BYTES - 8);
    bytes.extend(TagEntry::check(&bytes, ADDR));
    let entry = TagEntry::decode(&bytes, ADDR)?;
    // Version 0 means "never written", whatever the other fields say.
    let expected = if entry.version.0 == 0 {
        TagEntry::default()
    } else {
        entry
    };
    assert_eq!(TagEntry::decode(&entry.encode(ADDR), ADDR), Some(expected));
    Some(())
}

fn bitmap(bytes: &[u8]) -> Option<()> {
    let mut bitmap = Bitmap::new(1);
    bitmap.load(0, &bytes[..bytes.len().min(cluster::BLOCK_SIZE)]);
    bitmap.set(ADDR, !bitmap.get(ADDR));
    let free: u32 = bitmap.free_counts(0..BITS_PER_BLOCK.into()).sum();
    assert_eq!(
        bitmap.count(0..BITS_PER_BLOCK.into()),
        u64::from(BITS_PER_BLOCK - free)
    );
    Some(())
}

fn record_sample(kind: RecordKind) -> Vec<u8> {
    let block = Slot {
        lost: false,
        ..ones()
    };
    let run = Slot {
        index: 60,
        len: 9,
        has_data: false,
        ..block
    };
    let slots = [block, run]
        .map(|slot| LogSlot {
            slot,
            in_log: slot.has_data,
            applied: true,
        })
        .into();
    let mut record = Record {
        kind,
        sequence: 1,
        wseq: 1,
        slots,
        ..Record::default()
    };
    record.skipped.insert(3);

    // Mutations of the zeros behind the slots would find nothing.
    resized(&record.encode(&UUID, &[0; 16]).0, 512)
}

fn record(bytes: &[u8]) -> Option<()> {
    let (head_blocks, _) = Record::measure(&resized(bytes, BLOCK_SIZE))?;
    let mut head = resized(bytes, head_blocks * BLOCK_SIZE);
    let sum = log::checksum(&head, &UUID);
    put(&mut head, log::SUM_AT, &sum);

    let (record, chain, _) = Record::decode(&head, &UUID)?;
    let (again, sum) = record.encode(&UUID, &chain);
    assert_eq!(
        Record::decode(&again, &UUID),
        Some((record.clone(), chain, sum))
    );

    let mut core = DiskCore::new(LABEL.clone(), 0);
    core.fits(&record).then_some(())?;
    let payload = Bytes::from(vec![0; record.payload_blocks() * BLOCK_SIZE]);
    let _ = record.payload_is_right(&payload);
    for block in record
        .slots
        .iter()
        .filter(|s| s.applied)
        .flat_map(|s| record.places.tag_blocks(&s.slot))
    {
        core.install_tags(block, Ok(ZEROS), core.generation());
    }

    core.replay(&record, record.blocks(), sum, &payload);
    Some(())
}

fn wire(bytes: &[u8]) -> Option<()> {
    // The decoder accepts a head only with the right number of parts.
    let mut messages = (0..4).map(|parts| Message {
        head: Bytes::copy_from_slice(bytes),
        parts: vec![ZEROS; parts],
    });
    let ((wire, heard), parts) =
        messages.find_map(|message| Some((Wire::decode(&message)?, message.parts)))?;
    let again = Wire::decode(&wire.encode(&heard, parts));
    assert_eq!(again, Some((wire.clone(), heard)));

    let heads = match wire {
        Wire::Request {
            request: Request::Write(head),
            ..
        } => vec![head],
        Wire::Reply {
            reply: Reply::Uncertain { groups, .. },
            ..
        } => groups,
        _ => Vec::new(),
    };

    let places = SlotPlaces::Contiguous(ADDR);
    for head in heads.iter().filter(|head| head.fits(REGION_BLOCKS)) {
        for slot in &head.slots {
            let _ = (
                places.tag_blocks(slot),
                slot.nth_entry(head.mirror, slot.len - 1)
                    .encode(places.addr(slot)),
            );
        }
    }

    Some(())
}

#[test]
fn decoders_survive_mutated_samples() {
    cluster::testing::fuzz::check(&all());
}
