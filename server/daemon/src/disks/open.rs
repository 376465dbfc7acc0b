//! Opens this node's disks when the daemon starts. If a disk is not at its configured path, the
//! daemon searches for its label.
//!
//! Excludes: disks that answer too slowly for the start (`late`).

use super::labels::{self, Labels, UnsavedLabels};
use super::late::LateDevice;
use super::ssds::{Missing, Ssds};
use crate::settings::Settings;
use consensus::raft::lost::OnDisks;
use failure::{Cause, Failure};
use mirror::config_copy::ConfigCopy;
use mirror::format::halves::{BackLabel, Half};
use mirror::format::{OpenError, read_label};
use mirror::{BlockDevice, FileDevice, MirrorOptions, OpenDisk, SplitDevice, Ssd, config_copy};
use node::Device;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long devices may take to appear if systemd starts the daemon, because then no user waits for
/// it.
const AT_BOOT: Duration = Duration::from_secs(90);
/// How long devices may take if a command starts the daemon. The user is waiting, and sees which
/// disk is missing.
const FOR_COMMANDS: Duration = Duration::from_secs(5);
/// How long devices may take in a restart, while programs and other nodes wait. udev opens a device
/// for a moment after it was closed.
const AT_RESTART: Duration = Duration::from_secs(1);
/// How often the daemon polls for devices.
const POLL: Duration = Duration::from_millis(250);
/// The daemon scans all devices only once in this many polls, because links appear shortly after
/// their device.
const SEARCH_EACH: u32 = 4;
/// How long a device may take to show its label, or an SSD to show a front.
const LABEL_TIME_MAX: Duration = Duration::from_secs(10);

/// Why the daemon starts without a device.
enum Unusable {
    /// It has not answered in time at this path, but it may only be retrying a bad sector.
    Slow(PathBuf),
    /// The same for the SSD with this name, which has its front.
    SlowSsd {
        place: PathBuf,
        ssd: String,
    },
    Refused(Failure),
}

impl Unusable {
    fn of(error: &io::Error, place: &Path) -> Unusable {
        if error.kind() == ErrorKind::TimedOut {
            Unusable::Slow(place.into())
        } else {
            error.into()
        }
    }

    fn of_label(error: OpenError) -> Unusable {
        let is_missing = matches!(error, OpenError::NotPulsar);
        Unusable::Refused(Failure {
            cause: is_missing.then_some(Cause::NoLabel),
            ..Failure::new(error.to_string())
        })
    }
}

impl<T: std::fmt::Display> From<T> for Unusable {
    fn from(why: T) -> Unusable {
        Unusable::Refused(Failure::new(why.to_string()))
    }
}

/// A device with its label read.
struct Found {
    name: String,
    uuid: [u8; 16],
    half: Option<Half>,
    device: FileDevice,
}

/// A disk with both its halves.
struct Whole {
    /// Its path in the settings.
    name: String,
    /// The path that it has now.
    place: String,
    device: Arc<dyn BlockDevice>,
}

/// The result of opening the disks in the settings.
#[derive(Default)]
pub(crate) struct Opened {
    pub devices: Vec<Device>,
    pub ssds: Arc<Ssds>,
    /// Disks that cannot be used, and why.
    pub unusable: Vec<(String, Failure)>,
    /// Those of them that may still answer.
    pub late: Vec<LateDevice>,
    /// Messages about disks that were found elsewhere.
    pub moved: Vec<String>,
    /// Messages about disks that work, but not as they should.
    pub warnings: Vec<String>,
    /// The configuration that the disks carry.
    pub on_disks: OnDisks,
    pub unsaved_labels: Option<UnsavedLabels>,
}

impl Opened {
    fn take(&mut self, device: Device, carried: Option<ConfigCopy>) {
        let store = carried.as_ref().and_then(|copy| copy.store);
        let outgrown_in = carried.as_ref().and_then(|copy| copy.outgrown_in);
        self.on_disks.add(
            device.uuid,
            device.disk.epoch(),
            device.disk.newest_mirror(),
            carried.map(|copy| copy.config),
            store,
        );
        if outgrown_in.is_some() {
            self.on_disks.note_outgrown(device.uuid);
        }
        if let Some(position) = device.disk.position() {
            self.on_disks.note_position(device.uuid, position);
        }
        self.devices.push(device);
    }

    fn leave_out(&mut self, name: String, why: Unusable) {
        let (place, culprit) = match why {
            Unusable::Refused(why) => return self.unusable.push((name, why)),
            Unusable::Slow(place) => (place, "it".to_owned()),
            Unusable::SlowSsd { place, ssd } => (place, format!("its SSD {ssd}")),
        };
        let why = format!("{culprit} does not respond; the daemon keeps trying to open it");
        self.unusable.push((name.clone(), Failure::new(why)));
        self.late.push(LateDevice { name, place });
    }
}

