//! A resource group's log of records, in a file system of this layer. `docs/internals/format.md`
//! has the layout.
//!
//! The log alternates between two files, its *segments*. A new segment begins with records that
//! replace the old one, and its header is written last. The records go into space that is reserved
//! ahead. So an append changes no inode, and a full pool shows before a record needs the space.
//!
//! Invariants:
//! - At most one record is not durable. So a bad record with a later one behind it is damage, and
//!   never a torn end.
//! - Each change asks whether the owner still has its group.
//! - After an error of a change, the journal must be opened anew.

use crate::store::Store;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use failure::{Context, Failure, Outcome};
use fs::ops::data::{Allocate, Allowed, At, Payload, Terms};
use fs::{FileSystem, FsError, Ino};

const MAGIC: &[u8; 8] = b"PLSRLOG1";
/// The offset of the first record.
const FIRST: u64 = 4096;
/// The size of a segment's header: the magic, three numbers and their checksum.
const HEADER_BYTES: u32 = 48;
/// A record's mark, its length and its checksum.
const HEAD_BYTES: usize = 32;
/// Records begin at multiples of this.
const ALIGN: usize = 8;
/// The size of one read.
const READ_BYTES: u32 = 1 << 20;
/// The space that the journal reserves beyond what it needs.
const STEP_BYTES: u64 = 4 << 20;
/// The reserved space ends at a multiple of this.
const RESERVE_UNIT_BYTES: u64 = 1 << 20;

/// One of the two files, with a header or on its way to one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalSegment {
    file: Ino,
    generation: u64,
    /// Keeps the data in a record from passing as a record.
    salt: u64,
    /// The end of the records that were durable before the header.
    base: u64,
    end: u64,
    /// The size of the file.
    reserved: u64,
}

fn checksum(parts: &[&[u8]]) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new();
    let mut sum = [0; 16];
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize_xof().fill(&mut sum);
    sum
}

impl JournalSegment {
    fn header(&self) -> Vec<u8> {
        let fields = [
            *MAGIC,
            self.generation.to_le_bytes(),
            self.salt.to_le_bytes(),
            self.base.to_le_bytes(),
        ];
        [fields.as_flattened(), &checksum(&[fields.as_flattened()])].concat()
    }

    /// Returns the segment if the file has a whole header, and the size of the file.
    async fn read_header(fs: &FileSystem, file: Ino) -> fs::Result<(Option<JournalSegment>, u64)> {
        let bytes = fs.read(file, 0, HEADER_BYTES).await?.contiguous();
        let reserved = fs.attributes(file).await?.size;
        let field = |at: usize| {
            bytes
                .get(8 * at..)
                .and_then(|mut rest| rest.try_get_u64_le().ok())
                .unwrap_or(0)
        };
        let segment = JournalSegment {
            file,
            generation: field(1),
            salt: field(2),
            base: field(3),
            end: FIRST,
            reserved,
        };
        Ok(((segment.header() == bytes).then_some(segment), reserved))
    }

    /// The first bytes of a record at this offset. They are never zero.
    fn mark(&self, offset: u64) -> [u8; 8] {
        ((self.salt ^ offset) | 1).to_le_bytes()
    }

    fn frame(&self, record: &[u8]) -> BytesMut {
        let start = [self.mark(self.end), (record.len() as u64).to_le_bytes()];
        let mut framed = BytesMut::with_capacity(HEAD_BYTES + record.len() + ALIGN);
        framed.put_slice(start.as_flattened());
        framed.put_slice(&checksum(&[start.as_flattened(), record]));
        framed.put_slice(record);

        framed.resize(framed.len().next_multiple_of(ALIGN), 0);
        framed
    }
}

/// Reads a journal from its start.
pub(crate) struct Reader<'a> {
    files: Files<'a>,
    /// `None` if the journal has never had an owner.
    segment: Option<JournalSegment>,
    /// The bytes from the segment's `end` on.
    buffer: BytesMut,
}

