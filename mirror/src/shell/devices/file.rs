//! `FileDevice`: a file or a block device as a disk.
//!
//! It uses O_DIRECT if the file system allows that, otherwise ordinary I/O. `flush` is fdatasync in
//! both cases. Some threads do the reads and others the writes, so that a flush never waits behind
//! reads. This is the only type of the crate that uses threads and the operating system.
//!
//! These threads allocate no buffers. The allocator keeps pages for each thread and each size, and
//! a sleeping thread never gives them back. That would cost some hundred MiB for each disk.
//!
//! Excludes: error handling (`watched`, `patient`, `disk`).

mod storage;

use crate::api::BlockDevice;
use crate::shell::devices::watched::require_size;
use crate::shell::meters::disks as meters;
use bytes::Bytes;
use cluster::buffer::{Buffer, poolable};
use cluster::unflushed::is_no_space;
use cluster::{BLOCK_SIZE, BoxFuture};
use nix::fcntl::{Flock, FlockArg};
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use storage::Medium;
use tokio::sync::{Semaphore, oneshot};

/// Maximum number of small reads in flight: the usual depth of a guest's queue.
const READERS: usize = 32;
/// The same for large reads. The elevator sends a rotating disk only two.
const STREAMERS: usize = 8;
/// A read of this many blocks counts as large.
const STREAM_BLOCKS: usize = 64;
/// Maximum number of writes and flushes in flight. `disk` never needs more, so none waits here for
/// others.
const WRITERS: usize = 78;
/// Indices into `FileDevice::lanes`.
const READ: usize = 0;
const STREAM: usize = 1;
const WRITE: usize = 2;
/// Maximum number of parts in one system call (`IOV_MAX`).
const SLICES_MAX: usize = 1024;
/// Maximum time that dropping a device waits for calls in flight. A disk that hangs must not block
/// its owner.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

/// The pause before a read or a write is repeated for which the kernel has had no memory.
const MEMORY_PAUSE: Duration = Duration::from_millis(20);
/// Such a call fails after half a minute. Until then, it counts as one that hangs.
const MEMORY_RETRIES_MAX: u32 = 1500;

type Job = Box<dyn FnOnce(&File) + Send>;

/// The threads of a device for one kind of call.
#[derive(Clone)]
struct Lane {
    /// Sending never blocks. `free` limits the number of jobs in the channel.
    jobs: mpsc::Sender<Job>,
    /// One permit for each thread. Callers wait for a permit, and so never block a thread of the
    /// runtime.
    free: Arc<Semaphore>,
}

impl Lane {
    /// Starts the threads. `open` is dropped once the last thread has closed the file.
    fn start(
        name: &str,
        threads: usize,
        file: &Arc<File>,
        open: &mpsc::Sender<()>,
    ) -> io::Result<Lane> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let queue = Arc::new(Mutex::new(queue));
        for i in 0..threads {
            let file = Arc::clone(file);
            let queue = Arc::clone(&queue);
            let open = open.clone();
            std::thread::Builder::new()
                .name(format!("{name}-{i}"))
                .spawn(move || {
                    // A thread holds the lock while it waits for a job. The others wait for the
                    // lock, and each gets the next job.
                    while let Ok(job) = queue
                        .lock()
                        .map_err(|_| mpsc::RecvError)
                        .and_then(|queue| queue.recv())
                    {
                        job(&file);
                    }
                    // The device was dropped. `open` must be dropped after the file.
                    drop(file);
                    drop(open);
                })?;
        }

        Ok(Lane {
            jobs,
            free: Arc::new(Semaphore::new(threads)),
        })
    }
}

