//! Keeps the mounts and the working directories inside a directory that has moved past this kernel.
//!
//! If a reply contradicts a name that the kernel has, the kernel drops that entry and detaches all
//! mounts below it (`d_invalidate`). It does so even if the entry has moved since the request. And
//! the caller may hold the locks that a move needs. So the entry moves before the look-up, while
//! its thread waits for the attributes of the old parent.
//!
//! Invariants:
//! - No reply contradicts a directory in use. A look-up that has passed the barrier before the move
//!   gets the old directory, which was right when its call began.
//! - An entry moves only when no such look-up is on its way any more.
//! - No wait holds a token.
//!
//! Excludes: the record of directories (`kernel::names::tree`), and the moves (`follow`).

use super::follow::is_parked;
use super::name_barrier::wait_for;
use crate::caller::{Occupied, Thread};
use crate::kernel::cached::naming::Place;
use crate::kernel::names::departures::Crossing;
use crate::kernel::names::tree::Suspicion;
use crate::kernel::names::{Check, Event, LATE, Name, NameBarrier, Target};
use crate::mount::hidden_names::{CHILD, OLD_CHILD};
use crate::requests::context::Context;
use fs::{Attributes, FsError};
use fuser::INodeNo;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The longest wait at the barrier. It ends the wait of a thread that holds a lock unseen.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The answer to a look-up whose true result would take a name from a directory in use.
pub(super) enum Kept {
    /// That directory.
    Old(Attributes),
    /// `EINTR`, after which the kernel keeps the name.
    Refused,
}

impl Context {
    /// Returns when the thread can use no wrong name in a directory, and drop no directory in use.
    pub(crate) async fn pass_barriers(self: &Arc<Self>, thread: u32, directory: INodeNo) {
        loop {
            // The moves come first, because the name barrier drops the names of removed
            // directories.
            self.await_moves(thread, directory).await;
            let let_through = Instant::now();
            self.pass_name_barrier(thread, directory).await;

            // A move that has begun since then does not expect a thread that comes this late.
            let now = Instant::now();
            let is_punctual = now - let_through < LATE / 4;
            if is_punctual || self.cache.names().tree.try_to_pass(now, directory.0) {
                return;
            }
        }
    }

    /// Returns when no directory in use has a wrong name in this one.
    pub(crate) async fn await_moves(self: &Arc<Self>, thread: u32, directory: INodeNo) {
        let parent = directory.0;
        let arrival = self.cache.names().last();
        loop {
            let barrier = {
                let names = self.cache.names();
                names.tree.barrier(parent, arrival, names.last())
            };
            match barrier {
                NameBarrier::Open => return,
                NameBarrier::Unchecked(event) => self.check_moves(parent, event).await,
                NameBarrier::Checking(check) => {
                    match timeout(WAIT_MAX, wait_for(thread, check)).await {
                        Ok(true) => {}
                        Ok(false) => return,
                        Err(_) => {
                            return self.cache.names().tree.note_overdue(Instant::now(), parent);
                        }
                    }
                }
            }
        }
    }

