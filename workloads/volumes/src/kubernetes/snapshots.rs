//! Serves VolumeSnapshots. Kubernetes' snapshot controller makes a VolumeSnapshotContent for each,
//! and this module fills that.
//!
//! A snapshot covers only its own volume. But a file system has few snapshots, so a large group of
//! contents that wait together shares one of the whole file system. The users of a snapshot are the
//! contents and the PersistentVolumes that name it.
//!
//! Invariants:
//! - A content names its snapshot before that exists, so a crash leaves no snapshot without a user.
//! - Only the deletion of its last user deletes a snapshot. So a rebuilt Kubernetes, which knows no
//!   users, deletes none.

use super::api::{NOT_FOUND, escape, unless};
use super::objects::{CONTENTS, Object, SNAPSHOT_GROUP, VOLUMES, handle_of, is_reclaimed, path_in};
use super::queue::Task;
use super::{DRIVER, Driver, invalid};
use crate::error::if_found;
use crate::names::digest;
use crate::{Handle, Result, Snapshot};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// The snapshot controller adds this, and leaves its removal to the driver.
pub(super) const FINALIZER: &str =
    "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// The snapshot controller sets this when it agrees to a deletion.
pub(super) const BEING_DELETED: &str =
    "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
/// The names of the driver's own snapshots begin with this.
const PREFIX: &str = "kubernetes-";
/// The name of a snapshot for a single volume ends with this. Others may have further volumes as
/// their users, so they must cover all.
const OWN: &str = "-own";
/// The tag of the hold while a snapshot has users.
const USED: &str = "kubernetes";
/// The tag of a hold that only an administrator ends.
const RETAINED: &str = "retained";
/// A snapshot can have eight holds. From this number on, further volumes share [`RETAINED`].
const HOLDS_MAX: usize = 6;
const TAG_BYTES_MAX: usize = 64;
/// The rest of a file system's 250 snapshots stays for schedules and clones.
const SNAPSHOTS_MAX: usize = 200;
/// A group shares one snapshot if its own ones would take a file system beyond this number.
const UNSHARED_MAX: usize = SNAPSHOTS_MAX / 2;

/// The contents that wait together, and have no snapshot yet.
#[derive(Default)]
struct Group {
    /// Another group has another hash, so no content gets a snapshot from before its request.
    hasher: DefaultHasher,
    /// The handles of their volumes, by file system.
    volumes: BTreeMap<String, BTreeSet<String>>,
    /// The file systems in which they share one snapshot.
    sharing: BTreeSet<String>,
}

impl Group {
    /// The name of the snapshot for one of its volumes.
    fn name_for(&self, source: &Handle) -> String {
        let mut hasher = self.hasher.clone();
        if self.sharing.contains(source.fs()) {
            return format!("{PREFIX}{:016x}", hasher.finish());
        }
        source.to_string().hash(&mut hasher);
        format!("{PREFIX}{:016x}{OWN}", hasher.finish())
    }
}

fn is_leaving(content: &Value) -> bool {
    content.is_deleted()
        && (!content.annotation(BEING_DELETED).is_empty()
            || content.text("/spec/volumeSnapshotRef/uid").is_empty())
}

fn is_ready(content: &Value) -> bool {
    content["status"]["readyToUse"] == true
}

/// Whether an administrator has written it for a snapshot that exists.
fn is_imported(content: &Value) -> bool {
    !content.text("/spec/source/snapshotHandle").is_empty()
}

/// The snapshot that a content names.
fn past_of(content: &Value) -> Option<Handle> {
    let path = if is_imported(content) {
        "/spec/source/snapshotHandle"
    } else {
        "/status/snapshotHandle"
    };
    content
        .text(path)
        .parse()
        .ok()
        .filter(|past: &Handle| past.snapshot().is_some() && content.text("/spec/driver") == DRIVER)
}