/// The two files of a journal.
#[derive(Clone, Copy)]
pub(crate) struct Files<'a> {
    fs: &'a FileSystem,
    fs_name: &'static str,
    key: &'a str,
    both: [Ino; 2],
}

impl<'a> Files<'a> {
    pub(crate) async fn open(store: &'a Store, key: &'a str) -> Outcome<Files<'a>> {
        let both = Box::pin(store.pair(key))
            .await
            .context(|| format!("cannot open {key} in file system {}", store.1))?;
        Ok(Files {
            fs: store.fs(),
            fs_name: store.1,
            key,
            both,
        })
    }

    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} {} in file system {}", self.key, self.fs_name)
    }

    fn damage(&self, offset: u64) -> Failure {
        Failure::new(format!(
            "{}: it is damaged at byte {offset}",
            self.cannot("read")
        ))
    }

    /// The segment that is in use. `None` if the journal has never had an owner.
    async fn newest(&self) -> Outcome<Option<JournalSegment>> {
        let mut found = Vec::new();
        for file in self.both {
            let header = Box::pin(JournalSegment::read_header(self.fs, file)).await;
            found.push(header.context(|| self.cannot("read"))?);
        }

        match found
            .iter()
            .filter_map(|(segment, _)| *segment)
            .max_by_key(|segment| segment.generation)
        {
            // The first segment gets its header before anything else.
            None if found.iter().any(|(_, size)| *size > 0) => Err(self.damage(0)),
            newest => Ok(newest),
        }
    }

    /// Begins to read. Only durable records may count, so this flushes first.
    pub(crate) async fn read(self) -> Outcome<Reader<'a>> {
        for file in self.both {
            // The first call may report the loss of a record that nobody has counted on.
            if self.fs.fsync(file, false).await.is_err() {
                self.fs
                    .fsync(file, false)
                    .await
                    .context(|| self.cannot("flush"))?;
            }
        }
        Ok(Reader {
            files: self,
            segment: self.newest().await?,
            buffer: BytesMut::new(),
        })
    }
}

impl<'a> Reader<'a> {
    /// Reads until the buffer has this many bytes. Returns false at the end of the file.
    async fn fill(&mut self, segment: JournalSegment, bytes: usize) -> Outcome<bool> {
        while self.buffer.len() < bytes {
            let offset = segment.end + self.buffer.len() as u64;
            let read = self.files.fs.read(segment.file, offset, READ_BYTES).await;
            let more = read.context(|| self.files.cannot("read"))?.contiguous();
            if more.is_empty() {
                return Ok(false);
            }
            self.buffer.extend_from_slice(&more);

            // Reads from the cache never wait, so a long journal would keep the thread.
            tokio::task::yield_now().await;
        }
        Ok(true)
    }

    /// Takes the record at the start of the buffer, if it is whole.
    async fn take(&mut self, segment: JournalSegment) -> Outcome<Option<Bytes>> {
        if !self.fill(segment, HEAD_BYTES).await? || self.buffer[..8] != segment.mark(segment.end) {
            return Ok(None);
        }

        // A damaged length must not overflow the sum below.
        let length = usize::try_from((&self.buffer[8..]).get_u64_le())
            .unwrap_or(usize::MAX)
            .min(isize::MAX as usize);
        let total = (HEAD_BYTES + length).next_multiple_of(ALIGN);
        if !self.fill(segment, total).await?
            || checksum(&[&self.buffer[..16], &self.buffer[HEAD_BYTES..][..length]])
                != self.buffer[16..HEAD_BYTES]
        {
            return Ok(None);
        }

        self.segment = Some(JournalSegment {
            end: segment.end + total as u64,
            ..segment
        });
        let framed = self.buffer.split_to(total).freeze();
        Ok(Some(framed.slice(HEAD_BYTES..HEAD_BYTES + length)))
    }