/// Opens the disks. A disk that is not found here is missing until the next start. So this waits a
/// while: when the machine starts, devices may appear late, and other programs may open them for a
/// moment.
pub(crate) async fn open_all(
    settings: &Settings,
    cluster: [u8; 16],
    programs_wait: bool,
) -> Opened {
    let usual = if crate::process::is_started_by_systemd() {
        AT_BOOT
    } else {
        FOR_COMMANDS
    };
    let mut patience = if programs_wait { AT_RESTART } else { usual };
    let known = Labels::load(&settings.state_dir);
    let mut labels = known.clone();
    let mut opened = Opened::default();
    let mut found = Vec::new();

    for disk in &settings.disks {
        let path = &disk.path;
        match open(path, cluster, &known, &mut patience).await {
            Ok((device, place)) => {
                if place != *path {
                    let path = path.display();
                    let place = place.display();
                    opened.moved.push(format!(
                        "disk {path} is now at {place}: its label was found there"
                    ));
                }
                opened.warnings.extend(
                    weakness(&device.device).map(|text| format!("disk {} {text}", path.display())),
                );
                labels.set(path, device.uuid);
                found.push(device);
            }
            Err(why) => opened.leave_out(path.display().to_string(), why),
        }
    }

    labels.keep(
        &settings
            .disks
            .iter()
            .map(|disk| disk.path.as_path())
            .collect::<Vec<_>>(),
    );

    if labels != known
        && let Err(e) = labels.save(&settings.state_dir)
    {
        tracing::warn!("{e}; pulsard keeps trying");
        opened.unsaved_labels = Some(UnsavedLabels {
            recorded: known,
            found: labels,
        });
    }

    let found = join_halves(found, &settings.state_dir, &mut opened).await;
    let options = settings.mirror_options();
    // The logs are replayed in parallel, because a hard disk may take a minute for its log.
    let replays: Vec<_> = found
        .into_iter()
        .map(|disk| {
            (
                disk.name.clone(),
                tokio::spawn(replay(disk, cluster, options)),
            )
        })
        .collect();

    for (name, replay) in replays {
        match replay.await.unwrap_or_else(|e| Err(e.into())) {
            Ok((device, carried)) => opened.take(device, carried),
            Err(why) => opened.leave_out(name, why),
        }
    }

    opened
}

/// Sets the SSDs aside, and joins each back with its front.
async fn join_halves(found: Vec<Found>, state_dir: &Path, opened: &mut Opened) -> Vec<Whole> {
    let mut disks = Vec::new();
    for Found {
        name, half, device, ..
    } in found
    {
        let place = device.path().display().to_string();
        let device: Arc<dyn BlockDevice> = Arc::new(device);
        match half {
            None => disks.push((
                Whole {
                    name,
                    place,
                    device,
                },
                None,
            )),
            Some(Half::Back(label)) => disks.push((
                Whole {
                    name,
                    place,
                    device,
                },
                Some(label),
            )),
            Some(Half::Ssd(label)) => opened.ssds.insert(Ssd::new(place, device, label)),
        }
    }

    let mut whole = Vec::new();
    for (mut disk, back) in disks {
        if let Some(label) = back
            && let Err(mut why) = join(&mut disk, label, opened).await
        {
            let uuid = cluster::ids::hex(&label.ssd);
            let listed = labels::places(state_dir).remove(&uuid);
            let is_ssd_listed = listed.is_some();
            let ssd_name = listed.map_or(uuid, |path| path.display().to_string());
            if opened.late.iter().any(|late| late.name == ssd_name) {
                why = Unusable::SlowSsd {
                    place: disk.place.into(),
                    ssd: ssd_name.clone(),
                };
            }
            opened.ssds.note_missing(Missing {
                label,
                ssd_name,
                is_ssd_listed,
            });
            opened.leave_out(disk.name, why);
            continue;
        }
        whole.push(disk);
    }
    whole
}

async fn join(disk: &mut Whole, label: BackLabel, opened: &mut Opened) -> Result<(), Unusable> {
    let Some(ssd) = opened.ssds.find(label.ssd) else {
        return Err(
            "its log and tags lie on an SSD that is missing, or not in the settings".into(),
        );
    };
    ssd.require_working()?;

    let halves = SplitDevice::open(disk.device.clone(), label, &ssd);
    let Ok(halves) = timeout(LABEL_TIME_MAX, halves).await else {
        return Err(Unusable::SlowSsd {
            place: disk.place.clone().into(),
            ssd: ssd.name().into(),
        });
    };

    let halves = halves?;
    if halves.is_out_of_step() {
        opened.warnings.push(out_of_step(&disk.name, &ssd));
    }
    disk.device = halves;
    Ok(())
}

/// The warning about a half that was restored without the other.
pub(crate) fn out_of_step(disk: &str, ssd: &Ssd) -> String {
    format!(
        "disk {disk} and its front on {} are from different times, so the cluster checks all its \
         blocks, and repairs them from the other copies",
        ssd.name()
    )
}

/// Describes how a disk falls short of what Pulsar expects.
fn weakness(device: &FileDevice) -> Option<String> {
    match device.large_sectors() {
        Some(bytes) => Some(format!(
            "has sectors of {bytes} bytes, so a power failure can damage saved data; replace it"
        )),
        None => device.is_buffered().then(|| {
            "is buffered: its storage refuses direct I/O, which costs memory and speed".into()
        }),
    }
}

