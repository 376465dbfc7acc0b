//! Prepares a disk for the cluster, in two steps. `check` changes nothing on it, and
//! [`Candidate::label`] formats it. Between the two, the command does everything that may still be
//! refused. The disk stays open, so that no other program takes it meanwhile.

use super::ahead::has_served;
use super::contents::{self, Contents};
use super::judge::Verdict;
use super::labels::Identity;
use crate::control::disks::Wanted;
use bytes::Bytes;
use cluster::{BLOCK_SIZE, BoxFuture};
use failure::{Context, Failure, Outcome};
use mirror::format::Geometry;
use mirror::format::halves::front_blocks;
use mirror::{BlockDevice, FileDevice, REGION_BLOCKS, SplitDevice, Ssd};
use nix::fcntl::{FallocateFlags, fallocate};
use reports::size::{Size, human};
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How long a device may be in use before it is refused. udev and others open each new device for a
/// moment.
const BUSY_TIME_MAX: Duration = Duration::from_secs(3);
/// The delay between attempts to open a busy device.
const BUSY_POLL: Duration = Duration::from_millis(100);

/// A progress callback. Receives a description, the completed steps and the total steps.
pub type Tell = Arc<dyn Fn(&str, u64, u64) + Send + Sync>;

/// A disk that passed the checks and is still unchanged. Dropping it removes a newly created file,
/// unless the caller keeps it.
pub struct Candidate {
    /// A path that is stable across reboots.
    pub path: PathBuf,
    /// The identity in its label, if the disk keeps its data.
    pub kept: Option<[u8; 16]>,
    device: Arc<FileDevice>,
    geometry: Geometry,
    made: Made,
}

/// A new file, which is removed when this is dropped.
struct Made(Option<PathBuf>);

impl Drop for Made {
    fn drop(&mut self) {
        if let Some(path) = self.0.take()
            && let Err(e) = std::fs::remove_file(&path)
            && e.kind() != ErrorKind::NotFound
        {
            eprintln!("cannot remove the unused file {}: {e}", path.display());
        }
    }
}

/// Checks that a disk is usable, and reserves the space of a file.
///
/// # Errors
/// If it is missing, in use, too small, or holds something that must not be lost.
pub async fn check(
    wanted: &Wanted,
    tell: &Tell,
    judge: impl Fn(&Identity) -> Verdict,
) -> Outcome<Candidate> {
    let path = &wanted.path;
    let what = || format!("disk {}", path.display());
    let refuse = |why: String| Err(Failure::new(format!("{}: {why}", what())));
    let made = match (std::fs::metadata(path), wanted.size) {
        (Err(e), Some(size)) if e.kind() == ErrorKind::NotFound => {
            let made = Made(Some(path.clone()));
            let path = path.clone();
            let sparse = wanted.sparse;
            let tell = tell.clone();
            let work = tokio::task::spawn_blocking(move || make_file(&path, size, sparse, &tell));
            work.await.context(what)?.context(what)?;
            made
        }
        (Err(e), None) if e.kind() == ErrorKind::NotFound => return refuse(not_there(path)),
        (Err(e), _) => return Err(e).context(what),
        (Ok(meta), _) if meta.is_file() && meta.len() == 0 => {
            return refuse(format!(
                "the file is empty; remove it, and give a size, such as {}:100G",
                path.display()
            ));
        }
        (Ok(meta), None) if meta.is_file() || meta.file_type().is_block_device() => Made(None),
        (Ok(_), None) => return refuse("it is neither a device nor a file".into()),
        (Ok(meta), Some(size)) if meta.is_file() && meta.len() == whole(size) => Made(None),
        (Ok(meta), Some(_)) if meta.is_file() => {
            return refuse(format!(
                "it already exists and has {}; omit the size, or name another file",
                human(meta.len())
            ));
        }
        (Ok(_), Some(_)) => return refuse("only a new file takes a size; omit it".into()),
    };

    let device = Arc::new(open(path).await?);
    if let Some(bytes) = device.large_sectors() {
        return refuse(format!(
            "its sectors have {bytes} bytes, so a torn write could damage other blocks; use a \
             device with sectors of up to 4 KiB"
        ));
    }

    let Some(geometry) = usable(device.blocks()) else {
        return refuse(too_small(device.blocks() * BLOCK_SIZE as u64));
    };

    let mut kept = None;
    if made.0.is_none() {
        let holds = match contents::look(path, &device).await? {
            Contents::Free => None,
            Contents::Other(text) => Some(text),
            Contents::Pulsar(label, text) => match judge(&label) {
                Verdict::Unfinished if has_served(path, &label).await => Some(format!(
                    "{text}. The cluster has used it, but has forgotten that, as after a restore \
                     from older images; 'pulsar salvage' may find files on it"
                )),
                Verdict::Unfinished => None,
                Verdict::Ask => Some(text),
                Verdict::Warn(advice) => Some(format!("{text}. {advice}")),
                Verdict::Keep => {
                    kept = Some(label.uuid);
                    None
                }
                Verdict::Never(why) => return refuse(why),
            },
        };
        if let Some(text) = holds.filter(|_| !wanted.overwrite) {
            return refuse(format!(
                "it holds {text}. To erase that and use the disk, add --overwrite"
            ));
        }

        if path.is_file() && !wanted.sparse {
            let file = OpenOptions::new().write(true).open(path).context(what)?;
            // The space is not filled with zeros here, because the file may hold data and the
            // command may still fail.
            reserve(&file, path, device.blocks() * BLOCK_SIZE as u64).context(what)?;
        }
    }

    Ok(Candidate {
        path: stable_name(path),
        kept,
        device,
        geometry,
        made,
    })
}

