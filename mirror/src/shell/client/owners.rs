//! Asks the disks whether blocks belong to the inode that wants to overwrite or free them.
//!
//! The writer asks before it submits the group, and leaves out the blocks that the disks refuse. So
//! all copies get the same group, whatever their state, and neither a log nor a recovery ever holds
//! a refused write. The answer stays true while the writer holds the owner's token.
//!
//! Invariant: a block is refused only if some in-sync copy denies the claim, and none confirms it.
//! So neither a damaged tag nor an outdated copy costs a write.

use crate::api::{MirrorError, Ownership};
use crate::events::MirrorEvent;
use crate::message::{Reply, Request};
use crate::shell::client::Client;
use cluster::{BlockNo, FsId, Incarnation, MirrorId, View};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// The incarnation in which this node may write.
pub(crate) fn writer(view: &View) -> Option<Incarnation> {
    view.config
        .nodes
        .get(&view.me)
        .filter(|_| view.member)
        .map(|node| node.incarnation)
}

/// See [`crate::Mirrors::refused`]. `asker` is the incarnation that made the claims.
pub(crate) async fn refused(
    client: &Client,
    asker: Option<Incarnation>,
    fs: FsId,
    mirror: MirrorId,
    claims: Vec<Ownership>,
) -> Result<BTreeSet<u32>, MirrorError> {
    let claimed_in = client.cluster.view().borrow().epoch();
    loop {
        let view = client.ready().await?;
        let blocks = view
            .config
            .mirrors
            .get(&mirror)
            .map_or(0, |info| info.blocks);
        let (inside, outside): (Vec<_>, Vec<_>) =
            claims.iter().partition(|claim| claim.lies_within(blocks));

        let denied = if inside.is_empty() {
            Some(BTreeSet::new())
        } else {
            ask_copies(client, &view, mirror, &inside).await
        };
        if writer(&client.cluster.view().borrow()) != asker {
            return Err(MirrorError::Fenced { counter: 0 });
        }

        let Some(mut refused) = denied else {
            if client.sources(&view, mirror, 0).is_empty() {
                // The mirror can be away for hours, and many groups can wait for it.
                let _ = client
                    .cluster
                    .view()
                    .wait_for(|now| now.epoch() > view.epoch())
                    .await;
            }
            client.pause(view.epoch()).await;
            continue;
        };

        refused.extend(outside.iter().flat_map(Ownership::indexes));
        // Claims from before a deletion or a revert show no wrong pointer.
        let is_deleted = !view.config.filesystems.contains_key(&fs);
        if is_deleted || view.config.last_revert(fs).abandons(claimed_in) {
            return Ok(refused);
        }

        if let Some(claim) = claims
            .iter()
            .find(|claim| refused.range(claim.indexes()).next().is_some())
        {
            let block = BlockNo::new(mirror, claim.index);
            let blocks = refused.len() as u64;
            tracing::error!(
                owner = claim.owner,
                %block,
                blocks,
                "the disks refuse to change blocks through a wrong pointer"
            );
            client.refused.fetch_add(blocks, Ordering::Relaxed);
            let _ = client.events.send(MirrorEvent::WrongPointer {
                block,
                owner: claim.owner,
                blocks,
            });
        }

        return Ok(refused);
    }
}

/// Asks one copy after the other, until one has confirmed each block. Returns `None` if the caller
/// must try again.
async fn ask_copies(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    claims: &[Ownership],
) -> Option<BTreeSet<u32>> {
    let mut unconfirmed = None::<BTreeSet<u32>>;
    let mut denied = BTreeSet::new();
    let mut have_all_answered = true;
    for source in client.sources(view, mirror, 0) {
        let request = Request::Owners {
            mirror,
            claims: claims.to_vec(),
        };
        let Some((Reply::Owners(others), _)) = client
            .ask(view.epoch(), source.node, source.disk, request)
            .await
        else {
            have_all_answered = false;
            continue;
        };

        denied.extend(
            others
                .iter()
                .filter(|(_, is_certain)| *is_certain)
                .map(|(index, _)| *index),
        );

        let is_left = |index: &u32| {
            unconfirmed
                .as_ref()
                .is_none_or(|before| before.contains(index))
        };
        let left: BTreeSet<u32> = others
            .iter()
            .map(|(index, _)| *index)
            .filter(is_left)
            .collect();
        if left.is_empty() {
            return Some(left);
        }

        unconfirmed = Some(left);
    }

    unconfirmed
        .filter(|_| have_all_answered)
        .map(|unconfirmed| &unconfirmed & &denied)
}
