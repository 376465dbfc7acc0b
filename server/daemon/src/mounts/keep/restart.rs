//! The hand-over of a planned restart: one daemon pauses and saves its mounts, and the next one
//! inherits them.
//!
//! Excludes: the steps of the restart (`commands::restart`), pausing one mount (`fuse`), passing
//! descriptors (`descriptors`).

use super::descriptors;
use super::descriptors::Named;
use super::fd_keeper::FdKeeper;
use super::holds::Holds;
use crate::mounts::serve::Session;
use crate::mounts::{Mounts, Remembered};
use cluster::config::Level;
use failure::{Context, Outcome};
use fs::ops::Opens;
use fuse::{InheritedMount, MountState, Paused, SavedMount, Unanswered};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use sld::SavedLocks;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};

/// The version of the hand-over, with everything in it.
pub(crate) const VERSION: u8 = 5;

/// Whether this program can take over from a daemon that hands over in this version, and whose
/// cluster has this level. A daemon names its level from level 13 on.
pub fn can_inherit(version: u8, level: Option<Level>) -> bool {
    let known_levels = Level::FLOOR..=Level::OWN;
    version == VERSION && level.is_some_and(|level| known_levels.contains(&level))
}

#[derive(Serialize, Deserialize)]
struct Saved<Mount> {
    locks: SavedLocks,
    /// By the name of the file system.
    opens: BTreeMap<String, Opens>,
    mounts: Vec<(Remembered, Mount)>,
}

/// A mount that the previous daemon has handed over.
pub(crate) struct Handed {
    pub(in crate::mounts) mounted: Remembered,
    pub(in crate::mounts) session: Session,
}

impl Handed {
    /// See [`MountState::kept_files`].
    pub(crate) fn kept_files(&self) -> Vec<sld::ObjectId> {
        self.session.mount_state.kept_files()
    }
}

/// A mount that waits for the next daemon.
pub(crate) struct Passing {
    mounted: Remembered,
    paused: Paused,
    /// The name of its descriptor keeper, and the connection to it.
    fd_keeper: Option<(String, OwnedFd)>,
}

impl Passing {
    pub(crate) fn fs_name(&self) -> &str {
        self.mounted.source().fs
    }

    pub(crate) fn has_fd_keeper(&self) -> bool {
        self.fd_keeper.is_some()
    }
}

/// The locks, open files and mounts of the previous daemon.
#[derive(Default)]
pub(crate) struct Inherited {
    pub locks: SavedLocks,
    pub opens: BTreeMap<String, Opens>,
    pub mounts: Vec<Handed>,
    /// The listeners and clients of stores.
    pub sockets: Named,
    /// Whether it has handed over at all, instead of stopping or crashing.
    pub is_restart: bool,
}

/// Encodes what `inherit` reads. Returns the descriptors for the next daemon, and the mounts, which
/// wait until the caller drops them.
pub(crate) fn save(
    passing: Vec<Passing>,
    locks: SavedLocks,
    opens: BTreeMap<String, Opens>,
) -> Outcome<(Named, Vec<Paused>)> {
    let what = || "cannot save the mounts".to_owned();
    let mut saved = Saved {
        locks,
        opens,
        mounts: Vec::new(),
    };
    let mut fds = Named::new();
    let mut all_paused = Vec::new();
    let mut requests = Vec::new();
    for (number, mount) in passing.into_iter().enumerate() {
        let passed = mount.paused.save().context(what)?;
        let name = if passed.unanswered.is_some() {
            "listed"
        } else {
            "mount"
        };
        fds.push((format!("{name}-{number}"), passed.fuse));
        fds.push((format!("ledger-{number}"), passed.mount_state));
        if let Some((name, socket)) = mount.fd_keeper {
            fds.push((format!("holder-{number}-{name}"), socket));
        }

        requests.push(passed.unanswered.unwrap_or_default());
        saved.mounts.push((mount.mounted, passed.saved_mount));
        all_paused.push(mount.paused);
    }

    let mut file =
        File::from(memfd_create("pulsar-handover", MFdFlags::MFD_CLOEXEC).context(what)?);
    let mut bytes = vec![VERSION];
    postcard::to_extend(&(saved, requests), &mut bytes).context(what)?;
    file.write_all(&bytes).context(what)?;
    fds.push(("state".into(), file.into()));
    Ok((fds, all_paused))
}

/// Takes what the previous daemon has left. Call this only once, before anything that can fail or
/// start a process.
pub(crate) fn inherit() -> io::Result<Inherited> {
    let mut fds = descriptors::take_inherited();
    // The descriptor of a mount has the name `listed-N` instead if the state has its unanswered
    // requests.
    for (_, fuse) in fds.iter().filter(|(name, _)| name.starts_with("mount-")) {
        // Whatever fails later, the descriptor keeper then knows that no daemon has begun these
        // requests. A mount that is gone still needs its session, which releases its files and
        // locks.
        let _ = fuse::requeue(fuse);
    }

    let Some((_, state)) = take(&mut fds, |name| name == "state") else {
        return Ok(Inherited::default());
    };
    let mut file = File::from(state);
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;

    let Some((&VERSION, body)) = bytes.split_first() else {
        return Err(io::Error::other("its version is too different"));
    };
    let (saved, unanswered): (Saved<SavedMount>, Vec<Vec<Unanswered>>) =
        postcard::from_bytes(body).map_err(cluster::undecodable)?;

    let mut mounts = Vec::new();
    let mut unanswered = unanswered.into_iter();
    for (number, (mounted, saved_mount)) in saved.mounts.into_iter().enumerate() {
        let requests = unanswered.next().unwrap_or_default();
        let session = inherit_session(number, saved_mount, requests, &mut fds)?;
        mounts.push(Handed { mounted, session });
    }

    Ok(Inherited {
        locks: saved.locks,
        opens: saved.opens,
        mounts,
        sockets: fds,
        is_restart: true,
    })
}