/// The layout of a disk, if it has space for data.
fn usable(blocks: u64) -> Option<Geometry> {
    Geometry::for_disk(blocks).filter(|geometry| geometry.data_blocks >= u64::from(REGION_BLOCKS))
}

/// The size of the smallest disk that has space for data.
fn least() -> u64 {
    (1..1024)
        .map(|mib| mib << 20)
        .find(|bytes| usable(bytes / BLOCK_SIZE as u64).is_some())
        .unwrap_or(0)
}

fn too_small(bytes: u64) -> String {
    format!(
        "{} is too small; a disk needs at least {}",
        human(bytes),
        human(least())
    )
}

fn whole(bytes: u64) -> u64 {
    bytes / BLOCK_SIZE as u64 * BLOCK_SIZE as u64
}

/// Suggests what to type instead of a path that does not exist.
fn not_there(path: &Path) -> String {
    let text = path.display().to_string();
    if let Some((file, size)) = text.rsplit_once(':')
        && size.trim_start().starts_with(|c: char| c.is_ascii_digit())
    {
        return format!(
            "there is no such file, and '{size}' is not a size; to make a file, write \
             {file}:100G, for example"
        );
    }

    if let Some(size) = path
        .file_name()
        .and_then(|name| name.to_str())
        .filter(|name| name.parse::<Size>().is_ok())
    {
        return format!(
            "there is no such file; to make one of that size, write /srv/pulsar.img:{size}, for \
             example"
        );
    }

    if path.starts_with("/dev") {
        return "there is no such device; 'lsblk' lists the devices of this machine".into();
    }
    format!("there is no such file; to make one of 100 GiB, write {text}:100G")
}

/// Opens a disk. Waits if another program has it open for a moment.
pub async fn open(path: &Path) -> Outcome<FileDevice> {
    let in_use = |by: String| Failure::new(format!("disk {} is in use: {by}", path.display()));
    if let Some(user) = contents::used_for(path) {
        return Err(in_use(user));
    }

    let mut waited = Duration::ZERO;
    loop {
        match FileDevice::open(path) {
            Err(e) if e.kind() == ErrorKind::ResourceBusy && waited < BUSY_TIME_MAX => {}
            Err(e) if e.kind() == ErrorKind::ResourceBusy => {
                return Err(in_use("another program has it open".into()));
            }
            opened => return opened.context(|| format!("disk {}", path.display())),
        }
        tokio::time::sleep(BUSY_POLL).await;
        waited += BUSY_POLL;
    }
}