/// A file or a block device as a disk.
pub struct FileDevice {
    path: PathBuf,
    /// The number of blocks in use. The storage may have more.
    blocks: AtomicU64,
    /// See [`BlockDevice::rely_on`].
    needed_blocks: AtomicU64,
    presence: storage::Presence,
    medium: Medium,
    is_writable: bool,
    direct: bool,
    sector_bytes: Option<usize>,
    /// Two lanes for reads, and one for writes and flushes. `None` once the device is closed.
    lanes: parking_lot::RwLock<Option<[Lane; 3]>>,
    /// Whether a flush has failed permanently. The kernel reports a loss only once, so every later
    /// flush must report it again.
    has_lost: Arc<AtomicBool>,
    /// Disconnected once all threads have closed the file.
    closed: Mutex<mpsc::Receiver<()>>,
    lock: parking_lot::Mutex<Option<Flock<File>>>,
}

impl FileDevice {
    /// Creates a sparse file of this size, rounded down to whole blocks, and opens it.
    ///
    /// # Errors
    /// If the file exists, or cannot be created.
    pub fn create(path: impl AsRef<Path>, bytes: u64) -> io::Result<FileDevice> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.set_len(bytes / BLOCK_SIZE as u64 * BLOCK_SIZE as u64)?;
        file.sync_all()?;

        // The file's name must survive a power failure as well.
        let parent = path
            .as_ref()
            .parent()
            .filter(|p| !p.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        File::open(parent)?.sync_all()?;
        Self::open(path)
    }

    /// Opens a file or a block device.
    ///
    /// # Errors
    /// If it is neither, is in use by another daemon, or cannot be opened for reading and writing.
    pub fn open(path: impl AsRef<Path>) -> io::Result<FileDevice> {
        Self::open_with(path, true)
    }

    /// Opens a file or a block device for reading only. Takes no lock: this is for checks of a
    /// stopped cluster's disks.
    ///
    /// # Errors
    /// If it cannot be opened.
    pub fn open_read_only(path: impl AsRef<Path>) -> io::Result<FileDevice> {
        Self::open_with(path, false)
    }

