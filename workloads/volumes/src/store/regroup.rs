//! Gives all files of a volume to a group, as `fsGroup` of Kubernetes asks.
//!
//! Invariant: the top changes last, after the rest is durable. So a top with the group spares the
//! walk, and a walk that a crash has ended begins again.

use super::{DEPTH_MAX, too_deep};
use crate::dir::{Dir, if_there, is_errno};
use crate::{Context, Handle, Result, Volumes};
use rustix::fs::{self, AtFlags, Gid, Mode};
use rustix::io::Errno;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// The containers of other nodes may keep making files without the group.
const WALKS_MAX: usize = 3;

/// The bits that the group needs.
fn bits(about: &Metadata) -> u32 {
    match about.file_type() {
        kind if kind.is_dir() => 0o2770,
        kind if kind.is_symlink() => 0,
        _ => 0o660,
    }
}

fn has(about: &Metadata, group: u32) -> bool {
    about.gid() == group && about.mode() & bits(about) == bits(about)
}

/// Returns whether it has changed the file.
fn give(file: &File, about: &Metadata, group: u32) -> io::Result<bool> {
    if has(about, group) {
        return Ok(false);
    }

    fs::chownat(
        file,
        "",
        None,
        Some(Gid::from_raw(group)),
        AtFlags::EMPTY_PATH,
    )?;
    if about.is_symlink() {
        return Ok(true);
    }

    // `fchmod` refuses a descriptor that only points to its file.
    fs::chmod(
        format!("/proc/self/fd/{}", file.as_raw_fd()),
        Mode::from_raw_mode(about.mode() | bits(about)),
    )?;
    Ok(true)
}

/// Returns whether it has changed any file.
fn walk(dir: &Dir, group: u32, depth: usize) -> io::Result<bool> {
    if depth > DEPTH_MAX {
        return Err(too_deep());
    }

    let mut has_changed = false;
    for name in dir.names()? {
        let name = name?;
        let change = |file: File| {
            let about = file.metadata()?;
            let below = about.is_dir() && walk(&dir.enter(&name)?, group, depth + 1)?;
            Ok(give(&file, &about, group)? || below)
        };
        match if_there(dir.point_to(&name).and_then(change)) {
            // The file is immutable, or a container has just removed it.
            Err(error) if is_errno(&error, Errno::PERM) || is_errno(&error, Errno::STALE) => {}
            other => has_changed |= other? == Some(true),
        }
    }

    Ok(has_changed)
}

impl Volumes {
    pub(crate) fn regroup(&self, handle: &Handle, data: &Dir, group: u32) -> Result<()> {
        let what = || format!("cannot give the volume {handle} to the group {group}");
        // The kernel reads this number as "no change".
        if group == u32::MAX || has(&data.metadata().context(what)?, group) {
            return Ok(());
        }

        // A loss can undo changes before the flush, so another walk checks them.
        for _ in 0..WALKS_MAX {
            let has_changed = walk(data, group, 0).context(what)?;
            self.daemon.flush()?;
            if !has_changed {
                break;
            }
        }

        data.metadata()
            .and_then(|about| give(&data.0, &about, group))
            .map(drop)
            .context(what)
    }
}
