//! Mounting: collects the options of `-o`, mounts in the caller's namespace, and lists what is
//! mounted. It never touches a mount that may be dead.
//!
//! Excludes: the meaning of each option (`fuse::MountOptions`).

use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use fuse::{Begun, Unmount};
use linux::mounts::{self, Mounted};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The option that makes each change of names or attributes durable before its reply.
pub const DIRSYNC: &str = "dirsync";

/// The parsed options of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountOptions {
    /// The options for the kernel.
    pub parsed: fuse::MountOptions,
    /// The options as they were written, without unknown ones.
    pub kept: Vec<String>,
}

impl MountOptions {
    /// Parses the arguments of `-o`. Ignores options for other programs (`_netdev`, `x-*`, `nofail`
    /// …). With `sloppy`, it also ignores unknown ones.
    pub fn parse(lists: &[String], sloppy: bool) -> Outcome<MountOptions> {
        let mut kept = Vec::new();
        for option in lists.iter().flat_map(|list| fuse::split_options(list)) {
            match fuse::MountOptions::parse(option) {
                Ok(_) => kept.push(option.to_string()),
                Err(_) if sloppy => {}
                Err(e) => return Err(Failure::new(e.to_string()).code(EXIT_USAGE)),
            }
        }
        let parsed = fuse::MountOptions::parse(&kept.join(","))
            .map_err(|e| Failure::new(e.to_string()).code(EXIT_USAGE))?;
        Ok(MountOptions { parsed, kept })
    }
}

/// Checks that mounting is possible at all.
///
/// # Errors
/// If this process is not root, or there is no /dev/fuse.
pub fn check_possible() -> Outcome<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("mounting needs root; try with sudo");
    }

    let Err(e) = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/fuse")
    else {
        return Ok(());
    };

    let hint = match e.kind() {
        ErrorKind::NotFound => {
            "; load the kernel module with 'modprobe fuse' (a container needs --device /dev/fuse)"
        }
        ErrorKind::PermissionDenied => {
            "; this needs root (a container also needs --device /dev/fuse --cap-add SYS_ADMIN)"
        }
        _ => "",
    };
    Err(Failure::new(format!("cannot open /dev/fuse: {e}{hint}")))
}

/// Begins a mount in this process's namespace.
pub fn mount_kernel(source: &str, dir: &Path, options: &MountOptions) -> Outcome<Begun> {
    fuse::begin(source, dir, &options.parsed).map_err(|e| explain(source, dir, &e))
}

/// Checks that a mount point is a directory.
pub fn check_directory(source: &str, dir: &Path) -> Outcome<()> {
    fuse::require_directory(dir).map_err(|e| explain(source, dir, &e))
}

fn explain(source: &str, dir: &Path, e: &std::io::Error) -> Failure {
    let hint = match e.raw_os_error() {
        Some(nix::libc::ENOENT) => "; create the directory first",
        Some(nix::libc::ENOTDIR) => "; choose a directory",
        Some(nix::libc::EPERM) => {
            "; mounting needs root (a container also needs --cap-add SYS_ADMIN)"
        }
        Some(nix::libc::ENODEV) => "; load the kernel module with 'modprobe fuse'",
        _ => "",
    };
    Failure::new(format!(
        "cannot mount {source} on {}: {e}{hint}",
        dir.display()
    ))
}

/// Replaces a mount that no daemon serves. The directory below stays covered at every moment. With
/// `covers`, the dead mount stays below, and no other namespace sees a change.
pub fn replace_dead(
    source: &str,
    dir: &Path,
    options: &MountOptions,
    covers: bool,
) -> Outcome<Begun> {
    let replaced = if covers {
        fuse::cover(source, dir, &options.parsed)
    } else {
        fuse::replace(source, dir, &options.parsed, true)
    };
    replaced.context(|| {
        format!(
            "cannot replace the dead mount of {source} on {}",
            dir.display()
        )
    })
}

/// Fails if another file system lies on the Pulsar mount at a directory. An unmount would hit that.
pub(super) fn check_on_top(dir: &Path) -> Outcome<()> {
    let Some(own) = mounted_at(dir)? else {
        return Ok(());
    };

    for other in all_mounts()? {
        if other.ids.1 == own.ids.0 && other.dir == dir {
            bail!(
                "a mount of type {} covers {}; unmount that first",
                other.fs_type,
                dir.display()
            );
        }
    }
    Ok(())
}

/// Unmounts a mount that no daemon serves, whatever its state.
pub fn take_away(dir: &Path) -> Outcome<()> {
    // With `Lazy`, the kernel would send the daemon a last request and wait for the reply.
    fuse::unmount(dir, Unmount::Abort).context(|| format!("cannot unmount {}", dir.display()))
}