    fn open_with(path: impl AsRef<Path>, write: bool) -> io::Result<FileDevice> {
        let path = path.as_ref().to_path_buf();
        let kind = std::fs::metadata(&path)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "neither a regular file nor a block device",
            ));
        }

        let mut options = OpenOptions::new();
        options.read(true).write(write);

        // O_EXCL makes the kernel refuse a block device that is mounted or in use.
        let exclusive = if kind.is_block_device() && write {
            nix::libc::O_EXCL
        } else {
            0
        };
        let direct = match options
            .clone()
            .custom_flags(nix::libc::O_DIRECT | exclusive)
            .open(&path)
        {
            Ok(file) => Some(file).filter(works),
            // Do not try again without O_DIRECT. That could succeed by chance, and the disk would
            // be slow for as long as it is open.
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy => return Err(in_use(&path)),
            Err(e) if is_shortage(&e) => return Err(e),
            Err(_) => None,
        };

        let is_direct = direct.is_some();
        let file = match direct {
            Some(file) => file,
            None => options.custom_flags(exclusive).open(&path)?,
        };

        // O_EXCL is enough for a block device. A lock would interfere with udev, which locks each
        // device that it examines, and gives up if a device stays locked.
        let lock = if write && kind.is_file() {
            // The lock belongs to the open file, which the clone shares.
            let held = Flock::lock(file.try_clone()?, FlockArg::LockExclusiveNonblock);
            Some(held.map_err(|(_, e)| match e {
                nix::errno::Errno::EWOULDBLOCK => in_use(&path),
                e => e.into(),
            })?)
        } else {
            None
        };

        let medium = if kind.is_file() {
            Medium::File
        } else {
            Medium::BlockDevice
        };
        let blocks = medium.size_in_blocks(&file)?;
        let presence = storage::Presence::of(&file);
        let sector_bytes = storage::sector_bytes(&file);
        let file = Arc::new(file);
        let (open, closed) = mpsc::channel::<()>();
        let lanes = [
            Lane::start("disk-read", READERS, &file, &open)?,
            Lane::start("disk-stream", STREAMERS, &file, &open)?,
            Lane::start("disk-write", WRITERS, &file, &open)?,
        ];
        let closed = Mutex::new(closed);

        Ok(FileDevice {
            path,
            blocks: AtomicU64::new(blocks),
            needed_blocks: AtomicU64::new(blocks),
            presence,
            medium,
            is_writable: write,
            direct: is_direct,
            sector_bytes,
            lanes: Some(lanes).into(),
            has_lost: Arc::default(),
            closed,
            lock: lock.into(),
        })
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The size of its sectors in bytes, if that exceeds a block. A torn write can then damage the
    /// block's neighbours.
    pub fn large_sectors(&self) -> Option<usize> {
        self.sector_bytes.filter(|bytes| *bytes > BLOCK_SIZE)
    }

    fn run<T: Send + 'static>(
        &self,
        lane: usize,
        job: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, io::Result<T>> {
        self.run_prepared(lane, || job)
    }

    /// Like `run`, for a job that needs buffers. The caller's task builds it once a thread is free,
    /// so waiting jobs have none.
    fn run_prepared<T: Send + 'static, J: FnOnce(&File) -> io::Result<T> + Send + 'static>(
        &self,
        lane: usize,
        prepare: impl FnOnce() -> J + Send + 'static,
    ) -> BoxFuture<'_, io::Result<T>> {
        Box::pin(async move {
            let ended = || io::Error::other("the device was closed after a failure");
            let lane = self.lanes.read().as_ref().map(|lanes| lanes[lane].clone());
            let Lane { jobs, free } = lane.ok_or_else(ended)?;
            let place = free.acquire_owned().await.map_err(|_| ended())?;
            let job = prepare();
            let (tx, rx) = oneshot::channel();
            let job: Job = Box::new(move |file| {
                let done = job(file);
                // Release the permit before the caller gets the result, and even if the caller has
                // gone.
                drop(place);
                let _ = tx.send(done);
            });
            jobs.send(job).map_err(|_| ended())?;
            let done = rx.await.map_err(|_| ended())?;
            done.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", self.path.display())))
        })
    }

    /// Performs a write, and then `after` on the same thread.
    fn write_then(
        &self,
        at: u64,
        parts: Vec<Bytes>,
        after: impl FnOnce(&File) -> io::Result<()> + Send + 'static,
    ) -> BoxFuture<'_, io::Result<()>> {
        let length: usize = parts.iter().map(Bytes::len).sum();
        let offset = self.check(at, (length / BLOCK_SIZE) as u64);
        self.run_prepared(WRITE, move || {
            let parts = aligned(&parts);
            move |file: &File| {
                if !length.is_multiple_of(BLOCK_SIZE) {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidInput,
                        "not whole blocks",
                    ));
                }
                let running = meters::WRITE.begin();
                meters::WRITE.moved(length);
                let offset = offset?;
                with_memory(|| write_parts(file, &parts, offset))?;
                drop((running, parts));
                after(file)
            }
        })
    }

    /// Builds the job that performs a flush.
    fn flushing(&self) -> impl FnOnce(&File) -> io::Result<()> + Send + use<> {
        let has_lost = Arc::clone(&self.has_lost);
        let needed = self.needed_blocks.load(Ordering::Acquire);
        let medium = self.medium;
        move |file| {
            if has_lost.load(Ordering::Acquire) {
                return Err(io::Error::other("an earlier flush has failed"));
            }
            let _running = meters::FLUSH.begin();
            let done = file.sync_data().and_then(|()| whole(file, medium, needed));
            if done.as_ref().is_err_and(|e| !is_no_space(e)) {
                has_lost.store(true, Ordering::Release);
            }
            done
        }
    }

    fn bytes(&self) -> u64 {
        self.blocks() * BLOCK_SIZE as u64
    }

    fn check(&self, at: u64, count: u64) -> io::Result<u64> {
        match at.checked_add(count) {
            Some(end) if end <= self.blocks() => Ok(at * BLOCK_SIZE as u64),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "beyond the end of the disk",
            )),
        }
    }
}

impl Drop for FileDevice {
    /// Waits until the file is closed. Only then can a block device be opened again, even by this
    /// process.
    fn drop(&mut self) {
        *self.lanes.get_mut() = None;
        if let Ok(closed) = self.closed.lock() {
            // No thread sends on this channel: the wait ends when all threads have exited.
            let _ = closed.recv_timeout(CLOSE_TIME_MAX);
        }
    }
}