/// Removes the first descriptor with a wanted name.
fn take(fds: &mut Named, is_wanted: impl Fn(&str) -> bool) -> Option<(String, OwnedFd)> {
    let at = fds.iter().position(|(name, _)| is_wanted(name))?;
    Some(fds.remove(at))
}

/// Like `take`, for a descriptor that the previous daemon must have left.
fn require(fds: &mut Named, is_wanted: impl Fn(&str) -> bool) -> io::Result<OwnedFd> {
    let (_, fd) =
        take(fds, is_wanted).ok_or_else(|| io::Error::other("a descriptor is missing"))?;
    Ok(fd)
}

/// Replaces a descriptor of /dev/fuse that has not arrived. If SELinux denies systemd that device,
/// as Fedora's policy does, systemd ignores the descriptor, and the sender gets no error.
fn recover_fuse(fd_keeper: Option<&FdKeeper>, unanswered: &[Unanswered]) -> io::Result<OwnedFd> {
    const LOST: &str = "systemd has not kept the descriptor of /dev/fuse";
    let fd_keeper = fd_keeper.ok_or_else(|| io::Error::other(LOST))?;
    let fuse = descriptors::copy_fuse_of(fd_keeper.process()).map_err(|error| {
        io::Error::other(format!("{LOST}, and pulsar-holder gives no copy: {error}"))
    })?;

    // Only the descriptor's name has said whether the state lists the unanswered requests. If the
    // list is empty because there are none, the kernel has nothing to send again.
    if unanswered.is_empty() {
        let _ = fuse::requeue(&fuse);
    }
    Ok(fuse)
}

/// Joins the saved facts of the mount with this number to its descriptors.
fn inherit_session(
    number: usize,
    saved_mount: SavedMount,
    unanswered: Vec<Unanswered>,
    fds: &mut Named,
) -> io::Result<Session> {
    let names = [format!("mount-{number}"), format!("listed-{number}")];
    let passed = take(fds, |name| names.iter().any(|wanted| name == wanted));

    let prefix = format!("holder-{number}-");
    let fd_keeper = take(fds, |name| name.starts_with(&prefix))
        .and_then(|(name, fd)| FdKeeper::inherit(&name[prefix.len()..], fd));
    let fuse = match passed {
        Some((_, fuse)) => fuse,
        None => recover_fuse(fd_keeper.as_ref(), &unanswered)?,
    };

    let state_fd = require(fds, |name| name == format!("ledger-{number}"))?;
    let mount_state = MountState::open(state_fd.as_fd())?;
    let predecessor = InheritedMount::after_restart(&mount_state, saved_mount, unanswered)?;
    Ok(Session {
        fuse,
        predecessor: Some(predecessor),
        mount_state: mount_state.into(),
        fd_keeper,
        hidden_root: None,
    })
}

impl Mounts {
    /// Pauses all mounts for a restart. Wait for [`Mounts::resumed`] first.
    pub(crate) async fn pause(&self) -> Outcome<(Vec<Passing>, Holds)> {
        let holds = self.holds().await;
        self.follow_unmounts();
        let mut live = Vec::from_iter(self.state.lock().live.clone());
        let mut passing = Vec::new();

        // The daemon reaches an inner mount through the outer one, so the inner one pauses first.
        live.sort_by(|(_, (a, _)), (_, (b, _))| a.dir.cmp(&b.dir));
        for (id, (mounted, handle)) in live.into_iter().rev() {
            let what = || format!("cannot hand over {}", mounted.dir.display());
            let fd_keeper = holds
                .get(&id)
                .and_then(|hold| hold.fd_keeper.as_ref())
                .filter(|fd_keeper| self.fd_keepers.has(fd_keeper));
            let fd_keeper = fd_keeper.map(FdKeeper::share).transpose().context(what)?;
            let paused = handle.pause().await.context(what)?;
            passing.insert(
                0,
                Passing {
                    mounted,
                    paused,
                    fd_keeper,
                },
            );
        }

        Ok((passing, holds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_release_hands_over() {
        assert!(can_inherit(VERSION, Some(Level::FLOOR)));
        assert!(can_inherit(VERSION, Some(Level::OWN)));

        assert!(!can_inherit(VERSION - 1, Some(Level::OWN)));
        for level in [None, Some(Level::default()), Some(Level::OWN.next())] {
            assert!(!can_inherit(VERSION, level), "{level:?}");
        }
    }
}