/// Creates a file of a given size. If that fails, the caller must remove the file.
fn make_file(path: &Path, size: u64, sparse: bool, tell: &Tell) -> Result<(), String> {
    let parent = path.parent().unwrap_or(Path::new("/"));
    if !parent.is_dir() {
        return Err(format!("there is no directory {}", parent.display()));
    }

    let size = whole(size);
    if size < least() {
        return Err(too_small(size));
    }

    let text = |e: io::Error| e.to_string();
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(text)?;
    if sparse {
        file.set_len(size).map_err(text)?;
    } else if !reserve(&file, path, size)? {
        // The file has its full size from the start, so that a repeated command recognizes it.
        file.set_len(size)
            .and_then(|()| fill(&file, size, &|done| tell("reserving space", done, size)))
            .map_err(text)?;
    }

    file.sync_all().map_err(text)?;
    // The file's name must survive a power failure as well.
    File::open(parent)
        .and_then(|dir| dir.sync_all())
        .map_err(text)
}

/// Reserves the space of a file, so that no write to it can fail for lack of space. Returns false
/// if its file system does not support preallocation.
fn reserve(file: &File, path: &Path, size: u64) -> Result<bool, String> {
    let failed = |e: io::Error| e.to_string();
    let has = file.metadata().map_err(failed)?.blocks() * 512;
    let free_space = nix::sys::statvfs::statvfs(path.parent().unwrap_or(Path::new("/")))
        .map_err(|e| failed(e.into()))?;
    #[allow(
        clippy::useless_conversion,
        reason = "the types differ between machines"
    )]
    let free =
        u64::from(free_space.blocks_available()).saturating_mul(free_space.fragment_size().into());
    let no_space = || {
        let free = human(free);
        let need = human(size.saturating_sub(has));
        format!(
            "its file system has {free} free, but the file needs {need}; choose a smaller size, \
             or add --sparse"
        )
    };

    // The check comes first, so that other programs on that file system do not run out of space
    // meanwhile.
    if free < size.saturating_sub(has) {
        return Err(no_space());
    }

    loop {
        let length = i64::try_from(size).map_err(|_| no_space())?;
        match fallocate(file, FallocateFlags::empty(), 0, length) {
            Ok(()) => return Ok(true),
            Err(nix::errno::Errno::EINTR) => {}
            Err(nix::errno::Errno::EOPNOTSUPP) => return Ok(false),
            Err(nix::errno::Errno::ENOSPC | nix::errno::Errno::EDQUOT) => return Err(no_space()),
            Err(e) => return Err(failed(e.into())),
        }
    }
}

/// Writes zeros to a whole file, for file systems that cannot reserve space in another way.
fn fill(file: &File, size: u64, done: &dyn Fn(u64)) -> io::Result<()> {
    let zeros = vec![0; 1 << 20];
    let mut at = 0;
    while at < size {
        let count = (size - at).min(zeros.len() as u64);
        file.write_all_at(&zeros[..count as usize], at)?;
        at += count;
        done(at);
    }
    file.sync_all()
}

/// A device name that is stable across reboots. The kernel numbers devices in discovery order.
pub(crate) fn stable_name(path: &Path) -> PathBuf {
    stable_name_in(Path::new("/dev/disk/by-id"), path)
}

fn stable_name_in(names: &Path, path: &Path) -> PathBuf {
    // Keep a link that the user chose.
    let Some(device) = path
        .canonicalize()
        .ok()
        .filter(|device| device == path && !path.is_file())
    else {
        return path.into();
    };

    let links = std::fs::read_dir(names)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());

    // Some links are named after the disk's contents, which are about to change.
    let lasting = links.filter(|name| {
        !name.starts_with("lvm-pv-uuid-")
            && names.join(name).canonicalize().is_ok_and(|d| d == device)
    });

    // People recognize a model and serial number more easily than a plain number.
    let is_number = |name: &str| {
        ["wwn-", "nvme-eui.", "nvme-uuid.", "dm-uuid-", "md-uuid-"]
            .iter()
            .any(|n| name.starts_with(n))
    };
    let best = lasting.min_by_key(|name| (is_number(name), name.len(), name.clone()));
    best.map_or_else(|| path.into(), |name| names.join(name))
}

