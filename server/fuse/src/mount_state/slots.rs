//! Numbered slots of five words, in memory that outlives this process.
//!
//! Invariant: a slot's first word says whether it is in use. A writer stores that word last, so a
//! crash leaves no half-made slot.
//!
//! Excludes: what the words mean, and which slots are free (`mount_state`).

use nix::fcntl::posix_fallocate;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, MmapAdvise, ProtFlags, madvise, mmap, munmap};
use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

pub(crate) type Words = [u64; 5];
type Slot = [AtomicU64; 5];

/// A slot takes memory only after its first use.
pub(super) const COUNT: u32 = if cfg!(target_pointer_width = "64") {
    1 << 26
} else {
    1 << 22
};
const BYTES: NonZeroUsize = NonZeroUsize::new(COUNT as usize * size_of::<Slot>()).unwrap();
/// A named file grows by this many slots at a time.
const GROWTH: u32 = 1 << 12;

#[derive(Debug)]
pub(super) struct Slots {
    file: File,
    /// The number of slots that have space in the file. A store into any other raises `SIGBUS`.
    reserved: AtomicU32,
    start: NonNull<Slot>,
}

// SAFETY: the mapping belongs to no thread, and holds only atomic words.
unsafe impl Send for Slots {}
// SAFETY: as for `Send`.
unsafe impl Sync for Slots {}

impl Slots {
    pub(super) fn create() -> io::Result<Slots> {
        let file = File::from(memfd_create("pulsar-ledger", MFdFlags::MFD_CLOEXEC)?);
        file.set_len(BYTES.get() as u64)?;
        Slots::open(file.into())
    }

    pub(super) fn open(fd: OwnedFd) -> io::Result<Slots> {
        let file = File::from(fd);
        if file.metadata()?.len() != BYTES.get() as u64 {
            return Err(io::Error::other(
                "the mount state has another size than this version expects",
            ));
        }

        Slots::map(file, COUNT)
    }

    /// The slots in a named file, which may be empty. Its file system can run full, so it grows
    /// only by [`Slots::reserve`].
    pub(super) fn in_file(file: File) -> io::Result<Slots> {
        let present = file.metadata()?.len() / size_of::<Slot>() as u64;
        let slots = Slots::map(file, present.min(COUNT.into()) as u32)?;
        slots.reserve(0)?;
        Ok(slots)
    }

    fn map(file: File, reserved: u32) -> io::Result<Slots> {
        // SAFETY: the kernel chooses an unused address. Callers use only the reserved slots, and no
        // process truncates the file.
        let start = unsafe {
            mmap(
                None,
                BYTES,
                ProtFlags::PROT_READ | ProtFlags::PROT_WRITE,
                MapFlags::MAP_SHARED,
                &file,
                0,
            )
        }?;

        // SAFETY: the advice changes no contents. It keeps gigabytes of zeros out of core dumps.
        let _ = unsafe { madvise(start, BYTES.get(), MmapAdvise::MADV_DONTDUMP) };
        Ok(Slots {
            file,
            reserved: reserved.into(),
            start: start.cast(),
        })
    }

    /// The number of slots that callers may use.
    pub(super) fn reserved(&self) -> u32 {
        self.reserved.load(Ordering::Acquire)
    }

    /// Makes sure that a slot has space.
    pub(super) fn reserve(&self, number: u32) -> io::Result<()> {
        if number < self.reserved() {
            return Ok(());
        }
        if number >= COUNT {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let count = (number + 1).next_multiple_of(GROWTH);
        let bytes = count as usize * size_of::<Slot>();
        posix_fallocate(&self.file, 0, bytes.try_into().map_err(io::Error::other)?)?;
        self.reserved.fetch_max(count, Ordering::AcqRel);
        Ok(())
    }

    pub(super) fn slot(&self, number: u32) -> &Slot {
        // SAFETY: the mapping has `COUNT` aligned slots until `drop`. All bits are valid, and all
        // processes use atomic accesses.
        let all = unsafe { std::slice::from_raw_parts(self.start.as_ptr(), COUNT as usize) };
        &all[number as usize]
    }

    pub(super) fn read(&self, number: u32) -> Words {
        self.slot(number)
            .each_ref()
            .map(|word| word.load(Ordering::Acquire))
    }

    pub(super) fn write(&self, number: u32, words: Words) {
        let slot = self.slot(number);
        for index in (0..words.len()).rev() {
            slot[index].store(words[index], Ordering::Release);
        }
    }

    pub(super) fn clear(&self, number: u32) {
        self.slot(number)[0].store(0, Ordering::Release);
    }
}

impl AsFd for Slots {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        // SAFETY: every reference into the mapping borrows from `self`.
        let _ = unsafe { munmap(self.start.cast(), BYTES.get()) };
    }
}
