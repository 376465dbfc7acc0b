//! Compares copies by the fingerprints in their summaries. This reads no disk.

use crate::api::REGION_BLOCKS;
use crate::format::summary::Fingerprint;
use crate::message::{FINGERPRINTS_MAX, Reply, Request};
use crate::shell::client::Client;
use crate::shell::client::sources::Source;
use crate::shell::server::Copy;
use cluster::{DiskId, MirrorId, View};

/// Asks another copy for its fingerprints. Returns none if its node does not or cannot answer.
pub(in crate::shell) async fn of_source(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    source: Source,
    region: u32,
    count: u32,
) -> Vec<Option<Fingerprint>> {
    let request = Request::Fingerprints {
        mirror,
        region,
        count,
    };
    let reply = client.ask(view.epoch(), source.node, source.disk, request);
    match reply.await {
        Some((Reply::Fingerprints(found), _)) => found,
        _ => Vec::new(),
    }
}

/// The first block from `first` on whose tag may differ between a copy that is being synced and the
/// copies in sync, or the size of the copy.
pub(crate) async fn skip_equal(
    client: &Client,
    view: &View,
    mirror: MirrorId,
    copy: &Copy,
    mut first: u32,
) -> u32 {
    let Some(source) = client.reachable(view, mirror, 0).first().copied() else {
        return first;
    };

    while first < copy.blocks {
        let region = first / REGION_BLOCKS;
        let theirs = of_source(client, view, mirror, source, region, FINGERPRINTS_MAX).await;
        if theirs.is_empty() {
            break;
        }

        for (ours, theirs) in copy
            .fingerprints(region, FINGERPRINTS_MAX)
            .into_iter()
            .zip(theirs)
        {
            if ours.is_none() || ours != theirs {
                return first;
            }
            first = copy.region_end(first);
        }
    }
    first
}

/// Forgets the fingerprints of a disk that has lost writes, if it is here. A cache that ignores
/// flushes may have kept the summary, and lost the tags.
pub(in crate::shell) fn distrust(client: &Client, id: DiskId) {
    for (other, disk) in client.server.disks() {
        if other == id {
            disk.with(|core| {
                core.summary
                    .forget_fingerprints(0..core.geometry.data_blocks)
            });
        }
    }
}