/// Runs `body` in another mount namespace, if one is given as a file like /proc/PID/ns/mnt.
pub fn in_namespace<T: Send>(
    namespace: Option<&Path>,
    body: impl FnOnce() -> Outcome<T> + Send,
) -> Outcome<T> {
    let Some(namespace) = namespace else {
        return body();
    };

    let what = || format!("cannot enter the mount namespace {}", namespace.display());
    let enter = || {
        let file = std::fs::File::open(namespace).context(what)?;
        // Only a thread that shares its working directory with no other thread may enter a
        // namespace.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS).context(what)?;
        nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNS).context(what)?;
        body()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, enter);
        let done = thread.context(what)?.join();
        done.unwrap_or_else(|_| Err(Failure::new("the mount thread panicked")))
    })
}

/// A mount's present flags, and those of its earlier options that are no flags.
pub(super) fn options_of(mount: &Mounted, earlier: &[String]) -> Vec<String> {
    let is_no_flag =
        |option: &str| option.contains("context=") || ["_netdev", DIRSYNC].contains(&option);
    earlier
        .iter()
        .filter(|option| is_no_flag(option))
        .chain(&mount.flags)
        .cloned()
        .collect()
}

/// The directories in the Pulsar mount at a directory that have mounts, also those in inner mounts.
/// Each comes after its ancestors.
pub(super) fn inner(dir: &Path) -> Outcome<BTreeSet<PathBuf>> {
    let Some(outer) = mounted_at(dir)? else {
        return Ok(BTreeSet::new());
    };
    Ok(inner_of(&outer, &all_mounts()?))
}

fn inner_of(outer: &Mounted, all: &[Mounted]) -> BTreeSet<PathBuf> {
    let mut parents = vec![outer.ids.0];
    let mut found = BTreeSet::new();
    while let Some(parent) = parents.pop() {
        for child in all
            .iter()
            .filter(|m| m.ids.1 == parent && m.ids.0 != parent && m.dir != outer.dir)
        {
            parents.push(child.ids.0);
            found.insert(child.dir.clone());
        }
    }
    found
}

/// All Pulsar mounts of this namespace, in the order in which they were made.
pub fn mounted() -> Outcome<Vec<Mounted>> {
    mounts::of_pulsar().context(|| "cannot read /proc/thread-self/mountinfo".into())
}

fn all_mounts() -> Outcome<Vec<Mounted>> {
    mounts::all().context(|| "cannot read /proc/thread-self/mountinfo".into())
}

/// The Pulsar mount at a directory, if there is one.
pub fn mounted_at(dir: &Path) -> Outcome<Option<Mounted>> {
    Ok(mounts::visible(mounted()?, dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_options_are_parsed() {
        let o = |s: &str, sloppy| MountOptions::parse(&[s.to_string()], sloppy);
        let options = o(
            "rw,ro,noatime,_netdev,x-systemd.automount,nofail,defaults",
            false,
        )
        .unwrap();
        assert!(options.parsed.is_read_only());
        let unknown = o("fast", false).unwrap_err();
        assert!(unknown.code == EXIT_USAGE && unknown.message.contains("fast"));
        assert!(o("fast", true).is_ok());
        assert!(!o("ro,rw", false).unwrap().parsed.is_read_only());
    }

    #[test]
    fn present_flags_replace_earlier_ones() {
        let earlier = ["nosuid", "noatime", "context=label"].map(String::from);
        let options = |line: &[u8]| options_of(&Mounted::parse(line).unwrap(), &earlier).join(",");
        assert_eq!(
            options(b"2 1 0:9 / /m ro,noexec,relatime - t d rw,user_id=0"),
            "context=label,ro,noexec,relatime"
        );
        assert_eq!(
            options(b"2 1 0:9 / /m rw - t d ro,lazytime,user_id=0"),
            "context=label,rw,ro,lazytime,strictatime"
        );
    }

    #[test]
    fn inner_mounts_follow_their_ancestors() {
        let mounts = [
            (1, 1, "/"),
            (5, 1, "/m/hidden"),
            (2, 1, "/m"),
            (3, 4, "/m/a/b"),
            (4, 2, "/m/a"),
            (6, 2, "/m"),
            (7, 6, "/m/c"),
        ];
        let all = mounts.map(|(id, on, dir)| {
            Mounted::parse(format!("{id} {on} 0:9 / {dir} rw - t d rw").as_bytes()).unwrap()
        });
        assert_eq!(
            Vec::from_iter(inner_of(&all[2], &all)),
            ["/m/a", "/m/a/b"].map(PathBuf::from)
        );
    }
}
