//! `SimDisk`: a disk in memory. It loses unflushed writes in a crash, takes virtual time, and fails
//! on demand.
//!
//! The same seed and the same calls give the same faults. The disk outlives the node that uses it.
//! Clones are the same disk, so the next incarnation of a node finds what the last one made
//! durable.

use crate::api::BlockDevice;
use bytes::{Bytes, BytesMut};
use cluster::testing::{PowerSwitch, Rng};
use cluster::{BLOCK_SIZE, BoxFuture, watch};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

pub mod copies;
mod decay;
pub mod decoders;
pub mod layout;
pub mod rotating;

use decay::BadSectors;
pub use decay::Decay;

/// The behaviour of a disk.
#[derive(Clone, Debug)]
pub struct DiskOptions {
    /// Duration of a read, in microseconds.
    pub read_us: Range<u64>,
    /// Duration of a write, in microseconds.
    pub write_us: Range<u64>,
    /// Duration of a flush, in microseconds.
    pub flush_us: Range<u64>,
    /// The rate that all reads and writes share, before their own durations. 0: any rate.
    pub bytes_per_s: u64,
    /// The percentage of writes that take effect only at their end. Until then no flush covers
    /// them, and a crash loses them although it may keep later ones.
    pub late_percent: u64,
    /// Whether calls wait for the model of a [`rotating`] disk, in place of these durations.
    pub is_rotating: bool,
    /// Decides which writes and flushes happen at all. Each is one event.
    pub power_switch: PowerSwitch,
}

impl Default for DiskOptions {
    fn default() -> Self {
        DiskOptions {
            read_us: 20..150,
            write_us: 20..150,
            flush_us: 100..1_000,
            bytes_per_s: 0,
            late_percent: 0,
            is_rotating: false,
            power_switch: PowerSwitch::default(),
        }
    }
}

impl DiskOptions {
    /// The same disk as flash behind a network, whose writes overtake each other.
    #[must_use]
    pub fn erratic(self) -> DiskOptions {
        DiskOptions {
            write_us: 200..6_000,
            flush_us: 100..3_000,
            late_percent: 50,
            ..self
        }
    }

    /// The disks of 20 ms in the comparison with other systems.
    #[must_use]
    pub fn of_20_ms() -> DiskOptions {
        DiskOptions {
            read_us: 20_000..20_001,
            write_us: 20_000..20_001,
            flush_us: 0..1,
            bytes_per_s: 50_000_000,
            ..DiskOptions::default()
        }
    }
}

/// A fault that a test injects. The next matching call consumes it, unless the fault says
/// otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Reads that touch the block fail with EIO until the block is written again.
    ReadError(u64),
    /// Every call fails with EIO, as on a disk whose cable has come off.
    Gone,
    /// The disk has dropped off its bus. As in Linux, its size is 0, writes find no space, and the
    /// other calls fail.
    Vanished,
    /// The storage has shrunk to so many blocks. Behind them, reads fail and writes find no space.
    CutOff(u64),
    /// The next write fails with EIO. Any part of it may have happened.
    WriteError,
    /// The next flush fails with EIO, and loses everything that was not durable yet.
    /// Reads still show the lost data until a crash.
    FlushError,
    /// From now on, writes to blocks that were never written find no space, as in a sparse file on
    /// a full file system.
    NoSpace,
    /// The next flush finds no space, and loses everything that was not durable yet.
    /// Reads still show the lost data until a crash.
    FlushNoSpace,
    /// The next write is acknowledged but never happens.
    LostWrite,
    /// The next write goes to the wrong place, this many blocks further on.
    MisdirectedWrite(u64),
    /// From now on, one write in this many is acknowledged but never happens.
    LosesWrites(u64),
    /// From now on, every flush is acknowledged but does nothing, as with a lying cache.
    LyingFlush,
    /// From now on, every call takes this much longer.
    Slow(Duration),
}

