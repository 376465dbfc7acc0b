//! Creates, lists, resizes and removes volumes.
//!
//! `volumes/NAME/data` has the quota, and is all that a container sees. `volumes/NAME/volume.json`
//! describes the volume. A volume begins as `volumes/.new-ID`, and ends as `volumes/.trash-ID`.
//!
//! Invariants:
//! - One rename makes a volume appear, after all its files are durable. One rename makes it vanish.
//!   Only a file system without space for that rename shows a volume while its files go.
//! - A removal or a restore has the only tenancy of its volume.
//! - No volume gets a tenant, appears or vanishes while the restore of a directory above it runs.

mod changes;
mod copy;
mod past;
pub(crate) mod regroup;
mod removed;
mod restores;
#[cfg(test)]
mod tests;
mod trash;

pub use removed::{Age, Removed};
pub use restores::Announcement;

use crate::dir::{Dir, if_there, is_errno, new_id, try_lock};
use crate::error::if_found;
use crate::names::{DATA, TOP};
use crate::{Access, Context, Error, FS_NAME, Grant, Handle, Kind, Name, Result, Tenancy, Volumes};
use linux::Device;
use linux::mounts::Mounted;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

const SPEC: &str = "volume.json";
/// The file of an unfinished clone that names the file system with its snapshot.
const SOURCE: &str = "source";
const NEW: &str = ".new-";
/// The prefix of the users under which removals and restores take their tenancies.
const COMMAND: &str = "command/";
/// The settings with this prefix name the other file systems that have volumes.
const FS_KEY: &str = "filesystem.";
/// A smaller volume would have space for hardly any file.
const SIZE_MIN: u64 = 1 << 20;
/// The deepest tree that a clone or a change of the group walks. Each level takes descriptors and
/// stack.
const DEPTH_MAX: usize = 500;

/// The description of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spec {
    /// The limit on its space.
    pub size_bytes: Option<u64>,
    /// For whom it was made: `docker`, or the namespace and the name of a claim.
    pub owner: String,
    /// Whether only one node may use it at a time, whatever a bind asks for.
    pub is_exclusive: bool,
    /// Whether the driver leaves its broken containers alone.
    pub never_restarts: bool,
    /// The description from which a rebuilt Kubernetes gets the volume back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Value>,
    /// The fields of later versions.
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, Value>,
}

impl Spec {
    fn write(&self, mut file: &File) -> io::Result<()> {
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()
    }
}

/// The lock of the one controller in the cluster.
#[derive(Debug)]
pub struct Lead(File);

impl Lead {
    /// Whether this process still has the lock. A node that was cut off may have lost it.
    pub fn is_held(&self) -> bool {
        try_lock(&self.0).unwrap_or(false)
    }
}

/// The directory of a handle.
pub(crate) struct Opened {
    pub mount: Mounted,
    pub dir: Dir,
    /// `None` for a directory that is no volume.
    pub spec: Option<Spec>,
}

fn snapshot_of(id: &str) -> String {
    format!("clone-{id}")
}

/// The prefix of the users that [`Volumes::alone`] takes in this process.
pub(crate) fn own_prefix() -> String {
    format!("{COMMAND}{}/", std::process::id())
}

fn too_deep() -> io::Error {
    io::Error::other(format!(
        "it has more than {DEPTH_MAX} levels of directories"
    ))
}

/// Whether a step of a path is missing, a file or a link.
fn is_no_directory(error: &io::Error) -> bool {
    [Errno::NOENT, Errno::NOTDIR, Errno::LOOP]
        .into_iter()
        .any(|errno| is_errno(error, errno))
}

fn missing(handle: &Handle) -> Error {
    let text = match handle {
        Handle::Volume(name) => format!("there is no volume {name}; see 'pulsar volume list'"),
        Handle::Past(name, snapshot) => {
            format!(
                "no snapshot {snapshot} has the volume {name}; see 'pulsar snapshot list {}'",
                name.fs()
            )
        }
        Handle::Directory { .. } => format!("there is no directory {handle}"),
    };
    Error::new(Kind::NotFound, text)
}

