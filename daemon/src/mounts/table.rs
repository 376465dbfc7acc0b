//! Mounting: collects the options of `-o`, mounts in the caller's namespace, and lists what is mounted. It never touches a
//! mount that may be dead.
//!
//! Excludes: the meaning of each option (`fs::shell::MountOptions`).

use fs::shell::{Begun, SOURCE_PREFIX, Unmount};
use node::failure::{Context, EXIT_USAGE, Failure, Outcome};
use std::collections::BTreeSet;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// The parsed options of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountOptions {
    /// The options for the kernel.
    pub parsed: fs::shell::MountOptions,
    /// The options as they were written, without unknown ones.
    pub kept: Vec<String>,
}

impl MountOptions {
    /// Parses the arguments of `-o`. Ignores options for other programs (`_netdev`, `x-*`, `nofail` …). With `sloppy`, it also
    /// ignores unknown ones.
    ///
    /// # Errors
    /// If an option is not known.
    pub fn parse(lists: &[String], sloppy: bool) -> Outcome<MountOptions> {
        let mut kept = Vec::new();
        for option in lists.iter().flat_map(|list| fs::shell::split_options(list)) {
            match fs::shell::MountOptions::parse(option) {
                Ok(_) => kept.push(option.to_string()),
                Err(_) if sloppy => {}
                Err(e) => return Err(Failure::new(e.to_string()).code(EXIT_USAGE)),
            }
        }
        let parsed = fs::shell::MountOptions::parse(&kept.join(",")).map_err(|e| Failure::new(e.to_string()).code(EXIT_USAGE))?;
        Ok(MountOptions { parsed, kept })
    }
}

/// The features that mounts lack on this machine's kernel.
#[must_use]
pub fn kernel_lacks() -> Vec<&'static str> {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").map_or_else(|_| Vec::new(), |release| fs::shell::kernel_lacks(&release))
}

/// Checks that mounting is possible at all.
///
/// # Errors
/// If this process is not root, or there is no /dev/fuse.
pub fn check_possible() -> Outcome<()> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Failure::new("mounting needs root; try with sudo"));
    }
    match std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Ok(_) => Ok(()),
        Err(e) => {
            let hint = match e.kind() {
                std::io::ErrorKind::NotFound => {
                    "; load the kernel module with 'modprobe fuse' (a container needs --device /dev/fuse)"
                }
                std::io::ErrorKind::PermissionDenied => {
                    "; this needs root (a container also needs --device /dev/fuse --cap-add SYS_ADMIN)"
                }
                _ => "",
            };
            Err(Failure::new(format!("cannot open /dev/fuse: {e}{hint}")))
        }
    }
}

/// Begins a mount in this process's namespace.
///
/// # Errors
/// If the kernel refuses.
pub fn mount_kernel(source: &str, dir: &Path, options: &MountOptions) -> Outcome<Begun> {
    fs::shell::begin(source, dir, &options.parsed).map_err(|e| {
        let hint = match e.raw_os_error() {
            Some(nix::libc::ENOENT) => "; create the directory first",
            Some(nix::libc::ENOTDIR) => "; choose a directory",
            Some(nix::libc::EPERM) => "; mounting needs root (a container also needs --cap-add SYS_ADMIN)",
            Some(nix::libc::ENODEV) => "; load the kernel module with 'modprobe fuse'",
            _ => "",
        };
        Failure::new(format!("cannot mount {source} on {}: {e}{hint}", dir.display()))
    })
}

/// Replaces a mount that no daemon serves. The directory below stays covered at every moment.
///
/// # Errors
/// If the kernel refuses.
pub fn replace_dead(source: &str, dir: &Path, options: &MountOptions) -> Outcome<Begun> {
    let replaced = fs::shell::replace(source, dir, &options.parsed, true);
    replaced.context(|| format!("cannot replace the dead mount of {source} on {}", dir.display()))
}

/// Unmounts a mount that no daemon serves, whatever its state.
///
/// # Errors
/// If there is no mount, or this process may not unmount it.
pub fn take_away(dir: &Path) -> Outcome<()> {
    // With `Lazy`, the kernel would send the daemon a last request and wait for the reply.
    fs::shell::unmount(dir, Unmount::Abort).context(|| format!("cannot unmount {}", dir.display()))
}