/// I/O counters of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounts {
    /// Number of calls of `read`.
    pub reads: u64,
    /// Number of calls of `write`.
    pub writes: u64,
    /// Number of calls of `flush`.
    pub flushes: u64,
    /// Number of bytes read.
    pub bytes_read: u64,
    /// Number of bytes written.
    pub bytes_written: u64,
    /// Number of calls of `discard`.
    pub discards: u64,
    /// Number of seeks that the calls cost a [`rotating`] disk.
    pub seeks: u64,
    /// The time for which the calls occupy a [`rotating`] disk.
    pub booked: Duration,
}

impl DiskCounts {
    /// The rate of a job that has moved `bytes` in the booked time.
    #[must_use]
    pub fn mb_per_s(&self, bytes: u64) -> f64 {
        bytes as f64 / 1e6 / self.booked.as_secs_f64()
    }
}

/// A call, as far as its duration depends on it.
#[derive(Clone, Copy)]
enum Call {
    Read { at: u64, count: u64 },
    Write { at: u64, count: u64 },
    Flush,
    Discard,
}

const DISCARD_US: Range<u64> = 5_000..20_000;

/// A simulated disk. Clones are the same disk.
#[derive(Clone)]
pub struct SimDisk {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    frozen: watch::Sender<bool>,
    blocks: AtomicU64,
}

/// Contents of blocks, in pages. Even a new disk has thousands of consecutive blocks that were
/// written.
#[derive(Clone, Default)]
struct Blocks(BTreeMap<u64, Box<[Option<Bytes>; PAGE]>>);

const PAGE: usize = 256;

impl Blocks {
    fn get(&self, block: u64) -> Option<&Bytes> {
        self.0.get(&(block / PAGE as u64))?[block as usize % PAGE].as_ref()
    }

    fn insert(&mut self, block: u64, data: Bytes) {
        let page = self
            .0
            .entry(block / PAGE as u64)
            .or_insert_with(|| Box::new([const { None }; PAGE]));
        page[block as usize % PAGE] = Some(data);
    }

    /// Blocks that have contents, in order.
    fn written(&self) -> Vec<u64> {
        let within = |page: u64, all: &[Option<Bytes>; PAGE]| -> Vec<u64> {
            let first = page * PAGE as u64;
            (first..)
                .zip(all)
                .filter_map(|(block, data)| data.as_ref().map(|_| block))
                .collect()
        };
        self.0
            .iter()
            .flat_map(|(page, all)| within(*page, all))
            .collect()
    }
}

struct State {
    rng: Rng,
    options: DiskOptions,
    durable: Blocks,
    /// Writes since the last flush, oldest first. Each block written has its own entry.
    pending: Vec<(u64, Bytes)>,
    /// Number of entries that flushes have ever removed from `pending`.
    flushed: usize,
    /// The newest contents of the blocks in `pending`, for reads.
    newest: BTreeMap<u64, Bytes>,
    bad: BadSectors,
    faults: Vec<Fault>,
    lying: bool,
    gone: bool,
    /// The size of storage that has shrunk.
    cut_to: Option<u64>,
    full: bool,
    loses_one_in: u64,
    delay: Duration,
    counts: DiskCounts,
    head: rotating::Head,
    /// The end of the last call in the queue of a rotating disk, or else of the last transfer.
    busy_until: Option<Instant>,
    /// Grows with every crash. Calls that began before the crash never return.
    life: u64,
}

impl SimDisk {
    /// Creates an empty disk (all zeros).
    #[must_use]
    pub fn new(blocks: u64, seed: u64) -> Self {
        Self::with_options(blocks, seed, DiskOptions::default())
    }

    /// Creates an empty disk with the given behaviour.
    #[must_use]
    pub fn with_options(blocks: u64, seed: u64, options: DiskOptions) -> Self {
        let state = State {
            rng: Rng::new(seed),
            options,
            durable: Blocks::default(),
            pending: Vec::new(),
            flushed: 0,
            newest: BTreeMap::new(),
            bad: BadSectors::default(),
            faults: Vec::new(),
            lying: false,
            gone: false,
            cut_to: None,
            full: false,
            loses_one_in: 0,
            delay: Duration::ZERO,
            counts: DiskCounts::default(),
            head: rotating::Head::default(),
            busy_until: None,
            life: 0,
        };
        SimDisk {
            shared: Arc::new(Shared {
                state: Mutex::new(state),
                frozen: watch::Sender::new(false),
                blocks: AtomicU64::new(blocks),
            }),
        }
    }