fn size_of(geometry: &Geometry) -> String {
    let bytes = |blocks: u64| human(blocks * BLOCK_SIZE as u64);
    let size = geometry.blocks;
    let used = geometry.data_start + geometry.data_blocks;
    if size - used < size / 100 {
        return bytes(size);
    }
    let advice = "to use the rest, divide the disk into partitions of up to 512 TiB";
    format!(
        "{}, of which only {} are used; {advice}",
        bytes(size),
        bytes(used)
    )
}

impl Candidate {
    /// The number of its data blocks.
    pub fn data_blocks(&self) -> u64 {
        self.geometry.data_blocks
    }

    /// The size of its device in blocks.
    pub(crate) fn blocks(&self) -> u64 {
        self.geometry.blocks
    }

    /// The size that its front would have.
    pub(crate) fn front_blocks(&self) -> u64 {
        front_blocks(&self.geometry, self.geometry.data_blocks)
    }

    /// Formats the disk. From here on, its old contents are lost.
    pub async fn label(&self, cluster: [u8; 16], uuid: [u8; 16], tell: &Tell) -> Outcome<()> {
        self.clear_end().await?;
        self.format(self.device.clone(), cluster, uuid, tell).await
    }

    /// Like `label`, with a front on an SSD. Returns both halves as one device.
    pub(crate) async fn label_with_front(
        &self,
        ssd: &Arc<Ssd>,
        cluster: [u8; 16],
        uuid: [u8; 16],
        tell: &Tell,
    ) -> Outcome<Arc<dyn BlockDevice>> {
        let what = || format!("disk {}", self.path.display());
        let id = super::ssds::new_front_id()?;
        let front = ssd.add_front(id, uuid, self.geometry, self.data_blocks());
        let front = front.await.context(what)?;

        self.clear_end().await?;
        let halves = SplitDevice::create(self.device.clone(), front).await;
        let halves: Arc<dyn BlockDevice> = halves.context(what)?;
        self.format(halves.clone(), cluster, uuid, tell).await?;
        Ok(halves)
    }

    /// Formats the device as an SSD for fronts, and keeps it.
    pub(crate) async fn into_ssd(self, cluster: [u8; 16], uuid: [u8; 16]) -> Outcome<Arc<Ssd>> {
        let name = self.path.display().to_string();
        self.clear_end().await?;
        let label = Ssd::format(&*self.device, cluster, uuid).await;
        let label = label.context(|| format!("SSD {name}"))?;
        Ok(Ssd::new(name, self.keep(), label))
    }

    async fn clear_end(&self) -> Outcome<()> {
        let what = || format!("disk {}", self.path.display());
        if self.made.0.is_none() {
            let path = self.device.path().to_path_buf();
            tokio::task::spawn_blocking(move || contents::clear_end(&path))
                .await
                .context(what)?
                .context(what)?;
        }
        Ok(())
    }

    async fn format(
        &self,
        device: Arc<dyn BlockDevice>,
        cluster: [u8; 16],
        uuid: [u8; 16],
        tell: &Tell,
    ) -> Outcome<()> {
        let what = || format!("disk {}", self.path.display());
        let measured = Measured {
            device,
            geometry: self.geometry,
            done: AtomicU64::new(0),
            tell: tell.clone(),
        };
        mirror::format_disk(&measured, cluster, uuid)
            .await
            .context(what)?;
        Ok(())
    }

    /// The disk's formatted size, and what to do if Pulsar cannot use all of it.
    pub fn size(&self) -> String {
        size_of(&self.geometry)
    }

    /// Keeps the disk, because it is part of a cluster now. A file that was made for it stays.
    #[must_use]
    pub fn keep(mut self) -> Arc<FileDevice> {
        self.made.0 = None;
        self.device
    }
}

