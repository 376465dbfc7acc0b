//! Watches the memory of the machine and of the daemon's control groups, so that the block caches
//! can follow it.
//!
//! Excludes: the limit that follows from the figures (`node::MountTopic::fit_caches`).

use linux::look;
use linux::mounts::Mounted;
use nix::libc;
use node::{CACHE_BYTES_MIN, Memory, Node};
use reports::size::human;
use sld::blocks::slabs::{self, Page};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval between two measurements of the memory.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The same while the caches and the unwritten changes have nothing to give back.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// This many calls of `cluster::buffer::trim` empty even a full pool of the smallest buffers.
const POOL_TRIMS: usize = 1536;
/// The free pages of the caches keep this much memory, so that a busy cache causes no page faults.
const FREE_PAGE_BYTES_MAX: usize = 2 << 20;

static RELEASE: OnceLock<fn()> = OnceLock::new();
static IS_FITTING: AtomicBool = AtomicBool::new(false);

/// Whether the caches are adapting to the memory. What they free meanwhile is meant for other
/// programs, so the allocator should not keep it.
pub fn is_fitting_caches() -> bool {
    IS_FITTING.load(Ordering::Relaxed)
}

/// Sets the function that makes the program's allocator return its free memory to the kernel.
pub fn set_release(release: fn()) {
    RELEASE.get_or_init(|| release);
}

/// Gives the whole pages within some bytes to the kernel.
///
/// # Safety
/// The caller must own these bytes, and must not need their contents again.
#[cold]
pub unsafe fn discard(start: *mut u8, bytes: usize) {
    // SAFETY: the function has no preconditions.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let Ok(page_bytes) = usize::try_from(page_bytes) else {
        return;
    };
    let skipped = start.addr().wrapping_neg() % page_bytes;
    let length = bytes.saturating_sub(skipped) / page_bytes * page_bytes;
    let first_page = start.wrapping_add(skipped);

    // SAFETY: these pages lie within the caller's bytes. If the call fails, they only stay in
    // memory, and an allocator has nobody to tell.
    unsafe { libc::madvise(first_page.cast(), length, libc::MADV_DONTNEED) };
}

/// Gives the pages of the single blocks that the caches have dropped to the kernel.
fn discard_free_pages() {
    slabs::discard_free(&mut |row: &mut [Page]| {
        let bytes = row.len() * cluster::BLOCK_SIZE;
        // SAFETY: the pages of a row are free, and follow each other without a gap.
        unsafe { discard(row[0].as_mut_ptr(), bytes) };
    });
}

/// The names that one version of the control groups uses for memory.
#[derive(Debug, PartialEq, Eq)]
struct Controller {
    /// The files with limits. The kernel kills or throttles programs beyond each of them.
    limits: &'static [&'static str],
    usage: &'static str,
    /// The lines of `memory.stat` that count what the kernel can reclaim.
    reclaimable: &'static [&'static str],
}

const VERSION_1: Controller = Controller {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    reclaimable: &["total_active_file", "total_inactive_file"],
};
const VERSION_2: Controller = Controller {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    reclaimable: &["active_file", "inactive_file", "slab_reclaimable"],
};

