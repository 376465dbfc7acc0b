//! Mends the binds of this node, and restarts the containers that cannot recover by themselves.
//!
//! - After a stop of the daemon, open files are dead. The driver kills the containers from before.
//! - After an abort, the mount itself is dead. The driver binds again, and then kills the
//!   containers that have the dead mount.
//! - If another node has taken the volume, the driver takes the tenancy again, kills the
//!   containers, and then lifts the fence.
//! - If a late release has ended the tenancy, the driver takes it again.
//! - If a loss has blocked a program, the driver kills its container.
//!
//! Invariants:
//! - A fence is lifted only after all containers that have run behind it are gone.
//! - A record names its dead mount until the containers with that mount are killed. So a crash
//!   leaves none behind.
//! - A target that somebody has unmounted is never bound again. `rm -r` may be about to remove it.

pub(crate) mod containers;

use crate::binds::{self, BindLock, Client, Record, mounts};
use crate::store::{in_use, own_prefix};
use crate::{Bind, Blocked, Broken, Context, Error, Kind, Result, Trouble, Volumes, clock};
use containers::{Container, SUBPATHS};
use linux::look;
use linux::mounts::Mounted;
use rustix::fs::statfs;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a record of Docker lasts without a container. The start of a container can copy files
/// into the volume first.
pub(crate) const UNUSED_MAX: Duration = Duration::from_secs(600);

/// One look at all binds.
pub(crate) struct Round<'a> {
    volumes: &'a Volumes,
    broken: &'a Broken,
    table: Vec<Mounted>,
    records: Vec<Record>,
    /// Hears of each killed container, with the bind of its pod.
    tell: &'a dyn Fn(&Bind, &str),
    killed: BTreeSet<String>,
    troubles: BTreeSet<Trouble>,
}

impl<'a> Round<'a> {
    /// Mends what it can. Returns the volumes that stay broken.
    pub(crate) fn run(
        volumes: &'a Volumes,
        broken: &'a Broken,
        tell: &'a dyn Fn(&Bind, &str),
    ) -> Result<Vec<Trouble>> {
        // A record that is newer than the table would seem to have lost its mount.
        let records = volumes.records()?;
        let table = binds::table()?;
        let mut round = Round {
            volumes,
            broken,
            table,
            records,
            tell,
            killed: BTreeSet::new(),
            troubles: BTreeSet::new(),
        };
        round.end_unused()?;
        round.release_unused();

        if !broken.is_restoring {
            round.take_missing();
            round.regain();
            round.bind_again()?;
            round.kill_stopped()?;
            round.kill_blocked()?;
        }
        Ok(round.troubles.into_iter().collect())
    }

