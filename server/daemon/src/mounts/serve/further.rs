//! The further mounts of a connection. They share the kernel's cache with its first mount.
//!
//! The rest of the daemon knows a connection by its first mount. If a user unmounts that, a further
//! one takes its place in the record.
//!
//! Invariant: a further mount has the device of its connection, which links the two.
//!
//! Excludes: the system calls (`fuse::SharedMount`), which the mount helper makes.

use super::Served;
use crate::mounts::record::{ELSEWHERE, file};
use crate::mounts::restore::binds::{self, Bind, Manner, Namespace};
use crate::mounts::table::{self, DIRSYNC, MountOptions};
use crate::mounts::{Mounts, Record, Remembered, State, utab};
use failure::{Context, Outcome, bail};
use linux::Device;
use linux::mounts::Mounted;
use reports::answer::Answer;
use serde::{Deserialize, Serialize};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often a new mount looks whether the daemon has restored the earlier ones.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long one look for unmounts waits for another, whose path may lead through a hanging mount.
const TURN_MAX: Duration = Duration::from_secs(1);

/// A further mount in the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::mounts) struct Further {
    pub mounted: Remembered,
    /// Whether it lies in another mount namespace than the daemon.
    pub is_elsewhere: bool,
}

impl Further {
    fn belongs_to(&self, first: &Remembered) -> bool {
        let are_both_elsewhere = self.is_elsewhere && first.device == ELSEWHERE;
        self.mounted.shares_cache_with(first) || are_both_elsewhere && self.mounted.fs == first.fs
    }
}

impl Remembered {
    /// Whether both entries have one connection.
    pub(in crate::mounts) fn shares_cache_with(&self, other: &Remembered) -> bool {
        self.fs == other.fs && self.device == other.device && Device::parse(&self.device).is_some()
    }

    pub(in crate::mounts) fn find_in<'a>(&self, table: &'a [Mounted]) -> Option<&'a Mounted> {
        table
            .iter()
            .find(|there| there.dir == self.dir && self.is(there))
    }

    fn is_in_any(&self, namespaces: &[Namespace]) -> bool {
        namespaces
            .iter()
            .any(|namespace| self.find_in(&namespace.mounts).is_some())
    }

    pub(in crate::mounts) fn opens_devices(&self) -> bool {
        MountOptions::parse(&self.options, true).is_ok_and(|options| options.parsed.opens_devices())
    }

    fn has_dirsync(&self) -> bool {
        MountOptions::parse(&self.options, true).is_ok_and(|options| options.parsed.is_dirsync)
    }
}

/// The mounts of this namespace. A table that changes during a look can hide a mount, so this joins
/// two looks.
pub(in crate::mounts) fn own_table() -> Outcome<Vec<Mounted>> {
    Ok([table::mounted()?, table::mounted()?].concat())
}

/// Whether another mount lies on this one, or on a directory above it.
pub(in crate::mounts) fn is_hidden(mount: &Mounted, all: &[Mounted]) -> bool {
    let mut below = mount;
    for _ in all {
        let covers = |other: &Mounted| {
            let is_sibling = other.ids.1 == below.ids.1 && other.ids.0 != below.ids.1;
            is_sibling && other.dir != below.dir && below.dir.starts_with(&other.dir)
        };
        if all.iter().any(covers) {
            return true;
        }
        match all.iter().find(|parent| parent.ids.0 == below.ids.1) {
            Some(parent) if parent.ids != below.ids => below = parent,
            _ => break,
        }
    }

    all.iter()
        .any(|above| above.ids.1 == mount.ids.0 && above.dir == mount.dir)
}

impl State {
    /// The further mounts of a connection.
    pub(in crate::mounts) fn further_of(&self, first: &Remembered) -> Vec<&Further> {
        Vec::from_iter(self.further.iter().filter(|own| own.belongs_to(first)))
    }

    /// The first and the further mounts of all connections that the daemon serves.
    pub(in crate::mounts) fn served(&self) -> Vec<(&Remembered, &Served)> {
        let mut all = Vec::new();
        for (first, served) in self.live.values() {
            all.push((first, &**served));
            for further in self.further_of(first) {
                all.push((&further.mounted, &**served));
            }
        }
        all
    }

    /// Like `served`, without the mounts of file servers.
    pub(in crate::mounts) fn listed(&self) -> Vec<(&Remembered, &Served)> {
        let mut all = self.served();
        all.retain(|(mounted, _)| !mounted.source().has_border);
        all
    }

