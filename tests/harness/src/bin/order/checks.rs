//! The threads of the three checks.

use crate::{Dice, Run, Side};
use harness::cluster::clock;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Barrier;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::{scope, sleep};
use std::time::Duration;

pub(crate) const PAGE: u64 = 4096;
const COUNTER_AT: u64 = PAGE;
const OVERLAP_BYTES: usize = 200;
const OVERLAP_AT: u64 = PAGE - 100;
/// A write that takes so long may have met a failure, and has lost its token then.
const DELAYED: Duration = Duration::from_millis(500);
/// After a crash of its daemon, a kernel may use its cache for up to 1 s.
const AFTER_CRASH: Duration = Duration::from_millis(1100);

pub(crate) fn evict(file: &File) -> io::Result<()> {
    let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
    Ok(posix_fadvise(file, 0, 0, advice)?)
}

/// Counts up, with whole pages and with parts in turn.
pub(crate) fn count(run: &Run) {
    let mut dice = Dice(4);
    let mut page = [0; PAGE as usize];
    let mut value = 0_u64;
    run.persist(|| {
        let file = run.open(Side::Near, "counter")?;
        while run.goes_on() {
            value += 1;
            page[..16].copy_from_slice([value.to_le_bytes(); 2].as_flattened());
            let length = if value % 2 == 1 { page.len() } else { 16 };
            file.write_all_at(&page[..length], COUNTER_AT)?;
            run.sync(&file)?;
            run.returned.store(value, SeqCst);
            dice.pause_at_times(500);
        }
        Ok(())
    });
}

/// Checks one read of the counter.
pub(crate) fn read_once(run: &Run, file: &File) -> io::Result<()> {
    let returned = run.returned.load(SeqCst);
    let seen = run.seen.load(SeqCst);
    let mut record = [0; 16];
    loop {
        file.read_exact_at(&mut record, COUNTER_AT)?;
        // As on ext4, a read can overlap the copy of a write.
        if record[..8] == record[8..] {
            break;
        }
    }

    let value = u64::from_le_bytes(*record.first_chunk().expect("a record has two numbers"));
    let explain = || format!("read {value} after {returned} had returned, and {seen} was read");
    run.stale.count(value >= returned, explain);
    run.back.count(value >= seen || run.args.failures, explain);
    run.seen.fetch_max(value, SeqCst);
    Ok(())
}

pub(crate) fn read_counter(run: &Run, side: Side, mut dice: Dice) {
    let pause_us = if side == Side::Near { 200 } else { 3000 };
    run.persist(|| {
        let file = run.open(side, "counter")?;
        while run.goes_on() {
            read_once(run, &file)?;
            dice.pause_at_times(pause_us);
        }
        Ok(())
    });
}

/// Makes the near mount's pages old again and again.
pub(crate) fn write_beside_counter(run: &Run) {
    let mut dice = Dice(5);
    run.persist(|| {
        let file = run.open(Side::Far, "counter")?;
        while run.goes_on() {
            file.write_all_at(b"x", 4 * PAGE)?;
            run.sync(&file)?;
            dice.pause(20_000);
        }
        Ok(())
    });
}

/// The kernel splits a write that begins inside an absent page.
pub(crate) fn overlap(run: &Run) {
    let mut round = 0_u8;
    run.persist(|| {
        let near = run.open(Side::Near, "overlap")?;
        let far = run.open(Side::Far, "overlap")?;
        while run.goes_on() {
            round = round.wrapping_add(2);
            evict(&near)?;
            evict(&far)?;

            let start = Barrier::new(2);
            let write = |file: &File, byte| {
                start.wait();
                file.write_all_at(&[byte; OVERLAP_BYTES], OVERLAP_AT)?;
                run.sync(file)
            };
            let began = clock();
            scope(|scope| {
                let other = scope.spawn(|| write(&far, round + 1));
                write(&near, round).and(other.join().expect("the writer ends"))
            })?;
            let was_delayed = clock() - began >= DELAYED;

            let (mut here, mut there) = ([0; OVERLAP_BYTES], [0; OVERLAP_BYTES]);
            near.read_exact_at(&mut here, OVERLAP_AT)?;
            far.read_exact_at(&mut there, OVERLAP_AT)?;
            let (first, last) = (here[0], here[OVERLAP_BYTES - 1]);
            let is_whole = first == last || was_delayed && run.args.failures;
            let explain = || format!("round {round} has left {first}, {last} and {}", there[0]);
            run.mixed.count(is_whole && here == there, explain);
        }
        Ok(())
    });
}

pub(crate) fn compare_times(run: &Run) {
    let mut dice = Dice(6);
    run.persist(|| {
        let near = run.open(Side::Near, "times")?;
        let far = run.open(Side::Far, "times")?;
        let pick = |dice: &mut Dice| match dice.below(16) {
            0 => (Side::Far, &far),
            _ => (Side::Near, &near),
        };
        let mut size = near.metadata()?.len();
        let mut last = (0, 0);
        while run.goes_on() {
            let grows = dice.below(4) == 0;
            let (side, writer) = pick(&mut dice);
            let began = clock();
            writer.write_all_at(b"x", if grows { size } else { 0 })?;
            run.sync(writer)?;
            size += u64::from(grows);
            if run.args.failures && side == Side::Far {
                sleep(AFTER_CRASH.saturating_sub(clock() - began));
            }
            for _ in 0..dice.below(16) {
                near.read_exact_at(&mut [0], size - 1)?;
            }

            let found = match (pick(&mut dice), dice.below(2)) {
                ((_, file), 0) => file.metadata()?,
                ((side, _), _) => fs::metadata(run.path(side, "times"))?,
            };
            let time = (found.mtime(), found.mtime_nsec());
            let explain = || format!("{} of {size} bytes, {time:?} after {last:?}", found.len());
            run.times.count(found.len() == size && time > last, explain);
            last = time;
        }
        Ok(())
    });
}

/// Takes the token away at moments that the writer does not choose.
pub(crate) fn watch_times(run: &Run) {
    let mut dice = Dice(7);
    run.persist(|| {
        dice.pause(20_000);
        fs::metadata(run.path(Side::Far, "times")).map(drop)
    });
}