    /// Simulates a power loss. Any subset of the unflushed writes survives, block by block. So a
    /// write of several blocks can be torn between blocks, but never within 4 KiB. Calls in flight
    /// never return.
    pub fn crash(&self, seed: u64) {
        self.shared.state.lock().crash(&mut Rng::new(seed));
    }

    /// Simulates a power loss. Only the unflushed block writes that `keep(position, block)` selects
    /// survive.
    pub fn crash_keeping(&self, mut keep: impl FnMut(usize, u64) -> bool) {
        let mut state = self.shared.state.lock();
        let pending = std::mem::take(&mut state.pending);
        for (position, (block, data)) in pending.into_iter().enumerate() {
            if keep(position, block) {
                state.durable.insert(block, data);
            }
        }
        state.newest.clear();
        state.busy_until = None;
        state.life += 1;
    }

    /// Simulates the death of the process while the machine keeps running. All writes survive,
    /// because the page cache does. Calls in flight never return.
    pub fn process_died(&self) {
        let mut state = self.shared.state.lock();
        state.settle();
        state.life += 1;
    }

    /// Blocks whose latest writes a crash could lose now, oldest first.
    #[must_use]
    pub fn unflushed(&self) -> Vec<u64> {
        self.shared
            .state
            .lock()
            .pending
            .iter()
            .map(|(block, _)| *block)
            .collect()
    }

    /// Gives the disk at least this size, as an administrator does with a virtual disk.
    pub fn enlarge(&self, blocks: u64) {
        self.shared.blocks.fetch_max(blocks, Ordering::Relaxed);
    }

    /// Injects a fault.
    pub fn inject(&self, fault: Fault) {
        let mut state = self.shared.state.lock();
        match fault {
            Fault::ReadError(block) => state.bad.insert(block, Decay::Error),
            Fault::LyingFlush => state.lying = true,
            Fault::Gone => state.gone = true,
            Fault::Vanished => {
                state.gone = true;
                state.cut_to = Some(0);
            }
            Fault::CutOff(blocks) => state.cut_to = Some(blocks),
            Fault::NoSpace => state.full = true,
            Fault::LosesWrites(one_in) => state.loses_one_in = one_in,
            Fault::Slow(delay) => state.delay = delay,
            other => state.faults.push(other),
        }
    }

    /// Removes all injected faults that were not used yet. Damage that was already done stays.
    pub fn clear_faults(&self) {
        let mut state = self.shared.state.lock();
        state.faults.clear();
        state.bad.clear();
        state.lying = false;
        state.gone = false;
        state.cut_to = None;
        state.full = false;
        state.loses_one_in = 0;
        state.delay = Duration::ZERO;
    }

    /// Flips a bit of a block at rest.
    pub fn flip_bit(&self, block: u64, bit: usize) {
        let mut state = self.shared.state.lock();
        let flip = |data: &Bytes| {
            let mut data = BytesMut::from(data.as_ref());
            data[(bit / 8) % BLOCK_SIZE] ^= 1 << (bit % 8);
            data.freeze()
        };
        let old = state.durable.get(block).cloned().unwrap_or_else(zero);
        state.durable.insert(block, flip(&old));

        if let Some(new) = state.newest.get(&block).map(flip) {
            state.newest.insert(block, new.clone());
            if let Some(last) = state.pending.iter_mut().rev().find(|(b, _)| *b == block) {
                last.1 = new;
            }
        }
    }

    /// Sets [`DiskOptions::is_rotating`].
    pub fn set_rotating(&self, is_rotating: bool) {
        self.shared.state.lock().options.is_rotating = is_rotating;
    }

    /// Gives the disk another behaviour from its next call on.
    pub fn set_options(&self, options: DiskOptions) {
        self.shared.state.lock().options = options;
    }

    /// Makes every call hang until `thaw`.
    pub fn freeze(&self) {
        self.shared.frozen.send_replace(true);
    }

