//! Gives volumes to the containers of this node, and takes them back.
//!
//! Invariants:
//! - A container gets a volume only after this node has its tenancy.
//! - The end of a bind needs no daemon. `heal` releases the tenancy later.
//!
//! Excludes: binds that have died (`heal`).

mod guard;
pub(crate) mod mounts;
mod records;

pub use mounts::is_bind_option;
pub(crate) use records::{BindLock, Client, Record};

use crate::dir::if_there;
use crate::store::Opened;
use crate::{Access, Context, Error, Handle, Kind, Result, Volumes};
use linux::bind_flags::Flags;
use linux::mounts::Mounted;
use serde::{Deserialize, Serialize};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A request for a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bind {
    /// The directory that the bind shows.
    pub handle: Handle,
    /// The directory on which it is mounted.
    pub target: PathBuf,
    /// With whom it shares the volume.
    pub access: Access,
    /// Whether it is read-only, whatever its options say.
    pub is_read_only: bool,
    /// The group that gets all files of a volume.
    pub group: Option<u32>,
    /// Its mount options.
    pub options: Vec<String>,
    /// Whether the driver restarts its broken containers.
    pub restarts: bool,
    /// Any text of the caller.
    pub note: String,
}

impl Bind {
    /// A shared and writable bind.
    pub fn new(handle: Handle, target: PathBuf) -> Bind {
        Bind {
            handle,
            target,
            access: Access::Shared,
            is_read_only: false,
            group: None,
            options: Vec::new(),
            restarts: true,
            note: String::new(),
        }
    }

    fn flags(&self) -> Result<Flags> {
        mounts::flags(
            &self.options,
            self.is_read_only || self.handle.snapshot().is_some(),
        )
    }
}

pub(crate) fn table() -> Result<Vec<Mounted>> {
    linux::mounts::all().context(|| "cannot read the table of mounts".into())
}

/// The path of a target in the table of mounts, and the name of its record.
fn place(client: Client, target: &Path) -> Result<(PathBuf, String)> {
    if !target.is_absolute() || target.file_name().is_none() {
        return Err(Error::new(
            Kind::Invalid,
            format!("cannot bind a volume on {target:?}; give an absolute path"),
        ));
    }

    // The kubelet may have removed the directories above.
    let dir = linux::mounts::mount_point(target).unwrap_or_else(|_| target.into());
    let key = if client == Client::Mount {
        &dir
    } else {
        target
    };
    let user = client.user(key.as_os_str().as_bytes());
    Ok((dir, user))
}

impl Record {
    fn new(client: Client, user: &str, mut bind: Bind, opened: &Opened) -> Result<Record> {
        if let Some(spec) = &opened.spec {
            if spec.is_exclusive {
                bind.access = bind.access.max(Access::Exclusive);
            }
            bind.restarts &= !spec.never_restarts;
        }

        let has_tenancy = bind.handle.snapshot().is_none()
            && (opened.spec.is_some() || bind.access > Access::Shared);
        let tenancy = if has_tenancy {
            Some(
                opened
                    .dir
                    .ino()
                    .context(|| format!("cannot open {}", bind.handle))?,
            )
        } else {
            None
        };
        let device = (opened.mount.device.0, opened.mount.device.1);
        let root = opened.mount.root.join(bind.handle.path());

        Ok(Record {
            user: user.into(),
            client,
            bind,
            tenancy,
            device,
            root,
            below: None,
            expires: None,
            boot: records::boot_id()?.to_owned(),
        })
    }

    /// Returns the record that this bind has after a move to the present mount.
    pub(crate) fn moved_to(&self, opened: &Opened) -> Record {
        let Mounted { device, root, .. } = &opened.mount;
        Record {
            device: (device.0, device.1),
            root: root.join(self.bind.handle.path()),
            ..self.clone()
        }
    }

    /// Mounts the bind. It replaces a dead one.
    pub(crate) fn attach(&self, opened: &Opened) -> Result<()> {
        let Bind { handle, target, .. } = &self.bind;
        mounts::attach(&opened.dir, target, self.bind.flags()?)
            .context(|| format!("cannot bind {handle} on {target:?}"))
    }

