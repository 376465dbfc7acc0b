//! The measured speed of a disk, and the limits that follow from it.
//!
//! The kernel's `rotational` is wrong for most virtual disks and controllers, so each disk times
//! its own work. An SSD without power-loss protection flushes as slowly as a rotating disk. So a
//! disk of the class `ssd` is slow only if a slice has measured seeks.
//!
//! Invariant: the speed decides only sizes and waits. No promise depends on it.

use std::time::Duration;

/// The time that a slice of a checkpoint should take.
const SLICE_TIME: Duration = Duration::from_secs(1);
/// A checkpoint is due from this debt on.
const DEBT_DUE: Duration = Duration::from_secs(1);
/// From this debt on, the disk asks programs that scatter their writes to pause.
const DEBT_HIGH: Duration = Duration::from_secs(2);
/// From this debt on, the disk itself holds scattered groups back.
const DEBT_MAX: Duration = Duration::from_secs(10);
/// The pause is the debt beyond `DEBT_HIGH`, divided by this.
const PAUSE_DIVISOR: u32 = 16;
/// The longest pause that a disk may ask for.
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(150);

/// An append to the log that takes this long suggests a rotating disk.
const APPEND_SLOW: Duration = Duration::from_millis(6);
/// A rotating disk is this quick only by luck.
const APPEND_QUICK: Duration = Duration::from_millis(2);
/// This many slow appends are proof, and one quick append refutes as many.
const EVIDENCE: u32 = 4;
/// The flush of a batch with more bytes may take long on any disk, because it waits for that data.
const SMALL_BATCH_BYTES: usize = 256 << 10;
/// A small batch seldom takes less on a rotating disk, because this is half a rotation.
const APPEND_PROMPT: Duration = Duration::from_millis(4);
/// This many prompt writes refute all slow appends of large batches.
const PROMPT_EVIDENCE: u32 = 2;

/// A disk with quicker appends does not overlap them, because large batches spare the processors.
const APPEND_WORTH_OVERLAP: Duration = Duration::from_micros(400);
/// So many appends begin within the time of one. They must not begin together, because the next
/// group would then wait until the first of them has ended.
const OVERLAPS: u32 = 10;
/// Each slower append lets the quickest one grow by this part of its time.
const QUICKEST_DIVISOR: u32 = 32;
/// The calls that a checkpoint keeps in flight for scattered blocks on flash, which reaches its
/// rate only with a deep queue.
pub(crate) const SCATTERED_PARALLEL: usize = 32;

/// The time for a stretch on a rotating disk. It counts until slices have measured one.
const STRETCH_ROTATING: Duration = Duration::from_millis(8);
/// A disk that needs less for a stretch does not seek, however slow its flushes are.
const STRETCH_SLOW: Duration = Duration::from_millis(3);
/// A slice that needs more for a stretch has met a pause, which says nothing about the next one.
const STRETCH_MAX: Duration = Duration::from_millis(30);
/// The earlier slices weigh as much as this many stretches of the last one.
const PAST_STRETCHES: u32 = 16;
/// In a smaller slice, a wait for other work looks like seeks.
const PROOF_STRETCHES: u32 = 32;
/// The same holds for a shorter slice.
const PROOF_TIME: Duration = Duration::from_millis(500);
/// The flush at the end of a slice may take this long without any seek.
const FLUSH_SLOW: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Speed {
    slow_appends: u32,
    /// How many of those belong to large batches.
    slow_large_appends: u32,
    /// The recent small writes that were prompt. A slow one refutes several.
    prompt_writes: u32,
    /// The shortest time of the recent appends. Busy processors would lengthen the average.
    quickest_append: Option<Duration>,
    /// The time in which a checkpoint writes one stretch.
    stretch: Duration,
    /// Whether the disk has the class `ssd`.
    is_flash: bool,
    /// Whether a large slice has measured seeks, and no later one has refuted that.
    has_seeks: bool,
    /// The blocks that streams have written since the last slice began.
    streamed_blocks: u32,
    /// The simulator sets this, so that little work takes several slices.
    pub has_tiny_slices: bool,
}

impl Speed {
    /// Notes whether the disk has the class `ssd`. Under a new class, the appends count afresh.
    pub(crate) fn set_flash(&mut self, is_flash: bool) {
        if self.is_flash != is_flash {
            self.is_flash = is_flash;
            self.slow_appends = 0;
            self.slow_large_appends = 0;
        }
    }

    /// Whether the disk has the class `ssd`.
    pub(crate) fn is_flash(&self) -> bool {
        self.is_flash
    }

    /// Whether the order of reads and writes may matter to the disk.
    pub(crate) fn may_rotate(&self) -> bool {
        !self.is_flash || self.has_seeks
    }

    /// Notes the time of an append to the log, with its flush, for a batch of so many bytes.
    pub(crate) fn note_batch(&mut self, time: Duration, bytes: usize) {
        let grown = self.quickest_append.map_or(time, |quickest| {
            quickest + (quickest / QUICKEST_DIVISOR).max(Duration::from_micros(1))
        });
        self.quickest_append = Some(time.min(grown));

        if bytes > SMALL_BATCH_BYTES {
            self.note_large_batch(time);
            return;
        }

        self.note_small_write(time, APPEND_PROMPT);
        self.note_append(time);
    }