    /// The next record. If an owner writes meanwhile, the end lies at some moment after the start
    /// of the reading.
    pub(crate) async fn next(&mut self) -> Outcome<Option<Bytes>> {
        let Some(segment) = self.segment else {
            return Ok(None);
        };
        if let Some(record) = self.take(segment).await? {
            return Ok(Some(record));
        }

        let newest = self.files.newest().await?;
        if newest.is_none_or(|newest| newest.generation != segment.generation) {
            return Err(Failure::new(format!(
                "{}: its owner has replaced it meanwhile",
                self.files.cannot("read")
            )));
        }

        // Only the last record can be torn, and none that was durable before the header.
        if segment.end < segment.base || self.has_later_record(segment).await? {
            // The owner may have added both records since the first look.
            return self
                .take(segment)
                .await?
                .map(Some)
                .ok_or_else(|| self.files.damage(segment.end));
        }

        Ok(None)
    }

    /// Searches the rest of the file for the mark of a record.
    async fn has_later_record(&mut self, segment: JournalSegment) -> Outcome<bool> {
        let mut rest = segment;
        let mut is_found = false;
        while !is_found && rest.end < segment.reserved && self.fill(rest, ALIGN).await? {
            let words = self.buffer.as_chunks::<ALIGN>().0;
            let mut places = (rest.end..).step_by(ALIGN).zip(words);
            is_found =
                places.any(|(offset, word)| offset > segment.end && *word == segment.mark(offset));
            rest.end += (words.len() * ALIGN) as u64;
            self.buffer.clear();
        }
        self.buffer.clear();
        Ok(is_found)
    }

    /// Continues the journal after its last record. `seed` must differ from that of all earlier
    /// owners.
    pub(crate) async fn into_journal(
        self,
        allowed: Allowed<'a>,
        seed: u64,
    ) -> Outcome<Journal<'a>> {
        let writer = Writer {
            files: self.files,
            allowed,
            seed,
        };
        let segment = match self.segment {
            Some(segment) => segment,
            None => {
                let first = writer.blank(self.files.both[0], 1);
                writer.write(first.file, 0, &first.header()).await?;
                writer.flush(&first).await?;
                first
            }
        };

        let journal = Journal { writer, segment };
        // The last owner may have died during a switch.
        writer.free(journal.draft()).await?;
        Ok(journal)
    }
}

/// The right to change a journal's files.
#[derive(Clone, Copy)]
pub(crate) struct Writer<'a> {
    files: Files<'a>,
    allowed: Allowed<'a>,
    seed: u64,
}