    /// Tells a connection of its present mounts.
    pub(in crate::mounts) fn update_connection(&mut self, id: u64) {
        self.spread_dirsync(id);
        let Some((first, served)) = self.live.get(&id) else {
            return;
        };

        let mut dirs = vec![first.dir.clone()];
        let mut opens_devices = first.opens_devices();
        for further in self.further_of(first) {
            opens_devices |= further.mounted.opens_devices();
            if !further.is_elsewhere {
                dirs.push(further.mounted.dir.clone());
            }
        }

        // A container can keep a mount that opens devices, so an unmount does not reset this.
        served
            .opens_devices
            .fetch_or(opens_devices, Ordering::Relaxed);
        served.set_directories(dirs);
    }

    /// Gives the option `dirsync` to a connection and to all its mounts, if any of them has it.
    ///
    /// A request does not say through which mount it has come. As on a local file system, the
    /// option lasts until the last unmount, because a bind or an open file can outlive the mount
    /// that has brought it. The next daemon finds it in the record, whichever mounts are left.
    pub(super) fn spread_dirsync(&mut self, id: u64) {
        let Some((first, served)) = self.live.get_mut(&id) else {
            return;
        };
        let further = self.further.iter_mut().filter(|own| own.belongs_to(first));
        let mut mounts = Vec::from_iter(further.map(|own| &mut own.mounted));
        mounts.push(first);
        if !served.is_dirsync() && !mounts.iter().any(|mounted| mounted.has_dirsync()) {
            return;
        }

        served.is_dirsync.store(true, Ordering::Relaxed);
        for mounted in mounts {
            if !mounted.has_dirsync() {
                mounted.options.push(DIRSYNC.into());
            }
        }
    }

    /// Removes and returns a further mount that can take the place of the first one.
    fn take_heir(
        &mut self,
        first: &Remembered,
        is_fit: impl Fn(&Remembered) -> bool,
    ) -> Option<Remembered> {
        let at = self
            .further
            .iter()
            .position(|own| !own.is_elsewhere && own.belongs_to(first) && is_fit(&own.mounted))?;
        Some(self.further.remove(at).mounted)
    }
}

impl Mounts {
    /// Joins a new descriptor of /dev/fuse to a connection of a file system, if there is one.
    pub(crate) async fn share(&self, fs: &str, fuse: OwnedFd) -> Outcome<Answer> {
        // A `sync` that waits for a majority locks the superblock. No signal would end the helper's
        // wait for that lock.
        let is_served = || {
            self.state
                .lock()
                .live
                .values()
                .any(|(first, _)| first.fs == fs)
        };
        while !self.node.cluster().lease_valid() && is_served() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        self.until_restored(fs).await;
        self.follow_unmounts();
        let mut live = Vec::from_iter(self.state.lock().live.clone());
        live.retain(|(_, (first, _))| first.fs == fs && !first.source().has_border);
        // A node that leaves refuses the mount in the helper's next request.
        if live.is_empty() || self.node.members.is_leaving() {
            return Ok(Answer::done(""));
        }

        // Programs most likely use a visible, writable mount, so its connection sorts last.
        let table = own_table()?;
        live.sort_by_key(|(_, (first, _))| first.find_in(&table).map(|there| !there.has("ro")));

        let (fs_id, opened) = self.node.mounts.filesystem(fs).await?;
        let holds = self.holds().await;
        for (id, (_, served)) in live.iter().rev() {
            let Some(hold) = holds.get(id) else { continue };
            if hold.mount_state.shows_other_than(fs_id, opened.root()) {
                continue;
            }

            let joined = !fuse::is_disconnected(&hold.fuse)
                && fuse::join_connection(&fuse, &hold.fuse).is_ok();
            if joined {
                return Ok(Answer::Connection {
                    id: hold.mount_state.id(),
                    child: served.open_hidden_root(),
                });
            }
        }
        Ok(Answer::done(""))
    }