/// The tag of the hold that keeps a snapshot for one of its volumes.
fn retained_tag(past: &Handle) -> String {
    match past {
        Handle::Past(name, _) if RETAINED.len() + name.name().len() < TAG_BYTES_MAX => {
            format!("{RETAINED}-{}", name.name())
        }
        _ => format!("{RETAINED}-{}", digest(past.to_string().as_bytes())),
    }
}

fn is_same_snapshot(past: &Handle, other: Option<Handle>) -> bool {
    other.is_some_and(|other| other.fs() == past.fs() && other.snapshot() == past.snapshot())
}

pub(super) fn need(content: &Value) -> Option<Task> {
    let has_work = if is_leaving(content) {
        content.has_finalizer(FINALIZER)
    } else {
        !content.is_deleted() && !is_ready(content)
    };
    (content.text("/spec/driver") == DRIVER && has_work).then_some(Task::Snapshots)
}

impl Driver {
    pub(super) fn tend_snapshots(&self) -> Result<()> {
        let mut contents = Vec::new();
        self.api.list(CONTENTS, &mut |content| {
            contents.extend(need(content).map(|_| content.clone()))
        })?;

        let (mut leaving, waiting): (Vec<_>, Vec<_>) = contents.into_iter().partition(is_leaving);
        // An import has the last word on its snapshot.
        leaving.sort_by_key(is_imported);

        let group = self.group_of(&waiting);
        let mut result = Ok(());

        // An import must meet the content from which it takes a snapshot over.
        let (imports, requests): (Vec<_>, Vec<_>) = waiting.into_iter().partition(is_imported);
        for content in imports {
            result = result.and(self.serve_content(content, &group));
        }
        for content in &leaving {
            result =
                result.and(self.warn(content, "SnapshotDeleteError", self.end_content(content)));
        }
        for content in requests {
            result = result.and(self.serve_content(content, &group));
        }

        result
    }

    fn group_of(&self, waiting: &[Value]) -> Group {
        let mut group = Group::default();
        for content in waiting.iter().filter(|content| past_of(content).is_none()) {
            content.uid().hash(&mut group.hasher);
            if let Ok(source) = content.text("/spec/source/volumeHandle").parse::<Handle>() {
                let volumes = group.volumes.entry(source.fs().into()).or_default();
                volumes.insert(source.to_string());
            }
        }

        for (fs, volumes) in &group.volumes {
            // If the daemon does not answer, the snapshot itself reports that.
            let existing = || self.volumes.daemon.snapshots(fs).map_or(0, |all| all.len());
            if volumes.len() > 1 && existing() + volumes.len() > UNSHARED_MAX {
                group.sharing.insert(fs.clone());
            }
        }
        group
    }

    fn serve_content(&self, mut content: Value, group: &Group) -> Result<()> {
        let done = self
            .name_snapshot(&mut content, group)
            .and_then(|past| self.fill_content(&content, &past));
        if let Err(error) = &done
            && content.text("/status/error/message") != error.message
        {
            // The snapshot controller shows this in the VolumeSnapshot.
            let status = json!({"readyToUse": false, "error": {"message": error.message}});
            let _ = self.set_status(&content, status);
        }
        self.warn(&content, "SnapshotCreationFailed", done)
    }

    fn set_status(&self, content: &Value, status: Value) -> Result<Value> {
        let patch = json!({"metadata": {"uid": content.uid()}, "status": status});
        Ok(self
            .api
            .patch(&format!("{}/status", path_in(CONTENTS, content)), &patch)?)
    }

    fn set_finalizer(&self, content: &Value, has_it: bool) -> super::api::Answer<Value> {
        let mut all = content.texts("/metadata/finalizers");
        all.retain(|finalizer| finalizer != FINALIZER);
        if has_it {
            all.push(FINALIZER.into());
        }
        self.api.patch(
            &path_in(CONTENTS, content),
            &json!({"metadata": {"resourceVersion": content.version(), "finalizers": all}}),
        )
    }