    /// Ends a freeze.
    pub fn thaw(&self) {
        self.shared.frozen.send_replace(false);
    }

    /// The contents that a read would return. This takes no time and is not counted.
    #[must_use]
    pub fn peek(&self, block: u64) -> Bytes {
        self.shared.state.lock().current(block)
    }

    /// The durable contents of a block.
    #[must_use]
    pub fn peek_durable(&self, block: u64) -> Bytes {
        self.shared
            .state
            .lock()
            .durable
            .get(block)
            .cloned()
            .unwrap_or_else(zero)
    }

    /// Blocks with durable contents, in order.
    #[must_use]
    pub fn written(&self) -> Vec<u64> {
        self.shared.state.lock().durable.written()
    }

    /// Durably replaces the contents of a block from outside, as `dd` would.
    pub fn poke(&self, block: u64, data: Bytes) {
        assert_eq!(data.len(), BLOCK_SIZE);
        let mut state = self.shared.state.lock();
        state.newest.remove(&block);
        state.pending.retain(|(b, _)| *b != block);
        state.durable.insert(block, data);
    }

    /// Creates an independent disk with the same contents.
    #[must_use]
    pub fn fork(&self) -> SimDisk {
        let state = self.shared.state.lock();
        let copy = SimDisk::with_options(self.blocks(), 0, state.options.clone());
        {
            let mut new = copy.shared.state.lock();
            new.rng = state.rng.clone();
            new.durable.clone_from(&state.durable);
            new.pending.clone_from(&state.pending);
            new.newest.clone_from(&state.newest);
            new.bad.old_contents.clone_from(&state.bad.old_contents);
        }
        copy
    }

    /// The counts so far.
    #[must_use]
    pub fn counts(&self) -> DiskCounts {
        self.shared.state.lock().counts
    }

    /// Sets the counts to zero.
    pub fn reset_counts(&self) {
        self.shared.state.lock().counts = DiskCounts::default();
    }

    /// Waits for the duration of a call, and while the disk is frozen. Returns the incarnation in
    /// which the call began.
    async fn take_time(&self, call: Call) -> u64 {
        let (life, delay) = {
            let mut state = self.shared.state.lock();
            (state.life, state.delay + state.duration_of(call))
        };
        tokio::time::sleep(delay).await;

        let frozen = *self.shared.frozen.borrow();
        if frozen {
            // The sender cannot go away: it lives in `shared`, which this future borrows.
            let _ = self
                .shared
                .frozen
                .subscribe()
                .wait_for(|frozen| !*frozen)
                .await;
        }

        life
    }

    fn check(&self, at: u64, count: u64) -> io::Result<()> {
        match at.checked_add(count) {
            Some(end) if end <= self.blocks() => Ok(()),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "beyond the end of the disk",
            )),
        }
    }

    /// Never returns if the power switch stops the call.
    async fn pass(&self) {
        let power_switch = self.shared.state.lock().options.power_switch.clone();
        if !power_switch.pass() {
            std::future::pending::<()>().await;
        }
    }

    /// Never returns if the incarnation in which the call began is over.
    async fn hang_if_dead(&self, life: u64) {
        if self.shared.state.lock().life != life {
            std::future::pending::<()>().await;
        }
    }
}

impl State {
    /// Books a call that begins now, and returns the time to its end.
    fn duration_of(&mut self, call: Call) -> Duration {
        let mut retry = Duration::ZERO;
        if let Call::Read { at, count } = call {
            self.bad.count_read(at..at + count);
            retry = self.bad.retry_time(at..at + count);
        }

        let (booked, range_us) = match call {
            Call::Read { at, count } => (self.move_head(at, count), &self.options.read_us),
            Call::Write { at, count } => (self.move_head(at, count), &self.options.write_us),
            Call::Flush => (rotating::ROTATION, &self.options.flush_us),
            Call::Discard => return Duration::from_micros(self.rng.range(DISCARD_US)),
        };
        self.counts.booked += booked;
        if !self.options.is_rotating {
            let own = Duration::from_micros(self.rng.range(range_us.clone()));
            return retry + own + self.book_transfer(call);
        }

        let now = Instant::now();
        let end = self.busy_until.unwrap_or(now).max(now) + booked + retry;
        self.busy_until = Some(end);
        end - now
    }