    /// Opens the barrier, or starts a task that will.
    async fn check_moves(self: &Arc<Self>, parent: u64, event: Event) {
        // This waits for the change that has caused the revocation.
        let _ = self.fs.attributes(self.identity.ino(INodeNo(parent))).await;
        let is_crowded = self.cache.names().tree.is_crowded(parent);
        if !is_crowded && self.wrong_links(parent).await.is_empty() {
            return self.cache.names().tree.open(Instant::now(), parent, event);
        }

        let (running, over) = watch::channel(());
        let check = Check {
            since: Instant::now(),
            over,
        };
        if !self.cache.names().tree.begin_check(parent, check) {
            return;
        }

        // The check gets a task of its own, because it must survive a kill of this caller. All
        // callers wait for it in `await_moves`.
        let cx = self.for_request();
        let mut stop = self.stop.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = cx.correct_links(parent) => {}
                _ = stop.wait_for(|stopped| *stopped) => {}
            }
            let mut names = cx.cache.names();
            names.tree.open(Instant::now(), parent, event);
            names.tree.end_check(parent);
            drop(running);
        });
    }

    /// The suspects that the directory does not confirm, and that the kernel does not give up.
    async fn wrong_links(&self, parent: u64) -> Vec<(Name, Target)> {
        let dir = self.identity.ino(INodeNo(parent));
        let suspects = self.cache.names().tree.suspects(parent);
        let mut wrong = Vec::new();
        for (name, holder) in suspects {
            let found = self.fs.leads_to(dir, &name).await.ok().flatten();
            let found = found.map(|(ino, generation)| (self.identity.node(ino), generation));
            if found == Some((holder.node, holder.generation)) {
                self.cache.names().tree.judge((parent, &name), false);
            } else if self.abilities().prunes
                && !self.invalidator.device().forget_unused(&[holder.node])
            {
                self.cache.names().tree.release((parent, &name), holder);
            } else {
                wrong.push((name, holder));
            }
        }
        wrong
    }

    /// Moves the directories in use away from their wrong names. The kernel may drop the others.
    async fn correct_links(self: &Arc<Self>, parent: u64) {
        if self.cache.names().tree.is_crowded(parent) {
            let mut unused = self.cache.names().tree.suspects(parent);
            let occupied = self.survey().await;
            unused.retain(|(_, holder)| !self.is_in_use(*holder, &occupied));
            let unused = Vec::from_iter(unused.into_iter().map(|(name, _)| name));
            self.cache.names().tree.thin_out(parent, &unused);
        }

        let wrong = self.wrong_links(parent).await;
        if wrong.is_empty() {
            return;
        }
        let occupied = self.survey().await;
        let mut needed = Vec::new();
        for (name, holder) in wrong {
            let survivors = self.survivors(holder, &occupied).await;
            if survivors.is_empty() {
                self.cache.names().tree.release((parent, &name), holder);
            } else {
                self.cache.names().tree.judge((parent, &name), true);
                needed.push((name, holder, survivors));
            }
        }

        for (name, holder, survivors) in needed {
            self.vacate((parent, &name), holder, survivors).await;
        }
    }

    /// Records the directories on the way to each mount and working directory, unless the previous
    /// daemon has passed them on.
    // Window rc.4: its daemon passes none on.
    pub(crate) fn learn_links(self: &Arc<Self>) {
        if self.pinned.is_some() || !self.cache.names().tree.is_empty() {
            return;
        }
        let cx = self.for_request();
        // The tokens may take long, so a task of its own waits for them.
        self.spawn_until_stop(async move { cx.link_occupied_paths().await });
    }

    async fn link_occupied_paths(&self) {
        let occupied = self.survey().await;
        for path in occupied.paths() {
            let mut at = self.fs.root();
            for name in self.below_root(path).into_iter().flatten() {
                let start = self.cache.begin();
                let Ok(found) = self.fs.lookup(at, name.as_bytes()).await else {
                    break;
                };
                let node = self.identity.node(found.ino);
                let target = Target {
                    node,
                    generation: found.generation,
                    is_directory: true,
                };

                let tree = &mut self.cache.names().tree;
                let place = (self.identity.node(at), name.as_bytes());
                let is_new = tree.holder(place).is_none() && tree.places_of(node).is_empty();
                if is_new && self.cache.directory_generation(node) == Some(found.generation) {
                    tree.tell(place, target, !self.cache.is_undisturbed(start, node));
                }
                at = found.ino;
            }
        }
    }

    /// Turns a path that begins at node 1 into one that is relative to the file system's root.
    pub(crate) fn below_root<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        let path = path.strip_prefix("/").ok()?;
        if self.identity.hidden(INodeNo::ROOT).is_none() {
            return Some(path);
        }
        path.strip_prefix(CHILD)
            .or(path.strip_prefix(OLD_CHILD))
            .ok()
    }

    /// Reads the mounts and the working directories of all namespaces.
    pub(super) async fn survey(&self) -> Occupied {
        let Some(device) = self.invalidator.device_number() else {
            return Occupied::default();
        };
        let reading = self.runtime.spawn_blocking(move || Occupied::read(device));
        reading.await.unwrap_or_default()
    }

    fn is_in_use(&self, directory: Target, occupied: &Occupied) -> bool {
        let places = self.cache.names().tree.places_of(directory.node);
        places.iter().any(|(_, name)| occupied.contains(name))
    }

    /// The directories in use that would go with this one's entry. If it was removed, these are the
    /// highest ones below it that have moved out before.
    pub(super) async fn survivors(&self, directory: Target, occupied: &Occupied) -> Vec<Target> {
        let mut survivors = Vec::new();
        let mut seen = vec![directory];
        let mut next = 0;
        while let Some(&directory) = seen.get(next) {
            next += 1;
            if !self.is_in_use(directory, occupied) {
                continue;
            }
            if !matches!(self.if_alive(directory).await, Ok(None)) {
                survivors.push(directory);
                continue;
            }

            let children = self.cache.names().tree.children(directory.node);
            for (_, child) in children {
                if self.is_in_use(child, occupied) && !seen.contains(&child) {
                    seen.push(child);
                }
            }
        }
        survivors
    }

    /// The attributes of a directory, unless it was removed.
    async fn if_alive(&self, directory: Target) -> Result<Option<Attributes>, FsError> {
        let ino = self.identity.ino(INodeNo(directory.node));
        match self.fs.attributes(ino).await {
            Ok(now) if now.generation == directory.generation && now.nlink > 0 => Ok(Some(now)),
            Ok(_) | Err(FsError::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The directory that may be in use at a name, and that the kernel would drop if it got
    /// `found` there: a node with its generation. Forgets any other directory that it would drop.
    pub(super) fn endangered(&self, place: Place<'_>, found: Option<(u64, u64)>) -> Option<Target> {
        let tree = &mut self.cache.names().tree;
        let holder = tree.holder(place)?;
        if found == Some((holder.node, holder.generation)) {
            return None;
        }
        if tree.suspicion(place).is_none() && !is_parked(place.1) {
            tree.remove(place);
            return None;
        }
        Some(holder)
    }

    /// Call this with the true result of a look-up. Returns the answer that must take its place.
    pub(super) async fn keep_name(
        &self,
        (thread, arrived): (u32, Instant),
        place: Place<'_>,
        result: &Result<Attributes, FsError>,
    ) -> Option<Kept> {
        let found = match result {
            Ok(found) => Some((self.identity.node(found.ino), found.generation)),
            Err(FsError::NotFound) => None,
            Err(_) => return None,
        };

        // The boxes keep the futures of all other look-ups small.
        let crossing = self
            .cache
            .names()
            .departures
            .crossing(place, thread, arrived);
        if let Some(crossing) = crossing
            && let Some(old) = Box::pin(self.keep_renamed(thread, crossing, found)).await
        {
            return Some(Kept::Old(old));
        }
        let holder = self.endangered(place, found)?;
        Box::pin(self.keep_if_in_use(thread, place, holder)).await
    }

    /// The directory whose entry a thread had found before this kernel has renamed it.
    async fn keep_renamed(
        &self,
        thread: u32,
        crossing: Crossing,
        found: Option<(u64, u64)>,
    ) -> Option<Attributes> {
        let old = match crossing {
            Crossing::Sure(old) => old,
            Crossing::Possible(old) if found == Some((old.node, old.generation)) => return None,
            Crossing::Possible(old) => Thread(thread).confirms_name().await.then_some(old)?,
        };
        self.if_alive(old).await.ok()?
    }

    async fn keep_if_in_use(&self, thread: u32, place: Place<'_>, holder: Target) -> Option<Kept> {
        let suspicion = self.cache.names().tree.suspicion(place);
        let is_parked = is_parked(place.1);
        if suspicion == Some(Suspicion::Unjudged) && !is_parked {
            let occupied = self.survey().await;
            if self.survivors(holder, &occupied).await.is_empty() {
                self.cache.names().tree.release(place, holder);
                return None;
            }
            self.cache.names().tree.judge(place, true);
        }

        // These threads have not waited at the barrier, so their calls may follow the move.
        let is_late = suspicion == Some(Suspicion::Overdue) || self.invalidator.recognise(thread);
        match self.if_alive(holder).await {
            Ok(Some(old)) if is_parked || !is_late => Some(Kept::Old(old)),
            Ok(None) if self.cache.names().tree.children(holder.node).is_empty() => {
                self.cache.names().tree.release(place, holder);
                None
            }
            _ => Some(Kept::Refused),
        }
    }

    /// Makes the kernel restart a call that would move or remove a directory under an old name. It
    /// would apply the result to that directory, and not to the one that has the name now.
    pub(super) fn refuse_old_name(&self, thread: u32, place: Place<'_>) -> Result<(), FsError> {
        let suspicion = self.cache.names().tree.suspicion(place);
        let is_old = suspicion.is_some_and(|suspicion| suspicion != Suspicion::Unjudged);
        if is_old && !self.vanished.is_restarted(thread) {
            return Err(self.vanished.note(thread, FsError::Stale));
        }
        Ok(())
    }

    /// The error for a removal or a rename that has failed. After `ENOENT`, kernels newer than 6.1
    /// drop the entries at these names, also that of a directory which has only moved.
    pub(super) async fn spare_entries(
        &self,
        thread: u32,
        places: &[Place<'_>],
        error: FsError,
    ) -> FsError {
        if error != FsError::NotFound {
            return error;
        }

        for place in places {
            let Some(holder) = self.cache.names().tree.holder(*place) else {
                continue;
            };
            // Two nodes that remove one tree must not read `/proc` for each directory.
            let is_gone = matches!(self.if_alive(holder).await, Ok(None));
            if is_gone && self.cache.names().tree.children(holder.node).is_empty() {
                continue;
            }

            let occupied = self.survey().await;
            if self.survivors(holder, &occupied).await.is_empty() {
                continue;
            }
            if self.vanished.is_restarted(thread) {
                return FsError::Busy;
            }
            return self.vanished.note(thread, FsError::Stale);
        }
        error
    }
}