/// Opens a disk, which replays its log, and reads the configuration that the disk carries.
async fn replay(
    Whole { place, device, .. }: Whole,
    cluster: [u8; 16],
    options: MirrorOptions,
) -> Result<(Device, Option<ConfigCopy>), Unusable> {
    let slow = |_| Unusable::Slow(place.clone().into());
    let limit = options.silence_max;
    let label = timeout(limit, read_label(&*device)).await.map_err(slow)?;
    let label = label.map_err(Unusable::of_label)?;
    let uuid = label.uuid;
    let blocks = label.logical_geometry().data_blocks;

    let carried = timeout(limit, config_copy::read(&*device))
        .await
        .map_err(slow)?;
    let carried = carried.unwrap_or_else(|error| {
        // The label's epoch still reveals a Raft state that is too old.
        tracing::warn!("disk {place}: its copy of the configuration is unreadable: {error}");
        None
    });
    let carried = carried.filter(|copy| copy.config.cluster == cluster);

    let disk = match OpenDisk::open(device, cluster, options).await {
        Err(OpenError::Io(error)) => return Err(Unusable::of(&error, place.as_ref())),
        opened => opened?,
    };
    Ok((
        Device {
            name: place,
            uuid,
            blocks,
            disk,
        },
        carried,
    ))
}

/// Opens a disk, and returns it with the path where it was found.
async fn open(
    path: &Path,
    cluster: [u8; 16],
    known: &Labels,
    patience: &mut Duration,
) -> Result<(Found, PathBuf), Unusable> {
    // The names of files do not change, so only devices are searched by label.
    let expected = known.of(path).filter(|_| !path.is_file());
    let mut looks = 0;
    let began = Instant::now();
    loop {
        let mut is_here = true;
        if let Some(uuid) = expected {
            let here = labels::read(path).await;
            is_here = here.is_some_and(|label| (label.cluster, label.uuid) == (cluster, uuid));
        }
        let last = patience.is_zero() || began.elapsed() >= FOR_COMMANDS && path.exists();
        looks += 1;

        let mut places = Vec::new();
        if is_here {
            places.push(path.to_path_buf());
        } else if let Some(uuid) = expected
            && (last || path.exists() || looks % SEARCH_EACH == 0)
        {
            places = labels::search(cluster, uuid).await;
        }

        // A device that is part of another one shows the same label. It is in use, so it cannot be
        // opened.
        let mut devices = Vec::new();
        let mut failed = None;
        for place in places {
            match labels::open_soon(&place, FileDevice::open).await {
                Ok(device) => devices.push((device, place)),
                Err(e) => failed = Some((e, place)),
            }
        }

        if devices.len() > 1 {
            let places: Vec<String> = devices
                .iter()
                .map(|(_, place)| place.display().to_string())
                .collect();
            return Err(format!(
                "{} have the same label; remove the copy",
                places.join(" and ")
            )
            .into());
        }

        if let Some((device, place)) = devices.pop() {
            return check_label(path, device, cluster)
                .await
                .map(|device| (device, place));
        }

        let may_come = failed
            .as_ref()
            .is_none_or(|(e, _)| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ResourceBusy));
        if last || !may_come {
            return match failed {
                Some((e, place)) => Err(Unusable::of(&e, &place)),
                None => open_other(path, cluster, known).await,
            };
        }

        tokio::time::sleep(POLL).await;
        *patience = patience.saturating_sub(POLL);
    }
}

/// Opens the disk that is now at another disk's path, if it belongs to the cluster and is no other
/// known disk of this node. It may also be the expected disk, if the search gave its label too
/// little time.
async fn open_other(
    path: &Path,
    cluster: [u8; 16],
    known: &Labels,
) -> Result<(Found, PathBuf), Unusable> {
    let gone = |why| match why {
        Unusable::Refused(what) => Unusable::from(format!(
            "{what}, and no device of this machine has the label of this disk"
        )),
        slow => slow,
    };
    let device = labels::open_soon(path, FileDevice::open).await;
    let device = device.map_err(|e| gone(Unusable::of(&e, path)))?;
    let device = check_label(path, device, cluster).await.map_err(gone)?;
    if known.has(&device.uuid) && known.of(path) != Some(device.uuid) {
        return Err(gone("another disk of this node is at this path".into()));
    }
    Ok((device, path.into()))
}

/// Reads the label of an open disk. `path` is the one in the settings.
async fn check_label(
    path: &Path,
    device: FileDevice,
    cluster: [u8; 16],
) -> Result<Found, Unusable> {
    let label = timeout(LABEL_TIME_MAX, labels::identify(&device)).await;
    let label = label.map_err(|_| Unusable::Slow(device.path().into()))?;
    let label = label.map_err(Unusable::of_label)?;
    if label.cluster != cluster {
        return Err("it belongs to another cluster".into());
    }
    let name = path.display().to_string();
    Ok(Found {
        name,
        uuid: label.uuid,
        half: label.half,
        device,
    })
}