    fn name_snapshot(&self, content: &mut Value, group: &Group) -> Result<Handle> {
        if !content.has_finalizer(FINALIZER) {
            *content = self.set_finalizer(content, true)?;
        }
        if let Some(past) = past_of(content) {
            return Ok(past);
        }
        if is_imported(content) {
            return invalid("the snapshotHandle names no snapshot; write VOLUME@SNAPSHOT");
        }

        let source: Handle = content.text("/spec/source/volumeHandle").parse()?;
        if source.snapshot().is_some() {
            return invalid(format!("{source} is a snapshot already"));
        }

        let past = source.at(&group.name_for(&source));
        *content = self.set_status(
            content,
            json!({"snapshotHandle": past, "readyToUse": false}),
        )?;
        Ok(past)
    }

    fn fill_content(&self, content: &Value, past: &Handle) -> Result<()> {
        let _users = self.snapshot_users.lock();
        let daemon = &self.volumes.daemon;
        let fs = past.fs();
        let name = past.snapshot().unwrap_or_default();
        if !is_imported(content) && self.snapshot(past)?.is_none() {
            if daemon.snapshots(fs)?.len() >= SNAPSHOTS_MAX {
                return invalid(format!(
                    "{fs} has {SNAPSHOTS_MAX} snapshots; delete some, or use a class with another \
                     file system"
                ));
            }
            let only = name.ends_with(OWN).then(|| past.live_path());
            daemon.take_snapshot(fs, name, only.as_deref())?;
        }

        let size = self
            .volumes
            .open(past)?
            .spec
            .and_then(|spec| spec.size_bytes);
        if is_imported(content) && name.starts_with(PREFIX) && self.has_unknown_users(past)? {
            daemon.hold_snapshot(fs, name, RETAINED, true)?;
        }
        daemon.hold_snapshot(fs, name, USED, true)?;

        let taken_ns = self
            .snapshot(past)?
            .map(|snapshot| snapshot.taken_s * 1_000_000_000);
        let status = json!({
            "snapshotHandle": past,
            "readyToUse": true,
            "creationTime": taken_ns,
            "restoreSize": size,
            "error": null,
        });
        self.set_status(content, status).map(drop)
    }

    fn end_content(&self, content: &Value) -> Result<()> {
        if let Some(past) = past_of(content) {
            if content.text("/spec/deletionPolicy") != "Delete" {
                self.retain(&past)?;
            } else if is_imported(content) {
                self.end_retention(&past)?;
            }
            self.leave_snapshot_as(content.uid(), &past)?;
        }
        Ok(unless(NOT_FOUND, self.set_finalizer(content, false)).map(drop)?)
    }

    /// Whether a snapshot is in use, but not by this Kubernetes. An earlier one has had its users.
    fn has_unknown_users(&self, past: &Handle) -> Result<bool> {
        let holds = self.snapshot(past)?.unwrap_or_default().holds;
        if !holds.iter().any(|tag| tag == USED) {
            return Ok(false);
        }

        let mut is_known = false;
        self.api.list(CONTENTS, &mut |content| {
            is_known |= is_ready(content) && is_same_snapshot(past, past_of(content));
        })?;
        self.api.list(VOLUMES, &mut |volume| {
            is_known |= is_same_snapshot(past, handle_of(volume));
        })?;
        Ok(!is_known)
    }

    /// Keeps a snapshot for a content that leaves with the policy `Retain`.
    fn retain(&self, past: &Handle) -> Result<()> {
        let Some(Snapshot { name, holds, .. }) = self.snapshot(past)? else {
            return Ok(());
        };

        // Velero's data mover hands the snapshot to an imported content, whose policy then decides.
        let mut has_heir = false;
        self.api.list(CONTENTS, &mut |other| {
            has_heir |=
                is_imported(other) && !is_leaving(other) && past_of(other).as_ref() == Some(past);
        })?;
        let own_tag = retained_tag(past);
        if has_heir || holds.contains(&own_tag) {
            return Ok(());
        }

        let tag = if holds.len() < HOLDS_MAX {
            &own_tag
        } else {
            RETAINED
        };
        self.volumes
            .daemon
            .hold_snapshot(past.fs(), &name, tag, true)
    }

