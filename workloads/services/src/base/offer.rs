//! Publishes what this node's machine can run, and lets the machine guard the units of the catalog.

use super::{GUARD, OFFER, Services};
use crate::lock;
use crate::machine::Means;
use crate::store::{self, Store};
use crate::world::Offer;
use failure::{Failure, Outcome};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// How long a node may take to renew its offer for another one.
pub(crate) const OFFER_TIME_MAX: Duration = Duration::from_secs(3);

impl Services {
    /// The means of this machine, with the newest survey.
    pub(crate) fn means(&self) -> Means {
        let findings = self.findings();
        let late_hooks = self.late_hooks();
        Means {
            survey: self.survey.lock().found.clone(),
            listen_addresses: self.listen_addresses.lock().clone(),
            findings,
            late_hooks,
            ..self.machine.means()
        }
    }

    /// Returns when the offers of all nodes are up to date.
    pub(crate) async fn gather_offers(&self) {
        let notices = self.node.base.notices();
        tokio::join!(notices.tell(OFFER), self.renew_offer());
    }

    pub(crate) async fn renew_offer(&self) {
        if self.has_agent.load(Ordering::Relaxed) {
            self.renew_survey(Duration::ZERO).await;
            let _ = timeout(OFFER_TIME_MAX, self.offer()).await;
        }
    }

    /// Writes this node's offer if it has changed. Returns whether it has.
    pub(crate) async fn offer(&self) -> Outcome<bool> {
        let mut offered = self.offered.lock().await;
        let store = Store::open(&self.node).await?;
        let (fs, _) = self.node.mounts.filesystem(store::FS_NAME).await?;
        let revert = self.node.config().last_revert(fs);
        let life = lock::life(&self.node).ok_or_else(|| Failure::new("this node is no member"))?;
        let offer = Offer {
            life,
            means: self.means(),
            is_closing: self.plans.borrow().closes,
        };

        let current = Some((fs, revert, offer.clone()));
        if *offered == current {
            return Ok(false);
        }

        *offered = None;
        store
            .put(&Offer::key(self.node.cluster().local()), &offer, &|| true)
            .await?;
        *offered = current;
        self.announce();
        Ok(true)
    }

    /// Returns when all nodes guard the units of the newest catalog, and no others.
    pub(crate) async fn gather_guards(&self) {
        let notices = self.node.base.notices();
        tokio::join!(notices.tell(GUARD), self.renew_guards());
    }

    pub(super) async fn renew_guards(&self) {
        let renewed = async { self.refresh().await.ok().and_then(|_| self.guard()) };
        if self.has_agent.load(Ordering::Relaxed)
            && let Ok(Some(guarded)) = timeout(OFFER_TIME_MAX, renewed).await
        {
            let _ = timeout(OFFER_TIME_MAX, guarded).await;
        }
    }

    /// See [`crate::Machine::guard`]. The borrow keeps an older state from overtaking a newer one.
    pub(crate) fn guard(&self) -> Option<cluster::BoxFuture<'static, ()>> {
        let world = self.world.borrow();
        // A state from before the file system says nothing about its catalog.
        let current = world
            .as_ref()
            .filter(|world| store::exists(&world.config) == store::exists(&self.node.config()));
        current.map(|world| {
            self.machine
                .guard(world.guarded(self.node.cluster().local()))
        })
    }
}
