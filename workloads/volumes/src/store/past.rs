//! Brings volumes back from snapshots after their removal.

use super::{DATA, SPEC, Spec};
use crate::dir::if_there;
use crate::error::if_found;
use crate::names::{SNAPSHOTS, TOP};
use crate::{Context, Handle, Name, Result, Volumes, kubernetes};
use rustix::fs::{RenameFlags, renameat_with};

impl Volumes {
    /// The volumes of a file system that belonged to a claim in a snapshot.
    pub fn of_claim_at(&self, fs: &str, claim: &str, snapshot: &str) -> Result<Vec<Name>> {
        let what = || format!("cannot list the volumes of {fs}@{snapshot}");
        let mut names = Vec::new();
        let Some((_, root)) = if_found(self.root(fs))? else {
            return Ok(names);
        };
        let top = root.enter(format!("{SNAPSHOTS}/{snapshot}/{TOP}"));
        let Some(top) = if_there(top).context(what)? else {
            return Ok(names);
        };

        for entry in top.names().context(what)? {
            let Ok(name) = Name::new(fs, &entry.context(what)?.to_string_lossy()) else {
                continue;
            };
            let bytes = match top.read(format!("{}/{SPEC}", name.name())) {
                Err(error) if super::is_no_directory(&error) => continue,
                bytes => bytes.context(what)?,
            };
            if serde_json::from_slice(&bytes).is_ok_and(|spec: Spec| spec.owner == claim) {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Gives a clone the options of a source that only a snapshot has. It takes that one's place.
    pub(super) fn inherit_options(&self, spec: &mut Spec, from: &Handle) -> Result<()> {
        // A claim has the options of its class.
        if spec.kubernetes.is_none()
            && let Handle::Past(name, _) = from
            && if_found(self.spec(name))?.is_none()
            && let Some(past) = self.open(from)?.spec
        {
            spec.is_exclusive |= past.is_exclusive;
            spec.never_restarts |= past.never_restarts;
        }
        Ok(())
    }

    /// Creates a volume as a snapshot has it. Returns false if it exists.
    pub fn recreate(&self, name: &Name, snapshot: &str) -> Result<bool> {
        let past = Handle::Past(name.clone(), snapshot.into());
        let mut spec = self.open(&past)?.spec.unwrap_or_default();
        kubernetes::reserve_for_claim(&mut spec);
        self.create(name, &spec, Some(&past))
    }

    /// Gives a volume the files of another one. Returns a new volume with its former files.
    pub fn refill(&self, name: &Name, from: &Handle) -> Result<Name> {
        let what = || format!("cannot give the volume {name} the files of {from}");
        let id = crate::dir::new_id().context(what)?;
        let saved = Name::new(name.fs(), &format!("before-restore-{id:.8}"))?;
        let spec = Spec {
            size_bytes: self
                .size(&Handle::Volume(name.clone()))?
                .max(self.size(from)?),
            ..Spec::default()
        };

        self.alone(name, &mut || {
            self.create(&saved, &spec, Some(from))?;
            let top = self.top(name.fs())?;
            let home = top.enter(name.name()).context(what)?;
            let other = top.enter(saved.name()).context(what)?;
            // After a crash, the volume has all of its old files or all of the new ones.
            renameat_with(&home, DATA, &other, DATA, RenameFlags::EXCHANGE).context(what)?;
            home.sync().context(what)
        })?;
        Ok(saved)
    }
}