    /// A backup program deletes a retained snapshot by importing it with the policy `Delete`.
    fn end_retention(&self, past: &Handle) -> Result<()> {
        let tag = retained_tag(past);
        if let Some(Snapshot { name, holds, .. }) = self.snapshot(past)?
            && holds.contains(&tag)
        {
            self.volumes
                .daemon
                .hold_snapshot(past.fs(), &name, &tag, false)?;
        }
        Ok(())
    }

    fn snapshot(&self, past: &Handle) -> Result<Option<Snapshot>> {
        let all = if_found(self.volumes.daemon.snapshots(past.fs()))?.unwrap_or_default();
        Ok(all
            .into_iter()
            .find(|snapshot| Some(&*snapshot.name) == past.snapshot()))
    }

    /// Ends the use of a snapshot by a PersistentVolume.
    pub(super) fn leave_snapshot(&self, past: &Handle) -> Result<()> {
        // Without the right to list the contents, the driver cannot know the last user.
        if self.has_snapshots {
            self.leave_snapshot_as("", past)
        } else {
            Ok(())
        }
    }

    /// Users that leave too do not count. Otherwise two of them could leave the snapshot to each
    /// other.
    fn leave_snapshot_as(&self, uid: &str, past: &Handle) -> Result<()> {
        let _users = self.snapshot_users.lock();
        let mut is_used = false;
        let is_same = |other| is_same_snapshot(past, other);
        let stays = |content: &Value| {
            content.uid() != uid
                && !(is_leaving(content) && content.text("/spec/deletionPolicy") == "Delete")
        };

        self.api.list(CONTENTS, &mut |content| {
            is_used |= is_same(past_of(content)) && stays(content)
        })?;
        if !is_used {
            self.api.list(VOLUMES, &mut |volume| {
                is_used |= is_same(handle_of(volume)) && !is_reclaimed(volume)
            })?;
        }

        let Some(Snapshot { name, holds, .. }) = self.snapshot(past)?.filter(|_| !is_used) else {
            return Ok(());
        };

        if holds.iter().any(|tag| tag == USED) {
            self.volumes
                .daemon
                .hold_snapshot(past.fs(), &name, USED, false)?;
        }

        if name.starts_with(PREFIX) && holds.iter().all(|tag| tag == USED) {
            self.volumes.daemon.delete_snapshot(past.fs(), &name)?;
        }
        Ok(())
    }

    /// The handle and the size of a VolumeSnapshot.
    pub(super) fn snapshot_source(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<(Handle, Option<u64>)> {
        let path = format!(
            "/apis/{SNAPSHOT_GROUP}/v1/namespaces/{}/volumesnapshots/{}",
            escape(namespace),
            escape(name)
        );
        let snapshot = self.api.get(&path)?.unwrap_or_default();
        let content = self
            .api
            .find(
                CONTENTS,
                snapshot.text("/status/boundVolumeSnapshotContentName"),
            )?
            .unwrap_or_default();

        // Anybody can write a content's name into a VolumeSnapshot, so both must agree.
        let is_bound = !snapshot.uid().is_empty()
            && content.text("/spec/volumeSnapshotRef/uid") == snapshot.uid();
        match past_of(&content) {
            Some(past) if is_bound && is_ready(&content) && !is_leaving(&content) => {
                Ok((past, content["status"]["restoreSize"].as_u64()))
            }
            _ => invalid(format!(
                "the source {name:?} is no VolumeSnapshot of Pulsar that is ready"
            )),
        }
    }
}