/// Direct I/O needs aligned memory, and only the buffers of streams are aligned. So this copies the
/// other parts.
fn aligned(parts: &[Bytes]) -> Vec<Bytes> {
    if parts
        .iter()
        .any(|part| !part.len().is_multiple_of(BLOCK_SIZE))
    {
        return vec![Buffer::joined(parts).freeze()];
    }

    let is_aligned = |part: &Bytes| part.as_ptr().addr().is_multiple_of(BLOCK_SIZE);
    let groups = parts
        .chunk_by(|a, b| !is_aligned(a) && !is_aligned(b))
        .flat_map(|parts| poolable(parts, Bytes::len));
    groups
        .map(|group| {
            if is_aligned(&group[0]) && group.len() == 1 {
                group[0].clone()
            } else {
                Buffer::joined(group).freeze()
            }
        })
        .collect()
}

/// Repeats a read or a write for which the kernel has had no memory, because that says nothing
/// about the disk. Never use this for a flush, whose second try could hide lost pages.
fn with_memory(mut call: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut retries = 0;
    loop {
        match call() {
            Err(e) if is_shortage(&e) && retries < MEMORY_RETRIES_MAX => retries += 1,
            result => return result,
        }
        std::thread::sleep(MEMORY_PAUSE);
    }
}

/// Whether the machine lacks memory or descriptors.
fn is_shortage(error: &io::Error) -> bool {
    use nix::libc::{EMFILE, ENFILE, ENOMEM};
    matches!(error.raw_os_error(), Some(ENOMEM | EMFILE | ENFILE))
}

fn write_parts(file: &File, parts: &[Bytes], mut offset: u64) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match nix::sys::uio::pwritev(
            file,
            &rest[..rest.len().min(SLICES_MAX)],
            offset.cast_signed(),
        ) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                IoSlice::advance_slices(&mut rest, written);
                offset += written as u64;
            }
            Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }

    Ok(())
}

fn in_use(path: &Path) -> io::Error {
    io::Error::new(
        io::ErrorKind::ResourceBusy,
        format!(
            "{} is in use (mounted, or opened by another program)",
            path.display()
        ),
    )
}

/// Returns an error if a file has shrunk. A write past the end of a truncated file succeeds and
/// would hide the loss.
fn whole(file: &File, medium: Medium, needed_blocks: u64) -> io::Result<()> {
    require_size(medium.size_in_blocks(file)?, needed_blocks)
}

/// Whether direct reads work. Some file systems accept the flag, but refuse the read. The error of
/// a bad sector is no such refusal.
fn works(file: &File) -> bool {
    match with_memory(|| file.read_at(&mut Buffer::dirty(BLOCK_SIZE), 0).map(drop)) {
        Ok(()) => true,
        Err(error) => matches!(
            error.raw_os_error(),
            Some(nix::libc::EIO | nix::libc::ENODATA | nix::libc::EILSEQ)
        ),
    }
}

impl BlockDevice for FileDevice {
    fn blocks(&self) -> u64 {
        self.blocks.load(Ordering::Acquire)
    }