pub(crate) fn in_use(handle: &Handle, tenants: &[Tenancy]) -> Error {
    let others = BTreeSet::from_iter(
        tenants
            .iter()
            .filter(|tenant| !tenant.is_here)
            .map(|tenant| &*tenant.node),
    );
    let place = if others.is_empty() {
        "this node".into()
    } else {
        format!("another node: {}", Vec::from_iter(others).join(", "))
    };
    Error::new(
        Kind::InUse,
        format!("the volume {handle} is in use on {place}"),
    )
}

fn read_spec(root: &Dir, handle: &Handle) -> Result<Spec> {
    let what = || format!("cannot read {SPEC} of the volume {handle}");
    let bytes = if_there(root.read(handle.path().with_file_name(SPEC))).context(what)?;
    serde_json::from_slice(&bytes.ok_or_else(|| missing(handle))?).context(what)
}

impl Volumes {
    /// The root of a file system. It is never the bare directory below the mount.
    fn root(&self, fs: &str) -> Result<(Mounted, Dir)> {
        let mount = self.daemon.mount(fs)?;
        let what = || format!("cannot open {}", mount.dir.display());
        let root = Dir::at(&mount.dir).context(what)?;
        if Device::of(root.metadata().context(what)?.dev()) != mount.device {
            return Err(Error::new(
                Kind::Unavailable,
                format!("{fs} is no longer mounted on {}", mount.dir.display()),
            ));
        }
        Ok((mount, root))
    }

    /// The directory with the volumes of a file system.
    fn top(&self, fs: &str) -> Result<Dir> {
        let what = || format!("cannot open {fs}:/{TOP}");
        let top = if_there(self.root(fs)?.1.enter(TOP)).context(what)?;
        let top = top.ok_or_else(|| Error::new(Kind::NotFound, format!("{fs} has no volumes")))?;
        let about = top.metadata().context(what)?;
        // Such a user could swap one volume for another.
        if about.uid() != nix::unistd::geteuid().as_raw() || about.mode() & 0o022 != 0 {
            return Err(Error::new(
                Kind::Failed,
                format!("users other than root can change {fs}:/{TOP}; move it away"),
            ));
        }
        Ok(top)
    }

    fn make_top(&self, fs: &str) -> Result<Dir> {
        if fs != FS_NAME && !self.filesystems()?.iter().any(|known| known == fs) {
            self.root(fs)?;
            self.daemon
                .set_setting(&format!("{FS_KEY}{fs}"), Some(""))?;
        }

        if let Some(top) = if_found(self.top(fs))? {
            return Ok(top);
        }

        if fs == FS_NAME {
            self.daemon.make_filesystem()?;
        }

        let what = || format!("cannot create {fs}:/{TOP}");
        let (_, root) = self.root(fs)?;
        if let Err(error) = root.make(TOP)
            && !is_errno(&error, Errno::EXIST)
        {
            return Err(error).context(what);
        }
        root.sync().context(what)?;
        self.top(fs)
    }

    pub(crate) fn open(&self, handle: &Handle) -> Result<Opened> {
        let (mount, root) = self.root(handle.fs())?;
        let spec = if matches!(handle, Handle::Directory { .. }) {
            None
        } else {
            Some(read_spec(&root, handle)?)
        };
        let dir = match if_there(root.enter(handle.path())) {
            Err(error) if is_no_directory(&error) || is_errno(&error, Errno::XDEV) => {
                return Err(Error::new(
                    Kind::Invalid,
                    format!("the path of {handle} leads through a link, a file or a mount"),
                ));
            }
            other => other.context(|| format!("cannot open {handle}"))?,
        };

        Ok(Opened {
            mount,
            dir: dir.ok_or_else(|| missing(handle))?,
            spec,
        })
    }

    /// Whether a handle names a directory.
    pub fn exists(&self, handle: &Handle) -> Result<bool> {
        Ok(if_found(self.open(handle))?.is_some())
    }

    /// The path of a handle on this node.
    pub fn path(&self, handle: &Handle) -> Result<PathBuf> {
        Ok(self.open(handle)?.mount.dir.join(handle.path()))
    }

    /// The description of a volume.
    pub fn spec(&self, name: &Name) -> Result<Spec> {
        let handle = Handle::Volume(name.clone());
        let Some((_, root)) = if_found(self.root(name.fs()))? else {
            return Err(missing(&handle));
        };
        read_spec(&root, &handle)
    }

