//! The first step of a recovery: all nodes compare how far the disks have got.
//!
//! Invariants:
//! - No copy takes a write of an epoch before its node has compared all disks that serve in it.
//! - A node replaces what it has heard of a disk only after a comparison that has found nothing.
//!   So no interruption destroys the proof of a rollback.
//! - No recovery ends before the cluster knows of each gap in the log of a disk that serves.
//!
//! Excludes: the comparison itself (`positions`).

use crate::events::MirrorEvent;
use crate::format::log_note::Doubt;
use crate::message::{Reply, Request};
use crate::repairs::positions::{self, NodeReport};
use crate::shell::client::Client;
use crate::shell::server::Server;
use crate::shell::tasks::parallel;
use cluster::config::{Comparison, PoolCommand, RollbackCommand};
use cluster::{BoxFuture, Command, DiskId, Epoch, NodeId, ProposeError, View};
use std::time::Duration;

/// The pause before a request or a proposal is repeated.
const RETRY: Duration = Duration::from_millis(20);

/// Compares the disks. A finding begins a newer epoch, and this call then never returns.
pub(crate) async fn compare_disks(client: &Client, view: &View) {
    let disks = client.server.disks();
    if client.server.is_offline() {
        return;
    }

    let mut asks: Vec<BoxFuture<'_, NodeReport>> = Vec::new();
    for node in view.config.up() {
        asks.push(Box::pin(ask(client, view.epoch(), node)));
    }
    let reports = parallel(usize::MAX, asks).await;

    let mut comparison = positions::compare(&view.config, &reports);
    if comparison.forgotten.is_empty() {
        add_lost_records(&client.server, view, &mut comparison);
        if client.cluster.is_restored() {
            add_restored_disks(view, &reports, &mut comparison);
        }
    }
    if comparison != Comparison::default() {
        return propose(client, view, comparison).await;
    }

    client.server.heard.lock().adopt(&view.config, &reports);
    for (id, disk) in disks {
        // A disk that was not compared must keep what it knows.
        if reports.iter().any(|report| report.disks.contains_key(&id)) {
            disk.with(|core| core.heard.adopt(&view.config, &reports));
        }
    }
}

/// Adds the disks here whose logs have lost records. Only this node knows of them. If the proposal
/// of another node comes first, the next epoch finds them again.
fn add_lost_records(server: &Server, view: &View, comparison: &mut Comparison) {
    for (id, disk) in server.disks() {
        if !view.config.serves(id) || view.config.node_of(id) != Some(view.me) {
            continue;
        }

        let note = disk.with(|core| core.label().log_note.clone());
        let timeline = disk.with(|core| core.timeline().clone());
        if note.doubt == Doubt::LostRecords
            && let Some(gap) = positions::lost_records(&view.config, id, note.doubted_in, &timeline)
        {
            comparison.rollbacks.entry(id).or_insert(gap);
        }
    }
}

/// Adds the disks of this restored machine whose last current copies may lack writes.
fn add_restored_disks(view: &View, reports: &[NodeReport], comparison: &mut Comparison) {
    for (id, report) in reports.iter().flat_map(|node| &node.disks) {
        if view.config.node_of(*id) == Some(view.me)
            && let Some(gap) = positions::restored_disk(&view.config, *id, report)
        {
            comparison.rollbacks.entry(*id).or_insert(gap);
        }
    }
}

async fn ask(client: &Client, epoch: Epoch, node: NodeId) -> NodeReport {
    loop {
        let reply = client.ask(epoch, node, DiskId(0), Request::Positions).await;
        if let Some((Reply::Positions(report), _)) = reply {
            return report;
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn propose(client: &Client, view: &View, comparison: Comparison) {
    for (disk, rollback) in &comparison.rollbacks {
        let epoch = rollback.gap.after.epoch;
        tracing::warn!("{disk} was rolled back to {epoch}: it lacks writes that it had confirmed");
        super::fingerprints::distrust(client, *disk);
        let event = MirrorEvent::DiskBehind { disk: *disk, epoch };
        let _ = client.events.send(event);
    }

    for disk in comparison.forgotten.keys() {
        tracing::warn!("{disk} has worked in a time that the cluster has lost through a restore");
    }

    let compared = RollbackCommand::Compared(view.epoch(), comparison);
    let command = Command::Pool(PoolCommand::Rollbacks(compared));
    loop {
        match client.cluster.propose(command.clone()).await {
            Ok(_) => std::future::pending().await,
            Err(ProposeError::Unavailable) => tokio::time::sleep(RETRY).await,
            Err(ProposeError::Refused(why)) => {
                tracing::error!("the cluster has refused the comparison of its disks: {why}");
                return;
            }
        }
    }
}
