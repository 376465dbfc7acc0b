//! Tells the requests of resyncs from those of programs, and passes both through the disk's
//! governor. The source judges by its own configuration.

use super::Server;
use crate::message::Request;
use crate::server::governor::Chore;
use crate::shell::disk::Disk;
use crate::shell::governor::{Service, Turn};
use cluster::MirrorId;
use cluster::config::{Config, MemberState};

/// The rank of a mirror's resyncs; `None` if it has none.
pub(crate) fn resync_chore(config: &Config, mirror: MirrorId) -> Option<Chore> {
    let info = config.mirrors.get(&mirror)?;
    let mut copies = info.members.iter();
    if !copies.any(|copy| matches!(copy.state, MemberState::Syncing { .. })) {
        None
    } else if config.is_at_last_copy(info) {
        Some(Chore::Rescue)
    } else {
        Some(Chore::Rebuild)
    }
}

impl Server {
    /// The rank of the resync that has sent a request; `None` for any other request.
    pub(crate) fn chore_of(&self, request: &Request) -> Option<Chore> {
        match request {
            Request::Read {
                mirror,
                uncertain: true,
                ..
            }
            | Request::Changed { mirror, .. } => resync_chore(&self.view().config, *mirror),
            _ => None,
        }
    }

    /// Waits until a disk may serve a request. The caller must keep the result meanwhile.
    pub(super) async fn admit(
        &self,
        disk: &Disk,
        request: &Request,
    ) -> (Option<Service>, Option<Turn>) {
        if request.is_program_read() {
            return (disk.governor.begin_read().await, None);
        }
        match self.chore_of(request) {
            Some(chore) => (None, Some(disk.governor.turn_in_order(chore).await)),
            None => (None, None),
        }
    }
}