    /// The least time between the starts of two appends in flight. `None` if the disk should have
    /// only one.
    pub(crate) fn append_spacing(&self) -> Option<Duration> {
        Some(self.call_of_slow_flash()? / OVERLAPS)
    }

    /// The time of a call, if the disk does not rotate and still takes long for each.
    fn call_of_slow_flash(&self) -> Option<Duration> {
        self.quickest_append
            .filter(|quickest| !self.may_rotate() && *quickest >= APPEND_WORTH_OVERLAP)
    }

    /// Notes the time of a label, with its flush. A new disk may have made no other small write.
    /// The head of a rotating disk is often there already, so the limit is lower.
    pub(crate) fn note_label(&mut self, time: Duration) {
        self.note_small_write(time, APPEND_QUICK);
    }

    fn note_small_write(&mut self, time: Duration, prompt_time: Duration) {
        if time >= APPEND_SLOW {
            self.prompt_writes = self.prompt_writes.saturating_sub(EVIDENCE);
        } else if time < prompt_time && self.prompt_writes < 2 * EVIDENCE {
            self.prompt_writes += 1;
        }
        if self.prompt_writes >= PROMPT_EVIDENCE {
            self.slow_appends -= std::mem::take(&mut self.slow_large_appends);
        }
    }

    /// A stream must not make a virtual SSD count as slow, although most of them claim to rotate.
    /// So its appends count only as long as no small ones contradict them.
    fn note_large_batch(&mut self, time: Duration) {
        if time >= APPEND_SLOW && self.prompt_writes >= PROMPT_EVIDENCE {
            return;
        }
        let before = self.slow_appends;
        self.note_append(time);
        self.slow_large_appends += self.slow_appends.saturating_sub(before);
    }

    fn note_append(&mut self, time: Duration) {
        if time < APPEND_QUICK {
            self.slow_appends = self.slow_appends.saturating_sub(EVIDENCE);
            self.slow_large_appends = self.slow_large_appends.min(self.slow_appends);
        } else if time >= APPEND_SLOW && self.slow_appends < 4 * EVIDENCE {
            self.slow_appends += 1;
            if self.slow_appends == EVIDENCE && self.may_rotate() {
                self.stretch = self.stretch.max(STRETCH_ROTATING);
            }
        }
    }

    /// Notes an append to a front. Its time says nothing about the back, so only the slices can
    /// refute that the back rotates.
    pub(crate) fn note_append_to_front(&mut self) {
        self.note_append(APPEND_SLOW);
    }

    pub(crate) fn begin_slice(&mut self) {
        self.streamed_blocks = 0;
    }

    /// Notes a write that has bypassed the log. A slice shares the disk with it.
    pub(crate) fn note_stream(&mut self, blocks: usize) {
        self.streamed_blocks = self.streamed_blocks.saturating_add(blocks as u32);
    }

    /// Notes the time of a slice that has written so many stretches, and so many blocks of data.
    pub(crate) fn note_slice(&mut self, stretches: usize, blocks: usize, time: Duration) {
        let stretches = stretches as u32;
        let time = time.saturating_sub(FLUSH_SLOW).min(STRETCH_MAX * stretches);
        if stretches >= PROOF_STRETCHES {
            // Flash needs long for full stretches too, and behind a stream. That proves nothing.
            let blocks = self.streamed_blocks.saturating_add(blocks as u32);
            let seeks_time = STRETCH_SLOW * stretches.max(blocks);
            if time >= seeks_time.max(PROOF_TIME) {
                self.has_seeks = true;
            } else if time < STRETCH_SLOW * stretches {
                self.has_seeks = false;
            }
        }
        self.stretch = (self.stretch * PAST_STRETCHES + time) / (PAST_STRETCHES + stretches);
    }

    /// Whether the disk behaves like a rotating one.
    pub(crate) fn is_slow(&self) -> bool {
        self.may_rotate() && self.slow_appends >= EVIDENCE && self.stretch >= STRETCH_SLOW
    }

    fn stretches_in(&self, time: Duration) -> usize {
        (time.as_micros() / self.stretch.as_micros().max(1)) as usize
    }

    pub(crate) fn slice_stretches(&self) -> usize {
        if self.has_tiny_slices {
            return 1;
        }
        self.stretches_in(SLICE_TIME)
    }

    /// The debt in stretches beyond which a checkpoint is due.
    pub(crate) fn debt_due(&self) -> usize {
        self.stretches_in(DEBT_DUE)
    }

    /// The dirty blocks beyond which a checkpoint is due. Slow flash needs a call for each block of
    /// a stretch, so the stretches would show its debt only after a slice that is far too long.
    pub(crate) fn dirty_blocks_due(&self) -> usize {
        let rounds = |call: Duration| DEBT_DUE.div_duration_f64(call).ceil() as usize;
        self.call_of_slow_flash()
            .map_or(usize::MAX, |call| rounds(call) * SCATTERED_PARALLEL)
    }

