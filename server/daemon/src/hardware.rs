//! Looks at this machine's storage for `status`. Storage can hang, so `status` never waits for a
//! look.
//!
//! Excludes: the judgement of the findings (`reports::status`).

use crate::disks::backing;
use crate::disks::ssds::Ssds;
use node::Node;
use reports::status::{Hardware, SystemDisk};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// The interval between two looks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a node's findings current, until the node stops.
pub(crate) async fn follow(node: Weak<Node>, state_dir: PathBuf, ssds: Arc<Ssds>) -> Option<()> {
    let mut known = BTreeMap::new();
    let mut hardware = Hardware::default();
    loop {
        // An open disk stays on its storage.
        let mut disks = node.upgrade()?.base.disk_paths();
        for ssd in ssds.all() {
            disks.insert(ssd.uuid(), ssd.name().to_owned());
        }
        if disks != known {
            known.clone_from(&disks);
            hardware = spawn_blocking(|| sort_disks(disks.into_values()))
                .await
                .ok()?;
        }

        if let Ok(capacities) =
            timeout(POLL_INTERVAL, node.upgrade()?.disks.disk_capacities()).await
        {
            hardware.capacities = capacities;
        }

        hardware.lost_fronts = ssds.lost_fronts(&*node.upgrade()?);
        let dir = state_dir.clone();
        hardware.system_disk = spawn_blocking(move || system_disk(&dir)).await.ok()?;
        node.upgrade()?.disks.set_hardware(hardware.clone());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn sort_disks(paths: impl Iterator<Item = String>) -> Hardware {
    let mut hardware = Hardware::default();
    for path in paths {
        if backing::is_in_memory(Path::new(&path)) {
            hardware.disks_in_memory.push(path);
        } else {
            hardware.has_lasting_disk = true;
        }
    }
    hardware
}

fn system_disk(state_dir: &Path) -> Option<SystemDisk> {
    let space = rustix::fs::statvfs(state_dir).ok()?;
    Some(SystemDisk {
        dir: state_dir.display().to_string(),
        size_bytes: space.f_blocks.saturating_mul(space.f_frsize),
        free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
    })
}