    /// The volume in which a directory lies, if only one node may write to that volume.
    pub(crate) fn exclusive_around(&self, handle: &Handle) -> Result<Option<Name>> {
        let Handle::Directory {
            fs,
            snapshot: None,
            path,
        } = handle
        else {
            return Ok(None);
        };

        let name = path
            .strip_prefix(TOP)
            .ok()
            .and_then(|below| Name::new(fs, below.iter().next()?.to_str()?).ok());
        let Some(name) = name else { return Ok(None) };

        let (_, root) = self.root(fs)?;
        let bytes = match root.read(name.data().with_file_name(SPEC)) {
            Err(error) if is_no_directory(&error) => return Ok(None),
            read => read.context(|| format!("cannot read {SPEC} of the volume {name}"))?,
        };
        let spec: Spec = serde_json::from_slice(&bytes).unwrap_or_default();
        Ok((spec.is_exclusive || crate::kubernetes::is_for_one_node(&spec)).then_some(name))
    }

    /// The limit of a handle. The quota decides, because `pulsar quota set` changes no description.
    pub fn size(&self, handle: &Handle) -> Result<Option<u64>> {
        let Opened { dir, spec, .. } = self.open(handle)?;
        if let Handle::Volume(name) = handle {
            let ino = dir.ino().context(|| format!("cannot open {name}"))?;
            if let Some(quota) = self.daemon.usage(name.fs(), Some(ino))?.first() {
                return Ok(quota.size_bytes);
            }
        }
        Ok(spec.and_then(|spec| spec.size_bytes))
    }

    /// The file systems that may have volumes.
    pub fn filesystems(&self) -> Result<Vec<String>> {
        let others = self
            .daemon
            .settings()?
            .into_keys()
            .filter_map(|key| key.strip_prefix(FS_KEY).map(String::from));
        let mut all = Vec::from_iter([FS_NAME.into()].into_iter().chain(others));

        // A broken replica must not hide the volumes of this site.
        for replica in self.daemon.replicas().unwrap_or_default() {
            if replica.is_promoted && !all.contains(&replica.fs) {
                all.push(replica.fs);
            }
        }
        Ok(all)
    }

