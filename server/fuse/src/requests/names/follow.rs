//! Moves the kernel's entries of directories to their true places.
//!
//! The kernel moves a directory's entry, with all mounts below it, when a look-up finds the
//! directory elsewhere (`d_splice_alias`). `pulsar-helper` makes these look-ups. A directory in use
//! that has the wanted name, as after an exchange, is first *parked*: it gets a random name that no
//! listing shows. Within one parent that needs no lock that a look-up could miss. So a directory
//! that cannot reach its place stays parked, until a program finds it.
//!
//! Invariants:
//! - One task moves entries at a time.
//! - A path is corrected from the root down, so no entry has to move below itself.
//!
//! Excludes: which directories must move, and when (`inner_mounts`, `moved_directories`).

use crate::helper::Inode;
use crate::kernel::cached::naming::Place;
use crate::kernel::hashed_name::HashedName;
use crate::kernel::names::{LATE, Target};
use crate::requests::context::Context;
use fs::FileKind;
use fuser::INodeNo;
use nix::errno::Errno;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// How the names of parked directories begin.
const PARKED: &str = ".pulsar-moved-";
/// How long the daemon repeats a move that loses against other moves, or against the kernel's
/// locks.
const ATTEMPTS_LAST: Duration = Duration::from_secs(1);
/// The pause before a further attempt, and between two looks at the running look-ups.
const PAUSE: Duration = Duration::from_millis(1);
/// The thread of a wait that holds no lock of the kernel.
pub(crate) const NO_THREAD: u32 = 0;

pub(super) fn is_parked(name: &[u8]) -> bool {
    name.starts_with(PARKED.as_bytes())
}

/// Waits before a further attempt. Returns the error if none can help, or the time is over.
async fn pause_after(error: io::Error, first_failure: &mut Option<Instant>) -> io::Result<()> {
    let races = [Errno::ESTALE, Errno::ENOENT, Errno::EINTR, Errno::ELOOP];
    let is_race = races
        .map(|race| Some(race as i32))
        .contains(&error.raw_os_error());
    if !is_race || first_failure.get_or_insert_with(Instant::now).elapsed() > ATTEMPTS_LAST {
        return Err(error);
    }
    sleep(PAUSE).await;
    Ok(())
}

impl Context {
    /// Takes the `survivors` away from a wrong name, so that the kernel may drop its `holder`.
    pub(super) async fn vacate(
        self: &Arc<Self>,
        place: Place<'_>,
        holder: Target,
        survivors: Vec<Target>,
    ) {
        let _alone = self.displaced.mover.lock().await;
        let mut may_lose_holder = !survivors.contains(&holder);
        for directory in survivors {
            let Err(error) = self.follow(directory).await else {
                continue;
            };
            tracing::debug!(%error, "cannot give a moved directory its place in the kernel");

            let is_in_danger = self.cache.names().tree.holder(place) == Some(holder);
            if is_in_danger
                && !is_parked(place.1)
                && let Err(error) = self.park(directory, place.0).await
            {
                tracing::warn!(
                    %error,
                    name = %String::from_utf8_lossy(place.1),
                    "the kernel cannot follow a moved directory, so the mounts in it may vanish"
                );
                may_lose_holder = true;
            }
        }

        // A survivor that still has this name had come back to it. If it has left once more since
        // then, that move has shut the barrier again.
        let tree = &mut self.cache.names().tree;
        if may_lose_holder && !is_parked(place.1) {
            tree.release(place, holder);
        } else {
            tree.judge(place, false);
        }
    }

    /// Moves a directory to its place, and then those that it has pushed aside.
    async fn follow(self: &Arc<Self>, directory: Target) -> io::Result<()> {
        let mut waiting = vec![directory];
        let mut first_failure = None;
        while let Some(directory) = waiting.pop() {
            while let Err(error) = self.correct_path(directory, &mut waiting).await {
                pause_after(error, &mut first_failure).await?;
            }
        }
        Ok(())
    }

