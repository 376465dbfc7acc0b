//! A disk that fails on demand. `baddisk IMAGE DIR` serves the file IMAGE as `DIR/disk.img`, and
//! takes commands through `DIR/control`.
//!
//! A command is one line (`echo hang > DIR/control`). Reading the file shows the active commands,
//! and a line `met BLOCK` for each bad sector that has failed a read since the last `well`.
//!
//! | command | effect |
//! |---|---|
//! | `read ERROR BLOCK…` | reads of these 4 KiB blocks (`7`, `100-200`) fail; without a block, all reads fail |
//! | `write ERROR BLOCK…` | the same for writes |
//! | `flush ERROR` | `fsync` fails, and the data that it should have made durable is lost |
//! | `sector BLOCK` | reads of this block fail with EIO until a write replaces it |
//! | `retry MS` | a read of such a block holds up the disk for this many milliseconds before it fails |
//! | `die` | all calls fail with EIO, and the size stays |
//! | `vanish` | as a pulled disk in Linux: the size is 0, reads return nothing, writes fail with ENOSPC and `fsync` with EIO |
//! | `slow MS` | each call takes this many milliseconds, one after the other |
//! | `hang` | no call returns until the command `go` |
//! | `forget` | when the program ends, it loses all data that was not flushed, as in a power failure |
//! | `lose SEED` | loses some of the blocks that were not flushed, as in a power failure now; SEED decides which ones |
//! | `well` | cancels all commands |
//!
//! ERROR is EIO, ENOSPC or EDQUOT. One thread serves all calls on the disk in their order, like a
//! disk with one head. The program ends when DIR is unmounted. It needs root and /dev/fuse.

use clap::Parser;
use cluster::testing::Rng;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request,
    WriteFlags,
};
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, UNIX_EPOCH};

const BLOCK: u64 = 4096;
const DISK: INodeNo = INodeNo(2);
const CONTROL: INodeNo = INodeNo(3);
/// The size of the control file changes, so the kernel must ask for it every time.
const TTL: Duration = Duration::ZERO;

/// A disk that fails on demand.
#[derive(Parser)]
struct Args {
    /// The file that holds the disk's contents.
    image: PathBuf,
    /// Where to mount it.
    dir: PathBuf,
    /// Pass each write to the image at once and in one piece, so that no command can lose it.
    #[arg(long)]
    write_through: bool,
}

/// The blocks whose calls fail, and the error.
type Failing = Option<(Errno, Vec<RangeInclusive<u64>>)>;

/// The active commands.
#[derive(Default)]
struct Orders {
    text: Vec<String>,
    read: Failing,
    write: Failing,
    flush: Failing,
    bad_sectors: BTreeSet<u64>,
    /// The bad sectors that have failed a read, even if a write has replaced them since.
    met_sectors: BTreeSet<u64>,
    has_vanished: bool,
    retry: Duration,
    slow: Duration,
    hang: bool,
    forget: bool,
}

impl Orders {
    fn take(&mut self, line: &str) -> Option<()> {
        let mut words = line.split_whitespace();
        let verb = words.next()?;
        match verb {
            "well" => {
                *self = Orders::default();
                return Some(());
            }
            "go" => {
                self.hang = false;
                self.text.retain(|old| old != "hang");
                return Some(());
            }
            "hang" => self.hang = true,
            "forget" => self.forget = true,
            "sector" => {
                self.bad_sectors.insert(words.next()?.parse().ok()?);
                return Some(());
            }
            "die" => {
                self.read = everywhere(Errno::EIO);
                self.write = everywhere(Errno::EIO);
                self.flush = everywhere(Errno::EIO);
            }
            "vanish" => {
                self.has_vanished = true;
                self.write = everywhere(Errno::ENOSPC);
                self.flush = everywhere(Errno::EIO);
            }
            "retry" => self.retry = Duration::from_millis(words.next()?.parse().ok()?),
            "slow" => self.slow = Duration::from_millis(words.next()?.parse().ok()?),
            "read" | "write" | "flush" => {
                let error = match words.next()? {
                    "EIO" => Errno::EIO,
                    "ENOSPC" => Errno::ENOSPC,
                    "EDQUOT" => Errno::EDQUOT,
                    _ => return None,
                };
                let range = |word: &str| {
                    let (first, last) = word.split_once('-').unwrap_or((word, word));
                    Some(first.parse().ok()?..=last.parse().ok()?)
                };
                let mut blocks: Vec<_> = words.by_ref().map(range).collect::<Option<_>>()?;
                if blocks.is_empty() {
                    blocks.push(0..=u64::MAX);
                }

                let which = match verb {
                    "read" => &mut self.read,
                    "write" => &mut self.write,
                    _ => &mut self.flush,
                };
                *which = Some((error, blocks));
            }
            _ => return None,
        }

        self.text.retain(|old| !old.starts_with(verb));
        self.text.push(line.trim().to_owned());
        Some(())
    }
}