    /// Returns the time until the bytes of a call have had their turn.
    fn book_transfer(&mut self, call: Call) -> Duration {
        let (Call::Read { count, .. } | Call::Write { count, .. }) = call else {
            return Duration::ZERO;
        };
        let bytes = count * BLOCK_SIZE as u64;
        let Some(time_ns) = (bytes * 1_000_000_000).checked_div(self.options.bytes_per_s) else {
            return Duration::ZERO;
        };

        let now = Instant::now();
        let end = self.busy_until.unwrap_or(now).max(now) + Duration::from_nanos(time_ns);
        self.busy_until = Some(end);
        end - now
    }

    fn is_next_write_late(&mut self) -> bool {
        // Other disks draw no number here, so that their seeds keep their runs.
        self.options.late_percent > 0 && self.rng.percent(self.options.late_percent)
    }

    fn move_head(&mut self, at: u64, count: u64) -> Duration {
        let block_bytes = BLOCK_SIZE as u64;
        let cost = self.head.transfer(at * block_bytes, count * block_bytes);
        self.counts.seeks += u64::from(cost.has_seek);
        cost.time
    }

    fn ends_before(&self, end: u64) -> bool {
        self.cut_to.is_some_and(|blocks| blocks < end)
    }

    fn current(&self, block: u64) -> Bytes {
        self.newest
            .get(&block)
            .or_else(|| self.durable.get(block))
            .cloned()
            .unwrap_or_else(zero)
    }

    /// Contents of consecutive blocks.
    fn run(&self, at: u64, count: usize) -> Bytes {
        let all = at..at + count as u64;
        let mut out = None;
        let mut put = |block: u64, data: &Bytes| {
            // Most of a disk is empty. Zeros need not be copied.
            if out.is_some() || data.as_ptr() != ZEROS.as_ptr() {
                let start = (block - at) as usize * BLOCK_SIZE;
                let out = out.get_or_insert_with(|| BytesMut::zeroed(count * BLOCK_SIZE));
                out[start..start + BLOCK_SIZE].copy_from_slice(data);
            }
        };

        for (block, data) in all
            .clone()
            .filter_map(|block| Some((block, self.durable.get(block)?)))
        {
            put(block, data);
        }

        for (block, data) in self.newest.range(all) {
            put(*block, data);
        }
        match out {
            Some(out) => out.freeze(),
            None if count <= ZEROS.len() / BLOCK_SIZE => {
                Bytes::from_static(&ZEROS[..count * BLOCK_SIZE])
            }
            None => BytesMut::zeroed(count * BLOCK_SIZE).freeze(),
        }
    }

    fn settle(&mut self) {
        for (block, data) in std::mem::take(&mut self.pending) {
            self.durable.insert(block, data);
        }
        self.newest.clear();
    }

    fn crash(&mut self, rng: &mut Rng) {
        // Sometimes nothing survives, sometimes everything, and most often a part.
        let chance = [0, 100, 50, 10, 90][rng.below(5) as usize];
        for (block, data) in std::mem::take(&mut self.pending) {
            if rng.percent(chance) {
                self.durable.insert(block, data);
            }
        }
        self.newest.clear();
        self.busy_until = None;
        self.life += 1;
    }

    fn take_fault(&mut self, fits: impl Fn(&Fault) -> bool) -> Option<Fault> {
        let at = self.faults.iter().position(fits)?;
        Some(self.faults.remove(at))
    }

    fn put(&mut self, block: u64, data: Bytes) {
        self.before_write(block, &data);
        let data = if data[..] == ZEROS[..BLOCK_SIZE] {
            zero()
        } else {
            data
        };
        self.newest.insert(block, data.clone());
        self.pending.push((block, data));
    }
}

static ZEROS: [u8; 256 * BLOCK_SIZE] = [0; 256 * BLOCK_SIZE];

fn zero() -> Bytes {
    Bytes::from_static(&ZEROS[..BLOCK_SIZE])
}