    /// Replaces the dead bind, unless somebody has unmounted it.
    pub(crate) fn replace(&mut self, opened: &Opened) -> Result<()> {
        let Bind { handle, target, .. } = &self.bind;
        let below = mounts::replace(&opened.dir, target, self.bind.flags()?)
            .context(|| format!("cannot bind {handle} on {target:?} again"))?;
        self.below = below.map(|device| (device.0, device.1));
        Ok(())
    }
}

impl Volumes {
    /// Refuses a writable bind of a path in an exclusive volume. It would lack the volume's
    /// tenancy, so two nodes could write.
    fn refuse_bypass(&self, bind: &Bind) -> Result<()> {
        let handle = &bind.handle;
        if bind.flags()?.is_read_only() {
            return Ok(());
        }
        let Some(name) = self.exclusive_around(handle)? else {
            return Ok(());
        };

        let why = format!(
            "{handle} belongs to the exclusive volume {name}, and a mount by its path would keep \
             no other node out"
        );
        Err(Error::new(
            Kind::Invalid,
            format!(
                "{why}; mount it with the option 'ro', or give the volume to a container by its \
                 name"
            ),
        ))
    }

    /// Notes a record, and takes its tenancy. The record comes first, because `heal` releases each
    /// tenancy that has none.
    fn admit(&self, record: &Record, opened: &Opened) -> Result<()> {
        let Bind { handle, access, .. } = &record.bind;
        self.note(record)?;
        if record.tenancy.is_none() {
            return Ok(());
        }

        let grant = self.take(handle, opened, &record.user, *access, None)?;
        if grant.is_fenced {
            let text = format!(
                "another node has used the volume {handle}, and containers from before that still \
                 have it here"
            );
            return Err(Error::new(Kind::InUse, format!("{text}; stop them")));
        }

        Ok(())
    }

    /// Forgets a record whose bind is gone, and releases its tenancy if the daemon can.
    pub(crate) fn end(&self, record: &Record, _: &BindLock<'_>) -> Result<()> {
        self.forget(&record.user)?;
        let fs = record.bind.handle.fs();
        let has_tenancy = || {
            self.daemon
                .tenancies(fs)
                .is_ok_and(|all| all.iter().any(|tenancy| tenancy.user == record.user))
        };
        if record.tenancy.is_some() && has_tenancy() {
            let _ = self.daemon.release(fs, &record.user);
        }
        Ok(())
    }

    /// Binds a directory for a pod. It does nothing if the bind exists.
    pub fn bind(&self, bind: &Bind) -> Result<()> {
        let flags = bind.flags()?;
        let handle = &bind.handle;
        let what = || format!("cannot create {:?}", bind.target);

        let (_, user) = place(Client::Kubernetes, &bind.target)?;
        let bind_lock = self.bind_lock(&user)?;

        if let Some(parent) = bind.target.parent() {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o750)
                .create(parent)
                .context(what)?;
        }
        let (target, _) = place(Client::Kubernetes, &bind.target)?;
        let is_mounted = mounts::on(&table()?, &target).next().is_some();
        match self.record(&user)?.filter(|_| is_mounted) {
            Some(record) if record.bind.handle == *handle => return Ok(()),
            Some(record) => {
                return Err(Error::new(
                    Kind::Exists,
                    format!("{target:?} shows {} already", record.bind.handle),
                ));
            }
            None => {}
        }

        let opened = self.open(handle)?;
        self.refuse_bypass(bind)?;
        let record = Record::new(
            Client::Kubernetes,
            &user,
            Bind {
                target,
                ..bind.clone()
            },
            &opened,
        )?;
        let bound = self.admit(&record, &opened).and_then(|()| {
            if let Some(group) = bind.group
                && opened.spec.is_some()
                && !flags.is_read_only()
            {
                self.regroup(handle, &opened.dir, group)?;
            }
            if !is_mounted {
                guard::put(&record.bind.target).context(what)?;
            }
            let attached = record.attach(&opened);
            if attached.is_err() {
                // The kubelet removes the directory of a failed call itself.
                let _ = guard::remove(&record.bind.target);
            }
            attached
        });
        if bound.is_err() {
            self.end(&record, &bind_lock)?;
        }