/// A disk that reports formatting progress, because a large disk takes some seconds.
struct Measured {
    device: Arc<dyn BlockDevice>,
    geometry: Geometry,
    done: AtomicU64,
    tell: Tell,
}

impl Measured {
    fn add(&self, blocks: u64) {
        let done = self.done.fetch_add(blocks, Ordering::Relaxed) + blocks;
        (self.tell)(
            "preparing the disk",
            done.min(self.geometry.tags_start),
            self.geometry.tags_start,
        );
    }
}

impl BlockDevice for Measured {
    fn blocks(&self) -> u64 {
        self.device.blocks()
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.device.read(at, count)
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        self.add((parts.iter().map(Bytes::len).sum::<usize>() / BLOCK_SIZE) as u64);
        self.device.write(at, parts)
    }

    fn zero_quickly(&self, at: u64, count: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let is_done = self.device.zero_quickly(at, count).await;
            self.add(if is_done { count } else { 0 });
            is_done
        })
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        self.device.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_space_of_large_disks_is_reported() {
        let size =
            |tib: u64| size_of(&Geometry::for_disk((tib << 40) / BLOCK_SIZE as u64).unwrap());
        assert_eq!(size(20), "20.0 TiB");
        assert!(
            size(600).starts_with("600 TiB, of which only 520 TiB are used; to use the rest"),
            "{}",
            size(600)
        );
    }

    #[test]
    fn the_most_descriptive_link_wins() {
        let dir = tempfile::tempdir().unwrap();
        let device = Path::new("/dev/null");
        assert_eq!(stable_name_in(dir.path(), device), device);
        for name in ["wwn-0x5", "lvm-pv-uuid-1", "ata-Disk_of_7_TB", "ata-Disk_7"] {
            std::os::unix::fs::symlink(device, dir.path().join(name)).unwrap();
        }

        std::os::unix::fs::symlink("/dev/zero", dir.path().join("ata-1")).unwrap();
        assert_eq!(
            stable_name_in(dir.path(), device),
            dir.path().join("ata-Disk_7")
        );

        // Keep a link that the user chose.
        let chosen = dir.path().join("wwn-0x5");
        assert_eq!(stable_name_in(dir.path(), &chosen), chosen);
    }

    #[tokio::test]
    async fn short_files_get_clear_errors() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let tell = Arc::new(|_: &str, _, _| {}) as Tell;
        for (len, advice) in [(0, "the file is empty"), (100, "too small")] {
            file.as_file().set_len(len).unwrap();
            let wanted = Wanted {
                path: file.path().into(),
                size: None,
                overwrite: false,
                sparse: false,
            };
            let said = check(&wanted, &tell, |_| Verdict::Ask)
                .await
                .err()
                .unwrap()
                .message;
            assert!(said.contains(advice), "{said}");
        }
    }

    #[tokio::test]
    async fn a_refused_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let tell: Tell = Arc::new(|_, _, _| {});
        let check = async |name: &str, size| {
            let wanted = Wanted {
                path: dir.path().join(name),
                size,
                overwrite: false,
                sparse: false,
            };
            check(&wanted, &tell, |_| Verdict::Ask).await
        };

        let said =
            |checked: Outcome<Candidate>| checked.err().map(|e| e.message).unwrap_or_default();
        assert!(said(check("large", Some(1 << 50)).await).contains("free"));
        assert!(said(check("small", Some(1 << 20)).await).contains("too small"));

        drop(check("dropped", Some(least())).await.unwrap());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        let kept = check("kept", Some(least())).await.unwrap();
        assert_eq!(
            std::fs::metadata(&kept.path).unwrap().blocks() * 512,
            least(),
            "its space is reserved"
        );

        drop(kept.keep());
        // A repeated command finds the file that it has created.
        drop(check("kept", Some(least())).await.unwrap());
        let file = OpenOptions::new()
            .write(true)
            .open(dir.path().join("kept"))
            .unwrap();
        file.write_all_at(b"letters", 0).unwrap();
        assert!(said(check("kept", None).await).contains("--overwrite"));
    }
}
