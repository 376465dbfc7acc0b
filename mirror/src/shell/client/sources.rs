//! Chooses the copies of a mirror that answer reads, and those that take writes.

use super::Client;
use crate::api::MirrorError;
use crate::client::{Facts, Target};
use crate::message::{Reply, Request, Writer};
use cluster::config::{Member, MemberState, Revert};
use cluster::{BlockNo, DiskId, Layer, MirrorId, NodeId, VecMap, View};

/// A copy that can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    pub disk: DiskId,
    pub node: NodeId,
    pub state: MemberState,
}

impl Client {
    /// The copies that may answer for a mirror's blocks, the best one first. There are none while
    /// an in-sync copy is away: it may return with a write that the others lack, and recovery would
    /// keep that.
    pub(crate) fn sources(&self, view: &View, mirror: MirrorId, salt: u32) -> Vec<Source> {
        if is_blocked(view, mirror) {
            Vec::new()
        } else {
            self.reachable(view, mirror, salt)
        }
    }

    /// In-sync copies of a mirror that can be reached, the best one first. They suffice for an
    /// estimate of the space.
    pub(crate) fn reachable(&self, view: &View, mirror: MirrorId, salt: u32) -> Vec<Source> {
        let mut sources = sources(view, mirror);
        sources.retain(|s| s.state == MemberState::InSync);
        if !sources.is_empty() {
            let by = salt as usize % sources.len();
            sources.rotate_left(by);
        }
        sources.sort_by_key(|s| s.node != self.me);
        sources
    }

    /// Sends a request to the `copies` of a mirror until `accept` takes a reply.
    pub(super) async fn ask_any<T>(
        &self,
        mirror: MirrorId,
        copies: fn(&Client, &View, MirrorId, u32) -> Vec<Source>,
        make: impl Fn() -> Request + Send + Sync,
        accept: impl Fn(Reply) -> Option<T> + Send + Sync,
    ) -> Result<T, MirrorError> {
        loop {
            let view = self.ready().await?;
            if !view.config.mirrors.contains_key(&mirror) {
                return Err(MirrorError::NoSuchBlock {
                    block: BlockNo::new(mirror, 0),
                });
            }

            for source in copies(self, &view, mirror, 0) {
                let reply = self
                    .ask(view.epoch(), source.node, source.disk, make())
                    .await;
                if let Some(answer) = reply.and_then(|(r, _)| accept(r))
                    && self.cluster.lease_valid()
                {
                    return Ok(answer);
                }
            }

            self.pause(view.epoch()).await;
        }
    }
}

/// Copies of a mirror on disks that can be reached.
pub(crate) fn sources(view: &View, mirror: MirrorId) -> Vec<Source> {
    let config = &view.config;
    let Some(info) = config.mirrors.get(&mirror) else {
        return Vec::new();
    };

    let served = info.members.iter().filter(|m| config.serves(m.disk));
    served
        .filter_map(|m| {
            Some(Source {
                disk: m.disk,
                node: config.node_of(m.disk)?,
                state: m.state,
            })
        })
        .collect()
}

/// Whether a mirror waits for an in-sync copy that cannot be reached.
fn is_blocked(view: &View, mirror: MirrorId) -> bool {
    let is_away =
        |copy: &Member| copy.state == MemberState::InSync && !view.config.serves(copy.disk);
    view.config
        .mirrors
        .get(&mirror)
        .is_some_and(|info| info.members.iter().any(is_away))
}

/// The copies of a mirror that take writes. There are none while an in-sync copy is away, or if no
/// copy is in sync.
fn targets(view: &View, mirror: MirrorId) -> Vec<Target> {
    let reachable = sources(view, mirror);
    let has_current = reachable
        .iter()
        .any(|copy| copy.state == MemberState::InSync);
    if is_blocked(view, mirror) || !has_current {
        return Vec::new();
    }

    reachable
        .iter()
        .filter(|copy| !matches!(copy.state, MemberState::Stale { .. }))
        .map(|copy| Target {
            disk: copy.disk,
            node: copy.node,
        })
        .collect()
}

/// Extracts what the core needs from a view.
pub(crate) fn facts(view: &View) -> Facts {
    let config = &view.config;
    let writer = config
        .nodes
        .get(&view.me)
        .filter(|_| view.member)
        .map(|n| Writer {
            node: view.me,
            incarnation: n.incarnation,
        });

    let mirrors = config.mirrors.keys().map(|id| (*id, targets(view, *id)));
    // A kept copy remembers the numbers of this writer's groups. If its mirror comes back, they
    // must go on from there, or the copy would take new groups for complete ones.
    let kept = config.kept_copies.mirrors().map(|id| (id, Vec::new()));
    let mut reverts = VecMap::new();
    for (fs, info) in &config.filesystems {
        let revert = config.last_revert(*fs);
        if revert != Revert::default() {
            reverts.extend(info.mirrors.iter().map(|mirror| (*mirror, revert)));
        }
    }

    let thin = config.mirrors.iter().filter(|(_, info)| info.is_thin());
    Facts {
        epoch: view.epoch(),
        revision: config.revision(),
        writer,
        ready: view.recovered >= Layer::Mirror,
        mirrors: mirrors.chain(kept).collect(),
        reverts,
        unbacked: thin.map(|(id, info)| (*id, info.unbacked())).collect(),
    }
}
