//! Lists the mounts on which a service can keep its files.

use crate::mounts::{Mounts, Remembered, table};
use cluster::Instant;
use std::path::PathBuf;
use std::time::Duration;

/// The interval between two looks at the kernel's table.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of a connection, and one of its mount points.
type Key = (u64, PathBuf);

/// The mounts that the daemon still serves although no path leads to them, as after `umount -l`.
#[derive(Default)]
pub(in crate::mounts) struct Detached {
    looked: Instant,
    /// Those that the last look has missed. A table that changes during a look can hide a mount, so
    /// it takes two.
    missed: Vec<Key>,
    gone: Vec<Key>,
}

impl Mounts {
    /// Returns the file system and the mount point of each writable mount, and whether the daemon
    /// is still restoring its mounts.
    pub(crate) fn writable(&self) -> (Vec<(String, String)>, bool) {
        let (live, has_resumed) = {
            let state = self.state.lock();
            let mut live = Vec::new();
            for (id, (first, _)) in &state.live {
                live.push(((*id, first.dir.clone()), first.clone()));
                for further in state.further_of(first) {
                    if !further.is_elsewhere {
                        live.push(((*id, further.mounted.dir.clone()), further.mounted.clone()));
                    }
                }
            }
            (live, *state.has_resumed.borrow())
        };

        let now = self.node.cluster().now();
        let mut detached = self.detached.lock();
        if now.since(detached.looked) >= POLL_INTERVAL
            && let Ok(all) = table::mounted()
        {
            // Most remounts never reach the daemon.
            let all = Vec::from_iter(all.iter().filter(|there| !there.has("ro")));
            let is_seen = |mounted: &Remembered| {
                all.iter()
                    .any(|there| there.dir == mounted.dir && mounted.is(there))
            };
            let missed: Vec<Key> = live
                .iter()
                .filter(|(_, mounted)| !is_seen(mounted))
                .map(|(id, _)| id.clone())
                .collect();
            let gone = missed
                .iter()
                .filter(|id| detached.missed.contains(id))
                .cloned()
                .collect();

            *detached = Detached {
                looked: now,
                missed,
                gone,
            };
        }

        let config = self.node.config();
        let is_replica = |fs: &str| {
            config
                .fs_named(fs)
                .is_some_and(|(id, _)| config.snapshots_of(id).sites.is_read_only())
        };
        let is_writable = |mounted: &Remembered| {
            mounted.device != crate::mounts::record::ELSEWHERE
                && mounted.source().snapshot.is_none()
                && !mounted.source().has_border
                && !is_replica(&mounted.fs)
                && table::MountOptions::parse(&mounted.options, true)
                    .is_ok_and(|options| !options.parsed.is_read_only())
        };
        let usable = live
            .into_iter()
            .filter(|(id, mounted)| !detached.gone.contains(id) && is_writable(mounted));

        (
            usable
                .filter_map(|(_, mounted)| Some((mounted.fs, mounted.dir.to_str()?.to_owned())))
                .collect(),
            !has_resumed,
        )
    }
}