    /// The names of the volumes of a file system, in their order.
    pub(crate) fn names(&self, fs: &str) -> Result<Vec<Name>> {
        let Some(top) = if_found(self.top(fs))? else {
            return Ok(Vec::new());
        };
        let mut names = Vec::new();
        for name in top.names().context(|| format!("cannot list {fs}:/{TOP}"))? {
            let name = name.context(|| format!("cannot list {fs}:/{TOP}"))?;
            if let Some(name) = name.to_str()
                && let Ok(name) = Name::new(fs, name)
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    /// The volumes of a file system. A damaged description counts as an empty one, so that it hides
    /// no volume.
    pub fn list(&self, fs: &str) -> Result<Vec<(Name, Spec)>> {
        let names = self.names(fs)?;
        let mut all = Vec::new();
        let Some(top) = if_found(self.top(fs))? else {
            return Ok(all);
        };

        for name in names {
            match top.read(format!("{}/{SPEC}", name.name())) {
                Err(error) if is_no_directory(&error) => {}
                bytes => {
                    let bytes =
                        bytes.context(|| format!("cannot read {SPEC} of the volume {name}"))?;
                    all.push((name, serde_json::from_slice(&bytes).unwrap_or_default()));
                }
            }
        }

        Ok(all)
    }

    /// Creates a volume, perhaps as a copy. Returns false if it exists already.
    pub fn create(&self, name: &Name, spec: &Spec, from: Option<&Handle>) -> Result<bool> {
        let what = || format!("cannot create the volume {name}");
        let top = self.make_top(name.fs())?;
        let mut is_new = false;
        if if_found(self.spec(name))?.is_none() {
            self.require_no_restore(name.fs(), &name.data())?;
            let source_bytes = match from {
                Some(from) => self.size(from)?,
                None => None,
            };
            let size_bytes = spec.size_bytes.or(source_bytes);
            let mut spec = Spec {
                size_bytes: size_bytes.map(|size| size.max(SIZE_MIN)),
                ..spec.clone()
            };
            if let Some(from) = from {
                self.require_covered(from)?;
                self.inherit_options(&mut spec, from)?;
            }

            let id = new_id().context(what)?;
            let built = self.build(&top, &id, name, &spec, from);

            // An attempt that has filled the file system has left no space for a rename.
            if built != Ok(true) && self.empty(&top, NEW, &id).is_err() {
                let _ = self.discard(&top, &format!("{NEW}{id}"), &id);
            }
            is_new = built?;
        }

        // An earlier attempt may have ended after its rename.
        top.sync().context(what)?;
        Ok(is_new)
    }

    /// Fails if a handle's snapshot covers only a part of its directory. The copy of such a
    /// directory would lack the other files, and look complete.
    fn require_covered(&self, handle: &Handle) -> Result<()> {
        let Some(name) = handle.snapshot() else {
            return Ok(());
        };
        let all = self.daemon.snapshots(handle.fs())?;
        let snapshot = all.into_iter().find(|snapshot| snapshot.name == name);
        match snapshot {
            Some(snapshot) if !snapshot.covers(&handle.live_path()) => Err(Error::new(
                Kind::Invalid,
                format!(
                    "the snapshot {name} covers only {}, and not all of {handle}; name a path that \
                     it covers",
                    snapshot.paths.join(", ")
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Builds a volume under a hidden name, and then gives it its own. Returns false if another
    /// node has created it meanwhile.
    fn build(
        &self,
        top: &Dir,
        id: &str,
        name: &Name,
        spec: &Spec,
        from: Option<&Handle>,
    ) -> Result<bool> {
        let what = || format!("cannot create the volume {name}");
        let new = format!("{NEW}{id}");
        let home = top.make(&new).context(what)?;

        // The lock tells `tidy` that this process still works.
        let file = home.create(SPEC).context(what)?;
        let lock = || {
            if try_lock(&file)? {
                Ok(())
            } else {
                Err(io::Error::other("another process has removed its files"))
            }
        };
        lock().context(what)?;
        spec.write(&file).context(what)?;

        let data = home.make(DATA).context(what)?;
        // A container may run as any user. The directories above keep the users of the machine out.
        rustix::fs::fchmod(&data, Mode::from_raw_mode(0o777)).context(what)?;
        self.daemon
            .limit(name.fs(), data.ino().context(what)?, spec.size_bytes)?;

        let copy = |from: &Handle, snapshot: &str| {
            let source = self.open(&from.at(snapshot))?.dir;
            // The copy's own syncs report what a failed flush has left undone.
            copy::tree(source, &data, || drop(self.daemon.flush()))
                .context(|| format!("cannot copy {from} into the volume {name}"))
        };
        match from.map(|from| (from, from.snapshot())) {
            None => data.sync().context(what)?,
            Some((from, Some(snapshot))) => {
                self.daemon
                    .while_holding(from.fs(), snapshot, &|| copy(from, snapshot))?;
            }
            Some((from, None)) => {
                let note = |mut file: File| {
                    file.write_all(from.fs().as_bytes())
                        .and_then(|()| file.sync_all())
                };
                home.create(SOURCE).and_then(note).context(what)?;
                self.daemon
                    .take_snapshot(from.fs(), &snapshot_of(id), Some(&from.path()))?;
                copy(from, &snapshot_of(id))?;
                self.daemon.delete_snapshot(from.fs(), &snapshot_of(id))?;
                home.unlink(SOURCE, AtFlags::empty()).context(what)?;
            }
        }

        home.sync().context(what)?;
        // A restore removes the files that its snapshot lacks, and this description among them.
        self.require_no_restore(name.fs(), &name.data())?;
        home.point_to(SPEC.as_ref())
            .context(|| format!("a restore has undone the creation of the volume {name}"))?;
        lock().context(what)?;

        match top.rename(&new, top, name.name()) {
            Ok(()) => Ok(true),
            // Another node was faster.
            Err(_) if self.spec(name).is_ok() => Ok(false),
            Err(error) => Err(error).context(what),
        }
    }

    /// Asks for a tenancy of an open directory.
    pub(crate) fn take(
        &self,
        handle: &Handle,
        opened: &Opened,
        user: &str,
        access: Access,
        pid: Option<u32>,
    ) -> Result<Grant> {
        let fs = handle.fs();
        let what = || format!("cannot open {handle}");
        let dir = opened.dir.ino().context(what)?;
        let grant = match (self.daemon.take(fs, dir, user, access, pid), &opened.spec) {
            // A volume that came from a backup has no quota yet.
            (Err(error), spec)
                if error.kind == Kind::Failed && self.daemon.usage(fs, Some(dir))?.is_empty() =>
            {
                let Some(spec) = spec else {
                    let advice =
                        "share it among the nodes, or give it a quota with 'pulsar quota set DIR'";
                    let text = format!(
                        "{handle} has no quota, so one node cannot have it alone; {advice}"
                    );
                    return Err(Error::new(Kind::Invalid, text));
                };
                self.daemon.limit(fs, dir, spec.size_bytes)?;
                self.daemon.take(fs, dir, user, access, pid)?
            }
            (grant, _) => grant?,
        };
        if !grant.in_the_way.is_empty() {
            let error = in_use(handle, &grant.in_the_way);
            let is_exclusive = opened.spec.as_ref().is_some_and(|spec| spec.is_exclusive);
            let is_elsewhere = grant.in_the_way.iter().any(|tenant| !tenant.is_here);
            if is_exclusive && is_elsewhere && access == Access::Exclusive {
                let advice = format!(
                    "It is exclusive to one node. If its programs can share their files, stop \
                     them, and run 'pulsar volume set {handle} exclusive=false'"
                );
                return Err(Error::new(error.kind, format!("{error}. {advice}")));
            }
            return Err(error);
        }

        self.require_no_restore(fs, &handle.path())?;
        // Another node may have removed the volume just before.
        if self.open(handle)?.dir.ino().context(what)? != dir {
            return Err(Error::new(
                Kind::Busy,
                format!("another node has just replaced the volume {handle}; try again"),
            ));
        }
        Ok(grant)
    }

    /// Works on a volume while nobody else can use it.
    ///
    /// # Errors
    /// [`Kind::InUse`] if somebody uses it.
    pub fn alone(&self, name: &Name, work: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        let handle = Handle::Volume(name.clone());
        let user = own_prefix() + &new_id().context(|| "cannot get random numbers".into())?;
        let _bind_lock = self.bind_lock(&user)?;
        let taken = self.take(
            &handle,
            &self.open(&handle)?,
            &user,
            Access::Sole,
            Some(std::process::id()),
        );

        if let Err(error) = &taken
            && error.kind == Kind::InUse
        {
            return taken.map(drop);
        }

        // After any other failure, this process may have the tenancy. So it must release that too.
        let done = taken.and_then(|_| work());
        // If this fails, the tenancy ends with this process, or in its next round of `heal`.
        let _ = self.daemon.release(name.fs(), &user);
        done
    }

    /// Removes a volume, if it exists. [`Volumes::tidy`] then frees its space.
    pub fn remove(&self, name: &Name) -> Result<()> {
        self.remove_by(name, &|top, id| self.discard(top, name.name(), id))
    }

    /// Removes a volume with `rename`, which gets the directory of the volumes and a new id.
    fn remove_by(&self, name: &Name, rename: &dyn Fn(&Dir, &str) -> io::Result<()>) -> Result<()> {
        let what = || format!("cannot remove the volume {name}");
        let Some(top) = if_found(self.top(name.fs()))? else {
            return Ok(());
        };

        let mut discard = || match new_id().and_then(|id| rename(&top, &id)) {
            Err(error) if is_errno(&error, Errno::NOSPC) => {
                trash::remove_in_place(&top, name.name()).context(what)
            }
            other => other.context(what),
        };
        let has_spec = top
            .open(format!("{}/{SPEC}", name.name()), OFlags::PATH)
            .is_ok();
        match top.enter(format!("{}/{DATA}", name.name())) {
            // Nobody can bind such a volume.
            Err(error) if has_spec && is_no_directory(&error) => {
                self.require_no_restore(name.fs(), &name.data())?;
                discard()?;
            }
            _ => {
                if_found(self.alone(name, &mut discard))?;
            }
        }

        // A removal in place leaves the empty directory.
        let _ = top.unlink(name.name(), AtFlags::REMOVEDIR);
        top.sync().context(what)
    }

    /// Tries to become the one controller of the cluster.
    pub fn try_lead(&self) -> Result<Option<Lead>> {
        let what = || "cannot take the controller's lock".to_owned();
        let file = self
            .make_top(FS_NAME)?
            .open(".lead", OFlags::RDWR | OFlags::CREATE)
            .context(what)?;
        Ok(try_lock(&file).context(what)?.then_some(Lead(file)))
    }
}
