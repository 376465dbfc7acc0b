//! Gives each served mount a descriptor keeper, and replaces a keeper that has ended.
//!
//! Invariant: a mount never has two keepers, and never one with an outdated mount state while the
//! daemon takes its requests.

use super::fd_keeper::{FdKeeper, MountFds, NAME};
use crate::mounts::{Mounts, Remembered};
use fuse::MountState;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::task::block_in_place;

/// How often the daemon looks at its descriptor keepers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Tells the mount states of this daemon from those of earlier ones.
pub(in crate::mounts) static SIGNATURE: LazyLock<u64> = LazyLock::new(crate::host::wall_ns);

/// The descriptor keeper of a served mount, and all that another one would need.
pub(crate) struct Hold {
    pub(in crate::mounts) mounted: Remembered,
    pub(in crate::mounts) fuse: OwnedFd,
    pub(in crate::mounts) mount_state: Arc<MountState>,
    pub(in crate::mounts) fd_keeper: Option<FdKeeper>,
    /// Whether the last look has missed the descriptor keeper.
    is_missed: bool,
}

/// While this exists, no mount begins to take requests, and no descriptor keeper starts. The key is
/// the mount's number.
pub(crate) type Holds = OwnedMutexGuard<BTreeMap<u64, Hold>>;

impl Mounts {
    pub(in crate::mounts) async fn holds(&self) -> Holds {
        self.holds.clone().lock_owned().await
    }

    /// Starts a mount's state file and its descriptor keeper. With `keeps`, the one that has let
    /// the programs wait stays. The mount also works without them.
    pub(in crate::mounts) fn hold(
        &self,
        mounted: &Remembered,
        fuse: OwnedFd,
        mount_state: Arc<MountState>,
        fd_keeper: Option<FdKeeper>,
        keeps: bool,
    ) -> Hold {
        mount_state.sign(*SIGNATURE);
        if let Err(e) = self.state_files.keep(mounted, &mount_state) {
            let dir = mounted.dir.display();
            let text = format!(
                "if pulsard dies together with its {NAME}, nothing will report the losses in \
                 {dir}: {e}; make space beside its control socket, and run 'pulsar restart'"
            );
            self.events().add_of_mount(&mounted.dir, true, text);
        }

        let process = fd_keeper.as_ref().map(FdKeeper::process);
        self.state
            .lock()
            .awaited
            .retain(|awaited| Some(*awaited) != process);
        let mut hold = Hold {
            mounted: mounted.clone(),
            fuse,
            mount_state,
            fd_keeper,
            is_missed: false,
        };
        if keeps {
            return hold;
        }

        if let Err(e) = self.renew(&mut hold) {
            self.report_unheld(&hold, &e);
        }
        // This keeper has an outdated mount state, so it must go even without a successor.
        if let Some(outdated) = hold.fd_keeper.take_if(|own| Some(own.process()) == process) {
            self.fd_keepers.retire(outdated.process());
        }
        hold
    }

    /// Replaces a mount's descriptor keeper. The old one stays if no new one starts.
    pub(in crate::mounts) fn renew(&self, hold: &mut Hold) -> io::Result<()> {
        let Some(mount_state) = hold.mount_state.descriptor() else {
            return Ok(());
        };
        let mount_fds = MountFds {
            fuse: hold.fuse.try_clone()?,
            mount_state,
            label: serde_json::to_vec(&hold.mounted)?,
        };

        // The slow step comes first, so that the mount is without a descriptor keeper only for a
        // moment.
        let fd_keeper = block_in_place(|| self.fd_keepers.start())?;
        if let Some(previous) = hold.fd_keeper.take() {
            self.fd_keepers.retire(previous.process());
        }
        block_in_place(|| fd_keeper.give(&mount_fds))
            .inspect_err(|_| self.fd_keepers.retire(fd_keeper.process()))?;
        hold.fd_keeper = Some(fd_keeper);
        Ok(())
    }

    pub(in crate::mounts) fn report_unheld(&self, hold: &Hold, error: &io::Error) {
        let dir = hold.mounted.dir.display();
        let text = format!(
            "the mount on {dir} will not survive the end of pulsard until it can start a {NAME}: \
             {error}"
        );
        self.events().add_of_mount(&hold.mounted.dir, true, text);
    }

    /// Replaces the descriptor keepers that end, and notices unmounts. Never returns.
    pub(crate) async fn replace_fd_keepers(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.follow_unmounts();
            for hold in self.holds().await.values_mut() {
                let is_missing = hold
                    .fd_keeper
                    .as_ref()
                    .is_none_or(|fd_keeper| !self.fd_keepers.has(fd_keeper));

                // Commands end the descriptor keepers just before the daemon, so it takes two looks
                // to miss one.
                let was_missed = std::mem::replace(&mut hold.is_missed, is_missing);
                if !(is_missing && was_missed) {
                    continue;
                }

                // This keeper has ended, or no daemon could find it.
                let lost = hold.fd_keeper.take();
                if let Some(lost) = &lost {
                    self.fd_keepers.retire(lost.process());
                }
                match self.renew(hold) {
                    Ok(()) if hold.fd_keeper.is_some() => {
                        hold.is_missed = false;
                        let text = format!(
                            "{} had lost its {NAME}, and has a new one",
                            hold.mounted.dir.display()
                        );
                        self.events().add_of_mount(&hold.mounted.dir, false, text);
                    }
                    Err(e) if lost.is_some() => self.report_unheld(hold, &e),
                    _ => {}
                }
            }
        }
    }

    /// Whether this daemon serves mounts, and all of them would keep their open files in a crash.
    pub(crate) async fn would_survive_crash(&self) -> bool {
        let survives = |hold: &Hold| {
            let fd_keeper = hold.fd_keeper.as_ref();
            fd_keeper.is_some_and(|fd_keeper| self.fd_keepers.has(fd_keeper))
                && self.fd_keepers.let_programs_wait(&hold.mount_state)
        };
        let holds = self.holds().await;
        !holds.is_empty() && holds.values().all(survives)
    }

    /// Keeps all mounts with their descriptor keepers, if this daemon has served none yet. It can
    /// then end without any loss.
    pub(crate) async fn leave_untouched(&self) -> Option<Holds> {
        let holds = self.holds().await;
        let state = self.state.lock();
        (state.came_with_fd_keepers && state.next == 0).then_some(holds)
    }
}
