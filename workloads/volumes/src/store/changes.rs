//! Changes the description and the size of a volume.
//!
//! Invariant: a change has the lock of `volume.json` from before its reading until after its
//! rename. So it undoes no change of another node, and the quota ends with the described size.

use super::{DATA, NEW, SIZE_MIN, SPEC, Spec, missing};
use crate::dir::{Dir, if_there, new_id, try_lock};
use crate::{Context, Error, Handle, Kind, Name, Result, Volumes};
use rustix::fs::{AtFlags, OFlags};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// How often a change tries to lock a description.
const LOCK_TRIES_MAX: u32 = 600;
/// The pause after each such try.
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// The directory of a volume whose description nobody else changes.
struct Locked {
    home: Dir,
    _lock: File,
}

/// Returns `None` if another change has the lock, or has just replaced the file.
fn try_lock_spec(home: Dir) -> io::Result<Option<Locked>> {
    // After a loss, the mount would block the whole session of a descriptor that can read.
    let file = home.open(SPEC, OFlags::WRONLY | OFlags::NONBLOCK)?;
    if !try_lock(&file)? {
        return Ok(None);
    }
    let named = home.point_to(SPEC.as_ref())?.metadata()?;
    let is_current = named.ino() == file.metadata()?.ino();
    Ok(is_current.then_some(Locked { home, _lock: file }))
}

impl Locked {
    fn update(&self, change: &dyn Fn(&mut Spec)) -> io::Result<()> {
        let home = &self.home;
        let old: Spec = serde_json::from_slice(&home.read(SPEC)?)?;
        let mut spec = old.clone();
        change(&mut spec);

        if spec != old {
            let new = format!("{NEW}{}", new_id()?);
            let written = spec
                .write(&home.create(&new)?)
                .and_then(|()| home.rename(&new, home, SPEC));
            if let Err(error) = written {
                let _ = home.unlink(&new, AtFlags::empty());
                return Err(error);
            }
        }
        home.sync()
    }
}

fn cannot_write(name: &Name) -> String {
    format!("cannot write {SPEC} of the volume {name}")
}

impl Volumes {
    fn lock_spec(&self, name: &Name) -> Result<Locked> {
        let top = self.top(name.fs())?;
        for _ in 0..LOCK_TRIES_MAX {
            let tried = if_there(top.enter(name.name()).and_then(try_lock_spec));
            match tried.context(|| cannot_write(name))? {
                None => return Err(missing(&Handle::Volume(name.clone()))),
                Some(None) => std::thread::sleep(LOCK_PAUSE),
                Some(Some(locked)) => return Ok(locked),
            }
        }
        Err(Error::new(
            Kind::Busy,
            format!("another command is changing the volume {name}; try again when it has ended"),
        ))
    }

    /// Changes the description of a volume.
    pub fn update(&self, name: &Name, change: &dyn Fn(&mut Spec)) -> Result<()> {
        let old = self.spec(name)?;
        let mut new = old.clone();
        change(&mut new);

        // A change that changes nothing needs no lock, and succeeds in a replica too.
        let written = if new == old {
            let home = self.top(name.fs())?.enter(name.name());
            home.and_then(|home| home.sync())
        } else {
            self.lock_spec(name)?.update(change)
        };
        written.context(|| cannot_write(name))
    }

    /// Changes the limit of a volume, also while it is in use.
    pub fn resize(&self, name: &Name, size_bytes: Option<u64>) -> Result<()> {
        let size_bytes = size_bytes.map(|size| size.max(SIZE_MIN));
        self.open(&Handle::Volume(name.clone()))?;
        let locked = self.lock_spec(name)?;
        let data = locked.home.enter(DATA).and_then(|data| data.ino());
        let dir = data.context(|| format!("cannot open {name}"))?;
        self.daemon.limit(name.fs(), dir, size_bytes)?;

        let noted = locked.update(&|spec| spec.size_bytes = size_bytes);
        noted.context(|| cannot_write(name)).map_err(|error| {
            Error::new(
                error.kind,
                format!("the new size holds, but repeat the change later: {error}"),
            )
        })
    }
}