fn eio(what: &str) -> io::Error {
    io::Error::other(format!("simulated disk: {what}"))
}

impl BlockDevice for SimDisk {
    fn blocks(&self) -> u64 {
        self.shared.blocks.load(Ordering::Relaxed)
    }

    fn measure(&self) -> BoxFuture<'_, io::Result<u64>> {
        let blocks = self.shared.state.lock().cut_to.unwrap_or(self.blocks());
        Box::pin(std::future::ready(Ok(blocks)))
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move {
            self.check(at, count as u64)?;
            let call = Call::Read {
                at,
                count: count as u64,
            };
            let life = self.take_time(call).await;
            self.hang_if_dead(life).await;
            let mut state = self.shared.state.lock();
            state.counts.reads += 1;
            state.counts.bytes_read += (count * BLOCK_SIZE) as u64;
            let end = at + count as u64;
            if state.gone || state.ends_before(end) || state.bad.fail_read(at..end) {
                return Err(eio("read error"));
            }

            Ok(if count == 1 {
                state.current(at)
            } else {
                state.run(at, count)
            })
        })
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let length: usize = parts.iter().map(Bytes::len).sum();
            assert!(
                parts.iter().all(|p| p.len() % BLOCK_SIZE == 0),
                "whole blocks only"
            );

            let count = (length / BLOCK_SIZE) as u64;
            self.check(at, count)?;
            let is_late = self.shared.state.lock().is_next_write_late();
            if is_late {
                let life = self.take_time(Call::Write { at, count }).await;
                self.hang_if_dead(life).await;
            }

            self.pass().await;
            let life = {
                // From here on, a crash may leave any part of the write. What a read returns before
                // this call ends is undefined; here it is the new contents.
                let mut state = self.shared.state.lock();
                state.counts.writes += 1;
                state.counts.bytes_written += length as u64;
                if state.ends_before(at + count) {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                if state.gone {
                    return Err(eio("write error"));
                }

                if state.full
                    && (at..at + count)
                        .any(|b| !state.newest.contains_key(&b) && state.durable.get(b).is_none())
                {
                    return Err(io::ErrorKind::StorageFull.into());
                }

                let fault = state.take_fault(|f| {
                    matches!(
                        f,
                        Fault::WriteError | Fault::LostWrite | Fault::MisdirectedWrite(_)
                    )
                });
                let loses = match state.loses_one_in {
                    0 => false,
                    one_in => state.rng.below(one_in) == 0,
                };
                let fault = if loses { Some(Fault::LostWrite) } else { fault };
                let blocks = parts.iter().flat_map(|part| {
                    (0..part.len() / BLOCK_SIZE)
                        .map(|i| part.slice(i * BLOCK_SIZE..(i + 1) * BLOCK_SIZE))
                });
                let shift = match fault {
                    Some(Fault::MisdirectedWrite(by)) => by,
                    _ => 0,
                };

                for (i, data) in blocks.enumerate() {
                    let keep = match fault {
                        Some(Fault::WriteError) => state.rng.percent(50),
                        Some(Fault::LostWrite) => false,
                        _ => true,
                    };
                    let block = at + i as u64 + shift;
                    if keep && block < self.blocks() {
                        state.put(block, data);
                    }
                }

                if fault == Some(Fault::WriteError) {
                    return Err(eio("write error"));
                }
                state.life
            };

            if !is_late {
                self.take_time(Call::Write { at, count }).await;
                self.hang_if_dead(life).await;
            }
            Ok(())
        })
    }

    fn discard(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            // It is slow and takes effect late, so that it would destroy a write that does not wait
            // for it.
            let life = self.take_time(Call::Discard).await;
            self.hang_if_dead(life).await;
            let mut state = self.shared.state.lock();
            state.counts.discards += 1;
            let has_contents = |block: &u64| {
                state.newest.contains_key(block) || state.durable.get(*block).is_some()
            };
            for block in (at..at + count).filter(has_contents).collect::<Vec<_>>() {
                state.put(block, Bytes::from_static(&[0; BLOCK_SIZE]));
            }
            true
        })
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            // The flush covers only the writes that were made before this call.
            let written = {
                let state = self.shared.state.lock();
                state.flushed + state.pending.len()
            };
            let life = self.take_time(Call::Flush).await;
            self.hang_if_dead(life).await;
            self.pass().await;

            let mut state = self.shared.state.lock();
            state.counts.flushes += 1;
            if state.gone {
                return Err(eio("flush failed"));
            }

            if state
                .take_fault(|f| matches!(f, Fault::FlushError))
                .is_some()
            {
                state.pending.clear();
                return Err(eio("flush failed"));
            }

            if state
                .take_fault(|f| matches!(f, Fault::FlushNoSpace))
                .is_some()
            {
                state.pending.clear();
                return Err(io::ErrorKind::StorageFull.into());
            }

            if state.lying {
                return Ok(());
            }

            let upto = written
                .saturating_sub(state.flushed)
                .min(state.pending.len());
            state.flushed += upto;

            let done: Vec<_> = state.pending.drain(..upto).collect();
            for (block, data) in done {
                state.durable.insert(block, data);
            }
            if state.pending.is_empty() {
                state.newest.clear();
                return Ok(());
            }

            let still: BTreeSet<u64> = state.pending.iter().map(|(block, _)| *block).collect();
            state.newest.retain(|block, _| still.contains(block));
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(byte: u8) -> Bytes {
        Bytes::from(vec![byte; BLOCK_SIZE])
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_loses_only_unflushed_data() {
        let mut torn = 0;
        for seed in 0..50 {
            let disk = SimDisk::new(64, seed);
            disk.write(0, vec![block(1), block(2)]).await.unwrap();
            disk.flush().await.unwrap();
            disk.write(0, vec![block(3), block(4)]).await.unwrap();
            assert_eq!(
                disk.read(0, 2).await.unwrap(),
                [block(3), block(4)].concat()
            );
            assert_eq!(disk.unflushed(), [0, 1]);

            disk.crash(seed);
            let a = disk.peek(0)[0];
            let b = disk.peek(1)[0];
            assert!([1, 3].contains(&a) && [2, 4].contains(&b));
            torn += u32::from((a == 3) != (b == 4));
        }

        assert!(torn > 0);
    }

    #[tokio::test(start_paused = true)]
    async fn injected_faults_take_effect() {
        let disk = SimDisk::new(64, 1);
        disk.inject(Fault::LostWrite);
        disk.write(0, vec![block(1)]).await.unwrap();
        assert_eq!(disk.peek(0), block(0));

        disk.inject(Fault::MisdirectedWrite(5));
        disk.write(0, vec![block(1)]).await.unwrap();
        assert_eq!((disk.peek(0), disk.peek(5)), (block(0), block(1)));
        disk.inject(Fault::ReadError(5));
        assert!(disk.read(4, 4).await.is_err());

        disk.write(5, vec![block(2)]).await.unwrap();
        assert!(disk.read(4, 4).await.is_ok());
        disk.inject(Fault::FlushError);
        assert!(disk.flush().await.is_err());

        disk.crash(0);
        assert_eq!(disk.peek(5), block(0));
        disk.flip_bit(7, 9);
        assert_eq!(disk.peek(7)[1], 2);

        disk.inject(Fault::LosesWrites(3));
        for at in 20..50 {
            disk.write(at, vec![block(1)]).await.unwrap();
        }

        let lost = (20..50).filter(|at| disk.peek(*at) == block(0)).count();
        assert!((1..25).contains(&lost), "lost {lost} of 30");
        disk.clear_faults();
        disk.inject(Fault::LyingFlush);
        disk.write(9, vec![block(9)]).await.unwrap();
        disk.flush().await.unwrap();
        assert_eq!((disk.peek(9), disk.peek_durable(9)), (block(9), block(0)));

        disk.freeze();
        let late = tokio::time::timeout(Duration::from_secs(60), disk.read(0, 1)).await;
        assert!(late.is_err());
        disk.thaw();
        assert!(disk.read(0, 1).await.is_ok());
        assert!(disk.read(64, 1).await.is_err());
    }
}