/// Returns the free pages of the caches to the kernel until the node stops. With `adapts_caches`,
/// it also sets their limit.
pub(crate) async fn follow(node: Weak<Node>, adapts_caches: bool) {
    let mut hierarchies = None;
    let mut next_idle_poll = Instant::now();
    let mut has_warned = false;

    while let Some(node) = node.upgrade() {
        let is_idle = node.sld().block_bytes() < CACHE_BYTES_MIN / 2;
        if adapts_caches && (!is_idle || Instant::now() >= next_idle_poll) {
            next_idle_poll = Instant::now() + IDLE_POLL_INTERVAL;
            match measure(&mut hierarchies) {
                Ok(memory) => {
                    has_warned = false;
                    IS_FITTING.store(true, Ordering::Relaxed);
                    if node.mounts.fit_caches(memory).await {
                        release();
                    }
                    IS_FITTING.store(false, Ordering::Relaxed);
                }
                Err(error) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(
                        %error,
                        "cannot read how much memory is available, so the cache keeps its limit"
                    );
                }
                Err(_) => {}
            }
        }

        drop(node);
        if slabs::discardable_bytes() > FREE_PAGE_BYTES_MAX {
            // A blocking thread does this, because gigabytes of pages take about a second.
            let _ = tokio::task::spawn_blocking(discard_free_pages).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes a `cache_mib` that fits into the machine, but not into the daemon's control groups.
/// Only the daemon can tell that, because a command runs in other groups.
pub(crate) fn warning(config: &Path, cache_mib: Option<u32>) -> Option<String> {
    let cache_mib = cache_mib?;
    let cache_bytes = u64::from(cache_mib) << 20;
    // Without these figures there is nothing to compare, and the daemon works all the same.
    let meminfo = read(Path::new("/proc/meminfo")).ok()?;
    let machine_bytes = of_machine(&meminfo).ok()?.total_bytes as u64;
    let group_bytes = measure(&mut None).ok()?.total_bytes as u64;

    (group_bytes < cache_bytes && cache_bytes <= machine_bytes).then(|| {
        format!(
            "cache_mib = {cache_mib} exceeds the {} that the daemon's control group allows, so the \
             kernel can kill the daemon; lower it in {}",
            human(group_bytes),
            config.display()
        )
    })
}

/// Hands the memory of dropped blocks to the kernel. The pool of buffers and the allocator would
/// both keep it for a while.
fn release() {
    for _ in 0..POOL_TRIMS {
        cluster::buffer::trim();
    }
    if let Some(release) = RELEASE.get() {
        release();
    }
}

/// The memory under the tightest limits. `hierarchies` keeps the mounts of the control groups,
/// because the table of all mounts can be long.
fn measure(hierarchies: &mut Option<Vec<Mounted>>) -> io::Result<Memory> {
    let mut memory = of_machine(&std::fs::read_to_string("/proc/meminfo")?)?;
    if hierarchies.is_none() {
        let mut mounts = linux::mounts::all()?;
        mounts.retain(|mount| mount.fs_type.starts_with("cgroup"));
        *hierarchies = Some(mounts);
    }

    let groups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = hierarchies.as_deref().unwrap_or_default();
    let Some((controller, group)) = memory_group(&groups) else {
        return Ok(memory);
    };
    for dir in directories(controller, group, mounts) {
        memory = within_group(memory, controller, &dir)?;
    }
    Ok(memory)
}

/// The text of a file, which is empty if there is no such file.
fn read(path: &Path) -> io::Result<String> {
    let bytes = look::read(path)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The number behind a name that begins a line.
fn field(text: &str, name: &str) -> Option<usize> {
    text.lines().find_map(|line| {
        let (key, rest) = line.split_once(' ')?;
        if key != name {
            return None;
        }
        rest.split_whitespace().next()?.parse().ok()
    })
}

fn of_machine(meminfo: &str) -> io::Result<Memory> {
    let bytes = |name| match field(meminfo, name) {
        Some(kib) => Ok(kib.saturating_mul(1024)),
        None => Err(io::Error::other(format!("/proc/meminfo lacks {name}"))),
    };
    Ok(Memory {
        total_bytes: bytes("MemTotal:")?,
        available_bytes: bytes("MemAvailable:")?,
    })
}

/// Finds the group that accounts for a process's memory among the lines of its file `cgroup`. A
/// machine with both versions gives memory to the first.
fn memory_group(groups: &str) -> Option<(&'static Controller, &Path)> {
    let mut unified = None;
    for line in groups.lines() {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        if controllers.split(',').any(|name| name == "memory") {
            return Some((&VERSION_1, Path::new(path)));
        }
        if controllers.is_empty() {
            unified = Some((&VERSION_2, Path::new(path)));
        }
    }
    unified
}

/// The directories of a group and of those above it, as far as a mount shows them. The mounts of
/// the first version's other controllers have no files for memory, and so limit nothing.
fn directories(controller: &Controller, group: &Path, mounts: &[Mounted]) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for mount in mounts {
        let is_unified = mount.fs_type == "cgroup2";
        if is_unified == (*controller == VERSION_2)
            && let Ok(below) = group.strip_prefix(&mount.root)
        {
            dirs.extend(below.ancestors().map(|path| mount.dir.join(path)));
        }
    }
    dirs
}

/// Narrows the memory to what the control group in a directory allows.
fn within_group(memory: Memory, controller: &Controller, dir: &Path) -> io::Result<Memory> {
    let mut limit = usize::MAX;
    for name in controller.limits {
        // A group without a limit says "max", or has no such file.
        if let Ok(bytes) = read(&dir.join(name))?.trim().parse() {
            limit = limit.min(bytes);
        }
    }
    // The first version writes "no limit" as a number near the largest signed one.
    if limit > usize::MAX / 4 {
        return Ok(memory);
    }

    let usage = read(&dir.join(controller.usage))?;
    let usage: usize = usage.trim().parse().map_err(io::Error::other)?;
    let stat = read(&dir.join("memory.stat"))?;
    let names = controller.reclaimable.iter();
    let reclaimable: usize = names.filter_map(|name| field(&stat, name)).sum();

    let available = limit.saturating_sub(usage.saturating_sub(reclaimable));
    Ok(Memory {
        total_bytes: memory.total_bytes.min(limit),
        available_bytes: memory.available_bytes.min(available),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_version_keeps_the_memory() {
        let hybrid = "5:cpu:/a\n4:memory:/b:c\n0::/d\n";
        assert_eq!(memory_group(hybrid), Some((&VERSION_1, Path::new("/b:c"))));
        assert_eq!(memory_group("0::/d\n"), Some((&VERSION_2, Path::new("/d"))));
    }

    #[test]
    fn a_limit_above_the_group_counts() {
        let top = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(top.path().join("slice/service")).unwrap();
        for (name, text) in [
            ("slice/service/memory.max", "max\n"),
            ("slice/memory.max", "9000\n"),
            ("slice/memory.high", "8000\n"),
            ("slice/memory.current", "7000\n"),
            (
                "slice/memory.stat",
                "anon 5000\ninactive_file 1500\nactive_file 500\n",
            ),
        ] {
            std::fs::write(top.path().join(name), text).unwrap();
        }
        let line = format!("4 3 0:4 /box {} rw - cgroup2 none rw", top.path().display());
        let mounts = [Mounted::parse(line.as_bytes()).unwrap()];

        let mut memory = of_machine("MemTotal:   100 kB\nMemAvailable:   50 kB\n").unwrap();
        for dir in directories(&VERSION_2, Path::new("/box/slice/service"), &mounts) {
            memory = within_group(memory, &VERSION_2, &dir).unwrap();
        }
        assert_eq!((memory.total_bytes, memory.available_bytes), (8000, 3000));
    }
}
