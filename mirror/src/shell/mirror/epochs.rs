//! The tasks that follow the cluster's views. Each ends with the cluster.

use crate::shell::client::Client;
use crate::shell::repairs::resync::source_damage::SourceDamage;
use crate::shell::repairs::{clear, recovery, resync};
use cluster::{Epoch, Layer, View, watch};
use std::sync::Arc;

type Views = watch::Receiver<Arc<View>>;

/// Passes each view to the server and to the client.
pub(super) async fn adopt_views(client: Arc<Client>, mut views: Views) {
    loop {
        client.server.adopt();
        let view = views.borrow_and_update().clone();
        client.view_changed(&view);
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Runs this layer's recovery in each epoch.
pub(super) async fn recover_in_each(client: Arc<Client>, mut views: Views) {
    let cluster = &client.cluster;
    let mut recovered = None;
    let mut last_incarnation = None;
    loop {
        let view = views.borrow_and_update().clone();
        let epoch = view.epoch();
        if view.member && view.recovered >= Layer::Cluster {
            if view.recovered < Layer::Mirror && recovered != Some(epoch) {
                client.server.adopt();
                let has_old_memory =
                    last_incarnation.is_some_and(|last| last < cluster.own_since());
                let recovery = recovery::recover(&client, &view, has_old_memory);
                if until_newer(&mut views, epoch, recovery).await.is_none() {
                    continue;
                }
            }
            recovered = Some(epoch);
            last_incarnation = Some(view.config.life_of(view.me).1);
            cluster.finish(epoch, Layer::Mirror);
        }

        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Resyncs the copies here and clears their vacated areas, after each recovery.
pub(super) async fn repair_in_each(client: Arc<Client>, mut views: Views) {
    let source_damage = SourceDamage::default();
    loop {
        let Ok(view) = client.ready().await else {
            return;
        };
        let epoch = view.epoch();
        let work = async {
            let resyncs = resync::resync(&client, &view, &source_damage);
            tokio::join!(resyncs, clear::clear(&client))
        };
        if until_newer(&mut views, epoch, work).await.is_some()
            && views.wait_for(|v| v.epoch() > epoch).await.is_err()
        {
            return;
        }
    }
}

/// Runs `work`. Returns `None` if a newer epoch begins first, or if this node is no longer a
/// member.
async fn until_newer<T>(
    views: &mut Views,
    epoch: Epoch,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        _ = views.wait_for(|v| v.epoch() > epoch || !v.member) => None,
        done = work => Some(done),
    }
}
