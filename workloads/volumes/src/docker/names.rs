//! Finds the volume that Docker means by a name, also while the cluster does not answer.
//!
//! Docker takes each error and each time-out for "no such volume", and then creates an empty local
//! one. So the node keeps the names in a file, and only threads that nobody must wait for touch the
//! mount.

use super::{Plugin, invalid};

use crate::{Context, Error, FS_NAME, Handle, Kind, Name, Result};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// After this time, `Get`, `List` and `Path` answer from the saved names.
const LOOKUP_TIME_MAX: Duration = Duration::from_millis(1500);
/// The most threads that wait for a mount that hangs.
const LOOKUPS_MAX: usize = 1000;

impl Plugin {
    /// Waits a limited time for some work, which may continue afterwards.
    pub(super) fn within<T: Send + 'static>(
        self: &Arc<Self>,
        limit: Duration,
        work: impl FnOnce(&Plugin) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let silent = || {
            Error::new(
                Kind::Unavailable,
                "the cluster does not answer; see 'pulsar status'",
            )
        };
        let slot = self.lookups.take(LOOKUPS_MAX).ok_or_else(silent)?;
        let (sender, receiver) = mpsc::sync_channel(1);
        let plugin = self.clone();
        let run = move || {
            let _ = sender.send(work(&plugin));
            drop(slot);
        };
        std::thread::Builder::new()
            .spawn(run)
            .context(|| "cannot start a thread".into())?;
        receiver.recv_timeout(limit).map_err(|_| silent())?
    }

    /// A boot empties `run_dir`, and Docker may start before the daemon.
    fn names_file(&self) -> PathBuf {
        self.volumes.site.settings.with_file_name("docker-names")
    }

    fn saved_names(&self) -> Option<BTreeSet<String>> {
        let text = std::fs::read_to_string(self.names_file()).ok()?;
        Some(text.lines().map(String::from).collect())
    }

    /// Reads the names from the cluster, and saves them.
    pub(super) fn refresh_names(&self) -> Result<BTreeSet<String>> {
        let replicas = self.volumes.daemon.replicas();
        let _one = self.noting.lock();
        let saved = self.saved_names();
        let own = self.volumes.names(FS_NAME)?;
        let mut names = BTreeSet::from_iter(own.iter().map(Name::to_string));
        match replicas {
            Ok(replicas) => names.extend(replicas.into_iter().flat_map(|replica| replica.names)),
            // Any of these may be in the replica that does not answer.
            Err(_) => names.extend(saved.iter().flatten().cloned()),
        }

        if saved.as_ref() != Some(&names) {
            let text = String::from_iter(names.iter().map(|name| format!("{name}\n")));
            let _ = linux::files::replace(&self.names_file(), text.as_bytes(), 0o600);
        }
        Ok(names)
    }

    /// The volume of this site, or else its namesake from another site. The result may not exist.
    pub(super) fn resolve(&self, name: &Name) -> Result<Name> {
        if self.volumes.names(FS_NAME)?.contains(name) {
            return Ok(name.clone());
        }

        let mut replicas = self.volumes.daemon.replicas()?;
        replicas.retain(|replica| replica.names.iter().any(|known| known == name.name()));
        replicas.sort_by_key(|replica| !replica.is_promoted);
        match &replicas[..] {
            [] => Ok(name.clone()),
            [first, second, ..] if second.is_promoted => Err(invalid(format!(
                "both {} and {} have a volume {name}; choose one with 'pulsar volume clone \
                 FS:{name} {name}'",
                first.fs, second.fs
            ))),
            [first, ..] if first.is_promoted => Name::new(&first.fs, name.name()),
            [first, ..] => Err(invalid(format!(
                "the volume {name} is in the replica {0}; fail over with 'pulsar replicate promote \
                 {0}', or make an empty one with 'pulsar volume create {name}'",
                first.fs
            ))),
        }
    }

    pub(super) fn list(self: &Arc<Self>) -> Result<Value> {
        let names = self
            .within(LOOKUP_TIME_MAX, Plugin::refresh_names)
            .or_else(|error| self.saved_names().ok_or(error))?;
        let volumes = Vec::from_iter(names.iter().map(|name| json!({ "Name": name })));
        Ok(json!({ "Volumes": volumes }))
    }

    /// Without the cluster, the description of a known volume has only its name.
    pub(super) fn describe(self: &Arc<Self>, name: &Name) -> Result<Value> {
        let asked = name.clone();
        let error = match self.within(LOOKUP_TIME_MAX, move |plugin| plugin.look_up(&asked)) {
            Ok(volume) => return Ok(volume),
            Err(error) => error,
        };
        if error.kind == Kind::NotFound || !self.is_saved(name) {
            return Err(error);
        }
        Ok(json!({ "Name": name.name(), "Status": { "error": error.message } }))
    }

    fn is_saved(&self, name: &Name) -> bool {
        self.saved_names()
            .is_some_and(|names| names.contains(name.name()))
    }

    fn look_up(&self, asked: &Name) -> Result<Value> {
        if !self.is_saved(asked) {
            self.refresh_names()?;
        }
        let name = self.resolve(asked)?;
        let spec = self.volumes.spec(&name)?;
        let handle = Handle::Volume(name);

        // Docker shows the options of the last `create`, even if the volume was there before.
        let status = json!({
            "exclusive": spec.is_exclusive,
            "restart": !spec.never_restarts,
            "size_bytes": self.volumes.size(&handle)?,
        });
        let path = self.volumes.path(&handle)?;
        Ok(json!({ "Name": asked.name(), "Mountpoint": path, "Status": status }))
    }
}