    /// Waits for the mounts of a file system that the daemon is about to bring back.
    async fn until_restored(&self, fs: &str) {
        // A daemon that has just started has not read its record yet.
        let is_recorded = || {
            let record = Record::read(&self.file).unwrap_or_default();
            record.mounts.iter().any(|mounted| mounted.fs == fs)
        };
        let is_pending = || {
            let state = self.state.lock();
            let is_restoring = !state.has_restored || state.aborts_pending > 0;
            is_restoring && state.live.values().all(|(first, _)| first.fs != fs)
        };
        while is_pending() && is_recorded() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the mount that the helper has made of a connection from [`Mounts::share`].
    pub(crate) async fn add_further(
        &self,
        connection: Option<u64>,
        dir: &Path,
        options: Vec<String>,
        device: &str,
    ) -> Outcome<()> {
        let number = Device::parse(device)
            .ok_or("it is no device number")
            .context(|| format!("cannot use {device:?}"))?;
        let parsed = MountOptions::parse(&options, true)?.parsed;

        let mut holds = self.holds().await;
        let found = holds
            .iter_mut()
            .find(|(_, hold)| hold.mount_state.id() == connection);
        let live = found
            .as_ref()
            .and_then(|(id, _)| self.state.lock().live.get(*id).cloned());
        let Some(((&id, hold), (first, served))) = found.zip(live) else {
            bail!("the earlier mount of this file system has ended meanwhile; try again");
        };

        let mounted = Remembered {
            fs: first.fs.clone(),
            dir: dir.into(),
            options,
            device: device.into(),
            below: None,
        };
        let is_elsewhere = mounted.find_in(&own_table()?).is_none();
        self.insert(id, &mounted, is_elsewhere);

        // The daemon may have had no path to this connection so far.
        if !is_elsewhere && !hold.mounted.shares_cache_with(&mounted) {
            served.found(number);
            hold.mounted = mounted.clone();
            if let Err(e) = self.renew(hold) {
                self.report_unheld(hold, &e);
            }
        }
        drop(holds);

        self.follow_unmounts();
        self.remember();
        self.server(&first.fs)
            .await?
            .keep_access_times(parsed.access_times());
        let text = format!("{} is mounted on {}", first.fs, dir.display());
        self.events().add_of_mount(dir, false, text);
        Ok(())
    }

    /// Counts a mount as one of a connection. It becomes the first if the daemon cannot reach that.
    fn insert(&self, id: u64, mounted: &Remembered, is_elsewhere: bool) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let Some((first, _)) = state.live.get_mut(&id) else {
            return;
        };

        state.further.retain(|own| !own.mounted.is_same(mounted));
        if !is_elsewhere {
            state.missing.retain(|missing| missing.dir != mounted.dir);
        }

        if is_elsewhere || first.shares_cache_with(mounted) && first.dir != mounted.dir {
            state.further.push(Further {
                mounted: mounted.clone(),
                is_elsewhere,
            });
        } else {
            self.state_files.relabel(first, mounted);
            let mut former = std::mem::replace(first, mounted.clone());
            if former.dir != mounted.dir {
                former.device.clone_from(&mounted.device);
                state.further.push(Further {
                    mounted: former,
                    is_elsewhere: true,
                });
            }
        }
        state.update_connection(id);
    }

    /// Forgets the mounts that users have unmounted, and frees their directories. That can block.
    pub(crate) fn follow_unmounts(&self) {
        // The mount helper expects a free directory, also if another thread has begun to free it.
        let turn = self.following.try_lock_for(TURN_MAX);
        self.forget_unmounted();
        if turn.is_some() {
            self.remove_uncovered();
        }
    }

    /// Forgets the mounts of this namespace that users have unmounted. The kernel reports only the
    /// end of a connection's last mount.
    pub(in crate::mounts) fn forget_unmounted(&self) {
        let mut state = self.state.lock();
        if state.further.is_empty() {
            return;
        }

        // Under the lock, no entry is newer than the table.
        let Ok(table) = own_table() else { return };
        let is_there = |mounted: &Remembered| mounted.find_in(&table).is_some();
        let mut gone = Vec::new();
        for (id, (first, served)) in state.live.clone() {
            let is_gone = |own: &mut Further| {
                !own.is_elsewhere && own.belongs_to(&first) && !is_there(&own.mounted)
            };
            gone.extend(state.further.extract_if(.., is_gone).map(|own| own.mounted));

            if !is_there(&first)
                && let Some(heir) = state.take_heir(&first, is_there)
            {
                self.state_files.relabel(&first, &heir);
                state.live.insert(id, (heir, served));
                gone.push(first);
            }
            state.update_connection(id);
        }
        drop(state);

        if !gone.is_empty() {
            self.remember();
        }
        for mounted in &gone {
            self.finish_unmount(mounted);
        }
    }

    /// Forgets those of the `earlier` further mounts that no namespace has any more.
    pub(in crate::mounts) fn forget_unseen(&self, earlier: &[Further], namespaces: &[Namespace]) {
        let unseen = Vec::from_iter(
            earlier
                .iter()
                .filter(|own| !own.mounted.is_in_any(namespaces)),
        );
        if unseen.is_empty() {
            return;
        }

        // The first look may have met a table that was changing.
        let Ok(again) = binds::namespaces() else {
            return;
        };
        self.state
            .lock()
            .further
            .retain(|own| !unseen.contains(&own) || own.mounted.is_in_any(&again));
        self.remember();
    }