    /// Locks the bind of a record, unless the record has changed since the round began.
    fn bind_lock(&self, record: &Record) -> Option<BindLock<'a>> {
        let volumes = self.volumes;
        volumes.try_lock_bind(&record.user).filter(|_| {
            volumes
                .record(&record.user)
                .is_ok_and(|now| now.as_ref() == Some(record))
        })
    }

    fn complain(&mut self, record: &Record, error: &Error) {
        let handle = &record.bind.handle;
        self.troubles.insert(Trouble {
            text: format!("the users of {handle} get errors: {error}"),
            volume: Some(handle.to_string()),
        });
    }

    fn end_unused(&mut self) -> Result<()> {
        let now = clock::now();
        let is_suspect = |record: &&Record| match record.expires {
            Some(expires) => expires <= now,
            None => mounts::on(&self.table, &record.bind.target)
                .next()
                .is_none(),
        };
        let suspects = Vec::from_iter(self.records.iter().filter(is_suspect).cloned());
        let containers = containers::namespaces(&suspects)?;
        for record in suspects {
            let Some(bind_lock) = self.bind_lock(&record) else {
                continue;
            };
            // A shutdown unmounts the binds early, and then finds the containers by their records.
            let is_needed = record.tenancy.is_some() || record.client == Client::Kubernetes;
            if is_needed && containers.iter().any(|container| container.uses(&record)) {
                // Zero marks a record that Docker has given up, and that only waits for its
                // container.
                if record.expires.is_some_and(|expires| !expires.is_zero()) {
                    self.volumes.note(&Record {
                        expires: Some(now + UNUSED_MAX),
                        ..record
                    })?;
                }
            } else if record.expires.is_some()
                || mounts::on(&binds::table()?, &record.bind.target)
                    .next()
                    .is_none()
            {
                self.volumes.end(&record, &bind_lock)?;
            }
        }

        self.records = self.volumes.records()?;
        Ok(())
    }

    /// Releases the tenancies whose binds or commands have ended while the daemon could not.
    fn release_unused(&self) {
        let Volumes { daemon, .. } = self.volumes;
        let own = own_prefix();
        let is_ours = |user: &str| Client::of(user).is_some() || user.starts_with(&own);
        let live = self.broken.live.iter().map(|(fs, _)| fs);
        let fenced = self.broken.fenced.iter().map(|(fs, _)| fs);

        for fs in BTreeSet::from_iter(live.chain(fenced)) {
            let all = daemon.tenancies(fs).unwrap_or_default();
            for tenancy in all
                .iter()
                .filter(|tenancy| tenancy.is_here && is_ours(&tenancy.user))
            {
                // A bind may have begun since the round read the records. So look again, under its
                // lock.
                let has_record = self
                    .records
                    .iter()
                    .any(|record| record.user == tenancy.user);
                if !has_record
                    && let Some(_bind_lock) = self.volumes.try_lock_bind(&tenancy.user)
                    && self.volumes.record(&tenancy.user) == Ok(None)
                {
                    let _ = daemon.release(fs, &tenancy.user);
                }
            }
        }
    }

    /// A release that has failed can still take effect after the next bind of its user. Nothing
    /// would keep other nodes out then.
    fn take_missing(&mut self) {
        let daemon = &self.volumes.daemon;
        let is_bound = |record: &&Record| match record.client {
            Client::Kubernetes => mounts::on(&self.table, &record.bind.target)
                .next()
                .is_some(),
            client => client == Client::Docker,
        };
        let tenants = Vec::from_iter(
            self.records
                .iter()
                .filter(is_bound)
                .filter_map(|record| Some((record, record.tenancy?))),
        );

        for fs in BTreeSet::from_iter(tenants.iter().map(|(record, _)| record.bind.handle.fs())) {
            let Ok(all) = daemon.tenancies(fs) else {
                continue;
            };

            let here = all.iter().filter(|tenancy| tenancy.is_here);
            let users = BTreeSet::from_iter(here.map(|tenancy| &tenancy.user));
            for (record, dir) in &tenants {
                if record.bind.handle.fs() != fs || users.contains(&record.user) {
                    continue;
                }
                let Some(_bind_lock) = self.bind_lock(record) else {
                    continue;
                };
                let handle = &record.bind.handle;
                let error = match daemon.take(fs, *dir, &record.user, record.bind.access, None) {
                    Ok(grant) if grant.in_the_way.is_empty() => continue,
                    Ok(grant) => in_use(handle, &grant.in_the_way),
                    Err(error) => error,
                };
                self.troubles.insert(Trouble {
                    text: format!("the users of {handle} keep no other node out: {error}"),
                    volume: Some(handle.to_string()),
                });
            }
        }
    }

    /// Whether all binds of a container's volumes allow its restart.
    fn may_restart(&self, container: &Container) -> bool {
        let used = Vec::from_iter(
            self.records
                .iter()
                .filter(|record| record.client != Client::Mount && container.uses(record)),
        );
        !used.is_empty() && used.iter().all(|record| record.bind.restarts)
    }

    fn kill(&mut self, container: &Container, record: &Record, why: &str) {
        container.kill();
        if self.killed.insert(container.id.clone()) {
            let text = format!(
                "killed the container {:.12} with the volume {}, because {why}",
                container.id, record.bind.handle
            );
            self.volumes.daemon.event(true, &text);
            let is_own =
                |own: &&Record| container.uses(own) && container.is_in_pod_of(&own.bind.target);
            if let Some(own) = self.records.iter().find(is_own) {
                (self.tell)(&own.bind, why);
            }
        }
    }

    fn regain(&mut self) {
        let is_fenced = |record: &&Record| {
            self.broken
                .fenced
                .iter()
                .any(|(_, user)| *user == record.user)
        };
        for record in Vec::from_iter(self.records.iter().filter(is_fenced).cloned()) {
            let Some(_bind_lock) = self.bind_lock(&record) else {
                continue;
            };
            let Some(dir) = record.tenancy else {
                continue;
            };
            if let Err(error) = self.regain_one(&record, dir) {
                self.complain(&record, &error);
            }
        }
    }

    fn regain_one(&mut self, record: &Record, dir: u64) -> Result<()> {
        let daemon = &self.volumes.daemon;
        let Bind { handle, access, .. } = &record.bind;
        let users = || -> Result<Vec<Container>> {
            let mut found = containers::find(std::slice::from_ref(record))?;
            found.retain(|container| container.uses(record));
            Ok(found)
        };
        if containers::has_unknown_user(record)?
            || !users()?.iter().all(|container| self.may_restart(container))
        {
            return Err(Error::new(
                Kind::InUse,
                "another node has used the volume; stop its containers here",
            ));
        }

        if self.volumes.open(handle)?.dir.ino().ok() != Some(dir) {
            return Err(Error::new(
                Kind::NotFound,
                "another node has replaced the volume; stop its containers here",
            ));
        }

        let grant = daemon.take(handle.fs(), dir, &record.user, *access, None)?;
        if !grant.in_the_way.is_empty() {
            return Err(in_use(handle, &grant.in_the_way));
        }

        // A container that starts from now on sees all that the other node has written.
        let users = users()?;
        for container in &users {
            self.kill(
                container,
                record,
                "another node has used the volume meanwhile",
            )
        }

        if !containers::end(&users) {
            return Err(Error::new(Kind::Busy, "a container survives SIGKILL"));
        }
        daemon.lift(handle.fs(), dir, &record.user)
    }

    fn bind_again(&mut self) -> Result<()> {
        let is_live = |record: &&Record| {
            self.broken
                .live
                .iter()
                .any(|(_, device)| *device == record.device())
        };
        let mut dead = Vec::from_iter(
            self.records
                .iter()
                .filter(|record| !is_live(record))
                .cloned(),
        );
        if dead.is_empty() {
            return Ok(());
        }

        let containers = containers::find(&dead)?;
        // A mount that the daemon has continued since its answer must not cost a restart.
        dead.retain(|record| !self.still_answers(record, &containers));

        let mut moved = Vec::new();
        for record in dead {
            let Some(bind_lock) = self.bind_lock(&record) else {
                continue;
            };
            match self.bind_one(&record) {
                Ok(new) => moved.push((record, new, bind_lock)),
                Err(error) => self.complain(&record, &error),
            }
        }

        for (old, new, _bind_lock) in moved {
            let mut is_done = true;
            for container in containers.iter().filter(|container| container.uses(&old)) {
                if self.may_restart(container) {
                    self.kill(container, &old, "its mount has ended with pulsard");
                } else if old.client != Client::Mount {
                    self.complain(
                        &old,
                        &Error::new(
                            Kind::Failed,
                            "their mount has ended with pulsard; restart them",
                        ),
                    );
                    is_done = false;
                }
            }

            if is_done {
                self.volumes.note(&new)?;
            }
        }

        Ok(())
    }

    /// Whether the mount of a record answers, on its target or else inside a container.
    fn still_answers(&self, record: &Record, containers: &[Container]) -> bool {
        let is_covered = |mount: &Mounted| {
            self.table
                .iter()
                .any(|above| above.ids.1 == mount.ids.0 && above.dir == mount.dir)
        };
        let on_target = self
            .table
            .iter()
            .find(|mount| mount.dir == record.bind.target && record.is_shown_by(mount));

        let path = match on_target {
            Some(mount) if !is_covered(mount) => Some(mount.dir.clone()),
            _ => containers
                .iter()
                .find_map(|container| Some(container.path_of(container.mount_of(record)?))),
        };
        path.is_some_and(|path| statfs(&path).is_ok())
    }

    /// Replaces the dead mounts of a record on this machine. Returns its next state.
    fn bind_one(&self, record: &Record) -> Result<Record> {
        let opened = self.volumes.open(&record.bind.handle)?;
        if record
            .tenancy
            .is_some_and(|dir| opened.dir.ino().ok() != Some(dir))
        {
            return Err(Error::new(
                Kind::NotFound,
                "another node has replaced the volume; stop its containers here",
            ));
        }

        let mut new = record.moved_to(&opened);
        let table = binds::table()?;
        let top = linux::mounts::visible(
            Vec::from_iter(mounts::on(&table, &record.bind.target).cloned()),
            &record.bind.target,
        );
        if top.is_some_and(|top| top.device != new.device() && !record.was_above(&top)) {
            // While the target is dead, the kubelet makes no new ones.
            remove_subpaths(&record.bind.target);
            new.replace(&opened)?;
            // The record keeps its dead mount for as long as a container has that.
            self.volumes.note(&Record {
                below: new.below,
                ..record.clone()
            })?;
        }

        // The kubelet binds these again when it starts the container, but fails at a dead one.
        let is_part = |mount: &&Mounted| {
            record.is_shown_by(mount) && mount.dir.iter().any(|step| step == SUBPATHS)
        };
        if new.device != record.device {
            for part in table.iter().filter(is_part) {
                mounts::detach(&part.dir).context(|| format!("cannot unmount {:?}", part.dir))?;
            }
        }
        Ok(new)
    }

    /// Kills the containers that have run while their mount returned errors.
    fn kill_stopped(&mut self) -> Result<()> {
        let broken = self.broken;
        for &(device, resumed_at) in &broken.resumed {
            // A restart does not help behind a fence.
            let is_struck = |record: &&Record| {
                record.device() == device
                    && record.client != Client::Mount
                    && broken.fenced.iter().all(|(_, user)| *user != record.user)
            };
            let struck = Vec::from_iter(self.records.iter().filter(is_struck).cloned());

            for container in containers::find(&struck)? {
                let record = struck.iter().find(|record| container.uses(record));
                let Some(record) = record.filter(|_| container.ran_at(resumed_at)) else {
                    continue;
                };
                if self.may_restart(&container) {
                    self.kill(&container, record, "its mount has ended with pulsard");
                } else {
                    let text = "their mount has ended with pulsard; restart them";
                    self.complain(record, &Error::new(Kind::Failed, text));
                }
            }
        }

        Ok(())
    }

    fn kill_blocked(&mut self) -> Result<()> {
        let now = clock::now();
        let broken = self.broken;
        let is_struck = |record: &&Record| {
            broken
                .blocked
                .iter()
                .any(|(fs, _)| fs == record.bind.handle.fs())
        };

        // A restart does not help behind a fence.
        let is_fenced =
            |record: &Record| broken.fenced.iter().any(|(_, user)| *user == record.user);
        let struck = Vec::from_iter(
            self.records
                .iter()
                .filter(is_struck)
                .filter(|record| record.client != Client::Mount)
                .cloned(),
        );
        for container in containers::find(&struck)? {
            let is_meant = |blocked: &Blocked| match blocked {
                Blocked::Process { pid, .. } => container.processes.contains(pid),
                Blocked::Group { path, age } => {
                    containers::id_in(path) == Some(&container.id)
                        && container.ran_at(now.saturating_sub(*age))
                }
            };
            let is_blocked = |record: &&Record| {
                container.uses(record)
                    && broken
                        .blocked
                        .iter()
                        .any(|(fs, blocked)| fs == record.bind.handle.fs() && is_meant(blocked))
            };

            match struck
                .iter()
                .find(is_blocked)
                .filter(|record| !is_fenced(record))
            {
                Some(record) if self.may_restart(&container) => {
                    self.kill(&container, record, "it has lost data or a lock")
                }
                Some(record) => self.complain(
                    record,
                    &Error::new(Kind::Failed, "they have lost data or a lock; restart them"),
                ),
                None => {}
            }
        }

        Ok(())
    }
}

/// Removes the points on which the kubelet has bound parts of a pod's volume. That also ends the
/// binds that this process cannot see, because the kubelet has a mount namespace of its own. It
/// never enters such a point.
fn remove_subpaths(target: &Path) {
    let entries = |dir: PathBuf| {
        // A point that this misses stays until its pod ends.
        let listed = look::patiently(|| look::list(&dir)).unwrap_or_default();
        listed.into_iter().map(|entry| entry.path())
    };

    let Some(volume) = target.parent().and_then(Path::file_name) else {
        return;
    };
    // The target is `POD/volumes/kubernetes.io~csi/VOLUME/mount`.
    let Some(pod) = target.ancestors().nth(4) else {
        return;
    };

    for point in entries(pod.join(SUBPATHS).join(volume)).flat_map(entries) {
        let _ = std::fs::remove_dir(&point).or_else(|_| std::fs::remove_file(&point));
    }
}

#[cfg(test)]
mod tests;