fn everywhere(error: Errno) -> Failing {
    let everywhere = 0..=u64::MAX;
    Some((error, vec![everywhere]))
}

fn blocks_of(offset: u64, length: usize) -> Range<u64> {
    offset / BLOCK..(offset + length as u64).div_ceil(BLOCK)
}

fn fails(failing: &Failing, offset: u64, length: usize) -> Result<(), Errno> {
    let Some((error, blocks)) = failing else {
        return Ok(());
    };

    let Range { start, end } = blocks_of(offset, length);
    if blocks
        .iter()
        .any(|range| *range.start() < end && start <= *range.end())
    {
        Err(*error)
    } else {
        Ok(())
    }
}

/// The disk, owned by the thread that serves it.
struct Disk {
    image: File,
    writes_through: bool,
    /// Data that was written but not flushed, by block.
    fresh: BTreeMap<u64, Vec<u8>>,
}

impl Disk {
    fn read(&self, offset: u64, size: usize) -> io::Result<Vec<u8>> {
        let first = offset / BLOCK;
        let end = (offset + size as u64).div_ceil(BLOCK);
        let mut data = vec![0; ((end - first) * BLOCK) as usize];
        let mut have = 0;
        while have < data.len() {
            match self
                .image
                .read_at(&mut data[have..], first * BLOCK + have as u64)?
            {
                0 => break,
                more => have += more,
            }
        }

        for (block, new) in self.fresh.range(first..end) {
            let at = ((block - first) * BLOCK) as usize;
            data[at..at + new.len()].copy_from_slice(new);
        }

        let skip = (offset % BLOCK) as usize;
        Ok(data[skip..skip + size].to_vec())
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.writes_through {
            return self.image.write_all_at(data, offset);
        }

        let first = offset / BLOCK;
        let skip = (offset % BLOCK) as usize;
        let end = (offset + data.len() as u64).div_ceil(BLOCK);
        // Keep the other bytes of the first and the last block.
        let mut whole = self.read(first * BLOCK, ((end - first) * BLOCK) as usize)?;
        whole[skip..skip + data.len()].copy_from_slice(data);
        self.fresh
            .extend((first..).zip(whole.chunks(BLOCK as usize).map(<[u8]>::to_vec)));
        Ok(())
    }

    /// Simulates a power failure: a random part of the unflushed blocks has reached the disk
    /// anyway.
    fn lose(&mut self, seed: u64) -> io::Result<()> {
        let mut chance = Rng::new(seed);
        self.fresh.retain(|_, _| chance.percent(50));
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        for (block, data) in std::mem::take(&mut self.fresh) {
            self.image.write_all_at(&data, block * BLOCK)?;
        }
        self.image.sync_data()
    }
}

type Job = Box<dyn FnOnce(&mut Disk, &mut Orders) + Send>;

struct Server {
    bytes: u64,
    orders: Arc<(Mutex<Orders>, Condvar)>,
    jobs: mpsc::Sender<Job>,
}

impl Server {
    fn attributes(&self, ino: INodeNo) -> Option<FileAttr> {
        let (kind, perm, size) = match ino {
            INodeNo::ROOT => (FileType::Directory, 0o755, 0),
            DISK if self.orders.0.lock().has_vanished => (FileType::RegularFile, 0o600, 0),
            DISK => (FileType::RegularFile, 0o600, self.bytes),
            CONTROL => (FileType::RegularFile, 0o600, self.control().len() as u64),
            _ => return None,
        };
        let time = UNIX_EPOCH;
        let blksize = BLOCK as u32;
        Some(FileAttr {
            ino,
            size,
            blocks: size / 512,
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind,
            perm,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize,
            flags: 0,
        })
    }

    fn control(&self) -> String {
        let orders = self.orders.0.lock();
        let mut lines = orders.text.clone();
        lines.extend(orders.bad_sectors.iter().map(|at| format!("sector {at}")));
        lines.extend(orders.met_sectors.iter().map(|at| format!("met {at}")));
        lines.into_iter().map(|line| line + "\n").collect()
    }

    fn queue(&self, job: impl FnOnce(&mut Disk, &mut Orders) + Send + 'static) {
        // The thread ends only after the last call, so this cannot fail.
        let _ = self.jobs.send(Box::new(job));
    }
}

