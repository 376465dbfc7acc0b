//! Opens this node's disks when the daemon starts. If a disk is not at its configured path, the
//! daemon searches for its label.

use super::labels::{self, Labels};
use super::ssds::{Missing, Ssds};
use crate::settings::Settings;
use cluster::config::Config;
use consensus::raft::lost::OnDisks;
use mirror::format::halves::{BackLabel, Half};
use mirror::format::read_label;
use mirror::{BlockDevice, FileDevice, MirrorOptions, OpenDisk, SplitDevice, Ssd, config_copy};
use node::Device;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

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
/// How long an SSD may take to show a front.
const FRONT_TIME_MAX: Duration = Duration::from_secs(10);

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
    pub unusable: Vec<(String, String)>,
    /// Messages about disks that were found elsewhere.
    pub moved: Vec<String>,
    /// Messages about disks that work, but not as they should.
    pub warnings: Vec<String>,
    /// The configuration that the disks carry.
    pub on_disks: OnDisks,
}

/// Opens the disks. A disk that is not opened here is missing until the next start. So this waits a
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
            Err(why) => opened.unusable.push((path.display().to_string(), why)),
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
        tracing::warn!("pulsard will not find its disks if their device names change: {e}");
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
        match replay.await.unwrap_or_else(|e| Err(e.to_string())) {
            Ok((device, config)) => {
                opened.on_disks.add(
                    device.uuid,
                    device.disk.epoch(),
                    device.disk.newest_mirror(),
                    config,
                );
                opened.devices.push(device);
            }
            Err(why) => opened.unusable.push((name, why)),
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
            && let Err(why) = join(&mut disk, label, opened).await
        {
            let uuid = cluster::ids::hex(&label.ssd);
            let listed = labels::places(state_dir).remove(&uuid);
            let is_ssd_listed = listed.is_some();
            let ssd_name = listed.map_or(uuid, |path| path.display().to_string());
            opened.ssds.note_missing(Missing {
                label,
                ssd_name,
                is_ssd_listed,
            });
            opened.unusable.push((disk.name, why));
            continue;
        }
        whole.push(disk);
    }
    whole
}

async fn join(disk: &mut Whole, label: BackLabel, opened: &mut Opened) -> Result<(), String> {
    let Some(ssd) = opened.ssds.find(label.ssd) else {
        return Err(
            "its log and tags lie on an SSD that is missing, or not in the settings".into(),
        );
    };
    ssd.require_working().map_err(|e| e.to_string())?;

    let halves = SplitDevice::open(disk.device.clone(), label, &ssd);
    let Ok(halves) = tokio::time::timeout(FRONT_TIME_MAX, halves).await else {
        return Err(format!("its SSD {} does not respond", ssd.name()));
    };

    let halves = halves.map_err(|e| e.to_string())?;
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
) -> Result<(Device, Option<Config>), String> {
    let label = read_label(&*device).await.map_err(|e| e.to_string())?;
    let uuid = label.uuid;
    let blocks = label.logical_geometry().data_blocks;
    let config = config_copy::read(&*device)
        .await
        .ok()
        .flatten()
        .map(|(_, config)| config)
        .filter(|config| config.cluster == cluster);
    let disk = OpenDisk::open(device, cluster, options)
        .await
        .map_err(|e| e.to_string())?;
    Ok((
        Device {
            name: place,
            uuid,
            blocks,
            disk,
        },
        config,
    ))
}

/// Opens a disk, and returns it with the path where it was found.
async fn open(
    path: &Path,
    cluster: [u8; 16],
    known: &Labels,
    patience: &mut Duration,
) -> Result<(Found, PathBuf), String> {
    // The names of files do not change, so only devices are searched by label.
    let expected = known.of(path).filter(|_| !path.is_file());
    let mut looks = 0;
    let mut waited = Duration::ZERO;
    loop {
        let here = labels::read(path)
            .await
            .map(|label| (label.cluster, label.uuid));
        let is_here = expected.is_none_or(|uuid| here == Some((cluster, uuid)));
        let last = patience.is_zero() || waited >= FOR_COMMANDS && path.exists();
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
                Err(e) => failed = Some(e),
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
            ));
        }

        if let Some((device, place)) = devices.pop() {
            return check_label(path, device, cluster)
                .await
                .map(|device| (device, place));
        }

        let may_come = failed
            .as_ref()
            .is_none_or(|e| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ResourceBusy));
        if last || !may_come {
            return match failed {
                Some(e) => Err(e.to_string()),
                None => open_other(path, cluster, known).await,
            };
        }

        tokio::time::sleep(POLL).await;
        waited += POLL;
        *patience = patience.saturating_sub(POLL);
    }
}

/// Opens the disk that is now at another disk's path, if it belongs to the cluster and is no other
/// known disk of this node.
async fn open_other(
    path: &Path,
    cluster: [u8; 16],
    known: &Labels,
) -> Result<(Found, PathBuf), String> {
    let gone =
        |what: &str| format!("{what}, and no device of this machine has the label of this disk");
    let device = FileDevice::open(path).map_err(|e| gone(&e.to_string()))?;
    let device = check_label(path, device, cluster)
        .await
        .map_err(|_| gone("another disk is at this path"))?;
    if known.has(&device.uuid) {
        return Err(gone("another disk of this node is at this path"));
    }
    Ok((device, path.into()))
}

/// Reads the label of an open disk. `path` is the one in the settings.
async fn check_label(path: &Path, device: FileDevice, cluster: [u8; 16]) -> Result<Found, String> {
    let label = labels::identify(&device).await.map_err(|e| e.to_string())?;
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