/// Runs `body` in another mount namespace, if one is given as a file like /proc/PID/ns/mnt.
///
/// # Errors
/// If the namespace does not exist or may not be entered, or if `body` fails.
pub fn in_namespace<T: Send>(namespace: Option<&Path>, body: impl FnOnce() -> Outcome<T> + Send) -> Outcome<T> {
    let Some(namespace) = namespace else { return body() };
    let what = || format!("cannot enter the mount namespace {}", namespace.display());
    let enter = || {
        let file = std::fs::File::open(namespace).context(what)?;
        // Only a thread that shares its working directory with no other thread may enter a namespace.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS).context(what)?;
        nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNS).context(what)?;
        body()
    };
    let done = std::thread::scope(|scope| scope.spawn(enter).join());
    done.unwrap_or_else(|_| Err(Failure::new("the mount thread panicked")))
}

/// A line of mountinfo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    /// Its id, and the id of the mount on which it is mounted.
    pub ids: (u32, u32),
    /// `major:minor` of the mounted device.
    pub device: String,
    /// The directory of its file system that it shows.
    pub root: PathBuf,
    /// The directory on which it is mounted.
    pub dir: PathBuf,
    /// The file system type, such as `fuse.pulsarfs`.
    pub fs_type: String,
    /// Its source, as the process that mounted has given it.
    pub source: String,
    /// Its flags, as options of `mount -o`.
    pub flags: Vec<String>,
    /// The group of mounts with which it shares new inner mounts.
    pub shared: Option<u32>,
    /// The group from which it only receives them.
    pub master: Option<u32>,
}

impl Mounted {
    /// The file system or the snapshot that one of our mounts shows.
    #[must_use]
    pub fn name(&self) -> &str {
        self.source.strip_prefix(SOURCE_PREFIX).unwrap_or(&self.source)
    }

    /// The mount's present flags, and those of its earlier options that are no flags.
    #[must_use]
    pub fn options(&self, earlier: &[String]) -> Vec<String> {
        earlier.iter().filter(|option| option.contains("context=") || *option == "_netdev").chain(&self.flags).cloned().collect()
    }

    /// The directories in this mount that have mounts, also those in inner mounts. Each comes after its ancestors.
    ///
    /// # Errors
    /// As [`mounted`].
    pub fn inner(&self) -> Outcome<BTreeSet<PathBuf>> {
        Ok(self.inner_of(&all_mounts()?))
    }

    fn inner_of(&self, all: &[Mounted]) -> BTreeSet<PathBuf> {
        let (mut parents, mut found) = (vec![self.ids.0], BTreeSet::new());
        while let Some(parent) = parents.pop() {
            for child in all.iter().filter(|m| m.ids.1 == parent && m.ids.0 != parent && m.dir != self.dir) {
                parents.push(child.ids.0);
                found.insert(child.dir.clone());
            }
        }
        found
    }
}

/// All Pulsar mounts of this namespace, in the order in which they were made. Does not touch any of them.
///
/// # Errors
/// If /proc cannot be read.
pub fn mounted() -> Outcome<Vec<Mounted>> {
    Ok(all_mounts()?.into_iter().filter(|m| fs::shell::MOUNT_TYPES.contains(&m.fs_type.as_str())).collect())
}

fn all_mounts() -> Outcome<Vec<Mounted>> {
    // These are the mounts of this thread, which may have entered another namespace.
    mounts_of(Path::new("/proc/thread-self"))
}

/// All mounts that a process or a thread sees, given its directory in /proc.
pub(super) fn mounts_of(process: &Path) -> Outcome<Vec<Mounted>> {
    let file = process.join("mountinfo");
    let text = std::fs::read(&file).context(|| format!("cannot read {}", file.display()))?;
    Ok(text.split(|b| *b == b'\n').filter_map(parse_mountinfo).collect())
}

/// The Pulsar mount at a directory, if there is one.
///
/// # Errors
/// As [`mounted`].
pub fn mounted_at(dir: &Path) -> Outcome<Option<Mounted>> {
    let here: Vec<Mounted> = mounted()?.into_iter().filter(|m| m.dir == dir).collect();
    // If there are several, the visible one has none of the others mounted on it.
    Ok(here.iter().find(|m| here.iter().all(|other| other.ids.1 != m.ids.0)).cloned())
}

