//! Ends the service of a mount at a stop, and begins it again, while the connection stays.
//!
//! Invariants:
//! - From a stop on, each call returns `ENOTCONN`, except those that close a file.
//! - The files that were open keep returning that error under all later daemons. Their handles are
//!   spoiled too, so that their mappings share no pages with new readers.
//! - No look-up fails in a way that makes the kernel drop a name. It would also drop the mounts on
//!   that name in all namespaces, such as the covers of a sandbox.
//!
//! Excludes: the answers while no daemon runs (`waiting`).

use crate::caller::Ticks;
use crate::mount_state::Fact;
use crate::requests::context::Context;
use crate::requests::upcalls::MountUpcalls;
use fuser::FileHandle;
use std::sync::atomic::Ordering::SeqCst;

impl Context {
    /// Refuses all new requests. Those that run may still change files.
    pub(super) fn stop_serving(&self) {
        self.mount_state.leave_unserved(true);
        if !self.stops.is_stopping.swap(true, SeqCst) {
            self.distrust();
        }
    }

    /// When the mount has last returned from a stop.
    pub(super) fn last_resumed(&self) -> Option<Ticks> {
        self.stops.resumed.get().map(|(at, _)| *at)
    }

    /// Takes over what an inherited mount state says about stops. The tables must have its handles.
    pub(super) fn resume_after_stops(&self, facts: &[Fact]) {
        let earlier = facts.iter().filter_map(|fact| match *fact {
            Fact::Resumed { at, first } => Some((at, first)),
            _ => None,
        });
        let mut resumed = earlier.max();

        for &fact in facts {
            if let Fact::Open { handle, node } = fact
                && self.mount_state.has(Fact::Closed { handle })
            {
                self.loss_guard.released(node, FileHandle(handle));
                self.handles.claim(FileHandle(handle));
                self.close_unasked(node, FileHandle(handle));
            }
        }

        if self.mount_state.is_unserved() {
            let at = Ticks::now();
            let first = self.handles.last_opened() + 1;
            self.loss_guard.spoil_all();
            self.mount_state.note(Fact::Resumed { at, first });
            resumed = Some((at, first));
        }

        for &fact in facts {
            let is_over = match fact {
                Fact::Unserved { .. } | Fact::Closed { .. } => true,
                Fact::Resumed { at, first } => resumed != Some((at, first)),
                _ => false,
            };
            if is_over {
                self.mount_state.erase(fact);
            }
        }
        if let Some(resumed) = resumed {
            let _ = self.stops.resumed.set(resumed);
        }
    }
}