    /// The debt in stretches beyond which scattered groups wait.
    pub(crate) fn debt_max(&self) -> usize {
        self.stretches_in(DEBT_MAX)
    }

    /// See [`crate::Mirrors::scatter_pause`]. It grows with the debt, so all writers settle at
    /// the pace of the disk.
    pub(crate) fn pause(&self, debt_stretches: usize) -> Option<Duration> {
        let excess = (self.stretch * debt_stretches as u32).saturating_sub(DEBT_HIGH);
        let pause = PAUSE_MAX.min(excess / PAUSE_DIVISOR);
        (self.is_slow() || !excess.is_zero()).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_slow_appends() -> Speed {
        let mut speed = Speed::default();
        for _ in 0..EVIDENCE {
            assert_eq!(speed.pause(50_000), None);
            speed.note_append(Duration::from_millis(9));
        }
        assert_eq!(speed.pause(0), Some(Duration::ZERO));
        speed
    }

    #[test]
    fn flash_disks_refute_the_suspicion() {
        let mut after_hiccup = after_slow_appends();
        after_hiccup.note_append(Duration::from_millis(1));
        assert!(!after_hiccup.is_slow());

        let mut slow_to_flush = after_slow_appends();
        slow_to_flush.note_slice(125, 125, Duration::from_millis(20));
        slow_to_flush.note_append(Duration::from_millis(9));
        assert!(!slow_to_flush.is_slow());
    }

    #[test]
    fn streams_make_no_prompt_disk_slow() {
        let stream = |speed: &mut Speed| {
            for _ in 0..100 {
                speed.note_batch(Duration::from_millis(20), 8 << 20);
            }
        };
        for (small_ms, is_slow) in [(3, false), (5, true), (9, true)] {
            let mut speed = Speed::default();
            stream(&mut speed);
            assert!(speed.is_slow(), "nothing contradicts the stream yet");

            for _ in 0..PROMPT_EVIDENCE {
                speed.note_batch(Duration::from_millis(small_ms), 4096);
            }
            assert_eq!(speed.is_slow(), is_slow);
            stream(&mut speed);
            assert_eq!(speed.is_slow(), is_slow);
        }
    }

    #[test]
    fn quick_labels_contradict_a_stream() {
        for (label_ms, is_slow) in [(1, false), (3, true)] {
            let mut speed = Speed::default();
            for _ in 0..PROMPT_EVIDENCE {
                speed.note_label(Duration::from_millis(label_ms));
            }
            for _ in 0..EVIDENCE {
                speed.note_batch(Duration::from_millis(20), 8 << 20);
            }
            assert_eq!(speed.is_slow(), is_slow);
        }
    }

    /// A stream leaves only small slices, and most virtual disks claim to rotate.
    #[test]
    fn small_slices_refute_the_suspicion_too() {
        for (slice_ms, is_slow) in [(9, false), (40, true)] {
            let mut speed = after_slow_appends();
            for _ in 0..10 {
                speed.note_slice(2, 2, Duration::from_millis(slice_ms));
            }
            assert_eq!(speed.is_slow(), is_slow);
        }
    }

    #[test]
    fn only_seeks_make_an_ssd_slow() {
        let mut speed = after_slow_appends();
        speed.set_flash(true);
        for _ in 0..100 {
            speed.note_append(Duration::from_millis(9));
            speed.note_slice(2, 2, Duration::from_millis(50));
            assert_eq!(speed.pause(0), None);
        }

        speed.note_slice(125, 125 * 256, 125 * STRETCH_ROTATING);
        assert!(!speed.is_slow(), "the stretches were full");
        speed.note_stream(125 * 256);
        speed.note_slice(125, 125, 125 * STRETCH_ROTATING);
        assert!(!speed.is_slow(), "a stream had the disk");

        speed.begin_slice();
        speed.note_slice(125, 125, 125 * STRETCH_ROTATING);
        assert!(speed.is_slow());
    }

    #[test]
    fn only_slow_flash_overlaps_appends() {
        let mut speed = Speed::default();
        speed.note_batch(Duration::from_millis(20), 4096);
        assert_eq!(speed.append_spacing(), None, "the disk may rotate");
        speed.set_flash(true);
        assert_eq!(speed.append_spacing(), Some(Duration::from_millis(2)));

        speed.note_batch(Duration::from_micros(50), 4096);
        for _ in 0..50 {
            speed.note_batch(Duration::from_millis(5), 4096);
        }
        assert_eq!(speed.append_spacing(), None, "the processors were busy");
        for _ in 0..50 {
            speed.note_batch(Duration::from_millis(5), 4096);
        }
        assert!(speed.append_spacing().is_some(), "the disk has become slow");
    }

    #[test]
    fn a_frozen_machine_keeps_usable_limits() {
        let mut speed = after_slow_appends();
        speed.note_slice(125, 125, Duration::from_secs(3600));
        assert!(speed.slice_stretches() > 30);
        assert_eq!(speed.pause(50_000), Some(PAUSE_MAX));
    }
}
