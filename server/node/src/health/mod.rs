//! Watches this node itself: work that stalls, saves of its state that fail, downtimes, and the
//! load that `pulsar top` and the page show.

mod load;
mod saves;
mod stalls;

pub use saves::Save;
pub(crate) use stalls::ASK_EVERY;

use crate::base::NodeBase;
use crate::health::saves::Saves;
use crate::health::stalls::Stalls;
use cluster::{NodeId, View, watch};
use mirror::MirrorStatus;
use parking_lot::Mutex;
use reports::downtimes::{self, Downtime};
use reports::status::facts::HealthFacts;
use reports::status::saves::STATE_DIRECTORY;
use reports::status::{self, Problem, ProblemCode};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

/// Turns changes of the view into events and downtimes.
async fn follow_view(mut views: watch::Receiver<Arc<View>>, topic: Weak<HealthTopic>) {
    let mut last: Option<Arc<View>> = None;
    loop {
        let view = views.borrow_and_update().clone();
        if let Some(topic) = topic.upgrade() {
            let now_s = topic.base.date_s();
            downtimes::follow(&mut topic.downtimes.lock(), last.as_deref(), &view, now_s);
            topic.base.events.view_changed(last.as_deref(), &view);
        }

        last = Some(view);
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// The health of this node.
pub struct HealthTopic {
    base: Arc<NodeBase>,
    stalls: Stalls,
    /// The number of regions that this node has compared before copies go.
    checked_regions: Arc<AtomicU64>,
    /// The saves whose last attempt has failed.
    saves: Saves,
    /// Why this node's own state cannot be written at the moment.
    state_lacks_space: Mutex<Option<String>>,
    /// The notes that the daemon raises about itself, by their codes.
    own_notes: Mutex<BTreeMap<ProblemCode, Vec<Problem>>>,
    downtimes: Mutex<Vec<Downtime>>,
}

impl HealthTopic {
    pub(crate) fn new(base: &Arc<NodeBase>) -> Arc<HealthTopic> {
        Arc::new(HealthTopic {
            base: base.clone(),
            stalls: Stalls::default(),
            checked_regions: Arc::default(),
            saves: Saves::default(),
            state_lacks_space: Mutex::default(),
            own_notes: Mutex::default(),
            downtimes: Mutex::default(),
        })
    }

    /// Starts the tasks that follow the view and look for stalled work.
    pub(crate) fn start(self: &Arc<Self>) {
        let views = self.base.cluster.view();
        self.base.spawn(follow_view(views, Arc::downgrade(self)));
        self.base.spawn(stalls::sample(Arc::downgrade(self)));
    }

    /// The facts about this node's health that it reports to the others and to `pulsar status`.
    pub(crate) fn facts(&self, mirror: &MirrorStatus) -> HealthFacts {
        let mut no_space = Vec::new();
        for disk in &mirror.disks {
            if let Some(why) = &disk.no_space {
                no_space.push((format!("disk {}", disk.disk), why.clone()));
            }
        }
        if let Some(why) = self.state_lacks_space.lock().clone() {
            no_space.push((STATE_DIRECTORY.to_owned(), why));
        }

        let own_notes = self.own_notes.lock().values().flatten().cloned().collect();
        let downtimes = self.downtimes.lock().clone();
        let waits = self.base.sld.waits().into_iter();
        let waits = waits.map(|(NodeId(waiter), NodeId(holder), times)| (waiter, holder, times));
        HealthFacts {
            no_space,
            save_failure: self.save_failure(),
            own_notes,
            downtimes,
            progress: self.progress(),
            waits: waits.collect(),
        }
    }

    /// Replaces those of this daemon's notes about itself that have this code. An empty list
    /// withdraws them. The status of each node shows them.
    pub fn set_own_notes(&self, code: status::ProblemCode, notes: Vec<status::Problem>) {
        self.own_notes.lock().insert(code, notes);
    }
}