impl Filesystem for Server {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let ino = match name.to_str() {
            Some("disk.img") => DISK,
            Some("control") => CONTROL,
            _ => return reply.error(Errno::ENOENT),
        };
        match self.attributes(ino) {
            Some(attributes) => reply.entry(&TTL, &attributes, Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(ino) {
            Some(attributes) => reply.attr(&TTL, &attributes),
            None => reply.error(Errno::ENOENT),
        }
    }

    /// A shell truncates the control file before it writes a command. That changes nothing.
    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        _: fuser::SetAttr,
        handle: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        self.getattr(request, ino, handle, reply);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // With direct I/O, every call of the program arrives here unchanged.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        if ino == CONTROL {
            return reply.data(
                self.control()
                    .as_bytes()
                    .get(offset as usize..)
                    .unwrap_or_default(),
            );
        }

        let size = u64::from(size).min(self.bytes.saturating_sub(offset)) as usize;
        self.queue(move |disk, orders| {
            if orders.has_vanished {
                return reply.data(&[]);
            }
            if let Some(block) = orders.bad_sectors.range(blocks_of(offset, size)).next() {
                orders.met_sectors.insert(*block);
                std::thread::sleep(orders.retry);
                return reply.error(Errno::EIO);
            }
            match fails(&orders.read, offset, size)
                .and_then(|()| disk.read(offset, size).map_err(Errno::from))
            {
                Ok(data) => reply.data(&data),
                Err(error) => reply.error(error),
            }
        });
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if ino == CONTROL {
            let text = String::from_utf8_lossy(data).into_owned();
            if let Some(seed) = text
                .strip_prefix("lose ")
                .and_then(|seed| seed.trim().parse().ok())
            {
                let length = data.len() as u32;
                // Run this after the calls that the disk has already accepted.
                return self.queue(move |disk, _| match disk.lose(seed) {
                    Ok(()) => reply.written(length),
                    Err(error) => reply.error(error.into()),
                });
            }

            let (orders, changed) = &*self.orders;
            let understood = text.lines().all(|line| orders.lock().take(line).is_some());
            changed.notify_all();
            return if understood {
                reply.written(data.len() as u32)
            } else {
                reply.error(Errno::EINVAL)
            };
        }

        let data = data.to_vec();
        if offset + data.len() as u64 > self.bytes {
            return reply.error(Errno::EFBIG);
        }

        self.queue(move |disk, orders| {
            match fails(&orders.write, offset, data.len())
                .and_then(|()| disk.write(offset, &data).map_err(Errno::from))
            {
                Ok(()) => {
                    let written = blocks_of(offset, data.len());
                    orders.bad_sectors.retain(|block| !written.contains(block));
                    reply.written(data.len() as u32);
                }
                Err(error) => reply.error(error),
            }
        });
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        if ino == CONTROL {
            return reply.ok();
        }
        self.queue(move |disk, orders| {
            if let Err(error) = fails(&orders.flush, 0, 1) {
                disk.fresh.clear();
                return reply.error(error);
            }
            match disk.flush() {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(error.into()),
            }
        });
    }
}

/// Serves calls until there are no more.
fn serve(
    mut disk: Disk,
    jobs: &mpsc::Receiver<Job>,
    shared: &(Mutex<Orders>, Condvar),
) -> io::Result<()> {
    while let Ok(job) = jobs.recv() {
        let mut orders = shared.0.lock();
        let pause = orders.slow;
        if !pause.is_zero() {
            drop(orders);
            std::thread::sleep(pause);
            orders = shared.0.lock();
        }
        shared.1.wait_while(&mut orders, |orders| orders.hang);
        job(&mut disk, &mut orders);
    }
    if shared.0.lock().forget {
        Ok(())
    } else {
        disk.flush()
    }
}

fn main() -> io::Result<()> {
    let args = Args::parse();
    let image = File::options().read(true).write(true).open(&args.image)?;
    let bytes = image.metadata()?.len();
    let orders = Arc::new((Mutex::new(Orders::default()), Condvar::new()));
    let (jobs, queue) = mpsc::channel();
    let thread = std::thread::spawn({
        let orders = Arc::clone(&orders);
        move || {
            serve(
                Disk {
                    image,
                    writes_through: args.write_through,
                    fresh: BTreeMap::new(),
                },
                &queue,
                &orders,
            )
        }
    });

    let mut config = fuser::Config::default();
    config.mount_options = vec![fuser::MountOption::FSName("baddisk".to_owned())];
    fuser::mount(
        Server {
            bytes,
            orders: Arc::clone(&orders),
            jobs,
        },
        &args.dir,
        &config,
    )?;

    // Calls that hang now would never return.
    orders.0.lock().hang = false;
    orders.1.notify_all();
    thread
        .join()
        .map_err(|_| io::Error::other("the disk's thread has failed"))?
}