        bound
    }

    /// Removes the bind of a pod with its directory.
    pub fn unbind(&self, target: &Path) -> Result<()> {
        let (dir, user) = place(Client::Kubernetes, target)?;
        let bind_lock = self.bind_lock(&user)?;
        let what = || format!("cannot unmount {dir:?}");
        mounts::detach(&dir).context(what)?;
        guard::remove(&dir).context(what)?;
        if let Some(record) = self.record(&user)? {
            self.end(&record, &bind_lock)?;
        }
        if_there(std::fs::remove_dir(&dir))
            .map(drop)
            .context(|| format!("cannot remove {dir:?}"))
    }

    /// The binds of the pods on this node.
    pub fn binds(&self) -> Vec<Bind> {
        let records = self.records().unwrap_or_default().into_iter();
        records
            .filter(|record| record.client == Client::Kubernetes)
            .map(|record| record.bind)
            .collect()
    }

    /// Lets Docker bind a volume, and returns its path. That path does not exist without the mount.
    pub(crate) fn lend(&self, handle: &Handle, user: &str, expires: Duration) -> Result<PathBuf> {
        let bind_lock = self.bind_lock(user)?;
        let opened = self.open(handle)?;
        let record = Record::new(
            Client::Docker,
            user,
            Bind::new(handle.clone(), PathBuf::new()),
            &opened,
        )?;

        // `docker cp` asks again in the name of a container that runs. `heal` may have work with
        // its record.
        let old = self.record(user)?;
        let mut record = match &old {
            Some(old) if old.tenancy == record.tenancy => old.clone(),
            _ => record,
        };
        record.expires = Some(expires);

        let admitted = self.admit(&record, &opened);
        if admitted.is_err() && old.is_none() {
            self.end(&record, &bind_lock)?;
        }

        admitted.map(|()| opened.mount.dir.join(handle.path()))
    }

    /// Mounts a directory for `mount`. Returns false if the target shows it already.
    pub fn mount_directory(
        &self,
        handle: &Handle,
        target: &Path,
        options: Vec<String>,
    ) -> Result<bool> {
        let (target, user) = place(Client::Mount, target)?;
        let opened = self.open(handle)?;
        let bind = Bind {
            options,
            restarts: false,
            ..Bind::new(handle.clone(), target)
        };
        self.refuse_bypass(&bind)?;

        let record = Record::new(Client::Mount, &user, bind, &opened)?;
        let there = Vec::from_iter(mounts::on(&table()?, &record.bind.target).cloned());
        if there
            .iter()
            .filter(|there| !there.is_root_unlinked)
            .any(|there| there.device == record.device() && there.root == record.root)
        {
            return Ok(false);
        }

        if !there.is_empty()
            && self
                .record(&user)?
                .is_none_or(|old| old.bind.handle != *handle)
        {
            let text = format!(
                "{} is mounted on {:?} already; unmount it first",
                there[0].name(),
                record.bind.target
            );
            return Err(Error::new(Kind::Invalid, text));
        }

        // The driver is another process, and would forget a record without a mount.
        record.attach(&opened)?;
        if let Err(error) = self.note(&record) {
            let _ = mounts::detach(&record.bind.target);
            return Err(error);
        }
        Ok(true)
    }

    /// The targets of all such mounts.
    pub fn mounted_directories(&self) -> Vec<PathBuf> {
        let records = self.records().unwrap_or_default().into_iter();
        records
            .filter(|record| record.client == Client::Mount)
            .map(|record| record.bind.target)
            .collect()
    }

    /// Changes the options of such a mount. Returns false if the target has none.
    pub fn remount_directory(&self, target: &Path, options: Vec<String>) -> Result<bool> {
        let (target, user) = place(Client::Mount, target)?;
        let table = table()?;
        let is_mounted =
            |record: &Record| mounts::on(&table, &target).any(|there| there.root == record.root);
        let Some(mut record) = self.record(&user)?.filter(is_mounted) else {
            return Ok(false);
        };
        record.bind.options = options;
        self.refuse_bypass(&record.bind)?;
        mounts::change(&target, record.bind.flags()?)
            .context(|| format!("cannot remount {target:?}"))?;
        self.note(&record).map(|()| true)
    }
}