    /// Gives the kernel each name on the path of a directory. Adds the directories that it parks.
    async fn correct_path(
        self: &Arc<Self>,
        directory: Target,
        parked: &mut Vec<Target>,
    ) -> io::Result<()> {
        let overtaken = |_| io::Error::from(Errno::ESTALE);
        let ino = self.identity.ino(INodeNo(directory.node));
        let path = self.fs.path_of(ino).await.map_err(overtaken)?;

        let mut at = self.fs.root();
        for name in path.ok_or(Errno::ENOENT)?.split(|byte| *byte == b'/') {
            let found = self.fs.lookup(at, name).await.map_err(overtaken)?;
            let place = (self.identity.node(at), name);
            let step = Target {
                node: self.identity.node(found.ino),
                generation: found.generation,
                is_directory: found.kind == FileKind::Directory,
            };

            let places = self.cache.names().tree.places_of(step.node);
            if !matches!(&places[..], [only] if (only.0, &*only.1) == place) {
                self.clear(place, step, parked).await?;
                self.move_entry(step, place).await?;
            }
            at = found.ino;
        }

        if at == ino {
            Ok(())
        } else {
            Err(Errno::ESTALE.into())
        }
    }

    /// Makes sure that the kernel loses nothing when it gets a directory at a name, and that it
    /// asks for that name.
    async fn clear(
        self: &Arc<Self>,
        place: Place<'_>,
        directory: Target,
        parked: &mut Vec<Target>,
    ) -> io::Result<()> {
        if let Some(other) = self.endangered(place, Some((directory.node, directory.generation))) {
            let occupied = self.survey().await;
            for survivor in self.survivors(other, &occupied).await {
                self.park(survivor, place.0).await?;
                parked.push(survivor);
            }
            self.cache.names().tree.release(place, other);
        }

        if self.cache.names().get(place.0, place.1).is_some() {
            self.pass_name_barrier(NO_THREAD, INodeNo(place.0)).await;
        }
        Ok(())
    }

    async fn park(&self, directory: Target, parent: u64) -> io::Result<()> {
        // The name leads past the permissions of the directory's true path, so none may guess it.
        let name = format!("{PARKED}{:016x}", RandomState::new().hash_one(()));
        let place = (parent, name.as_bytes());
        self.cache.names().tree.tell(place, directory, true);

        let mut first_failure = None;
        while let Err(error) = self.move_entry(directory, place).await {
            if let Err(error) = pause_after(error, &mut first_failure).await {
                self.cache.names().tree.release(place, directory);
                return Err(error);
            }
        }
        self.cache
            .moved(directory.node, HashedName::new(parent, place.1));
        Ok(())
    }

    /// Makes the kernel find a directory at a name, and forgets its other places.
    async fn move_entry(&self, directory: Target, place: Place<'_>) -> io::Result<()> {
        let mut others = self.cache.names().tree.places_of(directory.node);
        others.retain(|other| (other.0, &*other.1) != place);
        for (parent, name) in &others {
            self.drain((*parent, name)).await;
        }

        self.look_up_through_mount(INodeNo(place.0), place.1)
            .await?;
        let mut names = self.cache.names();
        if names.tree.holder(place) != Some(directory) {
            return Err(Errno::ESTALE.into());
        }
        for (parent, name) in others {
            names.tree.release((parent, &name), directory);
            let record = names.get(parent, &name);
            if record.is_some_and(|record| record.target == directory) {
                names.remove(parent, &name);
            }
        }
        Ok(())
    }

    /// Waits until no thread asks about a wrong name any more. Its barrier lets no new ones in.
    async fn drain(&self, place: Place<'_>) {
        let passed = {
            let tree = &self.cache.names().tree;
            tree.suspicion(place).and(tree.passed(place.0))
        };
        let Some(passed) = passed else {
            return;
        };

        // Nobody asks about a parked name, but a late reply could still move its directory.
        if !is_parked(place.1) {
            sleep_until(passed + LATE).await;
        }
        let is_wrong = || self.cache.names().tree.suspicion(place).is_some();
        while self.cache.is_looked_in(place.0) && is_wrong() {
            sleep(PAUSE).await;
        }
    }

    /// Makes the kernel look up a name. Waits for the directory's lock.
    pub(super) async fn look_up_through_mount(
        &self,
        directory: INodeNo,
        name: &[u8],
    ) -> io::Result<()> {
        // The kernel has the root with generation 0.
        let generation = if self.identity.is_root(directory) {
            0
        } else {
            self.cache.generation(directory.0).ok_or(Errno::ENOENT)?
        };
        let directory = Inode {
            node: directory.0,
            generation,
        };
        let probe = self.invalidator.probe();
        self.helper.look_up(&probe, directory, name).await
    }
}