    /// Chooses the mount through which the daemon continues or replaces a connection. A user may
    /// have unmounted or hidden the first one meanwhile.
    pub(in crate::mounts) fn choose_first(&self, first: Remembered) -> Remembered {
        self.remove_uncovered_by(&first);

        let mut state = self.state.lock();
        if state.further.is_empty() {
            return first;
        }

        let Ok(table) = own_table() else { return first };
        let is_there = |mounted: &Remembered| mounted.find_in(&table).is_some();
        let all = linux::mounts::all().unwrap_or_default();
        let is_in_reach = |mounted: &Remembered| {
            mounted
                .find_in(&table)
                .is_some_and(|there| !is_hidden(there, &all))
        };
        if is_in_reach(&first) {
            return first;
        }
        let Some(heir) = state.take_heir(&first, is_in_reach) else {
            return first;
        };

        self.state_files.relabel(&first, &heir);
        state.missing.retain(|missing| !missing.is_same(&first));
        state.missing.push(heir.clone());
        if is_there(&first) {
            state.further.push(Further {
                mounted: first,
                is_elsewhere: false,
            });
        }
        heir
    }

    /// Like [`Mounts::rebind`]. The further mounts are among the binds, and stay further mounts.
    pub(in crate::mounts) async fn rebind_with_further(
        &self,
        first: &Remembered,
        dead: Device,
        mut binds: Vec<(Bind, Manner)>,
    ) {
        let is_dead = |own: &Further| {
            own.mounted.fs == first.fs && Device::parse(&own.mounted.device) == Some(dead)
        };
        let mut further = self.state.lock().further.clone();
        further.retain(is_dead);

        // Such a mount is no sandbox. Like the first one, it returns without its inner mounts.
        for (bind, _) in &mut binds {
            let dir = Path::new(&bind.dir);
            if bind.pid == std::process::id() && further.iter().any(|own| own.mounted.dir == dir) {
                for inner in table::inner(dir).unwrap_or_default() {
                    self.report_gone(&inner);
                }
                bind.obstacle = None;
            }
        }
        let before = table::mounted().unwrap_or_default();
        self.rebind(first, dead, binds).await;

        let Ok(Some(live)) = table::mounted_at(&first.dir) else {
            return;
        };
        for Further { mounted, .. } in &mut further {
            // A new bind is private.
            if mounted
                .find_in(&before)
                .is_some_and(|there| there.shared.is_some())
            {
                let _ = tokio::task::block_in_place(|| fuse::share(&mounted.dir));
            }

            mounted.device = live.device.to_string();
            let below = Remembered::find(&mounted.fs, &mounted.dir, Vec::new());
            mounted.below = below
                .ok()
                .filter(|found| found.device == mounted.device)
                .and_then(|found| found.below);
            let _ = tokio::task::block_in_place(|| utab::note(&mounted.dir, &mounted.options));
        }

        self.state.lock().further.retain(|own| !is_dead(own));
        self.state.lock().further.extend(further);
        self.follow_unmounts();
        self.remember();
    }
}

/// Whether the mounts that some process sees pass a test. The first process of a namespace may have
/// another root.
fn any_table(mut test: impl FnMut(&[Mounted]) -> bool) -> std::io::Result<bool> {
    for pid in linux::procfs::processes()? {
        if linux::mounts::of(pid)?.is_some_and(|table| test(&table)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a mount is one of several that `mount` has made of its connection.
pub fn is_one_of_several(state_dir: &Path, mount: &Mounted) -> bool {
    let record = Record::read(&file(state_dir)).unwrap_or_default();
    let is_shared = |own: &Further| own.mounted.is(mount);
    if !record.further.iter().any(is_shared) {
        return false;
    }

    let mut all = record.mounts;
    all.extend(record.further.into_iter().map(|own| own.mounted));
    let may_exist = |own: &Remembered| any_table(|table| own.find_in(table).is_some());
    all.retain(|own| own.is(mount) && may_exist(own).unwrap_or(true));
    all.len() > 1 && all.iter().any(|own| own.dir == mount.dir)
}

/// A mount of a device that lacks a flag `ro` of its own, in any namespace. Only its superblock can
/// keep it read-only.
pub fn unprotected(device: Device) -> Outcome<Option<Mounted>> {
    let is_unprotected = |mount: &&Mounted| mount.device == device && mount.has("rw");
    let mut found = None;
    let searched = any_table(|table| {
        found = table.iter().find(is_unprotected).cloned();
        found.is_some()
    });
    searched.context(|| "cannot list the mounts of all processes".into())?;
    Ok(found)
}