    fn measure(&self) -> BoxFuture<'_, io::Result<u64>> {
        if self.presence.has_vanished() {
            return Box::pin(std::future::ready(Ok(0)));
        }
        let medium = self.medium;
        self.run(READ, move |file| medium.size_in_blocks(file))
    }

    fn rely_on(&self, blocks: u64) {
        self.needed_blocks.store(blocks, Ordering::Release);
    }

    fn resize(&self, blocks: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let added = self.bytes()..blocks.saturating_mul(BLOCK_SIZE as u64);
            if !added.is_empty() {
                self.run(READ, |file| storage::extend(file, added)).await?;
            }
            self.blocks.store(blocks, Ordering::Release);
            Ok(())
        })
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let offset = match self.check(at, count as u64) {
            Ok(offset) => offset,
            Err(e) => return Box::pin(std::future::ready(Err(e))),
        };
        self.run_prepared(
            if count >= STREAM_BLOCKS { STREAM } else { READ },
            move || {
                let mut buffer = Buffer::dirty(count * BLOCK_SIZE);
                move |file: &File| {
                    let _running = meters::READ.begin();
                    meters::READ.moved(count * BLOCK_SIZE);
                    with_memory(|| file.read_exact_at(&mut buffer, offset))?;
                    Ok(buffer.freeze())
                }
            },
        )
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        self.write_then(at, parts, |_| Ok(()))
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        self.run(WRITE, self.flushing())
    }

    fn zero_quickly(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        let offset = self.check(at, count);
        let length = count.saturating_mul(BLOCK_SIZE as u64);
        let used = self.bytes();
        let done = self.run(WRITE, move |file| {
            storage::zero_quickly(file, used, offset?.cast_signed(), length.cast_signed())
        });
        Box::pin(async { done.await.unwrap_or(false) })
    }

    fn discard(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        let offset = self.check(at, count);
        let length = count.saturating_mul(BLOCK_SIZE as u64);
        let used = self.bytes();
        // A slow discard must not take a thread from the log.
        let done = self.run(READ, move |file| {
            storage::discard(file, used, offset?, length)
        });
        Box::pin(async { done.await.unwrap_or(false) })
    }

    fn close(&self) {
        // A salvage still reads what is left of a failed device.
        if !self.is_writable {
            return;
        }

        // The last thread closes the file when it ends.
        for lane in self.lanes.write().take().into_iter().flatten() {
            lane.free.close();
        }
        if let Some(lock) = self.lock.lock().take() {
            // The file's own storage may hang.
            let _ = std::thread::Builder::new().spawn(move || drop(lock));
        }
    }

    fn is_buffered(&self) -> bool {
        !self.direct
    }

    fn write_and_flush(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        self.write_then(at, parts, self.flushing())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::fcntl::{FallocateFlags, fallocate};
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::sync::atomic::AtomicUsize;

    /// Counts the buffers that the threads of all devices allocate.
    struct Counting(AtomicUsize);

    #[global_allocator]
    static BUFFERS: Counting = Counting(AtomicUsize::new(0));

    // SAFETY: each call goes to the system's allocator unchanged.
    unsafe impl GlobalAlloc for Counting {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            // The name is small, so its allocation does not come here again.
            if layout.size() > BLOCK_SIZE
                && nix::sys::prctl::get_name()
                    .is_ok_and(|name| name.to_bytes().starts_with(b"disk-"))
            {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
            // SAFETY: the caller has the same duties.
            unsafe { System.alloc(layout) }
        }

        unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
            // SAFETY: `alloc` got this memory from the system's allocator.
            unsafe { System.dealloc(memory, layout) }
        }
    }

    #[tokio::test]
    async fn disk_threads_allocate_no_buffers() {
        let dir = tempfile::tempdir().unwrap();
        let device = FileDevice::create(dir.path().join("disk"), 4 << 20).unwrap();
        for count in [1, 5, 30, 300] {
            let unaligned = Bytes::from(vec![7; count * BLOCK_SIZE + 1]).slice(1..);
            device.write(0, vec![unaligned.clone()]).await.unwrap();
            device
                .write_and_flush(0, vec![unaligned.clone()])
                .await
                .unwrap();
            assert_eq!(device.read(0, count).await.unwrap(), unaligned);
        }
        assert_eq!(BUFFERS.0.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_device_refuses_access_beyond_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let device = FileDevice::create(&path, 1 << 20).unwrap();
        assert_eq!(device.blocks(), 256);

        let data = Bytes::from(
            (0..3 * BLOCK_SIZE)
                .map(|i| (i / 7) as u8)
                .collect::<Vec<_>>(),
        );

        // Parts that are not aligned in memory.
        let odd = Bytes::from([&[0; 3][..], &data].concat()).slice(3..);
        device
            .write(5, vec![odd.slice(..BLOCK_SIZE), odd.slice(BLOCK_SIZE..)])
            .await
            .unwrap();
        device.flush().await.unwrap();
        assert_eq!(device.read(5, 3).await.unwrap(), data);
        assert_eq!(
            device.read(8, 1).await.unwrap(),
            Bytes::from(vec![0; BLOCK_SIZE])
        );
        assert!(device.read(255, 2).await.is_err());
        assert!(
            device
                .write(256, vec![data.slice(..BLOCK_SIZE)])
                .await
                .is_err()
        );
        assert!(
            device
                .write(u64::MAX, vec![data.slice(..BLOCK_SIZE)])
                .await
                .is_err()
        );
        assert!(FileDevice::open(&path).is_err(), "in use");

        let reader = FileDevice::open_read_only(&path).unwrap();
        assert_eq!(reader.read(5, 3).await.unwrap(), data);
        assert!(
            reader
                .write(0, vec![data.slice(..BLOCK_SIZE)])
                .await
                .is_err()
        );

        std::fs::OpenOptions::new()
            .write(true)
            .open(&path)
            .unwrap()
            .set_len(4096)
            .unwrap();
        device
            .write(5, vec![data.slice(..BLOCK_SIZE)])
            .await
            .unwrap();
        assert_eq!(
            device.flush().await.unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof,
            "the file was truncated while open"
        );

        drop(device);
        assert!(FileDevice::open(dir.path()).is_err());
        assert!(FileDevice::create(&path, 1).is_err(), "exists");
    }

    #[tokio::test]
    async fn only_sparse_files_give_space_back() {
        let dir = tempfile::tempdir().unwrap();
        for is_reserved in [false, true] {
            let path = dir.path().join(is_reserved.to_string());
            let device = FileDevice::create(&path, 8 << 20).unwrap();
            if is_reserved {
                fallocate(
                    OpenOptions::new().write(true).open(&path).unwrap(),
                    FallocateFlags::empty(),
                    0,
                    8 << 20,
                )
                .unwrap();
            }

            device
                .write_and_flush(0, vec![vec![1; 258 * BLOCK_SIZE].into()])
                .await
                .unwrap();

            let space = || std::os::unix::fs::MetadataExt::blocks(&path.metadata().unwrap());
            let before = space();
            assert_eq!(
                (device.discard(1, 256).await, space() < before),
                (!is_reserved, !is_reserved)
            );
            assert_eq!(
                (
                    device.read(0, 1).await.unwrap()[4095],
                    device.read(257, 1).await.unwrap()[0]
                ),
                (1, 1)
            );
        }
    }

    #[tokio::test]
    async fn enlarged_files_stay_reserved_or_sparse() {
        let dir = tempfile::tempdir().unwrap();
        for is_reserved in [false, true] {
            let path = dir.path().join(is_reserved.to_string());
            let device = FileDevice::create(&path, 1 << 20).unwrap();
            let file = OpenOptions::new().write(true).open(&path).unwrap();
            if is_reserved {
                fallocate(&file, FallocateFlags::empty(), 0, 1 << 20).unwrap();
            }

            file.set_len(4 << 20).unwrap();
            assert_eq!(device.measure().await.unwrap(), 1024);
            assert_eq!(device.discard(0, 256).await, !is_reserved);
            assert!(device.read(1023, 1).await.is_err());

            device.resize(1024).await.unwrap();
            assert_eq!(device.discard(0, 1024).await, !is_reserved);
            assert!(device.read(1023, 1).await.is_ok());
        }
    }

    #[tokio::test]
    async fn written_blocks_never_pass_for_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let device = FileDevice::create(dir.path().join("disk"), 64 << 20).unwrap();
        device
            .write(5000, vec![vec![1; BLOCK_SIZE].into()])
            .await
            .unwrap();
        assert!(device.zero_quickly(0, 1000).await && device.zero_quickly(9000, 1000).await);
        assert!(!device.zero_quickly(0, 5001).await && !device.zero_quickly(5000, 1).await);
    }
}
