//! Lets the cluster continue without a disk whose storage stays full.
//!
//! Invariant: the disk stays unless each of its mirrors has another current copy with space. A full
//! disk still serves reads, but the recovery of a new epoch would wait for it.

use crate::message::{Reply, Request};
use crate::shell::client::Client;
use crate::shell::disk::Disk;
use cluster::DiskId;
use std::collections::BTreeMap;

/// Never returns.
pub(crate) async fn follow_space(client: &Client, id: DiskId, disk: &Disk) {
    loop {
        disk.leave_out_when_full(|| Box::pin(is_spare(client, id)))
            .await;
    }
}

async fn is_spare(client: &Client, id: DiskId) -> bool {
    let view = client.server.view();
    let shared = view
        .config
        .mirrors
        .iter()
        .filter(|(_, mirror)| mirror.members.iter().any(|copy| copy.disk == id));
    let others = shared
        .flat_map(|(mirror, _)| client.reachable(&view, *mirror, 0))
        .filter(|source| source.disk != id);
    let others: BTreeMap<_, _> = others.map(|source| (source.disk, source.node)).collect();

    let mut full = vec![id];
    for (disk, node) in others {
        if !matches!(
            client
                .ask(view.epoch(), node, disk, Request::HasSpace)
                .await,
            Some((Reply::Written, _))
        ) {
            full.push(disk);
        }
    }

    let stranded = view.config.only_on(|disk| full.contains(&disk));
    stranded.iter().all(|(mirror, _)| {
        view.config.mirrors[mirror]
            .members
            .iter()
            .all(|copy| copy.disk != id)
    })
}
