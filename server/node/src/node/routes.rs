//! Passes the questions and the notices of other nodes to the topics that they concern.

use crate::base::notice::Notice;
use crate::base::peers::{Answerer, Prober, Stepper};
use crate::base::questions::{
    AlertsReply, Envelope, Heard, HistoryReply, HoldersReply, LoadReply, LocksReply, LossesReply,
    ProbeReply, ProgramsReply, Question, Reply, ServicesReply, ShutdownReply, SnapshotReply,
    TargetReply, UsedReply, UsersReply,
};
use crate::node::Node;
use std::sync::Arc;

impl Node {
    /// Registers the handlers for the notices and the questions of other nodes. They hold only weak
    /// references, so they do not keep the node alive.
    pub(super) fn listen(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.base.notices.on_notice(Box::new(move |object| {
            // `None` ends this handler for good, so only a node that is gone returns it.
            let node = weak.upgrade()?;
            Some(Box::pin(async move {
                if let Some(notice) = Notice::of(object) {
                    node.act_on(notice).await;
                }
            }))
        }));

        let weak = Arc::downgrade(self);
        let answer: Answerer = Arc::new(move |question| match weak.upgrade() {
            Some(node) => node.answer(question),
            None => Envelope::new(),
        });
        let snapshots = Arc::downgrade(&self.snapshots);
        let step: Stepper = Arc::new(move |step| Some(snapshots.upgrade()?.take_step(step)));
        let disks = Arc::downgrade(&self.disks);
        let probe: Prober = Arc::new(move |ids| Some(Box::pin(disks.upgrade()?.answer_probe(ids))));
        self.base.listen(answer, step, probe);
    }

    /// Passes another node's notice to the topic that it concerns.
    async fn act_on(&self, notice: Notice) {
        match notice {
            Notice::Restarting(other) => self.members.hear_of_restart(other),
            Notice::Recall(fs) => self.space.return_shares(fs, None).await,
            Notice::RecallOne(fs, who) => self.space.return_shares(fs, Some(who)).await,
            Notice::Free(fs) => self.mounts.free_for_others(fs).await,
            Notice::Events(fs, period) => self.mounts.enter_event_period(fs, period).await,
            Notice::Flush => self.mounts.flush_for_others().await,
        }
    }

    /// Answers another node's question without waiting for anything.
    fn answer(&self, question: Question) -> Envelope {
        match question {
            Question::Facts => self.facts().seal(),
            Question::Timers => self.base.answer_timers().seal(),
            Question::History(offer) => {
                let history = self.base.history().answer(offer);
                HistoryReply { history }.seal()
            }
            Question::UsedAfter(question) => {
                let used = self.sld().used_after(&question);
                UsedReply { used }.seal()
            }
            Question::Load => {
                let load = self.health.own_load();
                LoadReply { load }.seal()
            }
            Question::Holders(objects) => {
                let holders = self.health.holders(&objects);
                HoldersReply { holders }.seal()
            }
            Question::Locks => {
                let locks = self.mounts.local_locks();
                LocksReply { locks }.seal()
            }
            Question::GrantsAfter(epoch) => self.mounts.own_grants_after(epoch).seal(),
            Question::Unmounted((fs, revision)) => {
                self.mounts.answer_unmounted(fs, revision).seal()
            }
            Question::Rivals((service, news)) => {
                self.mounts.answer_about_rivals(&service, news).seal()
            }
            Question::DeadDirectories(fs) => self.mounts.answer_dead_directories(fs).seal(),
            Question::Losses => {
                let losses = self.damage.local_losses();
                LossesReply { losses }.seal()
            }
            Question::HearOfLosses(marks) => {
                self.damage.hear_of_losses(&marks);
                Heard {}.seal()
            }
            Question::Scrub(action) => self.redundancy.answer_scrub(action).seal(),
            Question::PauseScrub(is_paused) => self.redundancy.answer_scrub_pause(is_paused).seal(),
            Question::Gc(action) => self.space.answer_gc(action).seal(),
            Question::Compaction((fs, stops)) => self.space.answer_compaction(fs, stops).seal(),
            Question::Promise(promise) => self.space.answer_promise(&promise).seal(),
            Question::RegionPromise(promise) => self.space.answer_region_promise(&promise).seal(),

            // Other handlers answer these, because they take time. They come here only if no such
            // handler can run now, and get an empty reply.
            Question::Services(_) => ServicesReply::default().seal(),
            Question::Target(_) => TargetReply::default().seal(),
            Question::Programs(_) => ProgramsReply::default().seal(),
            Question::Users(_) => UsersReply::default().seal(),
            Question::Alerts(_) => AlertsReply::default().seal(),
            Question::Shutdown(_) => ShutdownReply::default().seal(),
            Question::Probe(_) => ProbeReply::default().seal(),
            Question::SnapshotPoint(_) => SnapshotReply::default().seal(),
        }
    }
}