impl Writer<'_> {
    fn terms(&self) -> Terms<'_> {
        Terms {
            allowed: self.allowed,
            ..Terms::NONE
        }
    }

    fn blank(&self, file: Ino, generation: u64) -> JournalSegment {
        let salt =
            (&checksum(&[&self.seed.to_le_bytes(), &generation.to_le_bytes()])[..]).get_u64_le();
        JournalSegment {
            file,
            generation,
            salt,
            base: FIRST,
            end: FIRST,
            reserved: 0,
        }
    }

    async fn write(&self, file: Ino, offset: u64, bytes: &[u8]) -> Outcome<()> {
        let payload = Payload::new(offset, bytes);
        let written = self
            .files
            .fs
            .write_with(file, At::Offset(offset), &payload, self.terms())
            .await;
        let whole = match written {
            Ok((_, count)) if count < bytes.len() as u64 => Err(FsError::NoSpace),
            written => written.map(drop),
        };
        whole.context(|| self.files.cannot("write"))
    }

    pub(crate) async fn flush(&self, segment: &JournalSegment) -> Outcome<()> {
        let flushed = self.files.fs.fsync(segment.file, true).await;
        // Another call may have taken the report of a loss. No write is lost while the resource
        // group stays.
        let stays = flushed.and_then(|()| {
            if (self.allowed)() {
                Ok(())
            } else {
                Err(FsError::Disk(sld::DiskError::Lost))
            }
        });
        stays.context(|| self.files.cannot("flush"))
    }

    /// Adds a record to a segment, without a flush.
    pub(crate) async fn add(&self, segment: &mut JournalSegment, record: &[u8]) -> Outcome<()> {
        let framed = segment.frame(record);
        self.write(segment.file, segment.end, &framed).await?;
        segment.end += framed.len() as u64;
        segment.reserved = segment.reserved.max(segment.end);
        Ok(())
    }

    /// Empties the file of a segment that is not in use.
    pub(crate) async fn free(&self, segment: JournalSegment) -> Outcome<()> {
        self.shorten(&segment, 0).await
    }

    async fn shorten(&self, segment: &JournalSegment, size: u64) -> Outcome<()> {
        self.files
            .fs
            .truncate_with(segment.file, size, self.terms())
            .await
            .context(|| self.files.cannot("shorten"))?;
        self.flush(segment).await
    }

    /// Makes this much space certain for a segment.
    pub(crate) async fn reserve(&self, segment: &mut JournalSegment, bytes: u64) -> Outcome<()> {
        let from = segment.reserved.max(FIRST);
        let to = (segment.end + bytes).next_multiple_of(RESERVE_UNIT_BYTES);
        if from < to {
            let reserving = self.files.fs.allocate_with(
                segment.file,
                Allocate::Reserve,
                from,
                to - from,
                false,
                self.terms(),
            );
            reserving.await.context(|| self.files.cannot("enlarge"))?;
            segment.reserved = to;
        }

        Ok(())
    }
}

/// A journal on its owner.
pub(crate) struct Journal<'a> {
    pub writer: Writer<'a>,
    segment: JournalSegment,
}

impl Journal<'_> {
    /// The size of all records.
    pub(crate) fn bytes(&self) -> u64 {
        self.segment.end - FIRST
    }

    /// The size of the records with which the segment has begun.
    pub(crate) fn base_bytes(&self) -> u64 {
        self.segment.base - FIRST
    }

    /// The space that is certain.
    pub(crate) fn free_space(&self) -> u64 {
        self.segment.reserved.saturating_sub(self.segment.end)
    }

    /// Makes the space larger than this.
    pub(crate) async fn reserve(&mut self, bytes: u64) -> Outcome<()> {
        self.writer
            .reserve(&mut self.segment, bytes + STEP_BYTES)
            .await
    }

    /// Adds a record, and makes it durable.
    pub(crate) async fn append(&mut self, record: &[u8]) -> Outcome<()> {
        self.writer.add(&mut self.segment, record).await?;
        self.writer.flush(&self.segment).await
    }

    /// Gives back the space of the next segment, and of the records beyond this size. This may
    /// follow an error.
    pub(crate) async fn abandon(self, bytes: u64) -> Outcome<()> {
        let Journal { writer, segment } = &self;
        let draft = self.draft();
        writer.free(draft).await?;
        writer
            .shorten(segment, (FIRST + bytes).clamp(segment.base, segment.end))
            .await
    }

    fn other(&self) -> Ino {
        self.writer.files.both[usize::from(self.segment.file == self.writer.files.both[0])]
    }

    /// The next segment, without records. The other file must be empty.
    pub(crate) fn draft(&self) -> JournalSegment {
        self.writer.blank(self.other(), self.segment.generation + 1)
    }

    /// Continues in the next segment, whose records must replace all present ones.
    pub(crate) async fn switch(&mut self, next: JournalSegment) -> Outcome<()> {
        assert_eq!(
            next.generation,
            self.segment.generation + 1,
            "the next segment is a draft of the present one"
        );
        let next = JournalSegment {
            base: next.end,
            ..next
        };

        // A reader takes the segment with the newest header, so the records must be durable first.
        self.writer.flush(&next).await?;
        self.writer.write(next.file, 0, &next.header()).await?;
        self.writer.flush(&next).await?;
        self.segment = next;
        Ok(())
    }
}
