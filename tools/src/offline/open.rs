//! Opens the given disks for reading, and finds the newest configuration on them.
//!
//! Invariant: damage on one disk never hides the others. Only the user's mistakes end the command:
//! a wrong path, a disk in use, disks of two clusters, or a program that is too old for them.

use super::age::Given;
use super::halves::{Ssds, back_label};
use super::outdated::FormerDisk;
use super::{Disks, failed};
use bytes::Bytes;
use cluster::config::{Config, Level};
use cluster::{BoxFuture, Epoch, VecMap};
use failure::Outcome;
use mirror::format::{OpenError, read_label};
use mirror::{BlockDevice, DiskReader, FileDevice, config_copy};
use nix::fcntl::{Flock, FlockArg};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Mutex;

/// The doubt about disks that could not store the last configuration.
const OUTGROWN: &str = "the configuration has become too large for these disks, so newer files may \
                        look damaged or be missing; if you can, also name a larger disk";

/// A configuration that a disk carries.
struct Carried {
    config: Config,
    /// Whether the disk's other copy is intact. If not, that one may have been newer.
    is_certain: bool,
    /// Whether a later one was too large for the disk.
    is_outgrown: bool,
}

impl Carried {
    /// A later configuration ranks higher. Older programs also add file systems and mirrors within
    /// a revision.
    fn rank(&self) -> impl Ord + use<> {
        (
            self.config.rank(),
            self.config.next.fs,
            self.config.next.mirror,
            !self.is_outgrown,
            self.is_certain,
        )
    }
}

/// A readable disk.
struct Opened {
    path: PathBuf,
    reader: DiskReader,
    /// The configuration that it carries.
    own: Option<Config>,
}

/// The given disks, each with both its halves.
#[derive(Default)]
struct Devices {
    disks: Vec<(PathBuf, Arc<dyn BlockDevice>)>,
    ssd_paths: BTreeMap<PathBuf, PathBuf>,
    unusable: Vec<String>,
}

async fn open_devices(paths: &[PathBuf]) -> Outcome<Devices> {
    let mut devices = Devices::default();
    let mut ssds = Ssds::default();
    let mut others = Vec::new();
    for path in paths {
        let about = |why: &io::Error| format!("disk {}: {why}", path.display());
        let device: Arc<dyn BlockDevice> = match open_unused(path) {
            Ok(device) => Arc::new(device),
            Err(e) if is_mistake(&e) => return Err(failed(about(&e))),
            Err(e) => {
                devices.unusable.push(about(&e));
                continue;
            }
        };
        if !ssds.take(path, device.clone()).await {
            others.push((path.clone(), device));
        }
    }
    if others.is_empty() && devices.unusable.is_empty() {
        return Err(failed(
            "an SSD with fronts has only logs and tags; name its disks too",
        ));
    }

    for (path, mut device) in others {
        let about = |why: &str| format!("disk {}: {why}", path.display());
        if let Some(label) = back_label(&*device).await {
            let (halves, ssd) = match ssds.join(device, label).await {
                Ok(joined) => joined,
                Err(e) => {
                    devices.unusable.push(about(&e.message));
                    continue;
                }
            };
            if halves.is_out_of_step() {
                let why = "it and its front are from different times; use images of one moment, or \
                           let the running cluster repair the disk";
                devices.unusable.push(about(why));
            }
            devices.ssd_paths.insert(path.clone(), ssd);
            device = halves;
        }
        devices.disks.push((path, device));
    }
    Ok(devices)
}

pub(super) async fn open(paths: &[PathBuf]) -> Outcome<Disks> {
    let mut opened = Vec::new();
    let Devices {
        disks,
        ssd_paths,
        mut unusable,
    } = open_devices(paths).await?;
    let mut newest = None::<Carried>;
    for (path, mut device) in disks {
        let about = |why: &dyn std::fmt::Display| format!("disk {}: {why}", path.display());
        if let Err(e @ OpenError::Shrunk { expected, .. }) = read_label(&*device).await {
            unusable.push(about(&e));
            device = Arc::new(CutOff {
                device,
                blocks: expected,
            });
        }

        let reader = match DiskReader::open(device.clone(), None).await {
            Ok(reader) => reader,
            Err(e) => {
                // The usual advice for a disk without a label would erase it.
                let no_label = matches!(e, OpenError::NotPulsar)
                    .then(|| about(&"not a Pulsar disk (no label found)"));
                unusable.push(no_label.unwrap_or_else(|| about(&e)));
                continue;
            }
        };

        let copies = config_copy::read_both(&*device).await;
        let is_certain = copies.iter().all(Result::is_ok);
        let own = copies.into_iter().flatten().flatten();
        let own = own.max_by_key(|copy| copy.number);
        let is_outgrown = own.as_ref().is_some_and(|copy| copy.outgrown_in.is_some());
        let own = own.map(|copy| copy.config);
        if let Some(config) = own.clone() {
            if config.level > Level::OWN {
                let why =
                    "a newer version of Pulsar has raised its feature level; use that version";
                return Err(failed(about(&why)));
            }
            if let Some(other) = newest
                .as_ref()
                .filter(|other| other.config.cluster != config.cluster)
            {
                let path = path.display();
                let own = &config.name;
                let other = &other.config.name;
                let text = format!(
                    "disk {path} belongs to cluster {own}, the others to {other}; name only disks \
                     of one cluster"
                );
                return Err(failed(text));
            }
            newest = newest
                .into_iter()
                .chain([Carried {
                    config,
                    is_certain,
                    is_outgrown,
                }])
                .max_by_key(Carried::rank);
        }

        opened.push(Opened { path, reader, own });
    }

    match newest {
        Some(newest) => Ok(assemble(newest, opened, ssd_paths, unusable)),
        None if opened.is_empty() => Err(failed(unusable.join("\n"))),
        None => {
            unusable.push(
                "none of these disks holds a readable copy of the cluster's configuration; name \
                 further disks"
                    .into(),
            );
            Err(failed(unusable.join("\n")))
        }
    }
}