fn parse_mountinfo(line: &[u8]) -> Option<Mounted> {
    let mut words = line.split(|b| *b == b' ');
    let mut number = || std::str::from_utf8(words.next()?).ok()?.parse().ok();
    let ids = (number()?, number()?);
    let device = String::from_utf8(words.next()?.to_vec()).ok()?;
    let mut path = || Some(PathBuf::from(std::ffi::OsString::from_vec(unescape(words.next()?))));
    let (root, dir) = (path()?, path()?);
    let own = String::from_utf8_lossy(words.next()?);
    let tags: Vec<_> = words.by_ref().take_while(|w| *w != b"-").map(String::from_utf8_lossy).collect();
    let group = |kind: &str| tags.iter().find_map(|tag| tag.strip_prefix(kind)?.parse().ok());
    let fs_type = String::from_utf8(words.next()?.to_vec()).ok()?;
    let source = String::from_utf8_lossy(&unescape(words.next()?)).into_owned();
    let shared = String::from_utf8_lossy(words.next()?);
    // The kernel shows some flags for the mount, and some for its file system. It has no word for `strictatime`.
    let shared = shared.split(',').filter(|flag| ["ro", "lazytime"].contains(flag));
    let strict = own.split(',').all(|flag| !["relatime", "noatime"].contains(&flag)).then_some("strictatime");
    let flags = own.split(',').chain(shared).chain(strict).map(String::from).collect();
    Some(Mounted { ids, device, root, dir, fs_type, source, flags, shared: group("shared:"), master: group("master:") })
}

/// Decodes octal escapes such as `\040`, which the kernel uses for whitespace.
fn unescape(word: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(word.len());
    let mut rest = word;
    while let Some((&byte, tail)) = rest.split_first() {
        let octal = tail.get(..3).filter(|d| byte == b'\\' && d.iter().all(|c| (b'0'..=b'7').contains(c)));
        if let Some(digits) = octal {
            out.push(digits.iter().fold(0u8, |n, d| n.wrapping_mul(8).wrapping_add(d - b'0')));
            rest = tail.get(3..).unwrap_or_default();
        } else {
            out.push(byte);
            rest = tail;
        }
    }
    out
}

/// The absolute path of a mount point. Does not touch the directory itself, which may be a dead mount.
///
/// # Errors
/// If its parent does not exist.
pub fn mount_point(dir: &Path) -> Outcome<PathBuf> {
    let what = || format!("cannot find {}", dir.display());
    let absolute = std::path::absolute(dir).context(what)?;
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) if name.as_bytes() != b".." => Ok(parent.canonicalize().context(what)?.join(name)),
        _ => absolute.canonicalize().context(what),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_options_are_parsed() {
        let o = |s: &str, sloppy| MountOptions::parse(&[s.to_string()], sloppy);
        let options = o("rw,ro,noatime,_netdev,x-systemd.automount,nofail,defaults", false).unwrap();
        assert!(options.parsed.is_read_only());
        let unknown = o("fast", false).unwrap_err();
        assert!(unknown.code == EXIT_USAGE && unknown.message.contains("fast"));
        assert!(o("fast", true).is_ok());
        assert!(!o("ro,rw", false).unwrap().parsed.is_read_only());
    }

    #[test]
    fn mountinfo_is_parsed() {
        let line = br"36 35 0:98 / /mnt/a\040b rw,noatime shared:1 master:2 - fuse.pulsarfs data rw,user_id=0";
        let m = parse_mountinfo(line).unwrap();
        assert_eq!((m.device.as_str(), m.dir.to_str(), m.source.as_str()), ("0:98", Some("/mnt/a b"), "data"));
        assert_eq!((m.shared, m.master), (Some(1), Some(2)));
        assert_eq!(parse_mountinfo(b"2 1 0:9 /root /m rw - t pulsar:data rw").unwrap().name(), "data");
        assert!(parse_mountinfo(b"").is_none());
    }

    #[test]
    fn present_flags_replace_earlier_ones() {
        let earlier = ["nosuid", "noatime", "context=label"].map(String::from);
        let options = |line: &[u8]| parse_mountinfo(line).unwrap().options(&earlier).join(",");
        assert_eq!(options(b"2 1 0:9 / /m ro,noexec,relatime - t d rw,user_id=0"), "context=label,ro,noexec,relatime");
        assert_eq!(options(b"2 1 0:9 / /m rw - t d ro,lazytime,user_id=0"), "context=label,rw,ro,lazytime,strictatime");
    }

    #[test]
    fn inner_mounts_follow_their_ancestors() {
        let mounts =
            [(1, 1, "/"), (5, 1, "/m/hidden"), (2, 1, "/m"), (3, 4, "/m/a/b"), (4, 2, "/m/a"), (6, 2, "/m"), (7, 6, "/m/c")];
        let all = mounts.map(|(id, on, dir)| parse_mountinfo(format!("{id} {on} 0:9 / {dir} rw - t d rw").as_bytes()).unwrap());
        assert_eq!(Vec::from_iter(all[2].inner_of(&all)), ["/m/a", "/m/a/b"].map(PathBuf::from));
    }
}
