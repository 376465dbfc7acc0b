//! What a label knows about the end of the log, and about damage to it.
//!
//! A replay alone cannot tell a lost record from one that was never written. And a checkpoint soon
//! erases the traces of damage, perhaps before the cluster has heard of it.
//!
//! Invariant: zeros claim nothing. Older programs ignore these bytes and write zeros, so the note
//! needs no feature bit.
//!
//! Excludes: the replay (`shell::disk::open`), and the report (`shell::repairs::compare`).

use crate::format::{Label, get_u64, put};
use cluster::Epoch;
use std::ops::Range;

/// The size of the note in a label.
pub(crate) const LOG_NOTE_BYTES: usize = 36;

/// Why a disk must be compared with the other copies. A later reason weighs more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Doubt {
    #[default]
    None = 0,
    /// Some contents are lost, but their tags or checksums reveal which.
    LostContents = 1,
    /// Records are lost. So unknown blocks have old contents with valid checksums.
    LostRecords = 2,
}

/// The part of a label that helps to judge a damaged log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogNote {
    /// All records up to this sequence number were durable before the label.
    pub(crate) durable: u64,
    /// Whether the disk stopped cleanly, so that no acknowledged write follows `durable`.
    pub(crate) is_closed: bool,
    /// It stays until the disk has finished a recovery, which reports it.
    pub(crate) doubt: Doubt,
    /// The label's epoch before the doubt has reset it.
    pub(crate) doubted_in: Epoch,
    /// The records whose loss is known already. The next replay may meet the same damage again.
    pub(crate) skipped: Range<u64>,
}

impl LogNote {
    /// The note for a label that follows the record `durable`.
    pub(crate) fn advanced_to(&self, durable: u64) -> LogNote {
        LogNote {
            durable,
            is_closed: self.is_closed && durable == self.durable,
            ..self.clone()
        }
    }

    /// The note for the label that ends a recovery. No write is acknowledged before that label.
    pub(crate) fn after_recovery(&self, durable: u64) -> LogNote {
        LogNote {
            durable,
            skipped: self.skipped.clone(),
            ..LogNote::default()
        }
    }

    pub(crate) fn encode(&self) -> [u8; LOG_NOTE_BYTES] {
        let mut bytes = [0; LOG_NOTE_BYTES];
        bytes[0] = u8::from(self.is_closed);
        bytes[1] = self.doubt as u8;
        put(&mut bytes, 4, &self.durable.to_le_bytes());
        put(&mut bytes, 12, &self.doubted_in.0.to_le_bytes());
        put(&mut bytes, 20, &self.skipped.start.to_le_bytes());
        put(&mut bytes, 28, &self.skipped.end.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; LOG_NOTE_BYTES]) -> LogNote {
        LogNote {
            is_closed: bytes[0] != 0,
            doubt: match bytes[1] {
                0 => Doubt::None,
                1 => Doubt::LostContents,
                _ => Doubt::LostRecords,
            },
            durable: get_u64(bytes, 4),
            doubted_in: Epoch(get_u64(bytes, 12)),
            skipped: get_u64(bytes, 20)..get_u64(bytes, 28),
        }
    }
}

impl Label {
    /// The last epoch in whose recovery the disk took part, also if its log was damaged since.
    /// Halves from different times have no such epoch, and their label lists no `copies`.
    pub(crate) fn last_recovery(&self) -> Epoch {
        if self.log_note.doubt == Doubt::None || self.copies == 0 {
            self.epoch
        } else {
            self.log_note.doubted_in
        }
    }
}

/// The damage that a replay has found in the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogDamage {
    /// The sequence numbers from the first skipped record to the last.
    pub skipped: Option<Range<u64>>,
    /// Whether acknowledged records may have followed the last one that counts.
    pub has_lost_end: bool,
    /// The positions outside the live log that could not be read.
    pub bad_free_blocks: Vec<u64>,
}

impl LogDamage {
    /// Adds records that follow those skipped so far.
    pub(crate) fn skip(&mut self, records: Range<u64>) {
        let end = records.end;
        self.skipped.get_or_insert(records).end = end;
    }

    /// The note for a doubtful disk with this label, whose replay has ended with record `last`.
    pub(crate) fn note_for(&self, label: &Label, last: u64) -> LogNote {
        let mut note = label.log_note.advanced_to(last);
        if note.doubt == Doubt::None {
            note.doubt = Doubt::LostContents;
            note.doubted_in = label.epoch;
        }

        if self.has_lost_end {
            note.doubt = Doubt::LostRecords;
        }
        if let Some(skipped) = &self.skipped
            && (skipped.start < note.skipped.start || skipped.end > note.skipped.end)
        {
            note.doubt = Doubt::LostRecords;
            note.skipped = skipped.clone();
        }
        note
    }
}
