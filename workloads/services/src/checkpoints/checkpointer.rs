//! What the daemon's task for one shim works with.

use crate::base::Services;
use crate::catalog::{Service, Term};
use crate::messages::figures::Inside;
use crate::name::Name;
use cluster::{Incarnation, watch};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The pause between two attempts to reach a shim.
const ATTACH_AGAIN: Duration = Duration::from_millis(50);

/// The state of each shim's program.
pub(crate) type Insides = BTreeMap<Name, Inside>;

/// The task for one shim.
pub(crate) struct Checkpointer {
    pub services: Arc<Services>,
    /// As at the start of the task.
    pub service: Service,
    pub term: Term,
    pub life: Incarnation,
    pub insides: Arc<watch::Sender<Insides>>,
}

impl Checkpointer {
    pub(crate) fn is_held(&self) -> bool {
        crate::lock::Lock::of(&self.service.group).is_held(&self.services.node, self.life)
    }

    pub(crate) fn report(&self, change: impl FnOnce(&mut Inside)) {
        self.insides.send_if_modified(|insides| {
            let old = insides
                .get(&self.service.name)
                .filter(|old| old.born == self.service.born)
                .cloned();
            let mut new = old.clone().unwrap_or(Inside {
                born: self.service.born,
                ..Inside::default()
            });
            change(&mut new);
            let has_changed = old.as_ref() != Some(&new);
            insides.insert(self.service.name.clone(), new);
            has_changed
        });
    }

    /// Waits until the shim listens.
    pub(crate) async fn attach(&self) -> crate::messages::shim::Pipe {
        loop {
            match self.services.machine.attach(&self.service.name).await {
                Some(pipe) => return pipe,
                None => sleep(ATTACH_AGAIN).await,
            }
        }
    }
}