/// Gives each disk its place in the configuration.
fn assemble(
    Carried {
        config,
        is_certain,
        is_outgrown,
    }: Carried,
    mut opened: Vec<Opened>,
    ssd_paths: BTreeMap<PathBuf, PathBuf>,
    unusable: Vec<String>,
) -> Disks {
    let own = opened
        .iter()
        .map(|disk| disk.reader.label())
        .filter(|label| label.cluster == config.cluster);
    let has_unknown_mirror = own
        .clone()
        .any(|label| label.newest.0 >= config.next.mirror);
    let config_doubt = match own
        .map(|label| label.epoch)
        .max()
        .filter(|epoch| *epoch > config.epoch)
    {
        _ if is_outgrown => Some(OUTGROWN.into()),
        Some(epoch) => Some(format!(
            "a disk was used in epoch {}, but no disk has the configuration of that epoch",
            epoch.0
        )),
        None if has_unknown_mirror => Some(
            "a disk has a new mirror that no copy of the configuration knows; start the cluster \
             once"
                .into(),
        ),
        None => (!is_certain).then(|| {
            "a copy of the configuration is damaged, and it may have been the newest one".into()
        }),
    };

    // Of two images of one disk, the later one counts.
    opened.sort_by_key(|disk| std::cmp::Reverse(disk.reader.label().generation));
    let mut readers = VecMap::new();
    let mut given = VecMap::new();
    let mut former = Vec::new();
    for Opened { path, reader, own } in opened {
        match config
            .disks
            .iter()
            .find(|(_, disk)| disk.uuid == reader.label().uuid)
        {
            Some((id, _)) if given.contains_key(id) => tell!(
                "{} is disk {id} again, and no newer; skipped",
                path.display()
            ),
            Some((id, _)) => {
                let epoch = Some(reader.label().epoch).filter(|epoch| *epoch != Epoch(0));
                given.insert(
                    *id,
                    Given {
                        path,
                        epoch,
                        has_damaged_log: reader.is_doubtful(),
                    },
                );
                readers.insert(*id, Mutex::new(reader));
            }
            None => former.extend(former_disk(&config.name, &path, reader, own)),
        }
    }

    Disks {
        config,
        readers,
        given,
        former,
        ssd_paths,
        unusable,
        config_doubt,
        is_outgrown,
    }
}

/// Says what becomes of a disk that the newest configuration lacks.
fn former_disk(
    cluster: &str,
    path: &Path,
    reader: DiskReader,
    own: Option<Config>,
) -> Option<FormerDisk> {
    let disk = own.and_then(|own| FormerDisk::new(reader, &own));
    let path = path.display();
    if disk.is_some() {
        tell!(
            "{path} has left cluster {cluster}; only 'pulsar salvage' reads it, for blocks that \
             are damaged on the other disks"
        );
    } else {
        tell!("{path} is not (yet) a disk of cluster {cluster}; skipped");
    }
    disk
}

fn is_mistake(error: &io::Error) -> bool {
    use ErrorKind::{InvalidInput, NotADirectory, NotFound, PermissionDenied, ResourceBusy};
    matches!(
        error.kind(),
        InvalidInput | NotADirectory | NotFound | PermissionDenied | ResourceBusy
    )
}

/// Opens a disk that no daemon uses. This needs no write access.
fn open_unused(path: &Path) -> io::Result<FileDevice> {
    let device = FileDevice::open_read_only(path)?;
    // A daemon locks a file, and opens a block device exclusively.
    let is_busy = if path.is_file() {
        matches!(
            Flock::lock(File::open(path)?, FlockArg::LockSharedNonblock),
            Err((_, nix::errno::Errno::EWOULDBLOCK))
        )
    } else {
        File::options()
            .read(true)
            .custom_flags(nix::libc::O_EXCL)
            .open(path)
            .is_err_and(|e| e.kind() == ErrorKind::ResourceBusy)
    };

    if is_busy {
        return Err(io::Error::new(
            ErrorKind::ResourceBusy,
            "it is in use (mounted, or opened by another program)",
        ));
    }
    Ok(device)
}

/// An image that lacks its end. The blocks there count as unreadable.
struct CutOff {
    device: Arc<dyn BlockDevice>,
    blocks: u64,
}

impl BlockDevice for CutOff {
    fn blocks(&self) -> u64 {
        self.blocks
    }

    fn read(&self, at: u64, count: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.device.read(at, count)
    }

    fn write(&self, at: u64, parts: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        self.device.write(at, parts)
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        self.device.flush()
    }
}
